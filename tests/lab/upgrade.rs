//! Upgrades machines from the package of the last release, one at a time. Nothing that runs or is pending may change.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use muster_format::{CURRENT_VERSION, MIN_PEER_VERSION};

use crate::common::TIMEOUT;
use crate::common::lab::{Lab, Machine, expect_success, wait_for};
use crate::package::{build_packages, copy};

const LONG_TIMEOUT: Duration = Duration::from_secs(300);

/// Units that together use every option. Each has its name and the rest of its file, with `|` for a line break.
/// A service sleeps unless it says otherwise.
const UNITS: [(&str, &str); 19] = [
    ("u-pinned.service", "[X-Fleet]|MachineID=m2"),
    ("u-follower.service", "[X-Fleet]|MachineOf=u-pinned.service"),
    ("u-apart.service", "[X-Fleet]|Conflicts=u-named.service|MachineMetadata=role=web"),
    ("u-replacing.service", "[X-Fleet]|Replaces=u-absent.service"),
    ("u-global.service", "[X-Fleet]|Global=true"),
    (
        "u-single.service",
        "TimeoutStopSec=5|[X-Muster]|OnPartition=stop|OnFailure=move|FailureLimit=3|Budget=all",
    ),
    ("u-web@.service", "[X-Muster]|Replicas=3|MaxPerMachine=2|Spread=role|Prefer=role=web:5|Avoid=role=db:5"),
    ("u-named.service", "[X-Muster]|Heartbeat=named|HeartbeatTTL=30s|Port=2379|Tag=a|HealthCheck=tcp:2379"),
    (
        "u-json.service",
        r#"[X-Muster]|Heartbeat=yes|HealthCheck=/bin/grep -q "status":"ok" /etc/state|OnHeartbeatLost=restart"#,
    ),
    (
        "u-word@.service",
        r#"[X-Muster]|Replicas=2|Heartbeat=yes|HealthCheck=/bin/grep -Eq \bup\b /etc/state|OnHeartbeatLost=exec /bin/touch /root/lost"#,
    ),
    ("u-sized.service", "[X-Muster]|CPU=0.1|Memory=16M|Priority=1|Preempt=yes"),
    (
        "u-rolling@.service",
        "[X-Muster]|Replicas=2|Heartbeat=yes|Update=rolling|MaxUnavailable=1|MaxSurge=1|UpdateHealthy=1s|UpdateDeadline=5min|UpdateDrain=1s|AutoRevert=no",
    ),
    (
        "u-job.service",
        "Type=oneshot|ExecStart=|ExecStart=/bin/true|TimeoutStartSec=1min|[X-Muster]|Schedule=2099-01-01",
    ),
    ("u-box.container", "[Container]|Image=localhost/box:1|Exec=sleep 9999999|Network=host|RunInit=true"),
    (
        "u-follows.service",
        "ExecReload=/bin/true|[X-Muster]|WaitFor=key:/muster/flags/on|RunWhile=key:/muster/flags/on|RunWhileGrace=1s|RestartOn=key:/muster/flags/a|ReloadOn=key:/muster/flags/b|KeyEnvironment=ON=/muster/flags/on",
    ),
    ("u-files.service", "[X-Muster]|File=u-global.service|Secret=db|SecretEnvironment=DB=db"),
    ("u-sticky.service", "StateDirectory=u-sticky|[X-Muster]|Sticky=yes"),
    (
        "u-checked.service",
        r#"[X-Muster]|Heartbeat=yes|HealthCheck=/bin/sh -c "test -s /etc/state"|HealthCheckStartPeriod=2min|HealthCheckTimeout=3s|HealthCheckUser=nobody"#,
    ),
    (
        "u-tls.service",
        "[X-Muster]|Heartbeat=yes|HealthCheck=https://127.0.0.1:2379/health|HealthCheckCA=/etc/muster/tls/ca.crt",
    ),
];

/// Needs longer than the default start period to pass its check.
const SLOW: &str = "[Service]\nRuntimeDirectory=slow\nExecStart=/bin/sh -c 'sleep 75; touch /run/slow/up; exec sleep infinity'\n\
    [X-Muster]\nHeartbeat=yes\nHealthCheck=/usr/bin/test -e /run/slow/up\nOnHeartbeatLost=restart";

