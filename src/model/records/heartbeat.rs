//! Heartbeat records, stored at `/muster/heartbeats/NAME/ID` or `/muster/machines/ID/beats/NAME`.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use muster_base::ids::{MachineId, NameError, UnitName};

use crate::bounded::bounded_records;
use crate::omitted::is_zero;
use crate::{HEARTBEATS_DIR, MACHINES_DIR, RecordTime};

/// Name of a heartbeat, often a unit name.
///
/// Invariant: 1 to 255 bytes without control characters.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct HeartbeatName(Box<str>);

const MAX_NAME_BYTES: usize = 255;

/// Value of a heartbeat key. Most heartbeats only refresh the key's TTL, which does not wake watchers. The value is
/// written again only if it has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct HeartbeatRecord {
    /// Start of the current uninterrupted series of heartbeats.
    pub since: RecordTime,
    /// Seconds without a heartbeat after which the service counts as lost.
    pub ttl: u64,
    pub source: HeartbeatSource,
    /// Process id of the service, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pid: Option<u32>,
    /// The agent's latest connection to the announced port was refused.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub port_closed: bool,
    #[serde(flatten)]
    pub service_info: ServiceInfo,
    #[serde(flatten)]
    pub counters: HeartbeatCounters,
}

bounded_records!(HeartbeatRecord);

/// Counters kept by the heartbeat sender, published at most once a minute.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HeartbeatCounters {
    /// Number of times that heartbeats resumed after a gap longer than a third of the TTL.
    #[serde(skip_serializing_if = "is_zero")]
    #[serde(rename = "late")]
    pub late_count: u64,
    /// Number of times that heartbeats resumed after a gap longer than the TTL.
    #[serde(skip_serializing_if = "is_zero")]
    #[serde(rename = "lost")]
    pub lost_count: u64,
    /// Number of times the main process changed.
    #[serde(skip_serializing_if = "is_zero")]
    pub restarts: u64,
}

/// Service discovery data published with a heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceInfo {
    /// Name of the service. If it is `None`, the name is derived from the heartbeat's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// Network address of the service. If it is `None`, the machine's address applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The machine's address as `muster heartbeat` sees it. It applies only while no agent announces one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine_address: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Labels that distinguish instances, such as `primary` or `rack=7`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// `STATUS=` text from sd_notify(3).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<String>,
}

impl ServiceInfo {
    /// Returns the service to which the heartbeat `name` with this data belongs.
    pub fn service_name<'a>(&'a self, name: &'a HeartbeatName) -> &'a str {
        self.service.as_deref().unwrap_or(name.service())
    }
}

/// Maximum length of a service tag. A tag must fit in one string of a DNS TXT record (RFC 1035, section 3.3).
const MAX_TAG_BYTES: usize = 255;

