//! Applies disruption budgets to a plan: releases finished slots and decides which moves and runs may proceed. Does no
//! I/O.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_cluster::{ClusterView, CopyKey};
use muster_model::RecordTime;
use muster_model::records::budget::{
    Budget, BudgetMembers, BudgetSlot, DisruptionCause, parse_copy_member_name,
};
use muster_model::records::unit::{DesiredUnitState, UnitRecord};
use muster_model::withdrawal::PlannedStepKind;

use super::last_copy::{PlannedStep, ServiceGate};
use super::members::{
    budget_members, is_idle_on_purpose, may_be_serving, newly_covered_machines, services_with_running_timer,
};
use super::permits::has_move_request;
use super::slots::{joins_its_service, reserve_for_members, trigger_set_name};
use crate::placement::PlacementAction;
use crate::placement::planner::claims::is_preempted_on;
use crate::round::Round;
use crate::workloads::runs::{self, RunBlocker, RunStep, RunsSnapshot};

/// Time that a client has to stop a unit after reserving a slot in a disruption budget. After this time, the scheduler
/// releases the slot.
pub(crate) const STOP_GRACE_PERIOD: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct BudgetUpdates {
    /// Changed budgets, by name.
    pub budgets: BTreeMap<String, Budget>,
    /// Placement actions that the disruption budgets allow. Each action comes with the names of the budgets in which it
    /// reserved slots. Those budgets must be written before the action is applied.
    pub actions: Vec<(PlacementAction, BTreeSet<String>)>,
    /// Approved scheduler actions for `muster run` commands, such as starting a command on a machine. Each action is
    /// paired with the disruption budgets in which it reserved slots. Write those budgets to the store first.
    pub run_steps: Vec<(RunStep, BTreeSet<String>)>,
    /// Knows the allowed actions and runs. The other planned steps of the round must pass it too.
    pub gate: ServiceGate,
}

/// Releases the disruption budget slots that are no longer needed, and reserves slots for `actions` and `runs`.
///
/// `slot_ages` has the age of each existing slot. `now` is the timestamp for new slots. `read_error` is set if some
/// budgets could not be read; no slots are reserved in that case.
pub(crate) fn update_budget_slots(
    (cluster, round): (&ClusterView, &Round),
    budgets: &BTreeMap<String, Budget>,
    read_error: Option<&str>,
    actions: Vec<PlacementAction>,
    runs: &RunsSnapshot,
    slot_ages: &BTreeMap<(String, BudgetSlot), Duration>,
    now: RecordTime,
) -> BudgetUpdates {
    let mut working = BudgetsWorkingCopy::new(cluster, round, budgets, runs, slot_ages);
    let mut updates = BudgetUpdates::default();
    let gate = &mut updates.gate;
    for id in cluster.machines.keys().filter(|id| runs.has_disruptive_run_on(id)) {
        gate.commit_machine(id);
    }
    let mut reserve = |slots: &[BudgetSlot]| match read_error {
        Some(error) if !slots.is_empty() => Err(error.to_string()),
        _ => working.reserve(cluster, slots),
    };
    for batch in batch_group_moves(cluster, actions) {
        // A move after a failure is not planned, so the units that follow need no slots either.
        let is_planned = !batch.iter().any(|action| matches!(action, PlacementAction::Retry { .. }));
        let slots = batch
            .iter()
            .filter(|_| is_planned)
            .filter_map(|action| required_budget_slot(cluster, action, now));
        let step = planned_move(cluster, &batch);
        // A denied action is planned again after the next change.
        if step.as_ref().is_none_or(|step| !is_planned || gate.allows(cluster, step))
            && let Ok(needed) = reserve(&slots.collect::<Vec<_>>())
        {
            step.into_iter().for_each(|step| gate.commit(step));
            updates.actions.extend(batch.into_iter().map(|action| (action, needed.clone())));
        }
    }
    let running = LazyCell::new(|| running_by_machine(cluster));

    updates.run_steps =
        runs::plan_steps(cluster, runs, |run, machine| match (&round.reboot_lock_holders, read_error) {
            (None, _) => Err(RunBlocker::Temporary("the reboot records have not been loaded".into())),
            (_, Some(error)) => Err(RunBlocker::Temporary(error.into())),
            _ => {
                let step = PlannedStep {
                    is_ordered: true,
                    ..gate.machine_step(cluster, PlannedStepKind::Run, machine)
                };
                if let Some(wait) = gate.check(cluster, &step) {
                    return Err(RunBlocker::Temporary(format!("waiting for {}", wait.reason())));
                }
                let units = running.get(machine).map_or(&[][..], Vec::as_slice);
                let slots = runs::required_budget_slots(units, run, machine, now);
                working.reserve_for_run(cluster, &slots).inspect(|_| gate.commit_machine(machine))
            }
        });
    // A slot that is released and reserved again can leave its budget unchanged, but its action still awaits a write.
    let awaited: BTreeSet<&String> = updates
        .actions
        .iter()
        .flat_map(|it| &it.1)
        .chain(updates.run_steps.iter().flat_map(|it| &it.1))
        .collect();
    updates.budgets = working
        .budgets
        .into_iter()
        .filter(|(name, budget)| budgets.get(name) != Some(budget) || awaited.contains(name))
        .collect_map();
    updates
}

