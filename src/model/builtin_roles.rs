//! Muster's built-in roles. They grant exactly the keys that the daemons and commands use, so any newly used key must be
//! added here, and to [`BuiltinRole::upgrade_permissions`].
//!
//! A trailing `*` matches a key prefix and is required to read or watch a whole directory. A `*` component in the middle
//! matches any one name, but only below `/muster/`.

use serde::{Deserialize, Serialize};

use muster_base::ids::MachineId;

use super::FLAGS_DIR;
use super::homes::{MOVES_DIR, transfer};
use super::records::patch::PATCH_DIR;
use super::records::token::TOKENS_DIR;
use super::{
    ASSIGNMENTS_DIR, CA_RECORD_KEY, CERTIFICATES_DIR, HEARTBEATS_DIR, LEASE_GUARDS_DIR, LOCKSMITH_DIR,
    MACHINE_SETTINGS_DIR, MACHINES_DIR, PLACEMENTS_DIR, REBALANCE_DIR, REBALANCE_REQUEST_KEY, REBOOT_DIR,
    REFUSED_MACHINES_DIR, REVOCATIONS_DIR, SCHEDULER_LEASE_KEY, UNIT_FILES_DIR, UNITS_DIR,
};
use crate::records::budget::BUDGETS_DIR;
use crate::records::expectation::{EXPECTED_DIR, RECEIPTS_DIR};
use crate::records::notify::{MUTES_DIR, NOTIFY_DIR, NOTIFY_LEASE_KEY};
use crate::records::run::RUNS_DIR;

/// Prefix of a machine's user and role name, followed by the machine id.
pub const MACHINE_USER_PREFIX: &str = "machine:";

/// Prefix of a store node's user name, followed by the machine id.
pub const STORE_USER_PREFIX: &str = "store:";

/// The store's predefined role with full access.
pub const ROOT: &str = "root";

/// Role for managing units and reboots. A cluster with a built-in CA also has a user of this name.
pub const OPERATOR: &str = "operator";

/// Role that all machines share.
pub const MACHINE: &str = "machine";
/// Name of the read-only role and its user.
pub const VIEWER: &str = "viewer";

/// HTTP header that lets a client with the root role act as another user. An agent sets it on store requests that it
/// makes for a caller. The caller is identified by its client certificate.
pub const ON_BEHALF_OF_HEADER: &str = "muster-on-behalf-of";

/// A user's access to a unit record: the response to `GET /muster/v1/rights?user=ann&unit=web.service`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitPermissions {
    pub read: bool,
    pub write: bool,
}

/// Key patterns that a role may read and write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RolePermissions {
    pub read: Vec<String>,
    pub write: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BuiltinRole {
    pub name: String,
    pub permissions: RolePermissions,
}

impl RolePermissions {
    /// Returns these permissions without the key patterns that `others` also has.
    pub fn without(&self, others: &Self) -> Self {
        let rest = |patterns: &[String], others: &[String]| {
            patterns.iter().filter(|pattern| !others.contains(pattern)).cloned().collect()
        };
        Self { read: rest(&self.read, &others.read), write: rest(&self.write, &others.write) }
    }

    pub fn is_empty(&self) -> bool {
        self.read.is_empty() && self.write.is_empty()
    }
}

impl BuiltinRole {
    /// Returns the permissions in `current` that a repair revokes. Machines keep the read access that was granted for the
    /// keys that units follow, unless it covers the join tokens.
    pub fn excess_permissions(&self, current: &RolePermissions) -> RolePermissions {
        let mut excess = current.without(&self.permissions);
        let covers_tokens = |pattern: &String| {
            pattern.starts_with(TOKENS_DIR)
                || pattern.split_once('*').is_some_and(|(prefix, _)| TOKENS_DIR.starts_with(prefix))
        };
        excess.read.retain(|pattern| self.name != MACHINE || covers_tokens(pattern));
        excess
    }

    /// Returns the built-in role of this name, if it is one.
    pub fn named(name: &str) -> Option<Self> {
        let shared = cluster_wide_roles().into_iter().find(|role| role.name == name);
        shared.or_else(|| parse_machine_user(name).as_ref().map(machine_role))
    }

