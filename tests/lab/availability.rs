//! Services stay reachable when addresses, their dependencies or their machines change.

use crate::common::TIMEOUT;
use crate::common::lab::{Lab, Machine, wait_for};

const DAEMON: &str = "[Service]\nExecStart=/bin/sleep infinity";
/// A service whose update ends with its start, and stays if that fails.
const HASTY: &str = "[X-Muster]\nUpdateHealthy=0\nAutoRevert=no\n[Service]\nExecStart=/bin/sleep infinity";

#[track_caller]
fn sh(machine: Machine<'_>, script: &str) -> String {
    machine.ok(&["sh", "-ec", script])
}

#[track_caller]
fn wait_until(machine: Machine<'_>, script: &str) {
    wait_for(script, TIMEOUT, || machine.succeeds(&["sh", "-ec", script]));
}

#[test]
fn services_are_announced_at_the_address_that_reaches_the_store() {
    let lab = Lab::up(1);
    let one = lab.machine(1);
    one.write("/root/web.service", &format!("{DAEMON}\n[X-Muster]\nPort=80\nProbePort=no"));
    sh(one, "muster unit start /root/web.service; muster heartbeat beat own --ttl 1h --port 80");
    sh(one, "ip link add br7 type bridge; ip address add 10.0.3.1/24 dev br7; ip link set br7 up");
    // `added` is an address whose publication shows that the agent has chosen again.
    let expect = |address: &str, added: &str| {
        sh(one, &format!("ip address add {added}/32 dev host0"));
        wait_until(
            one,
            &format!("muster machine status m1 | grep -F {added}; muster heartbeat ls | grep web"),
        );
        let listing = sh(one, "muster heartbeat ls");
        assert_eq!(listing.matches(&format!("{address}:80")).count(), 2, "{listing}");
    };
    expect("10.77.0.11", "10.77.0.5");
    let configure = |text: &str| {
        sh(one, "mkdir -p /run/muster/muster.toml.d");
        one.write("/run/muster/muster.toml.d/address.toml", text);
        sh(one, "systemctl restart muster-agent");
    };
    sh(one, "ip route replace default dev br7");
    configure("[client]\nendpoints = ['https://127.0.0.1:2379']");
    expect("10.77.0.11", "10.77.0.6");
    configure("[agent]\naddress = 'br7'");
    expect("10.0.3.1", "10.77.0.7");
}

const DEPENDENTS_RUN: &str =
    "for unit in db.socket api web part setup local; do systemctl is-active $unit; done";

#[test]
fn dependents_run_again_after_their_dependency() {
    let lab = Lab::up(1);
    let one = lab.machine(1);
    step!(start_a_database_with_dependents(one));
    step!(an_update_resumes_the_dependents_that_ran(one));
    step!(dependents_wait_for_a_stopped_or_broken_dependency(one));
    step!(one_apply_repairs_a_dependency_and_its_dependents(one));
    step!(dependents_return_after_a_crash_of_their_dependency(one));
    step!(apply_starts_a_unit_that_is_inactive(one));
}

fn start_a_database_with_dependents(one: Machine<'_>) {
    let needs_db = "[Unit]\nRequires=db.service\nAfter=db.service\nStartLimitIntervalSec=0";
    sh(one, "mkdir /root/app");
    one.write("/root/app/db.service", &format!("{HASTY}\n"));
    one.write("/root/app/web.service", &format!("{needs_db}\n{HASTY}\n[X-Fleet]\nMachineOf=db.service\n"));
    // Its start comes before the socket's in the alphabet, and pulls in the socket's service.
    one.write(
        "/root/app/api.service",
        &format!("[Unit]\nRequires=web.service\nStartLimitIntervalSec=0\n{HASTY}\n"),
    );
    one.write("/root/app/part.service", &format!("[Unit]\nPartOf=web.service\n{DAEMON}"));
    one.write("/root/db.socket", "[Unit]\nPartOf=db.service\n[Socket]\nListenStream=/run/db.sock");
    let oneshot = "[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=/bin/true";
    one.write("/root/app/setup.service", &format!("{needs_db}\n{oneshot}"));
    one.write("/root/idle.service", &format!("{needs_db}\n{DAEMON}"));
    one.write("/etc/systemd/system/local.service", &format!("[Unit]\nBindsTo=db.service\n{DAEMON}"));
    sh(one, "cd /root; muster unit load app/db.service; muster unit start db.socket; muster apply app");
    sh(one, "muster unit start /root/idle.service; systemctl stop idle; systemctl start local");
}

