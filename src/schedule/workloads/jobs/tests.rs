//! Tests of scheduled jobs: the planners run against a simulated store, and the tests play the machines.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use muster_cluster::Snapshot;
use muster_model::records::budget::Budget;
use muster_model::{self as model, ASSIGNMENTS_DIR, MACHINES_DIR, UNITS_DIR};

use super::*;
use crate::assignments::plan_assignments;
use crate::disruption::budget_members;
use crate::placement::plan;
use crate::placement::records::{add_job_steps, placement_record};

const RECORD_KEY: &str = "/muster/units/a.service";

struct Simulation {
    store: BTreeMap<String, Value>,
    now: Timestamp,
    index: u64,
}

fn unit() -> UnitName {
    "a.service".parse().unwrap()
}

impl Simulation {
    /// Starts an hourly job at 12:30 in a cluster of two machines. It is loaded on m1.
    fn new() -> Self {
        let options = json!({"job": {"schedule": ["hourly"]}});
        let record = json!({"hash": "h", "options": options, "desired": "launched", "generation": 1});
        let mut store = BTreeMap::from([(RECORD_KEY.to_string(), record)]);
        for id in ["m1", "m2"] {
            store.insert(
                format!("{MACHINES_DIR}/{id}/info"),
                json!({"id": id, "hostname": id, "boot_id": "b"}),
            );
        }
        let mut simulation = Self { store, now: Timestamp::MIN, index: 10 };
        simulation.advance_to("12:30:00");
        simulation.report("m1", json!({}));
        simulation
    }

    fn cluster(&self) -> ClusterView {
        let snapshot = Snapshot::from_values(&self.store);
        assert_eq!(snapshot.invalid, BTreeMap::new());
        let cluster = ClusterView::new(snapshot);
        ClusterView { may_declare_dead: true, ..cluster }
    }

    fn write(&mut self, key: String, value: Option<impl serde::Serialize>) {
        self.index += 1;
        match value {
            Some(value) => self.store.insert(key, json!(value)),
            None => self.store.remove(&key),
        };
    }

    /// Runs scheduling rounds until one writes nothing. Each round reads the store anew, as a new scheduler would.
    fn settle(&mut self) {
        for _ in 0..10 {
            let (cluster, before) = (self.cluster(), self.index);
            let mut actions = plan(&cluster);
            add_job_steps(&cluster, &Default::default(), &mut actions, self.now);
            for action in actions {
                let (unit, record) = placement_record(action, &cluster, before, "");
                self.write(model::placement_key(&unit), record);
            }
            for change in plan_assignments(&self.cluster(), &Default::default()).to_write {
                self.write(model::unit_assignment_key(&change.machine, &change.unit), change.record);
            }
            if self.index == before {
                return;
            }
        }
        panic!("the scheduler keeps writing: {:?}", self.store);
    }

    fn advance_to(&mut self, time: &str) {
        self.now = format!("2026-01-31T{time}Z").parse().unwrap();
        self.settle();
    }

    /// Makes a user request that sets `fields` in the unit record.
    fn request(&mut self, fields: Value) {
        let record = self.store.get_mut(RECORD_KEY).unwrap();
        record["generation"] = json!(record["generation"].as_u64().unwrap() + 1);
        record.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        self.settle();
    }

    fn assignment(&self, machine: &str) -> Value {
        self.store.get(&format!("{ASSIGNMENTS_DIR}/{machine}/a.service")).cloned().unwrap_or_default()
    }

    /// Reports that `machine` has applied its assignment. The unit is inactive unless `fields` says otherwise.
    fn report(&mut self, machine: &str, fields: Value) {
        let assigned = self.assignment(machine);
        let mut state = json!({
            "load": "loaded", "active": "inactive", "sub": "dead", "result": "success",
            "hash": assigned["hash"], "generation": assigned["generation"], "request": assigned["request"],
        });
        state.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        self.store.insert(format!("{MACHINES_DIR}/{machine}/units/a.service"), state);
        self.settle();
    }

    fn remove_keys(&mut self, prefix: &str) {
        self.store.retain(|key, _| !key.starts_with(prefix));
        self.settle();
    }

    fn job(&self) -> JobState {
        self.cluster().placements[&unit()].job.clone().unwrap()
    }

    fn outcomes(&self) -> Vec<RunOutcome> {
        self.job().history.iter().map(|run| run.outcome).collect()
    }

    fn is_launched(&self, machine: &str) -> bool {
        self.assignment(machine)["desired"] == "launched"
    }
}

fn failure() -> Value {
    json!({"active": "failed", "result": "exit-code", "exit": 3, "log": ["disk full"]})
}