    /// Returns the permissions that version 0.3 has added and that `current` lacks. Older ones that an administrator has
    /// revoked stay revoked, and a role that only shares this role's name gets nothing.
    pub fn upgrade_permissions(&self, current: &RolePermissions) -> RolePermissions {
        let new_keys = [
            EXPECTED_DIR,
            FLAGS_DIR,
            MOVES_DIR,
            NOTIFY_DIR,
            NOTIFY_LEASE_KEY,
            PATCH_DIR,
            transfer::ORDERS_DIR,
            transfer::REPORTS_DIR,
        ];
        let mut missing = self.permissions.without(current);
        let is_builtin = missing != self.permissions;
        let is_new = |pattern: &String| {
            is_builtin
                && (new_keys.iter().any(|key| pattern.starts_with(key)) || pattern.ends_with("/policy"))
        };
        missing.read.retain(is_new);
        missing.write.retain(is_new);
        missing
    }

    fn new(
        name: impl Into<String>,
        read: impl IntoIterator<Item = String>,
        write: impl IntoIterator<Item = String>,
    ) -> Self {
        let permissions =
            RolePermissions { read: read.into_iter().collect(), write: write.into_iter().collect() };
        Self { name: name.into(), permissions }
    }
}

/// Returns the user name under which a machine accesses the store, `machine:ID`. The machine's role has the same name.
pub fn machine_user_name(id: &MachineId) -> String {
    format!("{MACHINE_USER_PREFIX}{id}")
}

pub fn store_user_name(id: &MachineId) -> String {
    format!("{STORE_USER_PREFIX}{id}")
}

pub fn parse_machine_user(name: &str) -> Option<MachineId> {
    name.strip_prefix(MACHINE_USER_PREFIX)?.parse().ok()
}

/// Returns the machine id in the user name of a machine or a store node.
pub fn parse_machine_or_store_user(name: &str) -> Option<MachineId> {
    parse_machine_user(name).or_else(|| name.strip_prefix(STORE_USER_PREFIX)?.parse().ok())
}

pub fn machine_role_names(id: &MachineId) -> [String; 2] {
    [MACHINE.into(), machine_user_name(id)]
}

/// Returns the roles `machine`, `operator` and `viewer`.
pub fn cluster_wide_roles() -> [BuiltinRole; 3] {
    [shared_machine_role(), operator_role(), viewer_role()]
}

/// Returns the role of anonymous clients, which has no permissions.
pub fn guest_role() -> BuiltinRole {
    BuiltinRole::new("guest", [], [])
}

/// Returns the role that all machines share. It grants access to the scheduler's keys, because any machine may become
/// the scheduler.
fn shared_machine_role() -> BuiltinRole {
    let read = [
        MACHINES_DIR,
        MACHINE_SETTINGS_DIR,
        UNITS_DIR,
        PLACEMENTS_DIR,
        ASSIGNMENTS_DIR,
        LEASE_GUARDS_DIR,
        REBALANCE_DIR,
        REBOOT_DIR,
        PATCH_DIR,
        BUDGETS_DIR,
        HEARTBEATS_DIR,
        RUNS_DIR,
        FLAGS_DIR,
        EXPECTED_DIR,
        // `muster notify watch` runs as a unit, and obeys the mutes.
        NOTIFY_DIR,
        // Agents enforce the same revocations as the store.
        REVOCATIONS_DIR,
    ]
    .map(subtree_pattern);
    // Machines cannot write run records, so one compromised machine cannot run commands on the others.
    let runs = ["given-up/*", "obstacle"].map(|name| format!("{RUNS_DIR}/*/{name}"));
    // Machines watch the CA record to notice a rotation at once.
    let other_keys = [
        descendants_pattern(UNIT_FILES_DIR),
        SCHEDULER_LEASE_KEY.into(),
        CA_RECORD_KEY.into(),
        subtree_pattern(LOCKSMITH_DIR),
    ];
    BuiltinRole::new(
        MACHINE,
        read.into_iter().chain(other_keys),
        [
            descendants_pattern(PLACEMENTS_DIR),
            descendants_pattern(ASSIGNMENTS_DIR),
            descendants_pattern(BUDGETS_DIR),
            REBALANCE_REQUEST_KEY.into(),
            descendants_pattern(MOVES_DIR),
            format!("{PATCH_DIR}/*/progress"),
            SCHEDULER_LEASE_KEY.into(),
        ]
        .into_iter()
        .chain(runs)
        .chain(reboot_lock_patterns()),
    )
}

