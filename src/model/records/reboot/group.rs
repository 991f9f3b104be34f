//! Reboot groups and the keys of their records.

use std::fmt;
use std::str::FromStr;

use muster_base::ids::MachineId;

use crate::{LOCKSMITH_DIR, REBOOT_DIR};

/// Name of a group of machines that share one reboot lock.
///
/// A name has 1 to 128 bytes and is not `.` or `..`. The name `default` refers to the default group of both locksmith
/// and FleetLock clients.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RebootGroup(Box<str>);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid group name \"{0}\": expected 1 to {MAX_GROUP_NAME_BYTES} bytes, other than \".\" or \"..\"")]
pub struct ParseRebootGroupError(String);

const MAX_GROUP_NAME_BYTES: usize = 128;
const DEFAULT_GROUP: &str = "default";

impl RebootGroup {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns whether this is the default reboot group, which always exists.
    pub fn is_default(&self) -> bool {
        &*self.0 == DEFAULT_GROUP
    }

    /// Returns the store key of the group's reboot lock. CoreOS's locksmith uses the same key.
    pub fn semaphore_key(&self) -> String {
        if self.is_default() {
            format!("{LOCKSMITH_DIR}/semaphore")
        } else {
            format!("{LOCKSMITH_DIR}/groups/{}/semaphore", url_query_escape(&self.0))
        }
    }

    /// Returns the key of the outline of the group's queue. It is beside the locks, which every machine may write.
    pub fn queue_outline_key(&self) -> String {
        format!("{LOCKSMITH_DIR}/groups/{}/queue", url_query_escape(&self.0))
    }

    /// Returns the directory of the group's `RebootRecord`s.
    pub fn records_dir(&self) -> String {
        format!("{REBOOT_DIR}/{}/holders", url_query_escape(&self.0))
    }

    /// Returns the key of a machine's `RebootRecord`.
    pub fn record_key(&self, id: &MachineId) -> String {
        format!("{}/{id}", self.records_dir())
    }

    pub fn handled_triggers_dir(&self) -> String {
        format!("{REBOOT_DIR}/{}/answered", url_query_escape(&self.0))
    }

    pub fn handled_triggers_key(&self, id: &MachineId) -> String {
        format!("{}/{id}", self.handled_triggers_dir())
    }

    /// Returns the key that holds the group's limit on concurrent reboots, if it is set as a percentage.
    pub fn max_unavailable_key(&self) -> String {
        format!("{REBOOT_DIR}/{}/share", url_query_escape(&self.0))
    }

    pub fn key_component(&self) -> String {
        url_query_escape(&self.0)
    }

    pub fn from_key_component(name: &str) -> Option<Self> {
        // Undo the URL query escaping by parsing the name as a form field without a value.
        url::form_urlencoded::parse(name.as_bytes()).next()?.0.parse().ok()
    }

    pub fn policy_key(&self) -> String {
        format!("{REBOOT_DIR}/{}/policy", url_query_escape(&self.0))
    }

    pub fn rebootd_info_dir(&self) -> String {
        format!("{REBOOT_DIR}/{}/members", url_query_escape(&self.0))
    }

    pub fn rebootd_info_key(&self, id: &MachineId) -> String {
        format!("{}/{id}", self.rebootd_info_dir())
    }

    /// Returns the key that pauses the whole group.
    pub fn pause_key(&self) -> String {
        format!("{REBOOT_DIR}/{}/pause", url_query_escape(&self.0))
    }

    pub fn machine_pause_key(&self, id: &MachineId) -> String {
        format!("{}/{id}", self.machine_pauses_dir())
    }

    pub fn machine_pauses_dir(&self) -> String {
        format!("{REBOOT_DIR}/{}/pauses", url_query_escape(&self.0))
    }

    pub fn requests_dir(&self) -> String {
        format!("{REBOOT_DIR}/{}/requests", url_query_escape(&self.0))
    }

    pub fn request_key(&self, id: &MachineId) -> String {
        format!("{}/{id}", self.requests_dir())
    }
}

impl Default for RebootGroup {
    fn default() -> Self {
        Self(DEFAULT_GROUP.into())
    }
}

impl FromStr for RebootGroup {
    type Err = ParseRebootGroupError;

    fn from_str(text: &str) -> Result<Self, ParseRebootGroupError> {
        if text.is_empty() || text.len() > MAX_GROUP_NAME_BYTES || text == "." || text == ".." {
            return Err(ParseRebootGroupError(text.into()));
        }
        Ok(Self(text.into()))
    }
}

impl fmt::Display for RebootGroup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// Returns the machine id in the key of a `RebootRecord` of any group.
pub fn parse_reboot_record_key(key: &str) -> Option<MachineId> {
    parse_machine_id_from_key(key, "holders")
}

/// Returns the machine id in the key of a `RebootRequest` of any group.
pub fn parse_reboot_request_key(key: &str) -> Option<MachineId> {
    parse_machine_id_from_key(key, "requests")
}

/// Returns the machine id in the key of a `RebootdInfo` of any group.
pub fn parse_rebootd_info_key(key: &str) -> Option<MachineId> {
    parse_machine_id_from_key(key, "members")
}

fn parse_machine_id_from_key(key: &str, kind: &str) -> Option<MachineId> {
    let mut parts = key.strip_prefix(REBOOT_DIR)?.strip_prefix('/')?.split('/');
    let (_, directory, id) = (parts.next()?, parts.next()?, parts.next()?);
    if directory != kind || parts.next().is_some() {
        return None;
    }
    id.parse().ok()
}

pub fn is_queue_outline_key(key: &str) -> bool {
    key.starts_with(LOCKSMITH_DIR) && key.ends_with("/queue")
}

/// Returns the group that a key below `REBOOT_DIR` belongs to.
pub fn parse_group_from_key(key: &str) -> Option<RebootGroup> {
    let (name, _) = key.strip_prefix(REBOOT_DIR)?.strip_prefix('/')?.split_once('/')?;
    RebootGroup::from_key_component(name)
}

/// Applies URL query escaping, with `+` for a space, as locksmith does for group names in keys.
fn url_query_escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => {
                escaped.push(char::from(byte));
            }
            b' ' => escaped.push('+'),
            other => escaped.push_str(&format!("%{other:02X}")),
        }
    }
    debug_assert!(!escaped.contains('/'), "{escaped} is not a single key component");
    escaped
}

/// Returns the flag that selects `group` in a suggested command line, with a leading space. The default group needs none.
pub fn group_flag(group: &str) -> String {
    if group == DEFAULT_GROUP {
        String::new()
    } else {
        format!(" --group '{}'", group.replace('\'', r"'\''"))
    }
}
