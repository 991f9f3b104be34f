//! Example-based tests of the planner.

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::MachineState;
use muster_model::options::{UnitOptions, UnitPatterns};
use muster_model::records::unit::{
    DesiredUnitState, PartitionPolicy, PlacementRecord, UnitJobType, UnitRecord,
};

use super::*;
use crate::placement::incremental::IncrementalPlanner;
use crate::placement::planner::constraints;
use crate::placement::records::placement_record;

mod drains;
mod groups;
mod random;
mod resources;

fn unit(name: &str) -> UnitName {
    name.parse().unwrap()
}

fn machine(name: &str) -> MachineId {
    name.parse().unwrap()
}

fn record(desired: DesiredUnitState, options: UnitOptions) -> UnitRecord {
    UnitRecord {
        hash: "ab".into(),
        options,
        desired,
        generation: 1,
        on_partition: PartitionPolicy::Keep,
        stop_seconds: None,
        job_type: UnitJobType::Start,
        service_template: None,
        replicas_override: None,
        update: None,
        history: Vec::new(),
        run_now: None,
        folder: None,
    }
}

fn launched(options: UnitOptions) -> UnitRecord {
    record(DesiredUnitState::Launched, options)
}

fn conflicts(pattern: &str) -> UnitOptions {
    UnitOptions { conflicts: vec![pattern.into()], ..UnitOptions::default() }
}

fn quadlet() -> UnitOptions {
    UnitOptions { quadlet: true, ..UnitOptions::default() }
}

fn with_role(role: &str) -> UnitOptions {
    UnitOptions {
        machine_metadata: BTreeMap::from([("role".into(), vec![role.into()])]),
        ..UnitOptions::default()
    }
}

fn placed(on: &str, generation: u64) -> PlacementRecord {
    PlacementRecord {
        machine: Some(machine(on)),
        generation,
        reason: String::new(),
        since: String::new(),
        unit_generation: 1,
        finished_generation: None,
        cause: None,
        cordoned: Vec::new(),
        is_ordered: false,
        returns_to: None,
        trial: None,
        is_retry: false,
        failures: Default::default(),
        claim: Default::default(),
        preempted: None,
        version: None,
        job: None,
        conditions: None,
    }
}

/// Builds a cluster without units, in which absent machines count as dead.
fn cluster(machines: &[&str]) -> ClusterView {
    let machines = machines
        .iter()
        .map(|name| (machine(name), MachineState { hostname: name.to_string(), ..MachineState::default() }));
    ClusterView { machines: machines.collect(), may_declare_dead: true, ..ClusterView::default() }
}

/// Applies a plan as the engine would.
fn apply(cluster: &mut ClusterView, actions: &[PlacementAction], index: u64) {
    for action in actions {
        match placement_record(action.clone(), cluster, index, "") {
            (unit, Some(record)) => cluster.placements.insert(unit, record),
            (unit, None) => cluster.placements.remove(&unit),
        };
    }
}

fn planned_placements(actions: &[PlacementAction]) -> Vec<(&str, &str)> {
    let mut pairs = Vec::new();
    for action in actions {
        if let PlacementAction::Place { unit, machine, .. } = action {
            pairs.push((unit.as_str(), machine.as_str()));
        }
    }
    pairs
}

fn pending_reasons(actions: &[PlacementAction]) -> Vec<String> {
    let text = |action: &PlacementAction| match action {
        PlacementAction::Wait { unit, reason, .. } => Some(format!("{unit}: {reason}")),
        _ => None,
    };
    actions.iter().filter_map(text).collect()
}

#[test]
fn units_go_to_the_least_loaded_machine_and_ties_to_the_smallest_id() {
    let mut cluster = cluster(&["m1", "m2", "m3"]);
    cluster.units.insert(unit("old.service"), launched(UnitOptions::default()));
    cluster.placements.insert(unit("old.service"), placed("m1", 5));
    for name in ["a.service", "b.service", "c.service"] {
        cluster.units.insert(unit(name), launched(UnitOptions::default()));
    }
    assert_eq!(
        planned_placements(&plan(&cluster)),
        [("a.service", "m2"), ("b.service", "m3"), ("c.service", "m1")]
    );
}

