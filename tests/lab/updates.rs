//! Updates replicas behind HAProxy on real machines, while a client sends requests.

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;
use tempfile::TempDir;

use crate::common::http;
use crate::common::lab::{Lab, Machine, binary, wait_for};
use crate::discovery::HostProcess;
use crate::package::copy;

const TIMEOUT: Duration = Duration::from_secs(180);
const FILE: &str = "/root/web@.service";
const REPLICAS: usize = 3;
const SLOT_OBSERVATION_TIME: Duration = Duration::from_secs(4);
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);

/// Answers every request with its second argument.
pub const SERVER: &str = r#"#!/usr/bin/perl
use IO::Socket::INET;
$SIG{PIPE} = 'IGNORE';
my $listener = IO::Socket::INET->new(LocalPort => $ARGV[0], Listen => 128, ReuseAddr => 1) or die $!;
while (1) {
    my $client = $listener->accept or next;
    while (<$client>) { last unless /\w/ }
    print $client "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\n$ARGV[1]";
}"#;

/// HAProxy neither checks servers nor retries, so a copy that stops while it is listed causes failed requests.
const HAPROXY_TEMPLATE: &str = "\
defaults
    mode http
    retries 0
    timeout connect 20s
    timeout client 20s
    timeout server 20s
listen web
    bind 127.0.0.1:8080
{% for it in services.web %}
    server {{ it.name | replace('@', '-') }} {{ it.address }}:{{ it.port }}
{% endfor %}
";

/// The long deadline and heartbeat TTL keep a busy computer from failing a good version.
fn write_unit(machine: &Machine<'_>, command: &str, options: &str) {
    let text = format!(
        "[Service]\nExecStart={command}\n[X-Muster]\nReplicas={REPLICAS}\nHeartbeat=yes\nPort=808%i\n\
         HealthCheck=tcp:808%i\nUpdateHealthy=1s\nUpdateDeadline=2min\n{options}\n"
    );
    machine.write(FILE, &text);
}

fn server(version: &str) -> String {
    format!("/usr/local/bin/web 808%i {version}")
}

/// Returns the answer of each running replica.
fn running_versions(lab: &Lab) -> Vec<String> {
    let addresses = lab
        .machines()
        .flat_map(|it| (1..=REPLICAS + 1).map(move |n| format!("http://{}:808{n}", it.address())));
    let mut versions: Vec<String> =
        addresses.filter_map(|url| Some(http::request(&url, "GET", "/", None).ok()?.text())).collect();
    versions.sort();
    versions
}

fn wait_for_versions(lab: &Lab, versions: [&str; REPLICAS]) {
    wait_for(&format!("the replicas to answer {versions:?}"), TIMEOUT, || running_versions(lab) == versions);
}

/// Returns the exit status and all output of `muster unit ARGS`.
fn unit(machine: &Machine<'_>, args: &[&str]) -> (i32, String) {
    let output = machine.run(&[&["muster", "unit"], args].concat());
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    println!("$ muster unit {}\n{text}", args.join(" "));
    (output.status.code().unwrap_or(-1), text)
}

#[track_caller]
fn assert_prints(machine: &Machine<'_>, args: &[&str], status: i32, part: &str) {
    let (actual, text) = unit(machine, args);
    assert!(
        actual == status && text.contains(part),
        "expected status {status} and {part:?}, got {actual}: {text}"
    );
}

#[test]
fn replicas_are_updated_without_a_failed_request() {
    let lab = Lab::up_timed(2);
    lab.enter_network();
    for machine in lab.machines() {
        machine.write("/usr/local/bin/web", SERVER);
        machine.ok(&["chmod", "+x", "/usr/local/bin/web"]);
    }
    let one = lab.machine(1);
    write_unit(&one, &server("v1"), "");
    one.ok(&["muster", "unit", "start", FILE]);
    wait_for("all heartbeats", TIMEOUT, || {
        one.ok(&["muster", "heartbeat", "ls"]).matches("web@").count() == REPLICAS
    });
    step!(rolling_update_loses_no_request(&lab));
    step!(broken_version_is_reverted(&lab));
    step!(canary_waits_and_a_new_scheduler_continues(&lab));
    step!(moved_replica_keeps_its_slot_until_it_has_a_heartbeat(&lab));
    step!(destroy_removes_all_versions(&one));
}

