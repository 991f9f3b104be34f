//! Lists the live heartbeats.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::Serialize;

use muster_base::ids::MachineId;
use muster_client::{Client, GetOptions, KeyNode};
use muster_model::records::heartbeat::{HeartbeatName, HeartbeatRecord, parse_heartbeat_key};
use muster_model::records::machine::MachineInfo;
use muster_model::{self as model, HEARTBEATS_DIR, MACHINES_DIR, MachineKey};

use super::HeartbeatError;
use super::closed_ports::OpenServices;

/// [`HeartbeatStatus::state`] of a copy that [clients must not get](super::closed_ports).
pub(super) const CLOSED: &str = "closed";

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct HeartbeatStatus {
    /// The service's name.
    pub name: HeartbeatName,
    pub machine: MachineId,
    /// The machine's host name, if the machine is registered.
    pub hostname: Option<String>,
    /// The service's own address, or else its machine's first address.
    pub address: Option<String>,
    /// State of the heartbeat: [`CLOSED`], `late` if at most a third of its TTL is left, or else `alive`.
    pub state: &'static str,
    /// Seconds until the heartbeat expires, rounded up; `None` if unknown or without a TTL.
    #[serde(rename = "left")]
    pub remaining_ttl: Option<u64>,
    /// The stored record; `None` if it cannot be parsed.
    #[serde(rename = "beat")]
    pub record: Option<HeartbeatRecord>,
}

impl HeartbeatStatus {
    /// Returns the service name from the heartbeat record. If the record has none, derives it from the heartbeat's name,
    /// such as `web` from `web@1`.
    pub fn service(&self) -> &str {
        let named = self.record.as_ref().and_then(|beat| beat.service_info.service.as_deref());
        named.unwrap_or_else(|| self.name.service())
    }

    pub fn port(&self) -> Option<u16> {
        self.record.as_ref().and_then(|beat| beat.service_info.port)
    }

    /// Returns the machine's host name, or its id if that is unknown.
    pub fn host(&self) -> &str {
        self.hostname.as_deref().unwrap_or(self.machine.as_str())
    }

    /// Returns whether `name` matches this heartbeat's own name or the service name in its record. See
    /// [`HeartbeatName::matches_service`].
    pub fn matches_name(&self, name: &str) -> bool {
        let service = self.record.as_ref().and_then(|beat| beat.service_info.service.as_deref());
        self.name.matches_service(name) || service == Some(name)
    }
}

#[derive(Clone, Debug, Default)]
pub struct HeartbeatList {
    /// The heartbeats, sorted by name and machine.
    pub heartbeats: Vec<HeartbeatStatus>,
    /// Store keys of the heartbeats.
    pub keys: BTreeSet<String>,
    /// Store index at which the heartbeats were read. The list includes every change up to this index, and may include
    /// some later ones.
    pub index: u64,
}

/// Returns the heartbeats that match `name`, or all for `None`.
pub async fn list_heartbeats(client: &Client, name: Option<&str>) -> Result<HeartbeatList, HeartbeatError> {
    // A heartbeat that moves between the directories during these reads may appear twice.
    let (heartbeats, heartbeats_index) = read_directory(client, HEARTBEATS_DIR, Vec::new()).await?;
    let (machines, index) =
        read_directory(client, MACHINES_DIR, vec!["/beats/".into(), "/info".into()]).await?;
    let mut found = BTreeMap::new();
    let mut infos = BTreeMap::new();
    for node in heartbeats.iter().chain(&machines) {
        collect_heartbeats(node, node, &mut found, &mut infos);
    }
    let index = heartbeats_index.min(index);
    Ok(HeartbeatList { index, ..build_heartbeat_list(found, &infos, name) })
}

