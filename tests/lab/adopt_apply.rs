//! Adopting services of the host, and applying a folder of units.

use std::path::Path;

use serde_json::Value;

use crate::common::TIMEOUT;
use crate::common::lab::{Lab, Machine, wait_for};

const SITE: &str = "[Unit]\nConditionPathExists=!/root/hold\n[Service]\nExecStart=/bin/sleep infinity\n\
                    [Install]\nWantedBy=multi-user.target\n";
const SLEEP: &str = "[Service]\nExecStart=/bin/sleep infinity\n";

#[test]
fn adopted_services_and_applied_folders() {
    let lab = Lab::up(3);
    let one = lab.machine(1);
    step!(adoption_changes_nothing_on_the_host(&lab));
    step!(commands_refuse_what_they_cannot_do(one));
    step!(example_folders_pass_a_dry_run(one));
    step!(folder_is_applied_once(one));
    step!(updates_and_pruning_respect_plan_and_budget(one));
    step!(reboot_waits_for_budget_and_service(&lab));
    step!(release_leaves_the_service_running(one));
}

/// Runs `muster` with `words`, checks its exit status, and returns its standard output and error.
#[track_caller]
fn muster(machine: Machine<'_>, status: i32, words: &str) -> String {
    let output = machine.run(&["muster"].into_iter().chain(words.split(' ')).collect::<Vec<_>>());
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert_eq!(output.status.code(), Some(status), "muster {words}: {text}");
    text
}

#[track_caller]
fn assert_says(machine: Machine<'_>, status: i32, words: &str, expected: &str) {
    let text = muster(machine, status, words);
    assert!(text.contains(expected), "muster {words}: {text}");
}

#[track_caller]
fn wait_until_says(machine: Machine<'_>, command: &str, expected: &str) {
    wait_for(&format!("`{command}` to print {expected}"), TIMEOUT, || {
        String::from_utf8_lossy(&machine.run(&["sh", "-c", command]).stdout).contains(expected)
    });
}

fn site_properties(machine: Machine<'_>) -> String {
    machine.ok(&["systemctl", "show", "-p", "MainPID,InvocationID,FragmentPath,DropInPaths", "site"])
}

fn adoption_changes_nothing_on_the_host(lab: &Lab) {
    for machine in lab.machines() {
        machine.write("/etc/systemd/system/site.service", SITE);
        machine.ok(&["systemctl", "enable", "--now", "site"]);
    }
    let (one, before) = (lab.machine(1), lab.machines().map(site_properties).collect::<Vec<_>>());
    let adopt = "unit adopt site --machine m1,m2,m3 --port 80 --health-check tcp:2379 --budget site";
    assert_says(one, 0, adopt, "site.service: adopted on m3/");
    assert_says(one, 0, "budget set site --max-unavailable 1", "at most 1 of 3");
    wait_until_says(one, "muster unit ls | grep -c 'running  adopted$'", "3");
    wait_until_says(one, "muster heartbeat ls | grep -c site.service", "3");
    assert_says(one, 0, "unit status site", "--health-check tcp:2379");
    muster(one, 0, "run --budget site -- true");
    assert_says(one, 0, "unit logs site", "Started site.service");
    lab.machine(3).ok(&["systemctl", "restart", "muster-agent"]);
    wait_until_says(one, "muster unit ls | grep -c 'running  adopted$'", "3");
    assert_eq!(lab.machines().map(site_properties).collect::<Vec<_>>(), before);
}

fn commands_refuse_what_they_cannot_do(one: Machine<'_>) {
    one.write("/root/clash/site.service", SLEEP);
    for words in ["unit stop site", "unit destroy site", "unit start --replace /root/clash/site.service"] {
        assert_says(one, 1, words, "site.service is adopted");
    }
    assert_says(one, 1, "apply /root/clash", "site.service is adopted");
    one.ok(&["ln", "-s", "/usr/bin/muster", "/root/fleetctl"]);
    let submitted = one.run(&["/root/fleetctl", "submit", "/root/clash/site.service"]);
    assert!(String::from_utf8_lossy(&submitted.stderr).contains("site.service is adopted"), "{submitted:?}");
    one.ok(&["ln", "-s", "/dev/null", "/etc/systemd/system/masked.service"]);
    assert_says(one, 1, "unit adopt masked --machine m1", "the unit is masked");
    assert_says(one, 1, "unit adopt nothing --machine m1", "no such unit");
    assert_says(one, 1, "unit ls masked nothing", "no unit matches \"masked\"");
}

fn example_folders_pass_a_dry_run(one: Machine<'_>) {
    let entries = |directory: &Path| {
        std::fs::read_dir(directory)
            .expect("list the examples")
            .map(|entry| entry.expect("list the examples").path())
    };
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("contrib/examples");
    one.ok(&["for name in shop-db db-passwords; do echo password | muster secret set $name; done"]);
    for folder in entries(&examples).filter(|path| path.is_dir()) {
        let copy = |path: &Path| {
            format!(
                "/root/examples/{}",
                path.strip_prefix(&examples).expect("a path of an example").display()
            )
        };
        for file in entries(&folder).filter(|path| path.is_file()) {
            one.write(&copy(&file), &std::fs::read_to_string(&file).expect("read an example"));
        }
        assert_says(one, 2, &format!("apply --dry-run {}", copy(&folder)), "create");
    }
}

