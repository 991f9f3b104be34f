//! Muster must not replace local units, ignore shutdown inhibitors, reboot in a loop, target the wrong machine or run
//! with a duplicate machine id.

use crate::common;

use common::TIMEOUT;
use common::lab::{Lab, Machine, wait_for};

const LOCAL_UNIT: &str = "[Service]\nExecStart=/bin/sleep 1001\n[Install]\nAlias=nick.service";
const CLUSTER_UNIT: &str = "[Service]\nExecStart=/bin/sleep 2002";
const REBOOTD_SETTINGS: &str =
    "[rebootd]\nkeep_quorum = false\nstrategy = \"lock\"\nsentinels = \"/root/req\"";

#[test]
fn local_and_reserved_unit_names_are_refused() {
    let lab = Lab::up(1);
    let machine = lab.machine(1);
    machine.write("/usr/lib/systemd/system/host.service", LOCAL_UNIT);
    machine.ok(&["systemctl", "daemon-reload"]);
    machine.ok(&["systemctl", "enable", "--quiet", "host.service"]);
    machine.ok(&["systemctl", "start", "host.service"]);
    machine.ok(&["systemd-run", "--quiet", "--unit=loose.service", "sleep", "infinity"]);
    let before = processes(machine);
    for (unit, reason) in [
        ("host.service", "it conflicts with the local file /lib/systemd/system/host.service"),
        ("nick.service", "it conflicts with the local file /etc/systemd/system/nick.service"),
        ("loose.service", "it conflicts with the local file /run/systemd/transient/loose.service"),
    ] {
        let file = format!("/root/units/{unit}");
        machine.write(&file, CLUSTER_UNIT);
        // The agent detects the conflict at the first start. At the second, it is already recorded.
        let reason = reason.trim_start_matches("it conflicts with the local file /lib");
        for _ in 0..2 {
            assert!(expect_failure(machine, &["muster", "unit", "start", &file]).contains(reason), "{unit}");
        }
        let listed = machine.ok(&["muster", "unit", "ls"]);
        assert!(listed.contains(&format!("{unit} is refused")) && listed.contains(reason), "{listed}");
        assert_eq!(machine.ok(&["muster", "unit", "destroy", unit]), format!("{unit}: destroyed"));
    }
    for unit in ["dbus.service", "muster-agent.service", "multi-user.target", "-.slice", "init.scope"] {
        let file = format!("/root/units/{unit}");
        machine.write(&file, CLUSTER_UNIT);
        for verb in ["submit", "start"] {
            let output = expect_failure(machine, &["muster", "unit", verb, &file]);
            assert!(output.starts_with(&format!("muster: unit name {unit} is reserved: ")), "{output}");
        }
    }
    // Write the records directly, without the CLI's validation.
    let text = "/muster/files/7b3ba9a0a1ca6ee6e2bc8d8b5ea3d0b0e5d1f0aa";
    machine.ok(&["muster", "kv", "set", text, CLUSTER_UNIT]);
    let hash = text.rsplit('/').next().expect("a hash");
    let record = format!(r#"{{"hash":"{hash}","options":{{}},"desired":"launched","generation":1}}"#);
    machine.ok(&["muster", "kv", "set", "/muster/units/dbus.service", &record]);
    wait_for("the machine to refuse", TIMEOUT, || {
        machine.ok(&["muster", "unit", "ls"]).contains("dbus.service is refused")
    });
    machine.ok(&["muster", "unit", "destroy", "dbus.service"]);
    assert_eq!(processes(machine), before, "local units must be untouched");
    for left in ["units/host.service", "units/dbus.service"] {
        assert!(!machine.succeeds(&["test", "-e", &format!("/run/muster/{left}")]));
    }
    // A cluster unit does not conflict with itself after a daemon-reload and an agent restart.
    machine.write("/root/units/web.service", CLUSTER_UNIT);
    machine.ok(&["muster", "unit", "start", "/root/units/web.service"]);
    machine.ok(&["systemctl", "daemon-reload"]);
    machine.ok(&["systemctl", "restart", "muster-agent.service"]);
    machine.ok(&["muster", "unit", "start", "web"]);
    // A running cluster unit whose file was deleted is not mistaken for a local unit.
    let running = processes(machine);
    machine.ok(&[
        "sh",
        "-c",
        "systemctl stop muster-agent && rm -rf /run/muster/* && systemctl start muster-agent",
    ]);
    machine.ok(&["muster", "unit", "start", "web"]);
    let main = |text: &str| text.split("\n\n").find(|unit| unit.contains("Id=web")).map(str::to_string);
    assert_eq!(main(&processes(machine)), main(&running));
    machine.ok(&["muster", "unit", "destroy", "web"]);
    assert!(!machine.succeeds(&["systemctl", "is-active", "--quiet", "web.service"]));
}

#[test]
fn reboot_waits_for_inhibitor_and_ignores_persistent_sentinel() {
    let lab = Lab::up(1);
    let machine = lab.machine(1);
    machine.write("/etc/muster/muster.toml.d/rebootd.toml", REBOOTD_SETTINGS);
    machine.ok(&["systemctl", "restart", "muster-rebootd.service"]);
    check_name_resolution(machine);

    let first = machine.boot_id();
    let inhibit = ["systemd-inhibit", "--what=shutdown", "--who=apt", "--why=upgrade", "--mode=block"];
    let run = ["systemd-run", "--quiet", "--unit=upgrade.service"];
    machine.ok(&[&run[..], &inhibit[..], &["sleep", "infinity"]].concat());
    wait_for("the inhibitor", TIMEOUT, || machine.ok(&["systemd-inhibit", "--list"]).contains("apt"));
    machine.ok(&["muster", "reboot", "request"]);
    wait_for("the status to name the inhibitor", TIMEOUT, || {
        status(machine).contains("shutdown is inhibited by apt: upgrade")
    });
    assert!(status(machine).starts_with("Available: 1\n"), "the lock must stay free");
    assert_eq!(machine.boot_id(), first);
    machine.ok(&["systemctl", "stop", "upgrade.service"]);
    machine.wait_until_booted(first.as_deref());
    wait_for("the end of that reboot", TIMEOUT, || is_idle(machine));

    let second = machine.boot_id();
    machine.write("/root/req", "please");
    machine.wait_until_booted(second.as_deref());
    wait_for("the file to be seen", TIMEOUT, || {
        status(machine).contains("/root/req exists (please); ignored because the last reboot did not clear")
    });
    let third = machine.boot_id();
    assert_ne!(second, third);
    machine.ok(&["muster", "reboot", "request"]);
    machine.wait_until_booted(third.as_deref());
    wait_for("the file to be seen again", TIMEOUT, || status(machine).contains("did not clear this trigger"));
    // Expect the initial boot and three reboots: request, sentinel file, request.
    let boots = machine.ok(&["journalctl", "--list-boots", "--no-pager", "-q"]);
    let fourth = machine.boot_id();
    assert!(boots.is_empty() || boots.lines().count() <= 4, "{boots}");
    machine.ok(&["rm", "/root/req"]);
    wait_for("the trigger to clear", TIMEOUT, || is_idle(machine));
    assert_eq!(machine.boot_id(), fourth);
}

/// Unknown machines and groups are errors and change nothing.
fn check_name_resolution(machine: Machine<'_>) {
    wait_for("the machine to be present", TIMEOUT, || machine.sees("m1"));
    let id = machine.ok(&["cat", "/etc/machine-id"]);
    for args in [
        &["lock", "m3"][..],
        &["unlock", "m3"],
        &["request", "--machine", "m3"],
        &["request", "--machine", "m"],
        &["request", "--machine", "m1,deadbeef"],
        &["cancel", "--machine", "deadbeef"],
    ] {
        let output = expect_failure(machine, &[&["muster", "reboot"], args].concat());
        assert!(
            output.contains("not found; known machine") && output.contains(&format!("m1/{}", &id[..8])),
            "{output}"
        );
    }
    for args in [&["lock"][..], &["unlock"], &["request"], &["request", "--all"], &["cancel"], &["status"]] {
        let output = expect_failure(machine, &[&["muster", "reboot", "--group", "nope"], args].concat());
        assert!(output.contains("reboot group \"nope\" does not exist"), "{output}");
    }
    assert!(expect_failure(machine, &["muster", "reboot", "cancel"]).contains("no reboot request found"));
    assert!(is_idle(machine));
    for name in ["m1", &id[..6], &id, &format!("m1/{}", &id[..8])] {
        machine.ok(&["muster", "reboot", "lock", name]);
        assert!(status(machine).contains(&format!("m1/{}", &id[..8])));
        machine.ok(&["muster", "reboot", "unlock", name]);
    }
    // A holder that never registered, such as a locksmith client, can be unlocked.
    let semaphore = "/coreos.com/updateengine/rebootlock/semaphore";
    machine.ok(&["muster", "kv", "set", semaphore, r#"{"semaphore":0,"max":1,"holders":["gone"]}"#]);
    machine.ok(&["muster", "reboot", "unlock", "gone"]);
    assert!(is_idle(machine));
}

#[test]
fn duplicate_machine_id_is_rejected_and_reported() {
    let lab = Lab::up(2);
    let (first, second) = (lab.machine(1), lab.machine(2));
    let daemons = ["muster-agent.service", "muster-rebootd.service"];
    first.write("/root/units/web.service", CLUSTER_UNIT);
    second.ok(&["systemctl", "stop", daemons[0], daemons[1]]);
    first.ok(&["muster", "unit", "start", "/root/units/web.service"]);
    let id = first.ok(&["cat", "/etc/machine-id"]);
    first.ok(&["muster", "reboot", "lock"]);
    let before = (first.ok(&["muster", "kv", "get", "/muster/schedule/web.service"]), processes(first));

    // A copied disk has the certificate as well.
    second.write("/etc/machine-id", &id);
    for file in ["machine.crt", "machine.key"].map(|name| format!("/etc/muster/tls/{name}")) {
        second.write(&file, &first.ok(&["cat", &file]));
    }
    let boot = second.boot_id().expect("the machine is up");
    second.run(&["systemctl", "start", "--no-block", daemons[0], daemons[1]]);
    for daemon in daemons {
        wait_for(&format!("{daemon} to end"), TIMEOUT, || {
            second.ok(&["systemctl", "show", "-P", "ActiveState", daemon]) == "failed"
        });
        let shown = |property: &str| second.ok(&["systemctl", "show", "-P", property, daemon]);
        assert_eq!((shown("ExecMainStatus"), shown("NRestarts")), ("64".into(), "0".into()));
    }
    // Run the agent directly to read its error, because the changed machine id also affects journal lookups.
    let agent = second.run(&["muster", "agent"]);
    let output = String::from_utf8_lossy(&agent.stderr);
    assert_eq!(agent.status.code(), Some(64), "{output}");
    assert!(output.contains(&format!("machine id {id} is in use by the running machine m1")), "{output}");
    assert!(!second.succeeds(&["systemctl", "cat", "web.service"]), "nothing was started here");
    let cluster_status = first.status();
    assert!(
        cluster_status.contains("m2 at 10.77.0.12") && cluster_status.contains(&boot),
        "{cluster_status}"
    );
    let refusal = second.ok(&["! muster leave --yes 2>&1"]);
    assert!(refusal.contains("another machine with this machine ID is up"), "{refusal}");
    let after = (first.ok(&["muster", "kv", "get", "/muster/schedule/web.service"]), processes(first));
    assert_eq!(after, before);
    assert!(status(first).contains("locked"), "the first still holds the lock");
    for daemon in daemons {
        assert!(first.succeeds(&["systemctl", "is-active", "--quiet", daemon]));
    }
}

/// Runs a command that must exit with status 1 and returns its standard error.
#[track_caller]
fn expect_failure(machine: Machine<'_>, args: &[&str]) -> String {
    let output = machine.run(args);
    let printed = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{args:?}: {printed}");
    printed
}

/// Returns the output of `muster reboot status`, which is empty while the store is unavailable.
fn status(machine: Machine<'_>) -> String {
    String::from_utf8_lossy(&machine.run(&["muster", "reboot", "status"]).stdout).into_owned()
}

/// Whether the lock is free and no reboot is pending.
fn is_idle(machine: Machine<'_>) -> bool {
    status(machine) == "Available: 1\nMax: 1\n"
}

/// Returns the state and main PID of the units that must stay untouched.
fn processes(machine: Machine<'_>) -> String {
    let args = ["systemctl", "show", "-p", "Id,MainPID,ActiveState,FragmentPath"];
    let units = ["host.service", "loose.service", "web.service", "dbus.service", "muster-agent.service"];
    machine.ok(&[&args[..], &units[..]].concat())
}
