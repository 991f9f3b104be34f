//! What the services may not do, and what happens to one that hangs, on real machines.

use crate::common;

use std::time::Duration;

use common::lab::{Lab, Machine, wait_for};
use muster::systemd::Bus;
use muster::systemd::transient::{TransientCommand, TransientOutcome, run};

const SOON: Duration = Duration::from_secs(60);

/// A watchdog that barks soon, and what tests need to make it.
const IMPATIENT: &str = "[Service]\nWatchdogSec=4s\nEnvironment=MUSTER_TEST_HANG=1\n\
                         Environment=MUSTER_TEST_HOLD_FLUSHES=/var/lib/muster/hold\n";
const WATCHDOG: Duration = Duration::from_secs(4);

fn property(machine: Machine<'_>, unit: &str, name: &str) -> String {
    machine.ok(&["systemctl", "show", "--property", name, "--value", unit])
}

/// When a service last said that it is alive, by the machine's monotonic clock.
fn last_sign(machine: Machine<'_>, unit: &str) -> Duration {
    let stamp = property(machine, unit, "WatchdogTimestampMonotonic");
    Duration::from_micros(stamp.parse().expect("microseconds"))
}

/// Waits until every service has given signs of life for twice as long as its watchdog waits, each from the same process.
fn outlives_its_watchdog(machine: Machine<'_>, services: &[&str]) {
    let before: Vec<_> = services
        .iter()
        .map(|service| (property(machine, service, "MainPID"), last_sign(machine, service)))
        .collect();
    for (service, (pid, from)) in services.iter().zip(before) {
        wait_for(&format!("{service} to live on"), SOON, || {
            assert_eq!(property(machine, service, "MainPID"), pid, "{service} was restarted");
            last_sign(machine, service) > from + 2 * WATCHDOG
        });
    }
}

#[test]
fn a_service_that_hangs_is_restarted_and_one_that_waits_is_not() {
    let lab = Lab::up(2);
    let (one, two) = (lab.machine(1), lab.machine(2));
    // So that both are needed.
    one.ok(&["muster", "member", "promote", "m2"]);
    let services = ["muster-store", "muster-agent", "muster-rebootd"];
    for service in services {
        one.write(&format!("/run/systemd/system/{service}.service.d/impatient.conf"), IMPATIENT);
    }
    one.ok(&["systemctl", "daemon-reload"]);
    one.ok(&["systemctl", "restart", "muster-store", "muster-agent", "muster-rebootd"]);
    one.start_store();

    // A disk that takes for ever: a write waits, its node lives.
    one.ok(&["touch", "/var/lib/muster/hold"]);
    let mut write = one.spawn(&["muster", "kv", "set", "/slow", "disk"]);
    outlives_its_watchdog(one, &["muster-store"]);
    one.ok(&["rm", "/var/lib/muster/hold"]);
    write.wait().expect("the write ends");
    wait_for("writes to go on", SOON, || one.succeeds(&["muster", "kv", "set", "/quick", "disk"]));

    // A lost quorum, and then no store at all.
    two.ok(&["systemctl", "stop", "muster-store"]);
    outlives_its_watchdog(one, &services);
    one.ok(&["systemctl", "stop", "muster-store"]);
    outlives_its_watchdog(one, &services[1..]);
    for machine in [two, one] {
        machine.ok(&["systemctl", "start", "--no-block", "muster-store"]);
    }
    wait_for("the store to serve", SOON, || one.succeeds(&["muster", "kv", "get", "/quick"]));

    // Threads that hang: the store's for Raft and for clients, and the only one of the others.
    for (service, signal) in [
        ("muster-store", "USR1"),
        ("muster-store", "USR2"),
        ("muster-agent", "USR1"),
        ("muster-rebootd", "USR1"),
    ] {
        let pid = property(one, service, "MainPID");
        one.ok(&["systemctl", "kill", "--kill-whom=main", "--signal", signal, service]);
        wait_for(&format!("{service} to be restarted after {signal}"), SOON, || {
            property(one, service, "MainPID") != pid && one.succeeds(&["systemctl", "is-active", service])
        });
        wait_for(&format!("the watchdog timeout of {service} after {signal} in the journal"), SOON, || {
            one.ok(&["journalctl", "--no-pager", "-u", service]).contains("Watchdog timeout")
        });
    }
}