#[test]
#[ignore = "tests/run --long runs it with MUSTER_RELEASED_BIN"]
fn beside_an_agent_of_the_released_binary_no_request_fails_with_either_scheduler() {
    let released = PathBuf::from(std::env::var_os("MUSTER_RELEASED_BIN").expect("MUSTER_RELEASED_BIN"));
    let lab = Lab::up_timed(3);
    lab.enter_network();
    for machine in lab.machines() {
        machine.write("/usr/local/bin/web", SERVER);
        machine.ok(&["chmod", "+x", "/usr/local/bin/web"]);
    }
    let (one, two) = (lab.machine(1), lab.machine(2));
    two.ok(&["install", &copy(two, &released), "/usr/local/bin/released"]);
    let drop_in = "[Service]\nExecStart=\nExecStart=/usr/local/bin/released agent";
    two.write("/etc/systemd/system/muster-agent.service.d/released.conf", drop_in);
    write_unit(&one, &server("v0"), "");
    for (scheduler, version) in [(1, "v1"), (2, "v2")] {
        choose_scheduler(&lab, scheduler);
        if scheduler == 1 {
            one.ok(&["muster", "unit", "start", FILE]);
        }
        let count = |pattern| {
            one.ok(&["muster", "kv", "ls", "--recursive", "/muster/machines"]).matches(pattern).count()
        };
        wait_for("all heartbeats", TIMEOUT, || count("/beats/web@") == REPLICAS);
        write_unit(&one, &server(version), "");
        let (answers, ()) = answers_during(&lab, "web", || {
            assert_prints(&one, &["update", FILE, "--watch"], 0, "updated to revision");
            assert_prints(&one, &["restart", "web@"], 0, "3 restarted");
            for machine in ["m1", "m2"] {
                one.ok(&["muster", "machine", "drain", machine]);
                one.ok(&["muster", "machine", "undrain", machine]);
            }
            one.ok(&["muster", "unit", "rebalance"]);
        });
        let failed = answers.iter().filter(|(status, _)| *status != 200).count();
        println!("scheduler on m{scheduler}: {failed} of {} requests failed", answers.len());
        assert_eq!(failed, 0);
        wait_for_versions(&lab, [version; REPLICAS]);
    }
    let log = |machine: Machine<'_>| machine.ok(&["journalctl", "--unit=muster-agent", "--output=cat"]);
    assert!([one, two].map(log).iter().all(|log| log.contains("asking the scheduler for a permit")));
}

/// Restarts all agents, of which only that of one machine may become the scheduler.
fn choose_scheduler(lab: &Lab, number: usize) {
    let (name, id) = (lab.machine(number).name(), lab.machine(number).ok(&["cat", "/etc/machine-id"]));
    for machine in lab.machines() {
        let settings = format!("[agent]\nengine = {}", machine.name() == name);
        machine.write("/run/muster/muster.toml.d/engine.toml", &settings);
        machine.ok(&["sh", "-ec", "systemctl daemon-reload; systemctl restart muster-agent"]);
    }
    let lease = || lab.machine(1).run(&["muster", "kv", "get", "/muster/lease/engine"]).stdout;
    wait_for("the scheduler", TIMEOUT, || String::from_utf8_lossy(&lease()).contains(id.trim()));
    lab.wait_until_agents_have_registered();
}

/// Sends requests to `service` through HAProxy while `action` runs. Returns each answer's status and body, and the
/// action's result.
pub fn answers_during<T>(lab: &Lab, service: &str, action: impl FnOnce() -> T) -> (Vec<(u16, String)>, T) {
    let directory = TempDir::new().expect("create a directory");
    let path = |name: &str| directory.path().join(name).display().to_string();
    let template = path("haproxy.cfg.j2");
    fs::write(&template, HAPROXY_TEMPLATE.replace("web", service)).expect("write the template");
    let first = lab.exec(&[binary(), "heartbeat", "render", &template, "--once"]).output().expect("render");
    assert!(first.status.success(), "{first:?}");
    let _proxy =
        HostProcess::start(lab, &["haproxy", "-W", "-db", "-f", &path("haproxy.cfg"), "-p", &path("pid")]);
    let get = || http::request("http://127.0.0.1:8080", "GET", "/", None).map(|it| (it.status, it.text()));
    wait_for("HAProxy", TIMEOUT, || get().is_ok_and(|(status, _)| status == 200));
    let reload = format!("kill -USR2 $(cat {})", path("pid"));
    let _render = HostProcess::start(lab, &[binary(), "heartbeat", "render", &template, "--exec", &reload]);

    let (is_done, began) = (AtomicBool::new(false), Instant::now());
    thread::scope(|scope| {
        let client = scope.spawn(|| {
            let mut answers = Vec::new();
            while !is_done.load(Ordering::Relaxed) && began.elapsed() < TIMEOUT {
                // A reload of HAProxy itself may reset a connection. A stopped copy that is still listed gives 502 or 503.
                answers.extend(get());
                thread::sleep(REQUEST_INTERVAL);
            }
            answers
        });
        let result = action();
        is_done.store(true, Ordering::Relaxed);
        (client.join().expect("the client"), result)
    })
}

