//! Tests service permissions, systemd watchdogs and transient units on real machines.

use std::time::Duration;

use muster_systemd::Bus;
use muster_systemd::transient::{TransientCommand, TransientUnitOutcome, run};

use crate::common;
use common::TIMEOUT;
use common::lab::{Lab, Machine, wait_for};

/// Drop-in that sets a short watchdog timeout and enables fault injection.
const WATCHDOG_DROP_IN: &str = "[Service]\nWatchdogSec=4s\nEnvironment=MUSTER_TEST_HANG=1\n\
                         Environment=MUSTER_TEST_HOLD_FLUSHES=/var/lib/muster/hold\n";
const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(4);

fn property(machine: Machine<'_>, unit: &str, name: &str) -> String {
    machine.ok(&["systemctl", "show", "--property", name, "--value", unit])
}

/// Returns the monotonic time of the service's last watchdog ping.
fn last_watchdog_ping(machine: Machine<'_>, unit: &str) -> Duration {
    let stamp = property(machine, unit, "WatchdogTimestampMonotonic");
    Duration::from_micros(stamp.parse().expect("microseconds"))
}

/// Asserts that each service pings its watchdog for two timeouts without being restarted.
fn assert_not_restarted(machine: Machine<'_>, services: &[&str]) {
    let before: Vec<_> = services
        .iter()
        .map(|service| (property(machine, service, "MainPID"), last_watchdog_ping(machine, service)))
        .collect();
    for (service, (pid, from)) in services.iter().zip(before) {
        wait_for(&format!("{service} to keep pinging its watchdog"), TIMEOUT, || {
            assert_eq!(property(machine, service, "MainPID"), pid, "{service} was restarted");
            last_watchdog_ping(machine, service) > from + 2 * WATCHDOG_TIMEOUT
        });
    }
}

#[test]
fn watchdog_restarts_hung_services_but_not_waiting_ones() {
    let lab = Lab::up(2);
    let (one, two) = (lab.machine(1), lab.machine(2));
    // Make both members necessary for the quorum.
    one.ok(&["muster", "member", "promote", "m2"]);
    let services = ["muster-store", "muster-agent", "muster-rebootd"];
    for service in services {
        one.write(&format!("/run/systemd/system/{service}.service.d/impatient.conf"), WATCHDOG_DROP_IN);
    }
    one.ok(&["systemctl", "daemon-reload"]);
    one.ok(&["systemctl", "restart", "muster-store", "muster-agent", "muster-rebootd"]);
    one.start_store();

    // A stalled disk blocks a write but does not trigger the watchdog.
    one.ok(&["touch", "/var/lib/muster/hold"]);
    let mut write = one.spawn(&["muster", "kv", "set", "/slow", "disk"]);
    assert_not_restarted(one, &["muster-store"]);
    one.ok(&["rm", "/var/lib/muster/hold"]);
    write.wait().expect("the write ends");
    wait_for("writes to go on", TIMEOUT, || one.succeeds(&["muster", "kv", "set", "/quick", "disk"]));

    // A lost quorum, and then no store at all.
    two.ok(&["systemctl", "stop", "muster-store"]);
    assert_not_restarted(one, &services);
    one.ok(&["systemctl", "stop", "muster-store"]);
    assert_not_restarted(one, &services[1..]);
    for machine in [two, one] {
        machine.ok(&["systemctl", "start", "--no-block", "muster-store"]);
    }
    wait_for("the store to serve", TIMEOUT, || one.succeeds(&["muster", "kv", "get", "/quick"]));

    // Hang the store's Raft thread and client thread, and the only thread of each other service.
    for (service, signal) in [
        ("muster-store", "USR1"),
        ("muster-store", "USR2"),
        ("muster-agent", "USR1"),
        ("muster-rebootd", "USR1"),
    ] {
        let pid = property(one, service, "MainPID");
        one.ok(&["systemctl", "kill", "--kill-whom=main", "--signal", signal, service]);
        wait_for(&format!("{service} to be restarted after {signal}"), TIMEOUT, || {
            property(one, service, "MainPID") != pid && one.succeeds(&["systemctl", "is-active", service])
        });
        wait_for(
            &format!("the watchdog timeout of {service} after {signal} in the journal"),
            TIMEOUT,
            || one.ok(&["journalctl", "--no-pager", "-u", service]).contains("Watchdog timeout"),
        );
    }
}

