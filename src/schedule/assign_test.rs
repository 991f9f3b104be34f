//! What machines are told, in sentences.

use super::*;
use crate::model::options::Options;
use crate::model::unit::{Partition, ScheduleRecord};
use crate::schedule::cluster::Machine;

fn unit(name: &str) -> UnitName {
    name.parse().unwrap()
}

fn id(name: &str) -> MachineId {
    name.parse().unwrap()
}

/// Machines m1 and m2 with a unit that is placed on one of them, or nowhere.
fn cluster(desired: Desired, on: Option<&str>) -> Cluster {
    let machine = |name: &str| (id(name), Machine { hostname: name.into(), ..Machine::default() });
    let mut cluster = Cluster { machines: ["m1", "m2"].map(machine).into(), ..Cluster::default() };
    let record = UnitRecord {
        hash: "h".into(),
        options: Options::default(),
        desired,
        generation: 3,
        partition: Partition::Keep,
        verb: Verb::Start,
        stop_within: None,
        template: None,
        scale: None,
    };
    cluster.units.insert(unit("a.service"), record);
    let placement = ScheduleRecord {
        machine: on.map(id),
        generation: 7,
        reason: String::new(),
        since: String::new(),
        request: 3,
        finished: None,
        failures: Default::default(),
    };
    cluster.schedule.insert(unit("a.service"), placement);
    cluster
}

fn told(desired: Desired, moved_to: Option<&str>) -> AssignmentRecord {
    let (generation, request, verb) = (7, 3, Verb::Start);
    AssignmentRecord {
        hash: "h".into(),
        desired,
        generation,
        request,
        verb,
        stop_within: None,
        earlier: None,
        moved_to: moved_to.map(id),
    }
}

/// Does what the changes say, and gives them back as machine and wish.
fn apply(cluster: &mut Cluster) -> Vec<(String, Option<AssignmentRecord>)> {
    let mut list = Vec::new();
    for Change { machine, unit, record, .. } in changes(cluster).now {
        list.push((machine.to_string(), record.clone()));
        let known = cluster.assignments.entry(machine).or_default();
        match record {
            Some(record) => drop(known.insert(unit, Some(record))),
            None => drop(known.remove(&unit)),
        }
    }
    assert_eq!(changes(cluster).now, [], "what was told once is not told again");
    list
}

fn reports(cluster: &mut Cluster, machines: &[&str]) {
    let machines = machines.iter().map(|name| id(name)).collect();
    cluster.reported.insert(unit("a.service"), machines);
}

#[test]
fn a_template_that_a_socket_needs_is_where_the_socket_is() {
    let mut cluster = cluster(Desired::Launched, Some("m1"));
    let template = UnitRecord { desired: Desired::Inactive, ..cluster.units[&unit("a.service")].clone() };
    cluster.units.insert(unit("b@.service"), template);
    assert_eq!(changes(&cluster).now.len(), 1, "nobody needs it yet");
    cluster.units.get_mut(&unit("a.service")).unwrap().template = Some(unit("b@.service"));
    let told = changes(&cluster).now;
    let of = |change: &Change| (change.unit.to_string(), change.record.as_ref().map(|record| record.desired));
    let expected = [("a.service", Desired::Launched), ("b@.service", Desired::Loaded)];
    assert_eq!(
        told.iter().map(of).collect::<Vec<_>>(),
        expected.map(|(name, desired)| (name.into(), Some(desired)))
    );
}

#[test]
fn a_machine_is_told_what_is_placed_there_and_nobody_else_is() {
    let mut cluster = cluster(Desired::Launched, Some("m1"));
    assert_eq!(apply(&mut cluster), [("m1".into(), Some(told(Desired::Launched, None)))]);
    cluster.units.get_mut(&unit("a.service")).unwrap().desired = Desired::Loaded;
    assert_eq!(apply(&mut cluster), [("m1".into(), Some(told(Desired::Loaded, None)))]);
}

