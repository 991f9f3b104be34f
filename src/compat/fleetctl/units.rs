//! fleetctl commands that change units: they create missing units, set the desired state and wait for it.

use std::path::Path;

use serde_json::json;

use muster_agent::api::fleet::entity::{self, FleetApiUnit, UnitOption};
use muster_base::ids::UnitName;
use muster_cli::Failure;
use muster_cli::arguments::expand_all_braces;
use muster_cli::terminal::say::print_warning;
use muster_loader::{UnitReader, local_unit_path, unit_name, verify_unit_texts};
use muster_model::unitfile::quadlet::QuadletFiles;
use muster_model::unitfile::sections::append_section;

use super::args::FleetctlArgs;
use super::fleet::FleetClient;
use super::lists::is_global;
use super::wait::{UnitStateWaiter, wait_until_units_active};

/// Expands braces and pairs each argument with its unit name.
fn parse_unit_arguments(arguments: &[String]) -> Result<Vec<(String, UnitName)>, Failure> {
    let named = |argument: String| {
        let unit = unit_name(&argument).map_err(Failure::new)?;
        Ok((argument, unit))
    };
    expand_all_braces(arguments)?.into_iter().map(named).collect()
}

/// Parses the unit file at `path` into the list of options that represents it in fleet's API. Returns `None` if `path`
/// is not a file.
fn read_unit_file_options(path: &Path, unit: &UnitName) -> Result<Option<Vec<UnitOption>>, Failure> {
    let mut reader = UnitReader::default();
    let Some(mut text) = reader.read(path, unit).map_err(Failure::new)? else { return Ok(None) };
    reader.report_warnings(print_warning);
    // fleet's API keeps no empty section, so a file that has nothing else gets a description.
    for file in QuadletFiles::parse(&text).ok().flatten().unwrap_or_default().empty_companions() {
        append_section(&mut text, &format!("{file}/Unit"), &format!("Description={file}\n"));
    }
    Ok(Some(entity::parse_options(&text)))
}

/// Creates the named units from local unit files, unless they already exist in the cluster. An instance that has no
/// file of its own is created from its template. The template may be in the cluster or in a local file.
async fn create_missing_units(
    fleet: &FleetClient,
    arguments: &[String],
    args: &FleetctlArgs,
) -> Result<Vec<UnitName>, Failure> {
    let add_context = |error: Failure| Failure::new(format!("Error creating units: {}", error.message));
    let (arguments, units): (Vec<String>, Vec<UnitName>) =
        parse_unit_arguments(arguments).map_err(add_context)?.into_iter().unzip();
    for (index, (argument, name)) in arguments.iter().zip(&units).enumerate() {
        create_or_replace_unit(fleet, argument, name, args.is_flag_set("replace"))
            .await
            .map_err(append_unfinished_units(&units, index))
            .map_err(add_context)?;
    }
    Ok(units)
}

/// Returns a `map_err` closure for a command that failed at `units[index]`. The closure adds the failed unit and all
/// later units to the error message. It adds nothing if the command has only one unit.
fn append_unfinished_units(units: &[UnitName], index: usize) -> impl Fn(Failure) -> Failure {
    move |failure| {
        if units.len() < 2 {
            return failure;
        }
        let names: Vec<&str> = units[index..].iter().map(UnitName::as_str).collect();
        Failure::with_code(failure.code, format!("{}\nNot completed: {}", failure.message, names.join(" ")))
    }
}

