//! With `machine_watchdog` enabled, a machine reboots when it loses the cluster.

use crate::common;

use std::time::{Duration, Instant};

use common::TIMEOUT;
use common::lab::{Lab, Machine, wait_for};

const SERVICE: &str = "muster-watchdog.service";

/// Path of the fake watchdog device. The service's sandbox allows access to `/dev`.
const FAKE_DEVICE: &str = "/dev/dog";

fn configure(machine: Machine<'_>, text: &str) {
    machine.write("/etc/muster/muster.toml.d/watchdog.toml", text);
    machine.ok(&["systemctl", "restart", "muster-agent"]);
}

fn bytes_written(machine: Machine<'_>) -> String {
    machine.ok(&["stat", "-c", "%s", FAKE_DEVICE])
}

#[test]
fn watchdog_reboots_machine_when_store_is_unreachable() {
    let lab = Lab::up(1);
    let one = lab.machine(1);
    assert!(!one.succeeds(&["systemctl", "is-active", SERVICE]), "the watchdog must be off by default");

    one.ok(&["touch", FAKE_DEVICE]);
    configure(one, &format!("[agent]\nmachine_watchdog = true\nwatchdog_device = '{FAKE_DEVICE}'"));
    wait_for("the device to be fed", TIMEOUT, || bytes_written(one) != "0");
    one.ok(&["systemctl", "stop", "muster-store"]);
    let (mut last, mut since) = (bytes_written(one), Instant::now());
    wait_for("the keep-alives to stop", TIMEOUT, || {
        let now = bytes_written(one);
        if now != last {
            (last, since) = (now, Instant::now());
        }
        since.elapsed() > Duration::from_secs(4)
    });
    one.ok(&["systemctl", "start", "muster-store"]);
    wait_for("the device to be fed again", TIMEOUT, || bytes_written(one) != last);
    one.ok(&["systemctl", "stop", SERVICE]);
    assert_eq!(
        one.ok(&["tail", "-c", "1", FAKE_DEVICE]),
        "V",
        "a clean stop must write the magic close character"
    );

    // Without a device, systemd's service watchdog triggers the reboot. Its timeout outlasts a few slow probes.
    one.write(&format!("/run/systemd/system/{SERVICE}.d/soon.conf"), "[Service]\nWatchdogSec=15s");
    one.ok(&["systemctl", "daemon-reload"]);
    configure(one, "[agent]\nmachine_watchdog = true\nwatchdog_device = '/dev/none'");
    let log = || one.ok(&["journalctl", "-b", "-o", "cat", "-u", SERVICE]);
    wait_for("the watchdog to be armed", TIMEOUT, || log().contains("no watchdog device"));
    let boot = one.boot_id();
    one.ok(&["systemctl", "stop", "muster-store"]);
    one.wait_until_booted(boot.as_deref());

    configure(one, "");
    wait_for("the watchdog to stop", TIMEOUT, || !one.succeeds(&["systemctl", "is-active", SERVICE]));
}
