//! Plans unit placements as a pure, deterministic function of the cluster state.
//!
//! Valid placements are kept; units are never moved for balance. An unplaced unit goes to an eligible machine where it
//! already runs, or else to the least loaded one, with ties broken by id. Units are placed by descending priority.
//! A unit that fits nowhere preempts others if it may, or else waits, with a recorded reason.
//!
//! [`planner`] has the rules, [`incremental`] is the fast path, and `records` turns the actions into stored records.
//! [`drains`] forecasts reboots.

pub mod drains;
pub mod incremental;
pub mod planner;
pub(crate) mod records;

use std::borrow::Cow;
use std::cell::LazyCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::ClusterView;
use muster_model::options::failure::FailureHistory;
use muster_model::options::resources::ResourceAmounts;
use muster_model::records::unit::{DesiredUnitState, PlacementCause, Preemption};

use crate::conditions::ConditionStep;
use crate::finished;
use crate::workloads::jobs::JobStep;
use crate::workloads::move_trials;
use crate::workloads::retry::{self, UnitRetry};
use crate::workloads::updates::UpdateStep;
use planner::explain::{self, Eviction};
use planner::homes::{self, NewPlacements};
use planner::{MachineChoice, Planner, Preemptor, UnplacedReasonCache, UnplacedUnits};

/// One change of the schedule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlacementAction {
    /// Put a unit on a machine, or move it there.
    Place {
        unit: UnitName,
        machine: MachineId,
        /// Human-readable reason for choosing the machine.
        reason: String,
        cause: PlacementCause,
    },
    /// Start a failed unit again, on the same or another machine.
    Retry {
        unit: UnitName,
        machine: MachineId,
        /// Human-readable description of the failure.
        reason: String,
        cause: PlacementCause,
        /// The failure history, including this failure.
        failures: FailureHistory,
    },
    /// Record that no machine can run the unit.
    Wait {
        unit: UnitName,
        /// Human-readable list of the unmet constraints.
        reason: String,
        cause: PlacementCause,
        /// Machines that only a cordon or drain keeps from running the unit.
        cordoned: Vec<MachineId>,
    },
    /// Take a unit off its machine and stop it there, to free room for a unit of higher priority.
    Preempt { unit: UnitName, preemption: Preemption, reason: String },
    /// Record the changed CPU and memory claim of a unit that stays on its machine.
    Resize { unit: UnitName, claim: ResourceAmounts },
    /// Record that a `oneshot` service has run to completion.
    Finish { unit: UnitName },
    /// Record that a lone worker need not return from its move.
    EndTrial { unit: UnitName },
    /// Delete a placement that is no longer needed.
    Forget { unit: UnitName },
    /// Take one step in updating a replica.
    Update { unit: UnitName, step: UpdateStep },
    /// Start or end a run of a scheduled job.
    Job { unit: UnitName, step: JobStep },
    /// Restart a unit in place, because a key of `RestartOn=` has changed.
    Restart { unit: UnitName, step: Box<ConditionStep> },
}

impl PlacementAction {
    pub fn is_preemption(&self) -> bool {
        matches!(self, Self::Preempt { .. })
    }

    pub fn unit(&self) -> &UnitName {
        match self {
            Self::Place { unit, .. }
            | Self::Retry { unit, .. }
            | Self::Wait { unit, .. }
            | Self::Update { unit, .. }
            | Self::Job { unit, .. }
            | Self::Restart { unit, .. }
            | Self::Preempt { unit, .. }
            | Self::Resize { unit, .. }
            | Self::Finish { unit }
            | Self::EndTrial { unit }
            | Self::Forget { unit } => unit,
        }
    }
}

/// Appends `more`, except for the units that `actions` already changes.
pub(crate) fn add_for_other_units(actions: &mut Vec<PlacementAction>, mut more: Vec<PlacementAction>) {
    let planned = LazyCell::new(|| BTreeSet::from_iter(actions.iter().map(PlacementAction::unit)));
    more.retain(|action| !planned.contains(action.unit()));
    drop(planned);
    actions.append(&mut more);
}

