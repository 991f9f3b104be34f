//! `muster run` on machines where the command must not start. The program does not exist, so no test reaches systemd.

use std::process::Stdio;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use muster_client::{DeleteOptions, PutOptions};
use muster_model::records::run::{ExecutionRecord, RunId};

use crate::common::etcd::Etcd;
use crate::common::machines::{PLAIN_UNIT, launch, read, read_presence, state, until, with_machine};
use crate::common::reboot::{WAIT_TIMEOUT, id};

fn command(etcd: &Etcd, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
    command.args(["--endpoints", &etcd.url()]).args(line.split(' ')).kill_on_drop(true);
    command
}

/// Runs `muster`, checks its exit status and returns its standard output.
async fn muster(etcd: &Etcd, line: &str, status: i32) -> String {
    let output = timeout(WAIT_TIMEOUT, command(etcd, line).output()).await.expect("an exit").expect("output");
    assert_eq!(output.status.code(), Some(status), "{line}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn a_run_fails_on_a_machine_whose_units_exceed_a_budget() {
    with_machine(async |etcd, _machine, client| {
        for unit in ["db1.service", "db2.service"] {
            launch(&client, unit, PLAIN_UNIT).await;
            until(unit, async || state(&client, "m1", unit).await.is_some_and(|it| it.active.is_running()))
                .await;
        }
        muster(&etcd, "budget set db --units db* --max-unavailable 0", 0).await;
        let mut run = command(&etcd, "run --max-away 1 -- nonesuch");
        let mut run = run.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("a process");
        let mut errors = BufReader::new(run.stderr.take().expect("a pipe")).lines();
        let reason = async {
            while !errors.next_line().await.expect("text").expect("a line").contains("blocked: budget db") {}
        };
        timeout(WAIT_TIMEOUT, reason).await.expect("the reason for waiting");

        muster(&etcd, "budget set db --units db* --max-unavailable 1", 0).await;
        let result = muster(&etcd, "run attach", 125).await;
        assert!(
            result.contains("db allows 1 unavailable, but the machine runs db1.service, db2"),
            "{result}"
        );
        muster(&etcd, "budget set db --units db* --max-unavailable 2", 0).await;
        let result = muster(&etcd, "run attach --again", 125).await;
        assert!(result.contains("program nonesuch not found"), "{result}");
    });
}

#[test]
fn runs_of_one_second_keep_their_order() {
    with_machine(async |etcd, _machine, client| {
        until("m1 to register", async || read_presence(&client, "m1").await.is_some()).await;
        let mut newest_first = Vec::new();
        for _ in 0..8 {
            let name = muster(&etcd, "run --detach -- nonesuch", 0).await.trim().to_string();
            let key = name.parse::<RunId>().expect("a run ID").key();
            let mut run: Value = read(&client, &key).await.expect("the record");
            run["since"] = "2026-01-31T12:00:00Z".into();
            let options = PutOptions { value: Some(run.to_string()), ..PutOptions::default() };
            client.put(&key, &options).await.expect("a write");
            newest_first.insert(0, name.clone());
            let attached = muster(&etcd, "-o json run attach", 125).await;
            assert!(attached.contains(&name), "{name} is the latest run: {attached}");
        }
        let listed = muster(&etcd, "run ls", 0).await;
        let names: Vec<&str> = listed.lines().skip(1).filter_map(|line| line.split(' ').next()).collect();
        assert_eq!(names, newest_first);
    });
}

#[test]
fn deleting_a_failure_does_not_resume_a_fail_fast_run() {
    with_machine(async |etcd, _machine, client| {
        let put = async |key: &str, value: Value| {
            let options = PutOptions { value: Some(value.to_string()), ..PutOptions::default() };
            client.put(key, &options).await.expect("a write");
        };
        let (m1, m2, since) = (id("m1"), id("m2"), "2026-01-31T12:00:00Z");
        let exited =
            |status: i32| json!({"boot_id": "", "agent": "", "since": since, "outcome": {"exited": status}});
        let (first, second) = (RunId::new(1), RunId::new(2));
        // The two keys with a failure that m2 may write.
        for (failure, run) in
            [(first.execution_key(&m2), first), (second.abandoned_execution_key(&m2), second)]
        {
            put(&failure, exited(1)).await;
            put(
                &run.key(),
                json!({"command": ["nonesuch"], "machines": [m1, m2], "since": since, "fail_fast": true}),
            )
            .await;
            until("m1 to record the failure", async || {
                read::<ExecutionRecord>(&client, &run.execution_key(&m1)).await.is_some()
                    && read::<Value>(&client, &run.failure_notice_key(&m1)).await.is_none()
            })
            .await;
            muster(&etcd, &format!("run attach {run}"), 1).await;

            client.delete(&failure, &DeleteOptions::default()).await.expect("a deletion");
            put(&run.execution_key(&m2), exited(0)).await;
            put(&run.assignment_key(&m1), json!({})).await;
            until("no assignment", async || read::<Value>(&client, &run.assignment_key(&m1)).await.is_none())
                .await;
            muster(&etcd, &format!("run attach {run}"), 1).await;

            let result = muster(&etcd, &format!("run attach --again {run}"), 125).await;
            assert!(result.contains("program nonesuch not found"), "{result}");
        }
    });
}