/// Adds host names and addresses to the heartbeats, filters them by `name` and sorts them.
pub(super) fn build_heartbeat_list(
    found: BTreeMap<String, HeartbeatStatus>,
    infos: &BTreeMap<MachineId, MachineInfo>,
    name: Option<&str>,
) -> HeartbeatList {
    let mut listing = HeartbeatList::default();
    let open =
        OpenServices::new(found.values().filter_map(|status| Some((&status.name, status.record.as_ref()?))));
    // Visit the keys in machine directories first, so that the agent's record wins if a heartbeat has two keys.
    for (key, mut status) in found.into_iter().rev() {
        if let Some(info) = infos.get(&status.machine) {
            status.hostname = Some(info.hostname.clone());
            let first = info.addresses.first().filter(|text| is_ip_or_hostname(text));
            status.address = status.address.or(first.cloned());
        }
        status.address = status.address.or_else(|| {
            status
                .record
                .as_ref()?
                .service_info
                .machine_address
                .clone()
                .filter(|text| is_ip_or_hostname(text))
        });
        if status.record.as_ref().is_some_and(|beat| open.passes_over(&status.name, beat)) {
            status.state = CLOSED;
        }
        if name.is_none_or(|name| status.matches_name(name)) {
            listing.heartbeats.push(status);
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

/// Reads a store directory recursively. Returns the directory, or `None` if it is missing, together with the current
/// store index.
async fn read_directory(
    client: &Client,
    directory: &str,
    contains: Vec<String>,
) -> Result<(Option<KeyNode>, u64), HeartbeatError> {
    let options = GetOptions { recursive: true, sorted: true, quorum: Some(true), contains };
    match client.get(directory, &options).await {
        Ok(response) => Ok((Some(response.node), response.index)),
        Err(error) if error.is_not_found() => Ok((None, error.etcd_error().map_or(0, |api| api.index))),
        Err(cause) => Err(HeartbeatError::store("list the heartbeats")(cause)),
    }
}

/// Recursively collects the heartbeats and machine info records in the key tree `node`.
///
/// A key without a TTL expires with its directory, so its remaining TTL is taken from `ttl_node`. That is the nearest
/// enclosing directory with a TTL, or else the root.
fn collect_heartbeats(
    node: &KeyNode,
    ttl_node: &KeyNode,
    found: &mut BTreeMap<String, HeartbeatStatus>,
    infos: &mut BTreeMap<MachineId, MachineInfo>,
) {
    let ttl_node = if node.expiration.is_some() { node } else { ttl_node };
    if node.dir {
        node.nodes.iter().for_each(|node| collect_heartbeats(node, ttl_node, found, infos));
    } else if let Some((name, machine)) = parse_heartbeat_key(&node.key) {
        // A key that has expired but is not deleted yet has an expiration and no TTL.
        let remaining_ttl =
            ttl_node.expiration.as_ref().map(|_| ttl_node.ttl.unwrap_or(0).try_into().unwrap_or(0));
        found.insert(
            node.key.clone(),
            parse_heartbeat_status(name, machine, node.value.as_deref(), remaining_ttl),
        );
    } else if let Some((id, MachineKey::Info)) = model::parse_machine_key(&node.key)
        && let Some(info) = node.value.as_deref().and_then(|value| serde_json::from_str(value).ok())
    {
        infos.insert(id, info);
    }
}

/// Builds a status from a stored value and the remaining TTL in seconds.
pub(super) fn parse_heartbeat_status(
    name: HeartbeatName,
    machine: MachineId,
    value: Option<&str>,
    remaining_ttl: Option<u64>,
) -> HeartbeatStatus {
    let beat: Option<HeartbeatRecord> = value.and_then(|value| serde_json::from_str(value).ok());
    let is_late =
        matches!((remaining_ttl, &beat), (Some(remaining_ttl), Some(beat)) if 3 * remaining_ttl <= beat.ttl);
    let address = beat
        .as_ref()
        .and_then(|beat| beat.service_info.address.clone())
        .filter(|text| is_ip_or_hostname(text));
    let state = if is_late { "late" } else { "alive" };
    HeartbeatStatus { name, machine, hostname: None, address, state, remaining_ttl, record: beat }
}

/// Returns whether `text` is an IP address or host name. The text is untrusted and ends up in configuration files and
/// shells.
pub(super) fn is_ip_or_hostname(text: &str) -> bool {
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

    fn first_status(directory: KeyNode) -> HeartbeatStatus {
        let (mut found, mut infos) = (BTreeMap::new(), BTreeMap::new());
        collect_heartbeats(&directory, &directory, &mut found, &mut infos);
        found.into_values().next().unwrap()
    }

    fn directory_with(node: KeyNode) -> KeyNode {
        KeyNode { dir: true, nodes: vec![node], ..KeyNode::default() }
    }

    const BEAT: &str = r#"{"since":"2026-01-31T12:00:00Z","ttl":6,"source":"unit","pid":7}"#;

    #[test]
    fn a_heartbeat_is_late_in_the_last_third_of_its_time() {
        let states: Vec<_> =
            [6, 3, 2, 1].map(|left| first_status(directory_with(node(Some(left), BEAT))).state).into();
        assert_eq!(states, ["alive", "alive", "late", "late"]);
        let due = first_status(directory_with(node(None, BEAT)));
        assert_eq!((due.state, due.remaining_ttl), ("late", Some(0)));
    }

    #[test]
    fn heartbeat_without_ttl_inherits_the_machine_ttl() {
        let beat = KeyNode { expiration: None, ..node(None, BEAT) };
        let machine =
            KeyNode { ttl: Some(4), expiration: Some("2026-01-31T12:00:00Z".into()), ..directory_with(beat) };
        assert_eq!(first_status(directory_with(machine)).remaining_ttl, Some(4));
    }

    #[test]
    fn a_closed_port_counts_only_beside_an_open_one_of_its_service() {
        let status = |name: &str, is_closed: bool| {
            let value = BEAT.replace('}', &format!(r#","port":80,"port_closed":{is_closed}}}"#));
            (
                name.to_string(),
                parse_heartbeat_status(name.parse().unwrap(), "m1".parse().unwrap(), Some(&value), None),
            )
        };
        let found = [status("db", true), status("web@1", true), status("web@2", false)].into();
        let listed = build_heartbeat_list(found, &BTreeMap::new(), None).heartbeats;
        assert_eq!(Vec::from_iter(listed.iter().map(|status| status.state)), ["alive", CLOSED, "alive"]);
    }

    #[test]
    fn address_rejects_shell_syntax() {
        for (text, is_good) in [
            ("10.0.0.1", true),
            ("fd00::1", true),
            ("db.example.org", true),
            ("$(id)", false),
            ("a\nb", false),
            (".", false),
            ("-v", false),
        ] {
            assert_eq!(is_ip_or_hostname(text), is_good, "{text}");
        }
    }

    #[test]
    fn heartbeat_with_an_invalid_value_is_still_listed() {
        let status = first_status(directory_with(node(Some(3), "hello")));
        assert_eq!((status.state, status.remaining_ttl, status.record), ("alive", Some(3), None));
    }
}
