//! Tests the `OnHeartbeatLost=` actions on real machines.

use crate::common;

use std::time::{Duration, Instant};

use common::TIMEOUT;
use common::lab::{Lab, Machine, WEB_SERVER, wait_for};
use serde_json::Value;

const REBOOT_TIMEOUT: Duration = Duration::from_secs(150);

/// Returns the host names of the machines that have a heartbeat called `name`.
fn hosts_with_heartbeat(from: Machine<'_>, name: &str) -> Vec<String> {
    let output = from.run(&["muster", "-o", "json", "heartbeat", "ls", name]).stdout;
    let lines: Value = serde_json::from_slice(&output).unwrap_or_default();
    let names = lines.as_array().into_iter().flatten().filter_map(|line| line["hostname"].as_str());
    names.map(Into::into).collect()
}

/// Name and `OnHeartbeatLost=` action of each test service.
const RECOVERY_ACTIONS: [(&str, &str); 4] =
    [("again", "restart"), ("away", "move"), ("told", "exec /usr/local/bin/page"), ("boot", "reboot")];

fn unit_text(on_lost: &str, port: usize) -> String {
    format!(
        "[Service]\nExecStart=/usr/local/bin/web {port}\n[X-Muster]\nHeartbeat=yes\nHeartbeatTTL=3s\n\
         HealthCheck=http://127.0.0.1:{port}/\nOnHeartbeatLost={on_lost}\nFailureLimit=3\n"
    )
}

fn freeze<'a>(lab: &'a Lab, unit: &str) -> Machine<'a> {
    let host = lab.machine_running(unit);
    host.ok(&["systemctl", "kill", "-s", "STOP", unit]);
    host
}

/// Returns the unit's main PID on the machine that runs it.
fn main_pid(lab: &Lab, unit: &str) -> String {
    lab.machine_running(unit).ok(&["systemctl", "show", "-P", "MainPID", unit])
}

fn wait_until_all_beat(lab: &Lab) {
    wait_for("all heartbeats", REBOOT_TIMEOUT, || {
        RECOVERY_ACTIONS.iter().all(|(name, _)| !hosts_with_heartbeat(lab.machine(1), name).is_empty())
    });
}

#[test]
fn hung_service_triggers_recovery_but_store_outage_does_not() {
    let lab = Lab::up(3);
    let one = lab.machine(1);
    for machine in lab.machines() {
        machine.write("/usr/local/bin/web", WEB_SERVER);
        machine.write("/usr/local/bin/page", "#!/bin/sh\nexit 3");
        machine.ok(&["chmod", "+x", "/usr/local/bin/web", "/usr/local/bin/page"]);
    }
    for (port, (name, on_lost)) in (8101..).zip(RECOVERY_ACTIONS) {
        one.write(&format!("/root/{name}.service"), &unit_text(on_lost, port));
        one.ok(&["muster", "unit", "start", &format!("/root/{name}.service")]);
    }
    wait_until_all_beat(&lab);
    let before = main_pid(&lab, "again.service");
    step!(service_hangs_during_store_outage(&lab));
    assert_eq!(main_pid(&lab, "again.service"), before);

    let host = freeze(&lab, "again.service");
    wait_for("the service to restart", TIMEOUT, || {
        let pid = host.ok(&["systemctl", "show", "-P", "MainPID", "again.service"]);
        pid != "0" && pid != before && !hosts_with_heartbeat(one, "again").is_empty()
    });
    let from = freeze(&lab, "away.service").name();
    wait_for("the service to move", TIMEOUT, || {
        hosts_with_heartbeat(one, "away").iter().any(|name| *name != from)
    });
    let stays = freeze(&lab, "told.service");
    let status =
        || String::from_utf8_lossy(&one.run(&["muster", "unit", "status", "told"]).stdout).into_owned();
    wait_for("its hook's failure to be seen", TIMEOUT, || status().contains("exited with status 3"));
    assert!(stays.succeeds(&["systemctl", "is-active", "--quiet", "told.service"]), "nothing else is done");
    stays.ok(&["systemctl", "kill", "-s", "CONT", "told.service"]);

    let reboots = freeze(&lab, "boot.service");
    reboots.wait_until_booted(reboots.boot_id().as_deref());
    wait_until_all_beat(&lab);
}

/// The service recovers before the store does, so no recovery action may run.
fn service_hangs_during_store_outage(lab: &Lab) {
    for machine in lab.machines() {
        machine.ok(&["systemctl", "stop", "muster-store"]);
    }
    let host = freeze(lab, "again.service");
    let started = Instant::now();
    wait_for("two TTLs to pass", TIMEOUT, || started.elapsed() > Duration::from_secs(6));
    host.ok(&["systemctl", "kill", "-s", "CONT", "again.service"]);
    // Wait for the next health check.
    let resumed_at = Instant::now();
    wait_for("the next health check", TIMEOUT, || resumed_at.elapsed() > Duration::from_secs(2));
    for machine in lab.machines() {
        machine.ok(&["systemctl", "start", "--no-block", "muster-store"]);
    }
    wait_until_all_beat(lab);
}
