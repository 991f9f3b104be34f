//! The stored records of each copy that an update or restart covers.

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::ClusterView;
use muster_model::records::conditions::ConditionState;
use muster_model::records::unit::{DesiredUnitState, PlacedVersion, PlacementRecord, UnitRecord};
use muster_model::records::update::{GlobalCopy, ReplicaCounts, is_updated_replica};
use muster_model::replicas;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CopyId {
    pub unit: UnitName,
    /// The machine, if the unit is global.
    pub global_on: Option<MachineId>,
}

pub(super) struct StoredCopy<'a> {
    pub id: CopyId,
    /// The record of the version that the copy should run.
    pub record: &'a UnitRecord,
    pub version: PlacedVersion,
    pub generation: u64,
    pub machine: Option<&'a MachineId>,
    pub placement: Option<&'a PlacementRecord>,
    pub conditions: Option<&'a ConditionState>,
}

impl<'a> StoredCopy<'a> {
    /// Returns the copies of `unit`, which has an update. A global unit has none on an absent machine.
    pub(crate) fn all(cluster: &'a ClusterView, unit: &UnitName) -> Vec<Self> {
        let record = &cluster.units[unit];
        if record.options.global {
            return cluster.machines.keys().filter_map(|id| Self::global(cluster, unit, id)).collect();
        }
        let Some(counts) = ReplicaCounts::new(unit, record, cluster.updates.get(unit)) else {
            return Vec::from_iter(Self::placed(cluster, unit));
        };
        let names = replicas::instance_names(unit, counts.total());
        let copies = names.filter_map(|name| Self::placed(cluster, &name));
        copies.filter(|copy| is_updated_replica(&copy.id.unit, copy.record)).collect()
    }

    pub(crate) fn placed(cluster: &'a ClusterView, unit: &UnitName) -> Option<Self> {
        let record = cluster.units.get(unit).filter(|_| !cluster.unreadable_units.contains(unit))?;
        let (request, placement) = (record.update.as_deref()?, cluster.placements.get(unit));
        // A new replica starts after the latest restart was requested.
        let restart = placement.map_or(request.restart, |it| it.version.as_ref().map_or(0, |it| it.restart));
        Some(Self {
            id: CopyId { unit: unit.clone(), global_on: None },
            record,
            version: PlacedVersion { id: request.id, restart },
            generation: placement.map_or(0, |it| it.generation),
            machine: placement.and_then(|it| it.machine.as_ref()),
            placement,
            conditions: placement.and_then(|it| it.conditions.as_deref()),
        })
    }

    pub(crate) fn global(cluster: &'a ClusterView, unit: &UnitName, id: &MachineId) -> Option<Self> {
        let (id, assignments) = cluster.assignments.get_key_value(id)?;
        let assigned =
            assignments.get(unit)?.as_ref().filter(|it| it.desired > DesiredUnitState::Inactive)?;
        let GlobalCopy { record, generation, version } =
            GlobalCopy::new(cluster.units.get(unit)?, Some(assigned));
        Some(Self {
            id: CopyId { unit: unit.clone(), global_on: Some(id.clone()) },
            record,
            version: version?,
            generation,
            machine: Some(id),
            placement: None,
            conditions: assigned.conditions.as_deref(),
        })
    }
}
