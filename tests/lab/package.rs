//! The packages, from the first installation to the purge, on real machines.

use crate::common;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use common::TIMEOUT;
use common::lab::{
    Lab, Machine, REPORT_TIMEOUT, WRITE_INTERVAL, binary, expect_success, sample_until, wait_for,
};
use common::writer::Writer;
use tempfile::TempDir;

const SERVICES: [&str; 4] =
    ["muster-store", "muster-agent", "muster-rebootd", "muster-heartbeat@dbus.service.service"];
const WEB: &str = "[Service]\nExecStart=/bin/sleep infinity";

fn main_pid(machine: Machine<'_>, unit: &str) -> String {
    machine.ok(&["systemctl", "show", "--property=MainPID", "--value", unit])
}

fn is_active(machine: Machine<'_>, unit: &str) -> bool {
    machine.succeeds(&["systemctl", "is-active", "--quiet", unit])
}

/// Builds packages of the binary under test. Returns their directory and paths.
pub fn build_packages(kind: &str, options: &[&str]) -> (TempDir, Vec<PathBuf>) {
    let directory = tempfile::tempdir().expect("create a directory");
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("packaging").join(kind);
    let mut make = Command::new(script);
    make.arg("--uncompressed").args(options).arg(binary()).arg(directory.path());
    let built = expect_success(&mut make).lines().map(PathBuf::from).collect();
    (directory, built)
}

/// Copies a file to `/root` on a machine and returns its path there.
pub fn copy(machine: Machine<'_>, file: &Path) -> String {
    let remote_path = format!("/root/{}", file.file_name().expect("a file").to_string_lossy());
    let mut copy = machine.command(&["sh", "-c", &format!("cat >{remote_path}")]);
    expect_success(copy.stdin(Stdio::from(std::fs::File::open(file).expect("the file"))));
    remote_path
}

#[test]
fn deb_installs_runs_unit_and_purges_cleanly() {
    let (_folder, built) = build_packages("deb", &[]);
    let lab = Lab::up_bare(1);
    let machine = lab.machine(1);
    let remote_paths: Vec<String> = built.iter().map(|package| copy(machine, package)).collect();
    // The image configures dpkg to skip documentation files.
    machine.ok(&["sh", "-c", "rm -f /etc/dpkg/dpkg.cfg.d/*"]);
    let mut install = vec!["apt-get", "install", "--yes"];
    install.extend(remote_paths.iter().map(String::as_str));
    machine.ok(&install);
    for command in ["muster install", "muster install --remove"] {
        let refusal = machine.ok(&["sh", "-c", &format!("! {command} 2>&1")]);
        assert!(refusal.contains("belongs to a package"), "{refusal}");
    }
    for service in SERVICES {
        assert!(!is_active(machine, service), "{service} has no configuration");
        assert!(!machine.succeeds(&["systemctl", "is-enabled", "--quiet", service]), "{service}");
    }
    machine.ok(&["muster", "init"]);
    machine.write("/root/web.service", WEB);
    assert!(machine.ok(&["muster", "unit", "start", "/root/web.service"]).contains("active (running)"));
    for command in [["etcdctl", "--version"], ["fleetctl", "list-machines"], ["locksmithctl", "status"]] {
        machine.ok(&command);
    }
    assert_eq!(machine.ok(&["dpkg", "--verify", "muster", "muster-etcd-compat"]), "");
    assert!(
        machine.succeeds(&["muster", "--timeout", REPORT_TIMEOUT, "doctor"]),
        "{}",
        machine.ok(&["sh", "-c", "muster doctor || true"])
    );

    machine.ok(&[
        "cd /usr/share/muster && ls alerts/store.yml dashboards/muster.json examples/web/web@.service",
    ]);

    machine.ok(&["systemctl", "enable", "--quiet", "--now", SERVICES[3], "muster-backup.timer"]);
    // What `muster dns enable` leaves beside systemd-resolved.
    machine.write("/etc/systemd/system/muster-dns-link.service", WEB);
    let web = main_pid(machine, "web.service");
    machine.ok(&[
        "dpkg",
        "--remove",
        "muster-etcd-compat",
        "muster-fleet-compat",
        "muster-locksmith-compat",
        "muster",
    ]);
    for service in SERVICES.into_iter().chain(["muster-backup.timer"]) {
        assert!(!is_active(machine, service), "{service}");
    }
    let kept = ["test", "-d", "/var/lib/muster/store", "-a", "-e", "/etc/muster/muster.toml"];
    assert!(machine.succeeds(&kept));
    assert_eq!(main_pid(machine, "web.service"), web, "package removal must not restart the unit");
    machine.ok(&["dpkg", "--purge", "muster"]);
    for gone in ["/var/lib/muster", "/var/lib/muster-agent", "/etc/muster"] {
        assert!(!machine.succeeds(&["test", "-e", gone]), "{gone}");
    }
    assert_eq!(machine.ok(&["find", "/etc/systemd/system", "-name", "muster-*"]), "");
}

