//! `muster unit submit`, `start`, `stop` and `destroy`.

use std::collections::BTreeSet;

use futures_util::{StreamExt, stream};

use super::failures::{append_unprocessed_units, label_failures_by_unit};
use super::progress::AwaitedUnitState;
use super::source;
use super::timer_service::find_unsubmitted_timer_service;
use super::update_watch::wait_for_states_and_updates;
use super::verify::{verify_new_files, verify_unit_texts};
use super::{WaitArgs, combine_failures, names, unit_name, unit_names};
use crate::cli::Failure;
use crate::cli::commands::budget;
use crate::client::Client;
use crate::cluster::MachineLookup;
use crate::ids::UnitName;
use crate::model::options::UnitOptions;
use crate::model::records::unit::{DesiredUnitState, UnitRecord};
use crate::model::unitfile;
use crate::model::unitfile::reserved_units::reserved_name_reason;
use crate::ops::{
    self, ParsedUnit, RegistryError, StoredUnit, create_unit, delete_unit_records, delete_unused_unit_files,
    update_record_from_cached, update_unit_record, update_unit_records,
};
use crate::status::ClusterView;

const MAX_CONCURRENT_REQUESTS: usize = 16;

pub(super) async fn submit_units(
    client: &Client,
    arguments: &[String],
    replace: bool,
) -> Result<(), Failure> {
    let abort = append_unprocessed_units("submitted", arguments);
    let view = require_allowed_names(client, &unit_names(arguments)?).await.map_err(abort)?;
    verify_new_files(arguments, &view, replace).await.map_err(abort)?;
    let submit_one = async |argument: &String| {
        let unit = unit_name(argument)?;
        let outcome = match ops::read_record(client, &unit).await? {
            None => {
                let text = source::find_unit_text(client, argument, &unit).await?;
                submit_new_unit(client, argument, &unit, text).await?;
                "submitted"
            }
            Some(stored) => match changed_unit_file(client, argument, &unit, &stored, replace).await? {
                None => "already submitted",
                Some(_) if !replace => {
                    return Err(Failure::new(format!(
                        "{unit} already exists with a different unit file; use --replace to overwrite it"
                    )));
                }
                Some(text) => {
                    ensure_timer_service(client, argument, &text.record).await?;
                    replace_unit_file(client, &unit, &text, |_| {}).await?;
                    warn_outdated_instances(&view, &unit, &text);
                    "replaced"
                }
            },
        };
        outln!("{unit}: {outcome}");
        Ok(())
    };
    try_run_concurrently(arguments, submit_one).await.map(drop)
}

pub(super) async fn start_units(
    client: &Client,
    arguments: &[String],
    replace: bool,
    wait_args: WaitArgs,
) -> Result<(), Failure> {
    let abort = append_unprocessed_units("started", arguments);
    let arguments = &names::expand_patterns(client, arguments).await.map_err(abort)?;
    let view = require_allowed_names(client, &unit_names(arguments)?).await.map_err(abort)?;
    for argument in arguments {
        source::parse_startable_unit(argument, &view)?;
    }
    verify_new_files(arguments, &view, replace).await.map_err(abort)?;
    let launch = |record: &mut UnitRecord| record.desired = DesiredUnitState::Launched;
    let request_start = async |argument: &String| {
        let unit = unit_name(argument)?;
        let mut cached = view.stored_unit(&unit);
        if cached.is_none() && view.parse_errors.contains_key(&unit) {
            cached = ops::read_record(client, &unit).await?;
        }
        match &cached {
            None => {
                let mut text = source::find_unit_text(client, argument, &unit).await?;
                text.record.desired = DesiredUnitState::Launched;
                if let Some(generation) = submit_new_unit(client, argument, &unit, text).await? {
                    return Ok((unit, AwaitedUnitState::Started(generation)));
                }
            }
            Some(stored) => match changed_unit_file(client, argument, &unit, stored, replace).await? {
                Some(text) if replace => {
                    ensure_timer_service(client, argument, &text.record).await?;
                    // Replace and start in one request, so that the unit starts only once.
                    let generation = replace_unit_file(client, &unit, &text, launch).await?;
                    return Ok((unit, AwaitedUnitState::Started(generation)));
                }
                Some(_) => {
                    errln!(
                        "muster: {unit}: the local unit file differs from the stored one; starting the stored one \
                         (use --replace to overwrite it)"
                    );
                }
                None => ensure_timer_service(client, argument, &stored.record).await?,
            },
        }
        let generation = update_record_from_cached(client, &unit, cached, launch).await?;
        Ok((unit, AwaitedUnitState::Started(generation)))
    };
    // Start services last: systemd refuses to start a socket whose service is already running.
    let (services, others): (Vec<String>, Vec<String>) = arguments
        .iter()
        .cloned()
        .partition(|argument| unit_name(argument).is_ok_and(|unit| unit.suffix() == "service"));
    // systemd starts a socket or timer only if its service is loaded, so load those services first.
    let stem = |argument: &String| unit_name(argument).map(|unit| unit.stem().to_string()).ok();
    let is_needed = |service: &&String| others.iter().any(|other| stem(other) == stem(service));
    let needed: Vec<String> = services.iter().filter(is_needed).cloned().collect();
    let prepare = async |argument: &String| {
        let unit = submit_unit_if_missing(client, argument).await?;
        let load = |record: &mut UnitRecord| record.desired = record.desired.max(DesiredUnitState::Loaded);
        update_unit_record(client, &unit, load).await.map_err(Failure::from)
    };
    combine_failures(run_concurrently(&needed, prepare).await.1).map_err(abort)?;
    let (mut goals, mut failures) = run_concurrently(&others, &request_start).await;
    let (service_goals, service_failures) = run_concurrently(&services, &request_start).await;
    goals.extend(service_goals);
    failures.extend(service_failures);
    wait_and_combine_failures(client, goals, failures, wait_args).await
}

