//! Tests the effects and output of `muster unit` and `muster machine` on real systemd.

use crate::common;

use common::TIMEOUT;
use common::lab::{Lab, Machine, wait_for};

/// Runs a command, asserts its exit status and returns its standard output and error.
#[track_caller]
fn expect_exit(machine: Machine<'_>, status: i32, args: &[&str]) -> String {
    let output = machine.run(args);
    let printed = [output.stdout, output.stderr].concat();
    let printed = String::from_utf8_lossy(&printed).into_owned();
    assert_eq!(output.status.code(), Some(status), "{args:?}: {printed}");
    printed
}

/// Writes a unit file, runs `muster unit start` and asserts the exit status.
#[track_caller]
fn start(machine: Machine<'_>, status: i32, name: &str, text: &str) -> String {
    let file = format!("/root/{name}");
    machine.write(&file, text);
    expect_exit(machine, status, &["muster", "unit", "start", &file])
}

fn main_pid(machine: Machine<'_>, unit: &str) -> String {
    machine.ok(&["systemctl", "show", "-P", "MainPID", unit])
}

fn state(machine: Machine<'_>, unit: &str) -> String {
    machine.ok(&["systemctl", "show", "-P", "ActiveState", unit])
}

#[test]
fn unit_commands_report_actual_outcomes() {
    let lab = Lab::up(1);
    let machine = lab.machine(1);
    step!(start_reports_outcome(machine));
    step!(status_shows_each_replica_its_own_log(machine));
    step!(failed_units_are_retried_up_to_limit(machine));
    step!(a_unit_that_is_still_starting_can_be_stopped(machine));
    step!(units_are_restarted_and_reloaded(machine));
    step!(units_are_loaded_and_unloaded(machine));
    step!(unit_files_are_replaced(machine));
    step!(units_start_during_daemon_reexec(machine));
    step!(drift_is_reported_but_not_reverted(machine));
    step!(invalid_unit_is_not_stored(machine));
    step!(unstartable_unit_can_be_destroyed(machine));
    step!(accepting_socket_installs_its_template(machine));
    step!(replicas_scale_up_and_down(machine));
    step!(oneshot_runs_once_across_agent_crash(machine));
}

