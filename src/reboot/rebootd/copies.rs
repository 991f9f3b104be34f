//! Reads the status of the copies on one machine, without reading the whole cluster.

use std::collections::BTreeMap;

use muster_base::ids::{MachineId, UnitName};
use muster_client::Client;
use muster_cluster::{CopyGoal, CopyStatus, Health, Snapshot, StartStage};
use muster_model as model;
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

/// Returns the status of a unit that has left the machine `from`, on the machine where it is placed now. Returns `None` if
/// the unit should not run on another machine.
pub(crate) async fn status_after_move(
    client: &Client,
    unit: &UnitName,
    from: &MachineId,
) -> Result<Option<CopyStatus>, RebootError> {
    let placement = read_record::<PlacementRecord>(client, &model::placement_key(unit)).await?;
    let placed = placement.filter(|it| !it.is_waiting()).and_then(|it| it.machine);
    let Some(id) = placed.filter(|id| id != from) else { return Ok(None) };
    let mut copies = MachineCopies::read(client, &id, |other| other == unit).await?;
    // An `OnPartition=stop` unit gets its assignment only after it has stopped on its old machine.
    let is_unassigned = copies.snapshot.assignments.row(&(unit.clone(), id)).is_none();
    Ok(copies.started.remove(unit).map(|(_, status)| status).or(is_unassigned.then_some(CopyStatus::UNKNOWN)))
}

/// Returns whether the unit's file with this `hash` has `Heartbeat=`.
pub(crate) async fn sends_heartbeats(
    client: &Client,
    unit: &UnitName,
    hash: &str,
) -> Result<bool, RebootError> {
    // A replica has only its template's record.
    for name in std::iter::once(unit.clone()).chain(unit.template()) {
        if let Some(record) = read_record::<UnitRecord>(client, &model::unit_record_key(&name)).await? {
            let earlier = record.update.iter().flat_map(|update| &update.previous).find(|it| it.hash == hash);
            return Ok(earlier.map_or(&record.options, |version| &version.options).has_heartbeat);
        }
    }
    Ok(false)
}

/// Returns `None` if the record is missing or invalid.
pub(crate) async fn read_record<T: serde::de::DeserializeOwned>(
    client: &Client,
    key: &str,
) -> Result<Option<T>, RebootError> {
    let file = client.read_value(key).await.map_err(RebootError::store("read a unit's records"))?;
    Ok(file.and_then(|file| serde_json::from_str(&file.value).ok()))
}
