//! Soft reboots in a cluster of two Debian releases, of which only the newer supports them.

use crate::common;

use std::time::Duration;

use common::lab::{Lab, Machine, wait_for};

const REBOOT_TIMEOUT: Duration = Duration::from_secs(150);

const UNIT: &str = "[Service]\nExecStart=/bin/sleep infinity\n";
/// Output of `muster reboot status` when no reboot is pending.
const IDLE_STATUS: &str = "Available: 1\nMax: 1";

fn status(from: Machine<'_>) -> String {
    String::from_utf8_lossy(&from.run(&["muster", "reboot", "status"]).stdout).trim_end().into()
}

/// Returns systemd's count of soft reboots in this boot, or an empty string if it is unavailable.
fn soft_reboots(machine: Machine<'_>) -> String {
    let output = machine.run(&["systemctl", "show", "--value", "--property=SoftRebootsCount"]).stdout;
    String::from_utf8_lossy(&output).trim().into()
}

fn is_active(machine: Machine<'_>, unit: &str) -> bool {
    machine.succeeds(&["systemctl", "is-active", "--quiet", unit])
}

fn configure_rebootd(machine: Machine<'_>, settings: &str) {
    machine.write("/etc/muster/muster.toml.d/reboots.toml", &format!("[rebootd]\n{settings}"));
    machine.ok(&["systemctl", "restart", "muster-rebootd"]);
}

fn install_hook(machine: Machine<'_>, path: &str, script: &str) {
    machine.write(path, &format!("#!/bin/sh\n{script}"));
    machine.ok(&["chmod", "+x", path]);
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_soft_reboot_is_used_only_where_supported() {
    let lab = Lab::up_with_releases(3, "bookworm trixie");
    let (one, two, three) = (lab.machine(1), lab.machine(2), lab.machine(3));
    one.write("/root/web@.service", UNIT);
    one.write("/root/everywhere.service", &format!("{UNIT}[X-Fleet]\nGlobal=true\n"));
    one.ok(&["muster", "unit", "start", "/root/web@{1..3}.service", "/root/everywhere.service"]);
    wait_for("a unit on all machines", REBOOT_TIMEOUT, || {
        lab.machines().all(|it| is_active(it, "everywhere.service"))
    });
    step!(old_systemd_blocks_soft_reboot(one, three));
    step!(soft_reboot_drains_units_and_keeps_boot_id(one, two));
    step!(auto_method_depends_on_changed_packages(one, two));
}

/// The machine reports the reason, keeps its units and does not take the lock.
fn old_systemd_blocks_soft_reboot(one: Machine<'_>, three: Machine<'_>) {
    let before = three.boot_id();
    configure_rebootd(three, "method = 'soft-reboot'");
    one.ok(&["muster", "reboot", "request", "--machine", "m3", "--reason", "libraries"]);
    wait_for("m3 to report the unsupported method", REBOOT_TIMEOUT, || {
        status(one).contains("does not support soft-reboot")
    });
    let output = status(one);
    assert!(output.starts_with(IDLE_STATUS) && output.contains("waiting-for-lock"), "{output}");
    assert!((1..=3).any(|n| is_active(three, &format!("web@{n}.service"))), "its units stay");
    one.ok(&["muster", "reboot", "cancel", "--machine", "m3"]);
    wait_for("the cancellation", REBOOT_TIMEOUT, || status(one) == IDLE_STATUS);
    assert_eq!(three.boot_id(), before);
}

fn soft_reboot_drains_units_and_keeps_boot_id(one: Machine<'_>, two: Machine<'_>) {
    let before = two.boot_id();
    configure_rebootd(two, "method = 'soft-reboot'");
    let list = "systemctl list-units --plain --no-legend --state=active 'web@*' everywhere.service";
    install_hook(two, "/etc/muster/pre-reboot.d/10-look", &format!("{list} | cut -d' ' -f1 >>/root/left"));
    for times in ["1", "2"] {
        one.ok(&["muster", "reboot", "request", "--machine", "m2", "--reason", "libraries", "--wait"]);
        assert_eq!((soft_reboots(two).as_str(), status(one).as_str()), (times, IDLE_STATUS));
        assert!(is_active(two, "everywhere.service"), "the global unit must run again");
    }
    assert_eq!(two.boot_id(), before);
    assert_eq!(
        two.ok(&["cat", "/root/left"]),
        "everywhere.service\neverywhere.service",
        "the rest had moved"
    );
}

fn auto_method_depends_on_changed_packages(one: Machine<'_>, two: Machine<'_>) {
    let before = two.boot_id();
    // The sentinel file is in `/run`, which survives a soft reboot.
    install_hook(two, "/etc/muster/post-reboot.d/10-answered", "rm -f /run/reboot-required*");
    configure_rebootd(two, "method = 'auto'\nstrategy = 'lock'");
    // Replace an executable that is in use.
    let nap = "/usr/local/bin/nap";
    two.ok(&["cp", "/bin/sleep", nap]);
    two.ok(&["systemd-run", "--unit=nap", "--service-type=exec", nap, "infinity"]);
    two.ok(&["cp", "/bin/sleep", "/usr/local/bin/nap.new"]);
    two.ok(&["mv", "/usr/local/bin/nap.new", nap]);
    two.write("/run/reboot-required.pkgs", "libc6");
    two.write("/run/reboot-required", "*** System restart required ***");
    let is_back = || soft_reboots(two) == "3" && status(one) == IDLE_STATUS;
    wait_for("m2 to soft-reboot after a library update", REBOOT_TIMEOUT, is_back);
    assert_eq!(two.boot_id(), before);
    // A manual request has no package list, so it causes a full reboot.
    one.ok(&["muster", "reboot", "request", "--machine", "m2", "--reason", "firmware", "--wait"]);
    assert_eq!(soft_reboots(two), "0");
    assert_ne!(two.boot_id(), before);
}
