//! Commands of the program when another writer interferes, a read fails, or a record holds escape sequences.

use std::process::Output;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use serde_json::{Value, json};

use muster_model::records::run::RunId;
use muster_model::records::update::{UpdateProgress, progress_key};

use crate::common::etcd::Etcd;
use crate::common::http;
use crate::common::machines::*;
use crate::common::relay::{Relay, RelayAction};

const SINCE: &str = "2026-01-31T12:00:00Z";
const RUN: &str = "/muster/runs/00000001/run";
const EXECUTION: &str = "/muster/runs/00000001/machines/m1";

/// "abcd" with sequences that clear the screen and set the title, and an 8-bit CSI, which JSON does not escape.
const WITH_ESCAPES: &str = "a\x1b[2Jb\x1b]0;title\x07c\u{9b}d";

fn set(url: &str, key: &str, value: &str) {
    let form = url::form_urlencoded::Serializer::new(String::new()).append_pair("value", value).finish();
    let response = http::request(url, "PUT", &format!("/v2/keys{key}"), Some(&form)).expect("a response");
    assert!(response.status < 300, "{}", response.text());
}

async fn muster(url: &str, arguments: &[&str]) -> Output {
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_muster"));
    command.args(["--endpoints", url]).args(arguments).env("MUSTER_CONFIG", "/dev/null").kill_on_drop(true);
    let output = tokio::time::timeout(WAIT_TIMEOUT, command.output()).await;
    output.unwrap_or_else(|_| panic!("{arguments:?} does not exit")).expect("the program starts")
}

/// Returns a relay that writes `value` to `key` just before it forwards the first `method` request for `trigger`.
fn write_before(etcd: &Etcd, method: &str, trigger: &str, key: &str, value: &Value) -> Relay {
    let (url, key, value) = (etcd.url(), key.to_string(), value.to_string());
    let (request, is_written) = (format!("{method} /v2/keys{trigger}"), AtomicBool::new(false));
    Relay::start(&etcd.url(), move |line| {
        if line.starts_with(&request) && !is_written.swap(true, Ordering::SeqCst) {
            set(&url, &key, &value);
        }
        RelayAction::Forward
    })
}

/// The program does not exist, so an agent that tries to start it reports that without calling systemd.
fn run_record(stopped: bool) -> Value {
    json!({"command": ["nonesuch"], "machines": ["m1"], "since": SINCE, "fail_fast": true, "stopped": stopped})
}

fn exited(status: i32) -> Value {
    json!({"boot_id": "b", "agent": "a", "since": SINCE, "outcome": {"exited": status}})
}

#[tokio::test]
async fn attach_again_keeps_an_execution_that_another_retry_has_completed() {
    let Some(etcd) = Etcd::start() else { return };
    set(&etcd.url(), RUN, &run_record(false).to_string());
    set(&etcd.url(), EXECUTION, &exited(1).to_string());
    let relay = write_before(&etcd, "DELETE", EXECUTION, EXECUTION, &exited(0));
    let client = client(&etcd);
    tokio::select! {
        output = muster(&relay.url, &["run", "attach", "--again", "00000001"]) => {
            assert!(output.status.success(), "{output:?}");
        }
        _ = until("the command to exit", async || read::<Value>(&client, EXECUTION).await.is_none()) => {}
    }
    assert_eq!(read(&client, EXECUTION).await, Some(exited(0)), "the command would run again");
}

#[tokio::test]
async fn a_unit_command_makes_one_request_even_if_the_response_is_lost() {
    let Some(etcd) = Etcd::start() else { return };
    let job = "[Service]\nType=oneshot\nExecStart=/bin/true\n[X-Muster]\nSchedule=2199-01-01\n";
    for (command, text) in [("run-now", job), ("restart", PLAIN_UNIT)] {
        let (client, is_dropped) = (client(&etcd), AtomicBool::new(false));
        launch(&client, "a.service", text).await;
        let relay = Relay::start(&etcd.url(), move |line| {
            let is_write = line.starts_with("PUT /v2/keys/muster/units/");
            let is_first_write = is_write && !is_dropped.swap(true, Ordering::SeqCst);
            if is_first_write { RelayAction::DropResponse } else { RelayAction::Forward }
        });
        let output = muster(&relay.url, &["unit", command, "--no-block", "a"]).await;
        assert!(output.status.success(), "{output:?}");
        let record = read::<Value>(&client, "/muster/units/a.service").await.expect("the record");
        assert_eq!(record["generation"], 2, "{command}");
        if command == "run-now" {
            assert_eq!(record["run_now"], 2);
        }
    }
}

