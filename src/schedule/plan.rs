//! Plans unit placements as a pure, deterministic function of the cluster state.
//!
//! Valid placements are kept; units are never moved for balance. An unplaced unit goes to an eligible machine where it
//! already runs, or else to the least loaded one, with ties broken by id. A unit that fits nowhere waits, with a
//! recorded reason.

use std::collections::{BTreeMap, BTreeSet};

use crate::ids::{MachineId, UnitName};
use crate::model::failure::FailureHistory;
use crate::model::unit::DesiredUnitState;

use super::cluster::ClusterState;
use super::constraints::{self, UnitConstraints, UnitsOnMachine, UnmetConstraint};
use super::explain;
use super::finished;
use super::instance_counts::{self, InstanceCounts};
use super::retry::{self, UnitRetry};

/// One change of the schedule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlacementAction {
    /// Put a unit on a machine, or move it there.
    Place {
        unit: UnitName,
        machine: MachineId,
        /// Human-readable reason for choosing the machine.
        reason: String,
    },
    /// Start a failed unit again, on the same or another machine.
    Retry {
        unit: UnitName,
        machine: MachineId,
        /// Human-readable description of the failure.
        reason: String,
        /// The failure history, including this failure.
        failures: FailureHistory,
    },
    /// Record that no machine can run the unit.
    Wait {
        unit: UnitName,
        /// Human-readable list of the unmet constraints.
        reason: String,
    },
    /// Record that a `oneshot` unit has completed its request.
    Finish { unit: UnitName },
    /// Delete a placement that is no longer needed.
    Forget { unit: UnitName },
}

impl PlacementAction {
    pub fn into_unit(self) -> UnitName {
        match self {
            Self::Place { unit, .. }
            | Self::Retry { unit, .. }
            | Self::Wait { unit, .. }
            | Self::Finish { unit }
            | Self::Forget { unit } => unit,
        }
    }
}

/// Returns the actions that bring the placements up to date.
pub fn plan(cluster: &ClusterState) -> Vec<PlacementAction> {
    let rules: BTreeMap<&UnitName, UnitConstraints<'_>> =
        cluster.wanted_units().map(|(unit, record)| (unit, UnitConstraints::new(&record.options))).collect();
    let mut planner = Planner::new(cluster, &rules);
    let mut unplaced = planner.keep_valid_placements();
    planner.add_globals();
    unplaced.extend(planner.evict_without_globals());
    let mut actions = obsolete_placements(cluster, &planner);
    // A unit may wait for another that is placed later in the same round.
    loop {
        let before = unplaced.len();
        unplaced.retain(|unit, eviction| match planner.place_unit(unit, eviction.as_deref()) {
            Some(action) => {
                actions.extend(action);
                false
            }
            None => true,
        });
        if unplaced.len() == before {
            break;
        }
    }
    // A finished unit that fits nowhere else keeps its placement.
    unplaced.retain(|unit, _| !cluster.is_finished(unit));
    actions
        .extend(unplaced.iter().filter_map(|(unit, eviction)| planner.plan_wait(unit, eviction.as_deref())));
    actions.extend(planner.plan_global_waits());
    let retries = retry::failure_retries(cluster).chain(retry::refusal_retries(cluster));
    actions.extend(retries.filter_map(|retry| planner.plan_retry(retry)));
    // A move already records that the unit has finished.
    let unmoved = finished::unrecorded_completions(cluster)
        .filter(|(unit, id)| planner.placed.get(unit).is_none_or(|to| to == id));
    actions.extend(unmoved.map(|(unit, _)| PlacementAction::Finish { unit: unit.clone() }));
    actions
}