pub(crate) fn new_placements(actions: &[PlacementAction]) -> NewPlacements<'_> {
    let placements = actions.iter().filter_map(|action| match action {
        PlacementAction::Place { unit, machine, .. } => Some((unit, machine)),
        _ => None,
    });
    placements.collect()
}

/// Explains why `unit` and its group cannot move to the registered machine `target`, if they cannot.
pub fn move_obstacle(cluster: &ClusterView, unit: &UnitName, target: &MachineId) -> Option<String> {
    let mut planner = Planner::new(cluster);
    planner.keep_valid_placements();
    planner.add_global_units();
    planner.move_obstacle(planner.unit_index(unit)?, target)
}

/// Returns the actions that bring the placements up to date.
pub fn plan(cluster: &ClusterView) -> Vec<PlacementAction> {
    let mut planner = Planner::new(cluster);
    let mut unplaced = planner.keep_valid_placements();
    planner.add_global_units();
    unplaced.extend(planner.evict_if_global_unit_missing());
    unplaced.extend(planner.evict_units_that_no_longer_fit());
    let mut actions = plan_placement_deletions(cluster, &planner);
    let mut preemptor = Preemptor::default();
    actions.extend(planner.plan_requested_moves(&mut unplaced));
    actions.extend(planner.place_units(&mut unplaced, &mut preemptor));
    if actions.iter().any(PlacementAction::is_preemption) {
        // Do not record why units are pending yet: the next plan may place them where units were just preempted.
        return actions;
    }
    // A finished unit that fits nowhere else keeps its placement.
    unplaced.retain(|unit, _| !cluster.is_finished(planner.units[*unit].name));
    let group_reasons = planner.group_wait_reasons(&unplaced);
    let idle_globals =
        planner.global_units().into_iter().filter(|unit| planner.units[*unit].machines.is_empty());
    let mut reasons = UnplacedReasonCache::new(&planner);
    for (unit, eviction) in unplaced.into_iter().chain(idle_globals.map(|unit| (unit, None))) {
        let of_group = group_reasons.get(&planner.first_of_group(unit)).map(String::as_str);
        let mut reason = Cow::Borrowed(of_group.unwrap_or_else(|| reasons.unplaced_reason(unit)));
        if let Some(obstacle) = preemptor.obstacles.get(&unit) {
            reason = format!("{reason}; cannot preempt: {obstacle}").into();
        }
        actions.extend(planner.plan_pending_reason(unit, &reason, eviction));
    }
    for retry in retry::all_retries(cluster) {
        let (followers, retry) = planner.plan_retry(retry).unzip();
        let followers = followers.unwrap_or_default();
        if !followers.is_empty() {
            let moved = new_placements(&followers);
            actions.retain(|action| !moved.contains_key(action.unit()));
        }
        actions.extend(retry.into_iter().chain(followers));
    }
    // Skip units that this plan moves, because their new placement record already marks them as finished.
    let unmoved = finished::unrecorded_completions(cluster).filter(|(unit, id)| {
        planner.find_unit_by_name(unit).and_then(|unit| unit.placed_on).is_none_or(|to| to == *id)
    });
    actions.extend(unmoved.map(|(unit, _)| PlacementAction::Finish { unit: unit.clone() }));
    let resizes = plan_claim_updates(&planner, &actions);
    actions.extend(resizes);
    actions
}

/// Returns actions that write changed resource claims to placements. Skips a unit if `actions` already writes its
/// placement.
fn plan_claim_updates(planner: &Planner<'_>, actions: &[PlacementAction]) -> Vec<PlacementAction> {
    let written: LazyCell<BTreeSet<UnitName>, _> =
        LazyCell::new(|| actions.iter().map(PlacementAction::unit).cloned().collect());
    let resized = planner.units.iter().filter(|unit| {
        unit.stored.is_some_and(|stored| stored.claim != unit.claim())
            && unit.stays_on_same_machine()
            && !unit.machines.is_empty()
            && !unit.is_running_job()
            && !written.contains(unit.name)
    });
    resized.map(|unit| PlacementAction::Resize { unit: unit.name.clone(), claim: unit.claim() }).collect()
}

