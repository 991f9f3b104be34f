//! Finds the units that must stay out of service discovery, because they are about to stop.

use std::collections::BTreeSet;

use muster_base::ids::{MachineId, UnitName};
use muster_model::tree::DirectoryTree;
use muster_model::withdrawal::{MachineWithdrawal, withdrawal_key};

use crate::assignments::valid_records;
use crate::presence::UnitStates;

/// Returns the units that the scheduler, a planned stop or a reboot has withdrawn. An assignment withdraws a unit
/// only while that runs the file which the assignment names.
pub(super) fn withdrawn_units(
    me: &MachineId,
    boot_id: &str,
    assignments: &DirectoryTree,
    states: &UnitStates,
) -> BTreeSet<UnitName> {
    let for_reboot = assignments.files.get(&withdrawal_key(me));
    let for_reboot = for_reboot.and_then(|file| serde_json::from_str::<MachineWithdrawal>(&file.value).ok());
    let for_reboot = for_reboot.filter(|it| it.boot_id == boot_id).unwrap_or_default().units.into_keys();
    let by_scheduler = valid_records(assignments).filter(|(unit, record)| {
        states.get(unit).is_some_and(|state| record.withdrawn.as_ref() == Some(&state.hash))
    });
    let for_stop = states.iter().filter(|(_, state)| state.withdrawn).map(|(unit, _)| unit.clone());
    by_scheduler.map(|(unit, _)| unit).chain(for_stop).chain(for_reboot).collect()
}