/// Warns about instances that still use the previous unit file after their template was replaced.
fn warn_outdated_instances(view: &ClusterView, template: &UnitName, text: &ParsedUnit) {
    let is_outdated = |(unit, record): &(&UnitName, &UnitRecord)| {
        let has_own_record = view.unit_modified_indexes.contains_key(*unit);
        has_own_record && unit.template().as_ref() == Some(template) && record.hash != text.record.hash
    };
    let outdated: Vec<&str> = view.units.iter().filter(is_outdated).map(|(unit, _)| unit.as_str()).collect();
    if !outdated.is_empty() {
        let names = outdated.join(" ");
        errln!(
            "muster: existing instances keep the old unit file; run `muster unit start --replace {names}` to update \
             them"
        );
    }
}

/// Fails if a unit name starts with `_`, is reserved, or is known to conflict with a unit installed locally on a
/// machine. Returns the cluster view that was loaded for this check.
pub(super) async fn require_allowed_names(
    client: &Client,
    units: &[UnitName],
) -> Result<ClusterView, Failure> {
    units.iter().try_for_each(reject_leading_underscore)?;
    let reserved_error = |unit: &UnitName| {
        Some(Failure::new(format!("unit name {unit} is reserved: {}", reserved_name_reason(unit)?)))
    };
    combine_failures(units.iter().filter_map(reserved_error).collect())?;
    let view = ClusterView::load_units(client).await?;
    combine_failures(units.iter().filter_map(|unit| view.name_conflict(unit)).map(Failure::new).collect())?;
    Ok(view)
}

/// Checks that the unit's `MachineID=` option names a machine in the cluster. A value of 8 or 32 hexadecimal digits is
/// accepted without this check, because it may be the ID of a machine that joins later.
pub(super) async fn require_known_machine(
    client: &Client,
    unit: &UnitName,
    options: &UnitOptions,
) -> Result<(), Failure> {
    let Some(machine) = &options.machine_id else { return Ok(()) };
    if matches!(machine.len(), 8 | 32) && machine.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(());
    }
    let found = MachineLookup::load(client, []).await?.find(machine);
    found.map(drop).map_err(|error| Failure::new(format!("{unit}: MachineID={machine}: {error}")))
}

/// Rejects a unit name that starts with `_`. systemd allows such names, but the store hides such keys from listings, so
/// no agent would see the unit.
fn reject_leading_underscore(unit: &UnitName) -> Result<(), Failure> {
    if unit.as_str().starts_with('_') {
        return Err(Failure::usage(format!("unit name \"{unit}\" must not begin with '_'")));
    }
    Ok(())
}

