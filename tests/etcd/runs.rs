//! `muster run` on machines where the command must not start. The program does not exist, so no test reaches systemd.

use std::process::Stdio;

use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use crate::common::etcd::Etcd;
use crate::common::machines::{PLAIN_UNIT, launch, state, until, with_machine};
use crate::common::reboot::WAIT_TIMEOUT;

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
            until(unit, async || state(&client, "m1", unit).await.is_some_and(|it| it.active == "active"))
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