#[test]
fn muster_group_may_restart_only_muster_services() {
    let lab = Lab::up(1);
    let machine = lab.machine(1);
    machine.ok(&["useradd", "--groups", "muster", "alice"]);
    machine.ok(&["useradd", "bob"]);
    let runs = |user: &str, args: &[&str]| {
        machine.succeeds(&[&["setpriv", "--reuid", user, "--regid", user, "--init-groups"], args].concat())
    };
    let may = |user: &str, args: &[&str]| runs(user, &[&["systemctl"], args].concat());
    for service in ["muster-agent", "muster-rebootd", "muster-heartbeat@dbus.service"] {
        assert!(may("alice", &["restart", service]), "{service}");
        assert!(may("alice", &["stop", service]), "{service}");
        assert!(!may("bob", &["start", service]) && !may("muster", &["start", service]), "{service}");
        assert!(may("alice", &["start", service]), "{service}");
    }
    for refused in [
        &["restart", "dbus.service"][..],
        &["stop", "systemd-networkd.service"],
        &["disable", "muster-agent.service"],
        &["set-property", "--runtime", "muster-agent.service", "CPUQuota=1%"],
        &["kill", "--signal=KILL", "muster-agent.service"],
        &["clean", "--what=state", "muster-store.service"],
        &["daemon-reload"],
        &["start", "muster-agent.service/../dbus.service"],
    ] {
        assert!(!may("alice", refused), "{refused:?}");
    }
    // Group members cannot read the services' private files.
    for args in [["cat", "/etc/muster/tls/machine.key"], ["ls", "/var/lib/muster"]] {
        assert!(runs("muster", &args) && !runs("alice", &args), "{args:?}");
    }
}

#[tokio::test]
async fn user_command_runs_as_transient_unit() {
    let lab = Lab::up_bare(1);
    let machine = lab.machine(1);
    // The machine's files are reachable through `/proc/PID/root` of a process inside it.
    let mut inside = machine.spawn(&["sleep", "infinity"]);
    let root = format!("/proc/{}/root", inside.id());
    wait_for("the process to be inside", TIMEOUT, || {
        std::fs::read_to_string(format!("{root}/etc/hostname"))
            .is_ok_and(|name| name.trim() == machine.name())
    });
    let bus = Bus::at_address(&format!("unix:path={root}/run/dbus/system_bus_socket"));
    let command = |script: &str| TransientCommand {
        purpose: "test",
        options: Default::default(),
        argv: ["/bin/sh", "-c", script].map(String::from).into(),
        environment: [("MUSTER_EVENT".to_string(), "lost; or $HOME".to_string())].into(),
        user: None,
        working_dir: Some("/var".into()),
        timeout: TIMEOUT,
    };
    let print = command("echo \"$MUSTER_EVENT in $PWD as $(id -un)\"; cat /proc/self/cgroup; exit 3");
    assert_eq!(run(&bus, &print).await.expect("systemd runs it"), TransientUnitOutcome::Exited(3));
    let journal = || machine.ok(&["journalctl", "--no-pager", "-o", "cat", "-t", "sh"]);
    wait_for("the command's last line in the journal", TIMEOUT, || journal().contains("0::/"));
    let output = journal();
    assert!(output.contains("lost; or $HOME in /var as root"), "{output}");
    assert!(output.contains("/system.slice/muster-run-test-"), "{output}");

    let nobody = TransientCommand { user: Some("nobody".into()), ..command("test $(id -un) = nobody") };
    assert_eq!(run(&bus, &nobody).await.expect("systemd runs it"), TransientUnitOutcome::Exited(0));
    assert_eq!(
        run(&bus, &command("kill -TERM $$")).await.expect("systemd runs it"),
        TransientUnitOutcome::Killed(15)
    );
    let missing = TransientCommand { argv: vec!["/nowhere".into()], ..command("") };
    assert_eq!(run(&bus, &missing).await.expect("systemd runs it"), TransientUnitOutcome::Exited(203));
    // The timeout also kills child processes.
    let long = TransientCommand { timeout: Duration::from_secs(1), ..command("sleep 4242 & sleep 4242") };
    assert_eq!(run(&bus, &long).await.expect("systemd runs it"), TransientUnitOutcome::TimedOut);
    assert!(!machine.succeeds(&["pgrep", "-f", "sleep 4242"]));
    let empty = TransientCommand { argv: Vec::new(), ..command("") };
    assert!(run(&bus, &empty).await.expect_err("there is nothing to run").is_refusal());
    let left = machine.ok(&["systemctl", "list-units", "--all", "--plain", "--no-legend", "muster-run-*"]);
    assert_eq!(left, "", "transient units must be unloaded");
    inside.kill().expect("kill the process");
    inside.wait().expect("wait for the process");
}