fn running_by_machine(cluster: &ClusterView) -> BTreeMap<&MachineId, Vec<&UnitName>> {
    let mut by_machine: BTreeMap<&MachineId, Vec<&UnitName>> = BTreeMap::new();
    for (unit, machines) in &cluster.running {
        machines.iter().for_each(|id| by_machine.entry(id).or_default().push(unit));
    }
    by_machine
}

/// Returns the step in which a batch of moves without overlap stops the old copies. Such a move begins only if its stop would
/// get a permit now, because it could not be taken back as cheaply as it is postponed.
fn planned_move(cluster: &ClusterView, batch: &[PlacementAction]) -> Option<PlannedStep> {
    let mut step: Option<PlannedStep> = None;
    for action in batch {
        let PlacementAction::Place { unit, machine, .. } = action else { continue };
        if cluster.units.get(unit).is_none_or(UnitRecord::may_overlap) {
            continue;
        }
        let mut moved = PlannedStep::of_units(cluster, PlannedStepKind::Move, [unit]);
        moved.copies.retain(|(_, id)| id != machine && !is_preempted_on(cluster, unit, id));
        moved.copies.extend(step.into_iter().flat_map(|step| step.copies));
        step = Some(PlannedStep { is_ordered: has_move_request(cluster, unit), ..moved });
    }
    step
}

/// Splits `actions` into batches that are allowed or denied as a whole: the moves of one group, those of a service
/// and its triggers, or any other action.
fn batch_group_moves(cluster: &ClusterView, actions: Vec<PlacementAction>) -> Vec<Vec<PlacementAction>> {
    let (mut batches, mut batch_of_group) = (Vec::<Vec<PlacementAction>>::new(), BTreeMap::new());
    for action in actions {
        let group = match &action {
            PlacementAction::Place { unit, machine, .. } | PlacementAction::Retry { unit, machine, .. } => {
                let group = cluster.units.get(unit).and_then(|record| record.options.group.as_ref());
                let name = group.map_or_else(|| trigger_set_name(cluster, unit), |group| &group.name);
                Some((name.clone(), machine.clone()))
            }
            _ => None,
        };
        let batch =
            group.map_or(batches.len(), |group| *batch_of_group.entry(group).or_insert(batches.len()));
        batches.resize_with(batches.len().max(batch + 1), Vec::new);
        batches[batch].push(action);
    }
    batches
}

/// Copy of the disruption budgets that the scheduler modifies while it plans, before it writes them to the store.
struct BudgetsWorkingCopy {
    budgets: BTreeMap<String, Budget>,
    members: BTreeMap<String, BudgetMembers>,
}

