//! Example-based tests of claims, priorities and preemption.

use muster_cluster::{CopyStatus, Health};
use muster_model::RecordTime;
use muster_model::options::resources::ResourceAmounts;

use super::*;
use crate::assignments::plan_assignments;
use crate::disruption::admission;
use crate::{balance, forecast};

/// Builds machines m1, m2, … with the given GiB of allocatable memory. 0 stands for an agent that announces nothing.
fn machines(sizes: &[u64]) -> ClusterView {
    let mut all = ClusterView { budgets: Some(BTreeMap::new()), ..cluster(&[]) };
    for (number, size) in (1..).zip(sizes) {
        let hostname = format!("m{number}");
        let allocatable =
            (*size > 0).then_some(ResourceAmounts { cpu_millis: 4000, memory_bytes: size << 30 });
        all.machines
            .insert(machine(&hostname), MachineState { hostname, allocatable, ..MachineState::default() });
    }
    all
}

fn service(name: &str) -> UnitName {
    unit(&format!("{name}.service"))
}

/// Submits or replaces a unit. `lines` follow `[X-Muster]`, separated by blanks.
fn submit(cluster: &mut ClusterView, name: &str, lines: &str) {
    let text = format!("[X-Muster]\n{}", lines.replace(' ', "\n"));
    let options = UnitOptions::parse(&service(name), &text).unwrap();
    cluster.units.insert(service(name), UnitRecord { hash: text, ..launched(options) });
}

/// Writes placements until the plan is empty, and then the assignments. Machines do not react.
fn schedule(cluster: &mut ClusterView) {
    *cluster = random::settled(cluster.clone());
    for change in plan_assignments(cluster, &Default::default()).to_write {
        let units = cluster.assignments.entry(change.machine).or_default();
        match change.record {
            Some(record) => units.insert(change.unit, Some(record)),
            None => units.remove(&change.unit),
        };
    }
}

/// Lets every machine carry out its assignments.
fn run_agents(cluster: &mut ClusterView) {
    cluster.running.clear();
    for (id, units) in &cluster.assignments {
        for (unit, assigned) in units {
            if assigned
                .as_ref()
                .is_some_and(|it| it.desired == DesiredUnitState::Launched && it.moved_to.is_none())
            {
                cluster.running.entry(unit.clone()).or_default().insert(id.clone());
            }
        }
    }
    cluster.reported_by = cluster.running.clone();
    let serving = CopyStatus { health: Health::Serving { pid: None }, ..CopyStatus::UNKNOWN };
    let copies = |machines: &BTreeSet<MachineId>| machines.iter().map(|id| (id.clone(), serving)).collect();
    cluster.copies =
        cluster.running.iter().map(|(unit, machines)| (unit.clone(), copies(machines))).collect();
}

fn start(cluster: &mut ClusterView, name: &str, lines: &str) {
    submit(cluster, name, lines);
    schedule(cluster);
    run_agents(cluster);
}

/// Returns the unit's machine, or the reason why it has none.
fn location(cluster: &ClusterView, name: &str) -> String {
    let placement = &cluster.placements[&service(name)];
    placement.machine.as_ref().map_or(placement.reason.clone(), ToString::to_string)
}

fn assigned(cluster: &ClusterView, id: &str, name: &str) -> Option<DesiredUnitState> {
    Some(cluster.assignments[&machine(id)].get(&service(name))?.as_ref()?.desired)
}

