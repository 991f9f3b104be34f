//! Patches real machines with apt, from a repository of dummy packages inside the lab.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

use tempfile::TempDir;

use crate::common::http;
use crate::common::lab::{Lab, Machine, binary, expect_success, wait_for};
use crate::discovery::HostProcess;
use crate::updates::SERVER;

const TIMEOUT: Duration = Duration::from_secs(300);
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
pub const REPOSITORY_URL: &str = "http://10.77.0.1:8000";
/// Ends an installation only once the test has created `/root/go`.
const WAIT_FOR_TEST: &str =
    "touch /root/waiting; until [ -e /root/go ]; do sleep 0.3; done; rm /root/go /root/waiting";

const HAPROXY_TEMPLATE: &str = "\
listen web
    bind 127.0.0.1:8080
    mode http
    timeout connect 2s
    timeout client 30s
    timeout server 30s
{% for it in services.web %}
    server web{{ loop.index }} {{ it.address }}:{{ it.port }}
{% endfor %}
";

pub struct Repository {
    directory: TempDir,
    _server: HostProcess,
}

impl Repository {
    /// Makes this the only repository of all machines, and installs version 1 of `packages`.
    pub fn serve(lab: &Lab, packages: &[&str]) -> Self {
        lab.enter_network();
        let directory = TempDir::new().expect("create a directory");
        let path = directory.path().display().to_string();
        let server = HostProcess::start(
            lab,
            &["python3", "-m", "http.server", "-b", "10.77.0.1", "-d", &path, "8000"],
        );
        let repository = Self { directory, _server: server };
        packages.iter().for_each(|name| repository.publish(&[name, "1"]));
        wait_for("the repository", TIMEOUT, || lab.machine(1).succeeds(&["curl", "-sf", REPOSITORY_URL]));
        for machine in lab.machines() {
            machine.write("/etc/apt/sources.list", &format!("deb [trusted=yes] {REPOSITORY_URL} ./"));
            sh(
                &machine,
                &format!(
                    "rm -f /etc/apt/sources.list.d/*; apt-get update; apt-get -y install {}",
                    packages.join(" ")
                ),
            );
        }
        repository
    }

    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    pub fn publish(&self, args: &[&str]) {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/contrib/dummy-package");
        expect_success(Command::new(script).arg(self.directory.path()).args(args));
    }
}

#[track_caller]
pub fn sh(machine: &Machine<'_>, script: &str) -> String {
    machine.ok(&["sh", "-ec", script])
}

/// Runs `muster` outside the machines, which may reboot. Returns the exit status and all output.
pub fn muster(lab: &Lab, line: &str) -> (i32, String) {
    let output = lab.exec(&["timeout", "600", binary()]).args(line.split(' ')).output().expect("run muster");
    (
        output.status.code().unwrap_or(-1),
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into(),
    )
}

#[track_caller]
pub fn assert_prints(lab: &Lab, line: &str, status: i32, parts: &[&str]) {
    let (actual, text) = muster(lab, line);
    println!("$ muster {line}\n{text}");
    assert!(
        actual == status && parts.iter().all(|part| text.contains(part)),
        "{line}: status {actual}, expected {parts:?}"
    );
}

#[track_caller]
pub fn wait_until_printed(lab: &Lab, line: &str, part: &str) {
    wait_for(&format!("{line} to print {part}"), TIMEOUT, || muster(lab, line).1.contains(part));
}

pub fn versions(lab: &Lab) -> Vec<String> {
    lab.machines().map(|machine| sh(&machine, "dpkg-query -Wf '${Version}' app")).collect()
}

