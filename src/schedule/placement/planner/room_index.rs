//! Tracks the free CPU and memory of each machine, and finds the machines that have room for a claim.

use std::collections::BTreeSet;

use muster_cluster::MachineState;
use muster_model::options::resources::{Resource, ResourceAmounts};

use super::machine_set::MachineSet;
use crate::placement::planner::claims::FreeResources;

pub(super) struct FreeResourceIndex {
    /// Machines that have published how much CPU and memory units may claim.
    pub known: MachineSet,
    /// Free amounts by machine index; `None` for a machine that is not in `known`.
    pub free: Vec<Option<FreeResources>>,
    /// Precomputed answers to "which machines have at least this much free?", for CPU and for memory. Each list has one
    /// entry for every distinct amount that a unit claims, in ascending order.
    thresholds: [Vec<(u64, MachineSet)>; 2],
}

impl FreeResourceIndex {
    /// Creates an index of each machine's free CPU and memory, with nothing claimed yet. `claims` lists the amounts
    /// that the units claim; the index can answer queries only for these amounts.
    pub(crate) fn new(
        machines: &[&MachineState],
        claims: impl Iterator<Item = ResourceAmounts> + Clone,
    ) -> Self {
        let free: Vec<_> =
            machines.iter().map(|machine| machine.allocatable.as_ref().map(FreeResources::new)).collect();
        let known_machines =
            || free.iter().enumerate().filter_map(|(machine, free)| Some((machine, (*free)?)));
        let thresholds = Resource::ALL.map(|resource| {
            let amounts: BTreeSet<u64> =
                claims.clone().map(|claim| claim.get(resource)).filter(|amount| *amount > 0).collect();
            let mut thresholds: Vec<_> =
                amounts.into_iter().map(|amount| (amount, MachineSet::default())).collect();
            for (machine, free) in known_machines() {
                if let Some(highest) = count_thresholds_up_to(&thresholds, free.get(resource)).checked_sub(1)
                {
                    thresholds[highest].1.insert(machine);
                }
            }
            let mut with_more = MachineSet::default();
            for (_, machines) in thresholds.iter_mut().rev() {
                with_more.insert_all(machines);
                machines.clone_from(&with_more);
            }
            thresholds
        });
        let known = known_machines().map(|(machine, _)| machine).collect();
        Self { known, free, thresholds }
    }

    pub(crate) fn replace_claim(&mut self, machine: usize, old: &ResourceAmounts, new: &ResourceAmounts) {
        let Some(free) = self.free[machine].as_mut().filter(|_| old != new) else { return };
        let previous = *free;
        free.replace_claim(old, new);
        for (resource, thresholds) in Resource::ALL.into_iter().zip(&mut self.thresholds) {
            let [before, after] =
                [previous, *free].map(|free| count_thresholds_up_to(thresholds, free.get(resource)));
            for (_, machines) in &mut thresholds[before.min(after)..before.max(after)] {
                if after > before { machines.insert(machine) } else { machines.remove(machine) }
            }
        }
    }

    /// Returns the machines that are known to have less than `amount` free.
    pub(crate) fn machines_with_free_below(&self, resource: Resource, amount: u64) -> MachineSet {
        let thresholds = &self.thresholds[resource as usize];
        match thresholds.binary_search_by_key(&amount, |(amount, _)| *amount) {
            Ok(index) => self.known.difference(&thresholds[index].1),
            Err(_) => {
                debug_assert_eq!(amount, 0, "every claim has a threshold");
                MachineSet::default()
            }
        }
    }
}

fn count_thresholds_up_to(thresholds: &[(u64, MachineSet)], free: i128) -> usize {
    thresholds.partition_point(|(amount, _)| i128::from(*amount) <= free)
}