async fn create_or_replace_unit(
    fleet: &FleetClient,
    argument: &str,
    name: &UnitName,
    replace: bool,
) -> Result<(), Failure> {
    // Like fleetctl, take only the file that is named, or for an instance with drop-ins its template.
    let template_path = local_unit_path(argument, name)?
        .filter(|path| unit_name(&path.to_string_lossy()).is_ok_and(|it| it != *name));
    let on_disk = read_unit_file_options(template_path.as_deref().unwrap_or(Path::new(argument)), name)?;
    if let Some(existing) = fleet.fetch_unit(name).await? {
        match on_disk.filter(|options| existing.options.as_ref() != Some(options)) {
            Some(options) if replace => {
                verify_unit_texts(&[(name.clone(), entity::format_options(&options)?)], print_warning)
                    .await?;
                fleet.put_unit(name, &json!({ "name": name, "options": options })).await?;
            }
            Some(_) => errln!(
                "WARNING: Unit {name} in registry differs from local unit file {argument}. Add --replace to override."
            ),
            None => {}
        }
        return Ok(());
    }
    let mut is_stored = false;
    let options = match (on_disk, name.template()) {
        (Some(options), _) => Some(options),
        (None, Some(template)) => match fleet.fetch_unit(&template).await? {
            Some(existing) => {
                is_stored = true;
                existing.options
            }
            None => read_unit_file_options(&Path::new(argument).with_file_name(template.as_str()), name)?,
        },
        (None, None) => None,
    };
    let Some(options) = options else {
        return Err(Failure::new(format!("unable to find Unit({name}) in Registry or on filesystem")));
    };
    if !is_stored {
        verify_unit_texts(&[(name.clone(), entity::format_options(&options)?)], print_warning).await?;
    }
    let body = json!({ "name": name, "desiredState": "inactive", "options": options });
    fleet.put_unit(name, &body).await?;
    // A global unit has no state, and fleetctl prints none.
    let state = fleet.fetch_unit(name).await?.and_then(|unit| unit.current_state).unwrap_or_default();
    outln!("Unit {name} {state}");
    Ok(())
}

/// Fetches the named units, skipping those that do not exist.
async fn fetch_existing_units(
    fleet: &FleetClient,
    arguments: &[String],
) -> Result<Vec<(UnitName, FleetApiUnit)>, Failure> {
    let mut existing = Vec::new();
    for (_, name) in parse_unit_arguments(arguments)? {
        if let Some(unit) = fleet.fetch_unit(&name).await? {
            existing.push((name, unit));
        }
    }
    if existing.is_empty() {
        // Like fleetctl, exit with status 0 if none of the units exists.
        errln!("Units not found in registry");
    }
    Ok(existing)
}

/// Sets the desired state of existing units. Returns the non-global units that have yet to reach that state.
async fn set_desired_state(
    fleet: &FleetClient,
    units: &[UnitName],
    desired: &str,
    verb: &str,
) -> Result<Vec<UnitName>, Failure> {
    let mut pending = Vec::new();
    for (index, name) in units.iter().enumerate() {
        let Some(unit) = fleet.fetch_unit(name).await.map_err(append_unfinished_units(units, index))? else {
            return Err(Failure::new(format!("unit {name} no longer exists")));
        };
        // `load` must not stop a launched unit.
        if verb == "load" && unit.desired_state.as_deref() == Some("launched") {
            continue;
        }
        if unit.desired_state.as_deref() != Some(desired) {
            fleet
                .put_unit(name, &json!({ "name": name, "desiredState": desired }))
                .await
                .map_err(append_unfinished_units(units, index))?;
        } else if unit.current_state.as_deref() == Some(desired) {
            continue;
        }
        if is_global(&unit) {
            outln!("Triggered global unit {name} {verb}");
        } else {
            pending.push(name.clone());
        }
    }
    Ok(pending)
}

pub(super) async fn submit_units(
    fleet: &FleetClient,
    arguments: &[String],
    args: &FleetctlArgs,
) -> Result<(), Failure> {
    create_missing_units(fleet, arguments, args).await.map(drop)
}

pub(super) async fn load_units(
    fleet: &FleetClient,
    arguments: &[String],
    args: &FleetctlArgs,
) -> Result<(), Failure> {
    let add_context = |error: Failure| Failure::new(format!("Error loading units: {}", error.message));
    let units = create_missing_units(fleet, arguments, args).await?;
    let pending = set_desired_state(fleet, &units, "loaded", "load").await.map_err(add_context)?;
    UnitStateWaiter::new(fleet, args, "load").await?.wait(&pending, "loaded").await
}

