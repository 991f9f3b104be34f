//! Rotation, selection and restore of secrets on Debian 12 and 13.

use std::collections::BTreeSet;
use std::io::Write;
use std::process::Stdio;
use std::time::Duration;

use crate::common::lab::{Lab, Machine, wait_for};
use crate::updates::answers_during;

const TIMEOUT: Duration = Duration::from_secs(180);

/// Begins every value. Command lines spell it in two parts, so that a search does not find them.
const MARKER: &str = "zebra-marker";
/// Matches the marker, also in base64.
const SEARCH: &str = "grep -aE 'zebra[-]marker|emVicmE[t]bWFya2Vy'";

/// Answers with the end of its password, and exits if the password is wrong.
const SERVER: &str = r#"use IO::Socket::INET;
$SIG{PIPE} = 'IGNORE';
open my $file, '<', "$ENV{CREDENTIALS_DIRECTORY}/db" or die $!;
my ($version) = <$file> =~ /(v\d)$/ or die 'wrong password';
my $listener = IO::Socket::INET->new(LocalPort => $ARGV[0], Listen => 128, ReuseAddr => 1) or die $!;
while (1) {
    my $client = $listener->accept or next;
    while (<$client>) { last unless /\w/ }
    print $client "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\n$version";
}"#;

const WEB: &str = "[Service]\nExecStart=/usr/bin/perl %d/web.pl 808%i\n[X-Muster]\nFile=web.pl\nSecret=db\n\
                   SecretEnvironment=PW=db\nReplicas=5\nHeartbeat=yes\nPort=808%i\nHealthCheck=tcp:808%i\n\
                   Update=rolling\nUpdateHealthy=1s\nUpdateDrain=5s\nUpdateDeadline=2min";
const SLEEP: &str = "[Service]\nExecStart=/bin/sleep infinity\n[X-Muster]\n";

/// Runs a shell line in /root, and returns its status and output, which must not contain the marker.
#[track_caller]
fn shell(machine: Machine<'_>, line: &str) -> (i32, String) {
    let output = machine.run(&["sh", "-c", &format!("exec 2>&1; cd /root; {line}")]);
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(!text.contains(MARKER), "{line}: {text}");
    (output.status.code().unwrap_or(-1), text)
}

#[track_caller]
fn expect(machine: Machine<'_>, line: &str, status: i32, part: &str) -> String {
    let (actual, text) = shell(machine, line);
    println!("{}# {line}\n{text}", machine.name());
    assert!(actual == status && text.contains(part), "expected {status} and {part:?}, got {actual}: {text}");
    text
}

#[track_caller]
fn wait_for_text(machine: Machine<'_>, line: &str, part: &str) {
    wait_for(&format!("`{line}` to print {part:?}"), TIMEOUT, || shell(machine, line).1.contains(part));
}

fn set(value: &str, arguments: &str) -> String {
    format!("printf zebra%s -marker-{value} | muster secret set {arguments}")
}