const SETTINGS: &str = "[agent]\nmetadata = { role = 'web' }\nbeats = ['dbus.service']\npresence_ttl = '10s'\nlease_ttl = '5s'\n\
    [rebootd]\nstrategy = 'lock'\ncheck_interval = '1s'\nblock_command = '/bin/false'\nhealth_command = '/bin/true'\n\
    [heartbeat]\nttl = '10s'";

const PROCESSES: &str = "for unit in $(systemctl list-units --plain --no-legend --state=running 'u-*' | cut -d' ' -f1); do \
    echo $unit $(systemctl show -P MainPID $unit); done";

fn sh(machine: Machine<'_>, script: &str) -> String {
    machine.ok(&["sh", "-ec", script])
}

fn wait_until(machine: Machine<'_>, script: &str) {
    wait_for(script, LONG_TIMEOUT, || machine.succeeds(&["sh", "-ec", script]));
}

/// Returns what an upgrade must keep.
fn observe(lab: &Lab) -> BTreeMap<String, String> {
    let placements = "for key in $(muster kv ls /muster/schedule | grep /u- | sort); do \
        echo $key $(muster kv get $key | grep -oE '\"(machine|generation)\":[^,]*'); done";
    let cluster = [
        ("placements", placements),
        ("heartbeats", "muster kv ls --recursive /muster | grep -E '/(beats|heartbeats/[^./][^/]*)/' | sort"),
        ("reboots", "muster kv ls --recursive /muster/reboot | grep -E '/(holders|requests)/' | sort"),
    ];
    let processes = lab.machines().map(|machine| (machine.name(), sh(machine, PROCESSES)));
    processes.chain(cluster.map(|(name, script)| (name.into(), sh(lab.machine(1), script)))).collect()
}

/// Waits first, because a heartbeat with a TTL of its own expires while its agent is down.
fn assert_unchanged(lab: &Lab, before: &BTreeMap<String, String>) {
    let started = Instant::now();
    wait_for("the heartbeats", 2 * TIMEOUT, || observe(lab) == *before || started.elapsed() > TIMEOUT);
    assert_eq!(observe(lab), *before);
}

fn install(machine: Machine<'_>, packages: &[PathBuf]) {
    let package = packages.iter().find(|path| path.to_string_lossy().contains("/muster_"));
    machine.ok(&["dpkg", "--install", &copy(machine, package.expect("the main package"))]);
}

fn form_cluster(lab: &Lab, binary: &Path) {
    let directory = tempfile::tempdir().expect("create a directory");
    let mut build = Command::new(binary.with_file_name("packaging/deb"));
    let built = expect_success(build.arg("--uncompressed").arg(binary).arg(directory.path()));
    let packages: Vec<PathBuf> = built.lines().map(PathBuf::from).collect();
    for machine in lab.machines() {
        install(machine, &packages);
        machine.write("/etc/muster/muster.toml.d/test.toml", SETTINGS);
        // The checks match this, because they are split like `ExecStart=`.
        machine.write("/etc/state", "status:ok \x08up\x08");
        machine.ok(&["lab-image", "localhost/box:1"]);
    }
    let join = lab.machine(1).ok(&["muster", "init"]);
    lab.machines().skip(1).for_each(|machine| drop(sh(machine, &join)));
    lab.wait_until_agents_have_registered();
}

fn start_units(one: Machine<'_>) {
    sh(one, "muster budget set all --units 'u-*' --max-unavailable 50");
    sh(
        one,
        "for flag in on a b; do muster kv set /muster/flags/$flag 1; done; printf x | muster secret set db",
    );
    for (name, rest) in UNITS {
        let start =
            if name.ends_with(".service") { "[Service]\nExecStart=/bin/sleep infinity\n" } else { "" };
        one.write(&format!("/root/units/{name}"), &format!("{start}{}", rest.replace('|', "\n")));
    }
    sh(one, "muster unit start --wait 4m /root/units/*");
    wait_until(one, "[ $(muster heartbeat ls | grep -cE 'u-(json|word|named)') = 4 ]");
    one.write("/root/slow.service", SLOW);
    sh(one, "muster unit submit /root/slow.service");
    one.write("/root/folder/once.service", "[Service]\nExecStart=/bin/sleep 3\n[X-Fleet]\nMachineID=m1");
    sh(one, "muster apply /root/folder");
    wait_until(one, "muster unit ls once | grep dead");
}

