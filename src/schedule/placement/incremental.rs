//! Fast path of the scheduler: plans a few changed units without examining the other units.
//!
//! The result is the same as that of [`plan`](super::plan()). The fast path applies only if all other placements are up
//! to date and no placement constraint involves a changed unit.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::ClusterView;
use muster_model::options::resources::{ResourceAmounts, ResourceOptions};
use muster_model::options::{UnitOptions, UnitPatterns};
use muster_model::records::unit::DesiredUnitState;
use muster_model::records::unit::PlacementCause;

use crate::placement::PlacementAction;
use crate::placement::planner::claims::{self, FreeResources};
use crate::placement::planner::constraints::{self, UnitConstraints, UnitsOnMachine};
use crate::workloads::retry;

/// Plans changes of individual units, using machine loads and constraints cached from the last full scheduling round.
#[derive(Clone, Debug, Default)]
pub struct IncrementalPlanner {
    /// The machine of each placed, non-global unit.
    placed: BTreeMap<UnitName, MachineId>,
    /// Number of units on each machine.
    loads: BTreeMap<MachineId, usize>,
    machines_by_load: BTreeSet<(usize, MachineId)>,
    /// Unclaimed CPU and memory of each machine that publishes its capacity.
    free: BTreeMap<MachineId, FreeResources>,
    /// CPU and memory claims of each non-global unit, by machine. They have already been subtracted from `free`.
    claims: BTreeMap<UnitName, Vec<(MachineId, ResourceAmounts)>>,
    /// Whether a pending unit has an enforced CPU or memory claim. If so, any change of `free` may allow that unit to
    /// be placed, or change the reason why it is pending.
    has_pending_claim: bool,
    /// Units that have placement constraints or preferences. A change to such a unit may affect other units.
    constrained_units: BTreeSet<UnitName>,
    /// All `Conflicts=` and `Replaces=` patterns.
    conflict_patterns: Vec<UnitPatterns>,
    /// Units that others name in `MachineOf=`, as a handler or as a dependency.
    linked_units: BTreeSet<UnitName>,
    /// Templates with affinity rules, whose instances affect each other's placement.
    affinity_templates: BTreeSet<UnitName>,
}

/// Returns whether a unit has no placement constraints or preferences.
fn is_unconstrained(options: &UnitOptions) -> bool {
    // Naming every field keeps a new option from taking the fast path unnoticed.
    let UnitOptions {
        machine_id,
        machine_of,
        machine_metadata,
        conflicts,
        global,
        replaces,
        affinity,
        quadlet,
        // Only a Quadlet unit has any.
        ports: _,
        secrets,
        group,
        loaded_handlers,
        // `is_sticky` reads this.
        sticky: _,
        // The callers check these.
        resources: _,
        replicas: _,
        checked_port: _,
        job: _,
        // These choose no machine, or only through `group` and `loaded_handlers`.
        on_failure: _,
        on_heartbeat_lost: _,
        budgets: _,
        failure_limit: _,
        update: _,
        has_heartbeat: _,
        has_health_check: _,
        parser: _,
        parse_error: _,
        requoted_checks: _,
        has_followers: _,
        start_period_seconds: _,
        has_quoted_commands: _,
        heartbeat_service: _,
        conditions: _,
        image_pull: _,
        has_files: _,
        data: _,
        has_replica_volumes: _,
        ties: _,
        dependents: _,
    } = options;
    let has_none = machine_id.is_none() && machine_metadata.is_empty() && machine_of.is_empty();
    let has_none = has_none && !quadlet && secrets.is_empty();
    let has_none = has_none && group.is_none() && !options.is_sticky() && loaded_handlers.is_empty();
    has_none && conflicts.is_empty() && replaces.is_empty() && !global && affinity.is_none()
}

/// Returns the units for which `actions` has a step of an update that can make no room for another unit. The incremental
/// planner can take over right after such a step. Call it before the steps are applied to `cluster`.
pub(crate) fn units_with_isolated_step(
    cluster: &ClusterView,
    actions: &[PlacementAction],
) -> BTreeSet<UnitName> {
    let is_isolated = |options: &UnitOptions| is_unconstrained(options) && options.resources.claim.is_zero();
    let stepped = actions.iter().filter_map(|action| match action {
        PlacementAction::Update { unit, .. } => cluster.units.get_key_value(unit),
        _ => None,
    });
    stepped.filter(|(_, record)| is_isolated(&record.options)).map(|(unit, _)| unit.clone()).collect()
}

