//! Builds the NOTE column of `muster machine ls`, and sums the CPU and memory that units claim on each machine.

use std::collections::BTreeMap;
use std::fmt;

use muster_base::ids::MachineId;
use muster_base::util::collect::CollectMap;
use muster_cluster::{ClusterView, Row};
use muster_model::options::resources::ResourceAmounts;
use muster_model::records::machine::RefusedMachineRecord;
use muster_schedule::placement::planner::claims;

/// One way in which a machine differs from an ordinary online machine.
#[derive(Clone, Copy, Debug)]
pub enum MachineNote<'a> {
    Absent,
    InvalidInfo,
    Cordoned,
    InvalidSettings,
    Drained,
    Leaving,
    AgentStopped,
    AgentStarting,
    /// Another machine tried to register with this machine's ID.
    DuplicateId(&'a RefusedMachineRecord),
}

impl fmt::Display for MachineNote<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Absent => f.write_str("unreachable"),
            Self::Cordoned => f.write_str("cordoned"),
            Self::InvalidInfo => f.write_str("invalid info record"),
            Self::InvalidSettings => f.write_str("invalid settings"),
            Self::Drained => f.write_str("drained"),
            Self::Leaving => f.write_str("leaving the cluster"),
            Self::AgentStopped => f.write_str("agent stopped"),
            Self::AgentStarting => f.write_str("agent starting"),
            Self::DuplicateId(RefusedMachineRecord { hostname, addresses, boot_id, since }) => {
                let location =
                    if addresses.is_empty() { String::new() } else { format!(" at {}", addresses.join(",")) };
                write!(
                    f,
                    "{hostname}{location} (boot {boot_id}) has the same machine-id and was refused at {since}"
                )
            }
        }
    }
}

pub fn machine_notes<'a>(view: &'a ClusterView, id: &MachineId) -> Vec<MachineNote<'a>> {
    let (info, settings) = (view.machine_info(id), view.settings.get(id));
    let flags = [
        (info.is_none(), MachineNote::Absent),
        (view.snapshot.machines.invalid(id).is_some(), MachineNote::InvalidInfo),
        (settings.is_some_and(|settings| settings.cordon), MachineNote::Cordoned),
        (view.snapshot.settings.invalid(id).is_some(), MachineNote::InvalidSettings),
        (settings.is_some_and(|settings| settings.drain), MachineNote::Drained),
        (info.is_some_and(|info| info.leaving), MachineNote::Leaving),
        (info.is_some_and(|info| info.agent_stopped), MachineNote::AgentStopped),
        (info.is_some_and(|info| info.registering), MachineNote::AgentStarting),
    ];
    let notes = flags.into_iter().filter_map(|(is_set, note)| is_set.then_some(note));
    let duplicates = machines_with_duplicate_id(view, id).into_iter().filter(|_| info.is_some());
    notes.chain(duplicates.map(MachineNote::DuplicateId)).collect()
}

/// Returns the NOTE of `muster machine ls` for a machine, online or offline.
pub fn machine_note(view: &ClusterView, id: &MachineId) -> String {
    machine_notes(view, id).iter().map(MachineNote::to_string).collect::<Vec<_>>().join(", ")
}

pub fn machine_needs_attention(view: &ClusterView, id: &MachineId) -> bool {
    machine_notes(view, id).iter().any(|note| {
        matches!(note, MachineNote::Absent | MachineNote::AgentStopped | MachineNote::DuplicateId(_))
    })
}

/// Returns the machines that could not register because their machine ID, `id`, was already in use.
pub fn machines_with_duplicate_id<'a>(
    view: &'a ClusterView,
    id: &MachineId,
) -> Vec<&'a RefusedMachineRecord> {
    view.snapshot.refused_machines.of_machine(id).filter_map(Row::valid).collect()
}

/// Returns the total CPU and memory that units claim on each online machine, computed as in the scheduler.
pub fn claimed_amounts(view: &ClusterView) -> BTreeMap<MachineId, ResourceAmounts> {
    let claimed = claims::total_claims_per_machine(view);
    view.machines.keys().map(|id| (id.clone(), claimed.get(id).copied().unwrap_or_default())).collect_map()
}
