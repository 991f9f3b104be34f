//! Tests of groups, sticky units and the spreading of replicas.

use muster_model::homes::Home;
use muster_model::options::resources::ResourceAmounts;

use super::*;
use crate::assignments::plan_assignments;
use crate::balance::plan_all_moves;

const WEB: &str = "[Unit]; Requires=db.service";
const STICKY: &str = "[X-Muster]; Sticky=yes";

/// Starts a unit whose file has `; ` for a line break.
fn start(cluster: &mut ClusterView, name: &str, text: &str) {
    let options = UnitOptions::parse(&unit(name), &text.replace("; ", "\n")).unwrap();
    cluster.units.insert(unit(name), launched(options));
    cluster.expand_units();
}

/// Schedules as the engine does, and lets the placed units run. Returns where each unit is, or why it waits.
fn settle(cluster: &mut ClusterView) -> Vec<String> {
    for _ in 0..10 {
        let actions = plan(cluster);
        let placements = new_placements(&actions);
        let (new_homes, moved) =
            (homes::plan_homes(cluster, &placements), homes::handled_moves(cluster, &placements));
        for (unit, home) in new_homes {
            muster_cluster::set_entry(&mut cluster.homes, &unit, home);
        }
        cluster.moves.retain(|unit, _| !moved.contains(unit));
        let generation = cluster.placements.values().map(|it| it.generation).max().unwrap_or(0) + 1;
        apply(cluster, &actions, generation);
        let running = cluster
            .placements
            .iter()
            .filter_map(|(unit, it)| Some((unit.clone(), [it.machine.clone()?].into())));
        cluster.running = running.collect();
    }
    assert_eq!(plan(cluster), []);
    let line = |(unit, it): (&UnitName, &PlacementRecord)| {
        format!("{} {}", unit.stem(), it.machine.as_ref().map_or(it.reason.as_str(), MachineId::as_str))
    };
    cluster.placements.iter().map(line).collect()
}

fn state<'a>(cluster: &'a mut ClusterView, name: &str) -> &'a mut MachineState {
    cluster.machines.get_mut(&machine(name)).unwrap()
}

fn running_on_m1(db: &str) -> ClusterView {
    let mut cluster = cluster(&["m1", "m2", "m3"]);
    start(&mut cluster, "db.service", db);
    start(&mut cluster, "web.service", WEB);
    assert_eq!(settle(&mut cluster), ["db m1", "web m1"]);
    cluster
}

#[test]
fn a_group_goes_to_a_machine_that_suits_all_its_units() {
    let mut cluster = cluster(&["m1", "m2", "m3"]);
    for (name, memory_bytes) in [("m1", 9), ("m2", 5), ("m3", 6)] {
        state(&mut cluster, name).allocatable =
            Some(ResourceAmounts { cpu_millis: 0, memory_bytes: memory_bytes << 30 });
        state(&mut cluster, name).metadata.extend((name != "m1").then(|| ("role".into(), "web".into())));
    }
    start(&mut cluster, "db.service", "[X-Muster]; Memory=3G");
    start(
        &mut cluster,
        "web.service",
        &format!("{WEB}; [X-Fleet]; MachineMetadata=role=web; [X-Muster]; Memory=3G"),
    );
    assert_eq!(settle(&mut cluster), ["db m3", "web m3"]);
    cluster.machines.remove(&machine("m3"));
    let reason = "db no machine can run its group (db.service, web.service): m1 lacks role=web; needs Memory=3G, but m2";
    let lines = settle(&mut cluster);
    assert!(lines[0].starts_with(reason), "{lines:?}");
}

#[test]
fn a_drain_waits_for_every_starting_unit_of_a_group() {
    let mut cluster = running_on_m1("");
    state(&mut cluster, "m1").drained = true;
    cluster.starting.insert((unit("web.service"), machine("m1")));
    assert_eq!(plan(&cluster), []);
    cluster.starting.clear();
    assert_eq!(planned_placements(&plan(&cluster)), [("db.service", "m2"), ("web.service", "m2")]);
}