fn an_update_resumes_the_dependents_that_ran(one: Machine<'_>) {
    for files in ["db.service", "db.service api.service web.service"] {
        sh(one, &format!("cd /root/app; echo '#' | tee -a {files}; muster apply .; systemctl is-active web"));
        wait_until(one, DEPENDENTS_RUN);
    }
    assert!(!one.succeeds(&["systemctl", "is-active", "idle"]));
}

fn dependents_wait_for_a_stopped_or_broken_dependency(one: Machine<'_>) {
    sh(one, "muster unit stop db; systemctl reset-failed; systemctl restart muster-agent");
    wait_until(one, "muster unit status web | grep 'stopped until db.service runs again'");
    wait_until(one, "{ muster status || :; } | grep 'web.service is waiting.*muster unit start db.service'");
    assert!(!one.succeeds(&["systemctl", "is-active", "db"]));
    one.write("/root/db.service", &format!("{HASTY}\nExecStartPre=/bin/false"));
    assert!(!one.succeeds(&["muster", "unit", "start", "--replace", "/root/db.service"]));
    sh(one, "muster unit start --replace /root/app/db.service");
    wait_until(one, DEPENDENTS_RUN);
}

fn one_apply_repairs_a_dependency_and_its_dependents(one: Machine<'_>) {
    one.write("/root/app/db.service", &format!("{HASTY}\nExecStartPre=/bin/false"));
    sh(one, "systemctl reset-failed");
    assert!(!one.succeeds(&["muster", "apply", "/root/app"]));
    wait_until(one, "muster unit status web | grep 'stopped until db.service runs again'");
    one.write("/root/app/db.service", &format!("{HASTY}\nExecStartPre=/bin/true"));
    sh(one, "muster apply /root/app; systemctl is-active web");
    wait_until(one, DEPENDENTS_RUN);
}

fn dependents_return_after_a_crash_of_their_dependency(one: Machine<'_>) {
    let run = "for unit in api web part; do systemctl is-active $unit; done";
    let apply = |lines: &str| {
        one.write("/root/app/db.service", &format!("{HASTY}\nRestart=on-failure\n{lines}"));
        one.succeeds(&["muster", "apply", "/root/app"])
    };
    // systemd brings the database back by itself.
    assert!(apply("RestartSec=3\nExecStartPre=/usr/bin/test ! -e /root/broken"));
    wait_until(one, DEPENDENTS_RUN);
    sh(one, "touch /root/broken; systemctl kill --kill-whom=main --signal KILL db");
    wait_until(one, "muster unit status web | grep 'stopped until db.service runs again'");
    sh(one, "rm /root/broken");
    wait_until(one, run);

    // The new program runs long enough for its dependents to start, until systemd gives it up.
    apply(
        "ExecStart=\nExecStart=/bin/sh -c 'sleep 2; exit 1'\n[Unit]\nStartLimitBurst=2\nStartLimitIntervalSec=1h",
    );
    wait_until(one, "systemctl is-failed db");
    sh(one, "muster unit rollback db");
    wait_until(one, run);
    assert!(!one.succeeds(&["systemctl", "is-active", "idle"]));
    assert!(apply(""));
}

fn apply_starts_a_unit_that_is_inactive(one: Machine<'_>) {
    sh(one, "systemctl stop part");
    wait_until(one, "muster apply --dry-run /root/app | grep 'start.*part.service.*inactive on m1'");
    sh(one, "muster apply /root/app; systemctl is-active part");

    // The same exit status, once after SIGTERM and once by itself.
    let script = "trap 'exit 0' TERM; until rm /root/done; do sleep 0.2; done 2>/dev/null";
    one.write("/root/once/once.service", &format!("[Service]\nExecStart=/bin/sh -c \"{script}\""));
    sh(one, "muster apply /root/once; systemctl stop once");
    wait_until(one, "muster apply --dry-run /root/once | grep 'start.*inactive on m1'");
    sh(one, "muster apply /root/once; touch /root/done");
    wait_until(one, "muster unit ls once | grep dead");
    sh(one, "muster apply --dry-run /root/once");
}