/// Returns actions that delete the placement records of units that no longer need to be scheduled. Also deletes the
/// record of a global unit once some machine can run it, because that record only explains why the unit is pending.
fn plan_placement_deletions(cluster: &ClusterView, planner: &Planner<'_>) -> Vec<PlacementAction> {
    let needed = |unit: &UnitName| match planner.find_unit_by_name(unit) {
        Some(planned) if planned.record.options.global => planned.machines.is_empty(),
        Some(_) => true,
        None => cluster.unreadable_units.contains(unit),
    };
    let unneeded = cluster.placements.keys().filter(|unit| !needed(unit));
    unneeded.map(|unit| PlacementAction::Forget { unit: unit.clone() }).collect()
}

impl<'a> Planner<'a> {
    /// Returns the actions that take a failed unit's group along, and the one that restarts the unit. Returns `None` if
    /// the unit's backoff has not elapsed, or if the unit is already being moved to another machine.
    fn plan_retry(&mut self, retry: UnitRetry<'a>) -> Option<(Vec<PlacementAction>, PlacementAction)> {
        let UnitRetry { unit, failed_on: from, failures, max_retries: limit, .. } = retry;
        let number = self.unit_index(unit)?;
        if !retry.backoff.is_zero() || self.units[number].placed_on != Some(from) {
            return None;
        }
        let mut members = self.group_of(number);
        members.retain(|member| self.units[*member].placed_on == Some(from));
        let tried =
            members.iter().filter_map(|member| self.cluster.failed_moves.get(self.units[*member].name));
        let refusing = failures.machines.iter().filter(|_| retry.refused);
        let avoided =
            self.machines.machine_set_from_ids(tried.flat_map(BTreeMap::keys).chain(refusing).chain([from]));
        let (open, back) = (
            self.machines.schedulable.difference(&avoided),
            self.machines.machine_set_from_ids(move_trials::way_back(self.cluster, unit)),
        );
        // A unit on trial prefers the machine that it has left, and at last returns there even if that is drained.
        let has_moved = self.move_together(&members, &back.intersection(&open))
            || retry.prefers_move
                && !self.requires_unloaded_unit(number)
                && (!retry.refused || self.may_move_group_after_refusal(number, &members))
                && self.move_together(&members, &open)
            || self.move_together(&members, &back.difference(&avoided));
        let id = self.units[number].placed_on.filter(|_| has_moved || retry.may_restart_in_place)?;
        members.retain(|member| *member != number);
        let followers =
            self.plan_moved_units(&members, &format!("moved with {unit}"), &mut UnplacedUnits::new());
        let hostname = self.cluster.machines.get(from).map_or(from.short(), |machine| &machine.hostname);
        let limit = if limit == u32::MAX { String::new() } else { format!(" of {limit}") };
        let (cause, reason) = match (self.cluster.refused.get(unit), self.cluster.move_failure(unit, from)) {
            (Some((_, error)), _) => (PlacementCause::UnitFailed, format!("refused by {hostname}: {error}")),
            (_, Some(error)) => (PlacementCause::Other, format!("move to {hostname} failed: {error}")),
            _ if retry.is_heartbeat_lost => (
                PlacementCause::HeartbeatLost,
                format!("heartbeat lost on {hostname}; retry {}{limit}", failures.count),
            ),
            _ => {
                (PlacementCause::UnitFailed, format!("failed on {hostname}; retry {}{limit}", failures.count))
            }
        };
        Some((
            followers,
            PlacementAction::Retry { unit: unit.clone(), machine: id.clone(), reason, cause, failures },
        ))
    }

    /// Returns whether `unit` requires a cluster unit that no machine has, so that it would fail everywhere.
    fn requires_unloaded_unit(&self, unit: usize) -> bool {
        let required = self.units[unit].record.options.ties.requires.iter();
        required
            .filter_map(|it| self.cluster.units.get(it))
            .any(|it| it.desired == DesiredUnitState::Inactive)
    }

    /// A refusal moves a group that has just arrived. It does not disturb units that ran before the refused one was added or
    /// changed.
    fn may_move_group_after_refusal(&self, refused: usize, members: &[usize]) -> bool {
        let generation = |unit: usize| self.units[unit].stored.map(|it| it.generation);
        let planned = &self.units[refused];
        let is_unchanged = planned.stored.is_some_and(|it| it.unit_generation == planned.record.generation);
        members.iter().filter(|unit| **unit != refused).all(|unit| {
            is_unchanged && generation(*unit) >= generation(refused)
                || !self.cluster.running.contains_key(self.units[*unit].name)
        })
    }

