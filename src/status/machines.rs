//! Builds the NOTE column of `muster machine ls`, and sums the CPU and memory that units claim on each machine.

use std::collections::BTreeMap;

use super::view::ClusterView;
use crate::ids::MachineId;
use crate::model::options::resources::ResourceAmounts;
use crate::model::records::machine::RefusedMachineRecord;
use crate::schedule::planner::claims;
use crate::schedule::{ClusterState, MachineState};

const ABSENT_MACHINE_NOTE: &str = "absent";
const AGENT_STOPPED_NOTE: &str = "agent stopped";
const DUPLICATE_ID_NOTE: &str = "has the same machine-id and was refused";

/// Returns the NOTE of `muster machine ls` for a machine, online or offline.
pub fn machine_note(view: &ClusterView, id: &MachineId) -> String {
    let (info, settings) = (view.machines.get(id), view.settings.get(id).cloned().unwrap_or_default());
    let flags = [
        (info.is_none(), ABSENT_MACHINE_NOTE),
        (settings.cordon, "cordoned"),
        (settings.drain, "drained"),
        (info.is_some_and(|info| info.leaving), "leaving the cluster"),
        (info.is_some_and(|info| info.agent_stopped), AGENT_STOPPED_NOTE),
        (info.is_some_and(|info| info.registering), "agent starting"),
    ];
    let notes = flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, note)| note.to_string());
    let duplicates = machines_with_duplicate_id(view, id).iter().filter(|_| info.is_some());
    notes.chain(duplicates.map(format_duplicate_id_note)).collect::<Vec<_>>().join(", ")
}

/// Returns whether a [`machine_note`] reports an offline machine, a stopped agent or a duplicate machine ID.
pub fn note_needs_attention(note: &str) -> bool {
    [ABSENT_MACHINE_NOTE, AGENT_STOPPED_NOTE, DUPLICATE_ID_NOTE].iter().any(|marker| note.contains(marker))
}

/// Returns the machines that could not register because their machine ID, `id`, was already in use.
pub fn machines_with_duplicate_id<'a>(view: &'a ClusterView, id: &MachineId) -> &'a [RefusedMachineRecord] {
    view.duplicate_machines.get(id).map(Vec::as_slice).unwrap_or_default()
}

pub fn format_duplicate_id_note(other: &RefusedMachineRecord) -> String {
    let RefusedMachineRecord { hostname, addresses, boot_id, since } = other;
    let location = if addresses.is_empty() { String::new() } else { format!(" at {}", addresses.join(",")) };
    format!("{hostname}{location} (boot {boot_id}) {DUPLICATE_ID_NOTE} at {since}")
}

/// Returns the total CPU and memory that units claim on each online machine, computed as in the scheduler.
pub fn claimed_amounts(view: &ClusterView) -> BTreeMap<MachineId, ResourceAmounts> {
    let machines = view.machines.iter().map(|(id, info)| {
        (id.clone(), MachineState::new(info, &view.settings.get(id).cloned().unwrap_or_default()))
    });
    let reported_by =
        view.states.iter().map(|(unit, states)| (unit.clone(), states.keys().cloned().collect()));
    let claimed = claims::total_claims_per_machine(&ClusterState {
        machines: machines.collect(),
        units: view.units.clone(),
        placements: view.placements.clone(),
        reported_by: reported_by.collect(),
        ..ClusterState::default()
    });
    view.machines.keys().map(|id| (id.clone(), claimed.get(id).copied().unwrap_or_default())).collect()
}