#[test]
fn a_new_unit_moves_its_group_only_if_that_helps() {
    let mut cluster = running_on_m1("");
    start(&mut cluster, "cron.service", &format!("{WEB}; [X-Fleet]; MachineMetadata=role=x"));
    let waits =
        "cron waits for m1, which has its group (cron.service, db.service, web.service): m1 lacks role=x";
    assert_eq!(settle(&mut cluster), [waits, "db m1", "web m1"]);
    cluster.machines.remove(&machine("m1"));
    assert_eq!(
        settle(&mut cluster)[1..],
        ["db m2", "web m2"],
        "the pending unit does not prevent a failover"
    );
    state(&mut cluster, "m3").metadata.insert("role".into(), "x".into());
    assert_eq!(settle(&mut cluster), ["cron m3", "db m3", "web m3"]);
}

#[test]
fn a_new_dependency_moves_the_dependent() {
    let mut cluster = cluster(&["m1", "m2"]);
    for name in ["db.service", "web.service"] {
        start(&mut cluster, name, "");
        settle(&mut cluster);
    }
    assert_eq!(settle(&mut cluster), ["db m1", "web m2"]);
    start(&mut cluster, "web.service", WEB);
    assert_eq!(settle(&mut cluster), ["db m1", "web m1"]);
}

#[test]
fn a_refused_update_does_not_move_the_rest_of_its_group() {
    let mut cluster = running_on_m1("");
    cluster.refused.insert(unit("web.service"), (machine("m1"), "no".into()));
    assert_eq!(planned_placements(&plan(&cluster)), [("db.service", "m2")], "the group has just arrived");
    cluster.units.get_mut(&unit("web.service")).unwrap().generation += 1;
    assert!(
        matches!(&plan(&cluster)[..], [PlacementAction::Retry { machine, .. }] if machine.as_str() == "m1")
    );
}

#[test]
fn a_unit_stays_while_what_it_requires_is_unloaded() {
    let mut cluster = running_on_m1(STICKY);
    cluster.units.get_mut(&unit("db.service")).unwrap().desired = DesiredUnitState::Inactive;
    cluster.expand_units();
    assert_eq!(settle(&mut cluster), ["web m1"]);
    cluster.refused.insert(unit("web.service"), (machine("m1"), "Unit db.service not found".into()));
    assert!(
        matches!(&plan(&cluster)[..], [PlacementAction::Retry { machine, .. }] if machine.as_str() == "m1")
    );
}

#[test]
fn the_old_copy_of_a_sticky_unit_does_not_wait_for_the_new_one() {
    for (db, old_state) in [(STICKY, DesiredUnitState::Inactive), ("", DesiredUnitState::Launched)] {
        let mut cluster = running_on_m1(db);
        cluster.moves.insert(unit("db.service"), machine("m2"));
        settle(&mut cluster);
        cluster.reported_by.insert(unit("db.service"), [machine("m1")].into());
        let old = plan_assignments(&cluster, &Default::default())
            .to_write
            .into_iter()
            .find(|it| it.machine == machine("m1"));
        assert_eq!(old.unwrap().record.unwrap().desired, old_state, "{db}");
    }
}

#[test]
fn only_a_request_moves_a_sticky_group() {
    let mut cluster = running_on_m1(STICKY);
    state(&mut cluster, "m1").drained = true;
    assert_eq!((plan(&cluster), plan_all_moves(&cluster)), (vec![], vec![]));
    cluster.machines.remove(&machine("m1"));
    assert_eq!(settle(&mut cluster)[1], "web waits for m1, which has its data (machine m1 is unreachable)");
    state(&mut cluster, "m2").cordon = true;
    assert_eq!(move_obstacle(&cluster, &unit("web.service"), &machine("m2")).unwrap(), "m2 is cordoned");
    for (target, expected) in [("m2", "m1"), ("m3", "m3")] {
        cluster.moves.insert(unit("web.service"), machine(target));
        settle(&mut cluster);
        assert!(cluster.moves.is_empty());
        assert_eq!(cluster.homes[&unit("db.service")].machine, machine(expected));
    }
    assert_eq!(settle(&mut cluster), ["db m3", "web m3"]);
}