    fn plan_requested_moves(&mut self, unplaced: &mut UnplacedUnits) -> Vec<PlacementAction> {
        let (mut actions, mut handled) = (Vec::new(), BTreeSet::new());
        for (unit, target) in homes::requested_moves(self.cluster) {
            let Some(members) = self.unit_index(unit).map(|unit| self.group_of(unit)) else { continue };
            if handled.insert(members[0]) && self.move_on_request(&members, target) {
                actions.extend(self.plan_moved_units(&members, "moved on request", unplaced));
            }
        }
        actions
    }

    /// Removes those of `units` that have a machine from `unplaced`, and returns the actions for those whose machine is new.
    fn plan_moved_units(
        &self,
        units: &[usize],
        reason: &str,
        unplaced: &mut UnplacedUnits,
    ) -> Vec<PlacementAction> {
        let action = |number: &usize| {
            let unit = &self.units[*number];
            let (machine, eviction) = (unit.placed_on?.clone(), unplaced.remove(number).flatten());
            let (cause, reason) = Eviction::explain_placement(eviction, reason);
            (!unit.stays_on_same_machine()).then(|| PlacementAction::Place {
                unit: unit.name.clone(),
                machine,
                reason,
                cause,
            })
        };
        units.iter().filter_map(action).collect()
    }

    /// Places a group. If units remain unplaced, those with `Preempt=yes` may make room for themselves.
    fn place_group(
        &mut self,
        members: &[usize],
        unplaced: &mut UnplacedUnits,
        preemptor: &mut Preemptor<'a>,
    ) -> Vec<PlacementAction> {
        self.unite(members);
        let reason = format!("in a group with {}", self.units[members[0]].name);
        let mut actions = self.plan_moved_units(&members[1..], &reason, unplaced);
        if let Some(second) = members.get(1) {
            let reason = format!("in a group with {}", self.units[*second].name);
            actions.splice(0..0, self.plan_moved_units(&members[..1], &reason, unplaced));
        }
        let mut pending = members.iter().filter(|unit| unplaced.contains_key(unit));
        actions.extend(pending.find_map(|unit| self.plan_preemption(*unit, preemptor)).into_iter().flatten());
        actions
    }

    fn plan_preemption(
        &mut self,
        unit: usize,
        preemptor: &mut Preemptor<'a>,
    ) -> Option<Vec<PlacementAction>> {
        let (machine, victims) = preemptor.choose_preemption_for(self, unit)?;
        Some(victims.into_iter().map(|victim| self.preempt_action(victim, machine, unit)).collect())
    }

    /// Explains the `unplaced` units that are in a group or have a home, by the first unit of their group.
    fn group_wait_reasons(&mut self, unplaced: &UnplacedUnits) -> BTreeMap<usize, String> {
        let is_bound =
            |unit: &&usize| self.units[**unit].group.is_some() || self.units[**unit].home.is_some();
        let firsts: BTreeSet<usize> =
            unplaced.keys().filter(is_bound).map(|unit| self.first_of_group(*unit)).collect();
        firsts.into_iter().map(|first| (first, self.group_wait_reason(&self.group_of(first)))).collect()
    }