#[test]
fn a_unit_that_moves_is_told_to_both_until_the_old_machine_has_nothing_of_it() {
    let mut cluster = cluster(Desired::Launched, Some("m1"));
    apply(&mut cluster);
    reports(&mut cluster, &["m1"]);
    cluster.schedule.get_mut(&unit("a.service")).unwrap().machine = Some(id("m2"));
    let both = [
        ("m1".into(), Some(told(Desired::Launched, Some("m2")))),
        ("m2".into(), Some(told(Desired::Launched, None))),
    ];
    assert_eq!(apply(&mut cluster), both);
    reports(&mut cluster, &["m1", "m2"]);
    assert_eq!(apply(&mut cluster), []);
    reports(&mut cluster, &["m2"]);
    assert_eq!(apply(&mut cluster), [("m1".into(), None)]);
}

#[test]
fn a_copy_that_was_kept_elsewhere_is_stopped_with_the_unit() {
    let mut cluster = cluster(Desired::Loaded, Some("m2"));
    reports(&mut cluster, &["m1"]);
    let gone = AssignmentRecord {
        hash: String::new(),
        desired: Desired::Inactive,
        generation: 0,
        request: 0,
        verb: Verb::Start,
        stop_within: None,
        earlier: None,
        moved_to: None,
    };
    let both = [("m1".into(), Some(gone)), ("m2".into(), Some(told(Desired::Loaded, None)))];
    assert_eq!(apply(&mut cluster), both);
}

#[test]
fn what_waits_for_a_machine_goes_on_where_it_runs_unless_it_is_to_stop() {
    let mut cluster = cluster(Desired::Launched, Some("m1"));
    apply(&mut cluster);
    reports(&mut cluster, &["m1"]);
    cluster.schedule.get_mut(&unit("a.service")).unwrap().machine = None;
    assert_eq!(apply(&mut cluster), []);
    cluster.units.get_mut(&unit("a.service")).unwrap().desired = Desired::Loaded;
    assert_eq!(apply(&mut cluster), [("m1".into(), Some(told(Desired::Inactive, None)))]);
}

#[test]
fn a_destroyed_unit_is_told_until_it_is_gone_also_to_a_machine_that_is_absent() {
    let mut cluster = cluster(Desired::Launched, Some("m1"));
    apply(&mut cluster);
    let m1 = cluster.machines.remove(&id("m1")).unwrap();
    cluster.units.clear();
    cluster.schedule.clear();
    assert_eq!(apply(&mut cluster), [("m1".into(), Some(told(Desired::Inactive, None)))]);
    // It comes back: first its agent does not know what it has.
    cluster.machines.insert(id("m1"), Machine { agent_stopped: true, ..m1.clone() });
    assert_eq!(apply(&mut cluster), []);
    cluster.machines.insert(id("m1"), m1);
    assert_eq!(apply(&mut cluster), [("m1".into(), None)]);
}

#[test]
fn nothing_is_told_of_a_unit_whose_record_cannot_be_read() {
    let mut cluster = cluster(Desired::Launched, Some("m1"));
    apply(&mut cluster);
    reports(&mut cluster, &["m1", "m2"]);
    cluster.units.clear();
    cluster.unreadable.insert(unit("a.service"));
    assert_eq!(apply(&mut cluster), []);
}

#[test]
fn a_global_unit_is_told_to_every_machine_that_may_run_it() {
    let mut cluster = cluster(Desired::Launched, None);
    cluster.schedule.clear();
    let record = cluster.units.get_mut(&unit("a.service")).unwrap();
    record.options.global = true;
    record.options.machine_metadata.insert("role".into(), vec!["web".into()]);
    let web = || BTreeMap::from([("role".to_string(), "web".to_string())]);
    cluster.machines.get_mut(&id("m1")).unwrap().metadata = web();
    let here = AssignmentRecord { generation: 3, ..told(Desired::Launched, None) };
    assert_eq!(apply(&mut cluster), [("m1".into(), Some(here.clone()))]);
    reports(&mut cluster, &["m1"]);
    // It is told to go where it may not run any more, but not while nobody knows what the machine is.
    let m1 = cluster.machines.remove(&id("m1")).unwrap();
    cluster.machines.get_mut(&id("m2")).unwrap().metadata = web();
    assert_eq!(apply(&mut cluster), [("m2".into(), Some(here.clone()))]);
    cluster.machines.insert(id("m1"), Machine { metadata: BTreeMap::new(), ..m1 });
    let gone = AssignmentRecord { desired: Desired::Inactive, ..here };
    assert_eq!(apply(&mut cluster), [("m1".into(), Some(gone))]);
}

