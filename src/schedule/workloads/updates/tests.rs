//! Runs whole updates against simulated machines, with the scheduler's real parsing, planning and budgets.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::json;

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::view::update_status::UpdateStatus;
use muster_cluster::{ClusterView, Snapshot};
use muster_model::options::UnitOptions;
use muster_model::records::budget::Budget;
use muster_model::records::unit::{UnitRecord, UnitState, UnitVersion, UpdateRequest};
use muster_model::records::update::{UpdatePhase, UpdateProgress, progress_key};
use muster_model::tree::VersionedValue;
use muster_model::{self as model, RecordTime};

use super::{ReplicaTimers, plan_updates, unfinished_updates};
use crate::assignments::plan_assignments;
use crate::disruption::admission::update_budget_slots;

use crate::placement::records::placement_record;
use crate::workloads::runs::RunsSnapshot;
use crate::{PlacementAction, plan};

const REPLICAS: usize = 5;
/// Each round of the simulation takes one second.
const MAX_ROUNDS: usize = 400;

/// A running copy. Its hash says how it behaves: `crashes…` fails, `hangs…` never passes its health check.
/// `…closed` passes it, but refuses clients.
#[derive(Clone, Debug)]
struct RunningCopy {
    hash: String,
    generation: u64,
    request: u64,
    age: u32,

    is_broken: bool,
    restarts: u64,
}

impl RunningCopy {
    fn has_heartbeat(&self) -> bool {
        self.age >= 2 && self.hash.starts_with("good") && !self.is_broken
    }

    fn state(&self) -> UnitState {
        let active = if self.age == 0 {
            "activating"
        } else if self.is_broken || self.hash.starts_with("crashes") {
            "failed"
        } else {
            "active"
        };
        let refusing = (self.hash.ends_with("closed") && self.age >= 9).then_some("10.0.0.1:80");
        let state = json!({"load": "loaded", "active": active, "sub": "", "result": "exit-code", "hash": self.hash,
            "generation": self.generation, "request": self.request, "restarts": self.restarts,
            "refusing_address": refusing});
        serde_json::from_value(state).unwrap()
    }
}

type Entries = BTreeMap<String, VersionedValue>;

struct Simulation {
    record: UnitRecord,
    schedule: Entries,
    machines: BTreeSet<MachineId>,
    copies: BTreeMap<(MachineId, UnitName), RunningCopy>,
    budgets: BTreeMap<String, Budget>,
    timers: BTreeMap<(UnitName, u64), ReplicaTimers>,

    /// A replica that fails with every version.
    broken_replica: Option<UnitName>,
    /// A replica whose port is closed with the first version.
    closed_replica: Option<UnitName>,
    /// A file whose running copies work, but with which no new copy does.
    outdated_hash: Option<&'static str>,
    round: u64,
    fewest_listed: usize,
    most_copies: usize,
    /// The replicas that have ever run a broken version.
    affected: BTreeSet<UnitName>,
}

fn template() -> UnitName {
    "web@.service".parse().unwrap()
}

fn options(lines: &str) -> UnitOptions {
    let text =
        format!("[X-Muster]\nReplicas={REPLICAS}\nHeartbeat=yes\nUpdateHealthy=4\nUpdateDrain=2\n{lines}");
    UnitOptions::parse(&template(), &text).unwrap()
}

fn entry(value: &impl serde::Serialize) -> VersionedValue {
    VersionedValue { value: serde_json::to_string(value).unwrap(), modified_index: 1 }
}

impl Simulation {
    /// Starts the replicas of version `good1` on four machines.
    fn new(lines: &str) -> Self {
        let options = options(lines);
        let record = json!({"hash": "good1", "options": options, "desired": "launched", "generation": 1});
        let (schedule, copies, budgets, timers, affected) = Default::default();
        let mut simulation = Self {
            record: serde_json::from_value(record).unwrap(),
            machines: ["m1", "m2", "m3", "m4"].map(|id| id.parse().unwrap()).into(),
            schedule,
            copies,
            budgets,
            timers,

            broken_replica: None,
            closed_replica: None,
            outdated_hash: None,
            round: 0,
            fewest_listed: 0,
            most_copies: 0,
            affected,
        };
        (0..5).for_each(|_| simulation.step());
        simulation.fewest_listed = simulation.listed();
        assert_eq!(simulation.fewest_listed, REPLICAS);
        simulation
    }

