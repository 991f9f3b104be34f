//! Parses this machine's assignment records into the units to keep, remove or leave unchanged.
//!
//! A unit is removed only if a valid record says so. A missing, invalid or not yet loaded record leaves it unchanged.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::{MachineId, UnitName};
use muster_model as model;
use muster_model::records::conditions::StartPermit;
use muster_model::records::unit::{AssignmentRecord, DesiredUnitState};
use muster_model::tree::DirectoryTree;

use super::steps::{UnitAssignment, UnitRequest};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MachineAssignments {
    /// Desired state of each unit. A unit without an entry is not wanted on this machine.
    pub units: BTreeMap<UnitName, UnitAssignment>,
    /// Units that are moving to another machine. Each unit keeps running on this machine until it is healthy on the new
    /// machine.
    pub moved_away: BTreeMap<UnitName, UnitMove>,
    permits: BTreeMap<UnitName, StartPermit>,
}

impl MachineAssignments {
    /// Postpones the starts that conditions allowed for an earlier agent process, until the scheduler has checked them again.
    pub(crate) fn postpone_outdated_starts(
        &mut self,
        agent_session: &str,
        completed: impl Fn(&UnitName) -> Option<UnitRequest>,
    ) {
        for (unit, permit) in self.permits.iter().filter(|(_, permit)| permit.agent_session != agent_session)
        {
            if !completed(unit)
                .is_some_and(|it| it.generation >= permit.generation && it.request >= permit.unit_generation)
            {
                self.units.insert(unit.clone(), UnitAssignment::Unchanged);
            }
        }
    }
}

pub(super) fn valid_records(
    assignments: &DirectoryTree,
) -> impl Iterator<Item = (UnitName, AssignmentRecord)> {
    assignments.files.iter().filter_map(|(key, file)| {
        Some((model::parse_assignment_key(key)?.1, serde_json::from_str(&file.value).ok()?))
    })
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UnitMove {
    pub to: MachineId,
    /// Generation number of the unit's placement on the destination machine.
    pub generation: u64,
}

/// Parses a machine's assignment records. `managed` lists the units whose files the agent has installed.
pub(crate) fn parse_assignments(
    assignments: &DirectoryTree,
    managed: &BTreeSet<UnitName>,
) -> MachineAssignments {
    let mut desired = MachineAssignments::default();
    let mut mentioned = BTreeSet::new();
    for (key, file) in &assignments.files {
        let Some((_, unit)) = model::parse_assignment_key(key) else { continue };
        mentioned.insert(unit.clone());
        let Ok(record) = serde_json::from_str::<AssignmentRecord>(&file.value) else {
            desired.units.insert(unit, UnitAssignment::Unchanged);
            continue;
        };
        let request = UnitRequest::new(&record);
        let AssignmentRecord { hash, generation, stop_seconds: stop_within, .. } = record;
        match (record.desired, record.moved_to) {
            (DesiredUnitState::Inactive, _) => {}
            (_, Some(to)) => {
                if managed.contains(&unit) {
                    desired.moved_away.insert(unit, UnitMove { to, generation });
                }
            }
            (_, None) => {
                let permit = record.conditions.and_then(|state| state.permit).filter(|_| request.launched);
                desired.permits.extend(permit.map(|permit| (unit.clone(), permit)));
                desired.units.insert(unit, UnitAssignment::Assigned { hash, request, stop_within });
            }
        }
    }
    let unmentioned = managed.difference(&mentioned).map(|unit| (unit.clone(), UnitAssignment::Unchanged));
    desired.units.extend(unmentioned);
    desired
}

#[cfg(test)]
mod tests {
    use muster_model::records::unit::UnitJobType;
    use muster_model::tree::VersionedValue;

    use super::*;

    fn unit() -> UnitName {
        "a.service".parse().unwrap()
    }

    fn read_one(record: &str, managed: bool) -> MachineAssignments {
        let file = VersionedValue { value: record.into(), modified_index: 1 };
        let files = BTreeMap::from([("/muster/assignments/m1/a.service".to_string(), file)]);
        let managed = managed.then(unit).into_iter().collect();
        parse_assignments(&DirectoryTree { exists: true, files, index: 1 }, &managed)
    }

    #[test]
    fn loaded_and_launched_units_are_assigned() {
        for (state, launched) in [("launched", true), ("loaded", false)] {
            let record = format!(r#"{{"hash":"h","desired":"{state}","generation":7,"request":3}}"#);
            let unit_request = UnitRequest {
                generation: 7,
                request: 3,
                launched,
                job_type: UnitJobType::Start,
                conditions: Default::default(),
                restart: 0,
            };
            let here =
                UnitAssignment::Assigned { hash: "h".into(), request: unit_request, stop_within: None };
            assert_eq!(read_one(&record, false).units, BTreeMap::from([(unit(), here)]));
        }
    }

    #[test]
    fn moved_unit_is_handed_over_only_if_managed_here() {
        let moved = r#"{"hash":"h","desired":"launched","generation":8,"request":3,"moved_to":"m2"}"#;
        let handover = UnitMove { to: "m2".parse().unwrap(), generation: 8 };
        let desired = read_one(moved, true);
        assert!(desired.units.is_empty());
        assert_eq!(desired.moved_away, BTreeMap::from([(unit(), handover)]));
        assert_eq!(read_one(moved, false), MachineAssignments::default());
    }

    #[test]
    fn only_an_explicit_inactive_assignment_removes_a_unit() {
        let gone = r#"{"hash":"h","desired":"inactive","generation":8,"request":3}"#;
        assert_eq!(read_one(gone, true), MachineAssignments::default());
        let left = BTreeMap::from([(unit(), UnitAssignment::Unchanged)]);
        assert_eq!(read_one("nonsense", true).units, left);
        assert_eq!(parse_assignments(&DirectoryTree::default(), &BTreeSet::from([unit()])).units, left);
    }
}