impl IncrementalPlanner {
    /// Creates an incremental planner. All placements in `cluster` must be up to date. Returns `None` if a delayed
    /// action is pending, such as the retry of a failed unit, because only the full planner handles those.
    pub fn new(cluster: &ClusterView) -> Option<Self> {
        if !cluster.may_declare_dead || retry::all_retries(cluster).next().is_some() {
            return None;
        }
        let mut planner = Self::default();
        let rules: BTreeMap<&UnitName, UnitConstraints<'_>> = cluster
            .units_to_schedule()
            .map(|(unit, record)| (unit, UnitConstraints::new(&record.options)))
            .collect();
        let constrained = rules.iter().filter(|(_, rules)| !is_unconstrained(rules.options));
        planner.constrained_units = constrained.map(|(unit, _)| (*unit).clone()).collect();
        let linked = rules.values().flat_map(|it| {
            it.options
                .machine_of
                .iter()
                .chain(&it.options.loaded_handlers)
                .chain(it.options.ties.stops_with())
        });
        planner.linked_units = linked.cloned().collect();
        let mut units_by_machine: BTreeMap<&MachineId, UnitsOnMachine<'_>> =
            cluster.machines.keys().map(|id| (id, UnitsOnMachine::new())).collect();
        // Building a map from a sorted list is much faster than inserting its items.
        let mut placed = Vec::new();
        for (unit, rules) in rules.iter().filter(|(_, rules)| !rules.options.global) {
            let options = rules.options;
            planner.conflict_patterns.extend(
                [&options.conflicts, &options.replaces]
                    .map(|list| UnitPatterns::new(list))
                    .into_iter()
                    .filter(|patterns| !patterns.is_empty()),
            );
            if !options.affinity.is_none() {
                planner.affinity_templates.extend(unit.template());
            }
            if let Some(id) = cluster.placements.get(*unit).and_then(|record| record.machine.as_ref()) {
                placed.push(((*unit).clone(), id.clone()));
                units_by_machine.entry(id).or_default().insert(unit, rules);
            }
        }
        planner.placed = placed.into_iter().collect();
        // A unit may be pending because of another one's port.
        let with_port = || rules.iter().filter(|(_, rules)| rules.options.checked_port.is_some());
        if with_port().any(|(unit, rules)| !rules.options.global && !planner.placed.contains_key(*unit)) {
            planner.constrained_units.extend(with_port().map(|(unit, _)| (*unit).clone()));
        }
        let globals: UnitsOnMachine<'_> = rules
            .iter()
            .filter(|(_, rules)| rules.options.global)
            .map(|(unit, rules)| (*unit, rules))
            .collect();
        planner.conflict_patterns.extend(
            globals
                .values()
                .map(|rules| UnitPatterns::new(&rules.options.conflicts))
                .filter(|patterns| !patterns.is_empty()),
        );
        for (id, machine) in &cluster.machines {
            let placed_here = &units_by_machine[id];
            let load =
                placed_here.len() + constraints::global_units_on(id, machine, placed_here, &globals).len();
            planner.loads.insert(id.clone(), load);
            planner.machines_by_load.insert((load, id.clone()));
        }
        planner.try_add_resource_claims(cluster)
    }

    /// Adds the CPU and memory claims of all units to the planner. Returns `None` if a preemption is in progress or a
    /// pending unit has `Preempt=yes`, because only the full planner handles preemption.
    fn try_add_resource_claims(mut self, cluster: &ClusterView) -> Option<Self> {
        for (unit, record) in cluster.units_to_schedule().filter(|(_, record)| !record.options.global) {
            let resources = &record.options.resources;
            if resources.requires_free_resources() && !self.placed.contains_key(unit) {
                if resources.preempt {
                    return None;
                }
                self.has_pending_claim = true;
            }
        }
        for unit in claims::claiming_units(cluster) {
            self.set_claims(unit, claims::claims_of_unit(cluster, unit));
        }
        let claimed = claims::total_claims_per_machine(cluster);
        for (id, machine) in &cluster.machines {
            let Some(mut free) = machine.allocatable.as_ref().map(FreeResources::new) else { continue };
            free.replace_claim(&ResourceAmounts::default(), &claimed.get(id).copied().unwrap_or_default());
            self.free.insert(id.clone(), free);
        }
        claims::machines_with_preempted_unit(cluster).is_empty().then_some(self)
    }