    fn submit(&mut self, hash: &str) {
        let record = &mut self.record;
        let mut previous = record.update.as_ref().map(|request| request.previous.clone()).unwrap_or_default();
        previous.push(UnitVersion {
            id: record.version_id().unwrap_or(record.generation),
            hash: std::mem::replace(&mut record.hash, hash.into()),
            options: record.options.clone(),
            on_partition: record.on_partition,
            stop_seconds: None,
            replicas_override: None,
        });
        record.generation += 1;
        let policy = *record.options.update.clone().unwrap();
        record.update =
            Some(Box::new(UpdateRequest { id: record.generation, previous, policy, ..Default::default() }));
    }

    fn submit_with(&mut self, hash: &str, lines: &str) {
        self.submit(hash);
        self.record.options = options(lines);
        self.request().policy = *options(lines).update.unwrap();
    }

    fn lose_machine(&mut self) {
        let lost = self.machines.pop_first().unwrap();
        self.copies.retain(|(id, _), _| *id != lost);
    }

    fn request(&mut self) -> &mut UpdateRequest {
        self.record.update.as_mut().unwrap()
    }

    fn snapshot(&self) -> Snapshot {
        let info = |id: &MachineId| {
            (model::machine_info_key(id), entry(&json!({"id": id, "hostname": id, "boot_id": "b"})))
        };
        let states = self
            .copies
            .iter()
            .map(|((id, unit), copy)| (model::unit_state_key(id, unit), entry(&copy.state())));
        let mut files: Entries = self.machines.iter().map(info).chain(states).collect();
        files.insert(model::unit_record_key(&template()), entry(&self.record));
        for ((id, unit), copy) in self.copies.iter().filter(|(_, copy)| copy.has_heartbeat()) {
            let beat = json!({"since": "2030-01-01T00:00:00Z", "ttl": 10, "source": "agent",
                "port_closed": copy.hash.ends_with("closed") || copy.hash == "good1" && self.closed_replica.as_ref() == Some(unit)});
            files.insert(format!("{}/beats/{unit}", model::machine_dir(id)), entry(&beat));
        }
        Snapshot::from_files(files.iter().chain(&self.schedule))
    }

    fn cluster(&self) -> ClusterView {
        ClusterView { may_declare_dead: true, ..ClusterView::new(self.snapshot()) }
    }

    fn write(&mut self, key: String, value: Option<impl serde::Serialize>) {
        match value {
            Some(value) => self.schedule.insert(key, entry(&value)),
            None => self.schedule.remove(&key),
        };
    }

    fn run_scheduler(&mut self) {
        let mut cluster = self.cluster();
        cluster.budgets = Some(self.budgets.clone().into_iter().collect());

        let updates =
            plan_updates(&cluster, &Default::default(), &mut self.timers, Duration::from_secs(self.round));
        let mut actions = plan(&cluster);
        crate::placement::add_for_other_units(&mut actions, updates.steps.clone());
        for (template, progress) in updates.progress {
            self.write(progress_key(&template), progress);
        }
        let (runs, now) = (RunsSnapshot::default(), RecordTime::new(jiff::Timestamp::MIN));
        let allowed = update_budget_slots(
            (&cluster, &Default::default()),
            &self.budgets,
            None,
            actions,
            &runs,
            &BTreeMap::new(),
            now,
        );
        self.budgets.extend(allowed.budgets);
        for action in allowed.actions.into_iter().map(|(action, _)| action).collect::<Vec<PlacementAction>>()
        {
            let (unit, placement) = placement_record(action, &cluster, self.round, "");
            self.write(model::placement_key(&unit), placement);
        }
    }

