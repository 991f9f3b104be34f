use super::super::MERGED_DIRS;
use super::*;

fn nodes(values: &[(&str, Value)]) -> StoredNodes {
    let mut nodes = StoredNodes::new();
    for (key, value) in values {
        let key = if key.starts_with('/') { key.to_string() } else { format!("/muster/{key}") };
        nodes.extend(
            key.match_indices('/').skip(2).map(|(end, _)| (key[..end].to_string(), StoredNode::default())),
        );
        nodes.insert(key, StoredNode { value: Some(value.to_string()), ..StoredNode::default() });
    }
    nodes
}

fn merge(backup: &[(&str, Value)], live: &[(&str, Value)], is_same_cluster: bool) -> RestoreMerge {
    RestoreMerge { backup: nodes(backup), live: nodes(live), live_index: 9, is_same_cluster }
}

fn restored(merge: &RestoreMerge, key: &str) -> Value {
    let key = if key.starts_with('/') { key.to_string() } else { format!("/muster/{key}") };
    let node = merge.edits().remove(&key).unwrap_or(merge.backup.get(&key).cloned());
    node.and_then(|node| node.value).map_or(Value::Null, |text| serde_json::from_str(&text).unwrap())
}

fn unit(hash: &str, desired: &str, generation: u64) -> Value {
    json!({"hash": hash, "options": {}, "desired": desired, "generation": generation})
}

fn home(name: &str) -> Value {
    json!({"machine": name, "hostname": name})
}

#[test]
fn orders_never_return_and_facts_only_from_another_cluster() {
    let orders = [
        "balance/moves/db.service",
        "balance/orders/db.service",
        "balance/request",
        "reboot/default/requests/m1",
        "runs/0000002a/run",
        "machines/m1/info",
    ];
    let facts = [
        "patch/default/progress",
        "reboot/default/answered/m1",
        "notify/sent",
        "schedule/homes/gone.service",
        "assignments/m1/db.service",
    ];
    for (keys, may_return) in [(&orders[..], false), (&facts, true)] {
        for (key, is_same) in keys.iter().flat_map(|key| [(*key, true), (*key, false)]) {
            assert!(
                MERGED_DIRS.iter().any(|directory| format!("/muster/{key}").starts_with(directory)),
                "{key}"
            );
            let expected = if may_return && !is_same { json!(1) } else { Value::Null };
            assert_eq!(restored(&merge(&[(key, json!(1))], &[], is_same), key), expected, "{key}");
            assert_eq!(
                restored(&merge(&[(key, json!(1))], &[(key, json!(2))], is_same), key),
                json!(2),
                "{key}"
            );
        }
    }
    for key in ["reboot/default/policy", "patch/default/schedule", "expected/backup", "notify/channels/ops"] {
        assert_eq!(restored(&merge(&[(key, json!(1))], &[(key, json!(2))], true), key), json!(1), "{key}");
    }
}

#[test]
fn a_unit_stays_where_it_has_moved_in_any_cluster_that_knows_it() {
    for is_same in [true, false] {
        let state = |id: &'static str, assignment| {
            [
                ("units/db.service", unit("h", "launched", 1)),
                ("schedule/homes/db.service", home(id)),
                (assignment, json!({})),
            ]
        };
        let merge = merge(
            &state("m1", "assignments/m1/db.service"),
            &state("m2", "assignments/m2/db.service"),
            is_same,
        );
        assert_eq!(restored(&merge, "schedule/homes/db.service"), home("m2"));
        assert_eq!(restored(&merge, "assignments/m1/db.service"), Value::Null);
        assert_eq!(merge.edits().get("/muster/assignments/m1"), Some(&None));
        assert_eq!(merge.effects().keeps, [("db.service".parse().unwrap(), "m2".to_string())]);
    }
}

#[test]
fn the_summary_of_a_new_cluster_names_the_home_that_machines_remember() {
    let backup = [("schedule/homes/db.service", json!({"machine": "m1", "hostname": "m1", "moves": 2}))];
    let keeps = |moves: u64| {
        let report = json!({"db.service": {"machine": "m2", "hostname": "m2", "moves": moves}});
        merge(&backup, &[("balance/reports/m1/old-data", report)], false).effects().keeps
    };
    assert_eq!(keeps(3), [("db.service".parse().unwrap(), "m2".to_string())]);
    assert_eq!(keeps(1), []);
}

#[test]
fn the_summary_names_a_unit_that_was_not_sticky_yet() {
    let (plain, mut sticky) = (unit("old", "launched", 1), unit("new", "launched", 2));
    sticky["options"] = json!({"sticky": true});
    let loses_home = |then: &Value, now: &Value| {
        let [backup, live] = [then, now].map(|record| [("units/db.service", record.clone())]);
        merge(&backup, &live, true).effects().loses_home.len()
    };
    assert_eq!(
        [loses_home(&plain, &sticky), loses_home(&sticky, &plain), loses_home(&sticky, &sticky)],
        [1, 0, 0]
    );
}

#[test]
fn a_unit_that_returns_finds_its_home_and_is_checked_against_old_data() {
    let backup = [
        ("units/db.service", unit("h", "launched", 1)),
        ("schedule/homes/db.service", home("m1")),
        ("assignments/m1/db.service", json!({"sticky": true})),
    ];
    assert_eq!(restored(&merge(&backup, &[], true), "schedule/homes/db.service"), home("m1"));
    assert_eq!(restored(&merge(&backup, &[], false), "assignments/m1/db.service")["moves"], 0);
}

#[test]
fn only_a_changed_unit_gets_a_new_generation() {
    let names = ["same", "file", "stopped", "started"].map(|name| format!("units/{name}.service"));
    let [same, file, stopped, started] = names.each_ref().map(String::as_str);
    let old = |desired| unit("old", desired, 3);
    let merge = merge(
        &[
            (same, old("launched")),
            (file, old("launched")),
            (stopped, old("loaded")),
            (started, old("launched")),
        ],
        &[(same, unit("old", "launched", 7)), (file, unit("new", "launched", 7)), (stopped, old("launched"))],
        true,
    );
    assert_eq!(
        [same, file, stopped, started].map(|key| restored(&merge, key)["generation"].clone()),
        [7, 8, 4, 3]
    );
    let RestoreEffects { stops, starts, changes, .. } = merge.effects();
    assert_eq!(
        [stops, starts, changes].map(|units| Vec::from_iter(units.iter().map(UnitName::stem)).concat()),
        ["stopped", "started", "file"]
    );
}

#[test]
fn a_limit_returns_with_the_present_holders() {
    let lock = "/coreos.com/updateengine/rebootlock/semaphore";
    let merge = merge(
        &[
            (lock, json!({"semaphore": 2, "max": 3, "holders": ["m1"]})),
            ("budgets/db", json!({"max_unavailable": 1, "holders": [1]})),
        ],
        &[(lock, json!({"semaphore": 0, "max": 2, "holders": ["m2", "m3"]}))],
        true,
    );
    assert_eq!(restored(&merge, lock), json!({"semaphore": 1, "max": 3, "holders": ["m2", "m3"]}));
    assert_eq!(restored(&merge, "budgets/db"), json!({"max_unavailable": 1, "holders": []}));
}
