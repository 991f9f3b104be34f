//! fleetctl commands that change units: they create missing units, set the desired state and wait for it.

use std::path::Path;

use serde_json::json;

use super::args::FleetctlArgs;
use super::fleet::FleetClient;
use super::lists::is_global;
use super::wait::{StateWaiter, wait_active};
use crate::agent::api::fleet::entity::{self, FleetApiUnit, UnitOption};
use crate::cli::Failure;
use crate::cli::unit::{expand, unit_name, verify};
use crate::ids::UnitName;
use crate::model::unitfile;

/// Expands braces and pairs each argument with its unit name.
fn parse_names(words: &[String]) -> Result<Vec<(String, UnitName)>, Failure> {
    let named = |word: String| {
        let unit = unit_name(&word).map_err(|error| Failure::new(error.message))?;
        Ok((word, unit))
    };
    expand(words)?.into_iter().map(named).collect()
}

/// Reads a unit file as fleet options; `None` if `path` is not a file.
fn read_options(path: &Path) -> Result<Option<Vec<UnitOption>>, Failure> {
    if !path.is_file() {
        return Ok(None);
    }
    let text = std::fs::read(path)
        .map_err(|error| error.to_string())
        .and_then(|bytes| unitfile::decode(&bytes))
        .map_err(|error| Failure::new(format!("cannot read {}: {error}", path.display())))?;
    Ok(Some(entity::parse_options(&text)))
}

/// Creates the missing units, each from its file or from a stored or local template.
async fn create(
    fleet: &FleetClient,
    words: &[String],
    line: &FleetctlArgs,
) -> Result<Vec<UnitName>, Failure> {
    let told = |error: Failure| Failure::new(format!("Error creating units: {}", error.message));
    let (words, units): (Vec<String>, Vec<UnitName>) = parse_names(words).map_err(told)?.into_iter().unzip();
    for (index, (word, name)) in words.iter().zip(&units).enumerate() {
        create_one(fleet, word, name, line.is_on("replace"))
            .await
            .map_err(stopped_at(&units, index))
            .map_err(told)?;
    }
    Ok(units)
}

/// Returns a function that adds the units from `index` on to the error of a command for several units.
fn stopped_at(units: &[UnitName], index: usize) -> impl Fn(Failure) -> Failure {
    move |failure| {
        if units.len() < 2 {
            return failure;
        }
        let names: Vec<&str> = units[index..].iter().map(UnitName::as_str).collect();
        Failure::with_code(failure.code, format!("{}\nNot completed: {}", failure.message, names.join(" ")))
    }
}

async fn create_one(fleet: &FleetClient, word: &str, name: &UnitName, replace: bool) -> Result<(), Failure> {
    let on_disk = read_options(Path::new(word))?;
    if let Some(known) = fleet.unit(name).await? {
        match on_disk.filter(|options| known.options.as_ref() != Some(options)) {
            Some(options) if replace => {
                verify(&[(name.clone(), entity::format_options(&options).map_err(Failure::new)?)]).await?;
                fleet.put(name, &json!({ "name": name, "options": options })).await?;
            }
            Some(_) => errln!(
                "WARNING: Unit {name} in registry differs from local unit file {word}. Add --replace to override."
            ),
            None => {}
        }
        return Ok(());
    }
    let mut is_stored = false;
    let options = match (on_disk, name.template()) {
        (Some(options), _) => Some(options),
        (None, Some(template)) => match fleet.unit(&template).await? {
            Some(known) => {
                is_stored = true;
                known.options
            }
            None => read_options(&Path::new(word).with_file_name(template.as_str()))?,
        },
        (None, None) => None,
    };
    let Some(options) = options else {
        return Err(Failure::new(format!("unable to find Unit({name}) in Registry or on filesystem")));
    };
    if !is_stored {
        verify(&[(name.clone(), entity::format_options(&options).map_err(Failure::new)?)]).await?;
    }
    let wish = json!({ "name": name, "desiredState": "inactive", "options": options });
    fleet.put(name, &wish).await?;
    // A global unit has no state, and fleetctl prints none.
    let made = fleet.unit(name).await?.and_then(|unit| unit.current_state).unwrap_or_default();
    outln!("Unit {name} {made}");
    Ok(())
}

/// Fetches the named units, skipping those that do not exist.
async fn existing_units(
    fleet: &FleetClient,
    words: &[String],
) -> Result<Vec<(UnitName, FleetApiUnit)>, Failure> {
    let mut known = Vec::new();
    for (_, name) in parse_names(words)? {
        if let Some(unit) = fleet.unit(&name).await? {
            known.push((name, unit));
        }
    }
    if known.is_empty() {
        // fleetctl exits with 0 here.
        errln!("Units not found in registry");
    }
    Ok(known)
}