fn limit_unavailable(cluster: &mut ClusterView, pattern: &str, count: usize) {
    let budget = format!(r#"{{"units":["{pattern}"],"max_unavailable":{count}}}"#);
    cluster.budgets = Some([("b".into(), serde_json::from_str(&budget).unwrap())].into());
}

#[test]
fn a_unit_goes_where_it_fits_or_is_refused_with_the_numbers() {
    let mut all = machines(&[2, 8]);
    start(&mut all, "a", "Memory=5G");
    start(&mut all, "b", "Memory=4G");
    start(&mut all, "c", "CPU=4.5");
    assert_eq!(location(&all, "a"), "m2");
    assert_eq!(location(&all, "b"), "needs Memory=4G, but m1, m2 have at most 3G of 8G free");
    assert_eq!(location(&all, "c"), "needs CPU=4.5, but m1, m2 have at most 4 of 4 free");
    all.units.remove(&service("a"));
    schedule(&mut all);
    assert_eq!(location(&all, "b"), "m2");
}

#[test]
fn global_units_take_room_but_are_never_refused() {
    let mut all = machines(&[2, 8]);
    start(&mut all, "log", "Memory=3G [X-Fleet] Global=true");
    assert_eq!(all.running[&service("log")].len(), 2);
    start(&mut all, "a", "Memory=6G");
    assert_eq!(location(&all, "a"), "needs Memory=6G, but m1, m2 have at most 5G of 8G free");
}

#[test]
fn a_machine_of_unknown_capacity_comes_last_and_refuses_nothing() {
    let mut all = machines(&[0, 4]);
    for (name, expected) in [("a", "m2"), ("b", "m2"), ("c", "m1"), ("d", "m1"), ("e", "m1")] {
        start(&mut all, name, "Memory=2G");
        assert_eq!(location(&all, name), expected, "{name}");
    }
}

#[test]
fn a_file_without_resource_options_is_ranked_but_never_refused_or_preempted() {
    let mut all = machines(&[2, 4]);
    for (name, expected) in [("a", "m2"), ("b", "m1")] {
        start(&mut all, name, "[Service] MemoryMax=3G");
        assert_eq!(location(&all, name), expected, "{name}");
    }
    start(&mut all, "c", "Memory=2G Priority=9 Preempt=yes");
    assert!(location(&all, "c").ends_with("cannot preempt: units below Priority=9 would not free enough"));
}

#[test]
fn a_placed_unit_stays_when_its_machine_shrinks() {
    let mut all = machines(&[8, 8]);
    start(&mut all, "a", "Memory=6G");
    all.machines.extend(machines(&[2]).machines);
    submit(&mut all, "a", "Memory=6G Priority=1");
    assert_eq!(plan(&all), []);
    // Even a unit that has lost its placement returns to the machine on which it still runs.
    all.machines.remove(&machine("m2"));
    for drained in [true, false] {
        all.machines.get_mut(&machine("m1")).unwrap().drained = drained;
        schedule(&mut all);
        assert_eq!(location(&all, "a") == "m1", !drained);
    }
}

#[test]
fn a_grown_claim_must_fit_before_the_new_file_runs() {
    let mut all = machines(&[4]);
    start(&mut all, "a", "Memory=1G");
    let generation = all.placements[&service("a")].generation;
    start(&mut all, "a", "Memory=3G");
    assert_eq!((location(&all, "a"), all.placements[&service("a")].generation), ("m1".into(), generation));
    submit(&mut all, "a", "Memory=5G");
    assert_eq!(plan_assignments(&all, &Default::default()).to_write, [], "the claim has not been admitted");
    let assignments = all.assignments.clone();
    start(&mut all, "b", "Memory=2G");
    assert!(
        location(&all, "a").ends_with("(its larger claim does not fit on m1)"),
        "{}",
        location(&all, "a")
    );
    assert_eq!(location(&all, "b"), "needs Memory=2G, but m1 has only 1G of 4G free");
    assert_eq!(all.assignments, assignments, "the old copy keeps running");
}

#[test]
fn drains_and_rebalancing_respect_capacity() {
    let mut all = machines(&[8]);
    ["a", "b", "c", "d"].into_iter().for_each(|name| start(&mut all, name, "Memory=2G"));
    all.machines = machines(&[8, 3, 0]).machines;
    assert_eq!(planned_placements(&balance::plan_all_moves(&all)), [("a.service", "m2")]);
    all.machines.remove(&machine("m3"));
    all.machines.get_mut(&machine("m1")).unwrap().drained = true;
    assert_eq!(planned_placements(&plan(&all)), [("a.service", "m2")]);
}

#[test]
fn higher_priority_is_placed_first_but_preempts_only_on_request() {
    let mut all = machines(&[4]);
    submit(&mut all, "a", "Memory=3G");
    start(&mut all, "b", "Memory=3G Priority=1");
    start(&mut all, "c", "Memory=3G Priority=2");
    start(&mut all, "d", "Memory=3G Priority=1 Preempt=yes");
    assert_eq!(all.running.keys().collect::<Vec<_>>(), [&service("b")]);
}

#[test]
fn the_victim_stops_before_the_preempting_unit_starts() {
    let mut all = machines(&[4]);
    start(&mut all, "batch", "Memory=3G");
    submit(&mut all, "db", "Memory=2G Priority=1 Preempt=yes");
    assert_eq!(planned_placements(&forecast(&all)), [("db.service", "m1")]);
    schedule(&mut all);
    assert_eq!(
        location(&all, "batch"),
        "needs Memory=3G, but m1 has only 2G of 4G free (preempted on m1 by db.service)"
    );
    assert_eq!(
        (assigned(&all, "m1", "batch"), assigned(&all, "m1", "db")),
        (Some(DesiredUnitState::Inactive), None)
    );
    // A new machine for the victim does not call off the stop.
    all.machines = machines(&[4, 4]).machines;
    schedule(&mut all);
    assert_eq!(
        (location(&all, "batch"), assigned(&all, "m1", "batch")),
        ("m2".into(), Some(DesiredUnitState::Inactive))
    );
    assert!(IncrementalPlanner::new(&all).is_none(), "the victim's report must lead to a full plan");
    run_agents(&mut all);
    schedule(&mut all);
    assert_eq!(assigned(&all, "m1", "db"), Some(DesiredUnitState::Launched));
}

#[test]
fn the_least_important_units_give_way_and_no_more_than_needed() {
    let mut all = machines(&[4, 4]);
    start(&mut all, "cache", "Memory=4G Priority=5 [X-Fleet] MachineID=m1");
    start(&mut all, "small", "Memory=1G Priority=1 [X-Fleet] MachineID=m2");
    start(&mut all, "large", "Memory=3G Priority=2 [X-Fleet] MachineID=m2");
    start(&mut all, "db", "Memory=3G Priority=9 Preempt=yes");
    assert_eq!(["cache", "small", "db"].map(|name| location(&all, name)), ["m1", "m2", "m2"]);
    assert!(location(&all, "large").ends_with("(preempted on m2 by db.service)"));
}

#[test]
fn preemption_stays_within_the_budgets() {
    let mut all = machines(&[4, 4, 4]);
    start(&mut all, "web1", "Memory=4G");
    start(&mut all, "web2", "Memory=4G");
    start(&mut all, "mail", "Memory=4G Priority=1");
    limit_unavailable(&mut all, "web*", 1);
    ["db1", "db2", "db3"]
        .into_iter()
        .for_each(|name| submit(&mut all, name, "Memory=4G Priority=9 Preempt=yes"));
    let (budgets, now) = (all.budgets.clone().unwrap(), RecordTime::new(jiff::Timestamp::UNIX_EPOCH));
    let (runs, ages) = Default::default();
    let updates = admission::update_budget_slots(
        (&all, &Default::default()),
        &budgets,
        None,
        plan(&all),
        &runs,
        &ages,
        now,
    );
    assert_eq!(updates.budgets["b"].reserved_slots[0].unit_or_machine, "web1.service");
    schedule(&mut all);
    assert_eq!(["db1", "web2", "db2"].map(|name| location(&all, name)), ["m1", "m2", "m3"]);
    assert!(
        location(&all, "db3").ends_with("cannot preempt: blocked by budget b"),
        "{}",
        location(&all, "db3")
    );
    all.budgets = None;
    schedule(&mut all);
    assert!(location(&all, "db3").ends_with("cannot preempt: the disruption budgets cannot be read"));
}

#[test]
fn an_update_that_raises_the_priority_preempts_no_old_replica() {
    let mut all = machines(&[4]);
    start(&mut all, "web@1", "Memory=3G");
    submit(&mut all, "web@2", "Memory=3G Priority=1 Preempt=yes");
    for record in all.units.values_mut() {
        record.update = Some(Box::default());
    }
    schedule(&mut all);
    assert_eq!(location(&all, "web@1"), "m1");
    // The failed search of web@2 says nothing about another unit with the same options.
    submit(&mut all, "worker", "Memory=3G Priority=1 Preempt=yes");
    assert!(plan(&all).iter().any(PlacementAction::is_preemption));
}

#[test]
fn a_grown_claim_of_a_job_is_checked_after_the_run() {
    let submit_job = |all: &mut ClusterView, lines: &str| {
        submit(all, "a", lines);
        all.units.get_mut(&service("a")).unwrap().options.job.schedule = vec!["hourly".into()];
    };
    let mut all = machines(&[4]);
    submit_job(&mut all, "Memory=1G");
    schedule(&mut all);
    let job = r#"{"current":{"number":1,"machine":"m1","hostname":"m1","started":"2026-01-31T12:00:00Z",
        "generation":100,"request":1,"hash":"h"}}"#;
    all.placements.get_mut(&service("a")).unwrap().job = Some(serde_json::from_str(job).unwrap());
    submit_job(&mut all, "Memory=5G");
    assert_eq!(plan(&all), []);
    all.placements.get_mut(&service("a")).unwrap().job = None;
    assert_eq!(plan_assignments(&all, &Default::default()).to_write, [], "the claim has not been admitted");
    schedule(&mut all);
    assert!(location(&all, "a").ends_with("(its larger claim does not fit on m1)"));
}

