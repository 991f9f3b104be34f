//! Timers and data under those habits of systemd and of a host that only a real machine has.

use crate::common::TIMEOUT;
use crate::common::lab::{Lab, Machine, wait_for};

const SLEEP: &str = "[Service]\nExecStart=/bin/sleep infinity";
const STICKY: &str = "[X-Muster]\nSticky=yes";

#[track_caller]
fn wait_until(machine: Machine<'_>, script: &str) {
    wait_for(script, TIMEOUT, || machine.succeeds(&[script]));
}

/// Runs a script that may fail.
#[track_caller]
fn assert_prints(machine: Machine<'_>, script: &str, expected: &str) {
    let output = machine.ok(&[&format!("({script}) 2>&1 || true")]);
    assert!(output.contains(expected), "{script}: {output}");
}

fn start(machine: Machine<'_>, unit: &str, text: &str) {
    machine.write(&format!("/root/{unit}"), text);
    machine.ok(&[&format!("muster unit start --replace /root/{unit}")]);
}

fn write_job(machine: Machine<'_>, name: &str) {
    machine.write(
        &format!("/root/{name}.service"),
        &format!("[Service]\nType=oneshot\nExecStart=/bin/touch /root/{name}.ran"),
    );
}

fn check_release(release: &str) {
    let lab = Lab::up_with_releases(2, release);
    let (one, two) = (lab.machine(1), lab.machine(2));
    one.ok(&["muster machine cordon m2"]);
    step!(reloads_do_not_postpone_an_interval_timer(one));
    step!(a_changed_or_restarted_timer_does_not_elapse(one));
    step!(data_on_a_mount_has_not_vanished(one));
    step!(hidden_data_of_an_earlier_agent_is_guarded(one));
    step!(commands_warn_only_with_a_reason(one));
    step!(a_move_copies_no_data_that_is_in_use(one, two));
    step!(a_copy_lands_on_a_disk_that_was_not_mounted(one, two));
    step!(a_dynamic_user_returns_to_a_half_deleted_copy(one, two));
    step!(a_crash_on_the_target_fails_the_command(one, two));
    step!(a_directory_that_the_stop_unmounts_is_not_copied(one, two));
    step!(the_backups_of_a_removed_machine_are_missed(one));
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_timers_and_data_on_systemd_252() {
    check_release("bookworm");
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_timers_and_data_on_systemd_257() {
    check_release("trixie");
}

fn reloads_do_not_postpone_an_interval_timer(one: Machine<'_>) {
    write_job(one, "often");
    start(one, "often.timer", "[Timer]\nOnUnitActiveSec=10\nAccuracySec=10ms");
    wait_until(one, "systemctl daemon-reload; sleep 1; test -e /root/often.ran");
    one.ok(&["muster unit destroy often.timer often.service"]);
}

fn a_changed_or_restarted_timer_does_not_elapse(one: Machine<'_>) {
    let time = |offset: &str| one.ok(&[&format!("date -d '{offset} seconds' +%T")]);
    write_job(one, "daily");
    for lines in ["Persistent=true", "[Install]\nWantedBy=timers.target"] {
        let file = |time: String| format!("[Timer]\nOnCalendar={time}\nAccuracySec=10ms\n{lines}");
        start(one, "daily.timer", &file(time("15")));
        wait_until(one, "rm /root/daily.ran");
        one.ok(&["muster unit restart daily.timer && sleep 3 && test ! -e /root/daily.ran"]);
        start(one, "daily.timer", &file(time("-1")));
        one.ok(&["sleep 2 && test ! -e /root/daily.ran"]);
    }
    one.ok(&["muster unit destroy daily.timer daily.service"]);
}

fn data_on_a_mount_has_not_vanished(one: Machine<'_>) {
    one.write(
        "/etc/systemd/system/var-lib-disk.mount",
        "[Mount]\nWhat=/srv\nWhere=/var/lib/disk\nOptions=bind",
    );
    one.ok(&["systemctl daemon-reload"]);
    start(one, "mounted.service", &format!("{SLEEP}\nStateDirectory=disk/db\n{STICKY}"));
    wait_until(one, "grep disk/db /var/lib/muster-agent/known-data.json");
    one.ok(&["muster unit stop mounted && systemctl stop var-lib-disk.mount && test ! -e /var/lib/disk/db"]);
    one.ok(&["muster unit start mounted && muster unit destroy mounted"]);
}

fn hidden_data_of_an_earlier_agent_is_guarded(one: Machine<'_>) {
    one.ok(&["install -d -m 700 -o nobody /var/lib/closed"]);
    start(one, "hidden.service", &format!("{SLEEP}\nStateDirectory=closed/%H\n{STICKY}"));
    wait_until(one, "grep closed/m1 /var/lib/muster-agent/known-data.json");
    one.ok(&["systemctl stop muster-agent && rm -r /run/muster/data"]);
    one.ok(&["sed -i '/muster.data/d' /run/systemd/system/hidden.service.d/*.conf"]);
    one.ok(&["systemctl daemon-reload && systemctl start muster-agent"]);
    wait_until(one, "systemctl show -P EnvironmentFiles hidden | grep closed");
    one.ok(&["rmdir /var/lib/closed/m1 && ! muster unit restart hidden && test ! -e /var/lib/closed/m1"]);
    wait_until(one, "muster status | grep hidden.service");
    one.ok(&["muster unit destroy hidden"]);
}

fn commands_warn_only_with_a_reason(one: Machine<'_>) {
    one.write(
        "/etc/systemd/system/local.service",
        &format!("{SLEEP}\n[Install]\nWantedBy=multi-user.target"),
    );
    assert_prints(
        one,
        "systemctl start local && muster unit adopt local -m m1",
        "systemctl enable local.service",
    );
    one.write("/root/echo@.service", &format!("{SLEEP}\nStateDirectory=echo\n{STICKY}"));
    one.write("/root/echo.socket", "[Socket]\nListenStream=7007\nAccept=yes");
    assert_prints(
        one,
        "cd /root && muster unit submit echo@.service && muster unit submit echo.socket",
        "neither copy /var/lib/echo",
    );
    start(one, "port.service", &format!("{SLEEP}\n[X-Muster]\nHeartbeat=yes\nUpdateHealthy=0\nPort=7008"));
    assert_prints(
        one,
        "sed -i /Port/d /root/port.service && muster unit start --replace /root/port.service",
        "no longer has Port=",
    );
    one.ok(&["mkdir /root/app"]);
    one.write("/root/app/db.service", &format!("{SLEEP}\nStateDirectory=db\n{STICKY}"));
    one.write(
        "/root/app/vacuum.service",
        &format!("{SLEEP}\nStateDirectory=db\n[X-Fleet]\nMachineOf=db.service"),
    );
    one.write("/root/app/vacuum.timer", "[Timer]\nOnCalendar=2199-01-01");
    one.ok(&["muster unit release local -m m1 && systemctl enable local"]);
    let output = one.ok(&["muster apply /root/app 2>&1 && muster unit adopt local -m m1 2>&1"]);
    assert!(!output.contains("warning"), "{output}");
    one.write("/root/never.service", &format!("{SLEEP}\nType=notify\nTimeoutStartSec=infinity"));
    one.ok(&["muster unit start --no-block /root/never.service"]);
    wait_until(
        one,
        "muster kv get /muster/machines/$(cat /etc/machine-id)/units/never.service | grep awaits_readiness",
    );
}

fn a_move_copies_no_data_that_is_in_use(one: Machine<'_>, two: Machine<'_>) {
    let stubborn = "StateDirectory=slow\nKillSignal=SIGCONT\nSendSIGKILL=no\nTimeoutStopSec=1";
    start(one, "slow.service", &format!("{SLEEP}\n{stubborn}\n{STICKY}"));
    one.ok(&["touch /var/lib/slow/rows && muster machine uncordon m2"]);
    two.ok(&["systemd-run --unit rival -p Type=exec -p StateDirectory=slow sleep infinity"]);
    let order = "muster unit move slow --to m2 --with-data";
    assert_prints(one, order, "rival.service (process");
    two.ok(&["systemctl stop rival && chown daemon /var/lib/slow"]);
    for sign in ["User=daemon", "WorkingDirectory=/var/lib/slow"] {
        two.ok(&[&format!("systemd-run --unit quiet -p Type=exec -p {sign} sleep infinity")]);
        assert_prints(one, order, "quiet.service may use /var/lib/slow");
        two.ok(&["systemctl stop quiet"]);
    }
    assert_prints(one, order, "has not moved");
    wait_until(one, "journalctl -u muster-agent | grep -F 'slow.service (process'");
    assert!(!two.succeeds(&["test -e /var/lib/slow/rows"]));
}

fn the_backups_of_a_removed_machine_are_missed(one: Machine<'_>) {
    let key = "/muster/balance/reports/$(muster kv ls /muster/machines | grep -v $(cat /etc/machine-id) | cut -d/ -f4)";
    let run = r#"{"service":"muster-backup.service","ended":"2030-01-01T00:00:00Z"}"#;
    one.ok(&[&format!(
        "muster kv set {key}/runs/muster-backup.timer '{run}' && muster machine remove --yes m2"
    )]);
    wait_until(one, "muster status | grep 'no machine takes daily backups'");
    one.ok(&["systemctl enable --now muster-backup.timer && systemctl start muster-backup"]);
    wait_until(one, "! muster status | grep 'daily backups'");
}

/// Starts a sticky service on m1, with a file in its state directory.
fn start_with_data(one: Machine<'_>, name: &str, service: &str) {
    one.ok(&["muster machine cordon m2"]);
    start(one, &format!("{name}.service"), &format!("{service}\nStateDirectory={name}\n{STICKY}"));
    one.ok(&[&format!("touch /var/lib/{name}/rows && muster machine uncordon m2")]);
}

fn a_copy_lands_on_a_disk_that_was_not_mounted(one: Machine<'_>, two: Machine<'_>) {
    start_with_data(one, "late", SLEEP);
    two.write(
        "/etc/systemd/system/var-lib-late.mount",
        "[Mount]\nWhat=/srv/late\nWhere=/var/lib/late\nOptions=bind",
    );
    two.ok(&["mkdir /srv/late && systemctl daemon-reload && muster unit move late --to m2 --with-data"]);
    two.ok(&["test -e /srv/late/rows && muster unit destroy late"]);
}

fn a_dynamic_user_returns_to_a_half_deleted_copy(one: Machine<'_>, two: Machine<'_>) {
    start_with_data(one, "dynamic", &format!("{SLEEP}\nDynamicUser=yes"));
    one.ok(&["muster unit move dynamic --to m2 --with-data && rm -r /var/lib/private/dynamic"]);
    one.ok(&["muster unit move dynamic --to m1 --with-data && test -e /var/lib/dynamic/rows"]);
    assert_prints(
        two,
        "rm /var/lib/dynamic && muster unit move dynamic --to m2 --with-data --dry-run",
        "m2 already has data",
    );
    one.ok(&["muster unit destroy dynamic"]);
}

fn a_crash_on_the_target_fails_the_command(one: Machine<'_>, two: Machine<'_>) {
    start_with_data(
        one,
        "picky",
        "[Service]\nExecStart=/bin/sh -c 'test %H = m1 && exec sleep infinity; sleep 1; exit 2'",
    );
    assert_prints(
        two,
        "muster unit move picky --to m2 --with-data",
        "--to m1 --without-data` returns to the old data",
    );
    one.ok(&["muster unit destroy picky"]);
}

fn a_directory_that_the_stop_unmounts_is_not_copied(one: Machine<'_>, two: Machine<'_>) {
    start_with_data(
        one,
        "own",
        &format!("{SLEEP}\nExecStartPre=mount --bind /srv %S/own\nExecStopPost=umount %S/own"),
    );
    assert_prints(two, "muster unit move own --to m2 --with-data", "has not moved");
    wait_until(one, "journalctl -u muster-agent | grep 'unmounted or replaced'");
    one.ok(&["muster unit destroy own"]);
}