    fn run_agents(&mut self) {
        let before = std::mem::take(&mut self.copies);
        for change in plan_assignments(&self.cluster(), &Default::default()).to_write {
            let (key, Some(assigned)) = ((change.machine, change.unit), change.record) else { continue };
            let kept = before.get(&key).filter(|copy| copy.hash == assigned.hash).cloned();
            if let Some(old) = before.get(&key).filter(|_| kept.is_none()) {
                assert!(
                    assigned.generation > old.generation,
                    "an agent starts a new file only for a new placement"
                );
            }
            let copy = RunningCopy {
                is_broken: self.broken_replica.as_ref() == Some(&key.1)
                    || self.outdated_hash == Some(assigned.hash.as_str())
                        && kept.as_ref().is_none_or(|copy| copy.is_broken),
                hash: assigned.hash,
                restarts: kept.as_ref().map_or(0, |copy| copy.restarts),
                generation: assigned.generation,
                request: assigned.unit_generation,
                age: kept.as_ref().map_or(0, |copy| copy.age + 1),
            };

            if !copy.hash.starts_with("good") {
                self.affected.insert(key.1.clone());
            }
            self.copies.insert(key, copy);
        }
    }

    fn step(&mut self) {
        self.round += 1;
        self.run_scheduler();
        self.run_agents();
        self.fewest_listed = self.fewest_listed.min(self.listed());
        self.most_copies = self.most_copies.max(self.copies.len());
    }

    fn listed(&self) -> usize {
        self.copies.values().filter(|copy| copy.has_heartbeat()).count()
    }

    fn count(&self, hash: &str) -> usize {
        self.copies.values().filter(|copy| copy.hash == hash).count()
    }

    fn progress(&self) -> UpdateProgress {
        self.cluster().updates.remove(&template()).unwrap()
    }

    /// Runs until the update needs the scheduler no longer, and returns the number of rounds.
    fn finish(&mut self) -> usize {
        for round in 0..MAX_ROUNDS {
            if unfinished_updates(&self.cluster()).is_empty() {
                (0..4).for_each(|_| self.step());
                return round;
            }
            self.step();
        }
        panic!("the update does not end: {:?}\n{:#?}", self.progress(), self.copies);
    }
}

#[test]
fn an_update_keeps_its_limits() {
    for (lines, fewest_listed, most_copies) in
        [("Update=rolling", 4, 5), ("MaxUnavailable=2", 3, 5), ("MaxSurge=2", 5, 7), ("Update=replace", 0, 5)]
    {
        let mut it = Simulation::new(lines);
        it.submit("good2");
        it.finish();
        assert_eq!(
            (it.progress().phase, it.count("good2"), it.copies.len()),
            (UpdatePhase::Done, 5, 5),
            "{lines}"
        );
        assert_eq!((it.fewest_listed, it.most_copies), (fewest_listed, most_copies), "{lines}");
    }
}

#[test]
fn a_broken_version_reaches_one_replica_and_is_reverted() {
    for (hash, lines, cause) in [
        ("crashes", "Update=rolling", "web@1.service failed (exit-code)"),
        (
            "hangs",
            "Update=rolling",
            "web@1.service is not healthy after 8s: it has not passed its health check",
        ),
        (
            "hangs",
            "UpdateDeadline=20",
            "web@1.service is not healthy after 20s: it has not passed its health check",
        ),
        ("crashes", "MaxSurge=1", "web@6.service failed (exit-code)"),
    ] {
        let mut it = Simulation::new(lines);
        it.submit(hash);
        it.finish();
        assert_eq!((it.progress().phase, it.progress().failure.as_str()), (UpdatePhase::Reverted, cause));
        assert_eq!((it.count("good1"), it.listed(), it.copies.len(), it.affected.len()), (5, 5, 5, 1));
    }
}

#[test]
fn a_restart_between_two_rounds_fails_an_update_only_with_the_new_file() {
    for (crashing, phase) in [("good1", UpdatePhase::Done), ("good2", UpdatePhase::Reverted)] {
        let mut it = Simulation::new("Update=rolling");
        it.submit("good2");
        while it.count("good2") < 2 {
            it.step();
        }
        it.copies.values_mut().filter(|copy| copy.hash == crashing).for_each(|copy| copy.restarts += 1);
        it.finish();
        assert_eq!(it.progress().phase, phase, "{crashing}");
    }
}

