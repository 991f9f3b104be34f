//! Property tests of the planner with random clusters.

use proptest::prelude::*;
use proptest::test_runner::FileFailurePersistence;

use muster_model::groups::group_members;
use muster_model::options::resources::{Resource, ResourceAmounts, ResourceOptions};
use muster_model::options::ties::Ties;

use super::*;
use crate::placement::planner::claims::total_claims_per_machine;

const UNITS: [&str; 8] = [
    "a.service",
    "b.service",
    "c.service",
    "web@1.service",
    "web@2.service",
    "web@3.service",
    "web@4.service",
    "z.timer",
];
const MACHINES: [&str; 4] = ["m1", "m2", "m3", "m4"];

prop_compose! {
    fn some_resources()(
        cpu_millis in 0..3u64, memory_bytes in 0..5u64, priority in -1..3, preempt in any::<bool>(), kind in 0..6,
    ) -> ResourceOptions {
        let claim = ResourceAmounts { cpu_millis, memory_bytes };
        match kind {
            0 => ResourceOptions::default(),
            1 => ResourceOptions { claim, ..ResourceOptions::default() },
            _ => ResourceOptions { claim, enforced: true, priority, preempt: preempt && !claim.is_zero() },
        }
    }
}

prop_compose! {
    fn some_options()(
        kind in 0..19, other in 0..UNITS.len(), role in 0..2usize, resources in some_resources(),
    ) -> UnitOptions {
        let role = ["x", "y"][role];
        let options = match kind {
            0 => conflicts("web@*.service"),
            1 => conflicts(UNITS[other]),
            2 => with_role(role),
            3 => UnitOptions { machine_of: vec![unit(UNITS[other])], ..UnitOptions::default() },
            4 => UnitOptions { global: true, ..with_role(role) },
            5 => UnitOptions { machine_id: Some(MACHINES[other % MACHINES.len()].into()), ..UnitOptions::default() },
            6 => with_affinity(&[("MaxPerMachine", "1"), ("Spread", "role")]),
            7 => with_affinity(&[("Prefer", "role=x:2"), ("Avoid", "role=y")]),
            8 => UnitOptions { global: other % 2 == 0, ..quadlet() },
            9 | 10 => {
                let ties = Ties { requires: vec![unit(UNITS[other])], ..Ties::default() };
                UnitOptions { ties, ..if kind == 9 { with_role(role) } else { UnitOptions::default() } }
            }
            11 => UnitOptions { sticky: Some(true), ..UnitOptions::default() },
            _ => UnitOptions::default(),
        };
        UnitOptions { resources, ..options }
    }
}

prop_compose! {
    fn some_cluster()(
        units in prop::collection::btree_map(0..UNITS.len(), (some_options(), 0..5usize), 0..UNITS.len()),
        present in prop::collection::btree_map(0..MACHINES.len(), (any::<bool>(), prop::bool::weighted(0.3), any::<bool>(), 0..7u64), 0..=MACHINES.len()),
        schedule in prop::collection::btree_map(0..UNITS.len(), (0..=MACHINES.len(), 1..5u64), 0..UNITS.len()),
        may_declare_dead in any::<bool>(),
    ) -> ClusterView {
        let mut all = cluster(&[]);
        all.may_declare_dead = may_declare_dead;
        all.budgets = Some(BTreeMap::new());
        for (n, (options, desired)) in units {
            let desired = [DesiredUnitState::Inactive, DesiredUnitState::Loaded, DesiredUnitState::Launched][desired.min(2)];
            all.units.insert(unit(UNITS[n]), record(desired, options));
        }
        for (n, (role, cordon, has_quadlet, memory_bytes)) in present {
            let metadata = BTreeMap::from([("role".into(), if role { "x" } else { "y" }.into())]);
            let hostname = MACHINES[n].to_string();
            let (leaving, drained) = (!role && cordon, role && cordon);
            let allocatable = (memory_bytes > 0).then_some(ResourceAmounts { cpu_millis: 3, memory_bytes });
            let rest = MachineState { has_quadlet, allocatable, ..MachineState::default() };
            let on = MachineState { hostname, metadata, cordon, leaving, drained, ..rest };
            all.machines.insert(machine(MACHINES[n]), on);
        }
        for (n, (on, generation)) in schedule {
            let mut entry = placed("m1", generation);
            entry.machine = MACHINES.get(on).map(|name| machine(name));
            // In generation 1, the unit's whole claim is new.
            if let Some(record) = all.units.get(&unit(UNITS[n])).filter(|_| generation > 1) {
                entry.claim = record.options.resources.claim;
            }
            if generation % 2 == 1 {
                all.reported_by.insert(unit(UNITS[n]), entry.machine.iter().cloned().collect());
            }
            all.placements.insert(unit(UNITS[n]), entry);
        }
        all.expand_units();
        all
    }
}

