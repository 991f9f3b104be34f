//! `muster unit restart`, `reload`, `load` and `unload`.

use super::change::{
    partition_unit_results, run_concurrently, submit_unit_if_missing, wait_and_combine_failures,
};
use super::failures::append_unprocessed_units;
use super::progress::AwaitedUnitState;
use super::verify::verify_new_files;
use super::{WaitArgs, names, source};
use crate::cli::Failure;
use crate::cli::commands::budget;
use crate::client::Client;
use crate::ids::UnitName;
use crate::model::records::unit::{DesiredUnitState, UnitJobType, UnitRecord};
use crate::ops::{self, update_unit_record, update_unit_records};
use crate::status::ClusterView;

/// Restarts units, or starts them if they do not run.
pub(super) async fn restart_units(
    client: &Client,
    arguments: &[String],
    wait_args: WaitArgs,
) -> Result<(), Failure> {
    let abort = append_unprocessed_units("restarted", arguments);
    let (units, records) = names::resolve_units_and_read_records(client, arguments).await.map_err(abort)?;
    let view = ClusterView::load_units(client).await.map_err(|error| abort(error.into()))?;
    for unit in &units {
        source::parse_startable_unit(unit.as_str(), &view)?;
    }
    budget::reserve_slots(
        client,
        &names::expand_replicas(client, &units).await.map_err(abort)?,
        "restarted by hand",
        wait_args.force,
    )
    .await
    .map_err(abort)?;
    let mark_restart = |record: &mut UnitRecord| {
        (record.desired, record.job_type) = (DesiredUnitState::Launched, UnitJobType::Restart)
    };
    let results = update_unit_records(client, &units, &records, mark_restart).await;
    let (goals, failures) = partition_unit_results(results, AwaitedUnitState::Started);
    wait_and_combine_failures(client, goals, failures, wait_args).await
}

/// Reloads the configuration of started units.
pub(super) async fn reload_units(
    client: &Client,
    arguments: &[String],
    wait_args: WaitArgs,
) -> Result<(), Failure> {
    let abort = append_unprocessed_units("reloaded", arguments);
    let units = names::resolve_units(client, arguments).await.map_err(abort)?;
    let request = async |unit: &UnitName| {
        let stored = ops::read_record(client, unit).await?;
        if stored.is_some_and(|stored| stored.record.desired != DesiredUnitState::Launched) {
            return Err(Failure::new(format!("cannot reload {unit}: it is not started")));
        }
        let reload = |record: &mut UnitRecord| record.job_type = UnitJobType::Reload;
        Ok((unit.clone(), AwaitedUnitState::Started(update_unit_record(client, unit, reload).await?)))
    };
    let (goals, failures) = run_concurrently(&units, request).await;
    wait_and_combine_failures(client, goals, failures, wait_args).await
}

/// Schedules units onto machines and loads them into systemd without starting them. Units that are already started keep
/// running.
pub(super) async fn load_units(
    client: &Client,
    arguments: &[String],
    wait_args: WaitArgs,
) -> Result<(), Failure> {
    let abort = append_unprocessed_units("loaded", arguments);
    let arguments = &names::expand_patterns(client, arguments).await.map_err(abort)?;
    let view = ClusterView::load_units(client).await.map_err(|error| abort(error.into()))?;
    for argument in arguments {
        source::parse_startable_unit(argument, &view)?;
    }
    verify_new_files(arguments, &view, false).await.map_err(abort)?;
    let request = async |argument: &String| {
        let unit = submit_unit_if_missing(client, argument).await?;
        if ops::read_record(client, &unit)
            .await?
            .is_some_and(|s| s.record.desired == DesiredUnitState::Launched)
        {
            return Ok((unit, AwaitedUnitState::Started(0)));
        }
        let load = |record: &mut UnitRecord| record.desired = record.desired.max(DesiredUnitState::Loaded);
        let generation = update_unit_record(client, &unit, load).await?;
        Ok((unit, AwaitedUnitState::Loaded(generation)))
    };
    let (goals, failures) = run_concurrently(arguments, request).await;
    wait_and_combine_failures(client, goals, failures, wait_args).await
}

/// Stops units and removes them from their machines. Their records stay in the store.
pub(super) async fn unload_units(
    client: &Client,
    arguments: &[String],
    wait_args: WaitArgs,
) -> Result<(), Failure> {
    let abort = append_unprocessed_units("unloaded", arguments);
    let units = names::resolve_units(client, arguments).await.map_err(abort)?;
    budget::reserve_slots(
        client,
        &names::expand_replicas(client, &units).await.map_err(abort)?,
        "unloaded by hand",
        wait_args.force,
    )
    .await
    .map_err(abort)?;
    let request = async |unit: &UnitName| {
        let unload = |record: &mut UnitRecord| record.desired = DesiredUnitState::Inactive;
        update_unit_record(client, unit, unload).await?;
        Ok((unit.clone(), AwaitedUnitState::Removed("unloaded")))
    };
    let (goals, failures) = run_concurrently(&units, request).await;
    wait_and_combine_failures(client, goals, failures, wait_args).await
}