#[test]
fn without_auto_revert_a_failed_update_stays_until_the_next_one() {
    let mut it = Simulation::new("AutoRevert=no");
    it.submit("crashes");
    it.finish();
    assert_eq!((it.progress().phase, it.count("crashes"), it.listed()), (UpdatePhase::Failed, 1, 4));
    it.submit("good2");
    it.finish();
    assert_eq!((it.count("good2"), it.fewest_listed), (5, 4));
}

#[test]
fn a_revert_ends_although_a_replica_fails_with_every_version() {
    let mut it = Simulation::new("Update=rolling");
    it.submit("good2");
    while it.count("good2") < 3 {
        it.step();
    }
    it.broken_replica = Some("web@3.service".parse().unwrap());
    it.finish();
    assert_eq!((it.progress().phase, it.count("good1")), (UpdatePhase::Reverted, 5));
}

#[test]
fn a_return_stops_at_the_first_working_replica_that_the_old_file_breaks() {
    for (is_requested, updated) in [(true, 1), (true, 4), (false, 4)] {
        let mut it = Simulation::new("Update=rolling");
        it.submit("good2");
        while it.count("good2") < updated || it.listed() < REPLICAS {
            it.step();
        }
        it.outdated_hash = Some("good1");
        if is_requested {
            it.submit("good1");
        } else {
            it.broken_replica = Some("web@4.service".parse().unwrap());
        }
        it.finish();
        let listed = if is_requested { 4 } else { 3 };
        assert_eq!((it.progress().phase, it.listed()), (UpdatePhase::Failed, listed), "{:?}", it.progress());
    }
}

#[test]
fn a_replica_that_fails_by_itself_stops_no_rollback() {
    for broken in ["web@1.service", "web@5.service"] {
        let mut it = Simulation::new("Update=rolling\nAutoRevert=no");
        it.submit("good2");
        while it.count("good2") < 3 || it.listed() < REPLICAS {
            it.step();
        }
        it.broken_replica = Some(broken.parse().unwrap());
        it.step();
        it.submit("good1");
        // The scheduler is faster than the machines.
        (0..3).for_each(|_| it.run_scheduler());
        it.finish();
        assert_eq!((it.progress().phase, it.count("good1")), (UpdatePhase::Done, 5), "{broken}");
    }
}

#[test]
fn no_step_begins_before_the_machines_have_seen_the_request() {
    let mut it = Simulation::new("Update=rolling");
    it.submit("good2");
    (0..5).for_each(|_| it.run_scheduler());
    let cluster = it.cluster();
    assert!(cluster.placements.keys().all(|unit| cluster.units[unit].hash == "good1"));
}

#[test]
fn a_canary_and_a_paused_update_wait_for_the_user() {
    let mut it = Simulation::new("Update=canary\nMaxUnavailable=2");
    it.submit("good2");
    (0..60).for_each(|_| it.step());
    assert_eq!((it.progress().phase, it.count("good2"), it.listed()), (UpdatePhase::Canary, 1, 5));
    it.request().promoted = true;
    (0..2).for_each(|_| it.step());
    it.request().paused = true;
    (0..60).for_each(|_| it.step());
    assert_eq!((it.count("good2"), it.listed()), (3, 5));
    it.request().paused = false;
    it.finish();
    assert_eq!(it.count("good2"), 5);
}

#[test]
fn a_replica_that_scaling_turns_into_an_extra_one_keeps_its_version() {
    let mut it = Simulation::new("MaxSurge=1");
    it.submit("good2");
    (0..2).for_each(|_| it.step());
    it.record.replicas_override = Some(1);
    it.finish();
    assert_eq!((it.count("good2"), it.copies.len()), (1, 1));
}

