//! Sets up bare machines from a workstation over ssh, and uses the cluster from there.

use crate::common::TIMEOUT;
use crate::common::lab::{Lab, Machine, wait_for};
use crate::documentation::follow_readme;
use crate::workstation::{
    boot, every_kind_of_command_needs_only_ssh, expect, hide_behind_address_translation, run_as_ann, shell,
};

const INIT: &str = "muster init --dns root@m1 root@m2 admin@m3";

fn all_obstacles_are_reported_before_any_change(lab: &Lab, workstation: Machine<'_>) {
    let (first, second, third) = (lab.machine(1), lab.machine(2), lab.machine(3));
    shell(
        first,
        "nft 'add table inet wall; add chain inet wall in { type filter hook input priority 0; }; add rule inet wall in tcp dport 2380 drop'",
    );
    shell(second, "hostname m1; systemd-run --unit squatter busybox httpd -f -p 2379");
    shell(third, "mv /etc/sudoers.d/admin /root/");
    let obstacles = [
        "root@m2: port 2379 is in use",
        "root@m2: it has the same host name as root@m1",
        "root@m2: it cannot reach 10.77.0.11:2380",
        "admin@m3: sudo needs a password",
        "ssh://m3:23: ssh: connect to host",
    ];
    expect(workstation, &format!("{INIT} ssh://m3:23"), 1, &obstacles);
    shell(first, "nft delete table inet wall");
    shell(second, "hostname m2; systemctl stop squatter");
    shell(third, "mv /root/admin /etc/sudoers.d/");
    expect(workstation, &format!("{INIT} --dry-run"), 0, &["no obstacles", "10.77.0.13"]);
    assert!(lab.machines().all(|machine| !machine.succeeds(&["test", "-e", "/usr/bin/muster"])));
    expect(workstation, "test -e .config", 1, &[]);
}

/// The machine's own programs are replaced, because a container has the kernel and the clock of its host.
fn other_systems_are_obstacles(lab: &Lab, workstation: Machine<'_>) {
    let (first, second) = (lab.machine(1), lab.machine(2));
    for (program, script) in [
        ("uname", "[ $1 = -m ] && echo riscv64 || /usr/bin/uname $1"),
        ("getconf", "echo glibc 2.17"),
        ("systemctl", "echo systemd 239"),
        ("date", "/usr/bin/date -d -1hour $1"),
    ] {
        second.write(&format!("/usr/local/bin/{program}"), &format!("#!/bin/sh\n{script}"));
    }
    let id = shell(first, "cat /etc/machine-id");
    shell(
        second,
        &format!("chmod +x /usr/local/bin/*; echo {id} >/run/id; mount --bind /run/id /etc/machine-id"),
    );
    expect(workstation, INIT, 1, &["riscv64", "systemd 239", "s behind", "same machine ID as root@m1"]);
    shell(second, "rm /usr/local/bin/uname");
    expect(workstation, INIT, 1, &["glibc 2.17"]);
    shell(second, "cd /usr/local/bin; rm getconf systemctl date; umount /etc/machine-id");
}

fn a_failed_setup_continues(lab: &Lab, workstation: Machine<'_>) {
    shell(
        lab.machine(2),
        "systemctl start systemd-resolved; ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf",
    );
    shell(lab.machine(3), "systemctl mask muster-store");
    expect(workstation, INIT, 1, &["root@m2: joining", "admin@m3: cannot", "run the same command again"]);
    shell(lab.machine(3), "systemctl unmask muster-store");
    let output =
        expect(workstation, INIT, 0, &["root@m2: has joined already", "for the operator ann@", "directly"]);
    assert!(!output.contains("installing") && !output.contains("muster1_"), "{output}");
    wait_for("a healthy cluster", TIMEOUT, || run_as_ann(workstation, "muster status").0 == 0);
    expect(workstation, "muster token ls", 0, &["USES LEFT"]);
    expect(workstation, "muster --endpoints 10.77.0.12:2379 unit ls", 0, &["UNIT"]);
    expect(workstation, "muster --endpoints 127.0.0.1:1 kv ls", 4, &["http://127.0.0.1:1"]);
    assert!(!shell(lab.machine(3), "journalctl -t sudo").contains("muster1_"));
}