#[test]
fn a_drained_home_that_returns_keeps_the_units_that_it_runs() {
    let mut cluster = running_on_m1(STICKY);
    start(&mut cluster, "solo.service", &format!("{STICKY}; [X-Fleet]; MachineID=m1"));
    let (before, running) = (settle(&mut cluster), cluster.running.clone());
    let home = cluster.machines.remove(&machine("m1")).unwrap();
    assert_ne!(settle(&mut cluster), before);
    cluster.machines.insert(machine("m1"), MachineState { drained: true, ..home });
    cluster.running = running;
    assert_eq!(settle(&mut cluster), before);
}

#[test]
fn a_home_outlasts_its_unit_until_it_is_forgotten() {
    let mut cluster = cluster(&["m1", "m2"]);
    start(&mut cluster, "db.service", STICKY);
    settle(&mut cluster);
    cluster.units.get_mut(&unit("db.service")).unwrap().desired = DesiredUnitState::Inactive;
    assert!(settle(&mut cluster).is_empty());
    state(&mut cluster, "m1").cordon = true;
    start(&mut cluster, "db.service", STICKY);
    assert_eq!(settle(&mut cluster), ["db waits for m1, which has its data: m1 is cordoned"]);
    state(&mut cluster, "m1").drained = true;
    assert!(settle(&mut cluster)[0].ends_with("m1 is drained; run `muster machine undrain m1`"));
    cluster.units.clear();
    settle(&mut cluster);
    let home = cluster.homes[&unit("db.service")].machine.clone();
    cluster.data_to_forget.insert(unit("db.service"), home);
    settle(&mut cluster);
    assert!(cluster.homes.is_empty());
}

#[test]
fn the_home_of_a_destroyed_unit_follows_its_data() {
    let file = |directory: &str| format!("[Service]; StateDirectory={directory}; {STICKY}");
    let mut cluster = cluster(&["m1"]);
    for (name, directory) in [("db.service", "db"), ("renamed.service", "db"), ("other.service", "db other")]
    {
        start(&mut cluster, name, &file(directory));
    }
    settle(&mut cluster);
    cluster.units.clear();
    settle(&mut cluster);
    let entries = muster_model::unitfile::parse(&file("db").replace("; ", "\n")).unwrap();
    let data = muster_model::options::local_data::data_locations(&unit("db.service"), &entries);
    let order = serde_json::json!({"id": 1, "from": "m1", "to": "m2", "units": {"renamed.service": "h"},
        "since": "2030-01-01T00:00:00Z", "data": data, "bytes": 0, "force": false, "drain": false});
    let transfer = serde_json::from_value(serde_json::json!({"order": order, "phase": "starting"})).unwrap();
    cluster.transfers.insert(unit("renamed.service"), transfer);
    let pod = cluster.homes.get_mut(&unit("db.service")).unwrap();
    pod.group_data.insert(unit("container.service"), std::mem::take(&mut pod.data));
    let moved = homes::plan_homes(&cluster, &BTreeMap::new());
    let line = |(unit, home): &(UnitName, Option<Home>)| {
        format!("{} {}", unit.stem(), home.as_ref().unwrap().machine)
    };
    assert_eq!(Vec::from_iter(moved.iter().map(line)), ["db m2", "renamed m2"]);
}

#[test]
fn a_sticky_unit_is_not_preempted() {
    let mut cluster = cluster(&["m1"]);
    cluster.budgets = Some(BTreeMap::new());
    state(&mut cluster, "m1").allocatable = Some(ResourceAmounts { cpu_millis: 0, memory_bytes: 1 << 30 });
    for (sticky, is_preempted) in [("yes", false), ("no", true)] {
        start(&mut cluster, "db.service", &format!("[X-Muster]; Memory=1G; Sticky={sticky}"));
        cluster.units.remove(&unit("high.service"));
        settle(&mut cluster);
        start(&mut cluster, "high.service", "[X-Muster]; Memory=1G; Priority=1; Preempt=yes");
        assert_eq!(plan(&cluster).iter().any(PlacementAction::is_preemption), is_preempted);
    }
}