#[test]
fn conflicting_instances_spread_and_the_surplus_is_pending() {
    let mut cluster = cluster(&["m1", "m2", "m3"]);
    for n in 1..=4 {
        cluster.units.insert(unit(&format!("web@{n}.service")), launched(conflicts("web@*.service")));
    }
    let actions = plan(&cluster);
    assert_eq!(
        planned_placements(&actions),
        [("web@1.service", "m1"), ("web@2.service", "m2"), ("web@3.service", "m3")]
    );
    assert_eq!(
        pending_reasons(&actions),
        ["web@4.service: m1 conflicts with web@1.service; m2 conflicts with web@2.service; \
          m3 conflicts with web@3.service"]
    );
    apply(&mut cluster, &actions, 10);
    assert_eq!(plan(&cluster), []);
}

#[test]
fn units_of_a_dead_machine_move_or_become_pending() {
    let mut cluster = cluster(&["m1", "m2"]);
    for (n, on) in [(1, "m1"), (2, "m2"), (3, "m3")] {
        let name = unit(&format!("web@{n}.service"));
        cluster.units.insert(name.clone(), launched(conflicts("web@*.service")));
        cluster.placements.insert(name, placed(on, n));
    }
    cluster.units.insert(unit("free.service"), launched(UnitOptions::default()));
    cluster.placements.insert(unit("free.service"), placed("m3", 4));
    let actions = plan(&cluster);
    assert_eq!(planned_placements(&actions), [("free.service", "m1")]);
    assert_eq!(
        pending_reasons(&actions),
        [
            "web@3.service: m1 conflicts with web@1.service; m2 conflicts with web@2.service (machine m3 is unreachable)"
        ]
    );
    apply(&mut cluster, &actions, 10);
    assert_eq!(plan(&cluster), []);

    // Another machine disappears, and the reason no longer names it.
    let mut fewer = cluster.clone();
    fewer.machines.remove(&machine("m1"));
    let actions = plan(&fewer);
    assert!(
        pending_reasons(&actions).contains(&"web@3.service: m2 conflicts with web@2.service".to_string()),
        "{actions:?}"
    );

    // The machine returns and gets its unit back; nothing else moves.
    cluster.machines.insert(machine("m3"), MachineState { hostname: "m3".into(), ..MachineState::default() });
    assert_eq!(planned_placements(&plan(&cluster)), [("web@3.service", "m3")]);
    assert_eq!(plan(&cluster).len(), 1);
}

#[test]
fn no_failover_until_machines_may_be_declared_dead() {
    let mut cluster = cluster(&["m1"]);
    cluster.may_declare_dead = false;
    cluster.units.insert(unit("a.service"), launched(UnitOptions::default()));
    cluster.placements.insert(unit("a.service"), placed("m2", 1));
    assert_eq!(plan(&cluster), []);
    cluster.may_declare_dead = true;
    assert_eq!(planned_placements(&plan(&cluster)), [("a.service", "m1")]);
}

#[test]
fn unwanted_units_lose_their_placement_but_unreadable_ones_keep_it() {
    let mut cluster = cluster(&["m1"]);
    cluster.units.insert(unit("idle.service"), record(DesiredUnitState::Inactive, UnitOptions::default()));
    for name in ["idle.service", "destroyed.service", "broken.service"] {
        cluster.placements.insert(unit(name), placed("m1", 1));
    }
    cluster.unreadable_units.insert(unit("broken.service"));
    assert_eq!(
        plan(&cluster),
        [
            PlacementAction::Forget { unit: unit("destroyed.service") },
            PlacementAction::Forget { unit: unit("idle.service") }
        ]
    );
}

#[test]
fn unit_moves_off_an_ineligible_machine() {
    let mut cluster = cluster(&["m1", "m2"]);
    let m2 = cluster.machines.get_mut(&machine("m2")).unwrap();
    m2.metadata.insert("role".into(), "db".into());
    cluster.units.insert(unit("a.service"), launched(with_role("db")));
    cluster.placements.insert(unit("a.service"), placed("m1", 1));
    let actions = plan(&cluster);
    assert_eq!(planned_placements(&actions), [("a.service", "m2")]);
    assert!(
        matches!(&actions[0], PlacementAction::Place { reason, .. } if reason.starts_with("m1 lacks role=db;"))
    );
}