/// Returns the role of machine `id`. The role grants write access to the store keys that belong to that machine.
pub fn machine_role(id: &MachineId) -> BuiltinRole {
    let reboots =
        ["holders", "requests", "answered", "members"].map(|name| format!("{REBOOT_DIR}/*/{name}/{id}"));
    let presence = [format!("{MACHINES_DIR}/{id}"), format!("{MACHINES_DIR}/{id}/*")];
    let other_keys = [
        format!("{REFUSED_MACHINES_DIR}/{id}/*"),
        format!("{HEARTBEATS_DIR}/*/{id}"),
        format!("{RECEIPTS_DIR}/*/{id}"),
        format!("{LEASE_GUARDS_DIR}/{id}"),
        format!("{}/{id}/*", transfer::REPORTS_DIR),
        format!("{RUNS_DIR}/*/machines/{id}"),
        format!("{PATCH_DIR}/*/machines/{id}"),
        format!("{PATCH_DIR}/*/packages/{id}"),
    ];
    // Read access comes from the role common to all machines.
    BuiltinRole::new(machine_user_name(id), [], presence.into_iter().chain(other_keys).chain(reboots))
}

fn operator_role() -> BuiltinRole {
    let writable = [
        descendants_pattern(UNITS_DIR),
        descendants_pattern(UNIT_FILES_DIR),
        descendants_pattern(MACHINE_SETTINGS_DIR),
        descendants_pattern(BUDGETS_DIR),
        descendants_pattern(FLAGS_DIR),
        descendants_pattern(RUNS_DIR),
        descendants_pattern(EXPECTED_DIR),
        descendants_pattern(MUTES_DIR),
        descendants_pattern(transfer::ORDERS_DIR),
        descendants_pattern(MOVES_DIR),
        REBALANCE_REQUEST_KEY.into(),
        format!("{REBOOT_DIR}/*/requests/*"),
        format!("{REBOOT_DIR}/*/share"),
        format!("{REBOOT_DIR}/*/policy"),
        format!("{PATCH_DIR}/*/rollout"),
        format!("{PATCH_DIR}/*/schedule"),
        format!("{REBOOT_DIR}/*/pause"),
        format!("{REBOOT_DIR}/*/pauses/*"),
        // Lets operators clear the reboot records of machines that will not return.
        format!("{REBOOT_DIR}/*/holders/*"),
    ];
    BuiltinRole::new(
        OPERATOR,
        viewer_role().permissions.read,
        writable.into_iter().chain(reboot_lock_patterns()),
    )
}

fn viewer_role() -> BuiltinRole {
    let subtrees = [
        FLAGS_DIR,
        MACHINES_DIR,
        MACHINE_SETTINGS_DIR,
        REFUSED_MACHINES_DIR,
        UNITS_DIR,
        PLACEMENTS_DIR,
        ASSIGNMENTS_DIR,
        LEASE_GUARDS_DIR,
        REBALANCE_DIR,
        HEARTBEATS_DIR,
        REBOOT_DIR,
        PATCH_DIR,
        BUDGETS_DIR,
        CERTIFICATES_DIR,
        RUNS_DIR,
        EXPECTED_DIR,
        NOTIFY_DIR,
    ]
    .map(subtree_pattern);
    let other_keys =
        [descendants_pattern(UNIT_FILES_DIR), SCHEDULER_LEASE_KEY.into(), NOTIFY_LEASE_KEY.into()];
    BuiltinRole::new(VIEWER, subtrees.into_iter().chain(other_keys).chain(reboot_lock_patterns()), [])
}

/// Returns the key patterns that match the reboot locks of all groups.
fn reboot_lock_patterns() -> [String; 2] {
    [format!("{LOCKSMITH_DIR}/semaphore"), format!("{LOCKSMITH_DIR}/groups/*")]
}

/// Returns a key pattern that matches both `directory` itself and all keys below it. Recursive reads and watches need
/// permission for both.
fn subtree_pattern(directory: &str) -> String {
    format!("{directory}*")
}

/// Returns a pattern for the contents of a directory.
fn descendants_pattern(directory: &str) -> String {
    format!("{directory}/*")
}

