use serde_json::{Value, json};

use muster_cluster::Snapshot;

use super::*;

/// The keys that differ from a cluster in which `web@1` serves on m1 and `web@2` on m2. `null` deletes a key.
type Differences = Vec<(&'static str, Value)>;

const OTHER_STATE: &str = "machines/m2/units/web@2.service";
const OTHER_HEARTBEAT: &str = "machines/m2/beats/web@2.service";

fn state(active: &str) -> Value {
    json!({"load": "loaded", "active": active, "sub": "", "hash": "h", "generation": 7, "request": 1})
}

fn record(options: Value) -> Value {
    json!({"hash": "h", "options": options, "desired": "launched", "generation": 1})
}

fn placement(machine: Value) -> Value {
    json!({"machine": machine, "generation": 7, "reason": "", "since": ""})
}

fn cluster(differences: &Differences) -> ClusterState {
    let mut values = BTreeMap::new();
    for number in [1, 2] {
        let (id, unit) = (format!("m{number}"), format!("web@{number}.service"));
        values.extend([
            (format!("machines/{id}/info"), json!({"id": id, "hostname": id, "boot_id": "b"})),
            (format!("machines/{id}/units/{unit}"), state("active")),
            (
                format!("machines/{id}/beats/{unit}"),
                json!({"since": "2030-01-01T00:00:00Z", "ttl": 10, "source": "agent"}),
            ),
            (format!("units/{unit}"), record(json!({"heartbeat": true}))),
            (format!("schedule/{unit}"), placement(json!(id))),
            (
                format!("assignments/{id}/{unit}"),
                json!({"hash": "h", "desired": "launched", "generation": 7, "request": 1}),
            ),
        ]);
    }
    values.extend(differences.iter().map(|(key, value)| (key.to_string(), value.clone())));
    let present = values.iter().filter(|(_, value)| !value.is_null());
    let snapshot = Snapshot::from_values(present.map(|(key, value)| (format!("/muster/{key}"), value)));
    ClusterState {
        may_declare_dead: true,
        budgets: Some(snapshot.budgets.to_map()),
        ..ClusterState::new(&snapshot)
    }
}

fn step_of(cluster: &ClusterState, unit: &str) -> PlannedStep {
    PlannedStep::of_units(cluster, PlannedStepKind::Update, [&unit.parse().unwrap()])
}

#[test]
fn a_reboot_that_drains_waits_only_for_the_copies_that_cannot_hand_over() {
    let waits = |options: Value, drains| {
        let broken = vec![(OTHER_STATE, state("failed")), (OTHER_HEARTBEAT, Value::Null)];
        let cluster = cluster(&[broken, vec![("units/web@1.service", record(options))]].concat());
        ServiceGate::default().reboot_wait(&cluster, &"m1".parse().unwrap(), drains).is_some()
    };
    assert!(waits(json!({"heartbeat": true}), false));
    assert!(!waits(json!({"heartbeat": true}), true));
    assert!(waits(json!({"heartbeat": true, "sticky": true}), true));
}

/// Returns whether stopping `web@1` waits for a repair, or `None` if it need not wait.
fn wait(differences: &Differences, is_ordered: bool) -> Option<bool> {
    let cluster = cluster(differences);
    ServiceGate::default()
        .check(&cluster, &PlannedStep { is_ordered, ..step_of(&cluster, "web@1.service") })
        .map(|wait| wait.is_broken)
}

fn down(more: Differences) -> Differences {
    [vec![(OTHER_STATE, Value::Null), (OTHER_HEARTBEAT, Value::Null)], more].concat()
}

fn reboot(phase: &str) -> (&'static str, Value) {
    let record = json!({"since": "2030-01-01T00:00:00Z", "boot_id": "b", "reason": "", "phase": phase, "leaves_discovery": true});
    ("reboot/default/holders/m2", record)
}

#[test]
fn every_step_waits_for_a_copy_that_is_on_its_way() {
    let withdrawn =
        json!({"hash": "h", "desired": "launched", "generation": 7, "request": 1, "withdrawn": "h"});
    for differences in [
        down(vec![]),
        down(vec![(OTHER_STATE, state("active"))]),
        down(vec![("schedule/web@2.service", Value::Null)]),
        down(vec![
            ("machines/m2/info", Value::Null),
            ("schedule/web@2.service", placement(Value::Null)),
            reboot("checking"),
        ]),
        vec![("assignments/m2/web@2.service", withdrawn)],
        vec![(
            "schedule/web@2.service",
            json!({"machine": "m2", "generation": 8, "reason": "", "since": ""}),
        )],
        vec![reboot("leaving")],
        vec![reboot("draining"), ("assignments/m2/withdrawn", json!({"boot_id": "b"}))],
    ] {
        assert_eq!(
            [false, true].map(|is_ordered| wait(&differences, is_ordered)),
            [Some(false); 2],
            "{differences:?}"
        );
    }
}

#[test]
fn only_a_step_that_muster_has_timed_waits_for_a_broken_copy() {
    for differences in [
        down(vec![(OTHER_STATE, state("failed"))]),
        down(vec![("machines/m2/info", Value::Null)]),
        down(vec![("schedule/web@2.service", placement(Value::Null))]),
    ] {
        assert_eq!(
            [false, true].map(|is_ordered| wait(&differences, is_ordered)),
            [Some(true), None],
            "{differences:?}"
        );
        let lifted = [
            differences,
            vec![("budgets/all", json!({"units": ["web@1.service"], "max_unavailable": "100%"}))],
        ]
        .concat();
        assert_eq!(wait(&lifted, false), None);
    }
}

#[test]
fn a_step_goes_on_if_another_copy_stays_or_there_is_none() {
    let mut standby = placement(json!("m2"));
    standby["conditions"] = json!({"stopped": true, "waits_for": {"kind": "idle", "reason": "", "since": "2030-01-01T00:00:00Z", "request": 1}});
    let options = muster_model::options::UnitOptions::parse(
        &"web@2.service".parse().unwrap(),
        "[X-Muster]\nHeartbeat=yes\nRunWhile=key:/a",
    );
    for differences in [
        vec![],
        vec![reboot("draining")],
        down(vec![("units/web@2.service", Value::Null)]),
        down(vec![
            ("units/web@2.service", record(json!(options.unwrap()))),
            ("schedule/web@2.service", standby),
        ]),
        down(vec![("machines/m1/beats/web@1.service", Value::Null)]),
    ] {
        assert_eq!(wait(&differences, false), None, "{differences:?}");
    }
}

#[test]
fn an_adopted_copy_is_awaited_only_while_it_is_on_its_way() {
    let adopted = |active| {
        let report = json!({"state": state(active), "healthy": false, "agent_since": ""});
        let unit = [
            ("units/web@2.service", Value::Null),
            ("settings/adopted/m2/web.service", json!({"since": "2030-01-01T00:00:00Z"})),
        ];
        let mut cluster =
            cluster(&down([&unit[..], &[("machines/m2/adopted/web.service", report.clone())]].concat()));
        cluster.adopted[0].report = serde_json::from_value(report).ok();
        ServiceGate::default().check(&cluster, &step_of(&cluster, "web@1.service")).map(|wait| wait.is_broken)
    };
    assert_eq!(["activating", "active"].map(adopted), [Some(false), None]);
}

#[test]
fn the_steps_of_one_round_take_turns() {
    let (cluster, mut gate) = (cluster(&vec![]), ServiceGate::default());
    gate.commit(step_of(&cluster, "web@1.service"));
    assert!(!gate.allows(&cluster, &step_of(&cluster, "web@2.service")));
    let reason = gate.waits.into_values().next().unwrap().reason();
    assert_eq!(
        reason,
        "web@1.service on m1, which is in a planned step, because web@2.service is the last serving copy of web"
    );
}