#[test]
fn a_group_preempts_only_if_all_its_units_can_run_afterwards() {
    let web = format!("{WEB}; [X-Muster]; Memory=1G; Priority=1; Preempt=yes");
    for (db, victims) in [("Memory=1G", 2), ("Memory=2G", 0), ("Memory=1G; [X-Fleet]; Conflicts=web*", 0)] {
        let mut cluster = cluster(&["m1"]);
        cluster.budgets = Some(BTreeMap::new());
        state(&mut cluster, "m1").allocatable =
            Some(ResourceAmounts { cpu_millis: 0, memory_bytes: 2 << 30 });
        start(&mut cluster, "low1.service", "[X-Muster]; Memory=1G");
        start(&mut cluster, "low2.service", "[X-Muster]; Memory=1G");
        settle(&mut cluster);
        start(&mut cluster, "db.service", &format!("[X-Muster]; {db}"));
        start(&mut cluster, "web.service", &web);
        assert_eq!(plan(&cluster).iter().filter(|it| it.is_preemption()).count(), victims, "{db}");
        assert_eq!(settle(&mut cluster).contains(&"web m1".into()), victims > 0, "{db}");
    }
}

#[test]
fn the_forecast_of_a_move_includes_followers() {
    let mut cluster = cluster(&["m1", "m2"]);
    start(&mut cluster, "db.service", "");
    start(&mut cluster, "log.service", "[X-Fleet]; MachineOf=db.service");
    assert_eq!(settle(&mut cluster), ["db m1", "log m1"]);
    cluster.moves.insert(unit("db.service"), machine("m2"));
    let actions = crate::forecast(&cluster);
    assert_eq!(planned_placements(&actions), [("db.service", "m2"), ("log.service", "m2")]);
}

#[test]
fn replicas_spread_over_busier_machines_and_keep_their_sidecars() {
    let mut cluster = cluster(&["m1", "m2", "m3"]);
    for number in 0..8 {
        start(
            &mut cluster,
            &format!("x{number}.service"),
            &format!("[X-Fleet]; MachineID=m{}", 1 + number % 2),
        );
    }
    settle(&mut cluster);
    start(&mut cluster, "web@.service", "[X-Muster]; Replicas=3");
    start(&mut cluster, "log@.service", "[X-Fleet]; MachineOf=web@%i.service");
    assert_eq!(
        settle(&mut cluster)[..6],
        ["log@1 m3", "log@2 m1", "log@3 m2", "web@1 m3", "web@2 m1", "web@3 m2"]
    );
}

#[test]
fn a_preference_outweighs_the_default_spreading() {
    let mut cluster = cluster(&["m1", "m2"]);
    state(&mut cluster, "m2").metadata.insert("disk".into(), "ssd".into());
    start(&mut cluster, "web@.service", "[X-Muster]; Replicas=2; Prefer=disk=ssd");
    assert_eq!(settle(&mut cluster), ["web@1 m2", "web@2 m2"]);
}

#[test]
fn a_handler_is_loaded_wherever_a_unit_names_it() {
    let mut cluster = cluster(&["m1", "m2", "m3"]);
    start(&mut cluster, "mail@.service", "");
    for name in ["a.service", "b.service"] {
        start(&mut cluster, name, "[Unit]; OnFailure=mail@%n.service");
    }
    settle(&mut cluster);
    let changes = plan_assignments(&cluster, &Default::default())
        .to_write
        .into_iter()
        .filter(|it| it.unit.is_template());
    let loaded: Vec<_> = changes.map(|it| (it.machine, it.record.unwrap().desired)).collect();
    assert_eq!(loaded, ["m1", "m2"].map(|it| (machine(it), DesiredUnitState::Loaded)));
}

#[test]
fn data_that_a_group_no_longer_names_is_unused_and_stays_behind_in_a_move() {
    let (mut cluster, db) = (cluster(&["m1"]), unit("db.service"));
    for version in [1, 2] {
        start(&mut cluster, "db.service", &format!("[Service]; StateDirectory=db{version}; {STICKY}"));
        // Without that option, the unit would have a home of its own.
        let web = format!("[Service]; StateDirectory=web{version}; {WEB}; [X-Muster]; OnFailure=move");
        start(&mut cluster, "web.service", &web);
        settle(&mut cluster);
    }
    assert_eq!(Vec::from_iter(homes::unused_data(&cluster, &db)), ["/var/lib/db1", "/var/lib/web1"]);

    cluster.units.clear();
    let order = serde_json::json!({"id": 1, "from": "m1", "to": "m2", "units": {"db.service": "h"}, "bytes": 0,
        "since": "2030-01-01T00:00:00Z", "data": [{"state-directory": "db2"}, {"state-directory": "web2"}],
        "force": false, "drain": false});
    let transfer = serde_json::from_value(serde_json::json!({"order": order, "phase": "starting"})).unwrap();
    let earlier_stay = Home { data: ["/var/lib/db1".into()].into(), ..Home::new(machine("m2"), "m2") };
    cluster.homes.get_mut(&db).unwrap().earlier.push(earlier_stay);
    cluster.transfers.insert(db, transfer);
    let home = homes::plan_homes(&cluster, &BTreeMap::new()).remove(0).1.unwrap();
    assert_eq!(
        Vec::from_iter(home.all_data().filter(|location| home.has_current(location))),
        ["/var/lib/db2", "/var/lib/web2"]
    );
    assert!(home.earlier[0].all_data().any(|location| location == "/var/lib/web1"));
}

