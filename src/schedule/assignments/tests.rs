//! Tests of assignment planning.

use muster_cluster::{CopyStatus, MachineState};
use muster_model::options::UnitOptions;
use muster_model::records::unit::{PartitionPolicy, PlacementRecord, UnitJobType};

use super::*;

fn unit(name: &str) -> UnitName {
    name.parse().unwrap()
}

fn id(name: &str) -> MachineId {
    name.parse().unwrap()
}

/// Machines m1 and m2 with a unit that is placed on one of them, or nowhere.
fn cluster(desired: DesiredUnitState, on: Option<&str>) -> ClusterView {
    let machine = |name: &str| (id(name), MachineState { hostname: name.into(), ..MachineState::default() });
    let mut cluster = ClusterView { machines: ["m1", "m2"].map(machine).into(), ..ClusterView::default() };
    let record = UnitRecord {
        hash: "h".into(),
        options: UnitOptions::default(),
        desired,
        generation: 3,
        on_partition: PartitionPolicy::Keep,
        job_type: UnitJobType::Start,
        stop_seconds: None,
        service_template: None,
        replicas_override: None,
        update: None,
        history: Vec::new(),
        run_now: None,
        folder: None,
    };
    cluster.units.insert(unit("a.service"), record);
    let placement = PlacementRecord {
        machine: on.map(id),
        generation: 7,
        reason: String::new(),
        since: String::new(),
        unit_generation: 3,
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
    };
    cluster.placements.insert(unit("a.service"), placement);
    cluster
}

fn assignment_record(desired: DesiredUnitState, moved_to: Option<&str>) -> AssignmentRecord {
    let (generation, request, verb) = (7, 3, UnitJobType::Start);
    AssignmentRecord {
        moves: None,
        is_home: false,
        hash: "h".into(),
        desired,
        generation,
        unit_generation: request,
        job_type: verb,
        stop_seconds: None,
        previous_stop_seconds: None,
        may_be_triggered: false,
        ask: true,
        drains_with: Vec::new(),
        is_surge: false,
        drain_ms: None,
        restart: 0,
        version: None,
        conditions: None,
        moved_to: moved_to.map(id),
        sticky: false,
    }
}

/// Applies the planned changes and returns them as (machine, assignment).
fn apply(cluster: &mut ClusterView) -> Vec<(String, Option<AssignmentRecord>)> {
    let mut list = Vec::new();
    for AssignmentChange { machine, unit, record, .. } in
        plan_assignments(cluster, &Default::default()).to_write
    {
        list.push((machine.to_string(), record.clone()));
        let known = cluster.assignments.entry(machine).or_default();
        match record {
            Some(record) => drop(known.insert(unit, Some(record))),
            None => drop(known.remove(&unit)),
        }
    }
    assert_eq!(plan_assignments(cluster, &Default::default()).to_write, [], "a second plan has no changes");
    list
}

fn set_reported_by(cluster: &mut ClusterView, machines: &[&str]) {
    let machines = machines.iter().map(|name| id(name)).collect();
    cluster.reported_by.insert(unit("a.service"), machines);
}

#[test]
fn a_machine_gets_no_file_that_excludes_it() {
    let mut cluster = cluster(DesiredUnitState::Launched, Some("m1"));
    cluster.units.insert(unit("b.service"), cluster.units[&unit("a.service")].clone());
    cluster.placements.insert(unit("b.service"), cluster.placements[&unit("a.service")].clone());
    apply(&mut cluster);
    for (line, writes) in [("MachineMetadata=role=db", 0), ("Conflicts=b.*", 0), ("Conflicts=c.*", 1)] {
        let record = cluster.units.get_mut(&unit("a.service")).unwrap();
        record.options = UnitOptions::parse(&unit("a.service"), &format!("[X-Fleet]\n{line}")).unwrap();
        record.hash = "new".into();
        assert_eq!(plan_assignments(&cluster, &Default::default()).to_write.len(), writes, "{line}");
    }
}