    /// Returns the actions for the `changed` units, or `None` if a full plan is needed.
    pub fn plan_changes<'a>(
        &mut self,
        cluster: &ClusterView,
        changed: impl Iterator<Item = &'a UnitName> + Clone,
    ) -> Option<Vec<PlacementAction>> {
        if !changed.clone().all(|unit| self.can_plan_in_isolation(cluster, unit)) {
            return None;
        }
        for unit in changed.clone() {
            self.sync_placement(cluster, unit);
            if self.set_claims(unit, claims::claims_of_unit(cluster, unit)) && self.has_pending_claim {
                return None;
            }
        }
        let is_wanted = |unit: &UnitName| {
            cluster.units.get(unit).is_some_and(|record| record.desired > DesiredUnitState::Inactive)
                && !unit.is_template()
        };
        let unwanted =
            changed.clone().filter(|unit| cluster.placements.contains_key(*unit) && !is_wanted(unit));
        let mut actions: Vec<PlacementAction> =
            unwanted.map(|unit| PlacementAction::Forget { unit: unit.clone() }).collect();
        let mut unplaced: Vec<_> = changed
            .filter(|unit| is_wanted(unit) && !self.placed.contains_key(*unit))
            .map(|unit| (unit, &cluster.units[unit].options.resources))
            .collect();
        unplaced.sort_by_key(|(_, resources)| Reverse(resources.priority));
        for (unit, resources) in unplaced {
            let (load, id) = self.least_loaded_machine(cluster, resources)?.clone();
            if !resources.claim.is_zero() {
                if self.has_pending_claim {
                    return None;
                }
                self.set_claims(unit, vec![(id.clone(), resources.claim)]);
            }
            self.record_placement(unit, &id);
            let reason = format!("least loaded ({load})");
            actions.push(PlacementAction::Place {
                unit: unit.clone(),
                machine: id,
                reason,
                cause: PlacementCause::Other,
            });
        }
        Some(actions)
    }

    /// Returns the machine that the full planner would choose for a unit without constraints, and the machine's load.
    fn least_loaded_machine(
        &self,
        cluster: &ClusterView,
        resources: &ResourceOptions,
    ) -> Option<&(usize, MachineId)> {
        let mut machines = self.machines_by_load.iter().filter(|(_, id)| {
            cluster
                .machines
                .get(id)
                .is_some_and(|machine| constraints::unschedulable_reason(machine).is_none())
        });
        if resources.claim.is_zero() {
            return machines.next();
        }
        let has_room =
            |id: &MachineId| self.free.get(id).is_some_and(|free| free.has_room_for(&resources.claim));
        let with_room = machines.clone().find(|(_, id)| has_room(id));
        with_room
            .or_else(|| machines.clone().find(|(_, id)| !self.free.contains_key(id)))
            .or_else(|| machines.next().filter(|_| !resources.enforced))
    }

    /// Replaces the CPU and memory claims of a unit. Returns whether they have changed.
    fn set_claims(&mut self, unit: &UnitName, claims: Vec<(MachineId, ResourceAmounts)>) -> bool {
        let (previous, none) = (self.claims.remove(unit).unwrap_or_default(), ResourceAmounts::default());
        let released = previous.iter().map(|(id, claim)| (id, claim, &none));
        for (id, old, new) in released.chain(claims.iter().map(|(id, claim)| (id, &none, claim))) {
            if let Some(free) = self.free.get_mut(id) {
                free.replace_claim(old, new);
            }
        }
        let has_changed = previous != claims;
        if !claims.is_empty() {
            self.claims.insert(unit.clone(), claims);
        }
        has_changed
    }

    /// Returns whether the changed `unit` can be planned without examining other units. Returns false if the change may
    /// affect other units, or if the unit has to move.
    fn can_plan_in_isolation(&self, cluster: &ClusterView, unit: &UnitName) -> bool {
        let is_simple = cluster.units.get(unit).is_none_or(|record| is_unconstrained(&record.options));
        let concerns_others = self.constrained_units.contains(unit)
            || self.conflict_patterns.iter().any(|patterns| patterns.matches(unit))
            || self.linked_units.contains(unit)
            || cluster.homes.contains_key(unit)
            || unit.template().is_some_and(|template| self.affinity_templates.contains(&template));
        let placement = cluster.placements.get(unit);
        // The unit can stay on its machine, or it is neither placed nor running.
        let stays = match placement.and_then(|record| record.machine.as_ref()) {
            Some(id) => cluster
                .machines
                .get(id)
                .is_some_and(|machine| constraints::eviction_reason(machine).is_none()),
            // Only the full planner spreads replicas, and units with the same port.
            None => {
                placement.is_none()
                    && !cluster.running.contains_key(unit)
                    && cluster.units.get(unit).is_none_or(|record| {
                        record.options.replicas.is_none() && record.options.checked_port.is_none()
                    })
            }
        };
        let is_resized = placement
            .zip(cluster.units.get(unit))
            .is_some_and(|(placement, record)| placement.claim != record.options.resources.claim);
        // If a machine still reports this unplaced unit, placing the unit again also uses resources on that machine.
        let has_leftover_copy = placement.is_none()
            && cluster.reported_by.contains_key(unit)
            && cluster.units.get(unit).is_some_and(|record| {
                record.desired > DesiredUnitState::Inactive && !record.options.resources.claim.is_zero()
            });
        let needs_full_plan = is_resized
            || has_leftover_copy
            || cluster.unreadable_units.contains(unit)
            || cluster.finished.contains_key(unit)
            || cluster.failed.contains_key(unit)
            || cluster.failed_moves.contains_key(unit)
            || cluster.refused.contains_key(unit)
            || placement.is_some_and(|record| record.finished_generation.is_some() || record.trial.is_some());
        is_simple && !concerns_others && stays && !needs_full_plan && !unit.is_template()
    }

    /// Updates the machine loads to match the unit's current placement.
    fn sync_placement(&mut self, cluster: &ClusterView, unit: &UnitName) {
        let is_wanted =
            cluster.units.get(unit).is_some_and(|record| record.desired > DesiredUnitState::Inactive);
        let current =
            cluster.placements.get(unit).filter(|_| is_wanted).and_then(|record| record.machine.clone());
        if self.placed.get(unit) == current.as_ref() {
            return;
        }
        if let Some(before) = self.placed.remove(unit) {
            self.update_load(&before, |load| load.saturating_sub(1));
        }
        if let Some(id) = current {
            self.record_placement(unit, &id);
        }
    }

    fn record_placement(&mut self, unit: &UnitName, id: &MachineId) {
        self.placed.insert(unit.clone(), id.clone());
        self.update_load(id, |load| load + 1);
    }

    fn update_load(&mut self, id: &MachineId, update: impl Fn(usize) -> usize) {
        if let Some(load) = self.loads.get_mut(id) {
            self.machines_by_load.remove(&(*load, id.clone()));
            *load = update(*load);
            self.machines_by_load.insert((*load, id.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use muster_cluster::MachineState;

    use super::*;
    use crate::plan;

    fn unit(name: &str) -> UnitName {
        name.parse().unwrap()
    }

    /// Two machines, the first of which has a unit.
    fn cluster() -> ClusterView {
        let mut cluster = ClusterView { may_declare_dead: true, ..ClusterView::default() };
        for name in ["m1", "m2"] {
            cluster.machines.insert(
                name.parse().unwrap(),
                MachineState { hostname: name.into(), ..MachineState::default() },
            );
        }
        add_launched_unit(&mut cluster, "a.service", "{}");
        place(&mut cluster, "a.service", "m1");
        cluster
    }

    fn add_launched_unit(cluster: &mut ClusterView, name: &str, options: &str) {
        let record = format!(r#"{{"hash":"h","options":{options},"desired":"launched","generation":1}}"#);
        cluster.units.insert(unit(name), serde_json::from_str(&record).unwrap());
    }

    fn place(cluster: &mut ClusterView, name: &str, machine: &str) {
        let record =
            format!(r#"{{"machine":"{machine}","generation":7,"reason":"","since":"","request":1}}"#);
        cluster.placements.insert(unit(name), serde_json::from_str(&record).unwrap());
    }

    #[test]
    fn new_unit_is_placed_incrementally_on_the_least_loaded_machine() {
        let mut cluster = cluster();
        let mut planner = IncrementalPlanner::new(&cluster).unwrap();
        for (name, machine) in [("b.service", "m2"), ("c.service", "m1"), ("d.service", "m2")] {
            add_launched_unit(&mut cluster, name, "{}");
            let actions =
                planner.plan_changes(&cluster, [&unit(name)].into_iter()).expect("plan incrementally");
            assert_eq!(actions, plan(&cluster));
            place(&mut cluster, name, machine);
            assert_eq!(
                planner.plan_changes(&cluster, [&unit(name)].into_iter()),
                Some(Vec::new()),
                "the placement matches the plan"
            );
        }
        cluster.units.remove(&unit("b.service"));
        let forgotten = [PlacementAction::Forget { unit: unit("b.service") }];
        assert_eq!(
            planner.plan_changes(&cluster, [&unit("b.service")].into_iter()).as_deref(),
            Some(&forgotten[..])
        );
    }

    #[test]
    fn constraints_between_units_require_a_full_plan() {
        let follows = |before: &str, after: &str| {
            let mut cluster = cluster();
            add_launched_unit(&mut cluster, "a.service", before);
            let mut planner = IncrementalPlanner::new(&cluster).unwrap();
            add_launched_unit(&mut cluster, "b.service", after);
            planner.plan_changes(&cluster, [&unit("b.service")].into_iter()).is_some()
        };
        assert!(follows("{}", "{}"));
        assert!(!follows(r#"{"conflicts":["b*"]}"#, "{}"));
        assert!(!follows(r#"{"machine_of":["b.service"]}"#, "{}"));
        assert!(!follows("{}", r#"{"conflicts":["x*"]}"#));
        assert!(!follows("{}", r#"{"global":true}"#));
    }
}
