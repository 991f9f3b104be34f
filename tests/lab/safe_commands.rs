//! Commands without flags, and without a terminal, on a cluster that a workstation has set up.

use crate::common::TIMEOUT;
use crate::common::lab::{Lab, Machine, wait_for};
use crate::workstation::{boot, expect, run_as_ann, shell};

const DB: &str = "[Service]\nExecStart=/bin/sleep infinity\nStateDirectory=db\n";

fn wait_for_status(workstation: Machine<'_>, text: &str) {
    wait_for(text, TIMEOUT, || run_as_ann(workstation, "muster status").1.contains(text));
}

fn resolves(machine: Machine<'_>) -> bool {
    machine.succeeds(&["getent", "hosts", "m1.machine.muster"])
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_commands_without_flags_lose_nothing() {
    let lab = boot(4);
    let workstation = lab.machine(5);
    step!(a_new_cluster_takes_backups_and_passes_on_its_names(&lab, workstation));
    step!(a_move_takes_the_data_along_or_refuses(&lab, workstation));
    step!(a_unit_away_from_its_data_is_a_problem(&lab, workstation));
    step!(a_rollback_returns_once_a_copy_serves(&lab, workstation));
    step!(a_deep_key_stops_no_placement(&lab, workstation));
    step!(a_machine_stays_unless_its_removal_is_confirmed(&lab, workstation));
}

fn a_new_cluster_takes_backups_and_passes_on_its_names(lab: &Lab, workstation: Machine<'_>) {
    expect(
        workstation,
        "muster init --dns admin@m1 admin@m2 admin@m3",
        0,
        &["/var/lib/muster-backup", "muster backup"],
    );
    expect(workstation, "muster machine add admin@m4 && echo a | muster secret set password", 0, &[]);
    assert!(resolves(lab.machine(4)));
    expect(workstation, "muster dns disable", 0, &[]);
    assert!(!lab.machines().take(4).any(resolves));
    expect(workstation, "muster dns enable", 0, &[]);
    assert!(lab.machines().take(4).all(resolves));

    let has_timer = |number| lab.machine(number).succeeds(&["systemctl", "is-active", "muster-backup.timer"]);
    assert_eq!([1, 2, 3, 4].map(has_timer), [true, true, true, false]);
    let back_up = "systemctl start muster-backup; muster -o json backup --verify /var/lib/muster-backup/*";
    assert!(shell(lab.machine(2), back_up).contains("\"secret_key\":true"));
    // The lab has no TPM. This is the beginning of a credential that one has sealed.
    let sealed = "/etc/credstore.encrypted/muster-authority.key";
    let as_if_sealed = format!(
        "touch {sealed}; cp {sealed} /root/key; echo k6iUCUh0RJCQyvL8k8q1 >{sealed}; {back_up}; cp /root/key {sealed}"
    );
    assert!(shell(lab.machine(2), &as_if_sealed).contains("\"secret_key\":false"));
}

fn a_move_takes_the_data_along_or_refuses(lab: &Lab, workstation: Machine<'_>) {
    workstation.write("/home/ann/db.service", DB);
    expect(
        workstation,
        "muster machine cordon m1 m2 m3 && muster unit start db.service && muster machine uncordon m1 m2 m3",
        0,
        &[],
    );
    shell(lab.machine(4), "echo 1 >/var/lib/db/rows");
    expect(workstation, "muster unit move db --to m3", 0, &["with its data"]);
    shell(lab.machine(3), "grep 1 /var/lib/db/rows; echo 2 >/var/lib/db/rows");
    expect(workstation, "muster unit move db --to m4", 1, &["already has data", "--without-data"]);
    shell(lab.machine(3), "ln -s /srv /var/lib/db/outside");
    for command in ["unit move db --to m2", "machine drain --with-data m3"] {
        expect(workstation, &format!("muster {command}"), 1, &["without its newest data?", "--yes"]);
    }
    expect(workstation, "muster status && muster unit ls db", 0, &["Healthy", "m3/"]);
    assert!(!lab.machine(2).succeeds(&["test", "-e", "/var/lib/db"]));
}

fn a_unit_away_from_its_data_is_a_problem(lab: &Lab, workstation: Machine<'_>) {
    lab.machine(3).kill();
    wait_for_status(workstation, "wait for that machine");
    expect(workstation, "muster unit move db --to m2", 1, &["unreachable", "--without-data"]);
    expect(workstation, "muster unit move db --to m2 --without-data", 0, &[]);
    lab.machine(3).start();
    wait_for("m3", TIMEOUT, || !run_as_ann(workstation, "muster status").1.contains("unreachable"));
    for command in ["status", "doctor"] {
        expect(workstation, &format!("! muster {command}"), 0, &["without its data, which is on m3"]);
    }
    expect(workstation, "muster unit move db --to m2", 1, &["came without its data"]);
    expect(workstation, "muster unit move db --to m3 --without-data", 0, &[]);
    wait_for_status(workstation, "Healthy");
    expect(workstation, "muster unit move db --to m2 --without-data && muster unit forget db", 0, &[]);
    wait_for_status(workstation, "Healthy");
}

fn a_rollback_returns_once_a_copy_serves(lab: &Lab, workstation: Machine<'_>) {
    let file = |command: &str| {
        let text =
            format!("[Service]\nExecStart={command}\nUser=caddy\n[X-Muster]\nPort=8080\nUpdate=replace\n");
        workstation.write("/home/ann/web.service", &text);
    };
    file("sh -c 'sleep 4; exec caddy respond --listen :8080 hello'");
    expect(workstation, "muster unit start web.service", 0, &[]);
    file("false");
    expect(workstation, "muster unit start web.service", 1, &["--replace"]);
    expect(workstation, "muster unit start --replace web.service", 1, &[]);
    expect(workstation, "muster unit rollback web", 0, &[]);
    lab.machine_running("web.service").ok(&["curl", "-sf", "127.0.0.1:8080"]);
}

fn a_deep_key_stops_no_placement(lab: &Lab, workstation: Machine<'_>) {
    let directory = "/muster/machines/$(cat /etc/machine-id)/beats/deep";
    shell(
        lab.machine(1),
        &format!(
            "muster kv set {directory}{} 1; muster run -- systemctl restart muster-agent",
            "/a".repeat(500)
        ),
    );
    workstation.write(
        "/home/ann/plain.service",
        "[Service]\nExecStart=/bin/sleep infinity\n[X-Fleet]\nMachineID=m4\n",
    );
    expect(workstation, "muster unit start --wait 1m plain.service && muster heartbeat ls", 0, &["web"]);
    shell(lab.machine(1), &format!("muster kv rm -r {directory}"));
}

fn a_machine_stays_unless_its_removal_is_confirmed(lab: &Lab, workstation: Machine<'_>) {
    for (number, command) in
        [(4, "leave --wait 5s"), (2, "leave --force"), (2, "leave --keep-units"), (2, "install --remove")]
    {
        shell(lab.machine(number), &format!("! muster {command} 2>/root/errors; grep -e --yes /root/errors"));
    }
    expect(workstation, "muster machine remove m2", 1, &["--yes"]);
    wait_for_status(workstation, "Healthy");
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_a_sticky_unit_finds_its_home_in_a_new_cluster() {
    let lab = Lab::up_installed(2);
    let [one, two] = [1, 2].map(|number| lab.machine(number));
    let form_cluster = || {
        let join = shell(one, "muster init >/dev/null; muster token create");
        shell(two, join.lines().find(|line| line.contains("muster join")).expect("the command"));
        wait_for("both machines", TIMEOUT, || shell(one, "muster machine ls").contains("m2"));
    };
    form_cluster();
    one.write("/root/db.service", DB);
    shell(one, "muster machine cordon m1; muster unit start /root/db.service");
    for machine in [one, two] {
        shell(machine, "systemctl stop muster-store");
    }
    for machine in [one, two] {
        shell(machine, "muster leave --force --yes");
    }
    form_cluster();
    // Without its home, the unit would go to the emptier machine.
    one.write("/root/other.service", "[Service]\nExecStart=/bin/sleep infinity\n[X-Fleet]\nMachineID=m2\n");
    shell(one, "muster unit start /root/other.service; muster unit start /root/db.service");
    assert_eq!(lab.machine_running("db.service").name(), "m2");
}
