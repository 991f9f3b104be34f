//! What is done about services that hang, on real machines.

use crate::common;

use std::time::{Duration, Instant};

use common::lab::{Lab, Machine, WEB_SERVER, wait_for};
use serde_json::Value;

const SOON: Duration = Duration::from_secs(60);
const REBOOT: Duration = Duration::from_secs(150);

/// The host names of the machines where somebody beats under a name.
fn beating(from: Machine<'_>, name: &str) -> Vec<String> {
    let said = from.run(&["muster", "-o", "json", "heartbeat", "ls", name]).stdout;
    let lines: Value = serde_json::from_slice(&said).unwrap_or_default();
    let names = lines.as_array().into_iter().flatten().filter_map(|line| line["hostname"].as_str());
    names.map(Into::into).collect()
}

/// What is done about services that hang, by their names: each hangs as soon as somebody tells it to.
const FRAIL: [(&str, &str); 4] =
    [("again", "restart"), ("away", "move"), ("told", "exec /usr/local/bin/page"), ("boot", "reboot")];

fn frail(on_lost: &str, port: usize) -> String {
    format!(
        "[Service]\nExecStart=/usr/local/bin/web {port}\n[X-Muster]\nHeartbeat=yes\nHeartbeatTTL=3s\n\
         HealthCheck=http://127.0.0.1:{port}/\nOnHeartbeatLost={on_lost}\nFailureLimit=3\n"
    )
}

fn freeze<'a>(lab: &'a Lab, unit: &str) -> Machine<'a> {
    let home = lab.home(unit);
    home.ok(&["systemctl", "kill", "-s", "STOP", unit]);
    home
}

/// The process of a unit, on whichever machine that is.
fn process(lab: &Lab, unit: &str) -> String {
    lab.home(unit).ok(&["systemctl", "show", "-P", "MainPID", unit])
}

fn wait_until_all_beat(lab: &Lab) {
    wait_for("all to beat", REBOOT, || {
        FRAIL.iter().all(|(name, _)| !beating(lab.machine(1), name).is_empty())
    });
}

#[test]
fn what_hangs_is_helped_and_a_store_that_is_away_is_no_reason_to_help() {
    let lab = Lab::up(3);
    let one = lab.machine(1);
    for machine in lab.machines() {
        machine.write("/usr/local/bin/web", WEB_SERVER);
        machine.write("/usr/local/bin/page", "#!/bin/sh\nexit 3");
        machine.ok(&["chmod", "+x", "/usr/local/bin/web", "/usr/local/bin/page"]);
    }
    for (port, (name, on_lost)) in (8101..).zip(FRAIL) {
        one.write(&format!("/root/{name}.service"), &frail(on_lost, port));
        one.ok(&["muster", "unit", "start", &format!("/root/{name}.service")]);
    }
    wait_until_all_beat(&lab);
    let before = process(&lab, "again.service");
    step!(a_service_hangs_while_the_store_is_away(&lab));
    assert_eq!(process(&lab, "again.service"), before);

    let home = freeze(&lab, "again.service");
    wait_for("it to be started anew", SOON, || {
        let pid = home.ok(&["systemctl", "show", "-P", "MainPID", "again.service"]);
        pid != "0" && pid != before && !beating(one, "again").is_empty()
    });
    let from = freeze(&lab, "away.service").name();
    wait_for("it to run elsewhere", SOON, || beating(one, "away").iter().any(|name| *name != from));
    let stays = freeze(&lab, "told.service");
    let status =
        || String::from_utf8_lossy(&one.run(&["muster", "unit", "status", "told"]).stdout).into_owned();
    wait_for("its hook's failure to be seen", SOON, || status().contains("exited with status 3"));
    assert!(stays.succeeds(&["systemctl", "is-active", "--quiet", "told.service"]), "nothing else is done");
    stays.ok(&["systemctl", "kill", "-s", "CONT", "told.service"]);

    let reboots = freeze(&lab, "boot.service");
    reboots.wait_until_booted(reboots.boot_id().as_deref());
    wait_until_all_beat(&lab);
}

/// Nobody can decide meanwhile, and it is well again before anybody can.
fn a_service_hangs_while_the_store_is_away(lab: &Lab) {
    for machine in lab.machines() {
        machine.ok(&["systemctl", "stop", "muster-store"]);
    }
    let home = freeze(lab, "again.service");
    let began = Instant::now();
    wait_for("twice its time to pass", SOON, || began.elapsed() > Duration::from_secs(6));
    home.ok(&["systemctl", "kill", "-s", "CONT", "again.service"]);
    // Its next look.
    let looked = Instant::now();
    wait_for("it to be found well", SOON, || looked.elapsed() > Duration::from_secs(2));
    for machine in lab.machines() {
        machine.ok(&["systemctl", "start", "--no-block", "muster-store"]);
    }
    wait_until_all_beat(lab);
}