pub fn validate_tag(tag: &str) -> Result<(), String> {
    if tag.is_empty()
        || tag.len() > MAX_TAG_BYTES
        || tag.contains(|c: char| c.is_control() || c.is_whitespace())
    {
        return Err(format!(
            "a tag must be 1 to {MAX_TAG_BYTES} bytes long, without spaces or control characters"
        ));
    }
    Ok(())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HeartbeatSource {
    /// `muster heartbeat --unit` sends the heartbeats while the unit is active.
    Unit,
    /// `muster heartbeat -- COMMAND` sends the heartbeats while the command runs.
    Command,
    /// The service sends each heartbeat itself, by running `muster heartbeat beat`.
    Beat,
    /// The machine's agent sends the heartbeats on behalf of a unit.
    Agent,
}

impl HeartbeatName {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Encodes the name as a key component. Percent-encodes a leading dot or underscore, and all bytes except letters,
    /// digits and `:-_.\@`.
    pub(super) fn to_key_component(&self) -> String {
        let mut text = String::with_capacity(self.0.len());
        for (position, byte) in self.0.bytes().enumerate() {
            let is_plain = byte.is_ascii_alphanumeric() || b":-_.\\@".contains(&byte);
            // A leading underscore would hide the key, and dots could form `.` or `..`.
            if is_plain && !(position == 0 && b"._".contains(&byte)) {
                text.push(char::from(byte));
            } else {
                text.push_str(&format!("%{byte:02X}"));
            }
        }
        text
    }

    /// Decodes a key component. Accepts only the exact output of `to_key_component`.
    pub(super) fn from_key_component(text: &str) -> Option<Self> {
        let mut bytes = Vec::with_capacity(text.len());
        let mut rest = text.as_bytes();
        while let Some((first, tail)) = rest.split_first() {
            if *first == b'%' {
                let digits = std::str::from_utf8(tail.get(..2)?).ok()?;
                bytes.push(u8::from_str_radix(digits, 16).ok()?);
                rest = &tail[2..];
            } else {
                bytes.push(*first);
                rest = tail;
            }
        }
        let name: Self = String::from_utf8(bytes).ok()?.parse().ok()?;
        (name.to_key_component() == text).then_some(name)
    }

    /// Returns the name under which the heartbeat is expected: without `.service`, and without the `@` of a template.
    pub fn canonical(&self) -> Self {
        let short = self.0.strip_suffix(".service").unwrap_or(&self.0).trim_end_matches('@');
        short.parse().unwrap_or_else(|_| self.clone())
    }

    /// Returns the names of the expectations that this heartbeat counts for, such as `web@1` and `web` for `web@1.service`.
    pub fn expectation_names(&self) -> BTreeSet<Self> {
        [self.canonical()].into_iter().chain(self.service().parse().ok()).collect()
    }

    /// Returns the service that an expected heartbeat of this name stands for.
    pub fn service_unit(&self) -> Option<UnitName> {
        format!("{}.service", self.canonical()).parse().ok()
    }

    /// Returns the name without `.service` and without the `@instance` part.
    pub fn service(&self) -> &str {
        let short = self.0.strip_suffix(".service").unwrap_or(&self.0);
        short.split_once('@').map_or(short, |(template, _)| template)
    }

    /// Returns whether this heartbeat belongs to the service `name`. For example, the heartbeat `web@1.service` matches
    /// both `web@1` and `web`. The `.service` suffix is optional.
    pub fn matches_service(&self, name: &str) -> bool {
        let short =
            |name: &str| name.strip_suffix(".service").unwrap_or(name).trim_end_matches('@').to_string();
        *self.0 == *name || [short(&self.0), self.service().into()].contains(&short(name))
    }
}

impl FromStr for HeartbeatName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let kind = "heartbeat name";
        if text.is_empty() || text.len() > MAX_NAME_BYTES {
            return Err(NameError::Length { kind, text: text.into(), max: MAX_NAME_BYTES });
        }
        match text.chars().find(|c| c.is_control()) {
            Some(bad) => Err(NameError::Character { kind, text: text.into(), bad }),
            None => Ok(Self(text.into())),
        }
    }
}

impl TryFrom<String> for HeartbeatName {
    type Error = NameError;

    fn try_from(text: String) -> Result<Self, NameError> {
        text.parse()
    }
}

impl From<HeartbeatName> for String {
    fn from(name: HeartbeatName) -> String {
        name.0.into()
    }
}

impl fmt::Display for HeartbeatName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl fmt::Display for HeartbeatSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Unit => "unit",
            Self::Command => "command",
            Self::Beat => "beat",
            Self::Agent => "agent",
        })
    }
}

/// Returns the store directory `/muster/heartbeats/NAME`. It has one key for each machine that sends this heartbeat, and
/// each key has its own TTL.
pub fn heartbeats_dir(name: &HeartbeatName) -> String {
    format!("{HEARTBEATS_DIR}/{}", name.to_key_component())
}

/// Returns the store key `/muster/heartbeats/NAME/ID`. A heartbeat at this key has its own TTL, independent of its
/// machine's registration.
pub fn heartbeat_key(name: &HeartbeatName, id: &MachineId) -> String {
    let key = format!("{}/{id}", heartbeats_dir(name));
    debug_assert_eq!(parse_heartbeat_key(&key), Some((name.clone(), id.clone())), "the key must round-trip");
    key
}