/// Script that makes the store and the agent simulate the next version after a restart.
const SIMULATE_NEXT_VERSION: &str = "for unit in muster-store muster-agent; do mkdir -p /etc/systemd/system/$unit.service.d; \
    printf '[Service]\\nEnvironment=MUSTER_TEST_NEXT_VERSION=1\\n' >/etc/systemd/system/$unit.service.d/next.conf; done";

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_concurrent_upgrade_loses_no_write_and_restarts_no_unit() {
    let (_folder, built) = build_packages("deb", &["--version", "0.5.0-rc.1"]);
    let package = built
        .iter()
        .find(|path| path.to_string_lossy().contains("/muster_0.5.0~rc.1_"))
        .expect("the package");
    let lab = Lab::up_timed(3);
    let machines: Vec<Machine<'_>> = lab.machines().collect();
    let one = machines[0];
    one.write("/root/web@.service", &format!("{WEB}\n[X-Fleet]\nConflicts=web@*.service"));
    one.ok(&["muster", "unit", "start", "/root/web@{1..3}.service"]);
    let units = || -> Vec<String> {
        let running = "for unit in $(systemctl list-units --plain --no-legend 'web@*' | cut -d' ' -f1); do \
            echo $unit $(systemctl show -P MainPID $unit); done";
        machines.iter().map(|machine| machine.ok(&["sh", "-c", running])).collect()
    };
    let before = units();
    assert!(before.iter().all(|output| output.starts_with("web@")), "{before:?}");
    let processes = |unit: &str| machines.iter().map(|machine| main_pid(*machine, unit)).collect::<Vec<_>>();
    let (stores, agents) = (processes("muster-store"), processes("muster-agent"));

    lab.enter_network();
    let writing =
        Writer::start_with_interval(machines.iter().map(Machine::url).collect(), "upgrade", WRITE_INTERVAL);
    // Upgrade all machines at once, as a configuration management tool would.
    for machine in &machines {
        let remote_path = copy(*machine, package);
        machine.ok(&["sh", "-c", SIMULATE_NEXT_VERSION]);
        machine.ok(&["dpkg", "--install", &remote_path]);
    }
    let mut min_running = machines.len();
    sample_until("every node to be restarted", Duration::from_secs(120), || {
        let running = machines.iter().filter(|machine| is_active(**machine, "muster-store")).count();
        min_running = min_running.min(running);
        let now = processes("muster-store");
        running == machines.len() && now.iter().zip(&stores).all(|(now, before)| now != before)
    });
    assert!(min_running >= machines.len() - 1, "only {min_running} nodes of the store ran at one time");
    wait_for("every agent to be restarted", TIMEOUT, || {
        processes("muster-agent").iter().zip(&agents).all(|(now, before)| now != before)
    });
    wait_for("the next version", TIMEOUT, || {
        one.ok(&["muster", "member", "ls"]).ends_with("Cluster version: 0.5")
    });
    let written = writing.stop();
    for machine in &machines {
        wait_for("all writes on every node", TIMEOUT, || written.missing_on(&machine.url()).is_empty());
        assert!(!machine.succeeds(&["systemctl", "is-failed", "--quiet", "muster-store-restart"]));
    }
    println!("{} writes, the longest gap {:?}", written.count(), written.longest_gap());
    assert_in_time!(written.longest_gap() < Duration::from_secs(3), "{:?}", written.longest_gap());
    assert_eq!(units(), before, "an upgrade touches no unit");
}

#[test]
fn tarball_install_and_removal_keep_foreign_files() {
    let (_folder, built) = build_packages("tarball", &[]);
    let lab = Lab::up_bare(1);
    let machine = lab.machine(1);
    let remote_path = copy(machine, &built[0]);
    machine.ok(&[
        "sh",
        "-c",
        &format!("cd /root && tar xf {remote_path} && rm {remote_path} && mv muster-* unpacked"),
    ]);
    machine.write("/usr/bin/etcdctl", "#!/bin/sh\necho the host");
    machine.ok(&["cp", "/bin/true", "/usr/sbin/etcdutl"]);
    machine.ok(&["/root/unpacked/install", "--links"]);
    machine.ok(&["test", "!", "-e", "/usr/bin/etcdutl"]);
    machine.ok(&["muster", "init"]);
    machine.write("/root/web.service", WEB);
    machine.ok(&["fleetctl", "start", "/root/web.service"]);
    assert!(
        machine.ok(&["cat", "/usr/bin/etcdctl"]).contains("the host"),
        "another program of that name stays"
    );
    let agent = main_pid(machine, "muster-agent");
    machine.ok(&["/root/unpacked/install"]);
    wait_for("the agent to restart", TIMEOUT, || main_pid(machine, "muster-agent") != agent);
    machine.ok(&["/root/unpacked/install", "--remove"]);
    let left = machine.ok(&[
        "sh",
        "-c",
        "find /usr -name '*muster*'; ls /usr/bin/fleetctl /usr/bin/etcdctl 2>/dev/null; ls -d /etc/muster",
    ]);
    assert_eq!(left, "/usr/bin/etcdctl\n/etc/muster");
}