#[test]
fn a_budget_limits_the_steps() {
    let mut it = Simulation::new("MaxUnavailable=3");
    let budget =
        |limit: u32| serde_json::from_value(json!({"units": ["web@*"], "max_unavailable": limit})).unwrap();
    it.budgets.insert("web".into(), budget(0));
    it.submit("good2");
    (0..30).for_each(|_| it.step());
    assert_eq!(
        it.progress().waiting_for,
        "room in budget web: at most 0 of 5 may be unavailable, currently unavailable: none"
    );
    it.budgets.insert("web".into(), budget(1));
    while !unfinished_updates(&it.cluster()).is_empty() {
        it.step();
        assert!(it.round < MAX_ROUNDS as u64);
        assert!(it.listed() >= 4, "{:#?}", it.copies);
    }
    assert_eq!(it.count("good2"), 5);
}

#[test]
fn extra_replicas_do_not_exhaust_a_budget() {
    for (hash, result) in [("good2", "good2"), ("crashes", "good1")] {
        let mut it = Simulation::new("MaxSurge=2");
        let budget = serde_json::from_value(json!({"units": ["web@*"], "max_unavailable": 1})).unwrap();
        it.budgets.insert("web".into(), budget);
        it.submit(hash);
        it.finish();
        assert_eq!((it.count(result), it.copies.len(), it.fewest_listed), (5, 5, 5));
    }
}

#[test]
fn a_changed_replica_count_lasts_only_if_the_update_succeeds() {
    for (hash, count, result, copies) in [
        ("crashes", 1, "good1", 5),
        ("crashes", 7, "good1", 5),
        ("good2", 2, "good2", 2),
        ("good2", 7, "good2", 7),
    ] {
        for policy in ["Update=rolling", "MaxSurge=1"] {
            let mut it = Simulation::new(policy);
            it.submit_with(hash, &format!("{policy}\nReplicas={count}"));
            it.finish();
            let case = format!("{hash} {count} {policy}");
            assert_eq!((it.count(result), it.listed(), it.copies.len()), (copies, copies, copies), "{case}");
            assert!(it.fewest_listed >= copies.min(4), "{case}");
        }
    }
}

#[test]
fn an_update_goes_on_without_a_replica_that_has_no_machine() {
    for rounds_before_loss in [0, 12, 25] {
        let mut it = Simulation::new("Update=rolling\nMaxPerMachine=2");
        it.submit("good2");
        (0..rounds_before_loss).for_each(|_| it.step());
        (0..2).for_each(|_| it.lose_machine());
        it.finish();
        assert_eq!((it.progress().phase, it.count("good2")), (UpdatePhase::Done, 4), "{rounds_before_loss}");
        it.machines.insert("m5".parse().unwrap());
        it.finish();
        assert_eq!(it.count("good2"), 5);
    }
}

#[test]
fn a_file_that_cannot_be_placed_is_reverted() {
    let mut it = Simulation::new("Update=rolling");
    it.submit_with("good2", "Update=rolling\n[X-Fleet]\nMachineMetadata=role=none");
    it.finish();
    assert!(it.progress().failure.contains("no machine is eligible"), "{:?}", it.progress());
    assert_eq!((it.count("good1"), it.fewest_listed), (5, 5));

    it.submit_with("good3", "Update=rolling\n[X-Fleet]\nMachineOf=absent.service");
    it.finish();
    assert!(it.progress().failure.contains("is pending"), "{:?}", it.progress());
    assert_eq!((it.count("good1"), it.fewest_listed), (5, 4));
}

#[test]
fn without_room_for_an_extra_replica_the_update_proceeds_in_place_if_it_may() {
    for (lines, result, fewest_listed) in [("", "good2", 4), ("MaxUnavailable=0", "good1", 5)] {
        let mut it = Simulation::new("MaxSurge=1");
        it.machines.insert("m5".parse().unwrap());
        it.record.options = options(&format!("MaxSurge=1\nMaxPerMachine=1\n{lines}"));
        (0..5).for_each(|_| it.step());
        it.fewest_listed = it.listed();
        it.submit("good2");
        it.finish();
        assert_eq!((it.count(result), it.fewest_listed), (5, fewest_listed), "{:?}", it.progress());
    }
}

