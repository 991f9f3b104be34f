//! Replication progress of every member, as seen by the leader.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::RaftMetrics;
use openraft::async_runtime::Instant as _;
use serde::{Deserialize, Serialize};

use crate::types::TypeConfig;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationProgress {
    pub leader: u64,
    /// Last index of the leader's log.
    #[serde(rename = "last")]
    pub last_log_index: u64,
    /// All voters and learners.
    pub members: Vec<MemberProgress>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct MemberProgress {
    pub id: u64,
    pub voter: bool,
    /// Highest log index known to be replicated on the member.
    pub matched: Option<u64>,
    /// Whether the member responded recently.
    pub running: bool,
}

muster_format::extendable!(MemberProgress);

impl ReplicationProgress {
    /// Extracts the replication progress from openraft's metrics. Returns `None` unless they come from a leader. A
    /// member counts as running if it responded within `timeout`.
    pub(crate) fn from_leader_metrics(metrics: &RaftMetrics<TypeConfig>, timeout: Duration) -> Option<Self> {
        let (heartbeats, progress) = (metrics.heartbeat.as_ref()?, metrics.replication.as_ref()?);
        let last = metrics.last_log_index.unwrap_or_default();
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let progress = |id: u64| {
            let answered = heartbeats.get(&id).and_then(Option::as_ref);
            let lately = answered.is_some_and(|at| at.elapsed() < timeout);
            let me = id == metrics.id;
            let matched = progress.get(&id).and_then(|log_id| log_id.map(|log_id| log_id.index));
            let matched = if me { Some(last) } else { matched };
            MemberProgress { id, voter: voters.contains(&id), matched, running: me || lately }
        };
        let members = membership.nodes().map(|(id, _)| progress(*id)).collect();
        Some(Self { leader: metrics.id, last_log_index: last, members })
    }

    pub fn voters(&self) -> BTreeSet<u64> {
        self.members.iter().filter(|member| member.voter).map(|member| member.id).collect()
    }

    pub fn responding_members(&self) -> BTreeSet<u64> {
        self.members.iter().filter(|member| member.running).map(|member| member.id).collect()
    }

    /// Returns the members that are at most `entries` behind the leader.
    pub fn members_within_lag(&self, entries: u64) -> BTreeSet<u64> {
        let is_caught_up = |member: &&MemberProgress| {
            member
                .matched
                .is_some_and(|matched| self.last_log_index - matched.min(self.last_log_index) <= entries)
        };
        self.members.iter().filter(is_caught_up).map(|member| member.id).collect()
    }

    pub fn member(&self, id: u64) -> Option<&MemberProgress> {
        self.members.iter().find(|member| member.id == id)
    }
}
