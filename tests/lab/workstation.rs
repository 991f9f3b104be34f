//! Uses and upgrades a cluster from a workstation that reaches only port 22 of its machines.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::TIMEOUT;
use crate::common::lab::{Lab, Machine, binary, expect_success, wait_for};
use crate::package::{build_packages, copy};

pub const INIT: &str = "muster init admin@m1 admin@m2 admin@m3";
const CLOSE_CONNECTIONS: &str = "for socket in $(find /tmp /run/user/$(id -u) -path '*/muster-ssh*' -type s 2>/dev/null); do ssh -qO exit -S $socket any; done";
const VERSION: &str = env!("CARGO_PKG_VERSION");
const RELEASED_VERSION: &str = "0.4.0";

const WEB_UNIT: &str = "[Service]\nExecStart=caddy respond --listen :808%i hello\nUser=caddy\n\
    [X-Muster]\nReplicas=3\nHeartbeat=yes\nPort=808%i\nHealthCheck=http://127.0.0.1:808%i/";

#[track_caller]
pub fn shell(machine: Machine<'_>, script: &str) -> String {
    machine.ok(&["sh", "-ec", script])
}

/// Runs a command as the workstation's user. Returns its status and all of its output.
pub fn run_as_ann(workstation: Machine<'_>, command: &str) -> (i32, String) {
    let output =
        workstation.run(&["runuser", "-l", "ann", "-c", &format!("exec 2>&1 </dev/null; {command}")]);
    (output.status.code().expect("a status"), String::from_utf8_lossy(&output.stdout).into_owned())
}

#[track_caller]
pub fn expect(workstation: Machine<'_>, command: &str, status: i32, words: &[&str]) -> String {
    let (actual, output) = run_as_ann(workstation, command);
    println!("$ {command}\n{output}");
    assert!(
        actual == status && words.iter().all(|word| output.contains(word)),
        "{command}: {actual}: {output}"
    );
    output
}

pub fn install_binary(workstation: Machine<'_>, binary: &Path) {
    let script = "cd /usr/local/bin; cat >muster.new; chmod 755 muster.new; mv muster.new muster";
    expect_success(
        workstation.command(&["sh", "-ec", script]).stdin(File::open(binary).expect("the binary")),
    );
}

/// Gives each server a public address, at which the workstation reaches port 22 of its private one, and nothing else.
pub fn hide_behind_address_translation(workstation: Machine<'_>) {
    let translations =
        (1..=9).map(|number| format!("ip daddr 10.77.0.20{number} tcp dport 22 dnat to 10.77.0.1{number}\n"));
    let rules = format!(
        "table ip cloud {{
            chain translate {{ type nat hook output priority -100\n{}}}
            chain wall {{ type filter hook output priority 0\nct status dnat accept\nip daddr 10.77.0.0/24 drop\n}}
        }}",
        String::from_iter(translations)
    );
    workstation.write("/root/cloud.nft", &rules);
    shell(
        workstation,
        "nft -f /root/cloud.nft; sed -i 's/HostName 10.77.0.1/HostName 10.77.0.20/' ~ann/.ssh/config",
    );
}

/// Boots `servers` bare machines with sshd, and after them a workstation whose user has only the binary and a key.
pub fn boot(servers: usize) -> Lab {
    let lab = Lab::boot(servers + 1, &["--bare"], &[("MUSTER_LAB_SUITE", "trixie+podman")]);
    let workstation = lab.machine(servers + 1);
    install_binary(workstation, Path::new(binary()));
    shell(workstation, "useradd -m ann");
    let hosts = lab.machines().map(|it| format!("Host {}\n  HostName {}\n", it.name(), it.address()));
    let config = String::from_iter(hosts) + "Host *\n  StrictHostKeyChecking accept-new\n  LogLevel ERROR";
    let setup = format!(
        "mkdir .ssh; echo '{config}' >.ssh/config; chmod 600 .ssh/config; ssh-keygen -qt ed25519 -N '' -f .ssh/id_ed25519"
    );
    expect(workstation, &setup, 0, &[]);
    let key = shell(workstation, "cat ~ann/.ssh/id_ed25519.pub");
    for server in lab.machines().take(servers) {
        shell(
            server,
            &format!(
                "useradd -m -s /bin/bash admin; echo 'admin ALL=NOPASSWD: ALL' >/etc/sudoers.d/admin
                 for home in ~root ~admin; do mkdir -p $home/.ssh; echo '{key}' >$home/.ssh/authorized_keys; done
                 sed -i '1i printf Welcome' ~admin/.bashrc; systemctl enable --now ssh"
            ),
        );
    }
    lab
}