#[test]
fn a_unit_that_must_not_run_twice_stops_at_once_after_its_start_elsewhere() {
    for (policy, asks) in [(PartitionPolicy::Keep, true), (PartitionPolicy::Stop, false)] {
        let (mut cluster, name) = (cluster(DesiredUnitState::Launched, Some("m2")), unit("a.service"));
        cluster.units.get_mut(&name).unwrap().on_partition = policy;
        let stop = |cluster: &ClusterView| {
            with_stop_rules(cluster, &id("m1"), &name, assignment_record(DesiredUnitState::Inactive, None))
        };
        assert!(stop(&cluster).ask, "the new copy waits for the old one");
        apply(&mut cluster);
        assert_eq!(stop(&cluster).ask, asks);
    }
}

#[test]
fn accept_template_is_assigned_with_its_socket() {
    let mut cluster = cluster(DesiredUnitState::Launched, Some("m1"));
    let template =
        UnitRecord { desired: DesiredUnitState::Inactive, ..cluster.units[&unit("a.service")].clone() };
    cluster.units.insert(unit("b@.service"), template);
    assert_eq!(plan_assignments(&cluster, &Default::default()).to_write.len(), 1, "nobody needs it yet");
    cluster.units.get_mut(&unit("a.service")).unwrap().service_template = Some(unit("b@.service"));
    let changes = plan_assignments(&cluster, &Default::default()).to_write;
    let of = |change: &AssignmentChange| {
        (change.unit.to_string(), change.record.as_ref().map(|record| record.desired))
    };
    let expected = [("a.service", DesiredUnitState::Launched), ("b@.service", DesiredUnitState::Loaded)];
    assert_eq!(
        changes.iter().map(of).collect::<Vec<_>>(),
        expected.map(|(name, desired)| (name.into(), Some(desired)))
    );
}

#[test]
fn unit_is_assigned_only_where_it_is_placed() {
    let mut cluster = cluster(DesiredUnitState::Launched, Some("m1"));
    assert_eq!(
        apply(&mut cluster),
        [("m1".into(), Some(assignment_record(DesiredUnitState::Launched, None)))]
    );
    cluster.units.get_mut(&unit("a.service")).unwrap().desired = DesiredUnitState::Loaded;
    assert_eq!(apply(&mut cluster), [("m1".into(), Some(assignment_record(DesiredUnitState::Loaded, None)))]);
}

#[test]
fn moving_unit_keeps_its_old_assignment_while_reported_there() {
    let mut cluster = cluster(DesiredUnitState::Launched, Some("m1"));
    apply(&mut cluster);
    set_reported_by(&mut cluster, &["m1"]);
    cluster.placements.get_mut(&unit("a.service")).unwrap().machine = Some(id("m2"));
    let both = [
        ("m1".into(), Some(assignment_record(DesiredUnitState::Launched, Some("m2")))),
        ("m2".into(), Some(assignment_record(DesiredUnitState::Launched, None))),
    ];
    assert_eq!(apply(&mut cluster), both);
    set_reported_by(&mut cluster, &["m1", "m2"]);
    assert_eq!(apply(&mut cluster), []);
    set_reported_by(&mut cluster, &["m2"]);
    assert_eq!(apply(&mut cluster), [("m1".into(), None)]);
}

#[test]
fn stopping_a_unit_also_stops_stray_copies() {
    let mut cluster = cluster(DesiredUnitState::Loaded, Some("m2"));
    set_reported_by(&mut cluster, &["m1"]);
    let inactive = AssignmentRecord {
        moves: None,
        is_home: false,
        hash: String::new(),
        desired: DesiredUnitState::Inactive,
        generation: 0,
        unit_generation: 0,
        job_type: UnitJobType::Start,
        stop_seconds: None,
        previous_stop_seconds: None,
        may_be_triggered: false,
        ask: true,
        drains_with: Vec::new(),
        is_surge: false,
        drain_ms: None,
        restart: 0,
        version: None,
        conditions: None,
        moved_to: None,
        sticky: false,
    };
    let both = [
        ("m1".into(), Some(inactive)),
        ("m2".into(), Some(assignment_record(DesiredUnitState::Loaded, None))),
    ];
    assert_eq!(apply(&mut cluster), both);
}

#[test]
fn unplaced_unit_keeps_running_unless_stopped() {
    let mut cluster = cluster(DesiredUnitState::Launched, Some("m1"));
    apply(&mut cluster);
    set_reported_by(&mut cluster, &["m1"]);
    cluster.placements.get_mut(&unit("a.service")).unwrap().machine = None;
    assert_eq!(apply(&mut cluster), []);
    cluster.units.get_mut(&unit("a.service")).unwrap().desired = DesiredUnitState::Loaded;
    assert_eq!(
        apply(&mut cluster),
        [("m1".into(), Some(assignment_record(DesiredUnitState::Inactive, None)))]
    );
}

