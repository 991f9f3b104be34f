//! What a decision makes of a unit's placement.

use super::cluster::Cluster;
use super::plan::Action;
use crate::ids::UnitName;
use crate::model::unit::ScheduleRecord;

/// What an action makes of a unit's placement; `None`: there is none any more.
pub(super) fn placement(
    action: Action,
    cluster: &Cluster,
    generation: u64,
    since: &str,
) -> (UnitName, Option<ScheduleRecord>) {
    // Whatever gives a unit another place, what has failed goes on counting.
    let known =
        |unit: &UnitName| cluster.schedule.get(unit).map(|known| known.failures.clone()).unwrap_or_default();
    let mut failures = None;
    let (unit, machine, reason) = match action {
        Action::Place { unit, machine, reason } => (unit, Some(machine), reason),
        Action::Retry { unit, machine, reason, failures: known } => {
            failures = Some(known);
            (unit, Some(machine), reason)
        }
        Action::Wait { unit, reason } => (unit, None, reason),
        Action::Forget { unit } => return (unit, None),
        Action::Finish { unit } => {
            let known = cluster.schedule.get(&unit).cloned();
            let finished = cluster.units.get(&unit).map(|record| record.generation);
            return (unit, known.map(|known| ScheduleRecord { finished, ..known }));
        }
    };
    let request = cluster.units.get(&unit).map_or(0, |record| record.generation);
    // Only a retry after a failed run starts a finished unit again.
    let is_restart = failures.is_some() && !cluster.refused.contains_key(&unit);
    let finished = (cluster.is_finished(&unit) && !is_restart).then_some(request);
    let since = since.into();
    let failures = failures.unwrap_or_else(|| known(&unit));
    let record = ScheduleRecord { machine, generation, reason, since, request, finished, failures };
    (unit, Some(record))
}

/// Tells the log where a unit is from now on.
pub(super) fn announce(unit: &UnitName, previous: Option<&ScheduleRecord>, record: Option<&ScheduleRecord>) {
    let stays = previous.map(|it| &it.machine) == record.map(|it| &it.machine);
    match record {
        Some(ScheduleRecord { finished: Some(_), .. }) if stays => tracing::info!("{unit} has finished"),
        Some(ScheduleRecord { machine: Some(machine), reason, .. }) => {
            tracing::info!("{unit} goes to {machine}: {reason}");
        }
        Some(ScheduleRecord { reason, .. }) => tracing::info!("{unit} waits: {reason}"),
        None => tracing::info!("{unit} is not placed any more"),
    }
}