fn rolling_update_loses_no_request(lab: &Lab) {
    let one = lab.machine(1);
    write_unit(&one, &server("v2"), "MaxUnavailable=2\nUpdateDrain=8s");
    assert_prints(&one, &["diff", FILE], 2, "+ExecStart=/usr/local/bin/web 808%i v2");
    let (answers, (status, text)) = answers_during(lab, "web", || unit(&one, &["update", FILE, "--watch"]));
    assert!(status == 0 && text.ends_with("web@.service: updated to revision 2\n"), "{text}");
    let failed = answers.iter().filter(|(status, _)| *status != 200).count();
    assert_eq!(failed, 0, "of {} requests", answers.len());
    assert!(["v1", "v2"].iter().all(|version| answers.iter().any(|(_, text)| text == version)));
    assert_eq!(running_versions(lab), ["v2"; REPLICAS]);
}

fn broken_version_is_reverted(lab: &Lab) {
    let one = lab.machine(1);
    write_unit(&one, "/bin/false", "UpdateDrain=0");
    // The update begins with the replica whose machine answers first.
    let names_the_failure = |text: &str| {
        let reverted = "update to revision 3 failed and was reverted to revision 2";
        (1..=REPLICAS).any(|n| text.contains(&format!("{reverted}: web@{n}.service failed (exit-code")))
    };
    let (status, text) = unit(&one, &["start", "--replace", FILE]);
    assert!(status == 1 && names_the_failure(&text), "status {status}: {text}");
    assert_eq!(running_versions(lab), ["v2"; REPLICAS]);
    assert_prints(&one, &["ls", "web@*"], 0, "runs revision 2; the update to revision 3 failed");
    assert_prints(&one, &["load", "web@"], 0, "active");
    let apply = one.run(&["muster", "apply", "/root", "--dry-run"]);
    assert!(
        apply.status.code() == Some(1) && names_the_failure(&String::from_utf8_lossy(&apply.stderr)),
        "{apply:?}"
    );
    assert_prints(&one, &["rollback", "web@"], 0, "updated to revision 4");
    assert_prints(&one, &["diff", "web@", "--from", "2", "--to", "4"], 0, "");
    let history: Value =
        serde_json::from_str(&one.ok(&["muster", "unit", "history", "web@", "-o", "json"])).expect("JSON");
    let active: Vec<&Value> = history.as_array().expect("a list").iter().map(|row| &row["active"]).collect();
    assert_eq!(active, [0, 0, 0, REPLICAS]);
}

fn canary_waits_and_a_new_scheduler_continues(lab: &Lab) {
    let one = lab.machine(1);
    write_unit(&one, &server("v3"), "Update=canary\nMaxSurge=1\nMaxUnavailable=2\nUpdateDrain=0");
    assert_prints(&one, &["update", FILE, "--watch"], 0, "the canary of revision 5 is healthy");
    assert_eq!(running_versions(lab), ["v2", "v2", "v2", "v3"]);
    assert_prints(&one, &["resume", "web@"], 0, "updating to revision 5");
    for machine in lab.machines() {
        machine.ok(&["systemctl", "kill", "--signal=KILL", "muster-agent"]);
    }
    assert_prints(&one, &["update", "web@", "--watch"], 0, "updated to revision 5");
    wait_for_versions(lab, ["v3"; REPLICAS]);
}

