//! Chooses among the eligible machines, by narrowing the set with one criterion after another.

use std::collections::BTreeMap;

use muster_model::options::resources::Resource;

use super::machine_set::{MachineSet, PerMachineCounts};
use super::state::Planner;

pub(crate) struct MachineChoice {
    pub machine: usize,
    /// True if choosing this machine means a fresh start, false if the unit is already running there.
    pub is_new_machine: bool,
    /// Number of instances of the unit's template that share a metadata value with the chosen machine, for each
    /// `Spread=` key. For example, with `Spread=rack` it is the number of instances in the same rack.
    pub spread_counts: Vec<usize>,
    /// Number of units on the machine, adjusted by the weights of the unit's `Prefer=` and `Avoid=` rules.
    pub load: i64,
}

impl Planner<'_> {
    /// Returns the machines on which the unit has failed, or which refused to load it. Only failures since the last user
    /// request for the unit, such as a restart, count.
    pub(crate) fn machines_where_unit_failed(&self, unit: usize) -> MachineSet {
        let name = self.units[unit].name;
        let listed =
            self.cluster.placements.get(name).into_iter().flat_map(|record| &record.failures.machines);
        self.machines.machine_set_from_ids(listed.filter(|id| self.cluster.has_failed_on(name, id)))
    }

    /// Chooses the best machine for a unit from `candidates`. In order of priority, prefers a machine that:
    ///
    /// 1. already runs the unit,
    /// 2. is not in `failed`, and then has no unit that checks the same `Port=`,
    /// 3. announces its capacity, if the unit requires room,
    /// 4. spreads the instances best according to `Spread=`,
    /// 5. has room for a claim that is not enforced, or else is not known to be full,
    /// 6. has the fewest replicas of the unit's template, among the machines that `Prefer=` and `Avoid=` rate alike,
    /// 7. has the lowest load,
    /// 8. has the lowest id.
    pub(crate) fn best_machine(
        &self,
        unit: usize,
        candidates: MachineSet,
        failed: &MachineSet,
    ) -> Option<MachineChoice> {
        let planned = &self.units[unit];
        let running =
            self.machines.machine_set_from_ids(self.cluster.running.get(planned.name).into_iter().flatten());
        let prefer = |preferred: MachineSet, all| if preferred.is_empty() { all } else { preferred };
        let candidates = prefer(candidates.intersection(&running), candidates);
        let candidates = prefer(candidates.difference(failed), candidates);
        let mut candidates = prefer(candidates.difference(&self.machines_of_port_rivals(unit)), candidates);
        let resources = &planned.record.options.resources;
        if resources.requires_free_resources() {
            candidates = prefer(candidates.intersection(&self.room.known), candidates);
        }
        let narrow = |key: &String| {
            self.spread_counts(unit, key).map_or(0, |counts| counts.retain_lowest(&mut candidates))
        };
        let spread_counts = planned.record.options.affinity.spread_keys.iter().map(narrow).collect();
        if !resources.enforced && !resources.claim.is_zero() {
            let with_room = candidates.intersection(&self.machines_with_room(unit));
            candidates = prefer(with_room, prefer(candidates.difference(&self.room.known), candidates));
        }
        let least_loaded = |(penalty, mut machines): (i64, MachineSet)| {
            if let Some(counts) = self.replica_counts(unit) {
                counts.retain_lowest(&mut machines);
            }
            Some((self.loads.retain_lowest(&mut machines) as i64 + penalty, machines.first()?))
        };
        let (load, machine) =
            self.group_by_penalty(unit, candidates).into_iter().filter_map(least_loaded).min()?;
        Some(MachineChoice { machine, is_new_machine: !running.contains(machine), spread_counts, load })
    }

    /// Returns the least loaded machine in `targets` to which `unit` can move from its current machine `from`. The new
    /// machine must be at least as good as `from` under the unit's `Spread=`, `Prefer=` and `Avoid=` options. If `from`
    /// has room for the unit's claim, the new machine must be known to have room too.
    pub(crate) fn rebalance_target(
        &mut self,
        unit: usize,
        from: usize,
        targets: &MachineSet,
    ) -> Option<usize> {
        let claim = self.units[unit].claim();
        let fits_now = self.room.free[from]
            .is_some_and(|free| Resource::ALL.into_iter().all(|it| claim.get(it) == 0 || free.get(it) >= 0));
        self.remove_unit(unit);
        let affinity = &self.units[unit].record.options.affinity;
        // `tied` has the machines that equal `from` in all criteria so far.
        let mut tied = self.eligible_machines(unit).intersection(targets);
        tied.remove_all(&self.machines_where_unit_failed(unit));
        if fits_now && !claim.is_zero() {
            tied = tied.intersection(&self.machines_with_room(unit));
        }
        let mut acceptable = MachineSet::default();
        for counts in affinity.spread_keys.iter().filter_map(|key| self.spread_counts(unit, key)) {
            let current = counts.get(from);
            tied.remove_all(counts.machines_with_count_above(current));
            if let Some(lower) = current.checked_sub(1) {
                acceptable.insert_all(&tied.difference(counts.machines_with_count_above(lower)));
                tied.remove_all(&acceptable);
            }
        }
        if let Some(counts) = self.replica_counts(unit) {
            tied.remove_all(counts.machines_with_count_above(counts.get(from)));
        }
        let penalty = affinity.load_penalty(&self.machines.states[from].metadata);
        for (_, machines) in self.group_by_penalty(unit, tied).range(..=penalty) {
            acceptable.insert_all(machines);
        }
        self.loads.retain_lowest(&mut acceptable);
        self.place_on_machine(unit, self.machines.ids[from]);
        acceptable.first()
    }

    /// Counts the instances on each machine, if `unit` is a replica.
    fn replica_counts(&self, unit: usize) -> Option<&PerMachineCounts> {
        self.units[unit]
            .record
            .options
            .replicas
            .and(self.instance_counts(unit))
            .map(|instances| &instances.all)
    }

    fn spread_counts(&self, unit: usize, key: &str) -> Option<&PerMachineCounts> {
        self.instance_counts(unit)?.spread.get(key)
    }

    /// Groups machines by the penalty that the unit's `Prefer=` and `Avoid=` rules give them.
    fn group_by_penalty(&self, unit: usize, machines: MachineSet) -> BTreeMap<i64, MachineSet> {
        let mut groups = BTreeMap::from([(0, machines)]);
        for rule in &self.units[unit].record.options.affinity.rules {
            let matching = self.machines.with_metadata(&rule.key, [&rule.value]);
            for (penalty, group) in std::mem::take(&mut groups) {
                let parts = [
                    (penalty - rule.weight, group.intersection(&matching)),
                    (penalty, group.difference(&matching)),
                ];
                for (penalty, part) in parts.into_iter().filter(|(_, part)| !part.is_empty()) {
                    groups.entry(penalty).or_default().insert_all(&part);
                }
            }
        }
        groups
    }
}
