//! Units that follow keys and heartbeats, on real systemd. The simulation covers their logic under faults.

use crate::common::TIMEOUT;
use crate::common::lab::{Lab, Machine, wait_for};

const DAEMON: &str = "ExecStart=/bin/sleep infinity";
const AWKWARD_VALUE: &str = " \"a\" 'b' %H $HOME ${X} `id` \\n \\\n# é\r\n\tLAST=1\n";

#[test]
fn units_follow_keys_and_heartbeats_on_a_machine_without_a_store() {
    let lab = Lab::up(4);
    let (one, four) = (lab.machine(1), lab.machine(4));
    step!(keys_start_reload_restart_and_stop_a_unit(one, four));
    step!(the_timeline_names_keys_and_users(one));
    step!(a_granted_key_selects_the_copy_of_a_global_unit(one, four));
    step!(apply_runs_the_migration_first(one, four));
    step!(a_lost_heartbeat_starts_the_standby(one, four));
    step!(a_local_unit_binds_to_a_condition(one, four));
}

/// Runs a shell command, and returns whether it succeeded and all its output.
fn shell(machine: Machine<'_>, line: &str) -> (bool, String) {
    let output = machine.run(&["sh", "-c", &format!("({line}) 2>&1")]);
    (output.status.success(), String::from_utf8_lossy(&output.stdout).into())
}

#[track_caller]
fn prints(machine: Machine<'_>, line: &str, succeeds: bool, expected: &str) {
    let (has_succeeded, output) = shell(machine, line);
    println!("# {line}\n{output}");
    assert!(has_succeeded == succeeds && output.contains(expected), "{line}: {output}");
}

fn eventually_prints(machine: Machine<'_>, line: &str, expected: &str) {
    let mut last = String::new();
    wait_for(&format!("{line}: {expected}"), TIMEOUT, || {
        if std::mem::replace(&mut last, shell(machine, line).1) != last {
            println!("# {line}\n{last}");
        }
        last.contains(expected)
    });
}

fn expect_state(machine: Machine<'_>, unit: &str, state: &str) {
    eventually_prints(machine, &format!("systemctl show -p ActiveState {unit}"), &format!("={state}"));
}

fn write_unit(admin: Machine<'_>, host: Machine<'_>, name: &str, service: &str, options: &str) {
    let text = format!("[Service]\n{service}\n[X-Fleet]\nMachineID={}\n[X-Muster]\n{options}", host.name());
    admin.write(&format!("/root/{name}.service"), &text);
}

pub fn keys_start_reload_restart_and_stop_a_unit(admin: Machine<'_>, host: Machine<'_>) {
    let verb = if shell(admin, "grep 'api = 3' /etc/muster/muster.toml").0 { "put" } else { "set" };
    let set =
        |key: &str, value: &str| admin.ok(&["muster", "kv", verb, &format!("/muster/flags/{key}"), value]);
    let expect_log =
        |events: &str| eventually_prints(host, "echo \"[$(xargs </tmp/log)]\"", &format!("[{events}]"));
    let variable = || shell(host, "cat /tmp/variable").1;
    host.write("/usr/local/bin/app", "trap 'exit 143' TERM; printf %s \"$TEXT\" >/tmp/variable; echo start >>/tmp/log; sleep infinity & wait");
    let service = "User=daemon\nRestart=always\nExecStart=/bin/sh /usr/local/bin/app\nExecReload=/bin/sh -c 'echo reload >>/tmp/log'";
    let options = "RunWhile=key:/muster/flags/app=on\nKeyEnvironment=TEXT=/muster/flags/text\n\
                   ReloadOn=key:/muster/flags/routes\nRestartOn=key:/muster/flags/version";
    write_unit(admin, host, "app", service, options);
    prints(admin, "muster unit start /root/app.service", true, "key /muster/flags/app is missing");
    set("app", "on");
    eventually_prints(admin, "muster unit ls", "waiting: key /muster/flags/text for TEXT is missing");
    set("text", AWKWARD_VALUE);
    expect_log("start");
    assert_eq!(variable(), AWKWARD_VALUE);

    set("routes/a", "1");
    expect_log("start reload");
    set("routes/a", "1");
    set("version", "2");
    expect_log("start reload start");
    admin.ok(&["muster", "wait", "unit:app", "--timeout", "60"]);
    host.ok(&["systemctl", "stop", "muster-agent"]);
    set("routes/b", "1");
    set("routes/c", "1");
    host.ok(&["systemctl", "start", "muster-agent"]);
    expect_log("start reload start reload");

    // systemd's own restart gets the present value too.
    set("text", "second");
    eventually_prints(host, "cat /run/muster/environment/*", "second");
    host.ok(&["systemctl", "kill", "app"]);
    expect_log("start reload start reload start");
    assert_eq!(variable(), "second");

    // The unit exits with 143, which must not leave it failed.
    set("app", "hidden-value");
    expect_state(host, "app", "inactive");
}