pub(super) async fn stop_units(
    client: &Client,
    arguments: &[String],
    wait_args: WaitArgs,
) -> Result<(), Failure> {
    let abort = append_unprocessed_units("stopped", arguments);
    let (units, records) = names::resolve_units_and_read_records(client, arguments).await.map_err(abort)?;
    budget::reserve_slots(
        client,
        &names::expand_replicas(client, &units).await.map_err(abort)?,
        "stopped by hand",
        wait_args.force,
    )
    .await
    .map_err(abort)?;
    let halt = |record: &mut UnitRecord| record.desired = record.desired.min(DesiredUnitState::Loaded);
    let results = update_unit_records(client, &units, &records, halt).await;
    let (goals, failures) = partition_unit_results(results, AwaitedUnitState::Stopped);
    wait_and_combine_failures(client, goals, failures, wait_args).await
}

pub(super) async fn destroy_units(
    client: &Client,
    arguments: &[String],
    wait_args: WaitArgs,
) -> Result<(), Failure> {
    let abort = append_unprocessed_units("destroyed", arguments);
    let (units, records) = names::resolve_units_and_read_records(client, arguments).await.map_err(abort)?;
    budget::reserve_slots(
        client,
        &names::expand_replicas(client, &units).await.map_err(abort)?,
        "destroyed by hand",
        wait_args.force,
    )
    .await
    .map_err(abort)?;
    let mut texts = BTreeSet::new();
    let deleted = delete_unit_records(client, &units, &records).await;
    let (goals, mut failures) = partition_unit_results(deleted, |text| {
        texts.extend(text);
        AwaitedUnitState::Removed("destroyed")
    });
    failures.extend(delete_unused_unit_files(client, texts).await.err().map(Failure::from));
    wait_and_combine_failures(client, goals, failures, wait_args).await
}

/// Splits the results of updating several units into successes and failures. For each success, `goal` computes the unit
/// state that the command should wait for.
pub(super) fn partition_unit_results<T>(
    results: Vec<(UnitName, Result<T, RegistryError>)>,
    mut goal: impl FnMut(T) -> AwaitedUnitState,
) -> (Vec<(UnitName, AwaitedUnitState)>, Vec<Failure>) {
    let (mut goals, mut failures) = (Vec::new(), Vec::new());
    for (unit, outcome) in results {
        match outcome {
            Ok(value) => goals.push((unit, goal(value))),
            Err(error) => failures.push((unit.to_string(), error.into())),
        }
    }
    (goals, label_failures_by_unit(failures))
}

/// Waits until each unit has reached its state in `goals`, unless `--no-block` is set. Returns one error that combines
/// the earlier `failures` with any failures during the wait.
pub(super) async fn wait_and_combine_failures(
    client: &Client,
    goals: Vec<(UnitName, AwaitedUnitState)>,
    mut failures: Vec<Failure>,
    wait_args: WaitArgs,
) -> Result<(), Failure> {
    if !wait_args.no_block && !goals.is_empty() {
        failures
            .extend(wait_for_states_and_updates(client, goals.into_iter().collect(), wait_args).await.err());
    }
    combine_failures(failures)
}

/// Runs `work` concurrently for all `items`. Returns the successes and the failures.
pub(super) async fn run_concurrently<I: ToString, T>(
    items: &[I],
    work: impl AsyncFn(&I) -> Result<T, Failure>,
) -> (Vec<T>, Vec<Failure>) {
    let (mut successes, mut failures) = (Vec::new(), Vec::new());
    let all = stream::iter(items.iter().map(|item| work(item))).buffered(MAX_CONCURRENT_REQUESTS);
    for (item, outcome) in items.iter().zip(all.collect::<Vec<_>>().await) {
        match outcome {
            Ok(value) => successes.push(value),
            Err(failure) => failures.push((item.to_string(), failure)),
        }
    }
    (successes, label_failures_by_unit(failures))
}

async fn try_run_concurrently<I: ToString, T>(
    items: &[I],
    work: impl AsyncFn(&I) -> Result<T, Failure>,
) -> Result<Vec<T>, Failure> {
    let (successes, failures) = run_concurrently(items, work).await;
    combine_failures(failures).map(|()| successes)
}

