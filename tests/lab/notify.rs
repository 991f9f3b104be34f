//! Notifications about real machines, with the packaged sender at a quarter of its delays.

use crate::common::TIMEOUT;
use crate::common::lab::{Lab, Machine, wait_for};
use crate::common::receiver::{Receiver, URL_MARKER};

const DAEMON: &str = "[Service]\nExecStart=/bin/sleep infinity";

fn start_lab() -> (Lab, Receiver) {
    let lab = Lab::up(3);
    lab.enter_network();
    for machine in lab.machines() {
        wait_for("the sender to run by default", TIMEOUT, || {
            machine.succeeds(&["systemctl is-active muster-notify"])
        });
        machine.ok(&["mkdir -p /etc/systemd/system/muster-notify.service.d"]);
        machine.write(
            "/etc/systemd/system/muster-notify.service.d/speed.conf",
            "[Service]\nEnvironment=MUSTER_TEST_NOTIFY_SPEED=4",
        );
        machine.ok(&["systemctl daemon-reload && systemctl restart muster-notify"]);
    }
    (lab, Receiver::start("10.77.0.1"))
}

fn add_channel(machine: Machine<'_>, receiver: &Receiver, name: &str, options: &str) {
    machine.ok(&[&format!("echo {} | muster notify add {name} {options}", receiver.url(name))]);
}

#[track_caller]
fn expect_message(receiver: &Receiver, name: &str, number: usize, state: &str, parts: &[&str]) {
    let message = receiver.request(name, number).json();
    let text = message["text"].as_str().expect("a text");
    assert!(message["state"] == state && parts.iter().all(|part| text.contains(part)), "{message}");
}

/// Waits for a message of an open problem that has all `parts`. On a busy computer, a member may first report that it finds
/// no quorum, which goes to every channel.
#[track_caller]
fn wait_for_problem(receiver: &Receiver, name: &str, parts: &[&str]) {
    let reports_problem = |message: serde_json::Value| {
        let text = message["text"].as_str().expect("a text");
        message["state"] == "open" && parts.iter().all(|part| text.contains(part))
    };
    (1..).find(|number| reports_problem(receiver.request(name, *number).json()));
}

fn was_sent(receiver: &Receiver, name: &str, text: &str) -> bool {
    receiver.requests(name).iter().any(|request| request.body.contains(text))
}