fn generations(one: Machine<'_>) -> String {
    one.ok(&["sh", "-c", "for key in $(muster kv ls --sort /muster/units); do muster kv get $key; done"])
}

fn folder_is_applied_once(one: Machine<'_>) {
    let job = "[Service]\nType=oneshot\nExecStart=/bin/true\n";
    let counted = format!("{SLEEP}[X-Muster]\nBudget=db\nUpdateHealthy=0\n");
    for (name, text) in [
        ("a.service", counted.as_str()),
        ("b.service", &counted),
        ("once.service", job),
        ("plain@.service", SLEEP),
        ("report.service", job),
        ("report.timer", "[Timer]\nOnActiveSec=1d\n"),
        ("README.md", "Units.\n"),
        ("wrong.service", "[X-Muster]\nReplica=2\n"),
    ] {
        one.write(&format!("/root/units/{name}"), text);
    }
    assert_says(one, 1, "apply /root/units", "wrong.service");
    one.ok(&["mv", "/root/units/wrong.service", "/root/units/wrong.service~"]);
    assert_says(one, 2, "apply /root/units --dry-run", "skipped: README.md");
    assert_says(one, 1, "unit ls a", "no unit matches");
    assert_says(one, 0, "apply /root/units", "once.service: finished");
    let report: Value = serde_json::from_str(&muster(one, 3, "-o json unit status report")).expect("JSON");
    assert_ne!(report[0]["record"]["desired"], "launched");
    let before = generations(one);
    one.ok(&["sed", "-i", "s/$/\r/", "/root/units/b.service"]);
    assert_says(one, 0, "apply /root/units --prune --dry-run", "nothing would change");
    assert_says(one, 0, "apply /root/units --prune", "nothing to change");
    assert_eq!(generations(one), before);
}

fn updates_and_pruning_respect_plan_and_budget(one: Machine<'_>) {
    let plan = || {
        let plan: Value =
            serde_json::from_str(&muster(one, 2, "-o json apply /root/units --prune --dry-run"))
                .expect("JSON");
        format!("apply /root/units --prune --if-plan {}", plan["plan"].as_str().expect("a plan number"))
    };
    one.write("/root/hand.service", SLEEP);
    muster(one, 0, "unit start /root/hand.service");
    assert_says(one, 1, "unit adopt hand --machine m1", "a cluster unit already");
    muster(one, 0, "budget set db --max-unavailable 1");
    one.write("/root/other/units/x.service", SLEEP);
    assert_says(one, 1, "apply /root/other/units --prune", "give it its own name");
    assert_says(one, 1, "apply /root/other/units --prune --name units", "but budget db allows 1");
    assert_says(one, 1, "apply /root/other/units --prune --name units --force", "Destroy every unit");
    assert_says(one, 1, "apply /root/other --prune", "has no unit files");
    one.ok(&["rm", "/root/units/once.service"]);
    let outdated = plan();
    one.ok(&["sed", "-i", "s/infinity/1000d/", "/root/units/a.service", "/root/units/b.service"]);
    assert_says(one, 1, &outdated, "out of date");
    let applied = muster(one, 0, &plan());
    assert!(
        applied.contains("once.service: destroyed") && applied.contains("b.service: updated"),
        "{applied}"
    );
    assert_says(one, 0, "unit cat b", "1000d");
    muster(one, 0, "unit status a b hand site");
}

fn reboot_waits_for_budget_and_service(lab: &Lab) {
    let [one, two, three] = [1, 2, 3].map(|number| lab.machine(number));
    three.ok(&["systemctl", "stop", "site"]);
    wait_until_says(one, "muster budget ls", "site.service on m3/");
    assert_says(one, 3, "unit status site", "inactive");
    two.write("/root/hold", "");
    let boot = two.boot_id();
    muster(one, 0, "reboot request --machine m2 --reason test");
    wait_until_says(one, "muster -o json reboot status", "budget site: at most 1 of 3");
    assert_eq!(two.boot_id(), boot);
    three.ok(&["systemctl", "start", "site"]);
    wait_until_says(
        one,
        "muster -o json reboot status",
        "site.service ran before the reboot, and has not started",
    );
    assert_ne!(two.boot_id(), boot);
    two.ok(&["sh", "-c", "rm /root/hold && systemctl start site"]);
    wait_until_says(one, "muster kv ls -r /muster/reboot | grep -c /holders/", "0");
}

fn release_leaves_the_service_running(one: Machine<'_>) {
    let before = site_properties(one);
    assert_says(one, 0, "unit release site --machine m1", "released on m1/");
    wait_until_says(one, "muster heartbeat ls | grep -c site.service", "2");
    assert_says(one, 1, "unit release site --machine m1", "is not adopted on m1/");
    muster(one, 0, "unit release site");
    assert_says(one, 1, "unit ls site", "no unit matches");
    wait_until_says(one, "muster kv ls -r /muster/machines | grep -c site.service", "0");
    assert_eq!(site_properties(one), before);
}
