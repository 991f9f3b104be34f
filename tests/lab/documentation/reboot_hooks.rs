//! Provides the servers that the guide on reboot hooks assumes, and checks when its hooks take effect.

use crate::common::TIMEOUT;
use crate::common::lab::{Lab, wait_for};
use crate::patching::{Repository, sh};

/// Prints the servers that HAProxy has in maintenance, and Valkey's roles on m1 and m2.
const STATE_SCRIPT: &str = r#"#!/bin/bash -e
exec 3<>/dev/tcp/10.77.0.13/9999
echo 'show stat' >&3
echo "out=$(grep ,MAINT, <&3 | cut -d, -f2) m1=$(valkey-cli -h m1 role | head -n 1) m2=$(valkey-cli -h m2 role | head -n 1)""#;

/// Records the state during the shutdown, before the servers stop.
const WITNESS_COMMAND: &str = "systemd-run -u witness -p RemainAfterExit=yes -p 'After=nginx.service valkey-server.service' \
                               -p 'ExecStop=/bin/sh -c \"hook-state >/root/at-shutdown\"' true";

const HOST_SERVICES: &str = "nginx.service valkey-server.service";

/// Calls `follow_guide` while m2 leads the database, and has the only update. That update needs a reboot.
pub(super) fn check_effects(lab: &Lab, follow_guide: impl FnOnce()) {
    let (m1, m2, m3) = (lab.machine(1), lab.machine(2), lab.machine(3));
    let repository = Repository::serve(lab, &["app"]);
    for machine in [&m1, &m3] {
        sh(machine, "apt-mark hold app");
    }
    repository.publish(&["app", "2", "hook-state >/root/at-installation; touch /run/reboot-required"]);
    start_servers(lab);
    let first_boot = m2.boot_id();

    follow_guide();

    assert_ne!(m2.boot_id(), first_boot);
    for moment in ["installation", "shutdown"] {
        assert_eq!(
            sh(&m2, &format!("cat /root/at-{moment}")),
            "out=m2 m1=master m2=slave",
            "at the {moment}"
        );
    }
    assert_eq!(
        sh(&m2, "tar -xOf /var/backups/before-* etc/app.conf; cat /etc/app.conf"),
        "version 1\nversion 2"
    );
    // m2 has returned after its reboot, and m1 after the reboot that was called off.
    assert_eq!(sh(&m1, "journalctl -o cat -t 10-balancer | head -n 1"), "Done.");
    wait_for("both web servers, and one leader", TIMEOUT, || {
        sh(&m1, "hook-state") == "out= m1=master m2=slave"
    });
    assert_eq!(sh(&m1, "valkey-cli get answer; grep -c ^replicaof /etc/valkey/valkey.conf || true"), "42\n0");
    assert_eq!(sh(&m1, "find /var/backups -name 'before-*'"), "", "a hook ran after the one that failed");

    clean_up(lab);
}

fn start_servers(lab: &Lab) {
    // Another guide's nginx may have HAProxy's port.
    sh(&lab.machine(3), "systemctl stop nginx; systemctl enable haproxy");
    // The image leaves it disabled, and an earlier guide has started it.
    sh(&lab.machine(1), "systemctl stop ssh");
    for (number, role) in [(2, ""), (1, "replicaof 10.77.0.12 6379")] {
        let machine = lab.machine(number);
        machine.write("/usr/bin/hook-state", STATE_SCRIPT);
        // `systemctl enable` would reload systemd several times.
        let script = format!(
            "chmod +x /usr/bin/hook-state
             printf '%s\\n' 'bind 0.0.0.0' 'protected-mode no' 'repl-diskless-sync-delay 0' '{role}' >>/etc/valkey/valkey.conf
             systemctl --no-reload add-wants multi-user.target {HOST_SERVICES}
             systemctl start {HOST_SERVICES}"
        );
        sh(&machine, &script);
    }
    sh(&lab.machine(2), &format!("valkey-cli -e set answer 42; {WITNESS_COMMAND}"));
    wait_for("the replica", TIMEOUT, || sh(&lab.machine(1), "valkey-cli get answer") == "42");
}

fn clean_up(lab: &Lab) {
    let script = format!(
        "rm -r /etc/muster/*-reboot.d; systemctl stop {HOST_SERVICES}
         cd /etc/systemd/system/multi-user.target.wants; rm {HOST_SERVICES}"
    );
    for number in [1, 2] {
        sh(&lab.machine(number), &script);
    }
    sh(&lab.machine(3), "systemctl stop haproxy");
}