#[test]
fn an_update_does_not_time_out_while_the_store_cannot_confirm_a_quorum() {
    with_etcd(async |etcd| {
        let (client, has_quorum) = (client(&etcd), Arc::new(AtomicBool::new(true)));
        let refused_reads = Arc::new(AtomicUsize::new(0));
        let (flag, counter) = (has_quorum.clone(), refused_reads.clone());
        let relay = Relay::start(&etcd.url(), move |line| {
            if line.starts_with("GET /v2/keys/muster/units/web") && !flag.load(Ordering::SeqCst) {
                counter.fetch_add(1, Ordering::SeqCst);
                return RelayAction::Disconnect;
            }
            RelayAction::Forward
        });
        let mut machine = Machine::new("m1");
        machine.start_agent_at(&relay.url);
        let file = machine.disk.path().join("web@.service");
        let start = async |seconds: u32| {
            let options = "Replicas=1\nUpdateHealthy=1s\nUpdateDeadline=2s\nUpdateDrain=0s";
            let text = format!("[Service]\nExecStart=/bin/sleep {seconds}\n[X-Muster]\n{options}\n");
            std::fs::write(&file, text).expect("write the unit file");
            let arguments = ["unit", "start", "--replace", "--no-block", file.to_str().expect("UTF-8")];
            let output = muster(&etcd.url(), &arguments).await;
            assert!(output.status.success(), "{output:?}");
        };
        start(100).await;
        until("the replica", async || machine.is_active("web@1.service")).await;
        let key = progress_key(&name("web@.service"));
        let has_failed =
            async || read::<UpdateProgress>(&client, &key).await.is_some_and(|it| !it.failure.is_empty());

        has_quorum.store(false, Ordering::SeqCst);
        machine.systemd.block_jobs(&name("web@1.service"));
        start(200).await;
        until("the deadline", async || refused_reads.load(Ordering::SeqCst) > 1 || has_failed().await).await;
        assert!(!has_failed().await, "the update failed without a quorum");
        has_quorum.store(true, Ordering::SeqCst);
        until("the failure", has_failed).await;
    });
}

/// Writes `key` after the agent has read the run and before its claim reaches the store.
fn assert_not_started_after(key: &str, value: &Value) {
    with_etcd(async |etcd| {
        let (client, relay) = (client(&etcd), write_before(&etcd, "PUT", EXECUTION, key, value));
        set(&etcd.url(), RUN, &run_record(false).to_string());
        let index = client.read_tree(&RunId::new(1).dir()).await.expect("the run").index;
        let mut changes = client.watch(EXECUTION, false, Some(index));
        let mut machine = Machine::new("m1");
        machine.start_agent_at(&relay.url);
        let mut next = async || {
            let event = tokio::time::timeout(WAIT_TIMEOUT, changes.next()).await.expect("a change in time");
            event.expect("a watch").node.value
        };
        assert!(next().await.is_some(), "the claim");
        assert_eq!(next().await, None, "the agent tried to start the command");
    });
}

#[test]
fn a_command_does_not_start_after_run_stop() {
    assert_not_started_after(RUN, &run_record(true));
}

#[test]
fn a_command_does_not_start_after_a_fail_fast_failure() {
    assert_not_started_after("/muster/runs/00000001/machines/m2", &exited(1));
}

#[test]
fn a_late_result_does_not_overwrite_a_newer_execution() {
    with_etcd(async |etcd| {
        let (url, is_claimed) = (etcd.url(), AtomicBool::new(false));
        let relay = Relay::start(&etcd.url(), move |line| {
            if line.starts_with(&format!("PUT /v2/keys{EXECUTION}"))
                && is_claimed.swap(true, Ordering::SeqCst)
            {
                set(&url, EXECUTION, &exited(0).to_string());
            }
            RelayAction::Forward
        });
        set(&etcd.url(), RUN, &run_record(false).to_string());
        let (client, mut machine) = (client(&etcd), Machine::new("m1"));
        machine.start_agent_at(&relay.url);
        until("the end of the run", async || {
            read::<Value>(&client, EXECUTION).await.is_some()
                && read::<Value>(&client, "/muster/assignments/m1/run-00000001").await.is_none()
        })
        .await;
        assert_eq!(read(&client, EXECUTION).await, Some(exited(0)));
    });
}

