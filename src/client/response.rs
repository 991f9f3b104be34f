//! Response types of the keys and members APIs.

use serde::{Deserialize, Deserializer, Serialize};

/// Response to a read or write of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyResponse {
    /// One of `get`, `set`, `create`, `update`, `compareAndSwap`, `delete`, `compareAndDelete`.
    pub action: String,
    /// State of the key after the operation.
    pub node: KeyNode,
    /// Previous state of the key, if it existed and the operation changed it.
    pub prev_node: Option<KeyNode>,
    /// Store index after the operation (`X-Etcd-Index`); a watch can resume from it.
    pub index: u64,
    /// `X-Raft-Index`; 0 if the header is missing.
    pub raft_index: u64,
    /// `X-Raft-Term`; 0 if the header is missing.
    pub raft_term: u64,
}

/// An etcd v2 node: a file with a value, or a directory with children.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct KeyNode {
    /// Absolute path; empty for the root.
    pub key: String,
    pub dir: bool,
    /// Value of the key. `None` for directories and in responses that omit the value.
    pub value: Option<String>,
    /// Children, when a directory was listed.
    #[serde(deserialize_with = "null_as_empty")]
    pub nodes: Vec<KeyNode>,
    pub created_index: u64,
    pub modified_index: u64,
    /// Expiry time by the server's clock (RFC 3339, UTC).
    pub expiration: Option<String>,
    /// Seconds until expiry, rounded up.
    pub ttl: Option<i64>,
}

/// A change reported by a watch.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct WatchEvent {
    /// `set`, `create`, `update`, `compareAndSwap`, `delete`, `compareAndDelete` or `expire`.
    pub action: String,
    /// State of the key after the change; its `modified_index` is the index of the event.
    #[serde(default)]
    pub node: KeyNode,
    #[serde(default)]
    pub prev_node: Option<KeyNode>,
    /// Store index at the time when the server accepted the watch request (`X-Etcd-Index`). It is 0 for an event that
    /// did not come from a watch.
    #[serde(skip)]
    pub index: u64,
}

/// A store member as listed by `/v2/members`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MemberInfo {
    /// Member id in hexadecimal.
    pub id: String,
    /// Name of the member; empty if the member has never started.
    pub name: String,
    #[serde(rename = "peerURLs", deserialize_with = "null_as_empty")]
    pub peer_urls: Vec<String>,
    #[serde(rename = "clientURLs", deserialize_with = "null_as_empty")]
    pub client_urls: Vec<String>,
    /// Whether the member is a read replica, which receives the log but never votes. Muster extension.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_learner: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReportedMemberRole {
    Voter,
    /// A non-voting member that becomes a voter once it has caught up with the leader.
    Learner,
    /// Receives the log but never votes.
    Replica,
}

/// A member with its replication status. Muster extension.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberStatus {
    #[serde(flatten)]
    pub member: MemberInfo,
    pub leader: bool,
    pub role: ReportedMemberRole,
    /// Whether the member has responded to the leader recently; `None` if there is no leader.
    pub running: Option<bool>,
    /// Number of log entries by which the member is behind, as known to the leader.
    pub lag: Option<u64>,
    /// Highest cluster version that the member supports, as reported at its last start. `None` if the member has never
    /// started.
    #[serde(default)]
    pub version: Option<String>,
    /// Result of the latest ping to this member, sent by the server that returned this status. `None` if the member is
    /// that server itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reachability: Option<Reachability>,
    /// Typical round-trip time to this member in milliseconds, measured by the server that returned this status.
    #[serde(default, rename = "roundTripMs", skip_serializing_if = "Option::is_none")]
    pub round_trip_ms: Option<u64>,
}

/// Whether one member reaches another's peer port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Reachability {
    Reachable,
    /// The member's machine refuses the connection: nothing listens on the port.
    Refused,
    /// The member sends no valid reply, so it is unknown whether the member is running.
    Unreachable,
}

/// Response to `GET /muster/v1/members`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberStatuses {
    /// All members, sorted by id.
    pub members: Vec<MemberStatus>,
    /// Cluster version: the highest version that every member supports.
    #[serde(default)]
    pub version: Option<String>,
    /// Raft election timeout of the server that sent this response, in milliseconds.
    #[serde(default, rename = "electionTimeoutMs")]
    pub election_timeout_ms: Option<u64>,
    /// Names of the raised v3 alarms, such as `NOSPACE`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub alarms: Vec<String>,
    /// A member that `--force-new-cluster` has excluded still tries to connect to the server that sent this response.
    #[serde(default, rename = "hearsExcludedMember", skip_serializing_if = "std::ops::Not::not")]
    pub hears_excluded_member: bool,
}

/// Response to `GET /v2/members`.
#[derive(Deserialize)]
pub(super) struct MembersResponse {
    #[serde(deserialize_with = "null_as_empty")]
    pub members: Vec<MemberInfo>,
}

/// Reads `null` as an empty list, because Go servers encode nil slices that way.
fn null_as_empty<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_with_all_fields_is_parsed() {
        let event: WatchEvent = serde_json::from_str(
            r#"{"action":"expire","node":{"key":"/a","modifiedIndex":9,"createdIndex":4},
                "prevNode":{"key":"/a","value":"v","expiration":"2030-01-01T00:00:00Z","ttl":3,"modifiedIndex":4,"createdIndex":4}}"#,
        )
        .expect("a well-formed event");
        assert_eq!((event.action.as_str(), event.node.modified_index, event.node.value), ("expire", 9, None));
        let before = event.prev_node.expect("the key before");
        assert_eq!((before.value.as_deref(), before.ttl), (Some("v"), Some(3)));
        assert_eq!(before.expiration.as_deref(), Some("2030-01-01T00:00:00Z"));
    }

    #[test]
    fn the_root_has_no_key_and_null_lists_are_empty() {
        let root: KeyNode = serde_json::from_str(r#"{"dir":true,"nodes":null}"#).expect("the root");
        assert!(root.dir && root.key.is_empty() && root.nodes.is_empty());
        let member: MemberInfo =
            serde_json::from_str(r#"{"id":"8e","name":"","peerURLs":["http://h:1"],"clientURLs":null}"#)
                .expect("a member");
        assert_eq!((member.peer_urls.len(), member.client_urls.len()), (1, 0));
    }
}