#[test]
fn destroyed_unit_stays_inactive_until_its_machine_confirms() {
    let mut cluster = cluster(DesiredUnitState::Launched, Some("m1"));
    apply(&mut cluster);
    let m1 = cluster.machines.remove(&id("m1")).unwrap();
    cluster.units.clear();
    cluster.placements.clear();
    assert_eq!(
        apply(&mut cluster),
        [("m1".into(), Some(assignment_record(DesiredUnitState::Inactive, None)))]
    );
    // The machine returns, but its agent has not reported its units yet.
    cluster.machines.insert(id("m1"), MachineState { agent_stopped: true, ..m1.clone() });
    assert_eq!(apply(&mut cluster), []);
    cluster.machines.insert(id("m1"), m1);
    assert_eq!(apply(&mut cluster), [("m1".into(), None)]);
}

#[test]
fn unit_with_an_unreadable_record_keeps_its_assignments() {
    let mut cluster = cluster(DesiredUnitState::Launched, Some("m1"));
    apply(&mut cluster);
    set_reported_by(&mut cluster, &["m1", "m2"]);
    cluster.units.clear();
    cluster.unreadable_units.insert(unit("a.service"));
    assert_eq!(apply(&mut cluster), []);
}

#[test]
fn global_unit_is_assigned_to_every_eligible_machine() {
    let mut cluster = cluster(DesiredUnitState::Launched, None);
    cluster.placements.clear();
    let record = cluster.units.get_mut(&unit("a.service")).unwrap();
    record.options.global = true;
    record.options.machine_metadata.insert("role".into(), vec!["web".into()]);
    let web = || BTreeMap::from([("role".to_string(), "web".to_string())]);
    cluster.machines.get_mut(&id("m1")).unwrap().metadata = web();
    let here = AssignmentRecord { generation: 3, ..assignment_record(DesiredUnitState::Launched, None) };
    assert_eq!(apply(&mut cluster), [("m1".into(), Some(here.clone()))]);
    set_reported_by(&mut cluster, &["m1"]);
    // The unit is removed from a machine that no longer matches, but not while that machine is absent.
    let m1 = cluster.machines.remove(&id("m1")).unwrap();
    cluster.machines.get_mut(&id("m2")).unwrap().metadata = web();
    assert_eq!(apply(&mut cluster), [("m2".into(), Some(here.clone()))]);
    cluster.machines.insert(id("m1"), MachineState { metadata: BTreeMap::new(), ..m1 });
    let inactive = AssignmentRecord { desired: DesiredUnitState::Inactive, ..here };
    assert_eq!(apply(&mut cluster), [("m1".into(), Some(inactive))]);
}

#[test]
fn the_stop_of_a_global_unit_reaches_the_assignment_of_an_absent_machine() {
    let mut cluster = cluster(DesiredUnitState::Launched, None);
    cluster.placements.clear();
    cluster.units.get_mut(&unit("a.service")).unwrap().options.global = true;
    apply(&mut cluster);
    cluster.machines.remove(&id("m1"));
    assert_eq!(apply(&mut cluster), []);
    cluster.units.get_mut(&unit("a.service")).unwrap().desired = DesiredUnitState::Loaded;
    apply(&mut cluster);
    let desired = ["m1", "m2"].map(|name| cluster.assignment(&id(name), &unit("a.service")).unwrap().desired);
    assert_eq!(desired, [DesiredUnitState::Inactive, DesiredUnitState::Loaded]);
}

/// An `OnPartition=stop` unit that is assigned to the partitioned m1 and now placed on m2.
fn partitioned_cluster() -> ClusterView {
    let mut cluster = cluster(DesiredUnitState::Launched, Some("m1"));
    let record = cluster.units.get_mut(&unit("a.service")).unwrap();
    (record.on_partition, record.stop_seconds) = (PartitionPolicy::Stop, Some(20));
    apply(&mut cluster);
    cluster.machines.remove(&id("m1"));
    cluster.placements.get_mut(&unit("a.service")).unwrap().machine = Some(id("m2"));
    cluster
}