#[derive(Clone, Debug)]
enum Event {
    Wait(u8),
    NewScheduler,
    LoseMachine,
    Submit(&'static str),
    Scale(u32),
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => (1..12u8).prop_map(Event::Wait),
        1 => Just(Event::NewScheduler),
        1 => Just(Event::LoseMachine),
        2 => prop::sample::select(vec!["good1", "good2", "good3", "crashes", "hangs"]).prop_map(Event::Submit),
        1 => (1..7u32).prop_map(Event::Scale),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn all_replicas_end_with_one_healthy_version_whatever_happens(
        lines in prop::sample::select(vec!["Update=rolling", "MaxSurge=1", "MaxSurge=2\nMaxUnavailable=2", "Update=replace"]),
        events in prop::collection::vec(event(), 0..12),
    ) {
        let mut it = Simulation::new(lines);
        it.submit("good2");
        for event in events {
            match event {
                Event::Wait(rounds) => (0..rounds).for_each(|_| it.step()),
                Event::NewScheduler => it.timers.clear(),
                Event::LoseMachine if it.machines.len() > 1 => it.lose_machine(),
                Event::Submit(hash) if hash != it.record.hash => it.submit(hash),
                Event::Scale(count) => it.record.replicas_override = Some(count),
                Event::LoseMachine | Event::Submit(_) => {}
            }
        }
        it.finish();
        let count = it.record.replicas_override.map_or(REPLICAS, |count| count as usize);
        let hashes: BTreeSet<&String> = it.copies.values().map(|copy| &copy.hash).collect();
        prop_assert_eq!((hashes.len(), it.listed(), it.copies.len()), (1, count, count), "{:#?}", it.copies);
        prop_assert_eq!(hashes.contains(&it.record.hash), it.record.hash.starts_with("good"));
    }
}

#[test]
fn an_update_goes_in_place_if_an_extra_replica_would_lack_its_sidecar() {
    for (sidecars, surge) in [(REPLICAS, 0), (REPLICAS + 1, 1)] {
        let mut simulation = Simulation::new("MaxSurge=1\n[Unit]\nRequires=side@%i.service");
        let side =
            json!({"hash": "s", "options": {"replicas": sidecars}, "desired": "inactive", "generation": 1});
        simulation.write("/muster/units/side@.service".into(), Some(side));
        simulation.submit("good2");
        simulation.finish();
        assert_eq!((simulation.count("good2"), simulation.most_copies), (REPLICAS, REPLICAS + surge));
    }
}

#[test]
fn an_extra_replica_leaves_a_new_port_to_its_siblings() {
    let lines = |port: u16| format!("MaxSurge=1\nPort={port}\nHealthCheck=tcp:{port}");
    let mut simulation = Simulation::new(&lines(80));
    simulation.record.replicas_override = Some(4);
    (0..5).for_each(|_| simulation.step());
    simulation.most_copies = 0;
    simulation.submit_with("good2", &lines(81));
    simulation.finish();
    assert_eq!((simulation.count("good2"), simulation.most_copies), (4, 4));
}

#[test]
fn a_pending_replica_gets_the_file_that_finds_it_a_machine() {
    let mut simulation = Simulation::new("[X-Fleet]\nMachineID=m1");
    (simulation.record.options, simulation.record.replicas_override) =
        (options("MaxPerMachine=1\n[X-Fleet]\nMachineID=m1"), Some(2));
    (0..15).for_each(|_| simulation.step());
    simulation.submit_with("good2", "MaxPerMachine=1");
    simulation.finish();
    assert_eq!(simulation.count("good2"), 2);
}

#[test]
fn a_lost_home_does_not_revert_the_file_that_names_another_machine() {
    let mut simulation = Simulation::new("Sticky=yes\n[X-Fleet]\nMachineID=m1");
    simulation.record.replicas_override = Some(1);
    simulation.write(
        "/muster/schedule/homes/web@1.service".into(),
        Some(json!({"machine": "m1", "hostname": "m1"})),
    );
    simulation.lose_machine();
    simulation.submit_with("good2", "Sticky=yes\n[X-Fleet]\nMachineID=m2");
    (0..60).for_each(|_| simulation.step());
    assert_eq!(simulation.cluster().units[&"web@1.service".parse().unwrap()].hash, "good2");
}

#[test]
fn a_file_that_closes_the_port_is_reverted_unless_it_was_closed_before() {
    for count in [1, 2, 5] {
        let mut simulation = Simulation::new("Update=rolling");
        simulation.record.replicas_override = Some(count);
        (0..5).for_each(|_| simulation.step());
        simulation.submit("good2-closed");
        for _ in 0..60 {
            simulation.step();
            assert!(simulation.count("good2-closed") <= 1, "{count}");
        }
        assert!(simulation.progress().failure.contains("refuses clients"), "{:?}", simulation.progress());
        assert_eq!(simulation.count("good1"), count as usize);
    }
    let mut simulation = Simulation::new("Update=rolling");
    simulation.record.hash = "good1-closed".into();
    simulation.copies.clear();
    (0..15).for_each(|_| simulation.step());
    simulation.submit("good2-closed");
    simulation.finish();
    assert_eq!(simulation.count("good2-closed"), REPLICAS);
}

#[test]
fn a_replica_that_refuses_clients_gets_the_new_file_first() {
    for unit in model::replicas::instance_names(&template(), REPLICAS as u32) {
        let mut simulation = Simulation::new("Update=rolling");
        simulation.closed_replica = Some(unit.clone());
        simulation.submit("good2");
        let first = (0..MAX_ROUNDS).find_map(|_| {
            simulation.step();
            simulation.copies.iter().find(|(_, copy)| copy.hash == "good2").map(|((_, unit), _)| unit.clone())
        });
        assert_eq!(first, Some(unit));
    }
}

#[test]
fn an_update_that_waits_for_the_user_does_not_end_with_its_other_replicas() {
    for (lines, is_paused, count) in [
        ("Update=canary", false, Some(1)),
        ("Update=canary\nReplicas=1", false, None),
        ("Update=rolling", true, Some(1)),
    ] {
        let mut simulation = Simulation::new("Update=rolling");
        simulation.submit_with("good2", lines);
        (0..if is_paused { 5 } else { 30 }).for_each(|_| simulation.step());
        simulation.request().paused = is_paused;
        simulation.record.replicas_override = count;
        (0..30).for_each(|_| simulation.step());
        simulation.record.replicas_override = None;
        (0..30).for_each(|_| simulation.step());
        assert_eq!((simulation.count("good1"), simulation.count("good2")), (4, 1), "{lines}");
        simulation.request().paused = false;
        simulation.request().promoted = true;
        simulation.finish();
        assert_eq!(simulation.count("good1"), 0, "{lines}");
    }
}

#[test]
fn a_second_canary_replaces_the_first() {
    for (lines, stable) in [("Update=canary", 4), ("Update=canary\nMaxSurge=1", 5)] {
        let mut simulation = Simulation::new(lines);
        for hash in ["good2", "good3"] {
            simulation.submit(hash);
            (0..40).for_each(|_| simulation.step());
        }
        assert_eq!(["good1", "good2", "good3"].map(|hash| simulation.count(hash)), [stable, 0, 1], "{lines}");
    }
}

#[test]
fn a_finished_update_names_a_pending_replica_that_runs_the_old_file() {
    let mut simulation = Simulation::new("Update=rolling");
    simulation.submit("good2");
    simulation.finish();
    let outdated_copy = |simulation: &Simulation| {
        UpdateStatus::latest(&ClusterView::new(simulation.snapshot()), &template()).unwrap().outdated_copy
    };
    let (id, unit) = simulation.copies.keys().next().unwrap().clone();
    let mut placement = simulation.cluster().placements[&unit].clone();
    placement.machine = None;

    simulation.write(model::placement_key(&unit), Some(placement));
    assert_eq!(outdated_copy(&simulation), None);
    simulation.copies.values_mut().next().unwrap().hash = "good1".into();
    assert!(outdated_copy(&simulation).unwrap().starts_with(&format!("{unit} still runs")));
    assert!(simulation.cluster().copy(&unit, &id).is_in_service());
}