pub(super) async fn start_units(
    fleet: &FleetClient,
    arguments: &[String],
    args: &FleetctlArgs,
) -> Result<(), Failure> {
    let add_context = |error: Failure| Failure::new(format!("Error starting units: {}", error.message));
    let units = create_missing_units(fleet, arguments, args).await?;
    let pending = set_desired_state(fleet, &units, "launched", "start").await.map_err(add_context)?;
    UnitStateWaiter::new(fleet, args, "start").await?.wait(&pending, "launched").await?;
    if args.is_flag_set("no-block") { Ok(()) } else { wait_until_units_active(fleet, &pending).await }
}

pub(super) async fn stop_units(
    fleet: &FleetClient,
    arguments: &[String],
    args: &FleetctlArgs,
) -> Result<(), Failure> {
    let existing = fetch_existing_units(fleet, arguments).await?;
    for (name, unit) in &existing {
        if unit.current_state.as_deref() == Some("inactive") {
            return Err(Failure::new(format!("Unable to stop unit {name} in state inactive")));
        }
    }
    stop_or_unload(fleet, &existing, "loaded", ("stop", "stopped"), args).await
}

pub(super) async fn unload_units(
    fleet: &FleetClient,
    arguments: &[String],
    args: &FleetctlArgs,
) -> Result<(), Failure> {
    let existing = fetch_existing_units(fleet, arguments).await?;
    stop_or_unload(fleet, &existing, "inactive", ("unload", "unloaded"), args).await
}

/// Implements `stop` and `unload`: sets the units' desired state to `desired` and waits until they reach it.
async fn stop_or_unload(
    fleet: &FleetClient,
    existing: &[(UnitName, FleetApiUnit)],
    desired: &str,
    (verb, past_tense): (&str, &str),
    args: &FleetctlArgs,
) -> Result<(), Failure> {
    if existing.is_empty() {
        return Ok(());
    }
    let units: Vec<UnitName> = existing.iter().map(|(name, _)| name.clone()).collect();
    let pending = set_desired_state(fleet, &units, desired, verb).await?;
    UnitStateWaiter::new(fleet, args, verb).await?.wait(&pending, desired).await?;
    if !args.is_flag_set("no-block") {
        let names: Vec<&str> = pending.iter().map(UnitName::as_str).collect();
        errln!("Successfully {past_tense} units [{}].", names.join(" "));
    }
    Ok(())
}

pub(super) async fn restart_units(
    fleet: &FleetClient,
    arguments: &[String],
    args: &FleetctlArgs,
) -> Result<(), Failure> {
    let units = create_missing_units(fleet, arguments, args).await?;
    for name in units {
        let one = std::slice::from_ref(&name);
        let pending = set_desired_state(fleet, one, "loaded", "stop").await?;
        UnitStateWaiter::new(fleet, args, "restart").await?.wait(&pending, "loaded").await?;
        let pending = set_desired_state(fleet, one, "launched", "start").await?;
        UnitStateWaiter::new(fleet, args, "restart").await?.wait(&pending, "launched").await?;
        wait_until_units_active(fleet, &pending).await?;
    }
    Ok(())
}

pub(super) async fn destroy_units(fleet: &FleetClient, arguments: &[String]) -> Result<(), Failure> {
    let units: Vec<UnitName> =
        fetch_existing_units(fleet, arguments).await?.into_iter().map(|(name, _)| name).collect();
    for (index, name) in units.iter().enumerate() {
        let path = format!("units/{name}").replace('\\', "%5C");
        fleet
            .request(hyper::Method::DELETE, &path, None)
            .await
            .map_err(append_unfinished_units(&units, index))
            .map_err(|error| Failure::new(format!("Error destroying units: {}", error.message)))?;
        outln!("Destroyed {name}");
    }
    Ok(())
}