#[test]
fn a_socket_stays_with_the_data_of_its_sticky_template() {
    for (text, expected) in [(STICKY, "echo m1"), ("", "echo m2")] {
        let mut cluster = cluster(&["m1", "m2"]);
        start(&mut cluster, "echo.socket", "");
        cluster.units.get_mut(&unit("echo.socket")).unwrap().service_template = Some(unit("echo@.service"));
        start(&mut cluster, "echo@.service", text);
        settle(&mut cluster);
        state(&mut cluster, "m1").drained = true;
        assert_eq!(settle(&mut cluster), [expected]);
    }
}

#[test]
fn every_setting_that_propagates_a_stop_makes_a_dependent() {
    for (db, web, count) in [
        ("", "[Unit]; PartOf=db.service; [X-Fleet]; Conflicts=other", 2),
        ("", "[Unit]; StopPropagatedFrom=db.service", 2),
        ("[Unit]; PropagatesStopTo=web.service", "", 2),
        ("[Install]; RequiredBy=web.service", "", 2),
        ("[Install]; WantedBy=web.service", "", 1),
    ] {
        let mut cluster = cluster(&["m1"]);
        start(&mut cluster, "db.service", db);
        start(&mut cluster, "web.service", &format!("{web}; [X-Fleet]; MachineOf=db.service"));
        assert_eq!(
            muster_model::groups::with_dependents(&cluster.units, [unit("db.service")]).len(),
            count,
            "{db}{web}"
        );
    }
}

#[test]
fn a_directory_around_or_inside_the_present_one_is_not_unused() {
    let mut cluster = cluster(&["m1"]);
    for directory in ["db", "db/1", "db/17/main", "db/17"] {
        start(&mut cluster, "db.service", &format!("[Service]; StateDirectory={directory}; {STICKY}"));
        settle(&mut cluster);
    }
    assert_eq!(Vec::from_iter(homes::unused_data(&cluster, &unit("db.service"))), ["/var/lib/db/1"]);
}

#[test]
fn a_home_outlasts_a_file_that_may_be_reverted() {
    let (mut cluster, db) = (running_on_m1(STICKY), unit("db.service"));
    let record = cluster.units.get_mut(&db).unwrap();
    let previous =
        serde_json::json!({"id": 1, "hash": "g", "partition": "keep", "options": {"sticky": true}});
    record.update = serde_json::from_value(serde_json::json!({"id": 2, "previous": [previous]})).unwrap();
    record.options.sticky = Some(false);
    assert_eq!(homes::plan_homes(&cluster, &BTreeMap::new()), []);
    let done = serde_json::json!({"target": 2, "stable": 2, "phase": "done"});
    cluster.updates.insert(db.clone(), serde_json::from_value(done).unwrap());
    assert_eq!(homes::plan_homes(&cluster, &BTreeMap::new()), [(db, None)]);
}

#[test]
fn a_unit_that_requires_data_on_two_machines_waits_and_says_so() {
    let mut cluster = cluster(&["m1", "m2"]);
    for name in ["a.service", "b.service"] {
        start(&mut cluster, name, STICKY);
    }
    assert_eq!(settle(&mut cluster), ["a m1", "b m2"]);
    start(&mut cluster, "web.service", "[Unit]; Requires=a.service b.service");
    let lines = settle(&mut cluster);
    assert_eq!(lines[..2], ["a m1", "b m2"]);
    assert!(lines[2].starts_with("web its group has data on "), "{lines:?}");
}