/// Such a unit on m1, which is cut off; it was placed on m2 since.
fn cut_off() -> Cluster {
    let mut cluster = cluster(Desired::Launched, Some("m1"));
    let record = cluster.units.get_mut(&unit("a.service")).unwrap();
    (record.partition, record.stop_within) = (Partition::Stop, Some(20));
    apply(&mut cluster);
    cluster.machines.remove(&id("m1"));
    cluster.schedule.get_mut(&unit("a.service")).unwrap().machine = Some(id("m2"));
    cluster
}

fn held(cluster: &Cluster) -> Option<Option<u64>> {
    let held = changes(cluster).held;
    held.get(&unit("a.service")).map(|(machine, time)| {
        assert_eq!(*machine, id("m1"));
        time.map(|time| time.as_secs())
    })
}

#[test]
fn a_unit_that_must_not_run_twice_is_told_to_nobody_else_before_its_machine_has_stopped_it_for_certain() {
    let mut cluster = cut_off();
    assert_eq!(held(&cluster), Some(None), "it has a guard still");
    let gone = AssignmentRecord { stop_within: Some(20), ..told(Desired::Inactive, None) };
    assert_eq!(apply(&mut cluster), [("m1".into(), Some(gone))]);
    for (seconds, left) in [(0, 25), (24, 1)] {
        cluster.unguarded.insert(id("m1"), Duration::from_secs(seconds));
        assert_eq!(held(&cluster), Some(Some(left)));
        assert_eq!(changes(&cluster).now, []);
    }
    cluster.unguarded.insert(id("m1"), Duration::from_secs(25));
    let start = changes(&cluster).now.remove(0);
    assert_eq!((start.machine, start.after), (id("m2"), vec![Proof::Unguarded(id("m1"))]));
}

#[test]
fn such_a_unit_moves_between_living_machines_by_stopping_first() {
    let mut cluster = cut_off();
    cluster.machines.insert(id("m1"), Machine { hostname: "m1".into(), ..Machine::default() });
    reports(&mut cluster, &["m1"]);
    let gone = AssignmentRecord { stop_within: Some(20), ..told(Desired::Inactive, None) };
    assert_eq!(apply(&mut cluster), [("m1".into(), Some(gone))]);
    assert_eq!(held(&cluster), Some(None));
    reports(&mut cluster, &[]);
    let here = AssignmentRecord { stop_within: Some(20), ..told(Desired::Launched, None) };
    assert_eq!(apply(&mut cluster), [("m1".into(), None), ("m2".into(), Some(here))]);
}

#[test]
fn whoever_destroys_such_a_unit_and_makes_it_again_shortens_nothing() {
    let mut cluster = cut_off();
    let (again, placed) = (cluster.units.clone(), cluster.schedule.clone());
    (cluster.units, cluster.schedule) = Default::default();
    apply(&mut cluster);
    (cluster.units, cluster.schedule) = (again, placed);
    assert_eq!(held(&cluster), Some(None));
}

#[test]
fn another_text_for_a_machine_that_is_cut_off_does_not_change_how_long_others_wait() {
    let mut cluster = cluster(Desired::Launched, Some("m1"));
    apply(&mut cluster);
    cluster.machines.remove(&id("m1"));
    let record = cluster.units.get_mut(&unit("a.service")).unwrap();
    (record.partition, record.stop_within, record.generation) = (Partition::Stop, Some(4), 4);
    assert_eq!(apply(&mut cluster), []);
    cluster.schedule.get_mut(&unit("a.service")).unwrap().machine = Some(id("m2"));
    apply(&mut cluster);
    cluster.unguarded.insert(id("m1"), Duration::from_secs(1000));
    assert_eq!(held(&cluster), Some(None), "it has no guard, and runs on");
}