/// Returns a round in which m1 has had no lease for `seconds`.
fn without_lease(seconds: u64) -> Round {
    let lease_missing_for = [((id("m1"), unit("a.service")), Duration::from_secs(seconds))].into();
    Round { lease_missing_for, ..Round::default() }
}

/// Returns the longest remaining wait for m1 to stop the unit, in seconds, if it is known. Panics if the unit is not waiting.
fn max_stop_wait(cluster: &ClusterView, round: &Round) -> Option<u64> {
    let (machine, time) = &plan_assignments(cluster, round).waiting_for_stop[&unit("a.service")];
    assert_eq!(*machine, id("m1"));
    time.map(|time| time.as_secs())
}

#[test]
fn guarded_unit_is_reassigned_only_after_its_stop_deadline() {
    let mut cluster = partitioned_cluster();
    assert_eq!(max_stop_wait(&cluster, &Round::default()), None, "it has a guard still");
    let inactive =
        AssignmentRecord { stop_seconds: Some(20), ..assignment_record(DesiredUnitState::Inactive, None) };
    assert_eq!(apply(&mut cluster), [("m1".into(), Some(inactive))]);
    for (seconds, left) in [(0, 25), (24, 1)] {
        assert_eq!(max_stop_wait(&cluster, &without_lease(seconds)), Some(left));
        assert_eq!(plan_assignments(&cluster, &without_lease(seconds)).to_write, []);
    }
    let start = plan_assignments(&cluster, &without_lease(25)).to_write.remove(0);
    assert_eq!((start.machine, start.stop_evidence), (id("m2"), vec![StopEvidence::NoLeaseGuard(id("m1"))]));
}

#[test]
fn guarded_unit_stops_before_it_moves() {
    let mut cluster = partitioned_cluster();
    cluster.machines.insert(id("m1"), MachineState { hostname: "m1".into(), ..MachineState::default() });
    set_reported_by(&mut cluster, &["m1"]);
    let inactive =
        AssignmentRecord { stop_seconds: Some(20), ..assignment_record(DesiredUnitState::Inactive, None) };
    assert_eq!(apply(&mut cluster), [("m1".into(), Some(inactive))]);
    assert_eq!(max_stop_wait(&cluster, &Round::default()), None);
    set_reported_by(&mut cluster, &[]);
    let here =
        AssignmentRecord { stop_seconds: Some(20), ..assignment_record(DesiredUnitState::Launched, None) };
    assert_eq!(apply(&mut cluster), [("m1".into(), None), ("m2".into(), Some(here))]);
}

#[test]
fn recreating_a_guarded_unit_does_not_shorten_the_wait() {
    let mut cluster = partitioned_cluster();
    let (again, placed) = (cluster.units.clone(), cluster.placements.clone());
    (cluster.units, cluster.placements) = Default::default();
    apply(&mut cluster);
    (cluster.units, cluster.placements) = (again, placed);
    assert_eq!(max_stop_wait(&cluster, &Round::default()), None);
}

#[test]
fn update_during_a_partition_does_not_change_the_wait() {
    let mut cluster = cluster(DesiredUnitState::Launched, Some("m1"));
    apply(&mut cluster);
    cluster.machines.remove(&id("m1"));
    let record = cluster.units.get_mut(&unit("a.service")).unwrap();
    (record.on_partition, record.stop_seconds, record.generation) = (PartitionPolicy::Stop, Some(4), 4);
    assert_eq!(apply(&mut cluster), []);
    cluster.placements.get_mut(&unit("a.service")).unwrap().machine = Some(id("m2"));
    apply(&mut cluster);
    assert_eq!(max_stop_wait(&cluster, &without_lease(1000)), None, "it has no guard, and runs on");
}