/// Plans and applies until there is nothing left to do.
pub(super) fn settled(mut cluster: ClusterView) -> ClusterView {
    for round in 0..20 {
        let actions = plan(&cluster);
        if actions.is_empty() {
            return cluster;
        }
        apply(&mut cluster, &actions, 100 + round);
    }
    panic!("the plan does not converge: {:?}", plan(&cluster));
}

fn units_placed_on<'a>(cluster: &'a ClusterView, id: &MachineId) -> Vec<&'a UnitName> {
    let here = cluster.placements.iter().filter(|(_, record)| record.machine.as_ref() == Some(id));
    here.map(|(unit, _)| unit).collect()
}

proptest! {
    // Earlier failures are saved next to this file and are tried first.
    #![proptest_config(ProptestConfig {
        failure_persistence: Some(Box::new(FileFailurePersistence::WithSource("regressions"))),
        ..ProptestConfig::default()
    })]

    #[test]
    fn the_same_cluster_gives_the_same_plan(cluster in some_cluster()) {
        prop_assert_eq!(plan(&cluster), plan(&cluster.clone()));
    }

    #[test]
    fn a_settled_cluster_holds_no_conflict_and_explains_every_unit(cluster in some_cluster()) {
        let cluster = settled(cluster);
        for id in cluster.machines.keys() {
            let here = units_placed_on(&cluster, id);
            for one in &here {
                let patterns = UnitPatterns::new(&cluster.units[*one].options.conflicts);
                for other in here.iter().filter(|other| *other != one) {
                    prop_assert!(!patterns.matches(other), "{one} conflicts with {other} on {id}");
                }
                let options = &cluster.units[*one].options;
                prop_assert_eq!(constraints::unmet_machine_constraint(options, id, &cluster.machines[id]), None);
                // Instances without the limit may be added beyond it.
                let is_limited = |unit: &UnitName| cluster.units[unit].options.affinity.max_per_machine.is_some();
                let siblings = here.iter().filter(|other| other.template() == one.template() && is_limited(other));
                if let Some(limit) = options.affinity.max_per_machine.filter(|_| one.template().is_some()) {
                    prop_assert!(siblings.count() <= limit as usize, "{one} is one too many on {id}");
                }
            }
        }
        for (unit, record) in cluster.units_to_schedule() {
            let entry = cluster.placements.get(unit);
            let explained = entry.is_some_and(|entry| entry.machine.is_some() || !entry.reason.is_empty());
            prop_assert!(record.options.global || explained, "{unit} has no machine and no reason");
        }
    }

    #[test]
    fn no_unit_that_requires_room_is_placed_beyond_the_capacity(cluster in some_cluster()) {
        let cluster = settled(ClusterView { reported_by: BTreeMap::new(), ..cluster });
        let mut after = cluster.clone();
        for (number, memory_bytes) in [3, 1, 2, 1, 2].into_iter().enumerate() {
            let claim = ResourceAmounts { cpu_millis: number as u64 % 2, memory_bytes };
            let resources = ResourceOptions { claim, enforced: true, ..ResourceOptions::default() };
            after.units.insert(unit(&format!("new{number}.service")), launched(UnitOptions { resources, ..UnitOptions::default() }));
        }
        let after = settled(after);
        let claimed = total_claims_per_machine(&after);
        for (unit, placement) in after.placements.iter().filter(|(unit, _)| !cluster.units.contains_key(*unit)) {
            let claim = after.units[unit].options.resources.claim;
            let fits = |id: &MachineId, more: ResourceAmounts| after.machines[id].allocatable.is_none_or(|capacity| {
                let claimed = claimed.get(id).copied().unwrap_or_default();
                Resource::ALL.into_iter().all(|it| claim.get(it) == 0 || claimed.get(it) + more.get(it) <= capacity.get(it))
            });
            let is_open = |id: &&MachineId| constraints::unschedulable_reason(&after.machines[*id]).is_none();
            match &placement.machine {
                Some(id) => prop_assert!(fits(id, ResourceAmounts::default()), "{unit} overfills {id}"),
                None => prop_assert!(!after.machines.keys().filter(is_open).any(|id| fits(id, claim)), "{unit} fits"),
            }
        }
    }

    #[test]
    fn preemption_takes_only_lower_priorities_and_each_unit_once_per_machine(
        cluster in some_cluster(),
        newcomers in prop::collection::vec((1..5u64, 0..4), 1..4),
    ) {
        let mut cluster = settled(cluster);
        for (number, (memory_bytes, priority)) in newcomers.into_iter().enumerate() {
            let claim = ResourceAmounts { cpu_millis: 1, memory_bytes };
            let resources = ResourceOptions { claim, enforced: true, priority, preempt: true };
            cluster.units.insert(unit(&format!("new{number}.service")), launched(UnitOptions { resources, ..UnitOptions::default() }));
        }
        let mut seen = BTreeSet::new();
        for action in crate::forecast(&cluster) {
            let PlacementAction::Preempt { unit, preemption, .. } = action else { continue };
            let [victim, winner] = [&unit, &preemption.by].map(|unit| &cluster.units[unit].options);
            prop_assert!(winner.resources.preempt && winner.resources.priority > victim.resources.priority);
            prop_assert!(victim.resources.enforced && !victim.global, "{unit} is exempt");
            prop_assert!(seen.insert((unit, preemption.machine)), "a unit is preempted twice");
        }
        settled(cluster);
    }

    #[test]
    fn changed_capacities_move_nothing(cluster in some_cluster(), memory_bytes in 0..3u64) {
        let mut cluster = settled(cluster);
        for machine in cluster.machines.values_mut() {
            machine.allocatable = Some(ResourceAmounts { cpu_millis: 1, memory_bytes });
        }
        for action in plan(&cluster) {
            let (PlacementAction::Place { unit, .. } | PlacementAction::Wait { unit, .. }) = &action else { continue };
            prop_assert!(cluster.placements.get(unit).is_none_or(|entry| entry.machine.is_none()), "{action:?}");
        }
    }

    #[test]
    fn adding_a_machine_and_a_unit_moves_nothing(cluster in some_cluster()) {
        let before = settled(cluster);
        let machine_of = |unit: &UnitName| before.placements.get(unit).and_then(|entry| entry.machine.as_ref());
        let mut after = before.clone();
        after.machines.insert(machine("m9"), MachineState { hostname: "m9".into(), ..MachineState::default() });
        after.units.insert(unit("more.service"), launched(UnitOptions::default()));
        for action in plan(&after) {
            if let PlacementAction::Place { unit, .. } = &action {
                let had = machine_of(unit);
                // A group that no machine could run as a whole may unite on the new one.
                let was_apart = group_members(&before.units, unit).into_iter().any(|it| machine_of(it) != had);
                prop_assert!(had.is_none() || was_apart, "{unit} was moved from {had:?}: {action:?}");
            }
        }
    }

    #[test]
    fn incremental_plan_equals_the_full_plan(
        cluster in some_cluster(),
        changes in prop::collection::vec((0..UNITS.len(), some_options(), 0..4usize), 1..12),
    ) {
        let mut cluster = settled(ClusterView { may_declare_dead: true, ..cluster });
        let mut incremental = IncrementalPlanner::new(&cluster);
        for (round, (name, options, change_kind)) in changes.into_iter().enumerate() {
            let changed = unit(UNITS[name]);
            match change_kind {
                0 => drop(cluster.units.remove(&changed)),
                1 => drop(cluster.units.insert(changed.clone(), launched(options))),
                2 => drop(cluster.units.insert(changed.clone(), launched(UnitOptions { resources: options.resources, ..UnitOptions::default() }))),
                _ => drop(cluster.units.insert(changed.clone(), record(DesiredUnitState::Inactive, UnitOptions::default()))),
            }
            let before = cluster.units.clone();
            cluster.expand_units();
            let relinked = cluster.units.iter().filter(|(unit, record)| before[*unit] != **record).map(|(unit, _)| unit);
            let changed: BTreeSet<UnitName> = relinked.cloned().chain([changed]).collect();
            let full_plan = plan(&cluster);
            let followed = incremental.take().and_then(|mut incremental| Some((incremental.plan_changes(&cluster, changed.iter())?, incremental)));
            if let Some((actions, same)) = followed {
                prop_assert_eq!(&actions, &full_plan);
                incremental = Some(same);
            }
            apply(&mut cluster, &full_plan, 500 + round as u64);
            if incremental.is_none() {
                cluster = settled(cluster);
                incremental = IncrementalPlanner::new(&cluster);
            }
        }
    }

    #[test]
    fn absent_machines_keep_their_units_until_declared_dead(cluster in some_cluster()) {
        let cluster = ClusterView { may_declare_dead: false, ..cluster };
        for action in plan(&cluster) {
            let (PlacementAction::Place { unit, .. } | PlacementAction::Wait { unit, .. }) = &action else { continue };
            let had = cluster.placements.get(unit).and_then(|entry| entry.machine.as_ref());
            let single = !cluster.units[unit].options.global;
            prop_assert!(
                !single || had.is_none_or(|id| cluster.machines.contains_key(id)),
                "{action:?} although its machine is only absent"
            );
        }
    }
}