/// Returns actions that delete unneeded placements. These belong to units that are no longer wanted, or to global units
/// that are no longer waiting for a machine.
fn obsolete_placements(cluster: &ClusterState, planner: &Planner<'_>) -> Vec<PlacementAction> {
    let needed = |unit: &UnitName| match planner.rules.get(unit) {
        Some(rules) if rules.options.global => !planner.running_globals.contains(unit),
        Some(_) => true,
        None => cluster.unreadable.contains(unit),
    };
    let unneeded = cluster.schedule.keys().filter(|unit| !needed(unit));
    unneeded.map(|unit| PlacementAction::Forget { unit: unit.clone() }).collect()
}

/// Tentative placements while a plan is computed.
pub(super) struct Planner<'a> {
    cluster: &'a ClusterState,
    rules: &'a BTreeMap<&'a UnitName, UnitConstraints<'a>>,
    residents: BTreeMap<&'a MachineId, UnitsOnMachine<'a>>,
    /// Machines ordered by unit count, so that most placements need no full scan.
    by_load: BTreeSet<(usize, &'a MachineId)>,
    placed: BTreeMap<&'a UnitName, &'a MachineId>,
    /// The placed units that replace others, by machine.
    replacing: BTreeMap<&'a MachineId, UnitsOnMachine<'a>>,
    /// Global units that run on at least one machine.
    running_globals: BTreeSet<&'a UnitName>,
    instances: InstanceCounts<'a>,
}

/// Sort key of a candidate machine for a unit; lower is better.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct MachineRank<'a> {
    /// The unit is not running on this machine yet.
    moves: bool,
    /// For each `Spread=` key, the number of instances of the same template on machines that share this machine's value
    /// for the key.
    spread_counts: Vec<usize>,
    /// The machine's unit count plus the affinity penalty.
    load: i64,
    id: &'a MachineId,
}

/// Units that need a machine, each with the reason for leaving its previous one.
pub(super) type UnplacedUnits<'a> = BTreeMap<&'a UnitName, Option<String>>;

impl<'a> Planner<'a> {
    pub(super) fn new(
        cluster: &'a ClusterState,
        rules: &'a BTreeMap<&'a UnitName, UnitConstraints<'a>>,
    ) -> Self {
        let residents = cluster.machines.keys().map(|id| (id, UnitsOnMachine::new())).collect();
        Self {
            cluster,
            rules,
            residents,
            by_load: cluster.machines.keys().map(|id| (0, id)).collect(),
            placed: BTreeMap::new(),
            replacing: BTreeMap::new(),
            running_globals: BTreeSet::new(),
            instances: InstanceCounts::new(rules.keys().copied()),
        }
    }