fn replica_invocations(lab: &Lab) -> Vec<String> {
    let show = |machine| shell(machine, "systemctl show -P InvocationID 'web@*'").1;
    lab.machines().map(show).collect::<String>().split_whitespace().map(Into::into).collect()
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_secrets_rotate_stay_hidden_and_survive_a_restore() {
    let lab = Lab::up_with_releases(4, "bookworm trixie");
    let one = lab.machine(1);
    one.write("/root/app/web.pl", SERVER);
    one.write("/root/app/web@.service", WEB);
    one.write("/root/app/plain.service", SLEEP);
    expect(one, "muster unit start app/web@.service", 1, "secret db does not exist");
    expect(one, "muster apply app --dry-run", 1, "secret db does not exist");
    expect(one, &set("v1", "db"), 0, "stored version 1");
    expect(one, "muster apply app", 0, "");
    wait_for_text(one, "muster heartbeat ls | grep -c web@", "5");
    // Entering the lab's network is permanent for a thread.
    std::thread::scope(|scope| {
        scope.spawn(|| step!(an_interrupted_rotation_finishes_under_load(&lab)));
    });
    step!(a_wrong_password_reverts_after_one_replica(&lab));
    step!(a_canary_is_no_finished_rotation(one));
    step!(an_unselected_machine_is_denied(&lab));
    expect(one, "muster backup with", 0, "Secret key: included");
    expect(one, "muster backup without --no-secret-key", 0, "Secret key: not included");
    step!(the_marker_is_nowhere(&lab));
    expect(one, "muster machine remove --yes m4", 0, "`muster secret set`: db\n");
    let backups = one.ok(&["sh", "-c", "tar -C /root -c with without | base64"]);
    drop(lab);
    step!(new_machines_need_the_key(&backups));
}

fn an_interrupted_rotation_finishes_under_load(lab: &Lab) {
    let one = lab.machine(1);
    lab.enter_network();
    // These flags end the command after each of its two writes.
    expect(one, &set("v2", "db --no-update"), 0, "stored version 2");
    expect(one, "muster secret ls", 0, "web@.service (still on version 1)");
    let (answers, text) = answers_during(lab, "web", || {
        expect(one, &set("v2", "db --no-block"), 0, "web@.service: rolling update");
        expect(one, &set("v2", "db"), 0, "updated to revision 2")
    });
    println!("{} requests", answers.len());
    assert_eq!(
        BTreeSet::from_iter(answers),
        BTreeSet::from([(200, "v1".to_string()), (200, "v2".to_string())])
    );
    assert!((3..5).all(|count| text.contains(&format!("{count} of 5 replicas"))), "{text}");
    expect(one, &set("v2", "db"), 0, "up to date");
    expect(one, "muster apply app", 0, "nothing to change");
}

fn a_wrong_password_reverts_after_one_replica(lab: &Lab) {
    let (one, before) = (lab.machine(1), replica_invocations(lab));
    one.write("/root/a.service", &format!("{SLEEP}Secret=db\nAutoRevert=no"));
    one.write("/root/once.service", "[Service]\nType=oneshot\nExecStart=/bin/true\n[X-Muster]\nSecret=db");
    expect(one, "muster unit start a.service once.service", 0, "");
    expect(one, &set("wrong", "db --on role=typo"), 1, "nothing was changed");
    let text = expect(one, &set("wrong", "db"), 1, "reverted to revision 2");
    for part in ["not updated: a.service;", "once.service: has finished", "secret get db --version 2"] {
        assert!(text.contains(part), "{part}: {text}");
    }
    expect(one, "muster unit destroy a once", 0, "");
    let after = replica_invocations(lab);
    assert_eq!((after.len(), after.iter().filter(|id| before.contains(id)).count()), (5, 4));
    expect(one, "muster secret ls", 0, "web@.service (still on version 2)");
}

fn a_canary_is_no_finished_rotation(one: Machine<'_>) {
    one.write(
        "/root/c@.service",
        &format!("{SLEEP}Secret=token\nReplicas=2\nUpdate=canary\nUpdateHealthy=1s"),
    );
    expect(one, &format!("{} && muster unit start c@.service", set("v1", "token")), 0, "");
    expect(one, &set("v2", "token"), 1, "only 1 of 2 replicas have the new value");
    expect(one, &format!("muster unit resume c@ && {}", set("v2", "token")), 0, "");
    expect(one, "muster unit destroy c@ && muster secret rm token", 0, "");
}

fn an_unselected_machine_is_denied(lab: &Lab) {
    let (one, four) = (lab.machine(1), lab.machine(4));
    four.write("/etc/muster/muster.toml.d/role.toml", "[agent]\nmetadata = { role = \"vault\" }");
    expect(four, "systemctl restart muster-agent", 0, "");
    wait_for_text(one, "muster machine ls", "role=vault");
    expect(one, &set("v1", "key --on role=vault"), 0, "no present machine is selected");
    one.write("/root/vault.service", &format!("{SLEEP}Secret=key"));
    expect(one, "muster unit start vault.service", 1, "not selected for secret key");
    expect(one, "muster machine label m2 role=vault", 0, "");
    wait_for_text(lab.machine(2), "systemctl show -P SubState vault", "running");

    let muster = "muster --cert /etc/muster/tls/machine.crt --key /etc/muster/tls/machine.key";
    let key = |number| {
        format!(
            "/muster/assignments/{}/vault.service",
            lab.machine(number).ok(&["cat", "/etc/machine-id"]).trim()
        )
    };
    let assign = format!("{muster} kv set {} \"$({muster} kv get {})\"", key(4), key(2));
    expect(four, &format!("{assign} && {muster} secret get key"), 1, "not selected for secret key");
    expect(four, &format!("{muster} machine label m4 role=vault"), 1, "Insufficient credentials");
    assert!(!four.succeeds(&["systemctl", "is-active", "--quiet", "vault"]));
    let denials = "journalctl -o json MUSTER_AUDIT_ACTION='secret get' MUSTER_AUDIT_OUTCOME=denied";
    wait_for("the audit entry", TIMEOUT, || {
        lab.machines().any(|it| shell(it, denials).1.contains("secrets/key"))
    });
}

fn the_marker_is_nowhere(lab: &Lab) {
    let one = lab.machine(1);
    expect(one, &format!("muster secret get db | {SEARCH} -c"), 0, "1");
    for machine in lab.machines() {
        expect(
            machine,
            &format!("{SEARCH} -rl -D skip /var/lib/muster* /var/log /etc /root /tmp | grep ."),
            1,
            "",
        );
        let state =
            "journalctl -o export; systemctl show '*'; systemctl cat 'web@*'; cat /proc/[0-9]*/cmdline";
        expect(machine, &format!("({state}) 2>&1 | {SEARCH}"), 1, "");
    }
    let commands = "status,doctor,timeline,why web@1,secret ls,unit ls -a,unit cat web@,unit status web@1,unit history web@,\
                    unit diff web@,unit logs web@1,machine ls,kv ls -r /,kv history /muster/secrets/db/2";
    for command in commands.split(',') {
        let (status, text) = shell(one, &format!("muster -o json {command}; muster {command}"));
        assert_ne!(status, 64, "{command}: {text}");
    }
}

fn new_machines_need_the_key(backups: &str) {
    let lab = Lab::up_with_releases(2, "trixie bookworm");
    let one = lab.machine(1);
    let mut tar =
        one.command(&["sh", "-c", "base64 -d | tar -C /root -x"]).stdin(Stdio::piped()).spawn().expect("tar");
    tar.stdin.take().expect("a pipe").write_all(backups.as_bytes()).expect("the backups");
    assert!(tar.wait().expect("tar").success());
    let wait_for_replicas = |count| {
        wait_for("the replicas", TIMEOUT, || {
            let list =
                |it| shell(it, "systemctl list-units --state=running 'web@*'").1.matches(" running ").count();
            lab.machines().map(list).sum::<usize>() == count
        })
    };

    expect(one, "muster restore --yes without", 1, "these secrets: db, key;");
    wait_for("the unit without secrets", TIMEOUT, || {
        lab.machines().any(|it| it.succeeds(&["systemctl", "is-active", "plain"]))
    });
    wait_for_text(one, "muster unit ls | grep -c 'key of secret db is missing'", "5");
    wait_for_replicas(0);
    expect(one, &set("v4", "db"), 0, "updated to revision 4");
    wait_for_replicas(5);
    // The old machines never confirm that their copies have stopped.
    expect(one, "muster unit destroy web@ --no-block", 0, "");
    wait_for_replicas(0);

    expect(one, "muster restore --yes with", 0, "2 of 2 secret(s)");
    wait_for_replicas(5);
    expect(one, "muster cert rotate-ca", 0, "new CA");
    for machine in lab.machines() {
        expect(
            machine,
            &format!("muster --endpoints {} secret get key | {SEARCH} -c", machine.url()),
            0,
            "1",
        );
    }
}
