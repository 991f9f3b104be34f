//! Finds the units that must stay out of service discovery, because they are about to stop.

use std::collections::BTreeSet;

use muster_base::ids::{MachineId, UnitName};
use muster_model::tree::DirectoryTree;
use muster_model::withdrawal::{MachineWithdrawal, withdrawal_key};

use crate::presence::UnitStates;

/// Returns the units that a planned stop or a reboot has withdrawn.
pub(super) fn withdrawn_units(
    me: &MachineId,
    boot_id: &str,
    assignments: &DirectoryTree,
    states: &UnitStates,
) -> BTreeSet<UnitName> {
    let for_reboot = assignments.files.get(&withdrawal_key(me));
    let for_reboot = for_reboot.and_then(|file| serde_json::from_str::<MachineWithdrawal>(&file.value).ok());
    let for_reboot = for_reboot.filter(|it| it.boot_id == boot_id).unwrap_or_default().units.into_keys();
    let for_stop = states.iter().filter(|(_, state)| state.withdrawn).map(|(unit, _)| unit.clone());
    for_stop.chain(for_reboot).collect()
}
