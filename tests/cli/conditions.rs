//! The checks of conditions at submit, `muster wait`, and the watches that begin with the present state.

use std::process::Command;

use crate::common::daemon::Daemon;
use crate::common::store::Cluster;
use crate::common::{TIMEOUT, wait_for};

fn command(cluster: &Cluster, line: &str) -> Command {
    let mut command = Command::new(crate::common::lab::binary());
    command.env("MUSTER_CONFIG", "/dev/null").env("MUSTER_ENDPOINTS", cluster.nodes[0].url());
    command.current_dir(cluster.directory()).args(line.split(' '));
    command
}

#[track_caller]
pub fn expect(cluster: &Cluster, line: &str, status: i32, expected: &str) {
    let output = command(cluster, line).output().expect("run muster");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(
        output.status.code() == Some(status) && text.contains(expected),
        "{line}: {}: {text}",
        output.status
    );
}

#[track_caller]
fn submit(cluster: &Cluster, name: &str, options: &str, status: i32, expected: &str) {
    let text = format!("[Service]\nExecStart=/bin/true\n[X-Muster]\n{options}\n");
    std::fs::write(cluster.directory().join(format!("{name}.service")), text).expect("write a unit file");
    expect(cluster, &format!("unit submit ./{name}.service"), status, expected);
}

#[test]
fn mistyped_conditions_are_refused() {
    let cluster = Cluster::start(1, &[]);
    for (option, expected) in [
        ("WaitFor=hartbeat:db", "did you mean heartbeat:"),
        ("WaitFor=db.service", "expected key:PATH"),
        ("WaitFor=heartbeat:db>3", "NAME>=COUNT"),
        ("WaitFor=heartbeat:db>=0", "NAME>=COUNT"),
        ("RunWhile=key:flags/a", "absolute key"),
        ("RunWhile=key:/a!=b", "put ! before"),
        ("RunWhile=key:/a key:/b", "repeat the option"),
        ("RunWhile=key:/a=%H", "Global=true"),
        ("RunWhile=key:/a=%x", "unknown specifier"),
        ("RunWhile=key:/a\nWaitFor=!key:/a", "contradicts"),
        ("[Unit]\nRunWhile=key:/a", "belongs in [X-Muster]"),
        ("RunWhile=key:/a=on key:/b=on", "repeat the option"),
        ("RunWhile=key:/a==on", "with one ="),
        ("RunWhile=key:/a=1\nRunWhile=key:/a=2", "contradicts"),
        ("RunWhile=!key:/a\nKeyEnvironment=A=/a", "contradicts"),
        ("RunWhile=key:/a/%i", "only to templates"),
        ("RestartOn=key:/muster", "below /muster/flags"),
        ("Heartbeat=db\nRunWhile=!heartbeat:db", "cycle: a.service -> a.service"),
        ("RunWhileGrace=5s", "requires RunWhile="),
        ("RestartOn=heartbeat:db", "expected key:PATH"),
        ("ReloadOn=key:/a", "ExecReload="),
        ("KeyEnvironment=1A=/a", "NAME=PATH"),
        (&"WaitFor=key:/a\n".repeat(65), "the limit is 64"),
    ] {
        submit(&cluster, "a", option, 1, expected);
    }
}

#[test]
fn cycles_are_refused_and_unknown_names_reported() {
    let cluster = Cluster::start(1, &[]);
    submit(&cluster, "a", "WaitFor=unit:b\nHeartbeat=alpha", 0, "unit:b.service names nothing");
    submit(&cluster, "b", "RunWhile=heartbeat:alpha", 1, "b.service -> a.service -> b.service");
    submit(&cluster, "own@", "Replicas=2\nHeartbeat=yes\nWaitFor=heartbeat:own", 1, "cycle");
    // Another sender of the heartbeat breaks the cycle.
    submit(&cluster, "c", "Heartbeat=alpha", 0, "");
    submit(&cluster, "b", "RunWhile=heartbeat:alpha", 0, "");
    expect(&cluster, "unit start --dry-run b", 1, "b.service: waits for heartbeat:alpha");
    for number in 0..5 {
        let options: String = (0..64).map(|key| format!("WaitFor=key:/k{number}/{key}\n")).collect();
        let (status, expected) = if number < 4 { (0, "") } else { (1, "more than 256 keys") };
        submit(&cluster, &format!("many{number}"), &options, status, expected);
    }
}

