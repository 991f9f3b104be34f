//! Applies the placement rules: which machines may get a unit, and which placements remain valid.

use std::collections::BTreeMap;

use muster_base::ids::{MachineId, SecretName, UnitName};
use muster_model::options::resources::Resource;
use muster_model::records::unit::{DesiredUnitState, PlacementCause};

use super::machine_set::MachineSet;
use super::state::Planner;
use crate::finished;
use crate::placement::planner::constraints::{self, UnmetConstraint};
use crate::placement::planner::explain::{self, Eviction};

/// The units that need a machine, by unit index. If a unit had to leave its previous machine, the value is the reason.
pub(crate) type UnplacedUnits = BTreeMap<usize, Option<Eviction>>;

/// A unit option that can exclude machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PlacementRule<'a> {
    MachineId(&'a str),
    Metadata(&'a str, &'a [String]),
    Quadlet,
    Secret(&'a SecretName, Option<u64>),
    Conflicts,
    Ports,
    MaxPerMachine(u32),
    MachineOf(&'a UnitName),
    Replaces,
    /// The machine must have this amount free.
    Room(Resource, u64),
}

/// Result of applying a unit's rules to a set of machines.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RuleOutcome<'a> {
    pub allowed: MachineSet,
    /// The machines that cannot run the unit, grouped by the first rule that excludes them.
    pub excluded: Vec<(PlacementRule<'a>, MachineSet)>,
}

impl<'a> RuleOutcome<'a> {
    fn exclude(&mut self, rule: PlacementRule<'a>, machines: &MachineSet) {
        let excluded = self.allowed.intersection(machines);
        if !excluded.is_empty() {
            self.allowed.remove_all(&excluded);
            self.excluded.push((rule, excluded));
        }
    }

    fn keep_only(&mut self, rule: PlacementRule<'a>, machines: &MachineSet) {
        self.exclude(rule, &self.allowed.difference(machines));
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PlacementKind {
    New,
    /// The planner is checking whether a unit may stay on its current machine. This check runs before global units are
    /// placed.
    Existing,
}

#[cfg(test)]
thread_local! {
    /// Number of placement rule evaluations on this thread. Tests use it to measure the planner's work.
    pub(super) static RULE_EVALUATIONS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

impl<'a> Planner<'a> {
    /// Copies the stored placements that are still valid into the plan. Older placements are checked first, so they win
    /// conflicts. Returns the units that need a machine.
    pub(crate) fn keep_valid_placements(&mut self) -> UnplacedUnits {
        let cluster = self.cluster;
        let (mut placed, mut unplaced) = (Vec::new(), UnplacedUnits::new());
        for (unit, planned) in self.units.iter().enumerate().filter(|(_, unit)| !unit.record.options.global) {
            let record = planned.stored;
            match record.and_then(|record| Some((record.generation, unit, record.machine.as_ref()?))) {
                Some(placement) => placed.push(placement),
                None => {
                    let preemption = record.and_then(|record| record.preempted.as_ref());
                    let message =
                        preemption.map(|preemption| explain::preemption_message(cluster, preemption));
                    unplaced.insert(unit, message.map(Eviction::other));
                }
            }
        }
        unplaced.extend(self.keep_or_evict(placed));
        unplaced
    }

    /// Puts unplaced units on the machines that they had, each given with the generation of that placement. Returns those
    /// that may not stay.
    pub(crate) fn keep_or_evict(&mut self, mut placed: Vec<(u64, usize, &'a MachineId)>) -> UnplacedUnits {
        let (cluster, mut unplaced) = (self.cluster, UnplacedUnits::new());
        placed.sort();
        // Evaluate `MachineOf=` against the current placements. If its target moves now, the dependent unit follows in
        // the next round.
        for (_, unit, id) in &placed {
            self.record_placement(*unit, id);
        }
        let colocated = || finished::colocated_units(cluster).into_iter().cloned().collect();
        for (_, unit, id) in placed {
            let name = self.units[unit].name;
            let may_move = |_: &Eviction| {
                !cluster.is_finished(name) || self.colocated.get_or_init(colocated).contains(name)
            };
            if let Some(eviction) = self.find_eviction(unit, id).filter(may_move) {
                unplaced.insert(unit, Some(eviction));
            } else if let Some(machine) = self.units[unit].machines.first() {
                self.add_unit_to_machine(unit, machine);
            }
        }
        unplaced.keys().for_each(|unit| self.remove_unit(*unit));
        unplaced
    }

    fn find_eviction(&self, unit: usize, id: &MachineId) -> Option<Eviction> {
        let (cluster, planned) = (self.cluster, &self.units[unit]);
        let Some(number) = planned.machines.first() else {
            return self.cluster.may_declare_dead.then(|| Eviction {
                cause: PlacementCause::MachineLost,
                message: format!("machine {} is unreachable", id.short()),
            });
        };
        if planned.home.is_some_and(|home| home != id) {
            return Some(Eviction::other("it has a new home".into()));
        }
        let machine = self.machines.states[number];
        let outcome = self.apply_rules(unit, &planned.machines, PlacementKind::Existing);
        let unmet = outcome.excluded.first().and_then(|(rule, _)| self.unmet_constraint(unit, *rule, number));
        // Let a starting unit finish before it leaves a draining machine. Otherwise its work could be done twice.
        let is_starting = |unit: usize| {
            let name = self.units[unit].name;
            cluster.starting.contains(&(name.clone(), id.clone())) && !cluster.is_finished(name)
        };
        let may_leave = |_: &UnmetConstraint| {
            let has_returned = cluster.trial(planned.name).is_some_and(|trial| trial.from == *id);
            !planned.record.options.stays_with_data()
                && !has_returned
                && !self.group_of(unit).into_iter().any(is_starting)
        };
        let unmet = unmet.or_else(|| constraints::eviction_reason(machine).filter(may_leave))?;
        Some(Eviction::for_constraint(machine, &unmet))
    }

    /// Adds each global unit to every machine that can run it, by the same rules as [`constraints::global_units_on`].
    pub(crate) fn add_global_units(&mut self) {
        for unit in self.global_units() {
            let machines = self.apply_common_rules(unit, &self.machines.all).allowed;
            machines.iter().for_each(|machine| self.add_unit_to_machine(unit, machine));
            self.units[unit].machines = machines;
        }
    }

    /// Removes a unit from its machine if the unit requires a global unit (`MachineOf=`) that cannot run there. Returns
    /// the removed units.
    pub(crate) fn evict_if_global_unit_missing(&mut self) -> UnplacedUnits {
        let evicted = self.units.iter().enumerate().filter_map(|(unit, planned)| {
            let machine = planned.placed_on.and(planned.machines.first())?;
            let is_missing = |name: &&UnitName| {
                self.find_unit_by_name(name).is_none_or(|target| !target.machines.contains(machine))
            };
            let missing = planned.record.options.machine_of.iter().find(is_missing)?;
            self.find_unit_by_name(missing).filter(|target| target.record.options.global)?;
            let unmet = self.unmet_constraint(unit, PlacementRule::MachineOf(missing), machine)?;
            Some((unit, Some(Eviction::for_constraint(self.machines.states[machine], &unmet))))
        });
        let evicted: UnplacedUnits = evicted.collect();
        evicted.keys().for_each(|unit| self.remove_unit(*unit));
        evicted
    }

    /// Returns the machines on which an unplaced unit can be placed.
    pub(crate) fn eligible_machines(&self, unit: usize) -> MachineSet {
        self.apply_rules(unit, &self.open_machines(&[unit]), PlacementKind::New).allowed
    }

    /// Returns the first machines that the rules allow for an unplaced unit, but that are cordoned or drained.
    pub(crate) fn cordoned_candidates(&self, unit: usize) -> Vec<MachineId> {
        let closed = [UnmetConstraint::Cordoned, UnmetConstraint::Drained];
        let closed = closed.iter().filter_map(|reason| self.machines.unschedulable.get(reason));
        let allowed = closed.flat_map(|machines| {
            Vec::from_iter(self.apply_rules(unit, machines, PlacementKind::New).allowed.iter())
        });
        let anchor = self.anchor(&self.group_of(unit));
        let ids = allowed
            .map(|machine| self.machines.ids[machine])
            .filter(|id| anchor.is_none_or(|anchor| anchor == *id));
        ids.take(explain::MAX_LISTED_MACHINES).cloned().collect()
    }

    /// Returns the machines that accept `units`. A drained or cordoned home accepts them if it still runs one that has lost
    /// its placement, as happens when the home returns from an outage.
    pub(crate) fn open_machines(&self, units: &[usize]) -> MachineSet {
        let unplaced = units.iter().map(|unit| &self.units[*unit]).filter(|it| it.placed_on.is_none());
        let running_at_home = unplaced.filter_map(|it| {
            let home =
                it.home.filter(|id| self.cluster.running.get(it.name).is_some_and(|on| on.contains(*id)))?;
            self.cluster
                .machines
                .get(home)
                .is_some_and(|machine| machine.drained || machine.cordon)
                .then_some(home)
        });
        let mut machines = self.machines.machine_set_from_ids(running_at_home);
        machines.insert_all(&self.machines.schedulable);
        machines
    }

    /// Filters `machines` by the placement rules that apply to both global and ordinary units.
    fn apply_common_rules(&self, unit: usize, machines: &MachineSet) -> RuleOutcome<'a> {
        #[cfg(test)]
        RULE_EVALUATIONS.set(RULE_EVALUATIONS.get() + 1);
        let options = &self.units[unit].record.options;
        let mut outcome = RuleOutcome { allowed: machines.clone(), excluded: Vec::new() };
        if let Some(name) = &options.machine_id {
            outcome.keep_only(PlacementRule::MachineId(name), &self.machines.machines_matching_name(name));
        }
        for (key, values) in &options.machine_metadata {
            outcome
                .keep_only(PlacementRule::Metadata(key, values), &self.machines.with_metadata(key, values));
        }
        if options.quadlet {
            outcome.keep_only(PlacementRule::Quadlet, &self.machines.with_quadlet);
        }
        for (name, version) in &options.secrets {
            let is_denied =
                |machine: &usize| self.machines.secret_obstacle(*machine, name, *version).is_some();
            let denied = outcome.allowed.iter().filter(is_denied).collect();
            outcome.exclude(PlacementRule::Secret(name, *version), &denied);
        }
        let mut conflicting = self.conflicts.machines_excluding_unit(unit);
        conflicting.insert_all(&self.conflicts.machines_excluded_by_unit(unit));
        outcome.exclude(PlacementRule::Conflicts, &conflicting);
        outcome
    }

    /// Filters `machines` by all placement rules of `unit`. Does not check whether machines are cordoned or drained.
    /// Call this before the unit is added to a machine in the plan; otherwise the unit could conflict with itself.
    pub(super) fn apply_rules(
        &self,
        unit: usize,
        machines: &MachineSet,
        kind: PlacementKind,
    ) -> RuleOutcome<'a> {
        let options = &self.units[unit].record.options;
        let home =
            self.units[unit].home.map(|id| self.machines.machine_set_from_ids([id]).intersection(machines));
        let mut outcome = self.apply_common_rules(unit, home.as_ref().unwrap_or(machines));
        match (options.affinity.max_per_machine, self.instance_counts(unit)) {
            (Some(0), _) => outcome.exclude(PlacementRule::MaxPerMachine(0), machines),
            (Some(limit), Some(instances)) => {
                // For an existing placement, count only instances that have `MaxPerMachine=`. Other instances must not
                // cause an eviction.
                let counts =
                    if kind == PlacementKind::New { &instances.all } else { &instances.with_max_per_machine };
                outcome.exclude(
                    PlacementRule::MaxPerMachine(limit),
                    counts.machines_with_count_above(limit as usize - 1),
                );
            }
            _ => {}
        }
        for name in &options.machine_of {
            match self.find_unit_by_name(name) {
                Some(target) if target.group.is_some() && target.group == self.units[unit].group => {}
                // Global units are not in the plan yet, so `evict_if_global_unit_missing` checks this rule later.
                Some(target) if target.record.options.global && kind == PlacementKind::Existing => break,
                Some(target) => outcome.keep_only(PlacementRule::MachineOf(name), &target.machines),
                None => outcome.exclude(PlacementRule::MachineOf(name), machines),
            }
        }
        if !self.units[unit].ports.is_empty() {
            let taken =
                outcome.allowed.iter().filter(|it| self.find_port_clash(unit, *it).is_some()).collect();
            outcome.exclude(PlacementRule::Ports, &taken);
        }
        if kind == PlacementKind::New && self.units[unit].checked_port.is_some() {
            outcome.exclude(PlacementRule::Ports, &self.machines_with_checked_port_taken(unit));
        }
        let mut replaced = self.replaces.machines_excluding_unit(unit).intersection(&outcome.allowed);
        // Two units that replace each other may share a machine. Check the machines where that is possible one by one.
        let mutual = replaced.intersection(&self.replaces.machines_excluded_by_unit(unit));
        replaced.remove_all(
            &mutual.iter().filter(|machine| self.find_replacing_unit(unit, *machine).is_none()).collect(),
        );
        outcome.exclude(PlacementRule::Replaces, &replaced);
        // A placed unit stays on a full machine; `evict_units_that_no_longer_fit` handles a claim that has grown.
        if kind == PlacementKind::New && options.resources.requires_free_resources() {
            for resource in Resource::ALL {
                let rule = PlacementRule::Room(resource, options.resources.claim.get(resource));
                outcome.exclude(rule, &self.machines_lacking_resource(unit, resource));
            }
        }
        outcome
    }

    /// Returns the first unit on `machine` that would evict `unit` through `Replaces=`. If two units name each other in
    /// `Replaces=`, neither evicts the other.
    fn find_replacing_unit(&self, unit: usize, machine: usize) -> Option<usize> {
        let replaces = |other: &usize| {
            self.replaces.any_pattern_matches(*other, unit)
                && !self.replaces.any_pattern_matches(unit, *other)
        };
        self.units_with_replaces[machine].iter().copied().find(replaces)
    }

    /// Returns a port that both units publish.
    fn common_port(&self, unit: usize, other: usize) -> Option<u16> {
        let others = &self.units[other].ports;
        self.units[unit].ports.iter().find_map(|own| others.iter().find_map(|it| own.clash(it)))
    }

    /// Returns a unit on `machine` that publishes a port of `unit`, and that port.
    fn find_port_clash(&self, unit: usize, machine: usize) -> Option<(usize, u16)> {
        let mut others = self.units_by_machine[machine].iter().filter(|other| **other != unit);
        others.find_map(|other| Some((*other, self.common_port(unit, *other)?)))
    }

    pub(crate) fn are_in_conflict(&self, unit: usize, other: usize) -> bool {
        self.conflicts.any_pattern_matches(unit, other) || self.conflicts.any_pattern_matches(other, unit)
    }

    /// Describes why `rule` has excluded `machine`.
    pub(super) fn unmet_constraint(
        &self,
        unit: usize,
        rule: PlacementRule<'_>,
        machine: usize,
    ) -> Option<UnmetConstraint> {
        #[cfg(test)]
        RULE_EVALUATIONS.set(RULE_EVALUATIONS.get() + 1);
        Some(match rule {
            PlacementRule::MachineId(name) => UnmetConstraint::OtherMachine { wanted: name.into() },
            PlacementRule::Metadata(key, values) => constraints::missing_metadata_reason(key, values),
            PlacementRule::Quadlet => UnmetConstraint::MissingQuadlet,
            PlacementRule::Secret(name, version) => {
                UnmetConstraint::Secret(name.clone(), self.machines.secret_obstacle(machine, name, version)?)
            }
            PlacementRule::Conflicts => {
                let other = self.units_by_machine[machine]
                    .iter()
                    .find(|other| self.are_in_conflict(unit, **other))?;
                let other = &self.units[*other];
                let stopped = other.record.desired == DesiredUnitState::Loaded;
                UnmetConstraint::Conflict { with: other.name.clone(), stopped }
            }
            PlacementRule::Ports => {
                let (other, port) =
                    self.find_port_clash(unit, machine).or_else(|| self.port_rival_on(unit, machine))?;
                UnmetConstraint::PortInUse { port, by: self.units[other].name.clone() }
            }
            PlacementRule::MaxPerMachine(limit) => UnmetConstraint::InstanceLimit { limit },
            PlacementRule::MachineOf(name) => {
                let target = self.find_unit_by_name(name);
                let placed =
                    target.is_some_and(|target| target.placed_on.is_some() || !target.machines.is_empty());
                UnmetConstraint::MissingUnit { unit: name.clone(), placed }
            }
            PlacementRule::Room(resource, needed) => {
                self.explain_insufficient_resource(resource, needed, &MachineSet::from_iter([machine]))?
            }
            PlacementRule::Replaces => UnmetConstraint::ReplacedBy {
                unit: self.units[self.find_replacing_unit(unit, machine)?].name.clone(),
            },
        })
    }
}
