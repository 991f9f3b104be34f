//! Reboots of user space alone, in a cluster of two Debian releases: the newer one's systemd knows them, the older one's does not.

use crate::common;

use std::time::Duration;

use common::lab::{Lab, Machine, wait_for};

/// How long a machine may take to go and come back.
const REBOOT: Duration = Duration::from_secs(150);

const UNIT: &str = "[Service]\nExecStart=/bin/sleep infinity\n";
/// What `muster reboot status` says when no machine is on its way.
const NOBODY: &str = "Available: 1\nMax: 1";

fn status(from: Machine<'_>) -> String {
    String::from_utf8_lossy(&from.run(&["muster", "reboot", "status"]).stdout).trim_end().into()
}

/// How often user space has begun anew in this boot; empty while nobody can say.
fn soft_reboots(machine: Machine<'_>) -> String {
    let said = machine.run(&["systemctl", "show", "--value", "--property=SoftRebootsCount"]).stdout;
    String::from_utf8_lossy(&said).trim().into()
}

fn runs(machine: Machine<'_>, unit: &str) -> bool {
    machine.succeeds(&["systemctl", "is-active", "--quiet", unit])
}

fn coordinate(machine: Machine<'_>, settings: &str) {
    machine.write("/etc/muster/muster.toml.d/reboots.toml", &format!("[rebootd]\n{settings}"));
    machine.ok(&["systemctl", "restart", "muster-rebootd"]);
}

fn hook(machine: Machine<'_>, path: &str, script: &str) {
    machine.write(path, &format!("#!/bin/sh\n{script}"));
    machine.ok(&["chmod", "+x", path]);
}

#[test]
fn user_space_begins_anew_where_systemd_can_do_that() {
    let lab = Lab::up_of(3, "bookworm trixie");
    let (one, two, three) = (lab.machine(1), lab.machine(2), lab.machine(3));
    one.write("/root/web@.service", UNIT);
    one.write("/root/everywhere.service", &format!("{UNIT}[X-Fleet]\nGlobal=true\n"));
    one.ok(&["muster", "unit", "start", "/root/web@{1..3}.service", "/root/everywhere.service"]);
    wait_for("a unit on all machines", REBOOT, || lab.machines().all(|it| runs(it, "everywhere.service")));
    step!(an_older_systemd_is_not_asked_for_it(one, three));
    step!(all_but_the_kernel_is_new(one, two));
    step!(what_has_changed_decides(one, two));
}

/// It says why, and gives up neither its units nor the lock for that.
fn an_older_systemd_is_not_asked_for_it(one: Machine<'_>, three: Machine<'_>) {
    let before = three.boot_id();
    coordinate(three, "method = 'soft-reboot'");
    one.ok(&["muster", "reboot", "request", "--machine", "m3", "--reason", "libraries"]);
    wait_for("m3 to say what it cannot do", REBOOT, || status(one).contains("does not support soft-reboot"));
    let said = status(one);
    assert!(said.starts_with(NOBODY) && said.contains("waiting-for-lock"), "{said}");
    assert!((1..=3).any(|n| runs(three, &format!("web@{n}.service"))), "its units stay");
    one.ok(&["muster", "reboot", "cancel", "--machine", "m3"]);
    wait_for("m3 to give up", REBOOT, || status(one) == NOBODY);
    assert_eq!(three.boot_id(), before);
}

fn all_but_the_kernel_is_new(one: Machine<'_>, two: Machine<'_>) {
    let before = two.boot_id();
    coordinate(two, "method = 'soft-reboot'");
    let list = "systemctl list-units --plain --no-legend --state=active 'web@*' everywhere.service";
    hook(two, "/etc/muster/pre-reboot.d/10-look", &format!("{list} | cut -d' ' -f1 >>/root/left"));
    for times in ["1", "2"] {
        one.ok(&["muster", "reboot", "request", "--machine", "m2", "--reason", "libraries", "--wait"]);
        assert_eq!((soft_reboots(two).as_str(), status(one).as_str()), (times, NOBODY));
        assert!(runs(two, "everywhere.service"), "what has no other place runs there again");
    }
    assert_eq!(two.boot_id(), before);
    assert_eq!(
        two.ok(&["cat", "/root/left"]),
        "everywhere.service\neverywhere.service",
        "the rest had moved"
    );
}

/// With `method = "auto"`.
fn what_has_changed_decides(one: Machine<'_>, two: Machine<'_>) {
    let before = two.boot_id();
    // What asked for the reboot lies in /run, which a soft-reboot keeps.
    hook(two, "/etc/muster/post-reboot.d/10-answered", "rm -f /run/reboot-required*");
    coordinate(two, "method = 'auto'\nstrategy = 'lock'");
    // It is in use, and has been replaced.
    let nap = "/usr/local/bin/nap";
    two.ok(&["cp", "/bin/sleep", nap]);
    two.ok(&["systemd-run", "--unit=nap", "--service-type=exec", nap, "infinity"]);
    two.ok(&["cp", "/bin/sleep", "/usr/local/bin/nap.new"]);
    two.ok(&["mv", "/usr/local/bin/nap.new", nap]);
    two.write("/run/reboot-required.pkgs", "libc6");
    two.write("/run/reboot-required", "*** System restart required ***");
    let is_back = || soft_reboots(two) == "3" && status(one) == NOBODY;
    wait_for("m2 to begin anew for a library", REBOOT, is_back);
    assert_eq!(two.boot_id(), before);
    // A person does not say what has changed.
    one.ok(&["muster", "reboot", "request", "--machine", "m2", "--reason", "firmware", "--wait"]);
    assert_eq!(soft_reboots(two), "0");
    assert_ne!(two.boot_id(), before);
}
