//! Property tests of the planner with random clusters.

use proptest::prelude::*;
use proptest::test_runner::FileFailurePersistence;

use super::*;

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
    fn some_options()(kind in 0..10, other in 0..UNITS.len(), role in 0..2usize) -> UnitOptions {
        let role = ["x", "y"][role];
        match kind {
            0 => conflicts("web@*.service"),
            1 => conflicts(UNITS[other]),
            2 => with_role(role),
            3 => UnitOptions { machine_of: vec![unit(UNITS[other])], ..UnitOptions::default() },
            4 => UnitOptions { global: true, ..with_role(role) },
            5 => UnitOptions { machine_id: Some(MACHINES[other % MACHINES.len()].into()), ..UnitOptions::default() },
            6 => with_affinity(&[("MaxPerMachine", "1"), ("Spread", "role")]),
            7 => with_affinity(&[("Prefer", "role=x:2"), ("Avoid", "role=y")]),
            _ => UnitOptions::default(),
        }
    }
}

prop_compose! {
    fn some_cluster()(
        units in prop::collection::btree_map(0..UNITS.len(), (some_options(), 0..3usize), 0..UNITS.len()),
        present in prop::collection::btree_map(0..MACHINES.len(), (any::<bool>(), any::<bool>()), 0..=MACHINES.len()),
        schedule in prop::collection::btree_map(0..UNITS.len(), (0..=MACHINES.len(), 1..5u64), 0..UNITS.len()),
        may_declare_dead in any::<bool>(),
    ) -> ClusterState {
        let mut all = cluster(&[]);
        all.may_declare_dead = may_declare_dead;
        for (n, (options, desired)) in units {
            let desired = [DesiredUnitState::Inactive, DesiredUnitState::Loaded, DesiredUnitState::Launched][desired];
            all.units.insert(unit(UNITS[n]), record(desired, options));
        }
        for (n, (role, cordon)) in present {
            let metadata = BTreeMap::from([("role".into(), if role { "x" } else { "y" }.into())]);
            let hostname = MACHINES[n].to_string();
            let (leaving, drained) = (!role && cordon, role && cordon);
            let rest = MachineState::default();
            let on = MachineState { hostname, metadata, cordon, leaving, drained, ..rest };
            all.machines.insert(machine(MACHINES[n]), on);
        }
        for (n, (on, generation)) in schedule {
            let mut entry = placed("m1", generation);
            entry.machine = MACHINES.get(on).map(|name| machine(name));
            all.placements.insert(unit(UNITS[n]), entry);
        }
        all
    }
}

/// Plans and applies until there is nothing left to do.
fn settled(mut cluster: ClusterState) -> ClusterState {
    for round in 0..20 {
        let actions = plan(&cluster);
        if actions.is_empty() {
            return cluster;
        }
        apply(&mut cluster, &actions, 100 + round);
    }
    panic!("the plan does not converge: {:?}", plan(&cluster));
}

fn units_placed_on<'a>(cluster: &'a ClusterState, id: &MachineId) -> Vec<&'a UnitName> {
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
    fn adding_a_machine_and_a_unit_moves_nothing(cluster in some_cluster()) {
        let before = settled(cluster);
        // Adding a machine and a unit moves no placed unit.
        let mut after = before.clone();
        after.machines.insert(machine("m9"), MachineState { hostname: "m9".into(), ..MachineState::default() });
        after.units.insert(unit("more.service"), launched(UnitOptions::default()));
        for action in plan(&after) {
            if let PlacementAction::Place { unit, .. } = &action {
                let had = before.placements.get(unit).and_then(|entry| entry.machine.as_ref());
                prop_assert!(had.is_none(), "{unit} was moved from {had:?}: {action:?}");
            }
        }
    }

    #[test]
    fn incremental_plan_equals_the_full_plan(
        cluster in some_cluster(),
        changes in prop::collection::vec((0..UNITS.len(), some_options(), 0..4usize), 1..12),
    ) {
        let mut cluster = settled(ClusterState { may_declare_dead: true, ..cluster });
        let mut incremental = IncrementalPlanner::new(&cluster);
        for (round, (name, options, change_kind)) in changes.into_iter().enumerate() {
            let changed = unit(UNITS[name]);
            match change_kind {
                0 => drop(cluster.units.remove(&changed)),
                1 => drop(cluster.units.insert(changed.clone(), launched(options))),
                2 => drop(cluster.units.insert(changed.clone(), launched(UnitOptions::default()))),
                _ => drop(cluster.units.insert(changed.clone(), record(DesiredUnitState::Inactive, UnitOptions::default()))),
            }
            let full_plan = plan(&cluster);
            let followed = incremental.take().and_then(|mut incremental| Some((incremental.plan_changes(&cluster, [&changed].into_iter())?, incremental)));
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
        let cluster = ClusterState { may_declare_dead: false, ..cluster };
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