fn wait_until_nothing_is_left_to_send(machine: Machine<'_>) {
    let is_empty = || machine.succeeds(&[r#"muster kv get /muster/notify/sent | grep -F '"incidents":{}'"#]);
    wait_for("an empty ledger", TIMEOUT, is_empty);
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_a_killed_sender_with_fifty_units_gives_one_message_and_its_return_one_more() {
    let (lab, receiver) = start_lab();
    let (one, two) = (lab.machine(1), lab.machine(2));
    one.write("/root/web@.service", DAEMON);
    one.write("/root/db.service", &format!("{DAEMON}\n[X-Fleet]\nMachineMetadata=role=db"));
    one.ok(&["muster machine label m2 role=db && muster machine cordon m1 && muster machine cordon m3"]);
    one.ok(&["cd /root && muster unit submit web@.service && muster unit start db.service 'web@{1..49}'"]);
    one.ok(&["muster machine uncordon m1 && muster machine uncordon m3"]);
    let on_others = |command: &str| [one, lab.machine(3)].map(|machine| machine.ok(&[command]));
    on_others("systemctl stop muster-notify");
    add_channel(one, &receiver, "ops", "");
    one.ok(&["muster notify test ops"]);
    expect_message(&receiver, "ops", 1, "test", &["on m2"]);
    on_others("systemctl start muster-notify");

    two.kill();
    expect_message(
        &receiver,
        "ops",
        2,
        "open",
        &["m2 has been unreachable since", "49 units moved to m1 and m3", "db.service"],
    );
    two.start();
    expect_message(&receiver, "ops", 3, "resolved", &["m2 is no longer unreachable", "db.service"]);
    wait_until_nothing_is_left_to_send(one);
    assert_eq!(receiver.requests("ops").len(), 3);
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_planned_work_gives_no_message() {
    let (lab, receiver) = start_lab();
    let one = lab.machine(1);
    let write = |version: u32| {
        one.write(
            "/root/web@.service",
            &format!("{DAEMON}\nEnvironment=V={version}\n[X-Muster]\nReplicas=2\nUpdate=rolling"),
        )
    };
    write(1);
    one.ok(&["muster unit start /root/web@.service"]);
    add_channel(one, &receiver, "ops", "");
    add_channel(one, &receiver, "reboots", "--reboots");
    write(2);
    one.ok(&["muster unit update /root/web@.service"]);
    let boots = Vec::from_iter(lab.machines().map(|machine| machine.boot_id()));
    one.run(&["muster reboot request --all"]);
    lab.machines().zip(&boots).for_each(|(machine, boot)| machine.wait_until_booted(boot.as_deref()));
    wait_until_nothing_is_left_to_send(one);
    let rollouts: String = receiver.requests("reboots").into_iter().map(|request| request.body).collect();
    assert!(rollouts.contains("rollout has started") && rollouts.contains("rollout has ended"), "{rollouts}");
    assert!(receiver.requests("ops").is_empty(), "{:?}", receiver.requests("ops"));
}

#[test]
fn logs_roles_and_a_lost_quorum() {
    let (lab, receiver) = start_lab();
    let one = lab.machine(1);
    step!(only_a_channel_with_logs_gets_them(one, &receiver));
    step!(only_root_manages_channels(one, &receiver));
    add_channel(one, &receiver, "quorum", "");
    add_channel(one, &receiver, "ping", "--format ping");
    receiver.request("ping", 1);
    one.write("/root/web.service", &format!("{DAEMON}\n[X-Fleet]\nGlobal=true"));
    one.ok(&["muster unit start /root/web.service"]);
    // The command returns once a global unit runs on one machine.
    wait_for("web on all machines", TIMEOUT, || {
        one.ok(&["muster unit ls web"]).matches("running").count() == 3
    });
    lab.machines().skip(1).for_each(|machine| machine.kill());
    let [two, three] = [2, 3].map(|number| format!("m{number} does not answer; it ran web.service."));
    wait_for_problem(&receiver, "quorum", &["m1 finds no quorum", &two, &three]);
    assert!(!one.succeeds(&[&format!(
        "journalctl -o export | grep -a {URL_MARKER} || grep -r {URL_MARKER} /var/lib/muster"
    )]));
}

fn only_a_channel_with_logs_gets_them(one: Machine<'_>, receiver: &Receiver) {
    add_channel(one, receiver, "ops", "");
    add_channel(one, receiver, "logs", "--logs --units crash");
    add_channel(one, receiver, "secret", "--logs --units db");
    one.write("/root/crash.service", "[Service]\nExecStart=/bin/sh -c 'echo private words; sleep 1; exit 3'");
    // The unit prints a part of its secret.
    let print = "ExecStart=/bin/sh -c 'printenv DB | cut -c26-34; sleep 1; exit 3'";
    one.write("/root/db.service", &format!("[Service]\n{print}\n[X-Muster]\nSecretEnvironment=DB=db"));
    one.ok(&[r#"printf '{"user":"db","password":"zebra%s"}' 4711 | muster secret set db"#]);
    one.ok(&["muster unit start --no-block /root/crash.service /root/db.service"]);
    wait_for_problem(receiver, "logs", &["crash.service", "private words"]);
    wait_for_problem(receiver, "secret", &["output withheld", "muster unit logs db.service"]);
    assert!(!was_sent(receiver, "secret", "zebra4711"));
    for command in ["unit status db", "why db", "unit logs db"] {
        let text = one.ok(&[&format!("muster {command} || true")]);
        assert!(text.contains("zebra4711"), "{text}");
    }
    assert!(!one.succeeds(&["grep -r zebra4711 /var/lib/muster"]));
    wait_for_problem(receiver, "ops", &["crash.service"]);
    assert!(!was_sent(receiver, "ops", "private words"));
    one.ok(&["muster unit destroy crash db"]);
}

fn only_root_manages_channels(one: Machine<'_>, receiver: &Receiver) {
    for role in ["operator", "viewer"] {
        one.ok(&[&format!("muster user cert {role} --out /root && muster user grant {role} --roles {role}")]);
    }
    for (command, expected) in [
        ("notify ls", [true, true]),
        ("notify mute --for 1h --units crash", [true, false]),
        ("heartbeat expect dump --every 1day --url", [true, false]),
        ("heartbeat rm dump", [true, false]),
        ("notify add other", [false, false]),
        ("notify test ops", [false, false]),
        ("notify rm ops", [false, false]),
        ("secret get notify.ops", [false, false]),
    ] {
        let url = receiver.url("other");
        let may = |user| {
            one.succeeds(&[&format!(
                "echo {url} | muster --cert /root/{user}.crt --key /root/{user}.key {command}"
            )])
        };
        let viewer = may("viewer");
        assert_eq!([may("operator"), viewer], expected, "{command}");
    }
}