fn other_clusters_are_refused(lab: &Lab, workstation: Machine<'_>) {
    expect(workstation, "muster init root@m4", 1, &["this computer: it is set up for a cluster"]);
    expect(
        workstation,
        "mkdir other; muster --config other init root@m1 root@m4",
        1,
        &["root@m1: it belongs to another"],
    );
    expect(workstation, "muster --config other init root@m4 && muster --config other machine ls", 0, &["m4"]);
    expect(workstation, "muster machine add root@m4", 1, &["root@m4: it belongs to another cluster"]);
    shell(lab.machine(4), "muster leave --force --yes");
    expect(workstation, "muster machine add root@m4", 0, &["root@m4: joining"]);
    wait_for("four machines", TIMEOUT, || {
        run_as_ann(workstation, "muster machine ls").1.contains("10.77.0.14")
    });
    expect(
        workstation,
        "rm .config/muster/tls/user.crt; muster init root@m2 && muster unit ls",
        0,
        &["ann@"],
    );
}

fn sudo_asks_for_its_password_once(lab: &Lab, workstation: Machine<'_>) {
    const ADD: &str = "muster machine add admin@m3 admin@m4";
    for server in [lab.machine(3), lab.machine(4)] {
        shell(server, "echo 'admin:open sesame' | chpasswd; sed -i s/NOPASSWD:// /etc/sudoers.d/admin");
    }
    expect(workstation, ADD, 1, &["admin@m3: sudo needs a password, and there is no terminal"]);
    let answers = "for word in wrong 'open sesame'; do until [ $(grep -c 'for sudo:' log) -gt $((n + 0)) ]; do sleep 0.1; done
                   n=1; echo \"$word\"; done";
    let output = expect(
        workstation,
        &format!(": >log; {{ {answers}; }} | script -qfec '{ADD}' log"),
        0,
        &["has joined already"],
    );
    assert_eq!(output.matches("password for sudo:").count(), 2);
    for server in [lab.machine(3), lab.machine(4)] {
        shell(server, "! journalctl | grep sesame; sed -i s/=/=NOPASSWD:/ /etc/sudoers.d/admin");
    }
}

fn names_resolve_with_and_without_resolved(lab: &Lab, workstation: Machine<'_>) {
    let resolves = |machine: Machine<'_>| machine.succeeds(&["getent", "hosts", "m1.machine.muster"]);
    assert!(lab.machines().take(3).all(resolves));
    assert!(lab.machine(2).succeeds(&["resolvectl", "query", "m1.machine.muster"]));
    // A DHCP client rewrites the file.
    shell(
        lab.machine(1),
        "echo 'nameserver 127.0.0.9' >/etc/resolv.new; mv /etc/resolv.new /etc/resolv.conf",
    );
    wait_for("the repair of resolv.conf", TIMEOUT, || resolves(lab.machine(1)));
    let unit = "[Service]\nEnvironment=DB=db.service.muster\nExecStart=/bin/sleep infinity\nDynamicUser=yes\nStateDirectory=app\n\
                WorkingDirectory=/var/lib/app\n[X-Fleet]\nGlobal=true";
    expect(workstation, &format!("echo '{unit}' >app.service; muster unit start ./app.service"), 0, &[]);
    for machine in [lab.machine(1), lab.machine(2)] {
        wait_for("the unit", TIMEOUT, || machine.succeeds(&["systemctl", "is-active", "app"]));
        let doctor = || shell(machine, "muster doctor | grep names");
        assert!(doctor().starts_with("ok"), "{}", doctor());
        shell(machine, "muster dns disable");
        assert!(!resolves(machine) && doctor().contains("app.service: muster dns enable"), "{}", doctor());
        assert_eq!(
            shell(machine, "find /etc -name '*muster-dns*' -o -name '*muster-resolv*' -o -name 'dns-forw*'"),
            ""
        );
    }
    assert_eq!(shell(lab.machine(1), "cat /etc/resolv.conf"), "nameserver 127.0.0.9");
    assert!(shell(lab.machine(1), "! muster dns enable 2>&1").contains("has its own name server"));
}

