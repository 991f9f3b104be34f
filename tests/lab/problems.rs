//! Services that systemd calls active but that do not work are problems in every front end.

use crate::common::TIMEOUT;
use crate::common::lab::{Lab, Machine, REPORT_TIMEOUT, wait_for};

const SLEEP: &str = "ExecStart=/bin/sleep infinity";
const SCRAPE: &str =
    "curl -sk --cert /etc/muster/tls/root.crt --key /etc/muster/tls/root.key https://10.77.0.11:2390/metrics";

fn start(machine: Machine<'_>, name: &str, service: &str, options: &str) {
    let path = format!("/root/{name}.service");
    machine.write(&path, &format!("[Service]\n{service}\n[X-Muster]\nHeartbeat=yes\n{options}\n"));
    machine.ok(&["muster", "unit", "start", "--no-block", &path]);
}

#[track_caller]
fn wait_until_prints(machine: Machine<'_>, script: &str, expected: &str) {
    let script = script.replace("muster ", &format!("muster --timeout {REPORT_TIMEOUT} "));
    wait_for(&format!("`{script}` to print {expected}"), TIMEOUT, || {
        String::from_utf8_lossy(&machine.run(&["sh", "-c", &script]).stdout).contains(expected)
    });
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_broken_services_are_problems_until_they_are_repaired() {
    let lab = Lab::up(1);
    let one = lab.machine(1);
    step!(checks_follow_their_options(one));
    step!(a_check_that_never_passes(one));
    step!(a_crash_loop(one));
    step!(a_port_that_only_loopback_has(one));
    step!(a_rendered_file_that_stays_stale(one));
    step!(failed_runs_of_timers(one));
    step!(a_failed_backup(one));
    step!(runs_of_timers_without_an_end(one));
    step!(a_timer_whose_data_has_vanished(one));
    step!(data_that_has_vanished(one));
    step!(a_reverted_update(one));
    one.ok(&["systemctl", "stop", "muster-rebootd"]);
    one.ok(&["muster", "reboot", "request", "--yes"]);
    wait_until_prints(one, "muster status", "its rebootd is not running");
    one.ok(&["muster", "reboot", "cancel"]);
    wait_until_prints(one, "muster status", "Healthy\n");
    one.ok(&["systemctl", "stop", "muster-agent"]);
    wait_until_prints(one, "muster status", "units are started, but no machine runs an agent");
}

fn checks_follow_their_options(one: Machine<'_>) {
    let slow = "HealthCheck=/bin/sh -c 'sleep 4; echo noise; test $(id -un):$(id -gn) = nobody:daemon'";
    let options = format!("{slow}\nHealthCheckTimeout=1min\nHealthCheckUser=unit");
    start(one, "slow", &format!("{SLEEP}\nUser=nobody\nGroup=daemon"), &options);
    let https = "HealthCheck=https://m1:2379/health\nHealthCheckTimeout=1min";
    start(one, "trusted", SLEEP, &format!("{https}\nHealthCheckCA=/etc/muster/tls/ca.crt"));
    start(one, "untrusted", SLEEP, &format!("{https}\nHealthCheckStartPeriod=0"));
    wait_until_prints(one, "muster heartbeat ls slow", "alive");
    wait_until_prints(one, "muster heartbeat ls trusted", "alive");
    wait_until_prints(
        one,
        "muster status",
        "untrusted.service is unhealthy on m1: check https://m1:2379/health",
    );
    let journal = one.ok(&["journalctl", "--quiet"]);
    assert!(!journal.contains("muster-run-check") && !journal.contains(": noise"), "{journal}");
    one.ok(&["muster", "unit", "destroy", "slow", "untrusted"]);
}

fn a_check_that_never_passes(one: Machine<'_>) {
    let action = "OnHeartbeatLost=exec /bin/sh -c \"echo 'it was lost' >/root/lost\"";
    start(
        one,
        "sick",
        SLEEP,
        &format!("HealthCheck=/bin/test -e /root/well\nHealthCheckStartPeriod=2s\n{action}"),
    );
    for command in ["muster status", "muster doctor", "muster unit ls", "muster unit status sick"] {
        let result = "check /bin/test …: command exited with status 1";
        wait_until_prints(one, &format!("{command} | grep unhealthy"), result);
    }
    assert_eq!(one.run(&["muster", "unit", "status", "sick"]).status.code(), Some(3));
    wait_until_prints(one, SCRAPE, r#"muster_problem{id="unit/sick.service",kind="unit_unhealthy""#);
    wait_until_prints(one, "cat /root/lost", "it was lost");
    start(
        one,
        "again",
        SLEEP,
        "HealthCheck=/bin/test -e /root/well\nHealthCheckStartPeriod=10s\nOnHeartbeatLost=restart\nFailureLimit=2",
    );
    wait_until_prints(one, "muster unit status again", "retry 2 of 2");
    wait_until_prints(one, "muster status", "again.service is unhealthy on m1: check /bin/test");
    one.write("/root/well", "");
    wait_until_prints(one, "muster status", "Healthy\n");
}

/// With `RestartSec=0`, no query sees the exit status.
fn a_crash_loop(one: Machine<'_>) {
    let script =
        "echo >>/root/runs; test $$(wc -l </root/runs) -gt 4 && exec sleep infinity; sleep 3; exit 7";
    start(one, "crash", &format!("ExecStart=/bin/sh -c '{script}'\nRestart=always\nRestartSec=0"), "");
    wait_until_prints(
        one,
        "muster status",
        "crash.service is restarting on m1: 4 restarts, last: exit status 7",
    );
    one.write(
        "/etc/systemd/system/own.service",
        &format!(
            "[Service]\nExecStart=/bin/sh -c '{}'\nRestart=always\nRestartSec=0",
            script.replace("runs", "own").replace("sleep 3", "sleep 2.2")
        ),
    );
    one.ok(&["systemctl start own && muster unit adopt own --machine m1"]);
    wait_until_prints(one, "muster status", "own.service is restarting on m1");
    one.ok(&["muster", "unit", "release", "own"]);
    one.ok(&["muster", "unit", "restart", "crash"]);
    wait_until_prints(one, "muster status", "Healthy\n");
}

fn a_port_that_only_loopback_has(one: Machine<'_>) {
    one.write("/etc/systemd/system/echo.socket", "[Socket]\nListenStream=127.0.0.1:8500\nAccept=yes");
    one.write("/etc/systemd/system/echo@.service", "[Service]\nExecStart=/bin/true");
    one.ok(&["systemctl", "start", "echo.socket"]);
    let options = "Port=8500\nHeartbeatTTL=3s";
    start(one, "proxied", SLEEP, &format!("{options}\nProbePort=no"));
    start(one, "hidden", SLEEP, &format!("{options}\nHealthCheckStartPeriod=1s"));
    wait_until_prints(
        one,
        "muster status",
        "hidden.service runs on m1, but 10.77.0.11:8500 refuses clients; compare Port= with where it listens, \
         or set ProbePort=no",
    );
    let status = one.ok(&["sh", "-c", "muster status || true"]);
    assert_eq!(status.matches("refuses clients").count(), 1, "{status}");
    one.ok(&["muster", "unit", "destroy", "hidden", "proxied"]);
    let adopt = "muster unit adopt echo.socket -m m1 --port 8500 --health-check tcp:8500";
    one.ok(&["sh", "-c", adopt]);
    wait_until_prints(one, "muster status", "adopt it with --no-probe-port");
    one.ok(&["sh", "-c", &format!("{adopt} --no-probe-port")]);
    wait_until_prints(one, "muster status", "Healthy\n");
    one.ok(&["muster", "unit", "release", "echo.socket"]);
    one.ok(&["mkdir", "/root/unready"]);
    let unready = "[X-Muster]\nHeartbeat=yes\nHealthCheck=/bin/false\nHealthCheckStartPeriod=1s";
    one.write("/root/unready/unready.service", &format!("[Service]\n{SLEEP}\n{unready}"));
    assert!(one.ok(&["sh", "-c", "! muster apply /root/unready 2>&1"]).contains("pass --no-block"));
    one.ok(&["muster", "unit", "destroy", "unready"]);
}

fn failed_runs_of_timers(one: Machine<'_>) {
    let timer = "[Timer]\nOnCalendar=*:*:*\nAccuracySec=10ms";
    let service = "[Unit]\nStartLimitIntervalSec=0\n[Service]\nType=oneshot\nExecStart=/bin/sh -c 'sleep 1.5; test -e /root/works'";
    for stem in ["/root/report", "/etc/systemd/system/dump"] {
        one.write(&format!("{stem}.timer"), timer);
        one.write(&format!("{stem}.service"), service);
    }
    one.ok(&["muster unit start /root/report.timer && systemctl start dump.timer && muster unit adopt dump.timer -m m1"]);
    for name in ["report", "dump"] {
        wait_until_prints(
            one,
            "muster status",
            &format!("the last run of {name}.service on m1 failed: exit status 1"),
        );
    }
    one.write("/root/works", "");
    wait_until_prints(one, "muster status", "Healthy\n");
    one.write(
        "/etc/systemd/system/dump.service",
        &format!("{service}\n[Unit]\nAssertPathExists=/root/absent"),
    );
    one.ok(&["systemctl daemon-reload"]);
    wait_until_prints(one, "muster status", "dump.service on m1 failed: a dependency or an assertion");
    one.write("/root/absent", "");
    wait_until_prints(one, "muster status", "Healthy\n");
    one.ok(&[
        "muster unit release dump.timer && systemctl stop dump.timer && muster unit destroy report.timer",
    ]);
}

fn data_that_has_vanished(one: Machine<'_>) {
    start(one, "db", &format!("{SLEEP}\nStateDirectory=db\nDynamicUser=yes"), "Sticky=yes");
    start(one, "app", &format!("{SLEEP}\nStateDirectory=app\n[Unit]\nRequires=db.service"), "");
    for unit in ["db.service", "app.service"] {
        wait_until_prints(one, "cat /var/lib/muster-agent/known-data.json", unit);
    }
    one.ok(&[
        "muster unit stop app db && mv /var/lib/private/db /root/db && muster unit start --no-block app db",
    ]);
    for unit in ["app", "db"] {
        wait_until_prints(one, &format!("muster unit status {unit}"), "/var/lib/db has vanished");
    }
    one.ok(&["test ! -e /var/lib/private/db && mv /root/db /var/lib/private/db"]);
    wait_until_prints(one, "muster status", "Healthy\n");
    one.ok(&["muster unit destroy app && sed -i s/StateDirectory=db/StateDirectory=db2/ /root/db.service"]);
    one.ok(&[
        "echo UpdateHealthy=0 >>/root/db.service && muster unit start --replace --yes /root/db.service",
    ]);
    wait_until_prints(one, "muster unit data | grep '/var/lib/db '", "no longer names it");
    one.ok(&["muster unit forget db && systemctl is-active db"]);
    one.write(
        "/root/tick.service",
        "[Service]\nType=oneshot\nExecStart=/bin/true\n[X-Muster]\nSchedule=daily",
    );
    one.ok(&[
        "muster unit submit /root/tick.service && muster heartbeat expect tick 2>&1 | grep 'is no beat'",
    ]);
    one.ok(&["muster heartbeat rm tick && mkdir /root/typo"]);
    one.write("/root/typo/typo.service", "[Service]\nExecStart=/opt/absent\nRestart=always");
    assert_eq!(one.run(&["muster", "apply", "/root/typo"]).status.code(), Some(1));
    one.ok(&["muster", "unit", "destroy", "typo"]);
}

fn a_reverted_update(one: Machine<'_>) {
    start(one, "web@", SLEEP, "Replicas=1\nUpdateHealthy=2s\nUpdateDrain=0s");
    wait_until_prints(one, "muster heartbeat ls web", "alive");
    one.ok(&["sed", "-i", "s,sleep infinity,false,", "/root/web@.service"]);
    one.ok(&["muster", "unit", "update", "--no-block", "/root/web@.service"]);
    wait_until_prints(one, "muster status", "web@.service: update to revision 2 failed and was reverted");
    one.ok(&["muster", "unit", "rollback", "web@.service"]);
    wait_until_prints(one, "muster status", "Healthy\n");

    // A second apply has nothing to change, and still reports how the update of the first one ends.
    one.ok(&["mkdir /root/site"]);
    let options = "[X-Muster]\nHeartbeat=yes\nReplicas=1\nUpdateHealthy=2s\nUpdateDrain=3s";
    one.write("/root/site/site@.service", &format!("[Service]\nExecStart=/bin/sleep infinity\n{options}"));
    one.ok(&["muster apply /root/site && sed -i 's,sleep infinity,false,' /root/site/*"]);
    one.ok(&["muster apply --no-block /root/site"]);
    assert_eq!(one.run(&["muster", "apply", "/root/site"]).status.code(), Some(1));
    one.write(
        "/root/site/site@.service",
        &format!("[Service]\n{SLEEP}\n{options}\nReplicas=2\nUpdate=canary"),
    );
    for _ in 0..2 {
        one.ok(&["muster apply /root/site | grep 'muster unit resume'"]);
    }
    one.ok(&["muster unit destroy site@"]);
    wait_until_prints(one, "muster status", "Healthy\n");
}

fn a_rendered_file_that_stays_stale(one: Machine<'_>) {
    for command in ["true", "false"] {
        one.write(&format!("/root/{command}.j2"), "text");
        let service = format!("ExecStart=muster heartbeat render /root/{command}.j2 --exec {command}");
        let seconds = if command == "true" { 600 } else { 2 };
        start(
            one,
            &format!("render-{command}"),
            &format!("{service}\nWatchdogSec={seconds}\nLimitCORE=0"),
            "",
        );
    }
    wait_until_prints(one, "muster status", "render-false.service has failed");
    let time = |name: &str| format!("$(systemctl show --value -p {name}TimestampMonotonic render-true)");
    wait_until_prints(
        one,
        &format!("test {} -gt {} && echo fed", time("Watchdog"), time("ActiveEnter")),
        "fed",
    );
    one.ok(&["muster unit destroy render-true render-false"]);
}

fn a_timer_whose_data_has_vanished(one: Machine<'_>) {
    one.write("/root/sum.timer", "[Timer]\nOnCalendar=2199-01-01");
    let service = "[Service]\nType=oneshot\nExecStart=/bin/true\nExecStopPost=/bin/sleep 1\nStateDirectory=sum\n[X-Muster]\nSticky=yes";
    one.write("/root/sum.service", service);
    one.ok(&["muster unit start /root/sum.timer && muster unit start sum.service"]);
    wait_until_prints(one, "grep -o 'sum.service[^}]*loaded' /var/lib/muster-agent/units.json", "loaded");
    wait_until_prints(one, "readlink /run/muster/data/*/*", "/var/lib/sum");
    one.ok(&["mv /var/lib/sum /root/sum && ! systemctl start sum && test ! -e /var/lib/sum"]);
    wait_until_prints(one, "muster status", "/var/lib/sum has vanished");
    one.ok(&["mv /root/sum /var/lib/sum && systemctl start sum"]);
    wait_until_prints(one, "muster status", "Healthy\n");
    one.ok(&["muster unit destroy sum.timer sum.service"]);
}

fn runs_of_timers_without_an_end(one: Machine<'_>) {
    one.write("/root/stays.timer", "[Timer]\nOnCalendar=*:*:*\nAccuracySec=10ms");
    one.write("/root/stays.service", "[Service]\nType=oneshot\nExecStart=/bin/true\nRemainAfterExit=yes");
    one.write("/root/long.timer", "[Timer]\nOnCalendar=2199-01-01");
    one.write("/root/long.service", &format!("[Service]\nType=oneshot\n{SLEEP}"));
    one.ok(&["muster unit start /root/stays.timer /root/long.timer && systemctl start --no-block long"]);
    wait_until_prints(one, "muster status", "RemainAfterExit=yes keeps it active");
    wait_until_prints(one, "cat /var/lib/muster-agent/timer-runs.json", "long.service");
    // systemd forgets the run, as in a reboot.
    one.ok(&["systemctl stop muster-agent long.timer && systemctl stop long && systemctl reset-failed"]);
    one.ok(&["systemctl start long.timer muster-agent"]);
    wait_until_prints(one, "muster status", "long.service on m1 failed: the machine went down");
    one.ok(&["muster unit destroy stays.timer long.timer"]);
}

fn a_failed_backup(one: Machine<'_>) {
    one.write("/etc/muster/backup.env", "MUSTER_ENDPOINTS=http://127.0.0.1:1");
    one.ok(&["systemctl start muster-backup.timer && ! systemctl start muster-backup"]);
    wait_until_prints(one, "muster status", "the last backup on m1 failed");
    one.ok(&["systemctl stop muster-backup.timer && systemctl reset-failed"]);
    wait_until_prints(one, "muster status", "Healthy\n");
}