fn wait_until(workstation: Machine<'_>, command: &str) {
    wait_for(command, TIMEOUT, || run_as_ann(workstation, command).0 == 0);
}

fn start_web(workstation: Machine<'_>) {
    expect(
        workstation,
        &format!("mkdir units; echo '{WEB_UNIT}' >units/web@.service; muster apply units"),
        0,
        &[],
    );
}

/// Needs the replicas of `web@`.
pub fn every_kind_of_command_needs_only_ssh(lab: &Lab, workstation: Machine<'_>) {
    wait_until(workstation, "muster status");
    let doctor = expect(workstation, "muster doctor", 0, &["3 store member addresses are reachable"]);
    assert!(!doctor.contains("systemd") && !doctor.contains("muster-agent"), "{doctor}");
    expect(workstation, "muster unit logs web@1 && muster run -- uname -n", 0, &["web@1[", "m3: m3"]);
    let dashboard = r#"muster ui --port 2378 >link 2>&1 & trap "kill $!" EXIT; until grep -q link= link; do sleep 0.1; done
        token=$(sed -n 's/.*#link=//p' link)
        curl -fsS -c jar -H 'Muster-Dashboard: 1' --json "{\"link\": \"$token\"}" 127.0.0.1:2378/ui/api/session
        curl -fsS -b jar '127.0.0.1:2378/ui/api/log-file?unit=web@1.service'"#;
    expect(workstation, dashboard, 0, &["ann@", "caddy: Server address"]);

    let restore = "muster kv set /app/state old && muster backup saved && muster kv set /app/state new && \
                   muster restore saved --yes && muster kv get /app/state | sed s/^/state=/";
    expect(workstation, restore, 0, &["state=old"]);
    expect(
        workstation,
        "echo http://127.0.0.1:9/ | muster notify add ops && muster notify rm ops",
        0,
        &["ops: removed"],
    );
    expect(workstation, "muster token create && muster user cert bob && ls bob.key", 0, &["muster join"]);
    expect(workstation, "muster --cert bob.crt --key bob.key backup denied", 1, &["needs the role root"]);
    let root_key = shell(lab.machine(1), "sed -n 2p /etc/muster/tls/root.key");
    assert!(!workstation.succeeds(&["grep", "-rqF", "--", &root_key, "/home", "/tmp", "/run"]));
}

fn refusals_are_quoted(lab: &Lab, workstation: Machine<'_>) {
    let forced = r#"command="echo 'Please login as the user \\"ubuntu\\"'; exit 142" "#;
    shell(lab.machine(1), &format!("sed -i -f - ~root/.ssh/authorized_keys <<'END'\ns/^/{forced}/\nEND"));
    expect(workstation, "muster init root@m1", 1, &["root@m1: Please login as the user \"ubuntu\""]);
    expect(workstation, r"printf 'Host behind\n ProxyJump nobody@m1\n' >>.ssh/config", 0, &[]);
    expect(workstation, "muster init admin@behind", 1, &["nobody@10.77.0.201: Permission denied"]);
}

fn arguments_arrive_as_typed(lab: &Lab, workstation: Machine<'_>) {
    let words = r#"printf '<%s>' 'a\b' 'ends\' '\\' "it's" '!x' '$HOME *' 'two
lines'"#;
    let printed = "<a\\b><ends\\><\\\\><it's><!x><$HOME *><two\nlines>";
    for number in 1..=3 {
        expect(workstation, &format!("muster ssh --literal m{number} {words}"), 0, &[printed]);
        expect(workstation, &format!("muster unit exec web@{number} -- {words}"), 0, &[printed]);
    }
    shell(lab.machine(2), "mv /usr/bin/sudo /usr/bin/sudo.gone");
    expect(workstation, "muster ssh -l root m2 sudo id -un", 0, &["root\n"]);
    shell(lab.machine(2), "mv /usr/bin/sudo.gone /usr/bin/sudo");
    expect(workstation, "muster ssh m1 'echo a b | wc -w'", 0, &["2\n"]);
    expect(workstation, "muster ssh m1 echo '/etc/passw[d]' '&&' echo 'a   b'", 0, &["/etc/passwd\na b\n"]);
}