fn global_name_servers_stay_in_use(machine: Machine<'_>) {
    machine.write("/etc/systemd/resolved.conf.d/own.conf", "[Resolve]\nDNS=127.0.0.9");
    shell(
        machine,
        "systemctl restart systemd-resolved; muster dns enable; systemctl restart systemd-resolved",
    );
    assert!(machine.succeeds(&["getent", "hosts", "m1.machine.muster"]));
    assert!(shell(machine, "resolvectl domain").contains("(muster-dns): ~muster"));
    assert!(!shell(machine, "muster dns disable; ip link").contains("muster-dns"));
}

fn exec_enters_a_unit(lab: &Lab, workstation: Machine<'_>) {
    expect(workstation, "muster ssh m2 uname -n", 0, &["m2\n"]);
    let copies = || run_as_ann(workstation, "muster unit ls").1.matches("running").count();
    wait_for("all copies", TIMEOUT, || copies() == 4);
    expect(workstation, "muster unit exec app -- id", 64, &["--machine"]);
    let script =
        r#"sh -c 'touch file && pwd && [ $(id -u) != 0 ] && echo "$1" && exit 7' sh 'a "$HOME" ${b} %n'"#;
    expect(
        workstation,
        &format!("muster unit exec app -m m3 -- {script}"),
        7,
        &["/app\n", "a \"$HOME\" ${b} %n"],
    );
    shell(lab.machine(4), "lab-image localhost/web:1");
    let unit =
        "[Container]\nImage=localhost/web:1\nExec=sleep infinity\nNetwork=none\n[X-Fleet]\nMachineID=m4";
    expect(workstation, &format!("echo '{unit}' >web.container; muster unit start ./web.container"), 0, &[]);
    expect(workstation, "echo 'cat /www/index.html' | muster unit exec web", 0, &["localhost/web:1"]);
    let on_terminal = "script -qec 'muster unit exec web -- tty' /dev/null";
    expect(workstation, on_terminal, 0, &["/dev/pts/"]);
}

#[test]
fn a_workstation_makes_a_cluster_as_the_readme_says() {
    let lab = boot(3);
    let workstation = lab.machine(4);
    step!(all_obstacles_are_reported_before_any_change(&lab, workstation));
    hide_behind_address_translation(workstation);
    // The README shows no greeting of a login shell.
    lab.machines().take(3).for_each(|server| drop(shell(server, "sed -i /Welcome/d ~admin/.bashrc")));
    step!(follow_readme(&lab, 4));
    step!(every_kind_of_command_needs_only_ssh(&lab, workstation));
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_a_workstation_continues_a_setup_and_enters_units() {
    let lab = boot(4);
    let workstation = lab.machine(5);
    step!(other_systems_are_obstacles(&lab, workstation));
    step!(a_failed_setup_continues(&lab, workstation));
    step!(other_clusters_are_refused(&lab, workstation));
    step!(sudo_asks_for_its_password_once(&lab, workstation));
    step!(names_resolve_with_and_without_resolved(&lab, workstation));
    step!(global_name_servers_stay_in_use(lab.machine(2)));
    step!(exec_enters_a_unit(&lab, workstation));
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_a_setup_continues_after_an_interruption_at_each_step() {
    let lab = boot(3);
    let workstation = lab.machine(4);
    let steps = [
        "m3: checking",
        "m3: installing",
        "m1: creating",
        "m2: joining",
        "m3: joining",
        "m1: enabling",
        "m1: granting",
    ];
    for step in steps {
        // The pause lets the step begin on the machine. Then the command dies with all of its connections.
        let interrupt = format!(
            "setsid {INIT} >log 2>&1 & until grep -q '{step}' log || ! kill -0 $!; do sleep 0.02; done; sleep 0.2
             kill -9 -$!; cat log"
        );
        expect(workstation, &interrupt, 0, &[step]);
    }
    expect(workstation, INIT, 0, &["for the operator"]);
    wait_for("a healthy cluster", TIMEOUT, || run_as_ann(workstation, "muster status").0 == 0);
    assert_eq!(expect(workstation, "muster member ls", 0, &["leader"]).matches("voter").count(), 2);
    assert!(lab.machines().take(3).all(|machine| {
        shell(machine, "find /usr/lib /run -maxdepth 1 -name 'muster-upload.*' -o -name 'muster-cert.*'")
            .is_empty()
    }));
}