#[test]
fn a_drain_keeps_the_old_copy_until_a_new_one_is_healthy() {
    let lab = Lab::up(3);
    let (one, two, three) = (lab.machine(1), lab.machine(2), lab.machine(3));
    let check = "[X-Muster]\nHeartbeat=yes\nHealthCheck=/bin/test -e /etc/healthy";
    let follows = "[Unit]\nRequires=db.service\nAfter=db.service\n[X-Fleet]\nMachineOf=db.service";
    let crash =
        "ExecStart=/bin/sh -c 'test -e /etc/healthy && exec sleep infinity'\nRestart=always\nRestartSec=3";
    one.write("/root/db.service", DAEMON);
    one.write("/root/web.service", &format!("{DAEMON}\n{check}\nHeartbeatTTL=60"));
    one.write("/root/crash.service", &format!("[Service]\n{crash}\n[X-Muster]\nHeartbeat=yes"));
    one.write("/root/sick@.service", &format!("{follows}\n{DAEMON}\n{check}\nReplicas=1\nUpdateHealthy=1"));
    three.write("/etc/healthy", "");
    sh(one, "touch /etc/healthy; muster machine cordon m2; muster machine cordon m3");
    sh(
        one,
        "cd /root; muster unit start db.service; muster unit start web.service crash.service sick@.service",
    );
    wait_until(one, "muster heartbeat ls | grep web; muster heartbeat ls | grep sick");

    sh(one, "muster machine uncordon m2; muster machine drain m1 --wait 1s || true");
    let state = "muster kv get /muster/machines/$(cat /etc/machine-id)/units/sick@1.service";
    wait_until(one, &format!("! systemctl is-active sick@1 || {state} | grep 'not healthy after 8s'"));
    sh(one, "for unit in db web crash sick@1; do systemctl is-active $unit; done");

    sh(one, "muster machine uncordon m3");
    wait_until(three, "systemctl is-active crash; systemctl is-active sick@1");
    wait_until(one, "! systemctl is-active crash db sick@1");
    sh(one, "muster unit status crash | grep 'move to m2 failed'");
    two.write("/etc/healthy", "");
    wait_until(one, "! systemctl is-active web");
    wait_until(two, "! systemctl is-active crash db sick@1");
    step!(a_move_fails_if_the_new_copy_dies(three));
}

fn a_move_fails_if_the_new_copy_dies(three: Machine<'_>) {
    // The copy on m2 ends only after the cluster has seen it run.
    let script = "test %H = m3 && exec sleep infinity; until muster unit ls brief | grep m2.*running; do sleep 0.1; done; exit 3";
    three.write(
        "/root/brief.service",
        &format!("[Service]\nExecStart=/bin/sh -c '{script}'\n[X-Muster]\nUpdateHealthy=600"),
    );
    sh(three, "muster machine cordon m2; muster unit start /root/brief.service; muster machine uncordon m2");
    let output = sh(three, "! muster unit move brief --to m2 2>&1");
    assert!(output.contains("on m2") && !output.contains("active (running)"), "{output}");
}

#[test]
fn an_order_says_when_it_leaves_a_service_without_a_serving_copy() {
    let lab = Lab::up(1);
    let one = lab.machine(1);
    let options =
        "Replicas=2\nHeartbeat=yes\nHealthCheck=/bin/test ! -e /run/sick-%i\nHealthCheckStartPeriod=1s";
    sh(one, "mkdir /root/app");
    one.write("/root/app/web@.service", &format!("{DAEMON}\n[X-Muster]\n{options}\n"));
    sh(one, "muster apply /root/app; muster unit start web@2");
    assert_eq!(sh(one, "muster kv ls /muster/units"), "/muster/units/web@.service");
    wait_until(one, "test $(muster heartbeat ls web | grep -c web@) = 2");
    let plan = sh(one, "echo '#' >>/root/app/web@.service; muster apply --dry-run /root/app || test $? = 2");
    assert!(plan.contains("rolling update") && !plan.contains("together"), "{plan}");

    sh(one, "touch /run/sick-1");
    wait_until(one, "muster unit ls | grep 'web@1.*unhealthy'");
    let asked = one.run(&["sh", "-c", "echo no | script -qec 'muster unit scale web@ 1' /dev/null"]);
    assert!(String::from_utf8_lossy(&asked.stdout).contains("cancelled; nothing was changed"), "{asked:?}");
    let output = sh(one, "muster unit scale --yes web@ 1 2>&1");
    for expected in ["web@2.service: is the last serving copy of web", "scaled from 2 to 1"] {
        assert!(output.contains(expected), "{output}");
    }
}