/// Sets the desired state of existing units. Returns the units to wait for.
async fn set_desired_state(
    fleet: &FleetClient,
    units: &[UnitName],
    desired: &str,
    verb: &str,
) -> Result<Vec<UnitName>, Failure> {
    let mut waited = Vec::new();
    for (index, name) in units.iter().enumerate() {
        let Some(unit) = fleet.unit(name).await.map_err(stopped_at(units, index))? else {
            return Err(Failure::new(format!("{name} has gone")));
        };
        // `load` must not stop a launched unit.
        if verb == "load" && unit.desired_state.as_deref() == Some("launched") {
            continue;
        }
        if unit.desired_state.as_deref() != Some(desired) {
            fleet
                .put(name, &json!({ "name": name, "desiredState": desired }))
                .await
                .map_err(stopped_at(units, index))?;
        } else if unit.current_state.as_deref() == Some(desired) {
            continue;
        }
        if is_global(&unit) {
            outln!("Triggered global unit {name} {verb}");
        } else {
            waited.push(name.clone());
        }
    }
    Ok(waited)
}

pub(super) async fn submit(
    fleet: &FleetClient,
    words: &[String],
    line: &FleetctlArgs,
) -> Result<(), Failure> {
    create(fleet, words, line).await.map(drop)
}

pub(super) async fn load(fleet: &FleetClient, words: &[String], line: &FleetctlArgs) -> Result<(), Failure> {
    let told = |error: Failure| Failure::new(format!("Error loading units: {}", error.message));
    let units = create(fleet, words, line).await?;
    let waited = set_desired_state(fleet, &units, "loaded", "load").await.map_err(told)?;
    StateWaiter::new(fleet, line, "load").await?.wait(&waited, "loaded").await
}

pub(super) async fn start(fleet: &FleetClient, words: &[String], line: &FleetctlArgs) -> Result<(), Failure> {
    let told = |error: Failure| Failure::new(format!("Error starting units: {}", error.message));
    let units = create(fleet, words, line).await?;
    let waited = set_desired_state(fleet, &units, "launched", "start").await.map_err(told)?;
    StateWaiter::new(fleet, line, "start").await?.wait(&waited, "launched").await?;
    if line.is_on("no-block") { Ok(()) } else { wait_active(fleet, &waited).await }
}

pub(super) async fn stop(fleet: &FleetClient, words: &[String], line: &FleetctlArgs) -> Result<(), Failure> {
    let known = existing_units(fleet, words).await?;
    for (name, unit) in &known {
        if unit.current_state.as_deref() == Some("inactive") {
            return Err(Failure::new(format!("Unable to stop unit {name} in state inactive")));
        }
    }
    lower_desired_state(fleet, &known, "loaded", ("stop", "stopped"), line).await
}

pub(super) async fn unload(
    fleet: &FleetClient,
    words: &[String],
    line: &FleetctlArgs,
) -> Result<(), Failure> {
    let known = existing_units(fleet, words).await?;
    lower_desired_state(fleet, &known, "inactive", ("unload", "unloaded"), line).await
}

/// Lowers the desired state to `desired` and waits until the units reach it.
async fn lower_desired_state(
    fleet: &FleetClient,
    known: &[(UnitName, FleetApiUnit)],
    desired: &str,
    (verb, done): (&str, &str),
    line: &FleetctlArgs,
) -> Result<(), Failure> {
    if known.is_empty() {
        return Ok(());
    }
    let units: Vec<UnitName> = known.iter().map(|(name, _)| name.clone()).collect();
    let waited = set_desired_state(fleet, &units, desired, verb).await?;
    StateWaiter::new(fleet, line, verb).await?.wait(&waited, desired).await?;
    if !line.is_on("no-block") {
        let names: Vec<&str> = waited.iter().map(UnitName::as_str).collect();
        errln!("Successfully {done} units [{}].", names.join(" "));
    }
    Ok(())
}

pub(super) async fn restart(
    fleet: &FleetClient,
    words: &[String],
    line: &FleetctlArgs,
) -> Result<(), Failure> {
    let units = create(fleet, words, line).await?;
    for name in units {
        let one = std::slice::from_ref(&name);
        let waited = set_desired_state(fleet, one, "loaded", "stop").await?;
        StateWaiter::new(fleet, line, "restart").await?.wait(&waited, "loaded").await?;
        let waited = set_desired_state(fleet, one, "launched", "start").await?;
        StateWaiter::new(fleet, line, "restart").await?.wait(&waited, "launched").await?;
        wait_active(fleet, &waited).await?;
    }
    Ok(())
}

pub(super) async fn destroy(fleet: &FleetClient, words: &[String]) -> Result<(), Failure> {
    let units: Vec<UnitName> =
        existing_units(fleet, words).await?.into_iter().map(|(name, _)| name).collect();
    for (index, name) in units.iter().enumerate() {
        let path = format!("units/{name}").replace('\\', "%5C");
        fleet
            .request(hyper::Method::DELETE, &path, None)
            .await
            .map_err(stopped_at(&units, index))
            .map_err(|error| Failure::new(format!("Error destroying units: {}", error.message)))?;
        outln!("Destroyed {name}");
    }
    Ok(())
}
