//! A store with a wiped or stale data directory fails to start and logs recovery steps. Following them restores the
//! member without losing acknowledged writes.

use crate::common;

use common::TIMEOUT;
use common::lab::{Lab, Machine, wait_for};

const STORE: &str = "muster-store.service";

#[test]
fn wiped_or_stale_data_directory_fails_store_until_recovered() {
    let lab = Lab::up(3);
    let mut keys = AcknowledgedKeys::default();
    keys.write(lab.machine(1));
    step!(recover_wiped_member(&lab, &mut keys));
    step!(recover_stale_member(&lab, &mut keys));
    step!(recover_two_wiped_members(&lab, &mut keys));
    lab.machines().for_each(|machine| keys.assert_on(machine));
}

fn recover_wiped_member(lab: &Lab, keys: &mut AcknowledgedKeys) {
    let (first, emptied) = (lab.machine(1), lab.machine(3));
    let old = member_id(first, "m3");
    emptied.ok(&["systemctl", "stop", STORE]);
    emptied.ok(&["rm", "-rf", "/var/lib/muster/store"]);
    assert_refused(emptied, &format!("muster member remove {old}"));
    keys.write(first);
    keys.assert_on(first);
    first.ok(&["muster", "member", "remove", "m3"]);
    first.ok(&["muster", "member", "add", "m3", "https://10.77.0.13:2380"]);
    emptied.start_store();
    wait_for_voter(first, "m3");
    assert_ne!(member_id(first, "m3"), old);
    keys.assert_on(emptied);
}

fn recover_stale_member(lab: &Lab, keys: &mut AcknowledgedKeys) {
    let older = lab.machine(2);
    older.ok(&["systemctl", "stop", STORE]);
    older.ok(&["cp", "-a", "/var/lib/muster/store", "/var/lib/muster/copy"]);
    older.start_store();
    keys.write(older);
    older.ok(&["systemctl", "stop", STORE]);
    older.ok(&["mv", "/var/lib/muster/store", "/var/lib/muster/newest"]);
    older.ok(&["mv", "/var/lib/muster/copy", "/var/lib/muster/store"]);
    assert_refused(older, "its data directory is an older copy");
    keys.write(lab.machine(1));
    older.ok(&["rm", "-rf", "/var/lib/muster/store"]);
    older.ok(&["mv", "/var/lib/muster/newest", "/var/lib/muster/store"]);
    older.start_store();
    wait_for_voter(lab.machine(1), "m2");
    keys.assert_on(older);
}

fn recover_two_wiped_members(lab: &Lab, keys: &mut AcknowledgedKeys) {
    lab.machine(1).ok(&["muster", "member", "move-leader", "m1"]);
    keys.write(lab.machine(1));
    let both = [lab.machine(2), lab.machine(3)];
    for machine in both {
        machine.ok(&["systemctl", "kill", "--signal=KILL", STORE]);
        machine.ok(&["systemctl", "stop", STORE]);
        machine.ok(&["mv", "/var/lib/muster/store", "/var/lib/muster/newest"]);
    }
    both.iter().for_each(|machine| start(*machine));
    for machine in both {
        wait_until_refused(machine, "has run before with a different data directory");
    }
    // Restoring one data directory regains the quorum. The other machine rejoins as a new member.
    let (restored, rejoining) = (both[0], both[1]);
    restored.ok(&["rm", "-rf", "/var/lib/muster/store"]);
    restored.ok(&["mv", "/var/lib/muster/newest", "/var/lib/muster/store"]);
    restored.start_store();
    keys.write(restored);
    restored.ok(&["muster", "member", "remove", "m3"]);
    restored.ok(&["muster", "member", "add", "m3", "https://10.77.0.13:2380"]);
    rejoining.ok(&["rm", "-rf", "/var/lib/muster/store"]);
    rejoining.start_store();
    wait_for_voter(restored, "m3");
}

/// Number of acknowledged keys.
#[derive(Default)]
struct AcknowledgedKeys(usize);

impl AcknowledgedKeys {
    /// Writes five more keys, retrying until the store accepts them.
    #[track_caller]
    fn write(&mut self, machine: Machine<'_>) {
        for number in self.0..self.0 + 5 {
            wait_for("a write", TIMEOUT, || {
                machine.succeeds(&["muster", "kv", "set", &format!("/folders/{number}"), "x"])
            });
        }
        self.0 += 5;
    }

    #[track_caller]
    fn assert_on(&self, machine: Machine<'_>) {
        let listed = machine.ok(&["muster", "--endpoints", &machine.url(), "kv", "ls", "/folders"]);
        assert_eq!(listed.lines().count(), self.0, "on {}: {listed}", machine.name());
    }
}

fn start(machine: Machine<'_>) {
    machine.ok(&["systemctl", "start", "--no-block", STORE]);
}

/// Starts the store and asserts that it fails with the given text in its journal.
#[track_caller]
fn assert_refused(machine: Machine<'_>, expected: &str) {
    start(machine);
    wait_until_refused(machine, expected);
}

#[track_caller]
fn wait_until_refused(machine: Machine<'_>, expected: &str) {
    let shown = |property: &str| machine.ok(&["systemctl", "show", "-P", property, STORE]);
    wait_for("the store to fail", TIMEOUT, || shown("ActiveState") == "failed");
    assert_eq!((shown("ExecMainStatus"), shown("NRestarts")), ("4".into(), "0".into()));
    let invocation = shown("InvocationID");
    let filter = format!("_SYSTEMD_INVOCATION_ID={invocation}");
    wait_for(&format!("{expected:?} in the journal"), TIMEOUT, || {
        machine.ok(&["journalctl", "-o", "cat", &filter]).contains(expected)
    });
}

fn members(machine: Machine<'_>) -> Vec<serde_json::Value> {
    let listed = machine.ok(&["muster", "member", "ls", "-o", "json"]);
    serde_json::from_str(&listed).expect("a list of members")
}

#[track_caller]
fn member_id(machine: Machine<'_>, name: &str) -> String {
    let member = members(machine).into_iter().find(|member| member["name"] == name).expect("such a member");
    member["id"].as_str().expect("an id").to_string()
}

#[track_caller]
fn wait_for_voter(machine: Machine<'_>, name: &str) {
    wait_for(&format!("{name} being a voter"), TIMEOUT, || {
        members(machine).iter().any(|m| m["name"] == name && m["role"] == "voter" && m["running"] == true)
    });
}