/// A watch must outlast the machine that carries it.
fn a_dead_machine_hides_nothing(lab: &Lab, workstation: Machine<'_>) {
    expect(
        workstation,
        "setsid muster kv watch --forever /muster/flags/a >watched 2>&1 & echo $! >watcher",
        0,
        &[],
    );
    wait_until(workstation, "muster kv set /muster/flags/a before && grep before watched");
    lab.machine(1).cut();
    wait_until(workstation, "muster kv set /muster/flags/a after && grep after watched");
    expect(
        workstation,
        &format!("kill $(cat watcher); {CLOSE_CONNECTIONS}; muster backup without-m1"),
        0,
        &[],
    );
    expect(workstation, "muster doctor", 1, &["m1"]);
    lab.machine(1).heal();
    wait_until(workstation, "muster status");
    shell(lab.machine(2), "systemctl stop muster-store");
    expect(
        workstation,
        "muster --endpoints 10.77.0.12:2379 kv get /muster/flags/a",
        4,
        &["connection refused"],
    );
    shell(lab.machine(2), "systemctl start muster-store");
}

fn forwarding_is_not_needed(lab: &Lab, workstation: Machine<'_>) {
    for server in lab.machines().take(3) {
        shell(server, "echo AllowTcpForwarding no >/etc/ssh/sshd_config.d/hard.conf; systemctl reload ssh");
    }
    expect(workstation, CLOSE_CONNECTIONS, 0, &[]);
    wait_until(workstation, "muster status");
    expect(workstation, "muster unit logs web@2 && muster backup relayed", 0, &["web@2["]);
    let is_relaying = |server: Machine<'_>| server.succeeds(&["pgrep", "-u", "admin", "-x", "cat"]);
    wait_for("the end of the relays", TIMEOUT, || !lab.machines().take(3).any(is_relaying));
}

