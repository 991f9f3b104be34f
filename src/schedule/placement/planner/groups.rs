//! Keeps the units of a group on one machine, and explains why that is impossible.
//!
//! A unit that is apart from its group joins it. If the unit cannot run there, the whole group moves. If no machine can
//! run the whole group, the placed units stay.

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::text::abridged_list;
use muster_model::options::resources::Resource;

use super::constraints::{self, UnmetConstraint};
use super::explain::{self, UnmetConstraintSummary};
use super::homes::distinct_name;
use super::machine_set::MachineSet;
use super::rules::{PlacementKind, PlacementRule};
use super::state::Planner;

impl<'a> Planner<'a> {
    /// Returns the units in the group of `unit`, or only `unit` if it is in none.
    pub(crate) fn group_of(&self, unit: usize) -> Vec<usize> {
        self.units[unit].group.map_or_else(|| vec![unit], |group| self.groups[group].clone())
    }

    pub(crate) fn first_of_group(&self, unit: usize) -> usize {
        self.units[unit].group.map_or(unit, |group| self.groups[group][0])
    }

    pub(crate) fn is_united(&self, members: &[usize]) -> bool {
        let first = self.units[members[0]].placed_on;
        first.is_some() && members.iter().all(|unit| self.units[*unit].placed_on == first)
    }

    fn has_absent_member(&self, members: &[usize]) -> bool {
        members
            .iter()
            .map(|unit| &self.units[*unit])
            .any(|it| it.placed_on.is_some() && it.machines.is_empty())
    }

    /// Places as many of a group's `members` on one machine as the rules allow.
    pub(crate) fn unite(&mut self, members: &[usize]) {
        if self.has_absent_member(members) {
            return;
        }
        let (everywhere, anchor) = (self.open_machines(members), self.anchor(members));
        let had_machine = |unit: &usize| {
            self.units[*unit]
                .stored
                .is_some_and(|it| it.machine.is_some() && it.finished_generation.is_none())
        };
        let previous: Vec<usize> = members.iter().copied().filter(had_machine).collect();
        let Some(anchor) = anchor else {
            // A unit that had no machine must not keep the others from failing over.
            if !self.move_together(members, &everywhere) && (1..members.len()).contains(&previous.len()) {
                self.move_together(&previous, &everywhere);
            }
            return;
        };
        let strays: Vec<usize> =
            members.iter().copied().filter(|it| self.units[*it].placed_on != Some(anchor)).collect();
        let there = self.machines.machine_set_from_ids([anchor]).intersection(&everywhere);
        // A new unit waits for a machine that accepts no units, rather than moving those that run there.
        let may_leave = !there.is_empty()
            || strays.iter().any(|it| previous.contains(it))
                && !self.units[members[0]].record.options.stays_with_data();
        if self.move_together(&strays, &there) || may_leave && self.move_together(members, &everywhere) {
            return;
        }
        for unit in strays {
            if self.units[unit].placed_on.is_none() && self.requirement_elsewhere(unit, anchor).is_none() {
                self.move_together(&[unit], &there);
            }
        }
    }

    /// Returns a unit that `unit` requires and whose home is not `anchor`, with that home.
    fn requirement_elsewhere(
        &self,
        unit: usize,
        anchor: &MachineId,
    ) -> Option<(&'a UnitName, &'a MachineId)> {
        let (required, members) =
            (&self.units[unit].record.options.ties.requires, self.group_of(unit).into_iter());
        let mut homes =
            members.filter_map(|member| Some((self.units[member].name, self.units[member].home?)));
        homes.find(|(name, home)| *home != anchor && required.contains(name))
    }