/// A partitioned machine stays registered for some seconds, and gets assignments that it never sees.
#[test]
fn unacknowledged_update_does_not_shorten_the_wait() {
    for (partition, before, bound) in
        [(PartitionPolicy::Stop, Some(160), Some(165)), (PartitionPolicy::Keep, None, None)]
    {
        let mut cluster = cluster(DesiredUnitState::Launched, Some("m1"));
        let change = |cluster: &mut ClusterView, partition, stop_within, hash: &str| {
            let record = cluster.units.get_mut(&unit("a.service")).unwrap();
            (record.on_partition, record.stop_seconds, record.hash) = (partition, stop_within, hash.into());
            record.generation += 1;
        };
        change(&mut cluster, partition, before, "old");
        apply(&mut cluster);
        change(&mut cluster, PartitionPolicy::Stop, Some(4), "new");
        apply(&mut cluster);
        // Destroying and recreating the unit does not shorten the wait either.
        let (again, placed) = (cluster.units.clone(), cluster.placements.clone());
        (cluster.units, cluster.placements) = Default::default();
        set_reported_by(&mut cluster, &["m1"]);
        apply(&mut cluster);
        (cluster.units, cluster.placements) = (again, placed);
        apply(&mut cluster);
        cluster.machines.remove(&id("m1"));
        cluster.placements.get_mut(&unit("a.service")).unwrap().machine = Some(id("m2"));
        apply(&mut cluster);
        assert_eq!(max_stop_wait(&cluster, &without_lease(0)), bound, "{partition:?}");
    }
}

/// An `OnPartition=stop` unit that is assigned to m1, not reported yet, and now placed on m2.
fn moved_before_first_report() -> ClusterView {
    let mut cluster = partitioned_cluster();
    cluster.machines.insert(id("m1"), MachineState::default());
    cluster
}

#[test]
fn an_unreported_guarded_assignment_is_revoked_first_and_deleted_only_with_a_proof() {
    for is_destroyed in [false, true] {
        let mut cluster = moved_before_first_report();
        if is_destroyed {
            (cluster.units, cluster.placements) = Default::default();
        }
        let revoked = AssignmentRecord {
            stop_seconds: Some(20),
            ..assignment_record(DesiredUnitState::Inactive, None)
        };
        let change = |record, after| AssignmentChange {
            machine: id("m1"),
            unit: unit("a.service"),
            record,
            stop_evidence: after,
        };
        assert_eq!(
            plan_assignments(&cluster, &Default::default()).to_write,
            [change(Some(revoked.clone()), vec![])]
        );
        cluster.assignments.insert(id("m1"), [(unit("a.service"), Some(revoked))].into());
        assert_eq!(
            plan_assignments(&cluster, &Default::default()).to_write[0],
            change(None, vec![StopEvidence::NoUnitState(id("m1"))])
        );
    }
}

#[test]
fn a_guarded_unit_waits_for_a_machine_that_reports_it_without_an_assignment() {
    let mut cluster = moved_before_first_report();
    cluster.assignments.clear();
    set_reported_by(&mut cluster, &["m1"]);
    assert_eq!(max_stop_wait(&cluster, &Round::default()), None);
}

#[test]
fn an_unplaced_service_stays_loaded_while_its_timer_runs() {
    let mut cluster = cluster(DesiredUnitState::Loaded, Some("m1"));
    apply(&mut cluster);
    set_reported_by(&mut cluster, &["m1"]);
    cluster.units.get_mut(&unit("a.service")).unwrap().options.machine_of = vec![unit("a.timer")];
    cluster.running.insert(unit("a.timer"), [id("m1")].into());
    cluster.placements.get_mut(&unit("a.service")).unwrap().machine = None;
    assert_eq!(apply(&mut cluster), []);
    cluster.running.clear();
    assert_eq!(
        apply(&mut cluster),
        [("m1".into(), Some(assignment_record(DesiredUnitState::Inactive, None)))]
    );
}

#[test]
fn a_triggered_run_completes_on_the_machine_that_the_job_leaves() {
    let mut cluster = cluster(DesiredUnitState::Loaded, Some("m1"));
    apply(&mut cluster);
    set_reported_by(&mut cluster, &["m1"]);
    cluster.running.insert(unit("a.service"), [id("m1")].into());
    cluster.starting.insert((unit("a.service"), id("m1")));
    let placement = cluster.placements.get_mut(&unit("a.service")).unwrap();
    (placement.machine, placement.finished_generation) = (Some(id("m2")), Some(3));
    let (old, new) = (
        assignment_record(DesiredUnitState::Launched, Some("m2")),
        assignment_record(DesiredUnitState::Loaded, None),
    );
    assert_eq!(apply(&mut cluster), [("m1".into(), Some(old)), ("m2".into(), Some(new))]);
}

