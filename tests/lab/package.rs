//! The packages, from the first installation to the purge, on real machines.

use crate::common;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use common::lab::{Lab, Machine, WRITE_INTERVAL, binary, expect_success, sample_until, wait_for};
use common::writer::Writer;
use tempfile::TempDir;

const SOON: Duration = Duration::from_secs(60);
const SERVICES: [&str; 4] =
    ["muster-store", "muster-agent", "muster-rebootd", "muster-heartbeat@dbus.service.service"];
const WEB: &str = "[Service]\nExecStart=/bin/sleep infinity";

fn main_process(machine: Machine<'_>, unit: &str) -> String {
    machine.ok(&["systemctl", "show", "--property=MainPID", "--value", unit])
}

fn is_active(machine: Machine<'_>, unit: &str) -> bool {
    machine.succeeds(&["systemctl", "is-active", "--quiet", unit])
}

/// Makes packages of this build; gives the folder, and the files in it.
fn packages(kind: &str, options: &[&str]) -> (TempDir, Vec<PathBuf>) {
    let folder = tempfile::tempdir().expect("a folder");
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("packaging").join(kind);
    let mut make = Command::new(script);
    make.arg("--uncompressed").args(options).arg(binary()).arg(folder.path());
    let made = expect_success(&mut make).lines().map(PathBuf::from).collect();
    (folder, made)
}

/// Puts a file into /root of a machine, and gives its place there.
fn copy(machine: Machine<'_>, file: &Path) -> String {
    let place = format!("/root/{}", file.file_name().expect("a file").to_string_lossy());
    let mut copy = machine.command(&["sh", "-c", &format!("cat >{place}")]);
    expect_success(copy.stdin(Stdio::from(std::fs::File::open(file).expect("the file"))));
    place
}

#[test]
fn a_bare_machine_runs_a_unit_after_apt_install_and_init_and_forgets_all_when_purged() {
    let (_folder, made) = packages("deb", &[]);
    let lab = Lab::up_bare(1);
    let machine = lab.machine(1);
    let places: Vec<String> = made.iter().map(|package| copy(machine, package)).collect();
    // The image leaves out what nobody reads there.
    machine.ok(&["sh", "-c", "rm -f /etc/dpkg/dpkg.cfg.d/*"]);
    let mut install = vec!["apt-get", "install", "--yes"];
    install.extend(places.iter().map(String::as_str));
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
        machine.succeeds(&["muster", "doctor"]),
        "{}",
        machine.ok(&["sh", "-c", "muster doctor || true"])
    );

    machine.ok(&["systemctl", "enable", "--quiet", "--now", SERVICES[3]]);
    let web = main_process(machine, "web.service");
    machine.ok(&[
        "dpkg",
        "--remove",
        "muster-etcd-compat",
        "muster-fleet-compat",
        "muster-locksmith-compat",
        "muster",
    ]);
    for service in SERVICES {
        assert!(!is_active(machine, service), "{service}");
    }
    let kept = ["test", "-d", "/var/lib/muster/store", "-a", "-e", "/etc/muster/muster.toml"];
    assert!(machine.succeeds(&kept));
    assert_eq!(main_process(machine, "web.service"), web, "neither has touched the unit");
    machine.ok(&["dpkg", "--purge", "muster"]);
    for gone in ["/var/lib/muster", "/var/lib/muster-agent", "/etc/muster"] {
        assert!(!machine.succeeds(&["test", "-e", gone]), "{gone}");
    }
    assert_eq!(machine.ok(&["find", "/etc/systemd/system", "-name", "muster-*"]), "");
}

/// Has the store's node and the agent play the next version from their next start on.
const NEXT: &str = "for unit in muster-store muster-agent; do mkdir -p /etc/systemd/system/$unit.service.d; \
    printf '[Service]\\nEnvironment=MUSTER_TEST_NEXT_VERSION=1\\n' >/etc/systemd/system/$unit.service.d/next.conf; done";

#[test]
fn three_machines_are_upgraded_at_once_and_nothing_is_lost_nor_any_unit_restarted() {
    let (_folder, made) = packages("deb", &["--version", "0.2.0-rc.1"]);
    let package =
        made.iter().find(|path| path.to_string_lossy().contains("/muster_0.2.0~rc.1_")).expect("the package");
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
    assert!(before.iter().all(|said| said.starts_with("web@")), "{before:?}");
    let processes =
        |unit: &str| machines.iter().map(|machine| main_process(*machine, unit)).collect::<Vec<_>>();
    let (stores, agents) = (processes("muster-store"), processes("muster-agent"));

    lab.enter_network();
    let writing = Writer::start_paced(machines.iter().map(Machine::url).collect(), "upgrade", WRITE_INTERVAL);
    // All at once, as one who has a tool for that does it.
    for machine in &machines {
        let place = copy(*machine, package);
        machine.ok(&["sh", "-c", NEXT]);
        machine.ok(&["dpkg", "--install", &place]);
    }
    let mut fewest = machines.len();
    sample_until("every node to be restarted", Duration::from_secs(120), || {
        let running = machines.iter().filter(|machine| is_active(**machine, "muster-store")).count();
        fewest = fewest.min(running);
        let now = processes("muster-store");
        running == machines.len() && now.iter().zip(&stores).all(|(now, before)| now != before)
    });
    assert!(fewest >= machines.len() - 1, "only {fewest} nodes of the store ran at one time");
    wait_for("every agent to be restarted", SOON, || {
        processes("muster-agent").iter().zip(&agents).all(|(now, before)| now != before)
    });
    wait_for("the next version", SOON, || {
        one.ok(&["muster", "member", "ls"]).ends_with("Cluster version: 0.2")
    });
    let written = writing.stop();
    for machine in &machines {
        wait_for("everything on every node", SOON, || written.missing_on(&machine.url()).is_empty());
        assert!(!machine.succeeds(&["systemctl", "is-failed", "--quiet", "muster-store-restart"]));
    }
    println!("{} writes, the longest gap {:?}", written.count(), written.longest_gap());
    assert!(written.longest_gap() < Duration::from_secs(3), "{:?}", written.longest_gap());
    assert_eq!(units(), before, "an upgrade touches no unit");
}