#[test]
fn members_of_the_group_restart_our_services_and_nothing_else() {
    let lab = Lab::up(1);
    let machine = lab.machine(1);
    machine.ok(&["useradd", "--groups", "muster", "alice"]);
    machine.ok(&["useradd", "bob"]);
    let runs = |user: &str, words: &[&str]| {
        machine.succeeds(&[&["setpriv", "--reuid", user, "--regid", user, "--init-groups"], words].concat())
    };
    let may = |user: &str, words: &[&str]| runs(user, &[&["systemctl"], words].concat());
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
    // Nor do they read what only the services may.
    for words in [["cat", "/etc/muster/tls/machine.key"], ["ls", "/var/lib/muster"]] {
        assert!(runs("muster", &words) && !runs("alice", &words), "{words:?}");
    }
}

#[tokio::test]
async fn a_persons_command_runs_as_a_unit_of_its_own() {
    let lab = Lab::up_bare(1);
    let machine = lab.machine(1);
    // A process inside, through which the machine's files are reached.
    let mut inside = machine.spawn(&["sleep", "infinity"]);
    let root = format!("/proc/{}/root", inside.id());
    wait_for("the process to be inside", SOON, || {
        std::fs::read_to_string(format!("{root}/etc/hostname"))
            .is_ok_and(|name| name.trim() == machine.name())
    });
    let bus = Bus::at_address(&format!("unix:path={root}/run/dbus/system_bus_socket"));
    let command = |script: &str| TransientCommand {
        purpose: "test",
        argv: ["/bin/sh", "-c", script].map(String::from).into(),
        environment: [("MUSTER_EVENT".to_string(), "lost; or $HOME".to_string())].into(),
        user: None,
        working_dir: Some("/var".into()),
        timeout: SOON,
    };
    let print = command("echo \"$MUSTER_EVENT in $PWD as $(id -un)\"; cat /proc/self/cgroup; exit 3");
    assert_eq!(run(&bus, &print).await.expect("systemd runs it"), TransientOutcome::Exited(3));
    let journal = || machine.ok(&["journalctl", "--no-pager", "-o", "cat", "-t", "sh"]);
    wait_for("the command's last line in the journal", SOON, || journal().contains("0::/"));
    let said = journal();
    assert!(said.contains("lost; or $HOME in /var as root"), "{said}");
    assert!(said.contains("/system.slice/muster-run-test-"), "{said}");

    let nobody = TransientCommand { user: Some("nobody".into()), ..command("test $(id -un) = nobody") };
    assert_eq!(run(&bus, &nobody).await.expect("systemd runs it"), TransientOutcome::Exited(0));
    assert_eq!(
        run(&bus, &command("kill -TERM $$")).await.expect("systemd runs it"),
        TransientOutcome::Killed(15)
    );
    let missing = TransientCommand { argv: vec!["/nowhere".into()], ..command("") };
    assert_eq!(run(&bus, &missing).await.expect("systemd runs it"), TransientOutcome::Exited(203));
    // It ends with all that it has started.
    let long = TransientCommand { timeout: Duration::from_secs(1), ..command("sleep 4242 & sleep 4242") };
    assert_eq!(run(&bus, &long).await.expect("systemd runs it"), TransientOutcome::TimedOut);
    assert!(!machine.succeeds(&["pgrep", "-f", "sleep 4242"]));
    let empty = TransientCommand { argv: Vec::new(), ..command("") };
    assert!(run(&bus, &empty).await.expect_err("there is nothing to run").is_refusal());
    let left = machine.ok(&["systemctl", "list-units", "--all", "--plain", "--no-legend", "muster-run-*"]);
    assert_eq!(left, "", "systemd forgets them");
    inside.kill().expect("it runs");
    inside.wait().expect("it ends");
}
