//! Reads the status of the copies on one machine, without reading the whole cluster.

use std::collections::BTreeMap;

use muster_base::ids::{MachineId, UnitName};
use muster_client::Client;
use muster_cluster::{CopyGoal, CopyStatus, DownCause, Health, Snapshot, StartStage};
use muster_model as model;
use muster_model::options::conditions::CopySpecifiers;
use muster_model::records::conditions::ConditionWait;
use muster_model::records::heartbeat::heartbeat_key;
use muster_model::records::unit::{AssignmentRecord, DesiredUnitState, PlacementRecord, UnitRecord};

use crate::RebootError;

/// One machine's registration, reports, heartbeats and assignments.
pub(crate) struct MachineCopies {
    pub snapshot: Snapshot,
    /// The cluster units that should run on the machine, or that are moving away from it.
    pub started: BTreeMap<UnitName, (AssignmentRecord, CopyStatus)>,
}

impl MachineCopies {
    /// Reads the units that `is_wanted` selects.
    pub(crate) async fn read(
        client: &Client,
        id: &MachineId,
        is_wanted: impl Fn(&UnitName) -> bool,
    ) -> Result<Self, RebootError> {
        let directories =
            [model::assignments_dir(id), model::machine_dir(id), model::records::adoption::records_dir(id)];
        let snapshot = Snapshot::load(client, &directories.each_ref().map(String::as_str)).await;
        let mut snapshot = snapshot.map_err(RebootError::store("read a machine's units"))?;
        let mut started = BTreeMap::new();
        for (copy, assignment) in snapshot.assignments.to_map() {
            if assignment.desired != DesiredUnitState::Launched || !is_wanted(&copy.0) {
                continue;
            }
            let status = snapshot.copy_status_for(&copy, CopyGoal::of_assignment(&assignment, false));
            let needs_heartbeat = status.health.is_active()
                && !status.has_heartbeat
                && sends_heartbeats(client, &copy.0, &assignment.hash).await?;
            if let Some(name) = copy.0.as_str().parse().ok().filter(|_| needs_heartbeat) {
                let key = heartbeat_key(&name, id);
                let file = client.read_value(&key).await.map_err(RebootError::store("read a heartbeat"))?;
                snapshot.set(&key, file.as_ref());
            }
            let status =
                snapshot.copy_status_for(&copy, CopyGoal::of_assignment(&assignment, needs_heartbeat));
            started.insert(copy.0, (assignment, status));
        }
        Ok(Self { snapshot, started })
    }

    /// Returns the started units that are not moving away.
    pub(crate) fn units_not_moving(&self) -> impl Iterator<Item = (&UnitName, CopyStatus)> {
        let staying = self.started.iter().filter(|(_, (assignment, _))| assignment.moved_to.is_none());
        staying.map(|(unit, (_, status))| (unit, *status))
    }

    /// Returns the units that serve, including those that are withdrawn from service discovery but still run.
    pub(crate) fn serving(&self) -> impl Iterator<Item = &UnitName> {
        let serves = |status: &CopyStatus| {
            status.health.is_serving()
                || status.is_withdrawn && status.health == Health::Starting(StartStage::Unchecked)
        };
        self.started.iter().filter(move |(_, (_, status))| serves(status)).map(|(unit, _)| unit)
    }
}

/// Returns the status of a unit that has left the machine `from`, on the machine where it is placed now. A unit for
/// which there is no machine is down. Returns `None` if the unit should not run on another machine.
pub(crate) async fn status_after_move(
    client: &Client,
    unit: &UnitName,
    from: &MachineId,
) -> Result<Option<CopyStatus>, RebootError> {
    let placement = read_record::<PlacementRecord>(client, &model::placement_key(unit)).await?;
    let Some(placement) = placement.filter(|placement| !placement.is_waiting()) else { return Ok(None) };
    if lacks_machine(&placement) {
        let record = read_unit_record(client, unit).await?;
        let should_run = record.is_some_and(|record| {
            record.desired == DesiredUnitState::Launched
                && placement.finished_generation < Some(record.generation)
        });
        return Ok(should_run
            .then_some(CopyStatus { health: Health::Down(DownCause::Inactive), ..CopyStatus::UNKNOWN }));
    }
    let Some(id) = placement.machine.filter(|id| id != from) else { return Ok(None) };
    let mut copies = MachineCopies::read(client, &id, |other| other == unit).await?;
    // An `OnPartition=stop` unit gets its assignment only after it has stopped on its old machine.
    let is_unassigned = copies.snapshot.assignments.row(&(unit.clone(), id)).is_none();
    Ok(copies.started.remove(unit).map(|(_, status)| status).or(is_unassigned.then_some(CopyStatus::UNKNOWN)))
}

/// Returns the condition that keeps the copy which ran on the machine `id` from starting again, there or elsewhere. A copy that
/// `RunWhile=` has stopped is a standby, and has none.
pub(crate) async fn unmet_start_condition(
    client: &Client,
    unit: &UnitName,
    id: &MachineId,
    hostname: &str,
) -> Result<Option<ConditionWait>, RebootError> {
    let state = match read_record::<PlacementRecord>(client, &model::placement_key(unit)).await? {
        Some(placement) => placement.conditions.filter(|_| placement.job.is_none()),
        None => read_record::<AssignmentRecord>(client, &model::unit_assignment_key(id, unit))
            .await?
            .and_then(|it| it.conditions),
    };
    let Some(wait) = state.filter(|state| state.stopped).and_then(|state| state.waits_for) else {
        return Ok(None);
    };
    let record = read_unit_record(client, unit).await?.filter(|it| it.desired == DesiredUnitState::Launched);
    let Some(options) = record.and_then(|record| record.options.conditions) else { return Ok(None) };
    let (specifiers, unmet) =
        (CopySpecifiers { unit, machine_id: id.as_str(), hostname }, wait.parse_condition());
    let is_standby = options.run_while.iter().any(|condition| Some(condition.expand(&specifiers)) == unmet);
    Ok((!is_standby).then_some(wait))
}

/// Returns whether a service is pending for another cause than an operator's cordon, drain or priorities.
fn lacks_machine(placement: &PlacementRecord) -> bool {
    placement.machine.is_none()
        && placement.job.is_none()
        && placement.preempted.is_none()
        && placement.cordoned.is_empty()
}

/// Returns whether the unit's file with this `hash` has `Heartbeat=`.
pub(crate) async fn sends_heartbeats(
    client: &Client,
    unit: &UnitName,
    hash: &str,
) -> Result<bool, RebootError> {
    let Some(record) = read_unit_record(client, unit).await? else { return Ok(false) };
    let earlier =
        record.update.iter().flat_map(|update| &update.previous).find(|version| version.hash == hash);
    Ok(earlier.map_or(&record.options, |version| &version.options).has_heartbeat)
}

/// Returns the record of a unit. A replica has only that of its template.
async fn read_unit_record(client: &Client, unit: &UnitName) -> Result<Option<UnitRecord>, RebootError> {
    for name in std::iter::once(unit.clone()).chain(unit.template()) {
        if let Some(record) = read_record(client, &model::unit_record_key(&name)).await? {
            return Ok(Some(record));
        }
    }
    Ok(None)
}

/// Returns `None` if the record is missing or invalid.
pub(crate) async fn read_record<T: serde::de::DeserializeOwned>(
    client: &Client,
    key: &str,
) -> Result<Option<T>, RebootError> {
    let file = client.read_value(key).await.map_err(RebootError::store("read a unit's records"))?;
    Ok(file.and_then(|file| serde_json::from_str(&file.value).ok()))
}