/// sshd locks out an address after a few failed logins.
fn a_passphrase_is_asked_once(lab: &Lab, workstation: Machine<'_>) {
    let ask = r#"rm -f screen; { until grep -qs passphrase screen; do sleep 0.1; done; echo secret; } | script -fqec 'muster unit ls' screen"#;
    let failures = || {
        lab.machines()
            .take(3)
            .map(|server| {
                shell(server, "journalctl -u ssh | grep -c preauth || true").parse::<u32>().expect("a count")
            })
            .sum::<u32>()
    };
    let before = failures();
    expect(
        workstation,
        &format!("{CLOSE_CONNECTIONS}; ssh-keygen -qp -N secret -f .ssh/id_ed25519; {ask}"),
        0,
        &["web@1"],
    );
    expect(
        workstation,
        "for round in 1 2 3 4 5 6; do muster status || exit; done; muster backup asked",
        0,
        &[],
    );
    assert!(failures() - before <= 3, "more than one failed login for each machine");
    expect(
        workstation,
        &format!("ssh-keygen -qp -P secret -N '' -f .ssh/id_ed25519; {CLOSE_CONNECTIONS}"),
        0,
        &[],
    );
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_the_first_machine_is_as_replaceable_as_the_others() {
    let lab = boot(3);
    let workstation = lab.machine(4);
    expect(workstation, INIT, 0, &[]);
    expect(workstation, &format!("mkdir stale; {}", INIT.replace("muster", "muster --config stale")), 0, &[]);
    expect(workstation, "mkdir lone && muster --config lone init admin@m1", 0, &[]);
    expect(workstation, "muster --config lone machine remove m1", 1, &["remembers no other member"]);
    expect(workstation, "muster machine drain m1 && muster machine remove --yes m1", 0, &[": removed"]);
    expect(workstation, "muster backup one.backup && muster --config stale backup two.backup", 0, &[]);
    step!(a_rotation_waits_for_users_and_ends_with_its_command(&lab, workstation));
    shell(lab.machine(1), "muster leave --force --yes");
    let refusal = expect(workstation, INIT, 1, &["muster machine add admin@m1"]);
    assert!(!refusal.contains("muster leave"), "{refusal}");
    expect(workstation, "muster --config stale machine add admin@m1", 0, &["admin@m1: joining"]);
    [2, 3].into_iter().for_each(|number| lab.machine(number).kill());
    expect(workstation, "muster --config stale ssh m1 uname -n", 0, &["m1\n"]);
}

fn a_rotation_waits_for_users_and_ends_with_its_command(lab: &Lab, workstation: Machine<'_>) {
    let two = lab.machine(2);
    let call =
        "curl -fsS --cacert app/ca.crt --cert app/app.crt --key app/app.key https://10.77.0.12:2379/version";
    shell(two, "mkdir app; muster user cert app --out app");
    let interrupt = "muster cert rotate-ca 2>rotation.log & until grep -q 'waiting for app$' rotation.log; do sleep 0.2; done; kill $!";
    expect(workstation, interrupt, 0, &[]);
    wait_for("the rotation's command to end", TIMEOUT, || {
        [2, 3]
            .iter()
            .all(|number| !lab.machine(*number).succeeds(&["pgrep", "-f", "^/usr/bin/muster .*rotate-ca"]))
    });
    shell(two, &format!("{call}; muster user cert app --out app; {call}"));
    expect(workstation, "muster cert rotate-ca", 0, &["has a new CA"]);
    // A second rotation would have waited for that user again.
    shell(two, call);
    expect(workstation, "muster --config stale cert renew", 0, &[]);
}

/// The machines share one clock, so the test replaces the certificate with one that has expired half a year ago.
fn the_certificate_renews_itself(lab: &Lab, workstation: Machine<'_>) {
    let expire = r#"cd .config/muster/tls && openssl req -new -x509 -key user.key -subj "/CN=ann@m4" -out user.crt \
        -not_before "$(date -ud '-7 months' +%Y%m%d%H%M%SZ)" -not_after "$(date -ud '-6 months' +%Y%m%d%H%M%SZ)" && cd"#;
    expect(workstation, "muster cert rotate-ca && muster unit ls", 0, &["has a new CA", "web@1"]);
    shell(lab.machine(1), "muster cert rotate-ca --without ann@m4");
    expect(workstation, &format!("{expire} && muster unit ls"), 0, &["web@1"]);
    shell(lab.machine(1), "muster user revoke ann@m4 --roles operator");
    expect(workstation, &format!("{expire} && muster unit ls"), 1, &["Insufficient credentials"]);
    shell(lab.machine(1), "muster user remove ann@m4");
    expect(workstation, &format!("{expire} && muster unit ls"), 1, &["cannot renew"]);
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_a_workstation_needs_only_ssh_whatever_the_servers_are_like() {
    let lab = boot(3);
    let workstation = lab.machine(4);
    hide_behind_address_translation(workstation);
    shell(lab.machine(2), "chsh -s /usr/bin/fish admin");
    shell(lab.machine(3), "chsh -s /usr/bin/tcsh admin");
    step!(refusals_are_quoted(&lab, workstation));
    expect(workstation, INIT, 0, &["through ssh"]);
    start_web(workstation);
    step!(arguments_arrive_as_typed(&lab, workstation));
    step!(a_dead_machine_hides_nothing(&lab, workstation));
    step!(a_passphrase_is_asked_once(&lab, workstation));
    step!(forwarding_is_not_needed(&lab, workstation));
    step!(the_certificate_renews_itself(&lab, workstation));
}

/// Makes a cluster with the `released` binary, in which only m2 has a package, and m4 has joined by token.
fn form_released_cluster(lab: &Lab, workstation: Machine<'_>, released: &Path) {
    let directory = tempfile::tempdir().expect("create a directory");
    let mut build = Command::new(released.with_file_name("packaging/deb"));
    let built = expect_success(build.arg("--uncompressed").arg(released).arg(directory.path()));
    let package = Path::new(built.lines().next().expect("the main package"));
    for machine in [lab.machine(2), lab.machine(4)] {
        machine.ok(&["dpkg", "--install", &copy(machine, package)]);
    }
    shell(workstation, &format!("mv {} ~ann/old.deb", copy(workstation, package)));
    install_binary(workstation, released);
    // That release needs a final newline after the greeting.
    lab.machines().take(3).for_each(|server| drop(shell(server, "sed -i '1s/printf/echo/' ~admin/.bashrc")));
    expect(workstation, INIT, 0, &["through ssh"]);
    shell(lab.machine(4), &shell(lab.machine(1), "muster token create"));
    install_binary(workstation, Path::new(binary()));
    let (_directory, built) = build_packages("deb", &[]);
    shell(workstation, &format!("mv {} ~ann/new.deb", copy(workstation, &built[0])));
}

fn obstacles_keep_an_upgrade_from_beginning(lab: &Lab, workstation: Machine<'_>) {
    expect(workstation, "muster upgrade", 1, &["nothing was changed", "m2: a package owns"]);
    expect(
        workstation,
        "muster upgrade --package old.deb",
        1,
        &[&format!("m2: the package has Muster {RELEASED_VERSION}")],
    );
    shell(lab.machine(3), "mv /etc/sudoers.d/admin /root/");
    expect(
        workstation,
        "muster upgrade --package new.deb",
        1,
        &["nothing was changed", "m3: admin@m3: sudo needs a password"],
    );
    shell(lab.machine(3), "mv /root/admin /etc/sudoers.d/");
    expect(
        workstation,
        "muster upgrade --package new.deb --dry-run",
        1,
        &["pending", "m4: this computer has no ssh destination"],
    );
    assert!(lab.machines().take(4).all(|machine| !shell(machine, "muster --version").contains(VERSION)));
    expect(workstation, "test -e .config/muster/backups", 1, &[]);
}

/// Leaves m1 with the new version, but unfinished.
fn a_failing_service_stops_the_upgrade(lab: &Lab, workstation: Machine<'_>) {
    const DROP_IN: &str = "/etc/systemd/system/muster-notify.service.d/fail.conf";
    let check =
        format!("[Service]\nExecStartPre=sh -c 'muster --version | grep -qx \"muster {RELEASED_VERSION}\"'");
    lab.machine(1).write(DROP_IN, &check);
    expect(
        workstation,
        "muster upgrade --package new.deb",
        1,
        &["admin@m1: after 180 s, muster-notify.service is not running"],
    );
    assert!(!shell(lab.machine(2), "muster --version").contains(VERSION));
    shell(lab.machine(1), &format!("rm {DROP_IN}; systemctl daemon-reload"));
}

#[test]
#[ignore = "tests/run --long runs it with MUSTER_RELEASED_BIN"]
fn an_upgrade_of_the_released_binary_continues_after_a_kill_at_each_step() {
    const UPGRADE: &str = "muster upgrade --package new.deb";
    if VERSION == RELEASED_VERSION {
        return println!("skipped: `muster upgrade` has nothing to do until Cargo.toml has a new version");
    }
    let released = PathBuf::from(std::env::var_os("MUSTER_RELEASED_BIN").expect("MUSTER_RELEASED_BIN"));
    let lab = boot(4);
    let (client, workstation) = (lab.machine(1), lab.machine(5));
    hide_behind_address_translation(workstation);
    step!(form_released_cluster(&lab, workstation, &released));
    start_web(workstation);
    step!(obstacles_keep_an_upgrade_from_beginning(&lab, workstation));
    let processes =
        || Vec::from_iter(lab.machines().take(4).map(|machine| shell(machine, "pgrep -x caddy || true")));
    let before = processes();
    let calls = r#"while sleep 0.1; do curl -fsm 5 "$(muster heartbeat ls web -o env | cut -d'"' -f2 | xargs shuf -n1 -e)" || date '+FAILED at %T.%N'; echo; done >/root/calls 2>&1"#;
    client.write("/root/call", calls);
    // The released agent saves the members that have joined once a minute. Until then, commands on m1 depend on its own member.
    wait_for("m1 to know the other members", TIMEOUT, || {
        client.succeeds(&["muster config show client | grep -F 10.77.0.13"])
    });
    shell(client, "systemd-run --unit calls sh /root/call");
    step!(a_failing_service_stops_the_upgrade(&lab, workstation));
    for step in ["m2: checking", "saving a backup", ": installing", ": waiting"] {
        // The command dies with all of its connections.
        let interrupt = format!(
            "setsid {UPGRADE} >log 2>&1 & until grep -q '{step}' log || ! kill -0 $!; do sleep 0.02; done
             kill -9 -$!; cat log"
        );
        expect(workstation, &interrupt, 0, &[step]);
    }
    let risen = format!("Cluster version: {}", muster_format::CURRENT_VERSION);
    expect(workstation, UPGRADE, 1, &[&risen, "m4: this computer has no ssh destination"]);
    expect(workstation, &format!("muster machine add admin@m4 && {UPGRADE}"), 0, &["m4 (1 of 1): healthy"]);
    expect(
        workstation,
        "muster upgrade && muster doctor",
        0,
        &["up to date", &format!("{VERSION} on all machines")],
    );
    expect(workstation, "muster backup --verify $(ls -d .config/muster/backups/*Z | head -n 1)", 0, &[]);
    assert!(
        shell(lab.machine(2), "dpkg --verify muster | grep usr/bin || true; dpkg-query -W muster")
            .ends_with(&VERSION.replace('-', "~"))
    );
    let answers = shell(client, "systemctl stop calls; sort /root/calls | uniq -c");
    println!("{answers}");
    assert!(answers.contains("hello") && !answers.contains("FAILED"), "{answers}");
    assert_eq!(processes(), before);
}
