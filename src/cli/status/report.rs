//! What `muster status` knows, put together from what the store says.

use serde::Serialize;

use crate::cli::unit::{Row, View};
use crate::client::{Member, MemberStatus, MemberStatuses};
use crate::heartbeat::list::Line as Heartbeat;
use crate::reboot::gate::Seen;
use crate::reboot::overview::Overview;

/// What was read, or why it could not be.
#[derive(Debug, Serialize)]
#[serde(rename_all = "snake_case", untagged)]
pub(super) enum Part<T> {
    /// It was read.
    Read(T),
    /// It was not.
    Missing {
        /// Why there is nothing to show.
        error: String,
    },
}

/// Everything on the screen.
#[derive(Debug, Serialize)]
pub(super) struct Report {
    /// The store's members.
    pub members: Part<Vec<MemberLine>>,
    /// Machines and units.
    pub cluster: Part<Cluster>,
    /// The reboot lock of one group.
    pub reboot: Part<Overview>,
    /// The heartbeats there are.
    pub heartbeats: Part<Vec<Heartbeat>>,
    /// What somebody should know or do about the cluster's own authority.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub authority: Vec<String>,
    /// One sentence for each member whose round trip exceeds the election timeout.
    #[serde(skip)]
    pub slow_links: Vec<String>,
    /// The store refuses whoever asks.
    #[serde(skip)]
    pub denied: bool,
    /// The cluster does not let this machine in any more.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
}

/// One member of the store.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct MemberLine {
    pub id: String,
    pub name: String,
    pub client_urls: Vec<String>,
    pub peer_urls: Vec<String>,
    pub leader: bool,
    pub healthy: bool,
    /// The index that its own copy has reached.
    pub index: Option<u64>,
    /// Seconds since 1970 until which its certificate is good, if it shows one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate_ends: Option<i64>,
}

/// The machines that are present, and the units that users want.
#[derive(Debug, Serialize)]
pub(super) struct Cluster {
    /// What was read of them.
    #[serde(skip)]
    pub view: View,
    /// As `muster machine ls` tells of them.
    pub machines: Vec<serde_json::Value>,
    /// As `muster unit ls` tells of them.
    pub units: Vec<Row>,
}

impl<T> Part<T> {
    pub fn error(&self) -> Option<&str> {
        match self {
            Self::Read(_) => None,
            Self::Missing { error } => Some(error),
        }
    }
}

impl<T, E: std::fmt::Display> From<Result<T, E>> for Part<T> {
    fn from(read: Result<T, E>) -> Self {
        match read {
            Ok(value) => Self::Read(value),
            Err(error) => Self::Missing { error: error.to_string() },
        }
    }
}

impl Report {
    /// Why nothing at all is known, if so.
    pub fn unreachable(&self) -> Option<&str> {
        self.members.error().filter(|_| self.without_keys().is_some())
    }

    /// Why no key could be read, if so.
    pub fn without_keys(&self) -> Option<&str> {
        let errors = [self.cluster.error(), self.reboot.error(), self.heartbeats.error()];
        errors.into_iter().collect::<Option<Vec<_>>>().map(|errors| errors[0])
    }
}

/// Members with what each said of itself.
pub(super) fn members(members: &[Member], leader: Option<&str>, seen: &[Seen]) -> Vec<MemberLine> {
    let line = |member: &Member| {
        let said = seen.iter().find(|seen| seen.id == member.id);
        MemberLine {
            id: member.id.clone(),
            name: member.name.clone(),
            client_urls: member.client_urls.clone(),
            peer_urls: member.peer_urls.clone(),
            leader: leader == Some(member.id.as_str()),
            healthy: said.is_some_and(|seen| seen.healthy),
            index: said.and_then(|seen| seen.index),
            certificate_ends: None,
        }
    };
    let mut lines: Vec<MemberLine> = members.iter().map(line).collect();
    lines.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
    lines
}

/// Names each member whose round trip exceeds the election timeout, and the setting to change.
pub(super) fn slow_links(statuses: &MemberStatuses) -> Vec<String> {
    let describe = |status: &MemberStatus| {
        let (round_trip, name) = (status.round_trip_ms?, &status.member.name);
        let advised = round_trip.saturating_mul(2).div_ceil(1000).saturating_mul(1000);
        (round_trip > statuses.election_timeout_ms?).then(|| {
            format!("the round trip to member {name} is {round_trip} ms: set store.election_timeout = {advised} on all members")
        })
    };
    statuses.members.iter().filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_leader_is_marked_and_silent_members_are_not_healthy() {
        let member = |id: &str, name: &str| Member { id: id.into(), name: name.into(), ..Member::default() };
        let (id, name) = ("1".into(), "b".into());
        let seen = Seen { id, name, here: false, unresolved: false, healthy: true, index: Some(7) };
        let lines = members(&[member("1", "b"), member("2", "a")], Some("1"), &[seen]);
        let told: Vec<_> =
            lines.iter().map(|line| (line.name.as_str(), line.leader, line.healthy, line.index)).collect();
        assert_eq!(told, [("a", false, false, None), ("b", true, true, Some(7))]);
    }
}