#[test]
fn units_of_a_leaving_machine_move_to_eligible_machines() {
    let mut cluster = cluster(&["m1", "m2"]);
    cluster.machines.get_mut(&machine("m1")).unwrap().leaving = true;
    cluster.units.insert(unit("a.service"), launched(UnitOptions::default()));
    cluster.placements.insert(unit("a.service"), placed("m1", 1));
    cluster.units.insert(unit("b.service"), launched(with_role("db")));
    cluster.machines.get_mut(&machine("m1")).unwrap().metadata.insert("role".into(), "db".into());
    cluster.placements.insert(unit("b.service"), placed("m1", 2));
    let actions = plan(&cluster);
    assert_eq!(planned_placements(&actions), [("a.service", "m2")]);
    assert_eq!(pending_reasons(&actions), ["b.service: m1 is leaving the cluster; m2 lacks role=db"]);
}

#[test]
fn a_cordoned_machine_keeps_its_units_and_gets_no_new_ones() {
    let mut cluster = cluster(&["m1"]);
    cluster.machines.get_mut(&machine("m1")).unwrap().cordon = true;
    cluster.units.insert(unit("a.service"), launched(UnitOptions::default()));
    cluster.placements.insert(unit("a.service"), placed("m1", 1));
    cluster.units.insert(unit("b.service"), launched(UnitOptions::default()));
    assert_eq!(pending_reasons(&plan(&cluster)), ["b.service: m1 is cordoned"]);
    assert_eq!(plan(&cluster).len(), 1);
}

#[test]
fn colocated_units_are_placed_in_one_round() {
    let mut cluster = cluster(&["m1", "m2"]);
    let with = UnitOptions { machine_of: vec![unit("z.service")], ..UnitOptions::default() };
    cluster.units.insert(unit("a.service"), launched(with));
    assert_eq!(pending_reasons(&plan(&cluster)), ["a.service: z.service is not placed on any machine"]);
    cluster.units.insert(unit("z.service"), launched(UnitOptions::default()));
    let actions = plan(&cluster);
    assert_eq!(planned_placements(&actions), [("z.service", "m1"), ("a.service", "m1")]);
    let PlacementAction::Place { reason, .. } = &actions[1] else { panic!("{actions:?}") };
    assert_eq!(reason, "beside z.service");
}

#[test]
fn running_unit_is_placed_where_it_runs_regardless_of_load() {
    let mut cluster = cluster(&["m1", "m2"]);
    cluster.units.insert(unit("b.service"), launched(UnitOptions::default()));
    cluster.placements.insert(unit("b.service"), placed("m2", 1));
    cluster.units.insert(unit("a.service"), launched(UnitOptions::default()));
    cluster.running.insert(unit("a.service"), BTreeSet::from([machine("m2")]));
    assert_eq!(planned_placements(&plan(&cluster)), [("a.service", "m2")]);
}

#[test]
fn global_units_count_as_load_but_get_no_placement() {
    let mut cluster = cluster(&["m1", "m2"]);
    let m1 = cluster.machines.get_mut(&machine("m1")).unwrap();
    m1.metadata.insert("role".into(), "db".into());
    let global = UnitOptions { global: true, ..with_role("db") };
    cluster.units.insert(unit("everywhere.service"), launched(global.clone()));
    cluster.units.insert(unit("a.service"), launched(UnitOptions::default()));
    assert_eq!(planned_placements(&plan(&cluster)), [("a.service", "m2")]);
    cluster.machines.remove(&machine("m1"));
    assert_eq!(pending_reasons(&plan(&cluster)), ["everywhere.service: no machine has role=db"]);
}

#[test]
fn a_replaced_unit_moves_to_another_machine() {
    let mut cluster = cluster(&["m1", "m2"]);
    let replaces = UnitOptions { replaces: vec!["old*.service".into()], ..UnitOptions::default() };
    let on_m1 =
        |options: UnitOptions| UnitOptions { machine_metadata: with_role("x").machine_metadata, ..options };
    cluster.machines.get_mut(&machine("m1")).unwrap().metadata.insert("role".into(), "x".into());
    cluster.units.insert(unit("old.service"), launched(UnitOptions::default()));
    cluster.placements.insert(unit("old.service"), placed("m1", 1));
    cluster.units.insert(unit("new.service"), launched(on_m1(replaces)));
    let actions = plan(&cluster);
    assert_eq!(planned_placements(&actions), [("new.service", "m1")]);
    apply(&mut cluster, &actions, 10);
    let actions = plan(&cluster);
    assert_eq!(planned_placements(&actions), [("old.service", "m2")]);
    apply(&mut cluster, &actions, 11);
    assert_eq!(plan(&cluster), []);
}