#[test]
fn job_runs_at_its_time_and_records_the_result() {
    let mut sim = Simulation::new();
    let idle = sim.index;
    sim.advance_to("12:59:59");
    assert_eq!((sim.index, sim.is_launched("m1")), (idle, false), "an idle job causes no writes");
    assert_eq!(
        add_job_steps(&sim.cluster(), &Default::default(), &mut Vec::new(), sim.now),
        Some(Duration::from_secs(1))
    );
    sim.advance_to("13:00:00");
    assert!(sim.is_launched("m1"));
    sim.advance_to("13:05:00");
    sim.report("m1", json!({"finished": true, "since": "2026-01-31T13:00:42.5Z", "log": ["done"]}));
    let job = sim.job();
    let run = &job.history[0];
    assert_eq!(
        (run.outcome, run.seconds, run.exit, &*run.log[0]),
        (RunOutcome::Succeeded, 42, Some(0), "done")
    );
    assert_eq!(job.next_due().unwrap().to_string(), "2026-01-31T14:00:00Z");
    assert!(!sim.is_launched("m1"));
}

#[test]
fn missed_runs_are_made_up_once() {
    let mut sim = Simulation::new();
    sim.advance_to("17:10:00");
    sim.report("m1", json!({"finished": true}));
    assert_eq!(sim.job().history[0].start.cause.due.unwrap().to_string(), "2026-01-31T13:00:00Z");
    assert_eq!((sim.outcomes().len(), sim.is_launched("m1")), (1, false));
}

#[test]
fn stopped_job_makes_up_nothing() {
    let mut sim = Simulation::new();
    sim.request(json!({"desired": "loaded"}));
    sim.advance_to("17:10:00");
    sim.request(json!({"desired": "launched"}));
    sim.report("m1", json!({}));
    assert!(!sim.is_launched("m1"));
}

#[test]
fn slow_run_is_not_disturbed_by_due_times_or_requests() {
    let mut sim = Simulation::new();
    sim.advance_to("13:00:00");
    let started = sim.assignment("m1");
    sim.report("m1", json!({"active": "activating", "generation": 1}));
    sim.advance_to("15:30:00");
    sim.request(json!({"hash": "new", "verb": "restart"}));
    assert_eq!(sim.assignment("m1"), started);
    sim.report("m1", json!({"finished": true}));
    assert!(!sim.is_launched("m1"), "the machine has yet to load the new file");
    sim.report("m1", json!({}));
    assert!(sim.is_launched("m1") && sim.assignment("m1")["hash"] == "new");
    assert!(sim.assignment("m1")["generation"].as_u64() > started["generation"].as_u64());
}

#[test]
fn new_file_or_repeated_start_runs_nothing() {
    let mut sim = Simulation::new();
    for request in [json!({}), json!({"hash": "new"}), json!({"verb": "restart"})] {
        sim.request(request);
        sim.report("m1", json!({}));
        assert!(!sim.is_launched("m1") && sim.outcomes().is_empty());
    }
}

#[test]
fn run_now_runs_once_even_if_the_state_is_lost() {
    let mut sim = Simulation::new();
    sim.request(json!({"desired": "loaded", "run_now": 2}));
    sim.report("m1", json!({}));
    assert!(sim.is_launched("m1"));
    sim.report("m1", failure());
    assert_eq!((sim.job().history[0].exit, sim.is_launched("m1")), (Some(3), false));
    sim.request(json!({"desired": "inactive"}));
    sim.remove_keys("/muster/machines/m1/units");
    sim.request(json!({"desired": "launched"}));
    sim.report("m1", json!({}));
    assert!(!sim.is_launched("m1"));
}

#[test]
fn second_run_now_does_not_end_the_run_of_a_stopped_job() {
    let mut sim = Simulation::new();
    sim.request(json!({"desired": "loaded", "run_now": 2}));
    sim.report("m1", json!({}));
    sim.request(json!({"run_now": 3}));
    assert_eq!((sim.outcomes(), sim.is_launched("m1")), (vec![], true));
    sim.request(json!({}));
    assert_eq!((sim.outcomes(), sim.is_launched("m1")), (vec![RunOutcome::Stopped], false));
}

#[test]
fn run_clears_a_completion_from_before_the_schedule() {
    let mut sim = Simulation::new();
    let finished =
        PlacementRecord { finished_generation: Some(0), ..sim.cluster().placements[&unit()].clone() };
    sim.write(model::placement_key(&unit()), Some(finished));
    sim.advance_to("13:00:00");
    assert!(sim.is_launched("m1"));
    assert_eq!(sim.cluster().placements[&unit()].finished_generation, None);
}

