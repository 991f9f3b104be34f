//! Filters the output of `muster reboot watch` and `--wait`, so that one change in a large cluster causes few lines.

use std::collections::BTreeSet;

use muster_base::ids::MachineId;

/// Number of machines at the front of the reboot queue whose status changes are all printed. A machine further back is
/// printed only when it enters the queue.
const MAX_QUEUED_MACHINES_REPORTED: usize = 8;

/// Suppresses repeated status lines for machines far back in the reboot queue. Without it, each of those machines would
/// be printed again whenever another machine reboots.
#[derive(Default)]
pub(super) struct RebootQueueOutputFilter {
    previously_queued: BTreeSet<MachineId>,
}

impl RebootQueueOutputFilter {
    /// Returns the machines whose status should not be printed again. These machines are far back in the reboot queue,
    /// and were already in the queue when this method was last called.
    pub(super) fn machines_to_suppress(&mut self, queue: Vec<MachineId>) -> BTreeSet<MachineId> {
        let tail = queue.iter().skip(MAX_QUEUED_MACHINES_REPORTED);
        let suppressed = tail.filter(|id| self.previously_queued.contains(*id)).cloned().collect();
        self.previously_queued = queue.into_iter().collect();
        suppressed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_machines_and_the_front_of_the_queue_are_printed() {
        let machines: Vec<MachineId> = (0..100).map(|n| format!("m{n}").parse().unwrap()).collect();
        let mut filter = RebootQueueOutputFilter::default();
        assert!(filter.machines_to_suppress(machines.clone()).is_empty());
        for done in 1..machines.len() {
            let queue = &machines[done..];
            let suppressed = filter.machines_to_suppress(queue.to_vec());
            let printed = queue.iter().filter(|id| !suppressed.contains(*id));
            assert!(printed.eq(queue.iter().take(MAX_QUEUED_MACHINES_REPORTED)), "after {done} reboots");
        }
    }
}