fn with_affinity(lines: &[(&str, &str)]) -> UnitOptions {
    let mut options = UnitOptions::default();
    lines.iter().for_each(|(option, value)| options.affinity.set_option(option, value).unwrap());
    options
}

/// Machines in racks: m1 and m2 in the first, m3 in the second, m4 in none.
fn racks() -> ClusterView {
    let mut cluster = cluster(&["m1", "m2", "m3", "m4"]);
    for (name, rack) in [("m1", "a"), ("m2", "a"), ("m3", "b")] {
        cluster.machines.get_mut(&machine(name)).unwrap().metadata.insert("rack".into(), rack.into());
    }
    cluster
}

fn instances(cluster: &mut ClusterView, count: usize, options: &UnitOptions) {
    for number in 1..=count {
        cluster.units.insert(unit(&format!("web@{number}.service")), launched(options.clone()));
    }
}

#[test]
fn instances_are_spread_over_the_values_of_a_key_and_then_over_machines() {
    let mut cluster = racks();
    cluster.units.insert(unit("other.service"), launched(UnitOptions::default()));
    cluster.placements.insert(unit("other.service"), placed("m3", 1));
    instances(&mut cluster, 6, &with_affinity(&[("Spread", "rack")]));
    let actions = plan(&cluster);
    let on: Vec<&str> = planned_placements(&actions).into_iter().map(|(_, machine)| machine).collect();
    assert_eq!(on, ["m1", "m4", "m3", "m2", "m4", "m3"]);
    let PlacementAction::Place { reason, .. } = &actions[3] else { panic!("{actions:?}") };
    assert_eq!(reason, "1 other instance(s) in rack=a, least loaded (0)");
    apply(&mut cluster, &actions, 10);
    assert_eq!(plan(&cluster), []);
}

#[test]
fn preferred_machine_counts_as_less_loaded() {
    let mut cluster = racks();
    instances(&mut cluster, 4, &with_affinity(&[("Prefer", "rack=b:2"), ("Avoid", "rack=a:1")]));
    let on: Vec<_> =
        planned_placements(&plan(&cluster)).into_iter().map(|(_, machine)| machine.to_string()).collect();
    assert_eq!(on, ["m3", "m3", "m3", "m4"]);
    // Hard constraints take precedence over preferences.
    cluster.machines.get_mut(&machine("m3")).unwrap().cordon = true;
    assert_eq!(planned_placements(&plan(&cluster))[0].1, "m4");
}

#[test]
fn max_per_machine_is_enforced() {
    let mut cluster = cluster(&["m1", "m2"]);
    instances(&mut cluster, 5, &with_affinity(&[("MaxPerMachine", "2")]));
    let actions = plan(&cluster);
    assert_eq!(planned_placements(&actions).len(), 4);
    assert_eq!(pending_reasons(&actions), ["web@5.service: m1, m2 have 2 instances already"]);
    apply(&mut cluster, &actions, 10);
    assert_eq!(plan(&cluster), []);
    // After the limit is lowered, the newest placements are evicted.
    instances(&mut cluster, 5, &with_affinity(&[("MaxPerMachine", "1")]));
    assert_eq!(pending_reasons(&plan(&cluster)).len(), 3);
}

#[test]
fn a_template_is_never_placed() {
    let mut cluster = cluster(&["m1"]);
    cluster.units.insert(unit("web@.service"), launched(UnitOptions::default()));
    assert_eq!(plan(&cluster), []);
}

#[test]
fn new_request_updates_a_pending_placement() {
    let mut cluster = cluster(&[]);
    cluster.units.insert(unit("a.service"), launched(UnitOptions::default()));
    let actions = plan(&cluster);
    apply(&mut cluster, &actions, 1);
    assert_eq!(plan(&cluster), []);
    cluster.units.get_mut(&unit("a.service")).unwrap().generation = 2;
    assert_eq!(pending_reasons(&plan(&cluster)), ["a.service: no machine is present"]);
}

#[test]
fn finished_unit_is_not_placed_again_until_a_new_request() {
    let mut cluster = cluster(&["m1", "m2"]);
    cluster.units.insert(unit("job.service"), launched(UnitOptions::default()));
    cluster.placements.insert(unit("job.service"), placed("m1", 5));
    cluster.finished.insert(unit("job.service"), (machine("m1"), 1));
    let actions = plan(&cluster);
    assert_eq!(actions, [PlacementAction::Finish { unit: unit("job.service") }]);
    apply(&mut cluster, &actions, 6);
    assert_eq!(plan(&cluster), []);
    // Its machine dies.
    cluster.machines.remove(&machine("m1"));
    cluster.finished.clear();
    assert_eq!(plan(&cluster), []);
    cluster.units.get_mut(&unit("job.service")).unwrap().generation = 2;
    assert_eq!(planned_placements(&plan(&cluster)), [("job.service", "m2")]);
}

