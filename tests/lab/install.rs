//! Installs, upgrades and removes the bare binary on one machine, including common first-time mistakes.

use crate::common::TIMEOUT;
use crate::common::lab::{Lab, Machine, binary, expect_success, wait_for};

const CARGO_BINARY: &str = "/root/.cargo/bin/muster";

#[track_caller]
fn shell(machine: Machine<'_>, script: &str) -> String {
    machine.ok(&["sh", "-ec", script])
}

#[track_caller]
fn assert_fails(machine: Machine<'_>, command: &str, status: i32, expected: &str) {
    let output = machine.run(&["sh", "-c", &format!("timeout 120 {command} 2>&1 </dev/null")]);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.code() == Some(status) && text.contains(expected),
        "{command}: {}: {text}",
        output.status
    );
}

fn init_names_the_install_command(machine: Machine<'_>) {
    let mut copy = machine.command(&[
        "sh",
        "-ec",
        &format!("mkdir -p /root/.cargo/bin; cat >{CARGO_BINARY}; chmod +x {CARGO_BINARY}"),
    ]);
    expect_success(copy.stdin(std::fs::File::open(binary()).expect("the binary")));
    assert_fails(machine, &format!("{CARGO_BINARY} init"), 1, &format!("{CARGO_BINARY} install"));
    shell(machine, &format!("umask 077; {CARGO_BINARY} install"));
    assert_fails(machine, "muster kv get /a", 4, "muster init");
}

fn an_unfinished_init_is_diagnosed_and_resumed(machine: Machine<'_>) {
    shell(machine, "systemctl mask muster-store");
    assert_fails(machine, "muster init", 1, "run the same command again");
    shell(machine, "systemctl unmask muster-store");
    assert_fails(machine, "muster doctor", 1, "did not finish");
    shell(machine, "muster init");
    assert_fails(machine, "runuser -u nobody -- muster status", 3, "as root");
}

fn services_refuse_to_run_twice(machine: Machine<'_>) {
    shell(machine, "systemctl start muster-dns");
    for command in [
        "muster agent",
        "muster --endpoints 127.0.0.1:2379 rebootd",
        "muster dns",
        "runuser -u muster -- muster store",
    ] {
        assert_fails(machine, command, 1, "is already running");
    }
}

fn changed_machine_id_is_reported(machine: Machine<'_>) {
    shell(machine, "cp /etc/machine-id /root/id; systemd-id128 new >/etc/machine-id");
    for (command, status) in [("muster agent", 64), ("muster heartbeat beat a", 64), ("muster doctor", 1)] {
        assert_fails(machine, command, status, "/etc/machine-id has changed");
    }
    shell(machine, "cat /root/id >/etc/machine-id");
}

fn unloadable_services_fail_neither_upgrade_nor_removal(machine: Machine<'_>) {
    shell(machine, "systemctl stop muster-dns");
    for unit in ["muster-agent", "muster-dns"] {
        machine.write(
            &format!("/etc/systemd/system/{unit}.service.d/bad.conf"),
            "[Service]\nExecStart=/bin/true",
        );
    }
    let rebootd = || shell(machine, "systemctl show -P InvocationID muster-rebootd");
    let before = rebootd();
    let output = shell(
        machine,
        &format!("echo '# old' >>/usr/lib/tmpfiles.d/muster.conf; {CARGO_BINARY} install 2>&1"),
    );
    assert!(output.contains("muster-agent.service was not restarted"), "{output}");
    wait_for("rebootd to restart", TIMEOUT, || rebootd() != before);
    shell(machine, "muster install --remove --yes; test -e /etc/muster/muster.toml");
    assert_eq!(shell(machine, "find /usr -name '*muster*'"), "");
    assert!(!machine.succeeds(&["systemctl", "is-active", "muster-store", "muster-agent", "muster-rebootd"]));
}

#[test]
fn the_bare_binary_installs_upgrades_and_removes_itself() {
    let lab = Lab::up_bare(1);
    let machine = lab.machine(1);
    step!(init_names_the_install_command(machine));
    step!(an_unfinished_init_is_diagnosed_and_resumed(machine));
    step!(services_refuse_to_run_twice(machine));
    step!(changed_machine_id_is_reported(machine));
    step!(unloadable_services_fail_neither_upgrade_nor_removal(machine));
}
