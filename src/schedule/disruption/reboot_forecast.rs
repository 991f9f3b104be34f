//! Combines the gate with the planner, to tell whether a reboot would wait even after its machine's drain.

use muster_base::ids::MachineId;
use muster_cluster::ClusterView;
use muster_model::records::unit::UnitRecord;
use muster_model::withdrawal::{LastCopyWait, PlannedStepKind};

use super::last_copy::ServiceGate;
use crate::placement::{PlacementAction, plan};

impl ServiceGate {
    /// Predicts what a reboot of machine `id` would have to wait for. With `drains`, the copies that can hand over to a
    /// successor elsewhere do not count.
    pub fn reboot_wait(&self, cluster: &ClusterView, id: &MachineId, drains: bool) -> Option<LastCopyWait> {
        let mut step = self.machine_step(cluster, PlannedStepKind::Reboot, id);
        if drains && self.check(cluster, &step).is_some() {
            let mut draining = cluster.clone();
            draining.machines.entry(id.clone()).and_modify(|machine| machine.will_reboot = true);
            for action in plan(&draining) {
                if let PlacementAction::Place { unit, .. } = action
                    && cluster.units.get(&unit).is_some_and(UnitRecord::may_overlap)
                {
                    step.copies.remove(&(unit, id.clone()));
                }
            }
        }
        self.check(cluster, &step)
    }
}