    /// Returns the machine on which a group should gather: its home, or else the machine of the unit that is most likely
    /// to have data. The newest placement breaks ties, so that an interrupted move is completed.
    pub(super) fn anchor(&self, members: &[usize]) -> Option<&'a MachineId> {
        let units = || members.iter().map(|unit| &self.units[*unit]);
        let placed = units().filter(|unit| unit.placed_on.is_some()).max_by_key(|unit| {
            let options = &unit.record.options;
            let is_base = options.machine_of.is_empty() && options.ties.requires.is_empty();
            (
                options.is_sticky(),
                is_base && unit.name.suffix() == "service",
                unit.stored.map(|it| it.generation),
            )
        });
        units().find_map(|unit| unit.home).or_else(|| placed?.placed_on)
    }

    /// Moves `units` to the best of the `candidates` that can run them all. Changes nothing if there is none.
    pub(crate) fn move_together(&mut self, units: &[usize], candidates: &MachineSet) -> bool {
        let previous: Vec<_> = units.iter().map(|unit| self.units[*unit].placed_on).collect();
        units.iter().for_each(|unit| self.remove_unit(*unit));
        let mut candidates = self.machines_for_each(units, candidates);
        while let Some(machine) = self.best_machine_for_all(units, &candidates) {
            match self.try_machine(units, machine) {
                Ok(()) => return true,
                // The units conflict with each other, on every machine.
                Err(PlacementRule::Conflicts | PlacementRule::Replaces) => break,
                Err(_) => candidates.remove(machine),
            }
        }
        for (unit, id) in units.iter().zip(previous) {
            id.into_iter().for_each(|id| self.place_on_machine(*unit, id));
        }
        false
    }

    /// Moves `units` at a user's request, even away from their home.
    pub(crate) fn move_on_request(&mut self, units: &[usize], target: &'a MachineId) -> bool {
        let strays: Vec<usize> =
            units.iter().copied().filter(|it| self.units[*it].placed_on != Some(target)).collect();
        let homes: Vec<_> = strays.iter().map(|unit| self.units[*unit].home.take()).collect();
        let there = self.machines.machine_set_from_ids([target]).intersection(&self.machines.schedulable);
        let has_moved = !strays.is_empty() && self.move_together(&strays, &there);
        for (unit, home) in strays.into_iter().zip(homes) {
            self.units[unit].home = home.map(|home| if has_moved { target } else { home });
        }
        has_moved
    }

    /// Explains why the group of `unit` cannot move to the registered machine `target`, if it cannot.
    pub(crate) fn move_obstacle(&mut self, unit: usize, target: &MachineId) -> Option<String> {
        let mut strays = self.group_of(unit);
        strays.retain(|unit| self.units[*unit].placed_on != Some(target));
        for unit in &strays {
            self.remove_unit(*unit);
            self.units[*unit].home = None;
        }
        self.obstacle_on(&strays, self.machines.index_of(target)?)
    }

    /// Returns the `candidates` that could run each of the unplaced `units` alone, and have room for the sum of their claims.
    fn machines_for_each(&self, units: &[usize], candidates: &MachineSet) -> MachineSet {
        let narrow = |machines: MachineSet, unit: &usize| {
            self.apply_rules(*unit, &machines, PlacementKind::New).allowed
        };
        let machines = units.iter().fold(candidates.clone(), narrow);
        let needs_room = |unit: &usize| self.units[*unit].record.options.resources.requires_free_resources();
        let claimants: Vec<usize> = units.iter().copied().filter(needs_room).collect();
        let has_room = |machine: &usize| {
            Resource::ALL.into_iter().all(|it| self.resource_shortfall(&claimants, *machine, it) == 0)
        };
        if claimants.len() < 2 { machines } else { machines.iter().filter(has_room).collect() }
    }

    /// Ranks the machines for the unit that has the most preferences.
    fn best_machine_for_all(&self, units: &[usize], candidates: &MachineSet) -> Option<usize> {
        let (mut running, mut failed) = (MachineSet::default(), MachineSet::default());
        for unit in units {
            let machines = self.cluster.running.get(self.units[*unit].name).into_iter().flatten();
            running.insert_all(&self.machines.machine_set_from_ids(machines).intersection(candidates));
            failed.insert_all(&self.machines_where_unit_failed(*unit));
        }
        let lead = units.iter().rev().max_by_key(|unit| {
            let options = &self.units[**unit].record.options;
            (!options.affinity.is_none(), options.replicas.is_some(), options.resources.claim.memory_bytes)
        })?;
        let candidates = if running.is_empty() { candidates.clone() } else { running };
        self.best_machine(*lead, candidates, &failed).map(|choice| choice.machine)
    }

    /// Places all of the unplaced `units` on `machine`, or none. The error is the rule that one of them has broken.
    fn try_machine(&mut self, units: &[usize], machine: usize) -> Result<(), PlacementRule<'a>> {
        let single = MachineSet::from_iter([machine]);
        for (position, unit) in units.iter().enumerate() {
            if let Some((rule, _)) = self.apply_rules(*unit, &single, PlacementKind::New).excluded.first() {
                units[..position].iter().for_each(|unit| self.remove_unit(*unit));
                return Err(*rule);
            }
            self.place_on_machine(*unit, self.machines.ids[machine]);
        }
        Ok(())
    }

    /// Returns the units that have no machine in the group of `unit`.
    pub(crate) fn unplaced_in_group(&self, unit: usize) -> Vec<usize> {
        self.group_of(unit).into_iter().filter(|it| self.units[*it].placed_on.is_none()).collect()
    }

    /// Returns the machines on which only CPU and memory can keep the unplaced units in the group of `unit` from running.
    pub(crate) fn machines_ignoring_room(&mut self, unit: usize) -> MachineSet {
        let (members, waiting) = (self.group_of(unit), self.unplaced_in_group(unit));
        if self.has_absent_member(&members) {
            return MachineSet::default();
        }
        let anchor = self.anchor(&members).map(|id| self.machines.machine_set_from_ids([id]));
        let machines = anchor.as_ref().unwrap_or(&self.machines.all).intersection(&self.machines.schedulable);
        let machines =
            waiting.iter().fold(machines, |machines, it| self.allowed_ignoring_room(*it, &machines));
        let is_shared = |machine: &usize| {
            let single = MachineSet::from_iter([*machine]);
            let is_shared = waiting.iter().all(|unit| {
                let is_allowed = !self.allowed_ignoring_room(*unit, &single).is_empty();
                self.place_on_machine(*unit, self.machines.ids[*machine]);
                is_allowed
            });
            waiting.iter().for_each(|unit| self.remove_unit(*unit));
            is_shared
        };
        if waiting.len() < 2 { machines } else { machines.iter().filter(is_shared).collect() }
    }

    fn allowed_ignoring_room(&self, unit: usize, machines: &MachineSet) -> MachineSet {
        let mut outcome = self.apply_rules(unit, machines, PlacementKind::New);
        // The CPU and memory rule is checked last, so the machines that it excludes meet all other rules.
        for (_, full) in outcome.excluded.iter().filter(|(rule, _)| matches!(rule, PlacementRule::Room(..))) {
            outcome.allowed.insert_all(full);
        }
        outcome.allowed
    }

    /// Returns the first rule that keeps one of the unplaced `units` off `machine`, once those before it are there.
    fn unmet_constraint_on(&mut self, units: &[usize], machine: usize) -> Option<UnmetConstraint> {
        let (single, mut unmet) = (MachineSet::from_iter([machine]), None);
        for unit in units {
            if let Some((rule, _)) = self.apply_rules(*unit, &single, PlacementKind::New).excluded.first() {
                unmet = self.unmet_constraint(*unit, *rule, machine);
                break;
            }
            self.place_on_machine(*unit, self.machines.ids[machine]);
        }
        units.iter().for_each(|unit| self.remove_unit(*unit));
        unmet.or_else(|| constraints::unschedulable_reason(self.machines.states[machine]))
    }

    fn obstacle_on(&mut self, units: &[usize], machine: usize) -> Option<String> {
        let unmet = self.unmet_constraint_on(units, machine)?;
        Some(explain::eviction_message(self.machines.states[machine], &unmet))
    }

    /// Explains why the unplaced `members` of a group wait, or a unit that has a home.
    pub(crate) fn group_wait_reason(&mut self, members: &[usize]) -> String {
        let unplaced = self.unplaced_in_group(members[0]);
        let names = abridged_list(members.iter().map(|unit| self.units[*unit].name.as_str()));
        let Some(anchor) = self.anchor(members) else {
            let machines = 0..self.cluster.machines.len();
            let unmet = |machine| {
                Some((self.machines.states[machine], self.unmet_constraint_on(&unplaced, machine)?))
            };
            let summary = UnmetConstraintSummary::from_machines(machines.filter_map(unmet));
            return format!("no machine can run its group ({names}): {}", summary.into_reason());
        };
        let host = distinct_name(self.cluster, anchor);
        if let Some((other, home)) =
            unplaced.iter().find_map(|unit| self.requirement_elsewhere(*unit, anchor))
        {
            let away = distinct_name(self.cluster, home);
            return format!(
                "its group has data on {host}, but {other} on {away}; unload the unit that ties them, and run `muster unit move`"
            );
        }
        let reason = match members.iter().any(|unit| self.units[*unit].home.is_some()) {
            true => format!("waits for {host}, which has its data"),
            false => format!("waits for {host}, which has its group ({names})"),
        };
        let obstacle =
            self.machines.index_of(anchor).and_then(|machine| self.obstacle_on(&unplaced, machine));
        let is_drained = self.cluster.machines.get(anchor).is_some_and(|machine| machine.drained);
        match obstacle {
            Some(obstacle) if is_drained => {
                format!("{reason}: {obstacle}; run `muster machine undrain {host}`")
            }
            Some(obstacle) => format!("{reason}: {obstacle}"),
            None => reason,
        }
    }
}
