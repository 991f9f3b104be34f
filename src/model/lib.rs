//! Key layout and record types that the daemons and commands keep in the store, and parsers for unit files and their
//! options.
//!
//! Values are JSON, so that operators can also read and write them with `muster kv`. Functions named `…_key` and `…_dir`
//! build paths, and `parse_…_key` functions take them apart.

mod active_state;
pub mod bounded;
pub mod builtin_roles;
pub mod duplicate_id;
pub mod erasure;
#[cfg(any(test, feature = "test-hooks"))]
pub mod fuzz;
pub mod groups;
pub mod homes;
pub mod images;
pub mod journal;
pub mod lookup;
pub mod migration;
pub mod nearest;
mod omitted;
pub mod options;
pub mod package_history;
mod pattern;
pub mod providers;
pub mod records;
pub mod replicas;
pub mod routine;
pub mod stops;
pub mod time;
pub mod timer_services;
pub mod tree;
pub mod unitfile;
pub mod watched_jobs;
pub mod withdrawal;

pub use active_state::ActiveState;
pub use records::key::{Key, ParseRecordError, Stored};
pub use time::record_time::RecordTime;

use muster_base::ids::{MachineId, UnitName};

/// Root of all Muster keys except locksmith's semaphores.
pub const ROOT: &str = "/muster";

/// Store directory with one subdirectory for each registered machine.
pub const MACHINES_DIR: &str = "/muster/machines";

/// Directory of certificate records. It contains no secrets.
pub const CERTIFICATES_DIR: &str = "/muster/certificates";

/// Directory of the records that revoke the certificates of a machine or user.
pub const REVOCATIONS_DIR: &str = "/muster/certificates/barred";

/// Key of the record with the CA certificates.
pub const CA_RECORD_KEY: &str = "/muster/certificates/authority";

/// Directory with one record per submitted unit.
pub const UNITS_DIR: &str = "/muster/units";

/// Directory of unit files, keyed by hash.
pub const UNIT_FILES_DIR: &str = "/muster/files";

/// Store directory in which the scheduler records the machine that it chose for each unit.
pub const PLACEMENTS_DIR: &str = "/muster/schedule";

/// Directory of the scheduler's assignments. Each machine has a subdirectory, which its agent watches.
pub const ASSIGNMENTS_DIR: &str = "/muster/assignments";

/// Directory with one lease key for each machine that runs `OnPartition=stop` units.
pub const LEASE_GUARDS_DIR: &str = "/muster/guards";

/// Directory that holds the rebalancing request.
pub const REBALANCE_DIR: &str = "/muster/balance";

/// Key that requests rebalancing. It is removed when rebalancing is done.
pub const REBALANCE_REQUEST_KEY: &str = "/muster/balance/request";

pub const SCHEDULER_LEASE_KEY: &str = "/muster/lease/engine";

/// Directory of the settings that users apply to machines at run time.
pub const MACHINE_SETTINGS_DIR: &str = "/muster/settings";

/// Optional name of the cluster, as plain text.
pub const CLUSTER_NAME_KEY: &str = "/muster/settings/cluster/name";

/// Directory of machines that were refused because of a duplicate id.
pub const REFUSED_MACHINES_DIR: &str = "/muster/refused";

/// Directory of the keys that units may follow without a further grant.
pub const FLAGS_DIR: &str = "/muster/flags";
pub const HEARTBEATS_DIR: &str = "/muster/heartbeats";

/// Store directory of the distributed locks that applications take with `muster lock`.
pub const LOCKS_DIR: &str = "/muster/locks";

/// Directory of rebootd's records.
pub const REBOOT_DIR: &str = "/muster/reboot";

/// Store directory of the reboot locks. CoreOS's reboot manager locksmith uses the same path. The default group's lock
/// is the key `semaphore` in this directory.
pub const LOCKSMITH_DIR: &str = "/coreos.com/updateengine/rebootlock";

/// Returns the store directory of a machine's registration. The directory has a TTL, and all keys below it expire with
/// it.
pub fn machine_dir(id: &MachineId) -> String {
    format!("{MACHINES_DIR}/{id}")
}