fn the_timeline_names_keys_and_users(one: Machine<'_>) {
    eventually_prints(one, "muster unit ls", "is not \"on\"");
    prints(one, "muster why app", true, "key /muster/flags/app was set by root");
    prints(one, "muster why app", true, "app.service waits on m4: key /muster/flags/app is not \"on\"");
    prints(
        one,
        "muster timeline --unit app",
        true,
        "told to restart on m4: key /muster/flags/version has changed",
    );
    prints(one, "(muster timeline; muster unit status app) | grep hidden-value", false, "");
    eventually_prints(one, "muster status >/dev/null; echo status $?", "status 0");
}

fn a_granted_key_selects_the_copy_of_a_global_unit(one: Machine<'_>, four: Machine<'_>) {
    let grant = "muster role grant machine --read --path '/service/db/leader*'";
    one.write(
        "/root/backup.service",
        &format!(
            "[Service]\n{DAEMON}\n[X-Fleet]\nGlobal=true\n[X-Muster]\nRunWhile=key:/service/db/leader=%H"
        ),
    );
    prints(one, "muster unit submit /root/backup.service", true, grant);
    prints(
        one,
        "muster kv set /service/db/leader m4 && muster unit start backup",
        false,
        "machines may not read",
    );
    prints(one, &format!("{grant} && muster role setup"), true, "up to date");
    expect_state(four, "backup", "active");
    expect_state(one, "backup", "inactive");
    one.ok(&["muster", "kv", "set", "/service/db/leader", "m1"]);
    expect_state(four, "backup", "inactive");
    eventually_prints(one, "muster why backup", "may start on m1: key /service/db/leader is \"m1\"");
    prints(
        one,
        &format!("{} && muster kv rm /service/db/leader", grant.replace("grant", "revoke")),
        true,
        "",
    );
    eventually_prints(one, "muster unit ls", "not following its keys: machines may not read");
    expect_state(one, "backup", "active");
}

fn apply_runs_the_migration_first(one: Machine<'_>, four: Machine<'_>) {
    one.ok(&["mkdir", "/root/site"]);
    for (version, status) in [(1, 0), (2, 0), (3, 1)] {
        let migration = format!(
            "Type=oneshot\nExecStart=/bin/sh -c 'sleep 1; echo m{version} >>/run/order; exit {status}'"
        );
        write_unit(one, four, "site/migrate", &migration, "");
        let front = format!("ExecStartPre=/bin/sh -c 'echo f{version} >>/run/order'\n{DAEMON}");
        write_unit(one, four, "site/front", &front, "WaitFor=unit:migrate.service\nUpdateHealthy=0");
        prints(one, "muster apply /root/site", status == 0, "waits for unit:migrate.service");
    }
    prints(
        one,
        "muster unit start --replace /root/site/front.service",
        false,
        "waiting for a condition: unit migrate.service has failed",
    );
    prints(one, "muster why front", true, "waiting for a condition: unit migrate.service has failed");
    prints(four, "systemctl is-active front && xargs </run/order", true, "m1 f1 m2 f2 m3\n");
}

pub fn a_lost_heartbeat_starts_the_standby(admin: Machine<'_>, host: Machine<'_>) {
    write_unit(admin, admin, "db", DAEMON, "Heartbeat=postgres\nTag=primary");
    write_unit(admin, host, "standby", DAEMON, "RunWhile=!heartbeat:primary.postgres\nRunWhileGrace=0");
    admin.ok(&["muster", "unit", "start", "/root/db.service"]);
    host.ok(&["muster", "wait", "heartbeat:postgres", "--timeout", "60"]);
    prints(admin, "muster unit start /root/standby.service", true, "heartbeat primary.postgres is alive");
    admin.ok(&["systemctl", "kill", "--signal=KILL", "db"]);
    expect_state(host, "standby", "active");
    admin.ok(&["muster", "unit", "start", "db"]);
    expect_state(host, "standby", "inactive");
}

fn a_local_unit_binds_to_a_condition(one: Machine<'_>, four: Machine<'_>) {
    four.write(
        "/etc/systemd/system/gate.service",
        "[Service]\nType=notify\nExecStart=muster wait --hold key:/muster/flags/local",
    );
    four.write(
        "/etc/systemd/system/local.service",
        &format!("[Unit]\nBindsTo=gate.service\nAfter=gate.service\n[Service]\n{DAEMON}"),
    );
    four.ok(&["systemctl", "start", "--no-block", "local"]);
    eventually_prints(four, "systemctl show -P StatusText gate", "is missing");
    one.ok(&["muster", "kv", "set", "/muster/flags/local", "on"]);
    expect_state(four, "local", "active");
    one.ok(&["muster", "kv", "rm", "/muster/flags/local"]);
    expect_state(four, "local", "inactive");
}