impl BudgetsWorkingCopy {
    /// Creates a working copy of the disruption budgets. Releases the slots of disruptions that have ended, and updates
    /// the list of machines that each budget covers.
    fn new(
        cluster: &ClusterView,
        round: &Round,
        budgets: &BTreeMap<String, Budget>,
        runs: &RunsSnapshot,
        slot_ages: &BTreeMap<(String, BudgetSlot), Duration>,
    ) -> Self {
        let mut updated = budgets.clone();
        for (name, budget) in &mut updated {
            let is_releasable = |slot: &BudgetSlot| {
                let time = slot_ages.get(&(name.clone(), slot.clone())).copied().unwrap_or_default();
                can_release_slot(cluster, round, runs, slot, time)
            };
            budget.reserved_slots.retain(|slot| !is_releasable(slot));
            // Drop machines whose metadata no longer matches the budget.
            let (all, machines) = (std::mem::take(&mut budget.known_machines), &cluster.machines);
            let is_covered =
                |id: &MachineId| machines.get(id).is_none_or(|one| budget.covers_machine(id, &one.metadata));
            budget.known_machines = all.into_iter().filter(is_covered).collect();
            budget.known_machines.extend(newly_covered_machines(cluster, budget));
        }
        let members = updated
            .iter()
            .map(|(name, budget)| (name.clone(), budget_members(cluster, name, budget)))
            .collect_map();
        Self { budgets: updated, members }
    }

    /// Reserves `slots` in each budget that covers the affected units or machines. If one budget refuses, no budget is
    /// changed. Returns the names of the changed budgets.
    ///
    /// # Errors
    /// Returns a message that names the exhausted budget.
    fn reserve(&mut self, cluster: &ClusterView, slots: &[BudgetSlot]) -> Result<BTreeSet<String>, String> {
        let mut changed = BTreeMap::new();
        for (name, budget) in self.budgets.iter().filter(|_| !slots.is_empty()) {
            let mut updated = budget.clone();
            if reserve_for_members(cluster, name, &mut updated, &self.members[name], slots)
                .map_err(|it| it.to_string())?
            {
                changed.insert(name.clone(), updated);
            }
        }
        let names = changed.keys().cloned().collect();
        self.budgets.extend(changed);
        Ok(names)
    }

    /// Like [`Self::reserve`], for the slots of one machine. A run moves no units, so the refusal is permanent if these
    /// slots alone exceed a budget's limit.
    fn reserve_for_run(
        &mut self,
        cluster: &ClusterView,
        slots: &[BudgetSlot],
    ) -> Result<BTreeSet<String>, RunBlocker> {
        self.reserve(cluster, slots).map_err(|reason| {
            let excess = self.members.iter().find_map(|(name, coverage)| {
                // While slots are taken, a drain may still be moving units off the machine.
                let budget = self.budgets.get(name).filter(|budget| budget.reserved_slots.is_empty())?;
                let limit = budget.max_unavailable.to_count(coverage.members.len());
                let members = slots.iter().flat_map(|slot| coverage.members_disrupted_by(slot));
                let members: Vec<&str> = members.map(String::as_str).collect();
                // A limit of 0 suspends all disruptions on purpose.
                (limit > 0 && members.len() > limit).then(|| {
                    format!(
                        "budget {name} allows {limit} unavailable, but the machine runs {}; drain the machine or raise \
                         the limit, then run `muster run attach --again`",
                        members.join(", ")
                    )
                })
            });
            excess.map_or(RunBlocker::Temporary(reason), RunBlocker::Permanent)
        })
    }
}