/// Returns a human-readable description of a built-in role.
pub fn role_description(role: &str) -> Option<String> {
    let description = match role {
        "root" => "full access",
        "guest" => "anonymous clients",
        "machine" => "shared permissions of every machine's agent and rebootd",
        "operator" => "users who start units, reboot machines and change settings",
        "viewer" => "read-only users and programs",
        _ => return parse_machine_user(role).map(|id| format!("access to the keys of machine {id}")),
    };
    Some(description.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate as model;
    use crate::records::reboot::RebootGroup;

    fn id() -> MachineId {
        "8cd4acaff41c4de68c0a81e5d0070daa".parse().unwrap()
    }

    #[test]
    fn machine_user_name_round_trips() {
        assert_eq!(machine_user_name(&id()), "machine:8cd4acaff41c4de68c0a81e5d0070daa");
        assert_eq!(parse_machine_user(&machine_user_name(&id())), Some(id()));
        assert_eq!(store_user_name(&id()), "store:8cd4acaff41c4de68c0a81e5d0070daa");
        for other in ["machine", "machine:", "machine:a/b", "store:8cd4", "operator"] {
            assert_eq!(parse_machine_user(other), None, "{other}");
        }
    }

    #[test]
    fn a_machines_own_role_names_it_in_every_pattern() {
        let RolePermissions { read, write } = machine_role(&id()).permissions;
        assert!(read.iter().chain(&write).all(|pattern| pattern.contains(id().as_str())));
        let exact = [
            model::machine_dir(&id()),
            model::records::heartbeat::heartbeat_key(&"web".parse().unwrap(), &id()).replace("/web/", "/*/"),
            RebootGroup::default().record_key(&id()).replace("/default/", "/*/"),
        ];
        for key in exact {
            assert!(write.contains(&key), "{key}: {write:?}");
        }
    }

    #[test]
    fn no_pattern_is_named_twice_or_covered_by_another() {
        for role in cluster_wide_roles().into_iter().chain([machine_role(&id())]) {
            for list in [&role.permissions.read, &role.permissions.write] {
                for (place, pattern) in list.iter().enumerate() {
                    let others = list.iter().enumerate().filter(|(other, _)| *other != place);
                    let covered = others.filter_map(|(_, other)| other.strip_suffix('*'));
                    assert!(
                        covered.clone().all(|begin| !pattern.starts_with(begin)),
                        "{}: {pattern}",
                        role.name
                    );
                    assert_eq!(list.iter().filter(|other| *other == pattern).count(), 1, "{pattern}");
                }
            }
        }
    }

    #[test]
    fn an_upgrade_grants_only_new_permissions_and_only_to_musters_roles() {
        let operator = BuiltinRole::named(OPERATOR).unwrap();
        let narrowed = RolePermissions { read: vec![subtree_pattern(UNITS_DIR)], write: Vec::new() };
        let granted = operator.upgrade_permissions(&narrowed).write;
        assert!(granted.contains(&descendants_pattern(FLAGS_DIR)), "{granted:?}");
        assert!(!granted.contains(&descendants_pattern(UNITS_DIR)), "{granted:?}");
        let foreign = RolePermissions { read: vec!["/shop/*".into()], write: Vec::new() };
        assert!(operator.upgrade_permissions(&foreign).is_empty());
        assert!(operator.upgrade_permissions(&operator.permissions).is_empty());
    }

    #[test]
    fn only_builtin_roles_have_descriptions() {
        for role in cluster_wide_roles().into_iter().chain([machine_role(&id()), guest_role()]) {
            assert!(role_description(&role.name).is_some(), "{}", role.name);
        }
        assert!(role_description(ROOT).is_some());
        assert_eq!(role_description("somebody's"), None);
    }

    #[test]
    fn read_and_write_permissions_are_subtracted_separately() {
        let permissions = |read: &[&str], write: &[&str]| {
            let texts = |list: &[&str]| list.iter().map(|text| text.to_string()).collect();
            RolePermissions { read: texts(read), write: texts(write) }
        };
        let rest = permissions(&["/a", "/b"], &["/a"]).without(&permissions(&["/a"], &["/b"]));
        assert_eq!(rest, permissions(&["/b"], &["/a"]));
        assert!(permissions(&["/a"], &[]).without(&permissions(&["/a"], &[])).is_empty());
    }
}