#[test]
fn the_archive_installs_and_removes_itself_and_leaves_what_is_not_its_own() {
    let (_folder, made) = packages("tarball", &[]);
    let lab = Lab::up_bare(1);
    let machine = lab.machine(1);
    let place = copy(machine, &made[0]);
    machine.ok(&["sh", "-c", &format!("cd /root && tar xf {place} && rm {place} && mv muster-* unpacked")]);
    machine.write("/usr/bin/etcdctl", "#!/bin/sh\necho the host");
    machine.ok(&["/root/unpacked/install", "--links"]);
    machine.ok(&["muster", "init"]);
    machine.write("/root/web.service", WEB);
    machine.ok(&["fleetctl", "start", "/root/web.service"]);
    assert!(
        machine.ok(&["cat", "/usr/bin/etcdctl"]).contains("the host"),
        "another program of that name stays"
    );
    let agent = main_process(machine, "muster-agent");
    machine.ok(&["/root/unpacked/install"]);
    wait_for("the agent to go on with the new program", SOON, || {
        main_process(machine, "muster-agent") != agent
    });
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
rpm --root "$ROOT" --erase --nodeps muster muster-etcd-compat muster-fleet-compat muster-locksmith-compat
test ! -e "$ROOT/usr/bin/muster" -a ! -e "$ROOT/usr/lib/systemd/system/muster-agent.service"
"#;

#[test]
fn the_rpm_installs_verifies_and_removes_itself() {
    let (folder, made) = packages("rpm", &["--version", "0.2.0-rc-1"]);
    assert!(made.iter().all(|path| path.to_string_lossy().contains("-0.2.0~rc.1-1.")), "{made:?}");
    assert_eq!(made.len(), 4);
    let lab = Path::new(env!("CARGO_MANIFEST_DIR")).join("contrib/lab");
    let image = expect_success(Command::new(lab).arg("image"));
    let mut install = Command::new("unshare");
    install.args(["--mount", "--propagation", "private", "bash", "-euxc", RPM, "rpm"]);
    install.arg(folder.path()).arg(image.lines().next().expect("an image")).args(&made);
    let said = expect_success(install.env("ROOT", folder.path().join("root")));
    assert_eq!(said.lines().filter(|line| line.contains(env!("CARGO_PKG_VERSION"))).count(), 1, "{said}");
}

/// The unit that `contrib/cloud-init/muster.bu` writes for a system extension.
fn unit_of_butane() -> String {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("contrib/cloud-init/muster.bu");
    let text = std::fs::read_to_string(file).expect("the file");
    let (_, unit) = text.split_once("contents: |\n").expect("a unit");
    unit.lines().map(|line| format!("{}\n", line.strip_prefix("        ").unwrap_or(line))).collect()
}

#[test]
fn a_system_extension_joins_at_the_first_boot_and_is_there_after_the_next() {
    let (folder, made) = packages("sysext", &[]);
    let lab = Lab::up_bare(2);
    let unpacked = folder.path().join("muster");
    expect_success(
        Command::new("unsquashfs").args(["-quiet", "-no-progress", "-dest"]).arg(&unpacked).arg(&made[0]),
    );
    let archive = folder.path().join("muster.tar");
    expect_success(Command::new("tar").arg("-cf").arg(&archive).arg("-C").arg(folder.path()).arg("muster"));
    for machine in lab.machines() {
        let place = copy(machine, &archive);
        // A container has no loop devices: the extension is a folder there.
        machine.ok(&[
            "sh",
            "-c",
            &format!("mkdir -p /var/lib/extensions && tar xf {place} -C /var/lib/extensions && rm {place}"),
        ]);
        machine.write("/etc/systemd/system/muster-sysext.service", &unit_of_butane());
        machine.ok(&["systemctl", "enable", "--quiet", "systemd-sysext.service", "muster-sysext.service"]);
    }
    let (one, two) = (lab.machine(1), lab.machine(2));
    one.ok(&["systemd-sysext", "merge"]);
    one.ok(&[
        "sh",
        "-c",
        "systemctl daemon-reload; systemd-sysusers muster.conf; systemd-tmpfiles --create muster.conf",
    ]);
    let line = one.ok(&["muster", "init"]);
    let token = line.split_whitespace().find(|word| word.starts_with("muster1_")).expect("a token");
    two.write("/etc/muster/token", token);
    for machine in [two, one] {
        let before = machine.boot_id().expect("it runs");
        machine.run(&["systemctl", "reboot"]);
        machine.wait_until_booted(Some(&before));
        wait_for("both machines in the cluster", Duration::from_secs(120), || {
            one.sees("m1") && one.sees("m2")
        });
    }
    assert!(!two.succeeds(&["test", "-e", "/etc/muster/token"]), "it is used up");
}