/// Returns the disruption budget slot that `action` must reserve. Only an action that moves, updates or preempts a
/// serving unit on an online machine needs one.
fn required_budget_slot(
    cluster: &ClusterView,
    action: &PlacementAction,
    now: RecordTime,
) -> Option<BudgetSlot> {
    let (unit, to, reason) = match action {
        PlacementAction::Place { unit, machine, .. } if joins_its_service(cluster, unit, machine) => {
            return None;
        }
        PlacementAction::Place { unit, machine, reason, .. } => (unit, Some(machine), reason.as_str()),
        PlacementAction::Preempt { unit, reason, .. } => (unit, None, reason.as_str()),
        PlacementAction::Update { unit, step } if step.restarts() => (unit, None, "update"),
        PlacementAction::Restart { unit, .. } => (unit, None, "RestartOn="),
        _ => return None,
    };
    // A unit that is waiting for a machine has no placement, but keeps running on its previous machine.
    let running_on =
        || cluster.running.get(unit).and_then(|all| to.and_then(|to| all.get(to)).or(all.first()));
    let from = cluster
        .placements
        .get(unit)?
        .machine
        .as_ref()
        .or_else(running_on)
        .filter(|from| Some(*from) != to)?;
    let is_running = cluster.machines.contains_key(from) && may_be_serving(cluster, unit);
    is_running.then(|| BudgetSlot {
        unit_or_machine: unit.to_string(),
        // A preempted unit may never run again, so it gets a `Stop` slot, which expires, instead of a `Move` slot.
        cause: if action.is_preemption() { DisruptionCause::Stop } else { DisruptionCause::Move },
        machine: Some(from.clone()),
        since: now,
        reason: reason.into(),
    })
}

/// Returns whether a reserved slot in a disruption budget can be released. The slot of a reboot, move or `muster run`
/// command is released when that operation has ended. The slot for stopping a unit is released after
/// [`STOP_GRACE_PERIOD`].
fn can_release_slot(
    cluster: &ClusterView,
    round: &Round,
    runs: &RunsSnapshot,
    slot: &BudgetSlot,
    slot_age: Duration,
) -> bool {
    let is_idle_on_purpose = |unit: &UnitName| {
        is_idle_on_purpose(cluster, unit, &LazyCell::new(|| services_with_running_timer(cluster)))
    };
    match slot.cause {
        DisruptionCause::Reboot => round.reboot_lock_holders.as_ref().is_some_and(|locked| {
            slot.machine.as_ref().is_none_or(|id| !cluster.rebooting.contains(id) && !locked.contains(id))
        }),
        DisruptionCause::Move => {
            if let Some(copy) = parse_copy_member_name(&slot.unit_or_machine) {
                // From then on, the copy's own health decides whether it counts.
                return !has_pending_step(cluster, &copy);
            }
            let Ok(unit) = slot.unit_or_machine.parse() else { return true };
            let Some(record) = cluster.units.get(&unit) else { return true };
            match cluster.running.get(&unit) {
                Some(machines) => {
                    machines.len() == 1
                        && has_arrived(cluster, &unit)
                        && !machines.iter().any(|id| has_pending_step(cluster, &(unit.clone(), id.clone())))
                }
                None => record.desired != DesiredUnitState::Launched || is_idle_on_purpose(&unit),
            }
        }
        DisruptionCause::Stop => slot_age >= STOP_GRACE_PERIOD,
        DisruptionCause::Run => {
            let machine = slot.machine.as_ref();
            // An absent machine needs no slot, because budgets count it as unavailable anyway.
            let is_idle = |id: &MachineId| !runs.has_disruptive_run_on(id);
            let unit = slot
                .unit_or_machine
                .parse::<UnitName>()
                .ok()
                .filter(|_| machine.is_none_or(|id| id.as_str() != slot.unit_or_machine));
            let wanted = unit.filter(|unit| {
                cluster.units.get(unit).is_some_and(|record| cluster.should_schedule(unit, record))
            });
            machine.is_none_or(is_idle)
                && wanted.is_none_or(|unit| {
                    cluster.copies.get(&unit).into_iter().flatten().any(|(_, it)| it.health.is_active())
                        || is_idle_on_purpose(&unit)
                        || cluster.units[&unit].desired != DesiredUnitState::Launched
                        // A preempted unit may never run again.
                        || cluster.placements.get(&unit).is_some_and(|it| it.machine.is_none() && it.preempted.is_some())
                })
        }
    }
}