    /// Keeps the valid placements, oldest first. Returns the units that need a machine.
    pub(super) fn keep_valid_placements(&mut self) -> UnplacedUnits<'a> {
        let cluster = self.cluster;
        let is_non_global = |unit: &UnitName| self.rules.get(unit).is_some_and(|rules| !rules.options.global);
        let mut unplaced: UnplacedUnits<'a> =
            self.rules.keys().filter(|unit| is_non_global(unit)).map(|unit| (*unit, None)).collect();
        let mut placed: Vec<_> = cluster
            .schedule
            .iter()
            .filter(|(unit, _)| unplaced.contains_key(*unit))
            .filter_map(|(unit, record)| Some((record.generation, unit, record.machine.as_ref()?)))
            .collect();
        placed.sort();
        // Evaluate `MachineOf=` against the current placements. If its target moves now, the dependent unit follows in
        // the next round.
        for (_, unit, machine) in &placed {
            self.record_placement(unit, machine);
        }
        let colocated = finished::colocated_units(cluster);
        for (_, unit, machine) in placed {
            let may_move = !cluster.is_finished(unit) || colocated.contains(unit);
            match self.reason_to_leave(unit, machine).filter(|_| may_move) {
                None => {
                    unplaced.remove(unit);
                    self.place_on(unit, machine);
                }
                Some(cause) => {
                    unplaced.insert(unit, Some(cause));
                }
            }
        }
        for unit in unplaced.keys() {
            self.remove_unit(unit);
        }
        unplaced
    }

    /// Evicts units whose `MachineOf=` names a global unit that cannot run on their machine.
    fn evict_without_globals(&mut self) -> UnplacedUnits<'a> {
        let cluster = self.cluster;
        let evicted = self.placed.iter().filter_map(|(unit, id)| {
            let (machine, rules) = (cluster.machines.get(*id)?, self.rules.get(unit)?);
            let unmet = self.missing_machine_of(rules, id).filter(|unmet| self.is_missing_global(unmet))?;
            Some((*unit, Some(explain::eviction_message(machine, &unmet))))
        });
        let evicted: UnplacedUnits<'a> = evicted.collect();
        for unit in evicted.keys() {
            self.remove_unit(unit);
        }
        evicted
    }

    fn is_missing_global(&self, unmet: &UnmetConstraint) -> bool {
        match unmet {
            UnmetConstraint::MissingUnit { unit, .. } => {
                self.rules.get(unit).is_some_and(|rules| rules.options.global)
            }
            _ => false,
        }
    }

    fn reason_to_leave(&self, unit: &UnitName, id: &MachineId) -> Option<String> {
        let Some(machine) = self.cluster.machines.get(id) else {
            return self.cluster.may_declare_dead.then(|| format!("machine {} is absent", id.short()));
        };
        // Global units have not been added yet.
        let unmet = self.unmet_constraint(unit, id, true).filter(|unmet| !self.is_missing_global(unmet));
        let unmet = unmet.or_else(|| self.check_replaces(unit, id));
        // Do not evict a starting unit: its work could be done twice.
        let is_starting =
            self.cluster.starting.contains(&(unit.clone(), id.clone())) && !self.cluster.is_finished(unit);
        let unmet = unmet.or_else(|| constraints::eviction_reason(machine).filter(|_| !is_starting))?;
        Some(explain::eviction_message(machine, &unmet))
    }

    /// Checks whether another unit on the machine names this one in `Replaces=`.
    fn check_replaces(&self, unit: &UnitName, id: &MachineId) -> Option<UnmetConstraint> {
        let by = constraints::find_replacing_unit(unit, self.rules.get(unit)?, self.replacing.get(id)?)?;
        Some(UnmetConstraint::ReplacedBy { unit: by.clone() })
    }

    /// Returns the first of the unit's constraints that the machine fails, ignoring cordons and drains. `is_placed_here` means
    /// that the unit is already placed on it.
    fn unmet_constraint(
        &self,
        unit: &UnitName,
        id: &MachineId,
        is_placed_here: bool,
    ) -> Option<UnmetConstraint> {
        let (rules, machine) = (self.rules.get(unit)?, self.cluster.machines.get(id)?);
        if let Some(unmet) = constraints::machine_mismatch(rules.options, id, machine) {
            return Some(unmet);
        }
        if let Some(with) = constraints::find_conflict(unit, rules, self.residents.get(id)?) {
            let stopped =
                self.cluster.units.get(with).is_some_and(|record| record.desired == DesiredUnitState::Loaded);
            return Some(UnmetConstraint::Conflict { with: with.clone(), stopped });
        }
        let limit = rules.options.taste.max_per_machine;
        if let Some(limit) = limit.filter(|limit| self.is_at_instance_limit(unit, id, *limit, is_placed_here))
        {
            return Some(UnmetConstraint::InstanceLimit { limit });
        }
        self.missing_machine_of(rules, id)
    }

    /// Returns whether the machine already has `limit` instances of the unit's template. If the unit is already placed
    /// there, only instances with `MaxPerMachine=` count.
    fn is_at_instance_limit(
        &self,
        unit: &UnitName,
        id: &MachineId,
        limit: u32,
        is_placed_here: bool,
    ) -> bool {
        let others = || {
            let is_limited = |(other, rules): &(&&UnitName, &&UnitConstraints<'_>)| {
                rules.options.taste.max_per_machine.is_some() && other.template() == unit.template()
            };
            self.residents.get(id).map_or(0, |residents| residents.iter().filter(is_limited).count())
        };
        let limit = limit as usize;
        self.instances.count_on(unit, id) >= limit && (!is_placed_here || others() >= limit)
    }

    /// Returns the first `MachineOf=` unit that is not on the machine.
    fn missing_machine_of(&self, rules: &UnitConstraints<'_>, id: &MachineId) -> Option<UnmetConstraint> {
        rules.options.machine_of.iter().find_map(|unit| {
            let here = self.placed.get(unit) == Some(&id)
                || self.residents.get(id).is_some_and(|residents| residents.contains_key(unit));
            let placed = self.placed.contains_key(unit) || self.running_globals.contains(unit);
            (!here).then(|| UnmetConstraint::MissingUnit { unit: unit.clone(), placed })
        })
    }

    /// Records a placement for `MachineOf=` and `Replaces=`, but not yet for conflicts or load.
    fn record_placement(&mut self, unit: &'a UnitName, id: &'a MachineId) {
        self.placed.insert(unit, id);
        if let Some(rules) = self.rules.get(unit).filter(|rules| !rules.options.replaces.is_empty()) {
            self.replacing.entry(id).or_default().insert(unit, rules);
        }
    }

    /// Undoes `record_placement` and `place_on`.
    fn remove_unit(&mut self, unit: &UnitName) {
        let Some(machine) = self.placed.remove(unit) else { return };
        if let Some(residents) = self.replacing.get_mut(machine) {
            residents.remove(unit);
        }
        let Some(residents) = self.residents.get_mut(machine) else { return };
        if residents.remove(unit).is_some() {
            self.by_load.remove(&(residents.len() + 1, machine));
            self.by_load.insert((residents.len(), machine));
            self.instances.remove(unit, machine);
        }
    }

    fn place_on(&mut self, unit: &'a UnitName, id: &'a MachineId) {
        self.record_placement(unit, id);
        if let (Some(residents), Some(rules)) = (self.residents.get_mut(id), self.rules.get(unit))
            && residents.insert(unit, rules).is_none()
        {
            self.by_load.remove(&(residents.len() - 1, id));
            self.by_load.insert((residents.len(), id));
            self.instances.add(unit, id);
        }
    }

    pub(super) fn add_globals(&mut self) {
        let globals: UnitsOnMachine<'a> =
            self.rules.iter().filter(|(_, rules)| rules.options.global).map(|(unit, r)| (*unit, r)).collect();
        for (id, machine) in &self.cluster.machines {
            let Some(residents) = self.residents.get_mut(id) else { continue };
            let chosen = constraints::global_units_on(id, machine, residents, &globals);
            self.running_globals.extend(chosen.keys());
            residents.extend(chosen);
        }
        self.by_load = self.machine_loads().into_iter().collect();
    }

    /// Returns the unit count of each machine.
    pub(super) fn machine_loads(&self) -> Vec<(usize, &'a MachineId)> {
        self.residents.iter().map(|(id, residents)| (residents.len(), *id)).collect()
    }

    /// Returns the least loaded machine to which `unit` could move, with its unit count. The machine must satisfy the
    /// unit's spread and affinity preferences at least as well as `from`.
    pub(super) fn less_loaded_machine(
        &mut self,
        unit: &'a UnitName,
        from: &'a MachineId,
    ) -> Option<(&'a MachineId, usize)> {
        self.remove_unit(unit);
        let load = |id: &MachineId| self.residents.get(id).map_or(0, BTreeMap::len);
        // Compare spread and affinity without the load.
        let preference = |rank: &MachineRank| (rank.spread_counts.clone(), rank.load - load(rank.id) as i64);
        let ranks = self.rank_machines(unit);
        let here = ranks.iter().find(|rank| rank.id == from).map(preference);
        let others = ranks
            .iter()
            .filter(|rank| rank.id != from && here.as_ref().is_none_or(|here| preference(rank) <= *here));
        let others = others.filter(|rank| self.placement_blocker(unit, rank.id).is_none());
        let others = others.filter(|rank| !self.cluster.has_failed_on(unit, rank.id));
        let best = others.map(|rank| (load(rank.id), rank.id)).min().map(|(load, id)| (id, load));
        self.place_on(unit, from);
        best
    }

    /// Ranks every machine for a unit, without checking constraints.
    fn rank_machines(&self, unit: &UnitName) -> Vec<MachineRank<'a>> {
        let cluster = self.cluster;
        let runs_on = cluster.running.get(unit);
        let affinity =
            self.rules.get(unit).map(|rules| &rules.options.taste).filter(|affinity| !affinity.is_none());
        let spread = affinity.map(|affinity| affinity.spread.as_slice()).unwrap_or_default();
        let counts_by_key: Vec<_> = spread
            .iter()
            .map(|key| (key, self.instances.count_by_metadata(unit, key, &cluster.machines)))
            .collect();
        let rank = |(id, residents): (&&'a MachineId, &UnitsOnMachine<'a>)| {
            let machine = cluster.machines.get(*id);
            let spread_count = |(key, by_value): &(&String, BTreeMap<Option<&str>, usize>)| {
                by_value.get(&instance_counts::metadata_value(machine, key)).copied().unwrap_or_default()
            };
            let penalty =
                affinity.zip(machine).map_or(0, |(affinity, machine)| affinity.penalty(&machine.metadata));
            MachineRank {
                moves: !runs_on.is_some_and(|machines| machines.contains(*id)),
                spread_counts: counts_by_key.iter().map(spread_count).collect(),
                load: residents.len() as i64 + penalty,
                id,
            }
        };
        self.residents.iter().map(rank).collect()
    }

    /// Returns the action that retries a failed unit, if its backoff has elapsed and this plan has not moved it.
    fn plan_retry(&mut self, retry: UnitRetry<'a>) -> Option<PlacementAction> {
        let UnitRetry { unit, from, failures, limit, .. } = retry;
        if !retry.backoff.is_zero() || self.placed.get(unit) != Some(&from) {
            return None;
        }
        self.remove_unit(unit);
        let others =
            self.rank_machines(unit).into_iter().filter(|rank| retry.prefers_move && rank.id != from);
        let others = others.filter(|rank| self.placement_blocker(unit, rank.id).is_none());
        let others = others.filter(|rank| !retry.refused || !failures.on.contains(rank.id));
        let best = others.min_by_key(|rank| (rank.moves, failures.on.contains(rank.id), rank.clone()));
        let id = best.map(|rank| rank.id).or(retry.may_stay.then_some(from));
        self.place_on(unit, id.unwrap_or(from));
        let id = id?;
        let hostname = self.cluster.machines.get(from).map_or(from.short(), |machine| &machine.hostname);
        let limit = if limit == u32::MAX { String::new() } else { format!(" of {limit}") };
        let reason = match (self.cluster.refused.get(unit), retry.is_heartbeat_lost) {
            (Some((_, cause)), _) => format!("refused by {hostname}: {cause}"),
            (_, true) => format!("heartbeat lost on {hostname}; retry {}{limit}", failures.count),
            _ => format!("failed on {hostname}; retry {}{limit}", failures.count),
        };
        Some(PlacementAction::Retry { unit: unit.clone(), machine: id.clone(), reason, failures })
    }

    /// Returns the best-ranked machine that can run the unit.
    fn best_machine(&self, unit: &UnitName) -> Option<MachineRank<'a>> {
        let has_affinity = self.rules.get(unit).is_some_and(|rules| !rules.options.taste.is_none());
        let has_failures = self.cluster.schedule.get(unit).is_some_and(|record| !record.failures.is_none());
        if has_affinity || has_failures || self.cluster.running.contains_key(unit) {
            let mut candidates = self.rank_machines(unit);
            candidates.sort();
            candidates.sort_by_key(|rank| (rank.moves, self.cluster.has_failed_on(unit, rank.id)));
            return candidates.into_iter().find(|rank| self.placement_blocker(unit, rank.id).is_none());
        }
        let (load, id) = self.by_load.iter().find(|(_, id)| self.placement_blocker(unit, id).is_none())?;
        Some(MachineRank { moves: true, spread_counts: Vec::new(), load: *load as i64, id })
    }

    /// Places a unit. Returns `None` if no machine fits, and `Some(None)` if the best machine is its current one.
    fn place_unit(&mut self, unit: &'a UnitName, eviction: Option<&str>) -> Option<Option<PlacementAction>> {
        let MachineRank { moves, spread_counts, load, id } = self.best_machine(unit)?;
        self.place_on(unit, id);
        if self.cluster.schedule.get(unit).is_some_and(|record| record.machine.as_ref() == Some(id)) {
            return Some(None);
        }
        let mut reason = eviction.map(|cause| format!("{cause}; ")).unwrap_or_default();
        let spread =
            self.rules.get(unit).map(|rules| rules.options.taste.spread.as_slice()).unwrap_or_default();
        for (key, others) in spread.iter().zip(spread_counts).filter(|_| moves) {
            let value = instance_counts::metadata_value(self.cluster.machines.get(id), key).unwrap_or("none");
            reason.push_str(&format!("{others} other instance(s) in {key}={value}, "));
        }
        reason.push_str(&if moves {
            format!("least loaded ({load})")
        } else {
            "already running on the machine".into()
        });
        Some(Some(PlacementAction::Place { unit: unit.clone(), machine: id.clone(), reason }))
    }

    /// Returns why a unit cannot be newly placed on a machine, including cordons, drains and a stopped agent.
    fn placement_blocker(&self, unit: &UnitName, id: &MachineId) -> Option<UnmetConstraint> {
        let found = self.unmet_constraint(unit, id, false).or_else(|| self.check_replaces(unit, id));
        let machine = self.cluster.machines.get(id)?;
        found
            .or_else(|| constraints::eviction_reason(machine))
            .or_else(|| machine.cordon.then_some(UnmetConstraint::Cordoned))
            .or_else(|| machine.agent_stopped.then_some(UnmetConstraint::AgentStopped))
    }

    /// Returns an action that records why a unit is unplaced, unless that reason is already stored.
    fn plan_wait(&self, unit: &UnitName, eviction: Option<&str>) -> Option<PlacementAction> {
        let machines = self.cluster.machines.iter();
        let refusals =
            machines.filter_map(|(id, machine)| Some((machine, self.placement_blocker(unit, id)?)));
        let reason = explain::unplaced_reason(refusals);
        let request = self.cluster.units.get(unit).map_or(0, |record| record.generation);
        let is_recorded = self.cluster.schedule.get(unit).is_some_and(|record| {
            // Ignore the eviction reason that was appended in parentheses.
            let same = record.reason == reason || record.reason.starts_with(&format!("{reason} ("));
            record.machine.is_none() && record.request == request && same
        });
        let reason = match eviction {
            Some(cause) if !reason.contains(cause) => format!("{reason} ({cause})"),
            _ => reason,
        };
        (!is_recorded).then(|| PlacementAction::Wait { unit: unit.clone(), reason })
    }

    /// Returns wait actions for the global units that no machine can run.
    fn plan_global_waits(&self) -> Vec<PlacementAction> {
        let idle =
            self.rules.iter().filter(|(unit, r)| r.options.global && !self.running_globals.contains(*unit));
        idle.filter_map(|(unit, _)| self.plan_wait(unit, None)).collect()
    }
}

#[cfg(test)]
#[path = "plan_test.rs"]
mod tests;
