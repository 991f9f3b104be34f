//! Servers that Muster judges by their state, without adoption: other installers, roles, services that are not enabled, and failed units.

use crate::common::TIMEOUT;
use crate::common::lab::{Lab, Machine, wait_for};
use crate::patching::{REPOSITORY_URL, Repository, assert_prints, muster, sh, wait_until_printed};

const ROLL_OUT: &str = "patch start --soak 0s --wait";
pub const INSTALL: &str = "[Install]\nWantedBy=multi-user.target";

pub fn write_unit(machine: &Machine<'_>, name: &str, text: &str) {
    machine.write(&format!("/etc/systemd/system/{name}"), text);
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_patching_sees_what_muster_has_not_installed() {
    let lab = Lab::up_with_releases(3, "bookworm trixie bookworm");
    let repository = Repository::serve(&lab, &["app"]);
    for machine in lab.machines() {
        machine.write("/etc/muster/muster.toml.d/test.toml", "[rebootd]\nsettle = '0s'");
        sh(&machine, "systemctl restart muster-rebootd");
    }
    step!(an_update_by_hand_is_due_and_in_the_history(&lab, &repository));
    step!(a_service_that_is_not_enabled_is_not_lost(&lab, &repository));
    step!(a_source_that_is_gone_blocks_no_other(&lab, &repository));
    step!(triggers_do_not_bypass_the_waves(&lab));
}

fn triggers_do_not_bypass_the_waves(lab: &Lab) {
    let boots = || Vec::from_iter(lab.machines().map(|machine| machine.boot_id()));
    for machine in lab.machines() {
        let service = "[Service]\nWorkingDirectory=/run/works\nExecStart=sleep infinity";
        write_unit(&machine, "volatile.service", &format!("{service}\n{INSTALL}"));
        sh(&machine, "mkdir /run/works; touch /run/reboot-required; systemctl enable --now volatile");
    }
    let before = boots();
    assert_prints(lab, ROLL_OUT, 2, &["volatile.service has failed"]);
    lab.machine(1).write("/root/policy.toml", "strategy = 'lock'");
    sh(&lab.machine(1), "muster reboot policy set /root/policy.toml");
    lab.machines().for_each(|machine| {
        drop(sh(&machine, "systemctl disable volatile --no-reload; systemctl reset-failed"))
    });
    assert_prints(lab, "machine monitor --ignore volatile", 0, &[]);
    wait_until_printed(lab, "reboot status", "reboots this machine in its wave");
    assert_prints(lab, "patch cancel", 0, &[]);
    wait_until_printed(lab, "reboot status", "has stopped at a reboot for the updates of another installer");
    assert_eq!(boots().iter().zip(before).filter(|(now, before)| *now != before).count(), 1);
}

fn an_update_by_hand_is_due_and_in_the_history(lab: &Lab, repository: &Repository) {
    let two = lab.machine(2);
    write_unit(&two, "app.service", &format!("[Service]\nExecStart=/opt/sleep infinity\n{INSTALL}"));
    sh(&two, "cp /bin/sleep /opt; systemctl enable --now app");
    repository.publish(&["app", "2", "cp --remove-destination /bin/sleep /opt"]);
    lab.machines().for_each(|machine| {
        drop(sh(&machine, "rm /var/lib/apt/lists/*Release; apt-get update; apt-get -y upgrade"))
    });
    let awaits = |answer: &str| format!("\"app\",\"1\",\"2\",\"{answer}\",\"unknown\"");
    assert_prints(lab, "patch history -m m2 --package app -o csv", 0, &[&awaits("yes")]);
    assert_prints(lab, "patch plan", 2, &["m2: needs a reboot"]);
    let boots = Vec::from_iter(lab.machines().map(|machine| machine.boot_id()));
    assert_prints(lab, ROLL_OUT, 0, &["done: 1 patched"]);
    let rebooted = lab.machines().zip(boots).map(|(machine, boot)| machine.boot_id() != boot);
    assert_eq!(Vec::from_iter(rebooted), [false, true, false]);
    sh(&lab.machine(3), "systemctl stop muster-fleet.socket muster-agent");
    assert_prints(lab, "patch history --package app -o csv", 1, &[&awaits("no"), "m3: no answer"]);
    sh(&lab.machine(3), "systemctl start muster-agent");
    wait_until_printed(lab, "status", "Healthy");
}

fn a_service_that_is_not_enabled_is_not_lost(lab: &Lab, repository: &Repository) {
    const SLEEP: &str = "[Service]\nExecStart=/bin/sleep infinity";
    for machine in lab.machines() {
        write_unit(&machine, "queue.service", &format!("[Unit]\nWants=worker.service\n{SLEEP}\n{INSTALL}"));
        write_unit(&machine, "worker.service", SLEEP);
        write_unit(&machine, "lazy.service", SLEEP);
        write_unit(&machine, "worker.timer", "[Timer]\nOnCalendar=yearly\nUnit=lazy.service");
        write_unit(&machine, "helper.service", SLEEP);
        write_unit(&machine, "echo@.service", "[Service]\nExecStart=/bin/cat\nStandardInput=socket");
        write_unit(
            &machine,
            "echo.socket",
            "[Socket]\nListenStream=7778\nAccept=yes\n[Install]\nWantedBy=sockets.target",
        );
        write_unit(&machine, "app.target", "[Unit]");
        write_unit(&machine, "part.service", &format!("{SLEEP}\n[Install]\nWantedBy=app.target"));
        write_unit(&machine, "noise.service", &format!("[Service]\nExecStart=/bin/false\n{INSTALL}"));
        sh(
            &machine,
            "systemctl enable --now echo.socket part; systemctl enable noise; systemctl start app.target worker.timer",
        );
        sh(
            &machine,
            "systemd-run bash -c 'sleep infinity </dev/tcp/127.0.0.1/7778'; until systemctl | grep -q echo@; do sleep 0.1; done",
        );
        write_unit(
            &machine,
            "lazy.socket",
            "[Socket]\nListenStream=7777\n[Install]\nWantedBy=sockets.target",
        );
        sh(
            &machine,
            "systemctl enable --now lazy.socket; systemctl start queue lazy systemd-hostnamed; systemd-run sleep infinity",
        );
    }
    // A cluster unit leaves its dependency running. Its installation also makes systemd reload.
    let one = lab.machine(1);
    one.write(
        "/root/user.service",
        &format!("[Unit]\nRequires=helper.service\n{SLEEP}\n[X-Fleet]\nGlobal=true"),
    );
    sh(&one, "muster unit start /root/user.service");
    for machine in lab.machines() {
        let record = format!("kv get /muster/reboot/default/members/{}", sh(&machine, "cat /etc/machine-id"));
        wait_until_printed(lab, &record, r#""cluster_dependencies":["helper.service"]"#);
    }
    sh(&one, "muster unit destroy user");
    wait_until_printed(
        lab,
        "reboot plan",
        "reboot: part.service, queue.service, worker.service, worker.timer\n",
    );
    assert_prints(lab, "machine monitor --ignore part,*.timer,noise", 0, &["is on"]);
    let warning = "not back after a reboot: queue.service, worker.service\n";
    wait_until_printed(lab, "reboot plan", warning);
    assert!(sh(&lab.machine(1), "muster doctor").contains(warning.trim_end()));
    repository.publish(&["app", "3", "touch /run/reboot-required"]);
    assert_prints(lab, "patch plan", 2, &[warning]);
    let command = "systemctl enable queue.service && systemctl add-wants multi-user.target worker.service";
    for line in [ROLL_OUT, "reboot request --all"] {
        assert_prints(
            lab,
            line,
            1,
            &["on m1, m2, m3, a reboot would lose queue.service, worker.service", command, "--yes"],
        );
    }
    assert_prints(lab, "reboot request -m m2 --yes --wait", 0, &[]);
    assert_prints(lab, "status", 1, &["queue.service is down on m2"]);
    lab.machines().for_each(|machine| drop(sh(&machine, "systemctl enable --now queue")));
    wait_until_printed(lab, "status", "Healthy");
    wait_for("the reports", TIMEOUT, || !muster(lab, "reboot plan").1.contains("not enabled"));
    assert_prints(lab, ROLL_OUT, 0, &["is done"]);
}

fn a_source_that_is_gone_blocks_no_other(lab: &Lab, repository: &Repository) {
    const LIST: &str = "/etc/apt/sources.list.d/vendor.list";
    lab.machine(1).write(LIST, &format!("deb [trusted=yes] {REPOSITORY_URL}/gone ./"));
    repository.publish(&["app", "4"]);
    assert_prints(lab, ROLL_OUT, 0, &["done: 3 patched"]);
    assert_prints(lab, "status", 1, &[&format!("m1 gets no updates from {REPOSITORY_URL}/gone")]);
    assert_prints(lab, "patch plan", 1, &["unknown"]);
    sh(&lab.machine(1), &format!("rm {LIST}"));
    assert_prints(lab, "patch plan", 0, &[]);
    assert_prints(lab, "status", 0, &[]);
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_failed_host_units_are_problems() {
    let lab = Lab::up(1);
    let one = lab.machine(1);
    write_unit(
        &one,
        "dump.service",
        "[Service]\nType=oneshot\nExecStart=sh -c 'echo disk is gone; test -e /root/disk'",
    );
    write_unit(&one, "dump.timer", "[Timer]\nOnCalendar=yearly\n[Install]\nWantedBy=timers.target");
    write_unit(
        &one,
        "loop.service",
        "[Service]\nExecStart=sh -c 'sleep 1; exit 3'\nRestart=always\nStartLimitInterval=0",
    );
    sh(
        &one,
        "systemctl enable --now dump.timer; systemctl start dump || systemd-run --wait --unit noise false || true",
    );
    let dump = "dump.service has failed its last run on m1: exit status 1";
    wait_until_printed(&lab, "status", dump);
    assert!(sh(&one, "muster init 2>&1").contains(dump));
    assert_prints(&lab, "machine monitor --off", 0, &[]);
    assert_prints(&lab, "status", 0, &[]);
    assert_prints(&lab, "machine monitor", 0, &[dump, "noise.service has failed on m1"]);
    assert_prints(&lab, "machine monitor --ignore noi*", 0, &["is on", dump]);
    assert!(!muster(&lab, "status").1.contains("noise"));
    for subject in ["dump", "m1"] {
        assert_prints(&lab, &format!("why {subject}"), 0, &[dump, "disk is gone"]);
    }
    sh(&one, "systemctl start loop");
    wait_until_printed(&lab, "status", "loop.service is restarting on m1");

    // systemd forgets the failed run at a reboot.
    assert_prints(&lab, "machine monitor --ignore loop", 0, &[]);
    let boot = one.boot_id();
    one.kill();
    one.start();
    one.wait_until_booted(boot.as_deref());
    let info = format!("kv get /muster/machines/{}/info", sh(&one, "cat /etc/machine-id"));
    wait_until_printed(&lab, &info, &one.boot_id().expect("a boot id"));
    // The command waits for a reading of the new agent.
    assert_prints(&lab, "machine monitor --unignore loop", 0, &[dump]);
    sh(&one, "touch /root/disk; systemctl start dump");
    wait_until_printed(&lab, "status", "Healthy");
    assert_prints(&lab, "timeline --lines 1000", 0, &["dump.service no longer counts as failed on m1"]);
    step!(refused_starts_are_problems(&lab));
    step!(plans_name_all_that_a_reboot_would_lose(&lab));
    step!(an_adoption_sees_past_the_state_of_a_unit(&lab));
}

fn refused_starts_are_problems(lab: &Lab) {
    let one = lab.machine(1);
    let write = |name: &str, line: &str| {
        write_unit(
            &one,
            &format!("{name}.service"),
            &format!("[Unit]\n{line}\n[Service]\nExecStart=sleep infinity\n{INSTALL}"),
        );
    };
    write("asserting", "AssertPathExists=/root/usb");
    write("needing", "Requisite=loop.service\nAfter=loop.service");
    write("skipped", "ConditionPathExists=/root/usb");
    write("later", "");
    write_unit(
        &one,
        "copy.service",
        "[Unit]\nAssertPathExists=/root/usb\n[Service]\nType=oneshot\nExecStart=true",
    );
    write_unit(&one, "copy.timer", "[Timer]\nOnActiveSec=1\nAccuracySec=1ms");
    write_unit(&one, "broken.service", &format!("[Service]\nExecStrat=true\n{INSTALL}"));
    write_unit(&one, "broken.timer", "[Timer]\nOnCalendar=daily\n[Install]\nWantedBy=timers.target");
    write_unit(
        &one,
        "side.service",
        "[Service]\nExecStart=sleep infinity\n[Install]\nWantedBy=getty@.service",
    );
    sh(&one, "systemctl enable asserting needing skipped broken broken.timer side");
    let boot = one.boot_id();
    one.kill();
    one.start();
    one.wait_until_booted(boot.as_deref());
    sh(&one, "systemctl enable later; systemctl start side copy.timer");
    for problem in
        ["asserting.service has failed", "needing.service has failed", "copy.service has failed its last run"]
    {
        wait_until_printed(lab, "status", &format!("{problem} on m1: a dependency or an assertion"));
    }
    assert_prints(
        lab,
        "status",
        1,
        &["broken.service has failed on m1: its unit file is invalid", "broken.timer has failed"],
    );
    let status = muster(lab, "status").1;
    assert!(!status.contains("skipped") && !status.contains("later"), "{status}");
    sh(
        &one,
        "touch /root/usb; systemctl start asserting copy; systemctl disable needing broken broken.timer; systemctl stop side copy.timer",
    );
    wait_until_printed(lab, "status", "Healthy");
}

fn plans_name_all_that_a_reboot_would_lose(lab: &Lab) {
    let one = lab.machine(1);
    let sleep = "[Service]\nExecStart=sleep infinity";
    write_unit(&one, "typo.service", &format!("{sleep}\n[Install]\nWantedBy=multiuser.target"));
    write_unit(&one, "db.service", sleep);
    sh(&one, "mkdir /etc/systemd/system/dump.service.d");
    write_unit(&one, "dump.service.d/db.conf", "[Unit]\nRequires=db.service");
    sh(&one, "systemctl enable --now typo; systemctl start db");
    // logind does the same when a session ends.
    sh(
        &one,
        "systemd-run --scope --unit session-99 sh -c 'setsid tail -f /dev/null >/dev/null 2>&1 &'; busctl call \
         org.freedesktop.systemd1 /org/freedesktop/systemd1 org.freedesktop.systemd1.Manager AbandonScope s session-99.scope",
    );
    wait_until_printed(lab, "reboot plan", "reboot: db.service, typo.service, tail (left by a login)\n");
}

fn an_adoption_sees_past_the_state_of_a_unit(lab: &Lab) {
    let one = lab.machine(1);
    write_unit(&one, "idle.service", &format!("[Service]\nExecStart=sleep infinity\n{INSTALL}"));
    write_unit(&one, "idle.socket", "[Socket]\nListenStream=7779");
    write_unit(&one, "umbrella.service", "[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=true");
    sh(&one, "systemctl start idle.socket umbrella");
    assert!(sh(&one, "muster unit adopt umbrella -m m1 2>&1").contains("has no process on m1"));
    assert!(!sh(&one, "muster unit adopt idle -m m1 2>&1").contains("not healthy"));
    wait_until_printed(lab, "status", "Healthy");
    sh(&one, "systemctl enable --now idle; systemctl stop idle");
    wait_until_printed(lab, "status", "idle.service has failed on m1: inactive");
    sh(&one, "systemctl disable idle");
    wait_until_printed(lab, "status", "Healthy");
    sh(&one, "systemctl stop idle.socket");
    wait_until_printed(lab, "status", "idle.service has failed on m1: inactive");
}