#[test]
fn a_trigger_may_start_a_guarded_job_on_one_machine_at_a_time() {
    let mut cluster = cluster(DesiredUnitState::Launched, Some("m1"));
    cluster.units.insert(unit("cron.timer"), cluster.units[&unit("a.service")].clone());
    let job = cluster.units.get_mut(&unit("a.service")).unwrap();
    (job.desired, job.on_partition, job.stop_seconds) =
        (DesiredUnitState::Loaded, PartitionPolicy::Stop, Some(20));
    job.options.machine_of = vec![unit("cron.timer")];
    let assigned = |machine: &str, desired, triggered| {
        (
            machine.to_string(),
            Some(AssignmentRecord {
                stop_seconds: Some(20),
                may_be_triggered: triggered,
                ..assignment_record(desired, None)
            }),
        )
    };
    assert_eq!(apply(&mut cluster), [assigned("m1", DesiredUnitState::Loaded, true)]);
    set_reported_by(&mut cluster, &["m1"]);
    cluster.placements.get_mut(&unit("a.service")).unwrap().machine = Some(id("m2"));
    assert_eq!(apply(&mut cluster), [assigned("m1", DesiredUnitState::Inactive, false)]);
    set_reported_by(&mut cluster, &[]);
    assert_eq!(apply(&mut cluster), [("m1".into(), None), assigned("m2", DesiredUnitState::Loaded, true)]);
    cluster.units.get_mut(&unit("cron.timer")).unwrap().desired = DesiredUnitState::Loaded;
    assert_eq!(apply(&mut cluster), [assigned("m2", DesiredUnitState::Loaded, false)]);
}

#[test]
fn a_pending_unit_keeps_its_stopped_copy_unless_the_machine_lacks_the_replaced_file() {
    let mut cluster = cluster(DesiredUnitState::Launched, Some("m1"));
    apply(&mut cluster);
    set_reported_by(&mut cluster, &["m1"]);
    cluster.placements.get_mut(&unit("a.service")).unwrap().machine = None;
    cluster.units.get_mut(&unit("a.service")).unwrap().hash = "new".into();
    let health = Health::Down(muster_cluster::DownCause::Inactive);
    let status = CopyStatus { health, has_error: true, ..CopyStatus::UNKNOWN };
    cluster.copies.insert(unit("a.service"), [(id("m1"), status)].into());
    assert_eq!(apply(&mut cluster), []);
    cluster.outdated_files.insert((unit("a.service"), id("m1")));
    assert_eq!(
        apply(&mut cluster),
        [("m1".into(), Some(assignment_record(DesiredUnitState::Inactive, None)))]
    );
}

#[test]
fn only_a_stop_by_run_while_does_not_ask() {
    for (line, asks) in [("RunWhile=key:/a", false), ("WaitFor=key:/a", true)] {
        let mut cluster = cluster(DesiredUnitState::Launched, Some("m1"));
        let name = unit("a.service");
        cluster.units.get_mut(&name).unwrap().options =
            UnitOptions::parse(&name, &format!("[X-Muster]\n{line}")).unwrap();
        cluster.placements.get_mut(&name).unwrap().conditions =
            Some(Box::new(ConditionState { stopped: true, ..Default::default() }));
        assert_eq!(apply(&mut cluster)[0].1.as_ref().unwrap().ask, asks, "{line}");
    }
}

#[test]
fn a_sticky_unit_is_assigned_to_its_new_machine_when_the_old_copy_has_stopped() {
    for (health, is_assigned) in [
        (Health::Serving { pid: None }, false),
        (Health::Down(DownCause::Stopping), false),
        (Health::Down(DownCause::Inactive), true),
        (Health::Unknown, true),
    ] {
        let mut cluster = cluster(DesiredUnitState::Launched, Some("m2"));
        let name = unit("a.service");
        cluster.units.get_mut(&name).unwrap().options =
            UnitOptions::parse(&name, "[X-Muster]\nSticky=yes").unwrap();
        cluster.copies.insert(name, [(id("m1"), CopyStatus { health, ..CopyStatus::UNKNOWN })].into());
        assert_eq!(!apply(&mut cluster).is_empty(), is_assigned, "{health:?}");
    }
}