#[test]
fn a_finished_job_moves_with_its_timer_and_stays_finished() {
    let events: [fn(&mut ClusterView); 3] = [
        |cluster| drop(cluster.machines.remove(&machine("m1"))),
        |cluster| cluster.machines.get_mut(&machine("m1")).unwrap().drained = true,
        |cluster| cluster.machines.get_mut(&machine("m1")).unwrap().will_reboot = true,
    ];
    for (leader, follower) in [("cron.timer", "job.service"), ("job.service", "cron.timer")] {
        for event in events {
            let mut cluster = cluster(&["m1", "m2"]);
            for (name, machine_of) in [(leader, vec![]), (follower, vec![unit(leader)])] {
                cluster
                    .units
                    .insert(unit(name), launched(UnitOptions { machine_of, ..UnitOptions::default() }));
                cluster.placements.insert(unit(name), placed("m1", 5));
            }
            cluster.finished.insert(unit("job.service"), (machine("m1"), 1));
            event(&mut cluster);
            let actions = plan(&cluster);
            assert_eq!(
                (planned_placements(&actions), actions.len()),
                (vec![(leader, "m2"), (follower, "m2")], 2)
            );
            for action in actions {
                let (unit, record) = crate::placement::records::placement_record(action, &cluster, 6, "");
                cluster.placements.insert(unit, record.unwrap());
            }
            assert!(cluster.is_finished(&unit("job.service")));
            // Without another machine, only the timer is pending.
            cluster.machines.clear();
            assert_eq!(
                pending_reasons(&plan(&cluster)),
                ["cron.timer: no machine is present (machine m2 is unreachable)"]
            );
        }
    }
}

#[test]
fn a_unit_avoids_a_machine_that_has_refused_it() {
    let mut cluster = cluster(&["m1", "m2"]);
    let failures = FailureHistory::default().with_failure_on(1, &machine("m1"));
    for name in ["a.service", "b.service"] {
        cluster.units.insert(unit(name), launched(UnitOptions::default()));
        cluster
            .placements
            .insert(unit(name), PlacementRecord { failures: failures.clone(), ..placed("m2", 5) });
        cluster.running.insert(unit(name), [machine("m2")].into());
    }
    assert_eq!(crate::balance::next_move(&cluster), None);
    cluster.machines.remove(&machine("m2"));
    cluster.machines.insert(machine("m3"), MachineState::default());
    assert_eq!(planned_placements(&plan(&cluster)), [("a.service", "m3"), ("b.service", "m3")]);
}

#[test]
fn placements_state_their_cause_and_the_cordons_that_they_wait_for() {
    let cause_after = |change: fn(&mut MachineState)| {
        let mut cluster = ClusterView { may_declare_dead: true, ..ClusterView::default() };
        cluster.machines = ["m1", "m2"].map(|name| (name.parse().unwrap(), MachineState::default())).into();
        let record = r#"{"hash":"a","options":{},"desired":"launched","generation":1}"#;
        cluster.units.insert("a.service".parse().unwrap(), serde_json::from_str(record).unwrap());
        cluster.placements.insert("a.service".parse().unwrap(), placed("m1", 1));
        change(cluster.machines.values_mut().next().unwrap());
        let [PlacementAction::Place { cause, .. }] = plan(&cluster)[..] else { panic!("no move") };
        cluster.machines.pop_first();
        cluster.machines.values_mut().for_each(|machine| machine.cordon = true);
        let [PlacementAction::Wait { cause: lost, cordoned, .. }] = &plan(&cluster)[..] else {
            panic!("no wait")
        };
        assert_eq!((*lost, &cordoned[..]), (PlacementCause::MachineLost, &["m2".parse().unwrap()][..]));
        cause
    };
    assert_eq!(cause_after(|machine| machine.drained = true), PlacementCause::Drain);
    assert_eq!(cause_after(|machine| machine.will_reboot = true), PlacementCause::Reboot);
    assert_eq!(cause_after(|machine| machine.leaving = true), PlacementCause::MachineChanged);
}
