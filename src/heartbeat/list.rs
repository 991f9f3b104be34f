//! Lists the live heartbeats.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::Serialize;

use super::HeartbeatError;
use crate::client::{Client, GetOptions, KeyNode};
use crate::ids::MachineId;
use crate::model::heartbeat_record::{HeartbeatName, HeartbeatRecord, parse_heartbeat_key};
use crate::model::machine::MachineInfo;
use crate::model::{self, HEARTBEATS, MACHINES, MachineKey};

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct HeartbeatStatus {
    /// The service's name.
    pub name: HeartbeatName,
    /// The machine on which the service runs.
    pub machine: MachineId,
    /// The machine's host name, if the machine is registered.
    pub hostname: Option<String>,
    /// The service's own address, or else its machine's first address.
    pub address: Option<String>,
    /// `alive`, or `late` if at most a third of the TTL is left.
    pub state: &'static str,
    /// Seconds until the heartbeat expires, rounded up; `None` if unknown or without a TTL.
    pub left: Option<u64>,
    /// The stored record; `None` if it cannot be parsed.
    pub beat: Option<HeartbeatRecord>,
}

impl HeartbeatStatus {
    /// Returns the declared service name, or else the heartbeat name without its instance part.
    pub fn service(&self) -> &str {
        let named = self.beat.as_ref().and_then(|beat| beat.place.service.as_deref());
        named.unwrap_or_else(|| self.name.service())
    }

    pub fn port(&self) -> Option<u16> {
        self.beat.as_ref().and_then(|beat| beat.place.port)
    }

    /// Returns the machine's host name, or its id if that is unknown.
    pub fn host(&self) -> &str {
        self.hostname.as_deref().unwrap_or(self.machine.as_str())
    }

    /// Returns whether `name` matches the declared service or the heartbeat name (see [`HeartbeatName::is_called`]).
    pub fn matches_name(&self, name: &str) -> bool {
        let service = self.beat.as_ref().and_then(|beat| beat.place.service.as_deref());
        self.name.matches_service(name) || service == Some(name)
    }
}

#[derive(Clone, Debug, Default)]
pub struct HeartbeatList {
    /// Sorted by name and machine.
    pub heartbeats: Vec<HeartbeatStatus>,
    /// Store keys of the heartbeats.
    pub keys: BTreeSet<String>,
    /// Index of the earlier of the two store reads. Later changes may or may not be included.
    pub index: u64,
}

/// Returns the heartbeats that match `name`, or all for `None`.
pub async fn list(client: &Client, name: Option<&str>) -> Result<HeartbeatList, HeartbeatError> {
    // A heartbeat that moves between the directories during these reads may appear twice.
    let (own, own_index) = read(client, HEARTBEATS).await?;
    let (machines, index) = read(client, MACHINES).await?;
    let mut found = BTreeMap::new();
    let mut infos = BTreeMap::new();
    for node in own.iter().chain(&machines) {
        collect(node, node, &mut found, &mut infos);
    }
    let index = own_index.min(index);
    Ok(HeartbeatList { index, ..build_list(found, &infos, name) })
}

/// Adds host names and addresses to the heartbeats, filters them by `name` and sorts them.
pub(super) fn build_list(
    found: BTreeMap<String, HeartbeatStatus>,
    infos: &BTreeMap<MachineId, MachineInfo>,
    name: Option<&str>,
) -> HeartbeatList {
    let mut listing = HeartbeatList::default();
    // Reverse order puts keys in machine directories first, so that the agent's record wins over a duplicate.
    for (key, mut line) in found.into_iter().rev() {
        if let Some(info) = infos.get(&line.machine) {
            line.hostname = Some(info.hostname.clone());
            let first = info.addresses.first().filter(|text| is_address(text));
            line.address = line.address.or(first.cloned());
        }
        if name.is_none_or(|name| line.matches_name(name)) {
            listing.heartbeats.push(line);
            listing.keys.insert(key);
        }
    }
    listing.heartbeats.sort_by(|a, b| (&a.name, &a.machine).cmp(&(&b.name, &b.machine)));
    // A heartbeat with a key in both directories is listed once.
    listing
        .heartbeats
        .dedup_by(|later, first| (&later.name, &later.machine) == (&first.name, &first.machine));
    listing
}

/// Returns the directory, if it exists, and the store's index.
async fn read(client: &Client, folder: &str) -> Result<(Option<KeyNode>, u64), HeartbeatError> {
    let options = GetOptions { recursive: true, sorted: true, quorum: Some(true) };
    match client.get(folder, &options).await {
        Ok(answer) => Ok((Some(answer.node), answer.index)),
        Err(error) if error.is_not_found() => Ok((None, error.api().map_or(0, |api| api.index))),
        Err(cause) => Err(HeartbeatError::store("list the heartbeats")(cause)),
    }
}