#[tokio::test]
async fn escape_sequences_are_stripped_from_messages_but_not_data() {
    let Some(etcd) = Etcd::start() else { return };
    let url = etcd.url();
    let stdout =
        async |arguments: &[&str]| String::from_utf8(muster(&url, arguments).await.stdout).expect("UTF-8");
    set(&url, "/key", WITH_ESCAPES);
    assert_eq!(stdout(&["kv", "get", "/key"]).await, format!("{WITH_ESCAPES}\n"));
    let get = format!("'{}' --endpoints {url} kv get /key", env!("CARGO_BIN_EXE_muster"));
    let on_terminal =
        std::process::Command::new("script").args(["-qec", &get, "/dev/null"]).output().expect("script(1)");
    assert_eq!(String::from_utf8_lossy(&on_terminal.stdout).trim(), "abcd");
    let unit = format!("# \u{9b}\r\n{PLAIN_UNIT}");
    launch(&client(&etcd), "a.service", &unit).await;
    assert_eq!(stdout(&["unit", "cat", "a.service"]).await, unit);

    let paused = stdout(&["reboot", "pause", "--reason", WITH_ESCAPES]).await;
    for arguments in [&["-o", "json", "reboot", "status"][..], &["-o", "json", "kv", "get", "/key"]] {
        let document = stdout(arguments).await;
        assert!(document.contains("c\u{9b}d"), "{arguments:?}: {document:?}");
    }
    let ticket = json!({"hostname": WITH_ESCAPES, "pid": 1, "since": SINCE, "slots": 1, "nonce": "n"});
    set(&url, "/muster/locks/backup/1", &ticket.to_string());
    let waiting = muster(&url, &["lock", "--unguarded", "--wait", "2s", "backup", "--", "true"]).await.stderr;
    let waiting = String::from_utf8(waiting).expect("UTF-8");
    for text in [waiting, paused, stdout(&["reboot", "status"]).await, stdout(&["status"]).await] {
        assert!(text.contains("abcd") && !text.contains('\x1b'), "{text:?}");
    }
}

#[tokio::test]
async fn unlock_keeps_the_record_of_a_machine_that_has_just_returned() {
    let Some(etcd) = Etcd::start() else { return };
    let key = "/muster/reboot/default/holders/m1";
    let record = |phase| json!({"since": SINCE, "boot_id": "b", "reason": "test", "phase": phase});
    set(&etcd.url(), key, &record("leaving").to_string());
    let semaphore = r#"{"semaphore":0,"max":1,"holders":["m1"]}"#;
    set(&etcd.url(), "/coreos.com/updateengine/rebootlock/semaphore", semaphore);
    let relay = write_before(&etcd, "DELETE", key, key, &record("checking"));
    let output = muster(&relay.url, &["reboot", "unlock", "m1"]).await;
    assert!(output.status.success(), "{output:?}");
    assert_eq!(read(&client(&etcd), key).await, Some(record("checking")));
}

#[tokio::test]
async fn machine_remove_fails_if_the_record_of_store_members_is_unreadable() {
    let Some(etcd) = Etcd::start() else { return };
    let (info, members) = ("/muster/machines/m1/info", "/muster/certificates/members");
    set(&etcd.url(), info, r#"{"id":"m1","hostname":"m1","boot_id":"b"}"#);
    set(&etcd.url(), members, "not JSON");
    let output = muster(&etcd.url(), &["machine", "remove", "--yes", "m1"]).await;
    assert!(
        !output.status.success() && String::from_utf8_lossy(&output.stderr).contains(members),
        "{output:?}"
    );
    assert!(read::<Value>(&client(&etcd), info).await.is_some());
}

#[tokio::test]
async fn member_add_names_the_existing_members_if_the_store_stops_answering() {
    let Some(etcd) = Etcd::start() else { return };
    let is_added = AtomicBool::new(false);
    let relay = Relay::start(&etcd.url(), move |line| {
        let was_added = is_added.fetch_or(line.starts_with("POST"), Ordering::SeqCst);
        if was_added && line.starts_with("GET /v2/members") {
            RelayAction::Disconnect
        } else {
            RelayAction::Forward
        }
    });
    let peer = Relay::start(&etcd.url(), |_| RelayAction::Disconnect);
    let output = muster(&relay.url, &["member", "add", "new", &peer.url]).await;
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("ETCD_INITIAL_CLUSTER=\"default="),
        "{output:?}"
    );
}

#[tokio::test]
async fn bulk_commands_name_each_failed_unit() {
    let Some(etcd) = Etcd::start() else { return };
    let client = client(&etcd);
    for unit in ["a.service", "b.service", "c.service", "new@.service"] {
        launch(&client, unit, PLAIN_UNIT).await;
    }
    let failing = |keys: &'static [&'static str]| {
        Relay::start(&etcd.url(), move |line| {
            if keys.iter().any(|key| line.contains(key)) {
                RelayAction::Disconnect
            } else {
                RelayAction::Forward
            }
        })
    };
    let (partial, total) = (failing(&["b.service", "c.service"]), failing(&["/"]));
    let verbs = ["submit", "start", "stop", "restart", "reload", "load", "unload", "destroy"];
    let check = async |relay: &Relay, verb: &str| {
        // Submitting or loading a started unit needs no write.
        let units = if matches!(verb, "submit" | "load") { "new@{a,b,c}" } else { "{a,b,c}" };
        let mut arguments = vec!["--timeout", "1s", "unit", verb, units];
        arguments.extend((verb != "submit").then_some("--no-block"));
        let output = muster(&relay.url, &arguments).await;
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{verb}: {error}");
        assert!(error.contains("b.service") && error.contains("c.service"), "{verb}: {error}");
    };
    let checks = verbs.into_iter().flat_map(|verb| [check(&partial, verb), check(&total, verb)]);
    futures_util::future::join_all(checks).await;
}
