//! Sends each kind of change through each front end, and expects the same writes or the same refusal.
//!
//! No agent runs. The tests write the placements and states of running units themselves, so nothing else changes a key.

use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::process::Command;

use serde_json::{Value, json};
use tempfile::TempDir;

use muster_client::{Client, PutOptions};
use muster_model::records::adoption;
use muster_model::records::unit::DesiredUnitState::{Launched, Loaded};
use muster_model::unitfile;
use muster_ops::{ChangeOrigin, ChangeRequest, OpsError, Plan, UnitCommand, parse_unit};

use crate::common::machines::{client_with, name, put_unit};
use crate::common::store::Cluster;
use crate::store::dashboard::browser::{Browser, TIMEOUT};
use crate::store::dashboard::start_cluster;

// The files are formatted as fleet's API stores them.
const PLAIN: &str = "[Service]\nExecStart=/bin/true\n";
const OTHER: &str = "[Service]\nExecStart=/bin/false\n";
const APP: &str = "[Service]\nExecStart=/bin/true\n\n[X-Muster]\nReplicas=4\n";
/// A oneshot service is not updated in steps.
const OTHER_APP: &str = "[Service]\nType=oneshot\nExecStart=/bin/false\n\n[X-Muster]\nReplicas=4\n";
const ROLLING_APP: &str = "[Service]\nExecStart=/bin/false\n\n[X-Muster]\nReplicas=4\nUpdate=rolling\n";
const JOB: &str = "[Service]\nType=oneshot\nExecStart=/bin/true\n\n[X-Muster]\nSchedule=daily\n";
const TIMER: &str = "[Timer]\nOnCalendar=daily\n";