#[test]
fn a_quadlet_unit_goes_only_to_machines_with_podman() {
    let mut all = machines(&[4, 4]);
    for (name, global) in [("a", false), ("b", true)] {
        all.units.insert(service(name), launched(UnitOptions { global, ..quadlet() }));
    }
    schedule(&mut all);
    assert_eq!(["a", "b"].map(|name| location(&all, name)), ["no machine has podman with Quadlet"; 2]);
    all.machines.get_mut(&machine("m2")).unwrap().has_quadlet = true;
    schedule(&mut all);
    assert_eq!(
        all.assignments.iter().map(|(id, units)| (id.as_str(), units.len())).collect::<Vec<_>>(),
        [("m2", 2)]
    );
}

#[test]
fn units_that_check_one_port_share_a_machine_only_to_start_at_all() {
    let (mut all, lines) = (machines(&[0, 0]), "Heartbeat=yes Port=8500 HealthCheck=http://localhost:8500/");
    start(&mut all, "a", lines);
    ["x", "y"].into_iter().for_each(|name| start(&mut all, name, "[X-Fleet] MachineID=m2"));
    start(&mut all, "b", lines);
    assert_eq!(["a", "b"].map(|name| location(&all, name)), ["m1", "m2"]);

    let mut drained = all.clone();
    drained.machines.get_mut(&machine("m1")).unwrap().drained = true;
    schedule(&mut drained);
    assert!(location(&drained, "a").contains("port 8500 for b.service"), "{}", location(&drained, "a"));

    start(&mut all, "c", lines);
    all.machines.get_mut(&machine("m1")).unwrap().drained = true;
    schedule(&mut all);
    assert_eq!(["a", "c"].map(|name| location(&all, name)), ["m2", "m2"], "they have shared the port before");
}