#[test]
fn idle_service_is_available_while_its_timer_runs() {
    let mut sim = Simulation::new();
    let options = json!({"job": {"service": "b.service"}});
    let timer = json!({"hash": "h", "options": options, "desired": "launched", "generation": 1});
    let service = json!({"hash": "h", "options": {}, "desired": "inactive", "generation": 1});
    sim.write(format!("{UNITS_DIR}/b.timer"), Some(timer));
    sim.write(format!("{UNITS_DIR}/b.service"), Some(service));
    let budget: Budget = serde_json::from_str(r#"{"units":["b.service"],"max_unavailable":1}"#).unwrap();
    let mut cluster = sim.cluster();
    // An idle timer must not hide a running one.
    let timer = cluster.units[&"b.timer".parse::<UnitName>().unwrap()].clone();
    cluster.units.insert("a.timer".parse().unwrap(), timer);
    assert_eq!(budget_members(&cluster, "b", &budget).down.len(), 1);
    cluster.set_only_copy(
        &"b.timer".parse().unwrap(),
        &"m1".parse().unwrap(),
        muster_cluster::Health::Serving { pid: None },
    );
    assert_eq!(budget_members(&cluster, "b", &budget).down.len(), 0);
}

#[test]
fn stop_ends_the_run() {
    let mut sim = Simulation::new();
    sim.advance_to("13:00:00");
    sim.report("m1", json!({"active": "activating"}));
    sim.request(json!({"desired": "loaded"}));
    assert_eq!((sim.outcomes(), sim.is_launched("m1")), (vec![RunOutcome::Stopped], false));
    assert_eq!((sim.job().repeat, sim.job().schedule), (None, None));
}

#[test]
fn drain_waits_for_the_run_and_the_next_run_waits_for_the_move() {
    let mut sim = Simulation::new();
    sim.advance_to("13:00:00");
    sim.store.insert("/muster/settings/m1".into(), json!({"drain": true}));
    sim.advance_to("14:10:00");
    assert!(sim.is_launched("m1") && sim.assignment("m2").is_null());
    sim.report("m1", json!({"finished": true}));
    assert_eq!(
        (sim.outcomes(), &sim.assignment("m1")["desired"]),
        (vec![RunOutcome::Succeeded], &json!("inactive"))
    );
    sim.report("m2", json!({}));
    assert!(!sim.is_launched("m2"), "m1 still has the job");
    sim.remove_keys("/muster/machines/m1/units");
    assert!(sim.is_launched("m2"));
}

#[test]
fn run_on_a_lost_machine_is_repeated_elsewhere() {
    let mut sim = Simulation::new();
    sim.advance_to("13:00:00");
    sim.remove_keys("/muster/machines/m1");
    assert_eq!((sim.outcomes(), sim.is_launched("m1")), (vec![RunOutcome::Interrupted], false));
    sim.report("m2", json!({}));
    assert!(sim.is_launched("m2"));
    sim.report("m2", json!({"finished": true}));
    assert_eq!(sim.outcomes(), [RunOutcome::Interrupted, RunOutcome::Succeeded]);
}

#[test]
fn guarded_run_is_not_repeated_while_the_lost_machine_may_still_run_it() {
    let mut sim = Simulation::new();
    sim.request(json!({"partition": "stop", "stop_within": 30}));
    sim.report("m1", json!({}));
    sim.advance_to("13:00:00");
    assert_eq!(sim.assignment("m1")["stop_within"], 30);
    sim.remove_keys("/muster/machines/m1");
    assert!(sim.assignment("m2").is_null() && sim.job().current.is_none());
}

#[test]
fn idle_job_is_available_and_leaves_a_lost_machine_without_running() {
    let mut sim = Simulation::new();
    let budget: Budget = serde_json::from_str(r#"{"units":["a.service"],"max_unavailable":1}"#).unwrap();
    let members = budget_members(&sim.cluster(), "b", &budget);
    assert_eq!((members.members.len(), members.down.len()), (1, 0));
    sim.remove_keys("/muster/machines/m1");
    sim.report("m2", json!({}));
    assert_eq!((&sim.assignment("m2")["desired"], sim.outcomes()), (&json!("loaded"), vec![]));
}

#[test]
fn failed_run_is_retried_with_backoff_up_to_the_limit() {
    let mut sim = Simulation::new();
    sim.request(
        json!({"options": {"job": {"schedule": ["hourly"]}, "on_failure": "restart", "failure_limit": 2}}),
    );
    sim.report("m1", json!({}));
    for time in ["13:00:00", "13:00:01", "13:00:03"] {
        assert!(!sim.is_launched("m1"), "{time}");
        sim.advance_to(time);
        assert!(sim.is_launched("m1"), "{time}");
        sim.report("m1", failure());
    }
    sim.advance_to("13:59:00");
    assert_eq!((sim.outcomes().len(), sim.is_launched("m1")), (3, false));
}

#[test]
fn run_that_cannot_start_fails_after_the_timeout() {
    let mut sim = Simulation::new();
    sim.advance_to("13:00:00");
    sim.report("m1", json!({"generation": 1, "problem": "no space"}));
    sim.advance_to("13:00:59");
    assert!(sim.is_launched("m1"));
    sim.advance_to("13:01:00");
    assert_eq!((sim.outcomes(), &*sim.job().history[0].problem), (vec![RunOutcome::Failed], "no space"));
}

#[test]
fn history_and_output_are_limited() {
    let mut sim = Simulation::new();
    let log: Vec<String> = (0..5).map(|line| line.to_string().repeat(MAX_OUTPUT_BYTES / 4)).collect();
    for hour in 13..=13 + MAX_RUNS_IN_HISTORY {
        sim.advance_to(&format!("{hour}:00:00"));
        sim.report("m1", json!({"finished": true, "log": log}));
    }
    let history = sim.job().history;
    assert_eq!(
        (history.len(), history[0].start.number, &history[0].log[..]),
        (MAX_RUNS_IN_HISTORY, 2, &log[1..])
    );
}