/// Returns whether the step of a copy, or of one that it stops with, has been admitted and not been carried out.
fn has_pending_step(cluster: &ClusterView, copy: &CopyKey) -> bool {
    let is_pending = |(unit, id): &CopyKey| match cluster.units.get(unit) {
        Some(record) if record.options.global => {
            let status = cluster.copy(unit, id);
            status.health.is_active() && (status.is_withdrawn || status.lag.any() && !status.has_error)
        }
        Some(record) => {
            record.desired == DesiredUnitState::Launched
                && cluster.running.get(unit).is_some_and(|machines| machines.contains(id))
                && !has_arrived(cluster, unit)
        }
        None => false,
    };
    is_pending(copy) || cluster.depends_on(copy, is_pending)
}

/// Returns whether a unit is active as its placement says. From then on its own health decides whether it counts against
/// a budget.
fn has_arrived(cluster: &ClusterView, unit: &UnitName) -> bool {
    let placed = cluster.placements.get(unit).and_then(|record| record.machine.as_ref());
    let status = placed.map(|id| cluster.copy(unit, id));
    let has_update = cluster.units.get(unit).is_some_and(|record| record.update.is_some());
    status.is_some_and(|it| {
        it.health.is_active()
            && !it.is_withdrawn
            && (!it.lag.any() || it.has_error && !(it.lag.file && has_update))
    })
}

#[cfg(test)]
mod tests {
    use muster_cluster::{Health, MachineState, StartStage};

    use super::*;
    use crate::plan;

    const SERVING: Health = Health::Serving { pid: None };

    fn id(name: &str) -> MachineId {
        name.parse().unwrap()
    }

    fn unit(name: &str) -> UnitName {
        format!("{name}.service").parse().unwrap()
    }

    #[test]
    fn only_a_unit_that_may_be_serving_needs_room() {
        let moves_beside_unhealthy_peer = |health| {
            let (mut cluster, budgets) = cluster_with_budget(&[("db1", "m1"), ("db2", "m2")]);
            cluster.set_only_copy(&unit("db1"), &id("m1"), health);
            cluster.set_only_copy(&unit("db2"), &id("m2"), Health::Unhealthy);
            cluster.machines.get_mut(&id("m1")).unwrap().drained = true;
            let (runs, slot_ages) = Default::default();
            !update_budget_slots(
                (&cluster, &round()),
                &budgets,
                None,
                plan(&cluster),
                &runs,
                &slot_ages,
                now(),
            )
            .actions
            .is_empty()
        };
        for health in [SERVING, Health::Starting(StartStage::Unchecked), Health::Unknown] {
            assert!(!moves_beside_unhealthy_peer(health), "{health:?}");
        }
        for health in [Health::Unhealthy, Health::Starting(StartStage::WarmingUp)] {
            assert!(moves_beside_unhealthy_peer(health), "{health:?}");
        }
    }

    #[test]
    fn a_run_keeps_no_slot_for_a_preempted_unit() {
        let (mut cluster, _) = cluster_with_budget(&[("db1", "m1")]);
        let slot =
            r#"{"what":"db1.service","by":"run","machine":"m1","since":"2030-01-01T00:00:00Z","reason":""}"#;
        let (slot, runs): (BudgetSlot, _) = (serde_json::from_str(slot).unwrap(), RunsSnapshot::default());
        cluster.copies.remove(&unit("db1"));
        assert!(!can_release_slot(&cluster, &round(), &runs, &slot, Duration::ZERO));
        let preempted = r#"{"machine":null,"generation":8,"reason":"","since":"","preempted":{"machine":"m1","by":"a.service"}}"#;
        cluster.placements.insert(unit("db1"), serde_json::from_str(preempted).unwrap());
        assert!(can_release_slot(&cluster, &round(), &runs, &slot, Duration::ZERO));
    }