/// Returns the key of a heartbeat that is stored in its machine's directory, and so expires when the machine goes
/// offline.
pub fn machine_heartbeat_key(id: &MachineId, name: &HeartbeatName) -> String {
    let key = format!("{MACHINES_DIR}/{id}/beats/{}", name.to_key_component());
    debug_assert_eq!(parse_heartbeat_key(&key), Some((name.clone(), id.clone())), "the key must round-trip");
    key
}

/// Parses a key built by [`heartbeat_key`] or [`machine_heartbeat_key`].
pub fn parse_heartbeat_key(key: &str) -> Option<(HeartbeatName, MachineId)> {
    let relative_to = |directory: &str| key.strip_prefix(directory)?.strip_prefix('/');
    let (name, id) = match relative_to(HEARTBEATS_DIR) {
        Some(rest) => rest.split_once('/')?,
        None => {
            let (id, name) = relative_to(MACHINES_DIR)?.split_once("/beats/")?;
            (name, id)
        }
    };
    Some((HeartbeatName::from_key_component(name)?, id.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeat_key_round_trips() {
        let (name, id) = ("web@1.service".parse().unwrap(), "m1".parse().unwrap());
        let key = heartbeat_key(&name, &id);
        assert_eq!(key, "/muster/heartbeats/web@1.service/m1");
        assert_eq!(parse_heartbeat_key(&key), Some((name.clone(), id.clone())));
        let key = machine_heartbeat_key(&id, &name);
        assert_eq!(key, "/muster/machines/m1/beats/web@1.service");
        assert_eq!(parse_heartbeat_key(&key), Some((name, id)));
    }

    #[test]
    fn other_keys_do_not_parse_as_heartbeats() {
        for key in ["/muster/heartbeats", "/muster/heartbeats/web", "/muster/heartbeats/a/b/c", "/other/a/b"]
        {
            assert_eq!(parse_heartbeat_key(key), None, "{key}");
        }
    }

    #[test]
    fn name_escaping_is_one_to_one() {
        for (name, part) in [
            ("worker-7", "worker-7"),
            ("_x", "%5Fx"),
            ("..", "%2E."),
            ("a/b c", "a%2Fb%20c"),
            ("50%", "50%25"),
            ("müll", "m%C3%BCll"),
        ] {
            let name: HeartbeatName = name.parse().unwrap();
            assert_eq!(heartbeats_dir(&name), format!("/muster/heartbeats/{part}"));
            assert_eq!(HeartbeatName::from_key_component(part), Some(name));
        }
        for foreign in ["_x", "a%2fb", "a%", "%41", "a b", "%FF"] {
            assert_eq!(HeartbeatName::from_key_component(foreign), None, "{foreign}");
        }
        assert!("".parse::<HeartbeatName>().is_err() && "a\nb".parse::<HeartbeatName>().is_err());
    }

    #[test]
    fn instance_matches_its_short_and_template_names() {
        let name: HeartbeatName = "web@1.service".parse().unwrap();
        for called in ["web@1.service", "web@1", "web", "web.service", "web@.service"] {
            assert!(name.matches_service(called), "{called}");
        }
        assert!(!name.matches_service("we") && !name.matches_service("web@2"));
    }

    #[test]
    fn heartbeat_json_omits_empty_fields() {
        for text in [
            r#"{"since":"2026-01-31T12:00:00Z","ttl":5,"source":"beat"}"#,
            r#"{"since":"2026-01-31T12:00:00Z","ttl":5,"source":"agent","pid":7,"address":"10.0.0.7","port":80,"tags":["rack=7"]}"#,
        ] {
            let beat: HeartbeatRecord = serde_json::from_str(text).unwrap();
            assert_eq!(serde_json::to_string(&beat).unwrap(), text);
        }
    }
}