pub fn machine_info_key(id: &MachineId) -> String {
    format!("{MACHINES_DIR}/{id}/info")
}

pub fn unit_state_key(id: &MachineId, unit: &UnitName) -> String {
    format!("{MACHINES_DIR}/{id}/units/{unit}")
}

pub fn unit_states_dir(id: &MachineId) -> String {
    format!("{MACHINES_DIR}/{id}/units")
}

pub fn unit_record_key(name: &UnitName) -> String {
    format!("{UNITS_DIR}/{name}")
}

pub fn unit_file_key(hash: &str) -> String {
    format!("{UNIT_FILES_DIR}/{hash}")
}

pub fn placement_key(name: &UnitName) -> String {
    format!("{PLACEMENTS_DIR}/{name}")
}

pub fn assignments_dir(id: &MachineId) -> String {
    format!("{ASSIGNMENTS_DIR}/{id}")
}

pub fn unit_assignment_key(id: &MachineId, unit: &UnitName) -> String {
    format!("{ASSIGNMENTS_DIR}/{id}/{unit}")
}

pub fn lease_guard_key(id: &MachineId) -> String {
    format!("{LEASE_GUARDS_DIR}/{id}")
}

/// Extracts the machine id from the store key of a machine's lease, `/muster/guards/ID`.
pub fn parse_lease_guard_key(key: &str) -> Option<MachineId> {
    key.strip_prefix(LEASE_GUARDS_DIR)?.strip_prefix('/')?.parse().ok()
}

pub fn parse_assignment_key(key: &str) -> Option<(MachineId, UnitName)> {
    let (id, unit) = key.strip_prefix(ASSIGNMENTS_DIR)?.strip_prefix('/')?.split_once('/')?;
    Some((id.parse().ok()?, unit.parse().ok()?))
}

/// Returns the store directory of the lock `name` (`muster lock`). It lists the clients that hold the lock or wait for
/// it.
pub fn lock_dir(name: &str) -> String {
    debug_assert!(!name.contains('/'), "{name} is not a single key component");
    format!("{LOCKS_DIR}/{name}")
}

pub fn machine_settings_key(id: &MachineId) -> String {
    format!("{MACHINE_SETTINGS_DIR}/{id}")
}

pub fn parse_machine_settings_key(key: &str) -> Option<MachineId> {
    key.strip_prefix(MACHINE_SETTINGS_DIR)?.strip_prefix('/')?.parse().ok()
}

pub fn refused_machine_key(id: &MachineId, boot_id: &str) -> String {
    debug_assert!(!boot_id.contains('/'), "{boot_id} is not a single key component");
    format!("{REFUSED_MACHINES_DIR}/{id}/{boot_id}")
}

pub fn parse_refused_machine_key(key: &str) -> Option<MachineId> {
    let (id, _) = key.strip_prefix(REFUSED_MACHINES_DIR)?.strip_prefix('/')?.split_once('/')?;
    id.parse().ok()
}

/// Kind of a store key below `/muster/machines/ID`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MachineKey {
    Info,
    Unit(UnitName),
}

/// Parses a key below [`MACHINES_DIR`]. Returns `None` for keys that the scheduler ignores.
pub fn parse_machine_key(key: &str) -> Option<(MachineId, MachineKey)> {
    let mut parts = key.strip_prefix(MACHINES_DIR)?.strip_prefix('/')?.split('/');
    let id = parts.next()?.parse().ok()?;
    let kind = match (parts.next()?, parts.next(), parts.next()) {
        ("info", None, None) => MachineKey::Info,
        ("units", Some(unit), None) => MachineKey::Unit(unit.parse().ok()?),
        _ => return None,
    };
    Some((id, kind))
}

/// Returns the unit name in a key below [`UNITS_DIR`] or [`PLACEMENTS_DIR`].
pub fn parse_unit_key(key: &str) -> Option<UnitName> {
    let name = key.strip_prefix(UNITS_DIR).or_else(|| key.strip_prefix(PLACEMENTS_DIR))?;
    name.strip_prefix('/')?.parse().ok()
}

#[cfg(test)]
mod tests;
