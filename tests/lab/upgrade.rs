//! Upgrades machines from the package of a release, one at a time. Nothing that runs or is pending may change.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use crate::common::TIMEOUT;
use crate::common::lab::{Lab, Machine, expect_success, wait_for};
use crate::package::{build_packages, copy};

/// The releases, oldest first.
const RELEASES: [&str; 5] = ["34dc8d2", "bf8cfd50", "b3cab169", "98ea3344", "68a32e3a"];
const LONG_TIMEOUT: Duration = Duration::from_secs(300);

/// Units that together use every option. Each has the index of the first release that knows its options, its name, and
/// the rest of its file, with `|` for a line break. A service sleeps unless it says otherwise.
const UNITS: [(usize, &str, &str); 19] = [
    (0, "u-pinned.service", "[X-Fleet]|MachineID=m2"),
    (0, "u-follower.service", "[X-Fleet]|MachineOf=u-pinned.service"),
    (0, "u-apart.service", "[X-Fleet]|Conflicts=u-named.service|MachineMetadata=role=web"),
    (0, "u-replacing.service", "[X-Fleet]|Replaces=u-absent.service"),
    (0, "u-global.service", "[X-Fleet]|Global=true"),
    (
        0,
        "u-single.service",
        "TimeoutStopSec=5|[X-Muster]|OnPartition=stop|OnFailure=move|FailureLimit=3|Budget=all",
    ),
    (
        0,
        "u-web@.service",
        "[X-Muster]|Replicas=3|MaxPerMachine=2|Spread=role|Prefer=role=web:5|Avoid=role=db:5",
    ),
    (
        0,
        "u-named.service",
        "[X-Muster]|Heartbeat=named|HeartbeatTTL=30s|Port=2379|Tag=a|HealthCheck=tcp:2379",
    ),
    (
        0,
        "u-json.service",
        r#"[X-Muster]|Heartbeat=yes|HealthCheck=/bin/grep -q "status":"ok" /etc/state|OnHeartbeatLost=restart"#,
    ),
    (
        0,
        "u-word@.service",
        r#"[X-Muster]|Replicas=2|Heartbeat=yes|HealthCheck=/bin/grep -Eq \bup\b /etc/state|OnHeartbeatLost=exec /bin/touch /root/lost"#,
    ),
    (1, "u-sized.service", "[X-Muster]|CPU=0.1|Memory=16M|Priority=1|Preempt=yes"),
    (
        1,
        "u-rolling@.service",
        "[X-Muster]|Replicas=2|Heartbeat=yes|Update=rolling|MaxUnavailable=1|MaxSurge=1|UpdateHealthy=1s|UpdateDeadline=5min|UpdateDrain=1s|AutoRevert=no",
    ),
    (
        1,
        "u-job.service",
        "Type=oneshot|ExecStart=|ExecStart=/bin/true|TimeoutStartSec=1min|[X-Muster]|Schedule=2099-01-01",
    ),
    (1, "u-box.container", "[Container]|Image=localhost/box:1|Exec=sleep 9999999|Network=host|RunInit=true"),
    (
        2,
        "u-follows.service",
        "ExecReload=/bin/true|[X-Muster]|WaitFor=key:/muster/flags/on|RunWhile=key:/muster/flags/on|RunWhileGrace=1s|RestartOn=key:/muster/flags/a|ReloadOn=key:/muster/flags/b|KeyEnvironment=ON=/muster/flags/on",
    ),
    (2, "u-files.service", "[X-Muster]|File=u-global.service|Secret=db|SecretEnvironment=DB=db"),
    (2, "u-sticky.service", "StateDirectory=u-sticky|[X-Muster]|Sticky=yes"),
    (
        2,
        "u-checked.service",
        r#"[X-Muster]|Heartbeat=yes|HealthCheck=/bin/sh -c "test -s /etc/state"|HealthCheckStartPeriod=2min|HealthCheckTimeout=3s|HealthCheckUser=nobody"#,
    ),
    (
        2,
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
        ("heartbeats", "muster kv ls --recursive /muster | grep -E '/(beats|heartbeats/[^/]*)/' | sort"),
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

fn form_cluster(lab: &Lab, binary: &Path, release: usize) {
    let directory = tempfile::tempdir().expect("create a directory");
    let mut build = Command::new(binary.with_file_name("packaging/deb"));
    let built = expect_success(build.arg("--uncompressed").arg(binary).arg(directory.path()));
    let packages: Vec<PathBuf> = built.lines().map(PathBuf::from).collect();
    // From b3cab169 on, checks are split like `ExecStart=`.
    let state = if release < 2 { "\"status\":\"ok\" up" } else { "status:ok \x08up\x08" };
    for machine in lab.machines() {
        install(machine, &packages);
        machine.write("/etc/muster/muster.toml.d/test.toml", SETTINGS);
        machine.write("/etc/state", state);
        machine.ok(&["lab-image", "localhost/box:1"]);
    }
    let join = lab.machine(1).ok(&["muster", "init"]);
    lab.machines().skip(1).for_each(|machine| drop(sh(machine, &join)));
    lab.wait_until_agents_have_registered();
}

fn start_units(one: Machine<'_>, release: usize) {
    sh(one, "muster budget set all --units 'u-*' --max-unavailable 50");
    if release >= 2 {
        sh(
            one,
            "for flag in on a b; do muster kv set /muster/flags/$flag 1; done; printf x | muster secret set db",
        );
    }
    for (_, name, rest) in UNITS.iter().filter(|(first, ..)| *first <= release) {
        let start =
            if name.ends_with(".service") { "[Service]\nExecStart=/bin/sleep infinity\n" } else { "" };
        one.write(&format!("/root/units/{name}"), &format!("{start}{}", rest.replace('|', "\n")));
    }
    sh(one, "muster unit start --wait 4m /root/units/*");
    wait_until(one, "[ $(muster heartbeat ls | grep -cE 'u-(json|word|named)') = 4 ]");
    one.write("/root/slow.service", SLOW);
    sh(one, "muster unit submit /root/slow.service");
    if release >= 1 {
        one.write("/root/folder/once.service", "[Service]\nExecStart=/bin/sleep 3\n[X-Fleet]\nMachineID=m1");
        sh(one, "muster apply /root/folder");
        wait_until(one, "muster unit ls once | grep dead");
    }
}

/// m3 has a request. The kernel of m2 is a trigger only from b3cab169 on.
fn queue_reboots(lab: &Lab, release: usize) {
    sh(lab.machine(1), "muster reboot pause --reason test; muster reboot request --machine m3");
    lab.machine(2).write("/boot/vmlinuz-99.1.0", "");
    let count = if release < 2 { 1 } else { 2 };
    wait_until(
        lab.machine(1),
        &format!("[ $(muster kv ls /muster/reboot/default/holders | wc -l) = {count} ]"),
    );
}

/// The new agent takes twice the presence TTL to start.
fn upgrade(machine: Machine<'_>, packages: &[PathBuf]) {
    machine.write(
        "/etc/systemd/system/muster-agent.service.d/slow.conf",
        "[Service]\nExecStartPre=/bin/sleep 20",
    );
    install(machine, packages);
    let (name, version) = (machine.name(), env!("CARGO_PKG_VERSION"));
    wait_until(machine, &format!("muster machine status {name} | grep 'Muster: *{version}'"));
    wait_until(machine, &format!("muster member ls | grep ' {name} .* 0.4$'"));
    wait_until(machine, "! muster machine ls | grep agent");
}

fn a_mixed_cluster_is_named(one: Machine<'_>, release: usize) {
    let doctor = sh(one, "! muster doctor");
    assert!(doctor.contains(if release < 4 { ".0 on m" } else { ".1 on m" }), "{doctor}");
    sh(one, "muster machine ls | grep VERSION");
    // 98ea3344 writes the current format.
    if release < 3 {
        assert!(doctor.contains("on store member m3"), "{doctor}");
        sh(one, "muster member ls | grep 'upgrade blocked by'");
    }
    let secret = sh(one, "printf y | muster secret set other 2>&1 || echo refused");
    assert_eq!(secret.contains("secrets need Muster 0.3 on all members: m"), release < 2, "{secret}");
    assert_eq!(secret.contains("refused"), release < 2, "{secret}");
}

fn stored_units_keep_their_meaning(lab: &Lab, release: usize) {
    let one = lab.machine(1);
    wait_until(one, "muster member ls | grep -x 'Cluster version: 0.4'");
    sh(one, "muster role setup | grep 'up to date'; printf z | muster secret set other");
    sh(one, "muster unit start slow");
    if release >= 1 {
        sh(one, "muster apply --dry-run /root/folder");
    }
    if release < 2 {
        sh(one, "muster reboot status | grep 'm2.*newer kernel 99.1.0'");
    }
    sh(one, "muster unit start --replace /root/units/u-json.service");
    // The record stays as its release wrote it, and 98ea3344 is the first to write this field.
    let record = sh(one, "muster kv get /muster/units/u-json.service");
    assert_eq!(record.contains("has_quoted_commands"), release >= 3, "{record}");
    let replaced = sh(
        one,
        "echo Tag=b >>/root/units/u-json.service; muster unit start --replace --dry-run /root/units/u-json.service 2>&1 || true",
    );
    assert_eq!(replaced.contains("quoting of ExecStart="), release < 2, "{replaced}");
    wait_until(one, "muster heartbeat ls slow");
    sh(one, "muster unit destroy slow");
    lab.machines().for_each(|machine| drop(sh(machine, "[ ! -e /root/lost ]")));
}

#[test]
#[ignore = "tests/run --long runs it with MUSTER_RELEASED_BIN"]
fn an_upgrade_from_the_package_of_the_released_binary_changes_nothing() {
    let binary = PathBuf::from(std::env::var_os("MUSTER_RELEASED_BIN").expect("MUSTER_RELEASED_BIN"));
    let release = RELEASES.iter().position(|commit| binary.ends_with(format!("{commit}/muster")));
    let release = release.expect("MUSTER_RELEASED_BIN ends in COMMIT/muster");
    let lab = Lab::boot(3, &["--bare"], &[("MUSTER_LAB_SUITE", "trixie+podman")]);
    let one = lab.machine(1);
    step!(form_cluster(&lab, &binary, release));
    step!(start_units(one, release));
    step!(queue_reboots(&lab, release));
    let (before, (_folder, packages)) = (observe(&lab), build_packages("deb", &[]));
    before.iter().for_each(|(name, lines)| println!("{name}: {} lines", lines.lines().count()));
    assert!(before.values().all(|lines| !lines.is_empty()), "{before:#?}");
    for machine in lab.machines() {
        step!(upgrade(machine, &packages));
        assert_unchanged(&lab, &before);
        if machine.name() == "m1" {
            step!(a_mixed_cluster_is_named(one, release));
        }
    }
    step!(stored_units_keep_their_meaning(&lab, release));
    assert_unchanged(&lab, &before);
}