fn replicas_scale_up_and_down(machine: Machine<'_>) {
    let active = || {
        let args = ["systemctl", "list-units", "--plain", "--no-legend", "--state=active", "rep@*"];
        machine.ok(&args).lines().count()
    };
    let output =
        start(machine, 0, "rep@.service", "[Service]\nExecStart=/bin/sleep infinity\n[X-Muster]\nReplicas=3");
    assert!(output.contains("rep@.service: 3 active") && active() == 3, "{output}");
    let output = expect_exit(machine, 2, &["muster", "unit", "scale", "rep@", "4", "--dry-run"]);
    assert!(output.contains("rep@4.service: to m1"), "{output}");
    expect_exit(machine, 0, &["muster", "unit", "scale", "rep@", "5"]);
    assert_eq!(active(), 5);
    let pid = main_pid(machine, "rep@1.service");
    expect_exit(machine, 0, &["muster", "unit", "scale", "rep@", "2"]);
    assert_eq!((active(), main_pid(machine, "rep@1.service")), (2, pid.clone()));
    for verb in ["stop", "submit", "load", "destroy"] {
        let output = expect_exit(machine, 1, &["muster", "unit", verb, "rep@1"]);
        assert!(output.contains("one of 2 replicas"), "{verb}: {output}");
    }
    assert!(expect_exit(machine, 0, &["muster", "unit", "status", "rep@"]).contains("Replicas: 2"));
    for verb in ["ls", "status"] {
        let output = expect_exit(machine, 0, &["muster", "unit", verb, "rep"]);
        assert!(output.contains("rep@2.service"), "{verb}: {output}");
    }
    for verb in ["logs", "cat", "history"] {
        expect_exit(machine, 0, &["muster", "unit", verb, "rep"]);
    }
    expect_exit(machine, 1, &["muster", "unit", "stop", "rep"]);
    machine.write("/root/rep.service", "[Service]\nExecStart=/bin/true");
    let listed =
        machine.ok(&["muster unit submit /root/rep.service && muster unit ls rep && muster unit rm rep"]);
    assert!(!listed.contains("rep@"), "{listed}");
    // A replica that is started by name stays one. Any other instance is an independent unit.
    expect_exit(machine, 0, &["muster", "unit", "start", "rep@1"]);
    assert_eq!(main_pid(machine, "rep@1.service"), pid);
    expect_exit(machine, 0, &["muster", "unit", "scale", "rep@", "0"]);
    assert_eq!(active(), 0);
    expect_exit(machine, 0, &["muster", "unit", "start", "rep@1"]);
    expect_exit(machine, 0, &["muster", "unit", "scale", "rep@", "2"]);
    assert_eq!(active(), 2);
    expect_exit(machine, 0, &["muster", "unit", "destroy", "rep@1"]);
    // A changed `Replicas=` overrides an earlier `unit scale`.
    let text = "[Service]\nExecStart=/bin/sleep infinity\n[X-Muster]\nReplicas=";
    let replaced = |text: &str| {
        machine.write("/root/rep@.service", text);
        expect_exit(machine, 0, &["muster", "unit", "start", "--replace", "/root/rep@.service"])
    };
    assert!(replaced(&format!("{text}4\nUpdateHealthy=0")).contains("updated to revision 2"));
    // An unreadable template record stops no replica and can be destroyed.
    expect_exit(machine, 0, &["muster", "kv", "set", "/muster/units/rep@.service", "nonsense"]);
    let listed = machine.ok(&["muster", "unit", "ls"]);
    assert!(listed.contains("its template cannot be read") && active() == 4, "{listed}");
    expect_exit(machine, 0, &["muster", "unit", "destroy", "rep@"]);
    assert!(start(machine, 0, "rep@.service", &format!("{text}2")).contains("2 active"));
    expect_exit(machine, 0, &["muster", "unit", "stop", "rep@"]);
    assert_eq!(active(), 0);
    expect_exit(machine, 0, &["muster", "unit", "destroy", "rep@"]);
    assert!(!machine.ok(&["muster", "unit", "ls", "-a"]).contains("rep@"));
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_more_units_start_and_stop_at_once_than_dbus_allows_calls() {
    let lab = Lab::up(1);
    let machine = lab.machine(1);
    machine.write("/root/many@.service", "[Service]\nExecStart=/bin/sleep infinity");
    expect_exit(machine, 0, &["muster", "unit", "start", "--wait", "2m", "/root/many@{1..200}.service"]);
    let args = ["systemctl", "list-units", "--plain", "--no-legend", "--state=active", "many@*"];
    assert_eq!(machine.ok(&args).lines().count(), 200);
    machine.ok(&["systemctl", "restart", "muster-agent"]);
    expect_exit(machine, 0, &["muster", "unit", "destroy", "--wait", "2m", "many@*"]);
    assert_eq!(machine.ok(&args), "");
}

fn drift_is_reported_but_not_reverted(machine: Machine<'_>) {
    start(machine, 0, "web.service", "[Service]\nExecStart=/bin/sleep infinity");
    assert!(expect_exit(machine, 0, &["muster", "unit", "drift"]).contains("no drift"));
    let pid = main_pid(machine, "web");
    let drifts = |word: &str| {
        let what = format!("drift: {word}");
        wait_for(&what, TIMEOUT, || {
            machine.ok(&["systemctl", "daemon-reload"]);
            let output = machine.run(&["muster", "unit", "drift", "web"]);
            output.status.code() == Some(2) && String::from_utf8_lossy(&output.stdout).contains(word)
        });
    };
    machine.ok(&["mkdir", "-p", "/etc/systemd/system/web.service.d"]);
    machine.write("/etc/systemd/system/web.service.d/mine.conf", "[Service]\nNice=5\n");
    drifts("drop-in /etc/systemd/system/web.service.d/mine.conf");
    assert!(machine.ok(&["muster", "unit", "ls", "web"]).contains("drift: drop-in"));
    machine.ok(&["rm", "-r", "/etc/systemd/system/web.service.d"]);
    machine.write("/run/muster/units/web.service", "[Service]\nExecStart=/bin/sleep infinity\nNice=5\n");
    drifts("/run/muster/units/web.service was edited");
    machine.ok(&["systemctl", "restart", "muster-agent"]);
    drifts("was edited");
    machine.ok(&["systemctl", "mask", "web"]);
    drifts("masked");
    assert_eq!(main_pid(machine, "web"), pid, "drift must not restart the unit");
    machine.ok(&["systemctl", "unmask", "web"]);
    machine.ok(&["muster", "unit", "destroy", "web"]);
}

fn invalid_unit_is_not_stored(machine: Machine<'_>) {
    let output = start(machine, 1, "bad.service", "[Service]\nType=simple");
    assert!(output.contains("refused by systemd: Service has no ExecStart="), "{output}");
    machine.write("/root/bad@.service", "[Service]\nType=dbus\nExecStart=/bin/true");
    let output = expect_exit(machine, 1, &["muster", "unit", "submit", "/root/bad@.service"]);
    assert!(output.contains("bad@.service is refused by systemd"), "{output}");
    expect_exit(machine, 1, &["muster", "unit", "status", "bad", "bad@"]);
    assert!(!machine.ok(&["muster", "unit", "ls", "-a"]).contains("bad"));
}

fn unstartable_unit_can_be_destroyed(machine: Machine<'_>) {
    for (install, reason) in [
        ("Alias=dbus.service", "the name belongs to a local unit"),
        ("RequiredBy=dbus.service", "must not depend on a cluster unit"),
    ] {
        let text = format!("[Service]\nExecStart=/bin/sleep infinity\n[Install]\n{install}");
        machine.write("/root/greedy.service", &text);
        let output = expect_exit(machine, 1, &["muster", "unit", "start", "/root/greedy.service"]);
        assert!(output.contains(reason), "{output}");
        expect_exit(machine, 0, &["muster", "unit", "destroy", "greedy"]);
        assert_eq!(machine.ok(&["find", "/run/systemd/system", "-name", "greedy*"]), "");
    }
    // Destroy also works after the unit's links were removed by hand.
    start(machine, 0, "loose.service", "[Service]\nExecStart=/bin/sleep infinity");
    machine.ok(&["systemctl", "disable", "--runtime", "loose"]);
    expect_exit(machine, 0, &["muster", "unit", "destroy", "loose"]);
    assert_eq!(machine.ok(&["find", "/run/systemd/system", "-name", "loose*"]), "");
    machine.ok(&["truncate", "--size=0", "/root/empty.service"]);
    let output = expect_exit(machine, 1, &["muster", "unit", "start", "/root/empty.service"]);
    assert!(output.contains("would treat the unit as masked"), "{output}");
    let output =
        start(machine, 1, "own.service", "[Unit]\nRefuseManualStop=yes\n[Service]\nExecStart=/bin/true");
    assert!(output.contains("line 2: RefuseManualStop=yes"), "{output}");
}

fn accepting_socket_installs_its_template(machine: Machine<'_>) {
    let socket = "[Socket]\nListenStream=127.0.0.1:7777\nAccept=yes";
    let output = start(machine, 1, "echo.socket", socket);
    assert!(output.contains("needs echo@.service"), "{output}");
    machine.write("/root/echo@.service", "[Service]\nExecStart=/bin/cat\nStandardInput=socket");
    start(machine, 0, "echo.socket", socket);
    let talk = "exec 3<>/dev/tcp/127.0.0.1/7777; echo hello >&3; read -r -t 20 word <&3; echo $word";
    assert_eq!(machine.ok(&["bash", "-c", talk]), "hello");
    machine.ok(&["muster", "unit", "destroy", "echo.socket", "echo@.service"]);
    wait_for("the template to go", TIMEOUT, || {
        !machine.succeeds(&["test", "-e", "/run/muster/units/echo@.service"])
    });
}

fn oneshot_runs_once_across_agent_crash(machine: Machine<'_>) {
    let work = "[Service]\nType=oneshot\nExecStart=/bin/sh -c 'echo begun >>/root/work; sleep 3; echo done >>/root/work'";
    machine.write("/root/work.service", work);
    machine.ok(&["muster", "unit", "start", "--no-block", "/root/work.service"]);
    wait_for("the work to begin", TIMEOUT, || machine.succeeds(&["test", "-e", "/root/work"]));
    machine.ok(&["systemctl", "kill", "-s", "KILL", "muster-agent"]);
    wait_for("the job to finish", TIMEOUT, || {
        machine.ok(&["muster", "unit", "ls", "work"]).contains("finished")
    });
    assert_eq!(machine.ok(&["cat", "/root/work"]), "begun\ndone");
    machine.ok(&["muster", "unit", "destroy", "work"]);
}

fn start_reports_outcome(machine: Machine<'_>) {
    let unmet = "[Unit]\nConditionPathExists=/nope\n[Service]\nExecStart=/bin/sleep infinity";
    let output = start(machine, 1, "unmet.service", unmet);
    assert!(output.contains("not started: ConditionPathExists=/nope is not met"), "{output}");
    let skipped = "[Service]\nExecCondition=/bin/false\nExecStart=/bin/sleep infinity";
    let output = start(machine, 1, "skipped.service", skipped);
    assert!(output.contains("not started: ExecCondition= is not met"), "{output}");
    let output = start(machine, 0, "once.service", "[Service]\nType=oneshot\nExecStart=/bin/true");
    assert!(output.contains("once.service: finished on m1"), "{output}");
    let output = start(machine, 1, "fails.service", "[Service]\nType=oneshot\nExecStart=/bin/false");
    assert!(output.contains("failed on m1") && output.contains("exit-code"), "{output}");
    start(machine, 0, "runs.service", "[Service]\nExecStart=/bin/sleep infinity");
    // Exit statuses follow systemctl(1).
    expect_exit(machine, 3, &["muster", "unit", "status", "fails"]);
    expect_exit(machine, 3, &["muster", "unit", "status", "runs", "once"]);
    expect_exit(machine, 0, &["muster", "unit", "status", "runs"]);
    expect_exit(machine, 1, &["muster", "unit", "status", "nobody"]);
    let listed = machine.ok(&["muster", "unit", "ls", "o*", "runs"]);
    assert!(
        listed.contains("finished") && listed.contains("runs.service") && !listed.contains("fails"),
        "{listed}"
    );
    expect_exit(machine, 1, &["muster", "unit", "ls", "nobody"]);
    // systemctl: "unit to trigger not loaded".
    let output = start(machine, 1, "alone.timer", "[Timer]\nOnActiveSec=1h");
    assert!(output.contains("alone.timer"), "{output}");
    // An unreadable record can be destroyed.
    machine.ok(&["muster", "kv", "set", "/muster/units/odd.service", "nonsense"]);
    machine.ok(&["muster", "unit", "destroy", "odd", "*.timer", "{unmet,skipped,once,fails,runs}"]);
    assert!(!machine.ok(&["muster", "unit", "ls", "-a"]).contains(".service"));
}

fn status_shows_each_replica_its_own_log(machine: Machine<'_>) {
    // The third replica logs more than is read for all of them together.
    let text =
        "[Service]\nExecStart=/bin/sh -c 'echo said-%i; test %i != 3 || seq 200; exec sleep infinity'\n";
    for count in [2, 3] {
        machine.write("/root/talk@.service", text);
        let names: Vec<String> = (1..=count).map(|number| format!("talk@{number}")).collect();
        machine.ok(&["muster", "unit", "start", &format!("/root/talk@{{1..{count}}}.service")]);
        let lines = |units: &[String]| {
            let command = ["muster", "unit", "status"].into_iter().chain(units.iter().map(String::as_str));
            let shown = machine.ok(&command.collect::<Vec<_>>());
            shown.lines().filter(|line| line.contains("]: ")).map(String::from).collect::<Vec<_>>()
        };
        let has_logged = |name: &String| {
            let last = if name == "talk@3" { ": 200".into() } else { name.replace("talk@", "said-") };
            lines(std::slice::from_ref(name)).iter().any(|line| line.ends_with(&last))
        };
        wait_for("the last line of each replica", TIMEOUT, || names.iter().all(has_logged));
        // systemd's own line about the start may come after the replica's output.
        let has_started = |name: &String| machine.ok(&["journalctl", "-u", name]).contains("Started");
        wait_for("systemd's line about each start", TIMEOUT, || names.iter().all(has_started));
        assert_eq!(lines(&names), names.chunks(1).flat_map(lines).collect::<Vec<_>>());
    }
    machine.ok(&["muster unit submit /root/talk@.service && muster unit status talk"]);
    machine.ok(&["muster", "unit", "destroy", "talk@*"]);
}

fn failed_units_are_retried_up_to_limit(machine: Machine<'_>) {
    // systemd itself would refuse the second start.
    let flaky = "[Unit]\nStartLimitIntervalSec=1h\nStartLimitBurst=1\n[Service]\nType=oneshot\nRemainAfterExit=yes\n\
        ExecStart=/bin/sh -c 'echo try >>/root/NAME; test $(wc -l </root/NAME) = 3'\n[X-Muster]\nOnFailure=restart\n";
    let output = start(machine, 0, "flaky.service", &flaky.replace("NAME", "flaky"));
    assert!(output.contains("will be retried") && output.contains("active (exited) on m1"), "{output}");
    let shown = machine.ok(&["muster", "unit", "status", "flaky"]);
    assert!(shown.contains("retry 2 of 5") && shown.contains("2 in a row, on m1"), "{shown}");
    let hopeless = flaky.replace("NAME", "hopeless") + "FailureLimit=1";
    assert!(start(machine, 1, "hopeless.service", &hopeless).contains("failed on m1"));
    assert_eq!(machine.ok(&["cat", "/root/hopeless"]), "try\ntry");
    // A new start request resets the failure limit.
    expect_exit(machine, 0, &["muster", "unit", "start", "hopeless"]);
    machine.ok(&["muster", "unit", "destroy", "flaky", "hopeless"]);
}

fn a_unit_that_is_still_starting_can_be_stopped(machine: Machine<'_>) {
    let slow = "[Service]\nTimeoutStartSec=0\nExecStartPre=/bin/sleep 600\nExecStart=/bin/sleep infinity";
    machine.write("/root/slow.service", slow);
    for verb in ["stop", "destroy"] {
        machine.ok(&["muster", "unit", "start", "--no-block", "/root/slow.service"]);
        wait_for("the unit to be starting", TIMEOUT, || state(machine, "slow") == "activating");
        expect_exit(machine, 0, &["muster", "unit", verb, "--wait", "2m", "slow"]);
        assert!(["inactive", "failed"].contains(&state(machine, "slow").as_str()));
    }
}

fn units_are_restarted_and_reloaded(machine: Machine<'_>) {
    let text = "[Service]\nExecStart=/bin/sleep infinity\nExecReload=/bin/sh -c 'echo again >>/root/reloads'";
    start(machine, 0, "web.service", text);
    let first = main_pid(machine, "web");
    machine.ok(&["muster", "unit", "reload", "web"]);
    assert_eq!(machine.ok(&["cat", "/root/reloads"]), "again");
    assert_eq!(main_pid(machine, "web"), first);
    machine.ok(&["muster", "unit", "restart", "web"]);
    let second = main_pid(machine, "web");
    assert_ne!(second, first);
    machine.ok(&["systemctl", "restart", "muster-agent"]);
    machine.ok(&["muster", "unit", "start", "web"]);
    assert_eq!(main_pid(machine, "web"), second, "it is restarted once");
    start(machine, 0, "plain.service", "[Service]\nExecStart=/bin/sleep infinity");
    assert!(
        expect_exit(machine, 1, &["muster", "unit", "reload", "plain"])
            .contains("the unit has no ExecReload=")
    );
    machine.ok(&["muster", "unit", "stop", "plain"]);
    expect_exit(machine, 1, &["muster", "unit", "reload", "plain"]);
    expect_exit(machine, 1, &["muster", "unit", "restart", "nobody"]);
    machine.ok(&["muster", "unit", "restart", "plain"]);
    assert_eq!(state(machine, "plain"), "active");
    machine.ok(&["muster", "unit", "rm", "plain", "web"]);
}

fn units_are_loaded_and_unloaded(machine: Machine<'_>) {
    machine.write("/root/web.service", "[Service]\nExecStart=/bin/sleep infinity");
    assert!(
        expect_exit(machine, 0, &["muster", "unit", "load", "/root/web.service"]).contains("loaded on m1")
    );
    assert_eq!(machine.ok(&["systemctl", "show", "-P", "LoadState,ActiveState", "web"]), "loaded\ninactive");
    machine.ok(&["muster", "unit", "start", "web"]);
    assert!(expect_exit(machine, 0, &["muster", "unit", "load", "web"]).contains("active (running)"));
    assert_eq!(machine.ok(&["muster", "unit", "unload", "web"]), "web.service: unloaded");
    assert_eq!(machine.ok(&["systemctl", "show", "-P", "LoadState", "web"]), "not-found");
    assert!(machine.ok(&["muster", "unit", "ls", "-a"]).contains("not started"));
    machine.ok(&["muster", "unit", "destroy", "web"]);
}

fn unit_files_are_replaced(machine: Machine<'_>) {
    let text =
        |seconds: u32| format!("[Service]\nExecStart=/bin/sleep {seconds}\n[X-Muster]\nUpdateHealthy=0");
    machine.write("/root/t@.service", &text(1001));
    machine.ok(&["muster", "unit", "submit", "/root/t@.service"]);
    machine.ok(&["muster", "unit", "start", "t@{1..2}"]);
    let runs = |number: u32| {
        machine.ok(&[
            "sh",
            "-c",
            &format!("cat /proc/{}/cmdline | tr '\\0' ' '", main_pid(machine, &format!("t@{number}"))),
        ])
    };
    assert!(runs(1).contains("1001"));
    machine.write("/root/t@.service", &text(2002));
    let output = expect_exit(machine, 0, &["muster", "unit", "submit", "--replace", "/root/t@.service"]);
    assert!(output.contains("muster unit start --replace t@1.service t@2.service"), "{output}");
    let printed = expect_exit(machine, 2, &["muster", "unit", "start", "--replace", "--dry-run", "t@1"]);
    assert!(printed.contains("t@1.service: unit file replaced, restarted on m1"), "{printed}");
    machine.ok(&["muster", "unit", "start", "--replace", "t@1"]);
    assert!(runs(1).contains("2002") && runs(2).contains("1001"));
    let edit = "EDITOR='sed -i s/1001/3003/' muster unit edit t@2";
    machine.ok(&["sh", "-c", edit]);
    assert!(runs(2).contains("3003"));
    machine.ok(&["muster", "unit", "destroy", "t@*"]);
    let work =
        |word: &str| format!("[Service]\nType=oneshot\nExecStart=/bin/sh -c 'echo {word} >>/root/replaced'");
    start(machine, 0, "work.service", &work("old"));
    machine.write("/root/work.service", &work("new"));
    machine.ok(&["muster", "unit", "start", "--replace", "/root/work.service"]);
    assert_eq!(machine.ok(&["cat", "/root/replaced"]), "old\nnew", "one command, one start");
    machine.ok(&["muster", "unit", "destroy", "work"]);
}

/// Every systemd upgrade runs `daemon-reexec`.
fn units_start_during_daemon_reexec(machine: Machine<'_>) {
    machine.write("/root/n@.service", "[Service]\nExecStart=/bin/sleep infinity");
    machine.ok(&["muster", "unit", "submit", "/root/n@.service"]);
    let mut starting = machine.spawn(&["muster", "unit", "start", "n@{1..40}"]);
    for _ in 0..3 {
        machine.ok(&["systemctl", "daemon-reexec"]);
    }
    let ended = starting.wait().expect("wait for the process");
    assert!(ended.success(), "{}", machine.ok(&["muster", "unit", "ls"]));
    let active = machine.ok(&["systemctl", "list-units", "--plain", "--no-legend", "--state=active", "n@*"]);
    assert_eq!(active.lines().count(), 40, "{active}");
    machine.ok(&["muster", "unit", "stop", "n@*"]);
    machine.ok(&["muster", "unit", "start", "n@?"]);
    machine.ok(&["muster", "unit", "destroy", "n@*"]);
    let socket = "[Socket]\nListenStream=/run/echo";
    machine.write("/root/echo.socket", socket);
    machine.write("/root/echo.service", "[Service]\nExecStart=/bin/sleep infinity");
    machine.write("/root/my.slice", "[Slice]\nTasksMax=100");
    machine.ok(&["muster", "unit", "start", "/root/echo.service", "/root/echo.socket", "/root/my.slice"]);
    machine.ok(&["muster", "unit", "destroy", "echo.service", "echo.socket", "my.slice"]);
}

#[test]
fn cordon_drain_rebalance_and_machine_selection_work() {
    let lab = Lab::up(2);
    let [one, two] = [1, 2].map(|number| lab.machine(number));
    wait_for("both machines", TIMEOUT, || one.sees("m2"));
    let sleep = "[Service]\nExecStart=/bin/sleep infinity\n";
    // A unit's environment includes members that joined later.
    one.ok(&["systemctl", "restart", "muster-agent"]);
    let is_written = || one.succeeds(&["grep", "-q", &two.address(), "/etc/muster/muster.toml"]);
    wait_for("the second member in the configuration", TIMEOUT, is_written);
    start(one, 0, "here.service", &format!("{sleep}[X-Fleet]\nMachineID=m1"));
    let printed = one.ok(&["systemctl", "show", "-P", "Environment", "here"]);
    assert!(printed.contains(&one.address()) && printed.contains(&two.address()), "{printed}");
    one.ok(&["muster", "unit", "destroy", "here"]);
    // A unit whose name conflicts on one machine is placed on another.
    one.write("/etc/systemd/system/taken.service", "[Service]\nExecStart=/bin/sleep 1000");
    one.ok(&["systemctl", "daemon-reload"]);
    start(one, 0, "more.service", &format!("{sleep}[X-Fleet]\nMachineID=m2"));
    let output = start(one, 0, "taken.service", sleep);
    assert!(output.contains("active (running) on m2"), "{output}");
    one.ok(&["muster", "unit", "destroy", "taken", "more"]);
    let done =
        start(one, 0, "all.service", "[Service]\nType=oneshot\nExecStart=/bin/true\n[X-Fleet]\nGlobal=true");
    assert!(done.contains("finished on"), "{done}");
    one.ok(&["muster", "unit", "destroy", "all"]);
    // Select a machine by host name.
    start(one, 0, "there.service", &format!("{sleep}[X-Fleet]\nMachineID=m2"));
    assert_eq!(state(two, "there"), "active");
    // The unit is first placed on m1, which has fewer units, and fails there.
    two.write("/root/good", "");
    let picky = "[Service]\nExecStartPre=/bin/test -e /root/good\nExecStart=/bin/sleep infinity\n[X-Muster]\nOnFailure=move";
    let output = start(one, 0, "picky.service", picky);
    assert!(output.contains("active (running) on m2"), "{output}");
    // The command may have missed the second between the failure and the move.
    let shown = one.ok(&["muster", "unit", "status", "picky"]);
    assert!(shown.contains("1 in a row, on m1"), "{shown}");
    one.ok(&["muster", "unit", "destroy", "picky"]);
    let output = start(one, 1, "nowhere.service", &format!("{sleep}[X-Fleet]\nMachineID=m7"));
    assert!(output.contains("machine \"m7\" not found"), "{output}");
    // Select a machine by label.
    one.ok(&["muster", "machine", "label", "m2", "role=db"]);
    start(one, 0, "db.service", &format!("{sleep}[X-Fleet]\nMachineMetadata=role=db"));
    assert_eq!(state(two, "db"), "active");

    one.write("/root/plan.service", sleep);
    let printed = expect_exit(one, 2, &["muster", "unit", "start", "--dry-run", "/root/plan.service"]);
    assert!(printed.contains("plan.service: to m1/"), "{printed}");
    expect_exit(one, 0, &["muster", "unit", "start", "--dry-run", "db"]);
    expect_exit(one, 1, &["muster", "unit", "status", "plan"]);

    one.ok(&["muster", "machine", "cordon", "m1"]);
    start(one, 0, "web.service", sleep);
    assert_eq!(state(two, "web"), "active");
    one.ok(&["muster", "machine", "uncordon", "m1"]);
    let printed = expect_exit(one, 1, &["muster", "machine", "drain", "m2", "--dry-run"]);
    assert!(printed.contains("web.service: to m1/") && printed.contains("db.service: pending"), "{printed}");
    assert!(
        expect_exit(one, 1, &["muster", "machine", "drain", "m2", "--if-plan", "00000000"])
            .contains("out of date")
    );
    assert_eq!(state(two, "web"), "active", "nothing was done");
    let number = printed.rsplit(' ').nth(5).expect("a number");
    assert_eq!(number.len(), 8, "{printed}");
    let output =
        expect_exit(one, 1, &["muster", "machine", "drain", "m2", "--wait", "30s", "--if-plan", number]);
    assert!(
        output.contains("web.service: active (running) on m1") && output.contains("still runs 2 units"),
        "{output}"
    );
    assert_eq!((state(one, "web"), state(two, "web")), ("active".into(), "inactive".into()));
    assert_eq!(state(two, "db"), "active", "it fits nowhere else");
    let listed = one.ok(&["muster", "unit", "ls", "db"]);
    assert!(
        listed.lines().count() == 2 && listed.contains("still running here, cannot be moved"),
        "{listed}"
    );
    let output = expect_exit(one, 1, &["muster", "unit", "restart", "db"]);
    assert!(
        output.contains("cannot be placed") && output.contains("it keeps running unchanged on m2"),
        "{output}"
    );
    assert!(one.ok(&["muster", "unit", "rebalance", "--wait", "2m"]).contains("0 unit(s) moved"));
    let output = one.ok(&["muster", "machine", "status", "m2"]);
    assert!(
        output.contains("existing units move away")
            && output.contains("role=db")
            && output.contains("db.service"),
        "{output}"
    );
    one.ok(&["muster", "unit", "destroy", "db", "there"]);
    assert!(one.ok(&["muster", "machine", "drain", "m2"]).contains("drained, 0 unit(s) moved"));
    // Units do not move back without a rebalance.
    for name in ["a", "b", "c"] {
        start(one, 0, &format!("{name}.service"), sleep);
    }
    one.ok(&["muster", "machine", "undrain", "m2"]);
    let printed = expect_exit(one, 2, &["muster", "unit", "rebalance", "--dry-run"]);
    assert!(
        printed.contains("a.service: to m2/") && printed.contains("rebalanced: m1 had 4 units, m2 had 0"),
        "{printed}"
    );
    let output = one.ok(&["muster", "unit", "rebalance"]);
    assert!(output.contains("2 unit(s) moved"), "{output}");
    wait_for("balanced units", TIMEOUT, || state(one, "a") == "inactive" && state(two, "a") == "active");
    expect_exit(one, 0, &["muster", "unit", "rebalance", "--dry-run"]);
    assert!(one.ok(&["muster", "unit", "rebalance"]).contains("0 unit(s) moved"));
    one.ok(&["muster", "unit", "destroy", "a", "b", "c"]);

    // A drain repeats neither a running nor a finished oneshot job.
    let work = "[Service]\nType=oneshot\nExecStart=/bin/sh -c 'echo begun >>/root/work; sleep 5'\n[X-Fleet]\nMachineMetadata=role=db";
    one.ok(&["muster", "machine", "label", "m1", "role=db"]);
    one.write("/root/work.service", work);
    one.ok(&["muster", "machine", "cordon", "m1"]);
    one.ok(&["muster", "unit", "start", "--no-block", "/root/work.service"]);
    wait_for("the work to begin", TIMEOUT, || two.succeeds(&["test", "-e", "/root/work"]));
    one.ok(&["muster", "machine", "uncordon", "m1"]);
    one.ok(&["muster", "machine", "drain", "--no-block", "m2"]);
    wait_for("the end of the work", TIMEOUT, || {
        one.ok(&["muster", "unit", "ls", "work"]).contains("finished")
    });
    assert!(!one.succeeds(&["test", "-e", "/root/work"]));
    assert_eq!(two.ok(&["cat", "/root/work"]), "begun");
    one.ok(&["muster", "machine", "undrain", "m2"]);

    // A unit on an unreachable machine is not reported as stopped.
    start(one, 0, "there.service", &format!("{sleep}[X-Fleet]\nMachineID=m2"));
    two.cut();
    wait_for("the machine to be unreachable", TIMEOUT, || !one.sees("m2"));
    assert!(one.ok(&["muster", "machine", "ls"]).contains("  unreachable"));
    assert!(one.ok(&["muster", "machine", "status", "m2"]).contains("unreachable"), "it keeps its name");
    let output = expect_exit(one, 1, &["muster", "unit", "destroy", "--wait", "8s", "there"]);
    assert!(output.contains("m2") || output.contains("unreachable"), "{output}");
    two.heal();
    wait_for("the unit to stop", TIMEOUT, || state(two, "there") == "inactive");

    for verb in ["cordon", "uncordon", "drain", "undrain", "status"] {
        assert!(expect_exit(one, 1, &["muster", "machine", verb, "m9"]).contains("machine \"m9\" not found"));
    }
}

#[test]
fn machine_restores_units_when_booting_without_store() {
    let lab = Lab::up(1);
    let machine = lab.machine(1);
    let enabled =
        "[Service]\nExecStart=/bin/sleep infinity\n[Install]\nWantedBy=multi-user.target\nAlias=nick.service";
    start(machine, 0, "web.service", enabled);
    assert_eq!(machine.ok(&["systemctl", "is-enabled", "web"]), "enabled-runtime");
    start(machine, 0, "halted.service", "[Service]\nExecStart=/bin/sleep infinity");
    machine.ok(&["muster", "unit", "stop", "halted"]);
    let own = "[Service]\nExecStart=/bin/sleep infinity\n[Install]\nAlias=ssh.service";
    machine.write("/root/own.service", own);
    let output = expect_exit(machine, 1, &["muster", "unit", "start", "/root/own.service"]);
    assert!(output.contains("Alias=ssh.service"), "{output}");
    let output = start(
        machine,
        1,
        "talks.service",
        "[Service]\nExecStart=/bin/sh -c 'echo no such luck; exit 7'\nType=oneshot",
    );
    assert!(output.contains("exit-code, status 7") && output.contains("no such luck"), "{output}");

    start(
        machine,
        0,
        "job.service",
        "[Service]\nType=oneshot\nExecStart=/bin/sh -c 'echo done >>/root/jobs'",
    );
    let finished =
        || machine.ok(&["muster", "kv", "get", "/muster/schedule/job.service"]).contains("finished");
    wait_for("the job to be noted as done", TIMEOUT, finished);
    start_timer_and_socket(machine);

    let before = machine.boot_id();
    machine.ok(&["systemctl", "disable", "muster-store"]);
    machine.run(&["systemctl", "reboot"]);
    machine.wait_until_booted(before.as_deref());
    wait_for("the unit", TIMEOUT, || state(machine, "web") == "active");
    assert_eq!(state(machine, "halted"), "inactive");
    step!(timer_and_socket_start_their_services(machine));
    assert_eq!(state(machine, "muster-store"), "inactive");
    let pid = main_pid(machine, "web");
    machine.ok(&["systemctl", "start", "muster-store"]);
    wait_for("the store", TIMEOUT, || machine.succeeds(&["muster", "unit", "start", "halted"]));
    assert_eq!(main_pid(machine, "web"), pid);
    assert_eq!(machine.ok(&["cat", "/root/jobs"]), "done", "it was done before the boot");
    assert!(machine.ok(&["muster", "unit", "ls", "job"]).contains("finished"));
    machine.ok(&["muster", "unit", "start", "job"]);
    assert_eq!(machine.ok(&["cat", "/root/jobs"]), "done\ndone");
}

/// Their services are only loaded. A boot deletes the unit files and `/run/ticked`.
fn start_timer_and_socket(machine: Machine<'_>) {
    machine.write("/root/tick.service", "[Service]\nType=oneshot\nExecStart=/bin/touch /run/ticked");
    start(machine, 0, "tick.timer", "[Timer]\nOnActiveSec=1\nAccuracySec=1");
    let service = "[Service]\nExecStart=/bin/sleep infinity\n[X-Fleet]\nMachineOf=called.socket";
    machine.write("/root/called.service", service);
    machine.ok(&["muster", "unit", "load", "--no-block", "/root/called.service"]);
    start(machine, 0, "called.socket", "[Socket]\nListenStream=127.0.0.1:7777");
    wait_for("the list of units to be saved", TIMEOUT, || {
        let saved = machine.ok(&["cat", "/var/lib/muster-agent/units.json"]);
        ["called.socket", "called.service"].iter().all(|unit| saved.contains(&format!("\"{unit}\":")))
    });
}

fn timer_and_socket_start_their_services(machine: Machine<'_>) {
    wait_for("the timer's run", TIMEOUT, || machine.succeeds(&["test", "-e", "/run/ticked"]));
    wait_for("the socket", TIMEOUT, || state(machine, "called.socket") == "active");
    assert_eq!(state(machine, "called.service"), "inactive");
    machine.ok(&["bash", "-c", "exec 3<>/dev/tcp/127.0.0.1/7777"]);
    wait_for("the socket's service", TIMEOUT, || state(machine, "called.service") == "active");
}
