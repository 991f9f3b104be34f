//! Units that must change machines: triggers with their services, and units that one machine refuses.

use crate::common::TIMEOUT;
use crate::common::lab::{Lab, Machine, wait_for};

const DAEMON: &str = "[Service]\nExecStart=/bin/sleep infinity";

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_triggered_and_refused_units_move_to_another_machine() {
    let lab = Lab::up(2);
    let (one, two) = (lab.machine(1), lab.machine(2));
    one.ok(&["muster", "machine", "cordon", "m2"]);
    step!(install_specifiers_are_expanded(one));
    step!(a_trigger_names_its_missing_service_and_starts_when_it_arrives(one));
    step!(a_replaced_file_loses_its_install_links(one));
    step!(a_service_starts_when_its_requirement_arrives(one));
    step!(a_timer_repeats_a_guarded_job(one));
    step!(start_a_service_with_a_preparing_job(one));
    step!(refused_units_move_once_another_machine_is_available(one, two));
    step!(a_drain_moves_a_finished_job_with_its_trigger(one, two));
    step!(moved_timers_and_preparing_jobs_run_again(two));
}

/// Starts a unit, checks the exit status and returns standard error.
#[track_caller]
fn start(machine: Machine<'_>, status: i32, unit: &str, text: &str) -> String {
    let path = format!("/root/{unit}");
    machine.write(&path, text);
    let output = machine.run(&["muster", "unit", "start", "--replace", &path]);
    assert_eq!(output.status.code(), Some(status), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into()
}

fn wait_until_active(machine: Machine<'_>, unit: &str) {
    wait_for(unit, TIMEOUT, || machine.succeeds(&["systemctl", "is-active", unit]));
}

fn install_specifiers_are_expanded(one: Machine<'_>) {
    let error = start(one, 1, "app.service", &format!("{DAEMON}\n[Install]\nAlias=systemd-%p.service"));
    assert!(error.contains("Alias=systemd-app.service"), "{error}");
    start(one, 0, "app.service", &format!("{DAEMON}\n[Install]\nAlias=%N-%H.service\nRequiredBy=%p.target"));
    one.ok(&["test", "-L", "/run/systemd/system/app-m1.service"]);
    one.ok(&["test", "-L", "/run/systemd/system/app.target.requires/app.service"]);
}

fn a_trigger_names_its_missing_service_and_starts_when_it_arrives(one: Machine<'_>) {
    let error = start(one, 1, "inbox.path", "[Path]\nPathExists=/root/mail\nUnit=job.service");
    assert!(error.contains("job.service, which") && error.contains("MachineOf=inbox.path"), "{error}");
    let job = "[Service]\nType=oneshot\nExecStart=/bin/sh -c 'touch /root/ran; rm -f /root/mail'";
    start(one, 0, "job.service", &format!("{job}\n[X-Fleet]\nMachineOf=inbox.path"));
    wait_until_active(one, "inbox.path");
    start(one, 0, "once.service", job);
}

fn refused_units_move_once_another_machine_is_available(one: Machine<'_>, two: Machine<'_>) {
    one.write("/etc/systemd/system/on-one.service", DAEMON);
    two.write("/etc/systemd/system/on-two.service", DAEMON);
    let error = start(one, 1, "alias.service", &format!("{DAEMON}\n[Install]\nAlias=on-one.service"));
    assert!(error.contains("refused by m1") && error.contains("Alias=on-one.service"), "{error}");
    let error = start(one, 1, "needy.service", &format!("[Unit]\nRequires=on-two.service\n{DAEMON}"));
    assert!(error.contains("refused by m1") && error.contains("on-two.service"), "{error}");
    one.ok(&["muster", "machine", "uncordon", "m2"]);
    wait_until_active(two, "alias.service");
    wait_until_active(two, "needy.service");
    let log = one.ok(&["journalctl", "-u", "muster-agent"]);
    assert!(!log.contains("heartbeat options; retrying unit=alias.service"), "{log}");
}

fn a_drain_moves_a_finished_job_with_its_trigger(one: Machine<'_>, two: Machine<'_>) {
    one.ok(&["muster", "machine", "drain", "m1"]);
    wait_until_active(two, "inbox.path");
    assert!(!two.succeeds(&["test", "-e", "/root/ran"]), "the move repeated a finished job");
    two.write("/root/mail", "new");
    wait_for("the job to be triggered", TIMEOUT, || two.succeeds(&["test", "-e", "/root/ran"]));
}

fn a_replaced_file_loses_its_install_links(one: Machine<'_>) {
    start(one, 0, "app.service", &format!("{DAEMON}\n[X-Muster]\nUpdateHealthy=0"));
    assert!(!one.succeeds(&["test", "-L", "/run/systemd/system/app.target.requires/app.service"]));
    start(one, 0, "next.service", &format!("{DAEMON}\n[Install]\nAlias=app-m1.service"));
}

fn a_service_starts_when_its_requirement_arrives(one: Machine<'_>) {
    start(one, 1, "web.service", &format!("[Unit]\nRequires=db.service\n{DAEMON}"));
    start(one, 0, "db.service", &format!("{DAEMON}\n[X-Fleet]\nMachineOf=web.service"));
    wait_until_active(one, "web.service");
}

fn wait_for_ticks(machine: Machine<'_>) {
    wait_for("two runs of the job", TIMEOUT, || machine.succeeds(&["grep", "-q", "xx", "/root/ticks"]));
}

fn a_timer_repeats_a_guarded_job(one: Machine<'_>) {
    start(one, 1, "tick.timer", "[Timer]\nOnUnitInactiveSec=3\nAccuracySec=100ms");
    let job = "[Service]\nType=oneshot\nExecStart=/bin/sh -c 'printf x >>/root/ticks'\nTimeoutStopSec=1";
    let options = "[X-Fleet]\nMachineOf=tick.timer\n[X-Muster]\nOnPartition=stop";
    start(one, 0, "tick.service", &format!("{job}\n{options}"));
    wait_for_ticks(one);
}

fn start_a_service_with_a_preparing_job(one: Machine<'_>) {
    start(one, 0, "prep.service", "[Service]\nType=oneshot\nExecStart=/bin/touch /root/prepared");
    let check = "ExecStartPre=/bin/test -e /root/prepared\nRestart=on-failure\nRestartSec=3";
    let order = "[Unit]\nAfter=prep.service\n[X-Fleet]\nMachineOf=prep.service";
    start(one, 0, "use.service", &format!("{DAEMON}\n{check}\n{order}"));
}

fn moved_timers_and_preparing_jobs_run_again(two: Machine<'_>) {
    wait_until_active(two, "use.service");
    wait_until_active(two, "web.service");
    wait_for_ticks(two);
}