/// Collects heartbeats and machine infos under `node`. `mortal` is the nearest ancestor with a TTL, or the root.
fn collect(
    node: &KeyNode,
    mortal: &KeyNode,
    found: &mut BTreeMap<String, HeartbeatStatus>,
    infos: &mut BTreeMap<MachineId, MachineInfo>,
) {
    let mortal = if node.expiration.is_some() { node } else { mortal };
    if node.dir {
        node.nodes.iter().for_each(|node| collect(node, mortal, found, infos));
    } else if let Some((name, machine)) = parse_heartbeat_key(&node.key) {
        // A key that has expired but is not deleted yet has an expiration and no TTL.
        let left = mortal.expiration.as_ref().map(|_| mortal.ttl.unwrap_or(0).try_into().unwrap_or(0));
        found.insert(node.key.clone(), parse_status(name, machine, node.value.as_deref(), left));
    } else if let Some((id, MachineKey::Info)) = model::parse_machine_key(&node.key)
        && let Some(info) = node.value.as_deref().and_then(|value| serde_json::from_str(value).ok())
    {
        infos.insert(id, info);
    }
}

/// Builds a status from a stored value and the remaining TTL in seconds.
pub(super) fn parse_status(
    name: HeartbeatName,
    machine: MachineId,
    value: Option<&str>,
    left: Option<u64>,
) -> HeartbeatStatus {
    let beat: Option<HeartbeatRecord> = value.and_then(|value| serde_json::from_str(value).ok());
    let is_late = matches!((left, &beat), (Some(left), Some(beat)) if 3 * left <= beat.ttl);
    let address = beat.as_ref().and_then(|beat| beat.place.address.clone()).filter(|text| is_address(text));
    let state = if is_late { "late" } else { "alive" };
    HeartbeatStatus { name, machine, hostname: None, address, state, left, beat }
}

/// Returns whether `text` is an IP address or host name. The text is untrusted and ends up in configuration files and
/// shells.
fn is_address(text: &str) -> bool {
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    text.parse::<IpAddr>().is_ok() || !text.starts_with('-') && text.split('.').all(is_label)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(ttl: Option<i64>, value: &str) -> KeyNode {
        KeyNode {
            key: "/muster/heartbeats/web/m1".into(),
            value: Some(value.into()),
            expiration: Some("2026-01-31T12:00:00Z".into()),
            ttl,
            ..KeyNode::default()
        }
    }

    fn one(folder: KeyNode) -> HeartbeatStatus {
        let (mut found, mut infos) = (BTreeMap::new(), BTreeMap::new());
        collect(&folder, &folder, &mut found, &mut infos);
        found.into_values().next().unwrap()
    }

    fn below(node: KeyNode) -> KeyNode {
        KeyNode { dir: true, nodes: vec![node], ..KeyNode::default() }
    }

    const BEAT: &str = r#"{"since":"2026-01-31T12:00:00Z","ttl":6,"source":"unit","pid":7}"#;

    #[test]
    fn a_heartbeat_is_late_in_the_last_third_of_its_time() {
        let states: Vec<_> = [6, 3, 2, 1].map(|left| one(below(node(Some(left), BEAT))).state).into();
        assert_eq!(states, ["alive", "alive", "late", "late"]);
        let due = one(below(node(None, BEAT)));
        assert_eq!((due.state, due.left), ("late", Some(0)));
    }

    #[test]
    fn one_that_lives_with_its_machine_has_the_time_of_that() {
        let beat = KeyNode { expiration: None, ..node(None, BEAT) };
        let machine =
            KeyNode { ttl: Some(4), expiration: Some("2026-01-31T12:00:00Z".into()), ..below(beat) };
        assert_eq!(one(below(machine)).left, Some(4));
    }

    #[test]
    fn an_address_is_nothing_that_a_shell_would_run() {
        for (text, is_good) in [
            ("10.0.0.1", true),
            ("fd00::1", true),
            ("db.example.org", true),
            ("$(id)", false),
            ("a\nb", false),
            (".", false),
            ("-v", false),
        ] {
            assert_eq!(is_address(text), is_good, "{text}");
        }
    }

    #[test]
    fn a_value_that_is_not_understood_hides_no_heartbeat() {
        let line = one(below(node(Some(3), "hello")));
        assert_eq!((line.state, line.left, line.beat), ("alive", Some(3), None));
    }
}