    /// Builds running units that share a budget with a limit of one.
    fn cluster_with_budget(units: &[(&str, &str)]) -> (ClusterView, BTreeMap<String, Budget>) {
        let mut cluster = ClusterView { may_declare_dead: true, ..ClusterView::default() };
        for name in ["m1", "m2", "m3"] {
            let machine = MachineState { hostname: name.into(), ..MachineState::default() };
            cluster.machines.insert(id(name), machine);
        }
        for (name, on) in units {
            let record = r#"{"hash":"h","options":{},"desired":"launched","generation":1}"#;
            let placement =
                format!(r#"{{"machine":"{on}","generation":7,"reason":"","since":"","request":1}}"#);
            cluster.units.insert(unit(name), serde_json::from_str(record).unwrap());
            cluster.placements.insert(unit(name), serde_json::from_str(&placement).unwrap());
            cluster.set_only_copy(&unit(name), &id(on), SERVING);
        }
        let budget = serde_json::from_str(r#"{"units":["db*"],"max_unavailable":1}"#).unwrap();
        (cluster, [("db".to_string(), budget)].into())
    }

    fn now() -> RecordTime {
        RecordTime::new("2026-01-31T12:00:00Z".parse().unwrap())
    }

    fn names(updates: &BudgetUpdates) -> Vec<String> {
        updates.actions.iter().map(|(action, _)| action.unit().to_string()).collect()
    }

    #[test]
    fn drain_moves_units_within_the_budget() {
        let (mut cluster, mut budgets) = cluster_with_budget(&[("db1", "m1"), ("db2", "m1"), ("web", "m1")]);
        cluster.machines.get_mut(&id("m1")).unwrap().drained = true;
        let updates = update_budget_slots(
            (&cluster, &round()),
            &budgets,
            None,
            plan(&cluster),
            &RunsSnapshot::default(),
            &BTreeMap::new(),
            now(),
        );
        assert_eq!(names(&updates), ["db1.service", "web.service"]);
        budgets.extend(updates.budgets);
        assert_eq!(budgets["db"].reserved_slots[0].unit_or_machine, "db1.service");

        // While db1 is moving, no other unit moves.
        cluster.placements.get_mut(&unit("db1")).unwrap().machine = Some(id("m2"));
        let updates = update_budget_slots(
            (&cluster, &round()),
            &budgets,
            None,
            plan(&cluster),
            &RunsSnapshot::default(),
            &BTreeMap::new(),
            now(),
        );
        assert!(!names(&updates).contains(&"db2.service".to_string()) && updates.budgets.is_empty());

        // db1 now runs only on its new machine.
        cluster.set_only_copy(&unit("db1"), &id("m2"), SERVING);
        let updates = update_budget_slots(
            (&cluster, &round()),
            &budgets,
            None,
            plan(&cluster),
            &RunsSnapshot::default(),
            &BTreeMap::new(),
            now(),
        );
        assert!(names(&updates).contains(&"db2.service".to_string()));
        assert_eq!(updates.budgets["db"].reserved_slots.len(), 1);
    }

    #[test]
    fn failover_ignores_the_budget() {
        let (mut cluster, budgets) = cluster_with_budget(&[("db1", "m1"), ("db2", "m1")]);
        cluster.machines.remove(&id("m1"));
        cluster.running.clear();
        let updates = update_budget_slots(
            (&cluster, &round()),
            &budgets,
            None,
            plan(&cluster),
            &RunsSnapshot::default(),
            &BTreeMap::new(),
            now(),
        );
        assert_eq!(names(&updates), ["db1.service", "db2.service"]);
    }

    #[test]
    fn slots_are_released_after_the_disruption() {
        let (mut cluster, mut budgets) = cluster_with_budget(&[("db1", "m1")]);
        let slot = |by, machine: Option<MachineId>| BudgetSlot {
            unit_or_machine: "db1.service".into(),
            cause: by,
            machine,
            since: now(),
            reason: String::new(),
        };
        let (stop, reboot) =
            (slot(DisruptionCause::Stop, None), slot(DisruptionCause::Reboot, Some(id("m1"))));
        budgets.get_mut("db").unwrap().reserved_slots = vec![stop.clone(), reboot];
        cluster.rebooting.insert(id("m1"));
        let updates = |cluster: &ClusterView, slot_ages| {
            let slot_ages = BTreeMap::from([(("db".to_string(), stop.clone()), slot_ages)]);
            update_budget_slots(
                (cluster, &round()),
                &budgets,
                None,
                Vec::new(),
                &RunsSnapshot::default(),
                &slot_ages,
                now(),
            )
            .budgets
        };
        assert!(updates(&cluster, Duration::ZERO).is_empty());
        assert_eq!(
            updates(&cluster, STOP_GRACE_PERIOD)["db"].reserved_slots[0].cause,
            DisruptionCause::Reboot
        );
        cluster.rebooting.clear();
        assert_eq!(updates(&cluster, STOP_GRACE_PERIOD)["db"].reserved_slots, []);
    }

    #[test]
    fn unreadable_budgets_block_a_drain_but_not_a_failover() {
        let (mut cluster, _) = cluster_with_budget(&[("db1", "m1"), ("db2", "m2")]);
        cluster.machines.get_mut(&id("m1")).unwrap().drained = true;
        cluster.machines.remove(&id("m2"));
        cluster.running.remove(&unit("db2"));
        let (budgets, runs, slot_ages) = Default::default();
        let updates = update_budget_slots(
            (&cluster, &round()),
            &budgets,
            Some("not loaded"),
            plan(&cluster),
            &runs,
            &slot_ages,
            now(),
        );
        assert_eq!(names(&updates), ["db2.service"]);
    }

    #[test]
    fn running_units_that_waited_for_a_machine_move_within_the_budget() {
        let (mut cluster, budgets) = cluster_with_budget(&[("db1", "m1"), ("db2", "m1")]);
        cluster.machines.get_mut(&id("m1")).unwrap().drained = true;
        cluster.placements.values_mut().for_each(|placement| placement.machine = None);
        let updates = update_budget_slots(
            (&cluster, &round()),
            &budgets,
            None,
            plan(&cluster),
            &RunsSnapshot::default(),
            &BTreeMap::new(),
            now(),
        );
        assert_eq!(names(&updates), ["db1.service"]);
    }

    #[test]
    fn a_step_takes_the_slots_of_the_units_that_stop_with_it() {
        let (mut cluster, budgets) = cluster_with_budget(&[
            ("db1", "m1"),
            ("side1", "m1"),
            ("db2", "m2"),
            ("side2", "m2"),
            ("db3", "m2"),
        ]);
        let mut admit = |ties: &[(&str, &str)], stepping: &[&str]| {
            for (name, required) in ties {
                cluster.units.get_mut(&unit(name)).unwrap().options.ties.requires.extend([unit(required)]);
            }
            muster_model::groups::link_units(&mut cluster.units);
            let step = crate::workloads::updates::UpdateStep::Restart(1);
            let actions =
                stepping.iter().map(|name| PlacementAction::Update { unit: unit(name), step }).collect();
            update_budget_slots(
                (&cluster, &round()),
                &budgets,
                None,
                actions,
                &Default::default(),
                &Default::default(),
                now(),
            )
        };
        let first = admit(&[("db1", "side1"), ("db2", "side2")], &["side1", "side2"]);
        assert_eq!(first.actions.len(), 1);
        assert_eq!(admit(&[("db3", "side2")], &["side2"]).actions.len(), 1, "two never fit into the budget");

        let slot = &first.budgets["db"].reserved_slots[0];
        for is_withdrawn in [true, false] {
            cluster.copies.get_mut(&unit("side1")).unwrap().get_mut(&id("m1")).unwrap().is_withdrawn =
                is_withdrawn;
            assert_eq!(
                can_release_slot(&cluster, &round(), &Default::default(), slot, Duration::ZERO),
                !is_withdrawn
            );
        }
    }

    #[test]
    fn a_stop_needs_room_for_its_dependents_unless_no_wait_could_make_it() {
        let of_copy = |machine| muster_model::records::budget::copy_member_name(&unit("a"), &id(machine));
        let (a, b) = (unit("a").to_string(), unit("b").to_string());
        for (required, is_global, stopped, is_allowed) in [
            (["a", "b"], false, vec![a.clone()], true),
            (["a", "b"], false, vec![a.clone(), b], false),
            (["a", "a"], false, vec![a], true),
            (["a", "a"], true, vec![of_copy("m1")], true),
            (["a", "a"], true, vec![of_copy("m1"), of_copy("m2")], false),
        ] {
            let (mut cluster, budgets) =
                cluster_with_budget(&[("db1", "m1"), ("db2", "m2"), ("a", "m1"), ("b", "m2")]);
            cluster.units.get_mut(&unit("a")).unwrap().options.global = is_global;
            for (name, other) in ["db1", "db2"].into_iter().zip(required) {
                cluster.units.get_mut(&unit(name)).unwrap().options.ties.requires.push(unit(other));
            }
            cluster.expand_units();
            let stop = crate::disruption::budget_slots_for_stop([&unit("a")], "").remove(0);
            let slots = Vec::from_iter(
                stopped.iter().map(|member| BudgetSlot { unit_or_machine: member.clone(), ..stop.clone() }),
            );
            assert_eq!(
                crate::disruption::check_slots_in(&cluster, budgets, &slots).is_ok(),
                is_allowed,
                "{required:?} {stopped:?}"
            );
        }
    }

    /// Returns how many moves a budget for `db*` admits when m1 is drained. A service is loaded on `service_machine`.
    fn admitted_moves(units: &[(&str, &str)], service_machine: &str, limit: u32) -> usize {
        let (mut cluster, mut budgets) = cluster_with_budget(&[]);
        budgets.get_mut("db").unwrap().max_unavailable = serde_json::from_value(limit.into()).unwrap();
        for (name, options) in units {
            let name: UnitName = name.parse().unwrap();
            let (desired, on) =
                if name == unit("db") { ("loaded", service_machine) } else { ("launched", "m1") };
            let record =
                format!(r#"{{"hash":"h","options":{options},"desired":"{desired}","generation":1}}"#);
            let placement =
                format!(r#"{{"machine":"{on}","generation":7,"reason":"","since":"","request":1}}"#);
            cluster.units.insert(name.clone(), serde_json::from_str(&record).unwrap());
            cluster.placements.insert(name.clone(), serde_json::from_str(&placement).unwrap());
            if desired == "launched" {
                cluster.set_only_copy(&name, &id(on), SERVING);
            }
        }
        cluster.expand_units();
        cluster.machines.get_mut(&id("m1")).unwrap().drained = true;
        let (runs, slot_ages) = Default::default();
        update_budget_slots((&cluster, &round()), &budgets, None, plan(&cluster), &runs, &slot_ages, now())
            .actions
            .len()
    }

    #[test]
    fn a_budget_does_not_part_a_service_from_its_triggers() {
        let timer = r#"{"job":{"service":"db.service"}}"#;
        let timers = [("db.service", "{}"), ("db-daily.timer", timer), ("db-weekly.timer", timer)];
        assert_eq!([0, 1].map(|limit| admitted_moves(&timers, "m1", limit)), [0, 3]);
        assert_eq!(admitted_moves(&timers, "m2", 0), 2, "the service has moved for another reason");
        for pair in [
            [("db.service", r#"{"machine_of":["db.socket"]}"#), ("db.socket", "{}")],
            [("db.service", "{}"), ("db.path", r#"{"machine_of":["db.service"]}"#)],
        ] {
            assert_eq!([0, 2].map(|limit| admitted_moves(&pair, "m1", limit)), [0, 2], "{pair:?}");
        }
    }

    fn round() -> Round {
        Round { reboot_lock_holders: Some(BTreeSet::new()), ..Round::default() }
    }
}