#[test]
fn one_command_patches_and_reboots_three_machines_without_a_failed_request() {
    let lab = Lab::up_timed(3);
    let repository = Repository::serve(&lab, &["app", "held", "auto", "rival"]);
    for machine in lab.machines() {
        machine.write("/usr/local/bin/web", SERVER);
        sh(
            &machine,
            "chmod +x /usr/local/bin/web; apt-mark hold held; apt-mark auto auto; echo mine >/etc/app.conf",
        );
    }
    let unit = "[Service]\nExecStart=/usr/local/bin/web 808%i ok\n\
                [X-Muster]\nReplicas=3\nHeartbeat=yes\nPort=808%i\nHealthCheck=tcp:808%i";
    lab.machine(1).write("/root/web@.service", unit);
    sh(
        &lab.machine(1),
        "muster unit start /root/web@.service; echo 'strategy = \"lock\"' | muster reboot policy set -",
    );
    wait_for("all heartbeats", TIMEOUT, || muster(&lab, "heartbeat ls").1.matches("web@").count() == 3);
    let path = |name: &str| repository.directory.path().join(name).display().to_string();
    let (template, reload) = (path("haproxy.cfg.j2"), format!("kill -USR2 $(cat {})", path("pid")));
    fs::write(&template, HAPROXY_TEMPLATE).expect("write the template");
    assert_prints(&lab, &format!("heartbeat render {template} --once"), 0, &[]);
    let _proxy =
        HostProcess::start(&lab, &["haproxy", "-W", "-db", "-f", &path("haproxy.cfg"), "-p", &path("pid")]);
    let get = || http::request("http://127.0.0.1:8080", "GET", "/", None).map(|it| it.status).ok();
    wait_for("HAProxy", TIMEOUT, || get() == Some(200));
    let _render = HostProcess::start(&lab, &[binary(), "heartbeat", "render", &template, "--exec", &reload]);

    // The installation fails unless the machine is drained.
    repository.publish(&["app", "2", "test -z \"$(pgrep -x web)\"; touch /run/reboot-required"]);
    repository.publish(&["held", "2"]);
    repository.publish(&["auto", "2"]);
    repository.publish(&["rival", "2", "", "Conflicts: held"]);
    let mut answers = Vec::new();
    thread::scope(|scope| {
        let rollout =
            scope.spawn(|| assert_prints(&lab, "patch start --soak 5s --wait", 2, &["done: 3 patched"]));
        scope.spawn(|| {
            wait_until_printed(&lab, "patch status", "rebooted");
            repository.publish(&["app", "3"]);
        });
        while !rollout.is_finished() {
            answers.push(get());
            thread::sleep(REQUEST_INTERVAL);
        }
    });
    println!(
        "{} of {} requests succeeded",
        answers.iter().filter(|it| **it == Some(200)).count(),
        answers.len()
    );
    // A reload of HAProxy itself may reset a connection. A failure behind it gives 502 or 503.
    assert!(answers.iter().flatten().all(|status| *status == 200));
    for machine in lab.machines() {
        let state = sh(
            &machine,
            "dpkg-query -Wf '${Version} ' app auto held rival; cat /etc/app.conf; apt-mark showauto auto app",
        );
        assert_eq!(state, "2 2 1 1 mine\nauto");
    }
    assert_prints(&lab, "patch status", 0, &["held: held", "the package manager keeps back rival"]);
    assert_prints(&lab, "reboot watch", 0, &["no reboots are pending"]);
    let timeline = muster(&lab, "timeline --lines 1000").1;
    assert!(
        timeline.matches("began to reboot").count() == 3 && timeline.contains("patch rollout 1 is done"),
        "{timeline}"
    );
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_failures_stop_a_rollout_at_the_canary() {
    let lab = Lab::up_with_releases(2, "trixie");
    let repository = Repository::serve(&lab, &["app"]);
    for machine in lab.machines() {
        let settings = "[rebootd]\nkeep_quorum = false\nsettle = '0s'\nnotify_command = ['/bin/sh', '-c', 'echo $MUSTER_REASON >>/root/alerts']";
        machine.write("/etc/muster/muster.toml.d/test.toml", settings);
        sh(&machine, "systemctl restart muster-rebootd");
    }
    assert_prints(&lab, "machine label m2 role=staging", 0, &[]);
    step!(a_broken_repository_or_full_disk_fails_the_freeze(&lab, &repository));
    step!(a_bad_package_reaches_only_the_canary(&lab, &repository));
    step!(dpkg_outlives_a_cancellation_and_restarts(&lab, &repository));
    step!(a_power_failure_names_the_repair(&lab, &repository));
    step!(a_stopped_instance_stops_the_rollout(&lab, &repository));
    step!(a_file_source_is_installed(&lab));
    step!(settings_show_their_sources(&lab));
}

fn a_broken_repository_or_full_disk_fails_the_freeze(lab: &Lab, repository: &Repository) {
    let two = lab.machine(2);
    assert_prints(lab, "patch plan", 0, &["up to date"]);
    sh(
        &two,
        "sed -i s/8000/8001/ /etc/apt/sources.list; echo 'Acquire::Retries 0;' >/etc/apt/apt.conf.d/99test",
    );
    assert_prints(lab, "patch plan", 1, &["m2: the freeze failed", "Failed to fetch"]);
    repository.publish(&["app", "2"]);
    sh(
        &two,
        "sed -i s/8001/8000/ /etc/apt/sources.list; mount -t tmpfs -o size=16k none /var/cache/muster-patch",
    );
    assert_prints(lab, "patch plan", 1, &["m2: the freeze failed", "space"]);
    sh(&two, "umount /var/cache/muster-patch");
    repository.publish(&["app", "2", "", "Installed-Size: 999999999999"]);
    assert_prints(lab, "patch plan", 1, &["not enough space in /usr"]);
}

fn a_bad_package_reaches_only_the_canary(lab: &Lab, repository: &Repository) {
    repository.publish(&["app", "2", "systemd-run --unit app sleep infinity"]);
    assert_prints(lab, "patch plan --canary role=staging --soak 10min", 2, &["debian 13", "--if-plan 5"]);
    sh(&lab.machine(2), "apt-mark hold app");
    assert_prints(lab, "patch start --if-plan 5 --wait", 2, &["this canary cannot test it"]);
    sh(&lab.machine(2), "apt-mark unhold app");
    assert_prints(lab, "patch resume", 0, &[]);
    wait_until_printed(lab, "patch status", "is soaking");
    sh(&lab.machine(2), "systemctl kill --signal KILL app");
    assert_prints(lab, "patch watch", 2, &["m2: app.service has failed", ": app 2"]);
    assert_prints(lab, "status", 1, &["patch rollout 5 has stopped"]);
    wait_for("the alert", TIMEOUT, || {
        lab.machine(2).succeeds(&["grep", "-q", "app.service", "/root/alerts"])
    });
    assert_prints(lab, "patch start", 1, &["one rollout at a time"]);
    assert_prints(lab, "patch cancel", 0, &["rollout 5 was cancelled after a stop (m2: app.service"]);
    assert_eq!(versions(lab), ["1", "2"]);
    sh(&lab.machine(2), "systemctl reset-failed");
}

fn start_and_wait_for_dpkg(lab: &Lab) {
    assert_prints(lab, "patch start --canary role=staging --soak 0s", 0, &[]);
    wait_for("dpkg", TIMEOUT, || lab.machine(2).succeeds(&["test", "-e", "/root/waiting"]));
}

fn dpkg_outlives_a_cancellation_and_restarts(lab: &Lab, repository: &Repository) {
    // These are the restarts that upgrades of systemd and Muster cause.
    let restarts = "systemctl daemon-reexec; systemctl restart systemd-journald muster-rebootd muster-agent";
    repository.publish(&["app", "3", &format!("{restarts}; {WAIT_FOR_TEST}")]);
    start_and_wait_for_dpkg(lab);
    assert_prints(lab, "reboot cancel --all", 1, &["muster patch pause"]);
    assert_prints(lab, "patch cancel", 0, &[]);
    assert_prints(lab, "reboot status", 0, &["installing"]);
    sh(&lab.machine(2), "touch /root/go");
    wait_until_printed(lab, "reboot status", "Available: 1");
    assert_eq!(
        (versions(lab).concat(), sh(&lab.machine(2), "dpkg --audit app")),
        ("13".into(), String::new())
    );
}

fn a_power_failure_names_the_repair(lab: &Lab, repository: &Repository) {
    let two = lab.machine(2);
    repository.publish(&["app", "4", WAIT_FOR_TEST]);
    start_and_wait_for_dpkg(lab);
    two.kill();
    two.start();
    wait_until_printed(lab, "patch status", "went down during the installation");
    assert_prints(lab, "patch watch", 2, &["dpkg --configure -a"]);
    lab.machines().for_each(|machine| drop(sh(&machine, "touch /root/go; dpkg --configure -a")));
    assert_prints(lab, "patch resume", 0, &[]);
    assert_prints(lab, "patch watch", 0, &["done: 2 patched"]);
    assert_eq!(versions(lab), ["4", "4"]);
}

/// The units are arranged like those of Debian's PostgreSQL.
fn a_stopped_instance_stops_the_rollout(lab: &Lab, repository: &Repository) {
    let two = lab.machine(2);
    let umbrella =
        "[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=true\n[Install]\nWantedBy=multi-user.target";
    two.write("/etc/systemd/system/pg.service", umbrella);
    two.write(
        "/etc/systemd/system/pg@.service",
        "[Unit]\nPartOf=pg.service\n[Service]\nExecStart=sleep infinity",
    );
    sh(&two, "systemctl --runtime add-wants pg.service pg@main.service; systemctl enable --now pg");
    repository.publish(&["app", "4.1", "systemctl stop pg"]);
    let stop = "m2: pg@main.service ran before the installation";
    assert_prints(lab, "patch start --canary role=staging --soak 1min --wait", 2, &[stop]);
    assert_prints(lab, "patch cancel", 0, &[]);
    sh(&two, "systemctl start pg");
}

fn a_file_source_is_installed(lab: &Lab) {
    for machine in lab.machines() {
        machine.write("/root/publish", include_str!("../../contrib/dummy-package"));
        machine.write("/etc/apt/sources.list", "deb [trusted=yes] file:/srv/packages ./");
        sh(&machine, "bash /root/publish /srv/packages app 5");
    }
    assert_prints(lab, "patch start --soak 0s --wait", 0, &["done: 2 patched"]);
    assert_eq!(versions(lab), ["5", "5"]);
}

fn settings_show_their_sources(lab: &Lab) {
    let two = lab.machine(2);
    for path in
        ["/etc/muster/muster.toml.d/a.conf", "/etc/muster/pre-reboot.d/hook", "/boot/vmlinuz-99.1.0-1-amd64"]
    {
        two.write(path, "");
    }
    two.write("/etc/muster/muster.toml.d/secret.toml", "[rebootd]\nlisten_secret = 'hunter2'");
    two.write("/root/policy.toml", "settle = '9s'\nblackout_dates = ['*-*-*']");
    sh(
        &two,
        "muster reboot policy set /root/policy.toml; muster reboot policy show | muster reboot policy set -",
    );
    for part in
        ["with local settings: settle", "pre-reboot.d/hook, which is not executable", "newer kernel 99.1.0"]
    {
        wait_until_printed(lab, "reboot status", part);
    }
    let parts = ["reboot policy", "test.toml", "default", "a.conf is ignored", "\"…\""];
    assert_prints(lab, "config show rebootd --machine m2", 0, &parts);
    assert_prints(lab, "reboot request --all", 0, &[]);
    wait_until_printed(lab, "reboot status", "blackout date");
    assert_prints(lab, "reboot cancel --all", 0, &["for m1", "for m2"]);

    sh(
        &two,
        "rm /boot/vmlinuz-*; printf '#!/bin/sh\\ncat /root/bootc; touch /root/asked' >/usr/bin/bootc; chmod +x /usr/bin/bootc",
    );
    two.write("/root/bootc", r#"{"status":{"staged":{"downloadOnly":true}}}"#);
    two.write("/run/reboot-required", "bootc");
    wait_for("bootc's status to be read", TIMEOUT, || two.succeeds(&["test", "-e", "/root/asked"]));
    wait_for("no needed reboot", TIMEOUT, || {
        muster(lab, "reboot status -o json").1.contains("\"max\":1,\"machines\":[]")
    });
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_unattended_patching_is_as_careful_as_apt() {
    let lab = Lab::up_with_releases(2, "bookworm trixie");
    let repository = Repository::serve(&lab, &["app", "intel-microcode"]);
    for machine in lab.machines() {
        machine.write("/etc/muster/muster.toml.d/test.toml", "[rebootd]\nsettle = '0s'");
        sh(&machine, "systemctl restart muster-rebootd");
    }
    step!(blockers_are_named_at_once(&lab));
    step!(a_new_codename_fails_the_freeze(&lab, &repository));
    step!(daemons_and_edited_files_outlast_an_installation(&lab, &repository));
    step!(a_deleted_progress_starts_nothing(&lab));
    step!(a_pin_downgrades(&lab, &repository));
    step!(microcode_needs_a_reboot(&lab, &repository));
    step!(old_kernels_go_on_request(&lab, &repository));
    step!(a_driver_skips_its_machine(&lab));
    step!(a_failed_package_reboots_nothing_and_stays_off_the_schedule(&lab, &repository));
}

const ROLL_OUT: &str = "patch start --soak 0s --wait";

fn blockers_are_named_at_once(lab: &Lab) {
    let warning = "will wait: reboots are paused";
    assert_prints(lab, "reboot pause --reason test", 0, &[]);
    assert_prints(lab, "reboot request --machine m1", 0, &[warning]);
    assert_prints(lab, "reboot cancel --all", 0, &[]);
    assert_prints(lab, "patch start", 0, &[warning]);
    assert_prints(lab, "patch watch", 0, &["0 patched"]);
    assert_prints(lab, "reboot resume", 0, &[]);
}

fn a_new_codename_fails_the_freeze(lab: &Lab, repository: &Repository) {
    let release = repository.directory.path().join("Release");
    let rename = |name: &str| {
        repository.publish(&[]);
        fs::write(&release, format!("Codename: {name}\n{}", fs::read_to_string(&release).expect("a file")))
            .expect("a file");
    };
    rename("old");
    lab.machines().for_each(|machine| drop(sh(&machine, "rm /var/lib/apt/lists/*Release; apt-get update")));
    rename("new");
    assert_prints(lab, "patch plan", 1, &["changed its 'Codename' value from 'old' to 'new'"]);
    lab.machines().for_each(|machine| drop(sh(&machine, "rm /var/lib/apt/lists/*Release")));
    repository.publish(&["base-files", "99"]);
    assert_prints(lab, "patch plan", 1, &["the sources offer another release"]);
    fs::remove_file(repository.directory.path().join("base-files_99.deb")).expect("a file");
}

fn daemons_and_edited_files_outlast_an_installation(lab: &Lab, repository: &Repository) {
    sh(&lab.machine(2), "echo mine >/etc/app.conf");
    repository.publish(&["app", "2", "setsid sleep 4242 </dev/null >/dev/null 2>&1 &"]);
    assert_prints(lab, ROLL_OUT, 0, &["done: 2 patched"]);
    lab.machines().for_each(|machine| drop(sh(&machine, "pgrep -fx 'sleep 4242'")));
    assert_prints(
        lab,
        "patch status",
        0,
        &["m2: kept edited configuration files", "/etc/app.conf.dpkg-dist"],
    );
    assert!(!muster(lab, "timeline --lines 1000").1.contains("reboot window"));
}

fn a_deleted_progress_starts_nothing(lab: &Lab) {
    for machine in lab.machines() {
        let report = format!("kv get /muster/patch/default/machines/{}", sh(&machine, "cat /etc/machine-id"));
        wait_until_printed(lab, &report, "\"is_rollout_done\":true");
    }
    assert_prints(lab, "kv rm /muster/patch/default/progress", 0, &[]);
    wait_until_printed(lab, "patch status", "is done: 2 patched");
    assert_eq!(
        muster(lab, "timeline --no-fold --lines 1000").1.matches("rollout 4 is installing").count(),
        1
    );
}

fn a_pin_downgrades(lab: &Lab, repository: &Repository) {
    repository.publish(&["app", "1"]);
    lab.machines()
        .for_each(|it| it.write("/etc/apt/preferences", "Package: app\nPin: version 1\nPin-Priority: 1001"));
    assert_prints(lab, ROLL_OUT, 0, &["done: 2 patched"]);
    assert_prints(lab, "patch status", 0, &["downgraded by a pin: app"]);
    assert_eq!(versions(lab), ["1", "1"]);
    lab.machines().for_each(|machine| drop(sh(&machine, "rm /etc/apt/preferences")));
}

fn roll_out_with_reboots(lab: &Lab, line: &str) {
    let boots: Vec<_> = lab.machines().map(|machine| machine.boot_id()).collect();
    assert_prints(lab, line, 0, &["done: 2 patched"]);
    assert!(lab.machines().zip(boots).all(|(machine, boot)| machine.boot_id() != boot));
}

fn microcode_needs_a_reboot(lab: &Lab, repository: &Repository) {
    repository.publish(&["intel-microcode", "2"]);
    roll_out_with_reboots(lab, ROLL_OUT);
}

fn old_kernels_go_on_request(lab: &Lab, repository: &Repository) {
    let publish = |number: u32| {
        let name = format!("linux-image-1.0.0-{number}-amd64");
        repository.publish(&[&name, &number.to_string()]);
        repository.publish(&["linux-image-amd64", &number.to_string(), "", &format!("Depends: {name}")]);
    };
    for number in 1..=4 {
        publish(number);
        let install =
            "rm -f /var/lib/apt/lists/*Release; apt-get update; apt-get -y install linux-image-amd64";
        lab.machines().for_each(|machine| drop(sh(&machine, install)));
    }
    publish(5);
    assert_prints(lab, "patch plan", 2, &["old kernels stay and will fill /boot"]);
    roll_out_with_reboots(lab, &format!("{ROLL_OUT} --remove-old-kernels"));
    for machine in lab.machines() {
        let kernels = sh(&machine, "dpkg -l 'linux-image-1*' | awk '/^[ir]/ { print $2 }'");
        assert_eq!(kernels, "linux-image-1.0.0-4-amd64\nlinux-image-1.0.0-5-amd64");
    }
}

fn a_driver_skips_its_machine(lab: &Lab) {
    let two = lab.machine(2);
    two.write("/usr/local/bin/driver", "#!/bin/sh\necho skip this driver needs zypper");
    two.write("/etc/muster/muster.toml.d/driver.toml", "[rebootd]\npatch_driver = '/usr/local/bin/driver'");
    sh(&two, "chmod +x /usr/local/bin/driver; systemctl restart muster-rebootd");
    assert_prints(lab, ROLL_OUT, 2, &["skipped: this driver needs zypper"]);
    sh(&two, "rm /etc/muster/muster.toml.d/driver.toml; systemctl restart muster-rebootd");
}

fn a_failed_package_reboots_nothing_and_stays_off_the_schedule(lab: &Lab, repository: &Repository) {
    let two = lab.machine(2);
    let boot = two.boot_id();
    sh(&two, "echo 'strategy = \"lock\"' | muster reboot policy set -");
    sh(&lab.machine(1), "apt-mark hold app");
    repository.publish(&["app", "3", "touch /run/reboot-required; test -e /root/repaired"]);
    assert_prints(lab, ROLL_OUT, 2, &["m2: the installation failed"]);
    wait_until_printed(lab, "reboot status", "has stopped on this machine");
    assert_prints(lab, "patch cancel", 0, &[]);
    wait_until_printed(lab, "reboot status", "dpkg has unfinished packages");
    assert_eq!(two.boot_id(), boot);
    sh(
        &two,
        "echo 'strategy = \"off\"' | muster reboot policy set -; touch /root/repaired; dpkg --configure -a",
    );
    sh(&lab.machine(1), "apt-mark unhold app; touch /root/repaired");
    assert_prints(lab, "patch schedule *:*:0/20", 0, &[]);
    wait_until_printed(lab, "patch status", "would get app 3, with which a rollout has stopped");
    wait_until_printed(lab, "status", "the patch schedule holds back updates");
    assert_eq!(versions(lab), ["1", "3"]);
    assert_prints(lab, "patch schedule --remove", 0, &[]);
    muster(lab, "patch watch");
    assert_prints(lab, ROLL_OUT, 0, &["is done"]);
    assert_eq!(versions(lab), ["3", "3"]);
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_a_host_service_that_only_seems_to_run_stops_a_rollout() {
    let lab = Lab::up(2);
    let (one, repository) = (lab.machine(1), Repository::serve(&lab, &["app"]));
    one.write("/etc/muster/muster.toml.d/test.toml", "[rebootd]\nkeep_quorum = false\nsettle = '0s'");
    sh(&one, "systemctl restart muster-rebootd; muster machine label m1 role=staging");
    let daemon = "until [ -e /run/broken ]; do sleep 0.2; done";
    for (version, service, expected) in [
        // systemd-sysv-generator gives an init script these settings.
        (
            "2",
            format!("Type=forking\nGuessMainPID=no\nRemainAfterExit=yes\nExecStart=sh -c '{daemon} &'"),
            "ran before the installation",
        ),
        // The status 0 keeps a sample of the state from seeing a failure.
        ("3", format!("Restart=always\nExecStart=sh -c '{daemon}; sleep 3'"), "keeps restarting"),
        ("4", format!("ExecStart=sh -c '{daemon}; exit 1'"), "has failed after the installation"),
    ] {
        one.write(
            "/etc/systemd/system/host.service",
            &format!("[Service]\n{service}\n[Install]\nWantedBy=multi-user.target"),
        );
        sh(&one, "rm -f /run/broken; systemctl enable host; systemctl daemon-reload; systemctl restart host");
        repository.publish(&["app", version, "touch /run/broken; sleep 1"]);
        assert_prints(
            &lab,
            "patch start --canary role=staging --soak 1min --wait",
            2,
            &[&format!("host.service {expected}")],
        );
        if version == "3" {
            sh(&one, "rm /run/broken; dpkg --remove app");
            assert_prints(&lab, "patch resume", 0, &[]);
            wait_until_printed(&lab, "patch status", "app 3 is no longer installed");
            sh(&one, &format!("curl -sO {REPOSITORY_URL}/app_3.deb; dpkg -i app_3.deb"));
        }
        assert_prints(&lab, "patch cancel", 0, &[]);
    }
}