fn moved_replica_keeps_its_slot_until_it_has_a_heartbeat(lab: &Lab) {
    let from = lab.machine_running("web@1.service");
    let to = lab.machines().find(|machine| machine.name() != from.name()).expect("there are two");
    let copies =
        || to.ok(&["systemctl", "list-units", "--no-legend", "--state=active", "web@*"]).lines().count();
    wait_for("the extra replica to stop", TIMEOUT, || !to.succeeds(&["systemctl", "is-active", "web@4"]));
    let before = copies();
    // Copies that start from now on do not listen until the marker file is gone.
    to.write("/usr/local/bin/web", &SERVER.replacen('\n', "\nsleep 1 while -e '/run/slow';\n", 1));
    to.write("/run/slow", "");
    from.ok(&["muster", "budget", "set", "web", "--units", "web@*", "--max-unavailable", "1"]);
    let is_reserved = || from.ok(&["muster", "kv", "get", "/muster/budgets/web"]).contains("holders");
    from.ok(&["muster", "machine", "drain", "--no-block", &from.name()]);
    wait_for("a replica to move", TIMEOUT, || copies() > before);
    let moved_at = Instant::now();
    while moved_at.elapsed() < SLOT_OBSERVATION_TIME {
        assert!(is_reserved() && copies() == before + 1);
    }
    to.ok(&["rm", "/run/slow"]);
    wait_for("the drain to end", TIMEOUT, || copies() == REPLICAS && !is_reserved());
    from.ok(&["muster", "budget", "rm", "web"]);
}

fn destroy_removes_all_versions(machine: &Machine<'_>) {
    machine.ok(&["muster", "unit", "destroy", "web@"]);
    let list = |directory: &str| machine.ok(&["muster", "kv", "ls", "--recursive", directory]);
    assert_eq!((list("/muster/files"), list("/muster/files/_history")), Default::default());
    wait_for("the progress record to go", TIMEOUT, || list("/muster/schedule/updates").is_empty());
}

#[test]
fn replaced_file_is_retired_although_no_command_waits() {
    let lab = Lab::up(1);
    let one = lab.machine(1);
    let submit = |command: &str, options: &[&str]| {
        let update = "Replicas=2\nUpdate=canary\nUpdateHealthy=1s\nUpdateDrain=1s\nUpdateDeadline=2min";
        one.write(FILE, &format!("[Service]\nExecStart={command}\n[X-Muster]\n{update}\n"));
        one.ok(&[&["muster", "unit", "start", FILE], options].concat());
    };
    let read = |key: &str| one.ok(&["muster", "kv", "get", key]);
    submit("/bin/sleep 1d", &[]);
    let record: Value = serde_json::from_str(&read("/muster/units/web@.service")).expect("a record");
    let old_file = format!("/muster/files/{}", record["hash"].as_str().expect("a hash"));
    submit("/bin/sleep 2d", &["--replace"]);
    assert!(read(&old_file).contains("1d"), "the canary may still be rolled back");
    one.ok(&["muster", "unit", "resume", "web@.service"]);
    wait_for("the old file to be deleted", TIMEOUT, || {
        !one.ok(&["muster", "kv", "ls", "/muster/files"]).contains(&old_file)
    });
    assert_prints(&one, &["history", "web@.service", "--revision", "1"], 0, "1d");
}

#[test]
fn apply_follows_an_update_that_an_earlier_command_has_begun() {
    let lab = Lab::up(1);
    let one = lab.machine(1);
    let write = |command: &str, healthy_time: &str| {
        let update =
            format!("Update=rolling\nUpdateHealthy={healthy_time}\nUpdateDrain=0\nUpdateDeadline=2min");
        one.write(FILE, &format!("[Service]\nExecStart={command}\n[X-Muster]\nReplicas=2\n{update}\n"));
    };
    write("/bin/sleep 1d", "1s");
    one.ok(&["muster", "apply", "/root"]);
    write("/bin/sh -c 'sleep 5; exit 1'", "1min");
    one.ok(&["muster", "apply", "/root", "--no-block"]);
    let repeated = one.run(&["muster", "apply", "/root"]);
    let errors = String::from_utf8_lossy(&repeated.stderr);
    assert!(repeated.status.code() == Some(1) && errors.contains("revision 2 failed"), "{repeated:?}");
}
