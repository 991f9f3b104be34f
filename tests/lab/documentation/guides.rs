//! Follows the manual's guides on machines with the package.
//!
//! Each command must succeed and print at least the documented lines. A query is repeated until it does, and may exit
//! with any status if its output is documented. `<!-- until m1# COMMAND -->` repeats a hidden command until it
//! succeeds, and `<!-- kill m3# -->` cuts a machine's power. Guides that share a lab clean up in hidden commands.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use super::{Action, JoinToken, Shell, differences, read_steps, reboot_hooks};
use crate::common::TIMEOUT;
use crate::common::lab::{Lab, REPORT_TIMEOUT, binary, step, wait_for};
use crate::common::receiver::Receiver;
use crate::patching::Repository;
use crate::workstation::install_binary;

/// Time after which a command counts as hung, or a query's result as final.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(600);
const RETRY_DELAY: Duration = Duration::from_secs(1);

const SERVICE_GUIDES: [&str; 12] = [
    "follow-a-key",
    "standby",
    "dead-man-switch",
    "failure-messages",
    "floating-address",
    "load-balancer",
    "https",
    "deploy-from-git",
    "image-updates",
    "application",
    "restic",
    "dashboard-proxy",
];
/// This guide needs the image of the service guides. It runs after them, because it reboots a machine.
const HOOKS_GUIDE: &str = "reboot-hooks";
const MACHINE_GUIDES: [&str; 3] = ["production", "patch-and-reboot", "dead-machine"];
const RESTORE_GUIDE: &str = "lost-cluster";
const SINGLE_SERVER_GUIDE: &str = "one-server";

fn is_query(command: &str) -> bool {
    let is_muster_query = [" status", " ls", " why ", " doctor"].iter().any(|word| command.contains(word));
    command.starts_with("muster ") && is_muster_query
        || command.starts_with("curl ")
        || command.starts_with("ping ")
}

fn start_shell(lab: &Lab, machine: usize) -> Shell {
    let mut shell = Shell::start(lab, machine);
    shell.run(&format!("export MUSTER_CLIENT_REQUEST_TIMEOUT={REPORT_TIMEOUT}"), STEP_TIMEOUT, |_| false);
    shell
}

fn follow_guide(lab: &Lab, name: &str) {
    let page = format!("contrib/doc/guides/{name}.md");
    let (mut shells, mut token) = (BTreeMap::new(), JoinToken::default());
    let steps = read_steps(&page);
    assert!(steps.iter().any(|step| !step.expected.is_empty()), "{page} documents no output");
    for step in steps {
        let machine = step.machine.expect("a guide names the machine of each command");
        if step.action == Action::KillMachine {
            lab.machine(machine).kill();
            continue;
        }
        let shell = shells.entry(machine).or_insert_with(|| start_shell(lab, machine));
        let command = token.insert_into(&step.command);
        let may_repeat = step.action == Action::Repeat || is_query(&command);
        let may_fail = may_repeat && !step.expected.is_empty();
        let started = Instant::now();
        let output = loop {
            let (output, status) = shell.run(&command, STEP_TIMEOUT, |_| false);
            let mut missing = differences(&step.expected, &output);
            missing.retain(|line| line.starts_with("missing"));
            if missing.is_empty() && status.is_some_and(|status| status == 0 || may_fail) {
                break output;
            }
            assert!(
                may_repeat && started.elapsed() < STEP_TIMEOUT,
                "{page}:{}: {command}\nstatus {status:?}\n{}\nactual output:\n{}",
                step.line,
                missing.join("\n"),
                output.join("\n")
            );
            std::thread::sleep(RETRY_DELAY);
        };
        println!("m{machine}# {command}    ({:.1?})\n{}", started.elapsed(), output.join("\n"));
        token.update_from(&output);
    }
}

fn follow_guides(lab: &Lab, names: &[&str]) {
    names.iter().for_each(|name| step(name, || follow_guide(lab, name)));
}