/// A machine counts as present for some seconds after it was cut off, and is told things that it does not hear.
#[test]
fn another_text_for_a_machine_that_may_not_have_heard_of_it_does_not_shorten_how_long_others_wait() {
    for (partition, before, bound) in [(Partition::Stop, Some(160), Some(165)), (Partition::Keep, None, None)]
    {
        let mut cluster = cluster(Desired::Launched, Some("m1"));
        let change = |cluster: &mut Cluster, partition, stop_within, hash: &str| {
            let record = cluster.units.get_mut(&unit("a.service")).unwrap();
            (record.partition, record.stop_within, record.hash) = (partition, stop_within, hash.into());
            record.generation += 1;
        };
        change(&mut cluster, partition, before, "old");
        apply(&mut cluster);
        change(&mut cluster, Partition::Stop, Some(4), "new");
        apply(&mut cluster);
        // Nor does a destroyed unit that is made again.
        let (again, placed) = (cluster.units.clone(), cluster.schedule.clone());
        (cluster.units, cluster.schedule) = Default::default();
        reports(&mut cluster, &["m1"]);
        apply(&mut cluster);
        (cluster.units, cluster.schedule) = (again, placed);
        apply(&mut cluster);
        cluster.machines.remove(&id("m1"));
        cluster.schedule.get_mut(&unit("a.service")).unwrap().machine = Some(id("m2"));
        apply(&mut cluster);
        cluster.unguarded.insert(id("m1"), Duration::ZERO);
        assert_eq!(held(&cluster), Some(bound), "{partition:?}");
    }
}

/// An `OnPartition=stop` unit that is assigned to m1, not reported yet, and now placed on m2.
fn moved_before_first_report() -> Cluster {
    let mut cluster = cut_off();
    cluster.machines.insert(id("m1"), Machine::default());
    cluster
}

#[test]
fn an_unreported_guarded_assignment_is_revoked_first_and_deleted_only_with_a_proof() {
    for is_destroyed in [false, true] {
        let mut cluster = moved_before_first_report();
        if is_destroyed {
            (cluster.units, cluster.schedule) = Default::default();
        }
        let revoked = AssignmentRecord { stop_within: Some(20), ..told(Desired::Inactive, None) };
        let change = |record, after| Change { machine: id("m1"), unit: unit("a.service"), record, after };
        assert_eq!(changes(&cluster).now, [change(Some(revoked.clone()), vec![])]);
        cluster.assignments.insert(id("m1"), [(unit("a.service"), Some(revoked))].into());
        assert_eq!(changes(&cluster).now[0], change(None, vec![Proof::Silent(id("m1"))]));
    }
}

#[test]
fn a_guarded_unit_waits_for_a_machine_that_reports_it_without_an_assignment() {
    let mut cluster = moved_before_first_report();
    cluster.assignments.clear();
    reports(&mut cluster, &["m1"]);
    assert_eq!(held(&cluster), Some(None));
}

#[test]
fn an_unplaced_service_stays_loaded_while_its_timer_runs() {
    let mut cluster = cluster(Desired::Loaded, Some("m1"));
    apply(&mut cluster);
    reports(&mut cluster, &["m1"]);
    cluster.units.get_mut(&unit("a.service")).unwrap().options.machine_of = vec![unit("a.timer")];
    cluster.running.insert(unit("a.timer"), [id("m1")].into());
    cluster.schedule.get_mut(&unit("a.service")).unwrap().machine = None;
    assert_eq!(apply(&mut cluster), []);
    cluster.running.clear();
    assert_eq!(apply(&mut cluster), [("m1".into(), Some(told(Desired::Inactive, None)))]);
}

#[test]
fn a_triggered_run_completes_on_the_machine_that_the_job_leaves() {
    let mut cluster = cluster(Desired::Loaded, Some("m1"));
    apply(&mut cluster);
    reports(&mut cluster, &["m1"]);
    cluster.running.insert(unit("a.service"), [id("m1")].into());
    cluster.starting.insert((unit("a.service"), id("m1")));
    let placement = cluster.schedule.get_mut(&unit("a.service")).unwrap();
    (placement.machine, placement.finished) = (Some(id("m2")), Some(3));
    let (old, new) = (told(Desired::Launched, Some("m2")), told(Desired::Loaded, None));
    assert_eq!(apply(&mut cluster), [("m1".into(), Some(old)), ("m2".into(), Some(new))]);
}
