//! A machine that has lost the cluster reboots, if somebody wants that.

use crate::common;

use std::time::{Duration, Instant};

use common::lab::{Lab, Machine, wait_for};

const SOON: Duration = Duration::from_secs(60);
const SERVICE: &str = "muster-watchdog.service";

/// Where a device of the test's own lies: systemd leaves `/dev` open to the service.
const DOG: &str = "/dev/dog";

fn configure(machine: Machine<'_>, text: &str) {
    machine.write("/etc/muster/muster.toml.d/watchdog.toml", text);
    machine.ok(&["systemctl", "restart", "muster-agent"]);
}

fn eaten(machine: Machine<'_>) -> String {
    machine.ok(&["stat", "-c", "%s", DOG])
}

#[test]
fn the_watchdog_is_fed_while_the_store_answers_and_then_the_machine_reboots() {
    let lab = Lab::up(1);
    let one = lab.machine(1);
    assert!(!one.succeeds(&["systemctl", "is-active", SERVICE]), "nobody has asked for it");

    one.ok(&["touch", DOG]);
    configure(one, &format!("[agent]\nmachine_watchdog = true\nwatchdog_device = '{DOG}'"));
    wait_for("the device to be fed", SOON, || eaten(one) != "0");
    one.ok(&["systemctl", "stop", "muster-store"]);
    let (mut last, mut since) = (eaten(one), Instant::now());
    wait_for("the device to be left alone", SOON, || {
        let now = eaten(one);
        if now != last {
            (last, since) = (now, Instant::now());
        }
        since.elapsed() > Duration::from_secs(4)
    });
    one.ok(&["systemctl", "start", "muster-store"]);
    wait_for("the device to be fed again", SOON, || eaten(one) != last);
    one.ok(&["systemctl", "stop", SERVICE]);
    assert_eq!(one.ok(&["tail", "-c", "1", DOG]), "V", "it is closed on purpose");

    // Without a device systemd does it.
    one.write(&format!("/etc/systemd/system/{SERVICE}.d/soon.conf"), "[Service]\nWatchdogSec=5s");
    one.ok(&["systemctl", "daemon-reload"]);
    configure(one, "[agent]\nmachine_watchdog = true\nwatchdog_device = '/dev/none'");
    let log = || one.ok(&["journalctl", "-b", "-o", "cat", "-u", SERVICE]);
    wait_for("it to be armed", SOON, || log().contains("no watchdog device"));
    let boot = one.boot_id();
    one.ok(&["systemctl", "stop", "muster-store"]);
    one.wait_until_booted(boot.as_deref());

    configure(one, "");
    wait_for("it to be switched off", SOON, || !one.succeeds(&["systemctl", "is-active", SERVICE]));
}