#[test]
fn every_guide_is_followed_by_a_test() {
    let mut followed =
        [&SERVICE_GUIDES[..], &MACHINE_GUIDES, &[HOOKS_GUIDE, RESTORE_GUIDE, SINGLE_SERVER_GUIDE, "tour"]]
            .concat();
    followed.sort_unstable();
    let entries = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/contrib/doc/guides")).unwrap();
    let mut pages: Vec<_> =
        entries.map(|entry| entry.unwrap().path().file_stem().unwrap().display().to_string()).collect();
    pages.sort();
    assert_eq!(pages, followed);
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_guides_about_services_work() {
    let lab = Lab::up_with_releases(3, "trixie+podman");
    lab.enter_network();
    let receiver = Receiver::start("10.77.0.1");
    lab.machine(1).write("/root/webhook-url.txt", &receiver.url("ops"));
    lab.machine(1).write("/root/dead-man-url.txt", &receiver.url("outside"));
    follow_guides(&lab, &SERVICE_GUIDES);
    assert!(receiver.request("ops", 1).json()["text"].is_string());
    step(HOOKS_GUIDE, || reboot_hooks::check_effects(&lab, || follow_guide(&lab, HOOKS_GUIDE)));
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_guides_about_machines_work() {
    // The repository moves its thread into the first lab's network.
    let backup = std::thread::spawn(maintain_a_cluster).join().expect("the first lab");
    let lab = Lab::up_installed(3);
    lab.machine(1).write("/root/backup.base64", &backup);
    lab.machine(1).ok(&["base64 -d /root/backup.base64 >/root/backup"]);
    follow_guides(&lab, &[RESTORE_GUIDE]);
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_the_guide_for_one_server_works() {
    let lab = Lab::up_bare(1);
    let (one, repository) = (lab.machine(1), Repository::serve(&lab, &["app"]));
    let receiver = Receiver::start("10.77.0.1");
    install_binary(one, Path::new(binary()));
    one.ok(&["mv /usr/local/bin/muster /root/muster-linux-x86_64"]);
    one.write("/etc/profile.d/topic.sh", &format!("URL={}", receiver.url("me")));
    follow_guides(&lab, &[SINGLE_SERVER_GUIDE]);
    one.ok(&["! $(cut -d ' ' -f 7- /etc/cron.d/nightly-dump)"]);
    receiver.request("me", 1);
    repository.publish(&["app", "2", "touch /run/reboot-required"]);
    let boot = one.boot_id();
    one.ok(&["muster patch start"]);
    one.wait_until_booted(boot.as_deref());
    wait_for("the rollout", STEP_TIMEOUT, || one.succeeds(&["muster patch status | grep 'done: 1 patched'"]));
}

/// Follows the guides that need a spare machine. Returns the cluster's daily backup in Base64.
fn maintain_a_cluster() -> String {
    let lab = Lab::up_installed(4);
    let repository = Repository::serve(&lab, &["app"]);
    // The guide's shell runs on m1, so only m2 needs a reboot.
    repository.publish(&["app", "2", "[ $(hostname) != m2 ] || touch /run/reboot-required"]);
    follow_guides(&lab, &MACHINE_GUIDES);
    step!(a_trigger_command_needs_no_path(&lab));
    lab.machine(1)
        .ok(&["systemctl start muster-backup && base64 $(ls -t /var/lib/muster-backup/* | head -n 1)"])
}

fn a_trigger_command_needs_no_path(lab: &Lab) {
    let machine = lab.machine(4);
    machine.write("/usr/bin/needs-restarting", "#!/bin/sh\n[ \"$1\" != -r ]");
    let settings = "[rebootd]\nstrategy = 'off'\ntrigger_command = 'needs-restarting -r'";
    machine.write("/etc/muster/muster.toml.d/trigger.toml", settings);
    machine.ok(&["chmod +x /usr/bin/needs-restarting && systemctl restart muster-rebootd"]);
    wait_for("the required reboot", TIMEOUT, || {
        machine.succeeds(&["muster reboot status | grep 'triggered by needs-restarting -r'"])
    });
}
