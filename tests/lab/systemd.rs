//! Behaviour that depends on details of systemd: aliases, links, sandboxes and warnings.

use crate::common::TIMEOUT;
use crate::common::lab::{Lab, Machine, wait_for};

const SERVICE: &str = "[Service]\nExecStart=/bin/sleep infinity\n";
const GUARDED: &str = "TimeoutStopSec=5\n[X-Muster]\nOnPartition=stop\n";

#[test]
fn aliases_links_and_sandboxes_work_on_recent_systemd() {
    let lab = Lab::up_with_releases(1, "trixie");
    let machine = lab.machine(1);
    step!(new_units_are_not_changed_on_disk(machine));
    step!(an_alias_has_a_heartbeat(machine));
    step!(removal_keeps_the_links_of_also_units(machine));
    step!(sandboxed_units_run_the_start_check(machine));
    step!(a_template_does_not_block_the_stop_deadline(machine));
    step!(only_new_files_are_rejected_for_typos(machine));
}

fn start(machine: Machine<'_>, name: &str, text: &str) {
    let path = format!("/root/{name}");
    machine.write(&path, text);
    machine.ok(&["muster", "unit", "start", &path]);
}

fn property(machine: Machine<'_>, unit: &str, name: &str) -> String {
    machine.ok(&["systemctl", "show", "-P", name, unit])
}

fn new_units_are_not_changed_on_disk(machine: Machine<'_>) {
    for (name, install) in [("plain.service", ""), ("real.service", "[Install]\nAlias=nick.service")] {
        start(machine, name, &format!("{SERVICE}{install}"));
        assert_eq!(property(machine, name, "NeedDaemonReload"), "no", "{name}");
    }
}

fn an_alias_has_a_heartbeat(machine: Machine<'_>) {
    // With this TTL, only a signal from systemd can end the heartbeat in time.
    machine.ok(&["systemd-run", "muster", "heartbeat", "--unit", "nick.service", "--ttl", "1h"]);
    let beats = || machine.ok(&["muster", "heartbeat", "ls"]).contains("nick");
    wait_for("the heartbeat to begin", TIMEOUT, beats);
    machine.ok(&["systemctl", "stop", "real"]);
    wait_for("the heartbeat to end", TIMEOUT, || !beats());
}

fn removal_keeps_the_links_of_also_units(machine: Machine<'_>) {
    let install = "[Install]\nWantedBy=multi-user.target\n";
    machine.write("/etc/systemd/system/host.service", &format!("{SERVICE}{install}"));
    start(machine, "app.service", &format!("{SERVICE}{install}Also=real.service host.service"));
    machine.ok(&["muster", "unit", "destroy", "app"]);
    let links = machine.ok(&["find", "/run/systemd/system", "-type", "l"]);
    for (name, exists) in [("real", true), ("nick", true), ("app", false), ("host", false)] {
        assert_eq!(links.contains(&format!("/{name}.service")), exists, "{name}: {links}");
    }
}

fn sandboxed_units_run_the_start_check(machine: Machine<'_>) {
    machine.ok(&["sh", "-c", "mkdir -p /srv/jail && cp -P /bin /lib* /srv/jail"]);
    let sandbox = "RootDirectory=/srv/jail\nBindReadOnlyPaths=/usr\nPrivateNetwork=yes\n";
    start(machine, "jailed.service", &format!("{SERVICE}{sandbox}{GUARDED}"));
    assert_eq!(property(machine, "jailed", "ActiveState"), "active");
    machine.ok(&["muster", "unit", "stop", "jailed"]);
    machine.run(&["systemctl", "start", "jailed"]);
    assert_eq!(property(machine, "jailed", "MainPID"), "0");
}

fn a_template_does_not_block_the_stop_deadline(machine: Machine<'_>) {
    machine.write("/root/echo@.service", &format!("{SERVICE}{GUARDED}"));
    start(machine, "echo.socket", "[Socket]\nListenStream=127.0.0.1:7007\nAccept=yes");
    let drop_in = "/run/systemd/system/echo@.service.d/50-muster.conf";
    wait_for("the template", TIMEOUT, || machine.succeeds(&["grep", "-q", "stops within", drop_in]));
    machine.ok(&["timeout", "60", "muster", "guard", "--end"]);
}

fn only_new_files_are_rejected_for_typos(machine: Machine<'_>) {
    let submit = |text: &str, unit: &str, status: i32| {
        machine.write("/root/typo@.service", text);
        let output = machine.run(&["muster", "unit", "submit", &format!("/root/{unit}")]);
        assert_eq!(output.status.code(), Some(status), "{output:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    let misspelled = format!("{SERVICE}[x-fleet]\nGlobal=true");
    assert!(submit(&misspelled, "typo@1", 1).contains("did you mean [X-Fleet]?"));
    let warnings = submit(&format!("{SERVICE}Enviroment=A=1"), "typo@1", 0);
    assert!(warnings.contains("line 3: Unknown key 'Enviroment'"), "{warnings}");

    // Store the template as an earlier release did.
    let old = muster_ops::parse_unit(&"typo@.service".parse().expect("name"), misspelled).expect("text");
    let record = serde_json::to_string(&old.record).expect("record");
    machine.ok(&["muster", "kv", "set", &format!("/muster/files/{}", old.record.hash), &old.text]);
    machine.ok(&["muster", "kv", "set", "/muster/units/typo@.service", &record]);
    submit(&old.text, "typo@2", 0);
}