    /// Places the units that fit on a machine, and removes them from `unplaced`. For a unit that fits nowhere and has
    /// `Preempt=yes`, preempts units of lower priority.
    fn place_units(
        &mut self,
        unplaced: &mut UnplacedUnits,
        preemptor: &mut Preemptor<'a>,
    ) -> Vec<PlacementAction> {
        let mut actions = Vec::new();
        // A group has the priority of its most important unit.
        let groups = self.groups.iter().filter(|members| !self.is_united(members));
        let groups = groups
            .filter_map(|members| members.iter().rev().max_by_key(|unit| self.units[**unit].priority()));
        let singles = unplaced.keys().filter(|unit| self.units[**unit].group.is_none());
        let mut pending: Vec<usize> = groups.chain(singles).copied().collect();
        pending.sort_by_key(|unit| (Reverse(self.units[*unit].priority()), *unit));
        loop {
            let before = unplaced.len();
            pending.retain(|&unit| {
                if self.units[unit].group.is_some() {
                    actions.extend(self.place_group(&self.group_of(unit), unplaced, preemptor));
                    return false;
                }
                let Some(choice) = self.best_machine(
                    unit,
                    self.eligible_machines(unit),
                    &self.machines_where_unit_failed(unit),
                ) else {
                    if let Some(preemptions) = self.plan_preemption(unit, preemptor) {
                        actions.extend(preemptions);
                        return false;
                    }
                    // Try the unit again in the next pass only if it has `MachineOf=`. Placing other units cannot
                    // satisfy any other rule.
                    return !self.units[unit].record.options.machine_of.is_empty();
                };
                actions.extend(self.place_unit(unit, choice, unplaced.remove(&unit).flatten()));
                false
            });
            if unplaced.len() == before {
                return actions;
            }
        }
    }

    fn preempt_action(&self, victim: usize, machine: usize, by: usize) -> PlacementAction {
        let preemption =
            Preemption { machine: self.machines.ids[machine].clone(), by: self.units[by].name.clone() };
        let reason = explain::preemption_message(self.cluster, &preemption);
        PlacementAction::Preempt { unit: self.units[victim].name.clone(), preemption, reason }
    }

    /// Places a unit. Returns no action if the stored placement already names the chosen machine.
    fn place_unit(
        &mut self,
        number: usize,
        choice: MachineChoice,
        eviction: Option<Eviction>,
    ) -> Option<PlacementAction> {
        let MachineChoice { machine, is_new_machine, spread_counts, load } = choice;
        let (unit, id) = (self.units[number].name, self.machines.ids[machine]);
        self.place_on_machine(number, id);
        if self.cluster.placements.get(unit).is_some_and(|record| record.machine.as_ref() == Some(id)) {
            return None;
        }
        let mut reason = String::new();
        let spread = &self.units[number].record.options.affinity.spread_keys;
        for (key, others) in spread.iter().zip(spread_counts).filter(|_| is_new_machine) {
            let value = self.machines.states[machine].metadata.get(key).map_or("none", String::as_str);
            reason.push_str(&format!("{others} other instance(s) in {key}={value}, "));
        }
        reason.push_str(&if self.units[number].home.is_some() {
            format!("{} has its data", homes::hostname(self.cluster, id))
        } else if !is_new_machine {
            "already running on the machine".into()
        } else if let Some(target) = self.units[number].record.options.machine_of.first() {
            format!("beside {target}")
        } else {
            format!("least loaded ({load})")
        });
        let (cause, reason) = Eviction::explain_placement(eviction, &reason);
        Some(PlacementAction::Place { unit: unit.clone(), machine: id.clone(), reason, cause })
    }

    /// Returns an action that records why a unit is unplaced, unless that reason is already stored.
    fn plan_pending_reason(
        &self,
        number: usize,
        reason: &str,
        eviction: Option<Eviction>,
    ) -> Option<PlacementAction> {
        let (unit, unit_generation) = (self.units[number].name, self.units[number].record.generation);
        let is_recorded = self.cluster.placements.get(unit).is_some_and(|record| {
            // Ignore the eviction reason that was appended in parentheses.
            let same = record.reason == reason || record.reason.starts_with(&format!("{reason} ("));
            // Commands take a reason for final only if it is newer than the placements that it depends on.
            let is_current = !self.units[number].record.options.machine_of.iter().any(|target| {
                self.cluster
                    .placements
                    .get(target)
                    .is_some_and(|it| it.machine.is_some() && it.generation > record.generation)
            });
            record.machine.is_none() && record.unit_generation == unit_generation && same && is_current
        });
        let cause = eviction.as_ref().map_or(PlacementCause::Other, |eviction| eviction.cause);
        let reason = match eviction {
            Some(Eviction { message, .. }) if !reason.contains(&message) => format!("{reason} ({message})"),
            _ => reason.into(),
        };
        (!is_recorded).then(|| PlacementAction::Wait {
            unit: unit.clone(),
            reason,
            cause,
            cordoned: self.cordoned_candidates(number),
        })
    }
}

#[cfg(test)]
mod tests;