/// m3 has a request. The kernel of m2 is a trigger.
fn queue_reboots(lab: &Lab) {
    sh(lab.machine(1), "muster reboot pause --reason test; muster reboot request --machine m3");
    lab.machine(2).write("/boot/vmlinuz-99.1.0", "");
    wait_until(lab.machine(1), "[ $(muster kv ls /muster/reboot/default/holders | wc -l) = 2 ]");
}

/// The new agent takes twice the presence TTL to start.
fn upgrade(machine: Machine<'_>, packages: &[PathBuf]) {
    machine.write(
        "/etc/systemd/system/muster-agent.service.d/slow.conf",
        "[Service]\nExecStartPre=/bin/sleep 20",
    );
    let has_backup_timer = || machine.succeeds(&["systemctl", "is-active", "muster-backup.timer"]);
    assert!(!has_backup_timer());
    install(machine, packages);
    let (name, version) = (machine.name(), env!("CARGO_PKG_VERSION"));
    wait_until(machine, &format!("muster machine status {name} | grep 'Muster: *{version}'"));
    wait_until(machine, &format!("muster member ls | grep ' {name} .* {CURRENT_VERSION}$'"));
    wait_until(machine, "! muster machine ls | grep agent");
    assert!(has_backup_timer());
    sh(machine, "systemctl start muster-backup; muster backup --verify /var/lib/muster-backup/*");
}

fn a_mixed_cluster_is_named(one: Machine<'_>) {
    if CURRENT_VERSION > MIN_PEER_VERSION {
        let doctor = sh(one, "! muster doctor");
        assert!(doctor.contains(".0 on m") && doctor.contains("on store member m3"), "{doctor}");
        sh(one, "muster machine ls | grep VERSION; muster member ls | grep 'upgrade blocked by'");
    }
    sh(one, "printf y | muster secret set other");
}

fn stored_units_keep_their_meaning(lab: &Lab) {
    let one = lab.machine(1);
    wait_until(one, &format!("muster member ls | grep -x 'Cluster version: {CURRENT_VERSION}'"));
    sh(one, "muster role setup | grep 'up to date'; printf z | muster secret set other");
    sh(one, "muster unit start slow; muster apply --dry-run /root/folder");
    sh(one, "muster unit start --replace /root/units/u-json.service");
    wait_until(one, "muster heartbeat ls slow");
    sh(one, "muster unit destroy slow");
    lab.machines().for_each(|machine| drop(sh(machine, "[ ! -e /root/lost ]")));
}

#[test]
#[ignore = "tests/run --long runs it with MUSTER_RELEASED_BIN"]
fn an_upgrade_from_the_package_of_the_released_binary_changes_nothing() {
    let binary = PathBuf::from(std::env::var_os("MUSTER_RELEASED_BIN").expect("MUSTER_RELEASED_BIN"));
    let lab = Lab::boot(3, &["--bare"], &[("MUSTER_LAB_SUITE", "trixie+podman")]);
    let one = lab.machine(1);
    step!(form_cluster(&lab, &binary));
    step!(start_units(one));
    step!(queue_reboots(&lab));
    let (before, (_folder, packages)) = (observe(&lab), build_packages("deb", &[]));
    before.iter().for_each(|(name, lines)| println!("{name}: {} lines", lines.lines().count()));
    assert!(before.values().all(|lines| !lines.is_empty()), "{before:#?}");
    for machine in lab.machines() {
        step!(upgrade(machine, &packages));
        assert_unchanged(&lab, &before);
        if machine.name() == "m1" {
            step!(a_mixed_cluster_is_named(one));
        }
    }
    step!(stored_units_keep_their_meaning(&lab));
    assert_unchanged(&lab, &before);
}