#[test]
fn a_lost_replica_joins_a_sibling_only_if_they_are_known_to_share_their_port() {
    for (count, expected) in [(2, "port 8500 for web@1.service"), (3, "m1")] {
        let mut all = machines(&[0, 0]);
        for number in 1..=count {
            start(&mut all, &format!("web@{number}"), "Heartbeat=yes Port=8500 HealthCheck=tcp:8500");
        }
        assert_eq!(location(&all, "web@2"), "m2");
        all.machines.remove(&machine("m2"));
        // A single sibling is in the middle of a restart.
        all.running.retain(|unit, _| count == 3 && *unit != service("web@2"));
        schedule(&mut all);
        let found = location(&all, "web@2");
        assert!(found.contains(expected) && (found == "m1") == (count == 3), "{found}");
    }
}

#[test]
fn each_pending_replica_names_its_own_port() {
    let mut all = machines(&[0, 0]);
    for (name, port) in [("a@1", 81), ("a@2", 81), ("b@1", 82), ("b@2", 82)] {
        start(&mut all, name, &format!("Heartbeat=yes Port={port} HealthCheck=tcp:{port}"));
    }
    all.machines.remove(&machine("m2"));
    all.running.retain(|_, on| on.contains(&machine("m1")));
    schedule(&mut all);
    for (name, reason) in [("a@2", "port 81 for a@1"), ("b@2", "port 82 for b@1")] {
        assert!(location(&all, name).contains(reason), "{}", location(&all, name));
    }
}