#[derive(Clone, Copy, Debug)]
enum Change {
    Verb(&'static str),
    Scale(u32),
    Create(&'static str),
    Replace(&'static str),
    Machine(&'static str),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum FrontEnd {
    Command,
    Apply,
    Fleet,
    Dashboard,
}

/// A part of what the change writes, or of its refusal.
type Expected = Result<&'static str, &'static str>;

const TABLE: &[(Change, &str, Expected)] = {
    use Change::*;
    &[
        (Verb("start"), "idle.service", Ok(r#""desired":"launched","generation":2"#)),
        (Verb("stop"), "db.service", Ok(r#""reason":"stopped by hand""#)),
        (Verb("restart"), "db.service", Ok(r#""verb":"restart""#)),
        (Verb("unload"), "db.service", Ok(r#""desired":"inactive""#)),
        (Verb("destroy"), "db.service", Ok(r#""/muster/units/db.service":null"#)),
        (Verb("stop"), "app@.service", Err("budget app")),
        (Verb("restart"), "app@.service", Ok(r#""update":{"id":0"#)),
        (Verb("unload"), "app@.service", Err("budget app")),
        (Verb("destroy"), "app@.service", Err("budget app")),
        (Verb("destroy"), "app@2.service", Err("one of 4 replicas")),
        (Verb("stop"), "app@2.service", Err("one of 4 replicas")),
        (Verb("start"), "bare@.service", Err("template")),
        (Scale(3), "app@.service", Ok(r#""what":"app@4.service""#)),
        (Scale(6), "app@.service", Ok(r#""scale":6"#)),
        (Scale(2), "app@.service", Err("budget app")),
        (Scale(2), "bare@.service", Err("no Replicas=")),
        (Create(OTHER), "new@.service", Ok(r#""desired":"inactive""#)),
        (Create(PLAIN), "muster-agent.service", Err("muster-agent.service is re")),
        (Create(PLAIN), "nginx.service", Err("is adopted")),
        (Create(TIMER), "job.timer", Err("cannot start job.service, which has Schedule=")),
        (Replace(OTHER), "free.service", Ok(r#""revision":2"#)),
        (Replace(ROLLING_APP), "app@.service", Ok(r#""update":{"id":2"#)),
        (Replace(PLAIN), "app@.service", Err("budget app")),
        (Replace(OTHER_APP), "app@.service", Err("budget app allows 1")),
        (Replace("[Service]\nExecStrat=/bin/true\n"), "free.service", Err("refused by systemd")),
        (
            Replace("[Service]\nExecStart=/a\n\n[X-Fleet]\nGlobal=ture\n"),
            "free.service",
            Err("expected true or false"),
        ),
        (
            Replace("[Service]\nExecStart=/a\n[X-Muster]\nReplica=2\n"),
            "app@.service",
            Err("did you mean Replicas="),
        ),
        (Verb("rollback"), "edited.service", Ok(r#""revision":3"#)),
        (Verb("rollback"), "free.service", Err("has only revision 1")),
        (Machine("cordon"), "m1", Ok(r#""cordon":true"#)),
        (Machine("drain"), "m1", Ok(r#""drain":true"#)),
    ]
};

pub(super) struct Fixture {
    pub cluster: Cluster,
    pub client: Client,
    pub browser: Browser,
}

/// Removes the fields that say when, by whom and from where a record was written.
fn without_origin(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(without_origin),
        Value::Object(fields) => {
            fields.retain(|name, _| !["since", "by", "folder", "restart"].contains(&name.as_str()));
            fields.values_mut().for_each(without_origin);
        }
        _ => {}
    }
}

impl Fixture {
    pub(super) async fn new() -> Self {
        let cluster = start_cluster(1);
        let url = cluster.nodes[0].url();
        let fixture = Self { cluster, client: client_with(&url, TIMEOUT), browser: Browser::new(&url) };
        fixture.reset().await;
        fixture
    }

    pub(super) async fn put(&self, key: &str, value: Value) -> u64 {
        let options = PutOptions { value: Some(value.to_string()), ..PutOptions::default() };
        self.client.put(&format!("/muster/{key}"), &options).await.expect("a write").node.modified_index
    }

    pub(super) async fn reset(&self) {
        self.client.delete_if_present("/muster", true).await.expect("a deletion");
        let since = "2026-01-31T12:00:00Z";
        self.put("machines/m1/info", json!({"id": "m1", "hostname": "m1", "boot_id": "b"})).await;
        let adoption = adoption::record_key(&"m1".parse().expect("an ID"), &name("nginx.service"));
        self.put(adoption.trim_start_matches("/muster/"), json!({"since": since})).await;
        for (unit, text, desired) in [
            ("app@", APP, Launched),
            ("db", PLAIN, Launched),
            ("free", PLAIN, Launched),
            ("idle", PLAIN, Loaded),
            ("bare@", PLAIN, Loaded),
            ("job", JOB, Loaded),
            ("edited", PLAIN, Loaded),
        ] {
            put_unit(&self.client, &format!("{unit}.service"), text, desired, 1).await;
        }
        let file = parse_unit(&name("edited.service"), format!("{PLAIN}Nice=5\n")).expect("a unit");
        let edit = ChangeRequest::replacement(name("edited.service"), file, &unitfile::hash(PLAIN));
        let plan = Plan::new(&self.client, vec![edit], ChangeOrigin::default()).await.expect("a plan");
        plan.apply_one(&self.client).await.expect("a second revision");
        for unit in ["app@1", "app@2", "app@3", "app@4", "db", "free"] {
            let hash = unitfile::hash(if unit.contains('@') { APP } else { PLAIN });
            let placement =
                json!({"machine": "m1", "generation": 1, "request": 1, "reason": "", "since": since});
            let state = json!({"load": "loaded", "active": "active", "sub": "", "hash": hash, "generation": 1, "request": 1});
            self.put(&format!("schedule/{unit}.service"), placement).await;
            self.put(&format!("machines/m1/units/{unit}.service"), state).await;
        }
        for name in ["app", "db"] {
            self.put(
                &format!("budgets/{name}"),
                json!({"units": [format!("{name}*")], "max_unavailable": 1}),
            )
            .await;
        }
    }

    pub(super) async fn keys(&self) -> BTreeMap<String, Value> {
        let mut keys = BTreeMap::new();
        for directory in ["/muster", "/muster/files/_history"] {
            for (key, file) in self.client.read_tree(directory).await.expect("a read").files {
                let mut value = serde_json::from_str(&file.value).unwrap_or(Value::String(file.value));
                without_origin(&mut value);
                // The first generation of a new unit is a store index.
                value.get_mut("generation").filter(|_| key.contains("new@")).map(Value::take);
                keys.insert(key, value);
            }
        }
        keys
    }

    /// Runs a command line in a directory that holds `file`. Returns whether it succeeded, and its output.
    pub(super) fn run(&self, line: &str, file: Option<(&str, &str)>) -> (bool, String) {
        let directory = TempDir::new().expect("a directory");
        if let Some((name, text)) = file {
            std::fs::write(directory.path().join(name), text).expect("a file");
        }
        let line = line.replace(
            "fleetctl",
            &format!("fleetctl --driver=etcd --endpoint={}", self.cluster.nodes[0].url()),
        );
        let words: Vec<&str> = line.split(' ').collect();
        let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
        command.arg0(words[0]).args(&words[1..]).current_dir(&directory).env("TMPDIR", directory.path());
        command.env("MUSTER_ENDPOINTS", self.cluster.nodes[0].url()).env("SYSTEMD_EDITOR", "sh editor");
        let output = command.output().expect("muster runs");
        (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into())
    }

    pub(super) async fn act(&self, action: Value) -> (bool, String) {
        let (status, body) = match self.browser.dry_run(&action).await {
            (200, plan) => self.browser.confirm(&action, &plan).await,
            refusal => refusal,
        };
        (status == 200, body.to_string())
    }

    /// Returns `None` if the front end does not offer the change.
    async fn send(&self, front_end: FrontEnd, change: Change, name: &str) -> Option<(bool, String)> {
        use Change::*;
        use FrontEnd::{Apply, Command, Dashboard, Fleet};
        let run = |line: String| self.run(&line, None);
        Some(match (front_end, change) {
            (Fleet, Verb("restart" | "rollback")) | (Dashboard, Verb("unload" | "destroy")) => return None,
            // fleetctl itself refuses to stop a unit that has no state, such as a template.
            (Fleet, Verb("stop")) if name.contains("@.") => return None,
            (Command, Verb(verb)) => run(format!("muster unit {verb} --no-block {name}")),
            (Command, Scale(count)) => run(format!("muster unit scale --no-block {name} {count}")),
            (Command, Machine("drain")) => run(format!("muster machine drain --no-block {name}")),
            (Command, Machine(verb)) => run(format!("muster machine {verb} {name}")),
            (Command, Create(text) | Replace(text)) => {
                self.run(&format!("muster unit submit --replace {name}"), Some((name, text)))
            }
            (Apply, Create(text) | Replace(text)) => {
                self.run("muster apply --no-block .", Some((name, text)))
            }
            (Fleet, Verb("destroy")) => run(format!("fleetctl destroy {name}")),
            (Fleet, Verb(verb)) => run(format!("fleetctl {verb} --no-block {name}")),
            (Fleet, Create(text) | Replace(text)) => {
                self.run(&format!("fleetctl submit --replace {name}"), Some((name, text)))
            }
            (Dashboard, Verb(verb)) => self.act(json!({"action": verb, "unit": name})).await,
            (Dashboard, Scale(count)) => {
                self.act(json!({"action": "scale", "unit": name, "replicas": count})).await
            }
            (Dashboard, Replace(text)) => {
                self.act(json!({"action": "update", "unit": name, "text": text})).await
            }
            (Dashboard, Machine(verb)) => self.act(json!({"action": verb, "machine": name})).await,
            _ => return None,
        })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_change_gives_the_same_writes_or_refusal_through_each_front_end() {
    let (fixture, mut findings) = (Fixture::new().await, Vec::new());
    let before = fixture.keys().await;
    for &(change, name, expected) in TABLE {
        let mut all_writes = Vec::new();
        for front_end in [FrontEnd::Command, FrontEnd::Apply, FrontEnd::Fleet, FrontEnd::Dashboard] {
            let Some((succeeded, output)) = fixture.send(front_end, change, name).await else { continue };
            let after = fixture.keys().await;
            let changed = before.keys().chain(after.keys()).filter(|key| before.get(*key) != after.get(*key));
            let writes =
                json!(changed.map(|key| (key, after.get(key))).collect::<BTreeMap<_, _>>()).to_string();
            let is_expected = match expected {
                Ok(part) => succeeded && writes.contains(part),
                Err(part) => !succeeded && output.contains(part) && before == after,
            };
            if !is_expected || all_writes.first().is_some_and(|first| *first != writes) {
                findings.push(format!("{change:?} {name} by {front_end:?}: {output} wrote {writes}"));
            }
            all_writes.push(writes);
            if before != after {
                fixture.reset().await;
            }
        }
        assert!(all_writes.len() > 1, "{change:?} has one front end");
    }
    assert!(findings.is_empty(), "{}", findings.join("\n\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_has_the_warnings_of_the_change() {
    let fixture = Fixture::new().await;
    put_unit(&fixture.client, "bare@1.service", PLAIN, Loaded, 1).await;
    for line in ["muster apply --dry-run .", "muster apply ."] {
        let (_, output) = fixture.run(line, Some(("bare@.service", OTHER)));
        assert_eq!(
            output.matches("existing instances keep the old unit file").count(),
            1,
            "{line}: {output}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_command_that_recommends_force_accepts_it() {
    let fixture = Fixture::new().await;
    let (plain, editor) = (("app@.service", PLAIN), ("editor", "sed -i /Replicas/d $1"));
    for (line, file) in [
        ("muster unit submit --replace app@", plain),
        ("muster unit start --no-block --replace app@", plain),
        ("muster apply --no-block .", plain),
        ("muster unit edit --no-block app@", editor),
    ] {
        let (succeeded, output) = fixture.run(line, Some(file));
        assert!(!succeeded && output.contains("use --force"), "{line}: {output}");
        let (succeeded, output) = fixture.run(&format!("{line} --force --yes"), Some(file));
        assert!(succeeded && output.contains("removes its 4 replica(s)"), "{line}: {output}");
        fixture.reset().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edit_does_not_undo_a_change_that_the_user_has_not_seen() {
    let fixture = Fixture::new().await;
    let (unit, seen_hash) = ("free.service", unitfile::hash(PLAIN));
    let name = unit.parse().expect("a name");
    let file = parse_unit(&name, format!("{PLAIN}Nice=1\n")).expect("a unit");
    let plan = |change| Plan::new(&fixture.client, vec![change], ChangeOrigin::default());
    let replacement = plan(ChangeRequest::replacement(name.clone(), file, &seen_hash)).await.expect("a plan");
    let stop = plan(ChangeRequest::new(name, UnitCommand::Stop)).await.expect("a plan");

    let muster = env!("CARGO_BIN_EXE_muster");
    let editor = format!("echo Nice=2 >>$1; printf '{OTHER}' >{unit}; {muster} unit submit --replace {unit}");
    let (succeeded, output) = fixture.run("muster unit edit --no-block free", Some(("editor", &editor)));
    assert!(!succeeded && output.contains("in the meantime; your edit is kept in"), "{output}");
    let (seen_index, current_index) = (fixture.put("a", json!(1)).await, fixture.put("a", json!(2)).await);
    let before = fixture.keys().await;
    let set = |index| json!({"action": "set_key", "key": "/muster/a", "value": "3", "seen_index": index});
    for action in [
        json!({"action": "delete_key", "key": "/muster/a", "seen_index": seen_index}),
        set(seen_index),
        set(0),
    ] {
        let (succeeded, output) = fixture.act(action).await;
        assert!(!succeeded && output.contains("nothing was changed"), "{output}");
    }
    assert_eq!(fixture.keys().await, before);
    assert!(fixture.act(set(current_index)).await.0);
    std::assert_matches!(replacement.apply_one(&fixture.client).await, Err(OpsError::Stale(_)));
    let stopped = stop.apply_one(&fixture.client).await.expect("a stop").after.expect("a record");
    assert_eq!((stopped.desired, stopped.hash), (Loaded, unitfile::hash(OTHER)));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_plan_of_a_start_covers_the_content_of_its_file() {
    let fixture = Fixture::new().await;
    fixture.reset().await;
    let start = |flag: &str, text| {
        fixture
            .run(&format!("muster unit start --replace {flag} ./free.service"), Some(("free.service", text)))
    };
    let (_, printed) = start("--dry-run", OTHER);
    let id = printed.split_whitespace().skip_while(|word| *word != "--if-plan").nth(1).expect("a plan id");
    let flags = format!("--no-block --if-plan {id}");
    assert!(!start(&flags, "[Service]\nExecStart=/bin/sleep 1\n").0);
    let (is_applied, printed) = start(&flags, OTHER);
    assert!(is_applied, "{printed}");
}