#[test]
fn role_setup_keeps_read_grants_of_machines_except_for_tokens() {
    let cluster = Cluster::start(1, &[]);
    expect(&cluster, "role setup", 0, "");
    for (grant, expected) in [
        ("--read --path /app*", "up to date"),
        ("--write --path /app*", "set up"),
        ("--read --path /*", "set up"),
    ] {
        expect(&cluster, &format!("role grant machine {grant}"), 0, "");
        expect(&cluster, "role setup", 0, expected);
    }
    expect(&cluster, "role get machine", 0, "/app*");
}

#[test]
fn wait_follows_the_present_state_and_outlasts_an_outage() {
    let mut cluster = Cluster::start(1, &[]);
    expect(&cluster, "wait key:/a --timeout 0", 75, "timed out");
    expect(&cluster, "wait kee:/a", 64, "expected key:PATH");
    expect(&cluster, "kv set /a on", 0, "");
    for machine in ["m1", "m2"] {
        expect(&cluster, &format!("kv set /muster/heartbeats/web/{machine} alive"), 0, "");
    }
    expect(
        &cluster,
        "wait key:/a=on !key:/a=off !key:/a/b heartbeat:web>=2 !heartbeat:web>=3 !unit:web --timeout 60",
        0,
        "",
    );
    cluster.nodes[0].kill();
    expect(&cluster, "wait !key:/b --timeout 0", 75, "timed out");
    let mut waiter =
        Daemon::start(&mut command(&cluster, "wait key:/b"), &cluster.directory().join("wait.log"));
    cluster.nodes[0].start();
    expect(&cluster, "kv set /b on", 0, "");
    assert!(waiter.wait_for_exit().success());
}

#[test]
fn watches_can_begin_with_the_present_state() {
    let cluster = Cluster::start(1, &[]);
    expect(&cluster, "kv set /muster/heartbeats/web/m1 text", 0, "");
    for (line, expected) in [
        ("kv exec-watch --initial /muster/heartbeats/web/m1 -- sh -c env>&2", "ETCD_WATCH_VALUE=text"),
        ("kv exec-watch --initial /none -- sh -c env>&2", "ETCD_WATCH_ACTION=delete"),
        ("heartbeat watch web --initial --exec env>&2", "MUSTER_HEARTBEAT_EVENT=alive"),
        ("heartbeat watch db --initial --exec env>&2", "MUSTER_HEARTBEAT_EVENT=missing"),
    ] {
        Daemon::start(&mut command(&cluster, line), &cluster.directory().join(expected))
            .wait_for_log(expected);
    }
}

#[test]
fn a_watch_reports_starts_only_if_it_began_with_the_present_state() {
    let cluster = Cluster::start(1, &[]);
    let start = |line, log| Daemon::start(&mut command(&cluster, line), &cluster.directory().join(log));
    let change = |verb: &str, machine: &str| {
        let value = if verb == "set" { " text" } else { "" };
        expect(&cluster, &format!("kv {verb} /muster/heartbeats/web/{machine}{value}"), 0, "");
    };
    let report = "--exec printenv${IFS}MUSTER_HEARTBEAT_MACHINE${IFS}MUSTER_HEARTBEAT_EVENT|xargs>&2";
    let [plain, initial] = ["", " --initial"].map(|flag| format!("heartbeat watch web {report}{flag}"));
    let mut plain = start(&plain, "plain.log");
    // Only an event shows that this watch has begun.
    wait_for("the first event", TIMEOUT, || {
        change("set", "m0");
        change("rm", "m0");
        plain.log().contains("m0 stopped")
    });
    change("set", "m1");
    let mut initial = start(&initial, "initial.log");
    initial.wait_for_log("m1 alive");
    for (verb, machine) in [("rm", "m1"), ("set", "m1"), ("set", "m1"), ("set", "m2"), ("rm", "m2")] {
        change(verb, machine);
    }
    initial.wait_for_log("m2 stopped");
    plain.wait_for_log("m2 stopped");
    let log = initial.log();
    let events = Vec::from_iter(log.lines().filter(|line| line.starts_with('m')));
    assert_eq!(events, ["m1 alive", "m1 stopped", "m1 alive", "m2 alive", "m2 stopped"]);
    assert!(!plain.log().contains("alive"), "{}", plain.log());
}