/// Returns the local unit file if it differs from the stored one. With `replace`, a template instance that has no local
/// file is compared using its template's unit file.
pub(super) async fn changed_unit_file(
    client: &Client,
    argument: &str,
    unit: &UnitName,
    stored: &StoredUnit,
    replace: bool,
) -> Result<Option<ParsedUnit>, Failure> {
    let mut text = source::read_local_unit(argument, unit)?;
    if text.is_none() && replace {
        text = source::unit_file_from_template(client, argument, unit).await?;
    }
    let Some(text) = text.filter(|text| text.record.hash != stored.record.hash) else { return Ok(None) };
    if replace {
        return Ok(Some(text));
    }
    // Ignore whitespace differences: clients such as fleetctl reformat the text.
    let stored_text = ops::read_stored_unit_file(client, unit, &stored.record.hash).await?;
    Ok((!unitfile::is_equivalent(&text.text, &stored_text)).then_some(text))
}

/// Ensures that the store has the service template that a socket unit with `Accept=yes` needs. If the template is
/// missing, submits it from the directory that contains the socket's unit file.
async fn ensure_socket_service_template(
    client: &Client,
    argument: &str,
    socket: &UnitName,
    text: &ParsedUnit,
) -> Result<(), Failure> {
    let Some(template) = &text.record.service_template else { return Ok(()) };
    if ops::read_record(client, template).await?.is_some() {
        return Ok(());
    }
    let template_path = std::path::Path::new(argument).with_file_name(template.as_str());
    let found = source::read_local_unit(&template_path.to_string_lossy(), template)?.ok_or_else(|| {
        Failure::new(format!(
            "{socket} has Accept=yes and needs {template}, which was not found in the store or next to the socket file"
        ))
    })?;
    verify_unit_texts(&[(template.clone(), found.text.clone())]).await?;
    create_unit(client, template, found).await?;
    Ok(())
}

/// If `timer` is a timer unit whose service is not in the store, submits the service file from the timer's directory.
async fn ensure_timer_service(client: &Client, argument: &str, timer: &UnitRecord) -> Result<(), Failure> {
    let Some((service, text)) = find_unsubmitted_timer_service(client, argument, timer).await? else {
        return Ok(());
    };
    require_known_machine(client, &service, &text.record.options).await?;
    if create_unit(client, &service, text).await?.is_some() {
        errln!("{service}: submitted with its timer");
    }
    Ok(())
}

/// Submits the unit named by `argument` unless it is already stored.
pub(super) async fn submit_unit_if_missing(client: &Client, argument: &str) -> Result<UnitName, Failure> {
    let unit = unit_name(argument)?;
    require_allowed_names(client, std::slice::from_ref(&unit)).await?;
    if ops::read_record(client, &unit).await?.is_none() {
        let text = source::find_unit_text(client, argument, &unit).await?;
        submit_new_unit(client, argument, &unit, text).await?;
    }
    Ok(unit)
}

/// Replaces a unit's file in the store. The same request applies `update_record` to the unit's record. Returns the
/// record's new generation number.
pub(super) async fn replace_unit_file(
    client: &Client,
    unit: &UnitName,
    text: &ParsedUnit,
    update_record: impl Fn(&mut UnitRecord),
) -> Result<u64, Failure> {
    require_known_machine(client, unit, &text.record.options).await?;
    let before = names::expand_replicas(client, std::slice::from_ref(unit)).await?;
    if before.first().is_some_and(|first| first != unit) && text.record.options.replicas.is_none() {
        budget::reserve_slots(client, &before, "Replicas= was removed from its template", false).await?;
        errln!("muster: {unit} no longer has Replicas=; removing its {} replica(s)", before.len());
    }
    Ok(ops::replace_unit_file(client, unit, text, update_record).await?)
}

/// Stores a new unit and returns the generation number of its record. Returns `None` if the unit already exists.
async fn submit_new_unit(
    client: &Client,
    argument: &str,
    unit: &UnitName,
    text: ParsedUnit,
) -> Result<Option<u64>, Failure> {
    require_known_machine(client, unit, &text.record.options).await?;
    ensure_socket_service_template(client, argument, unit, &text).await?;
    ensure_timer_service(client, argument, &text.record).await?;
    Ok(create_unit(client, unit, text).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hidden_unit_name_is_a_usage_error() {
        assert!(reject_leading_underscore(&"a_b.service".parse().unwrap()).is_ok());
        let failure = reject_leading_underscore(&"_a.service".parse().unwrap()).unwrap_err();
        assert_eq!(failure.code, crate::cli::EX_USAGE);
        assert!(failure.message.contains("\"_a.service\" must not begin with '_'"), "{}", failure.message);
    }
}