/// Installs an RPM package in a root of its own, with its scripts, checks every file, and removes it again.
const RPM: &str = r#"
mkdir "$1"/root "$1"/upper "$1"/work
mount -t overlay overlay -o "lowerdir=$2,upperdir=$1/upper,workdir=$1/work" "$1/root"
mount -t tmpfs tmpfs "$1/root/tmp"
shift; shift
rpm --root "$ROOT" --initdb
rpm --root "$ROOT" --install --nodeps "$@"
grep -q ^muster: "$ROOT/etc/passwd"
rpm --root "$ROOT" --verify --nodeps muster muster-etcd-compat
chroot "$ROOT" muster --version
chroot "$ROOT" etcdctl --version
chroot "$ROOT" etcdutl version
rpm --root "$ROOT" --erase --nodeps muster muster-etcd-compat muster-fleet-compat muster-locksmith-compat
test ! -e "$ROOT/usr/bin/muster" -a ! -e "$ROOT/usr/lib/systemd/system/muster-agent.service"
"#;

#[test]
fn the_rpm_installs_verifies_and_removes_itself() {
    let (directory, built) = build_packages("rpm", &["--version", "0.2.0-rc-1"]);
    assert!(built.iter().all(|path| path.to_string_lossy().contains("-0.2.0~rc.1-1.")), "{built:?}");
    assert_eq!(built.len(), 4);
    let lab = Path::new(env!("CARGO_MANIFEST_DIR")).join("contrib/lab");
    let image = expect_success(Command::new(lab).arg("image"));
    let mut install = Command::new("unshare");
    install.args(["--mount", "--propagation", "private", "bash", "-euxc", RPM, "rpm"]);
    install.arg(directory.path()).arg(image.lines().next().expect("an image")).args(&built);
    let output = expect_success(install.env("ROOT", directory.path().join("root")));
    assert_eq!(output.lines().filter(|line| line.contains(env!("CARGO_PKG_VERSION"))).count(), 1, "{output}");
}

/// The unit that `contrib/cloud-init/muster.bu` writes for a system extension.
fn butane_unit() -> String {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("contrib/cloud-init/muster.bu");
    let text = std::fs::read_to_string(file).expect("the file");
    let (_, unit) = text.split_once("contents: |\n").expect("a unit");
    unit.lines().map(|line| format!("{}\n", line.strip_prefix("        ").unwrap_or(line))).collect()
}

#[test]
fn sysext_joins_at_first_boot_and_survives_reboot() {
    let (directory, built) = build_packages("sysext", &[]);
    let lab = Lab::up_bare(2);
    let unpacked = directory.path().join("muster");
    expect_success(
        Command::new("unsquashfs").args(["-quiet", "-no-progress", "-dest"]).arg(&unpacked).arg(&built[0]),
    );
    let archive = directory.path().join("muster.tar");
    expect_success(
        Command::new("tar").arg("-cf").arg(&archive).arg("-C").arg(directory.path()).arg("muster"),
    );
    for machine in lab.machines() {
        let remote_path = copy(machine, &archive);
        // Containers have no loop devices, so install the extension as a directory.
        machine.ok(&[
            "sh",
            "-c",
            &format!("mkdir -p /var/lib/extensions && tar xf {remote_path} -C /var/lib/extensions && rm {remote_path}"),
        ]);
        machine.write("/etc/systemd/system/muster-sysext.service", &butane_unit());
        machine.ok(&["systemctl", "enable", "--quiet", "systemd-sysext.service", "muster-sysext.service"]);
    }
    let (one, two) = (lab.machine(1), lab.machine(2));
    one.ok(&["systemd-sysext", "merge"]);
    one.ok(&["sh", "-c", "test ! -e /usr/bin/etcdutl && /usr/lib/muster/bin/etcdutl version"]);
    one.ok(&[
        "sh",
        "-c",
        "systemctl daemon-reload; systemd-sysusers muster.conf; systemd-tmpfiles --create muster.conf",
    ]);
    let line = one.ok(&["muster", "init"]);
    let token = line.split_whitespace().find(|word| word.starts_with("muster1_")).expect("a token");
    two.write("/etc/muster/token", token);
    for machine in [two, one] {
        let before = machine.boot_id().expect("the machine is up");
        machine.run(&["systemctl", "reboot"]);
        machine.wait_until_booted(Some(&before));
        wait_for("both machines in the cluster", TIMEOUT, || one.sees("m1") && one.sees("m2"));
    }
    assert!(!two.succeeds(&["test", "-e", "/etc/muster/token"]), "the token file must be deleted");
}
