//! Membership changes and member status. Changes go to the replicated member list, and the Raft configuration follows
//! it.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::time::{Duration, Instant};

use muster_base::clock::wall_nanos;
use muster_client::{MemberInfo, MemberStatus, MemberStatuses, Reachability, ReportedMemberRole};
use muster_keyspace::{Command, KeyError, MemberError};
use muster_raft::{MemberProgress, NodeError, has_quorum};

use super::list::generate_member_id;
use crate::write::batcher::WRITE_TIMEOUT;
use crate::{Consistency, Store, StoreError};

/// Maximum number of attempts for a membership change that conflicts with other changes.
const MAX_MEMBERSHIP_CHANGE_ATTEMPTS: usize = 8;

/// Time to wait for the leader's report of replication progress.
const REPLICATION_STATUS_TIMEOUT: Duration = Duration::from_secs(3);

const PING_TIMEOUT: Duration = Duration::from_secs(2);

impl From<NodeError> for StoreError {
    fn from(error: NodeError) -> Self {
        match error {
            NodeError::TimedOut | NodeError::NoLeader | NodeError::Unreached(_) => Self::TimedOut,
            NodeError::Stopped(_) => Self::Stopping,
            NodeError::FailedPrecondition(reason) => Self::FailedPrecondition(reason),
        }
    }
}

impl From<MemberError> for StoreError {
    fn from(error: MemberError) -> Self {
        // The members API does not report a store index.
        Self::Refused(muster_keyspace::CommandError { error: KeyError::Member(error), index: 0 })
    }
}

impl Store {
    /// Adds a member. It starts as a learner and becomes a voter once it has caught up, unless it is a read replica.
    ///
    /// # Errors
    /// `Refused` if another member has one of the URLs.
    pub async fn add_member(&self, peer_urls: Vec<String>, replica: bool) -> Result<MemberInfo, StoreError> {
        for _ in 0..MAX_MEMBERSHIP_CHANGE_ATTEMPTS {
            let id = generate_member_id(&peer_urls, wall_nanos());
            match self.propose(Command::AddMember { id, peer_urls: peer_urls.clone(), replica }).await {
                // The generated id belongs to a current or removed member. Retry: ids are derived from the time, so the
                // next id will differ.
                Err(error) if is_member_error(&error, &[MemberError::IdExists, MemberError::Removed]) => {
                    continue;
                }
                Err(error) => return Err(error),
                Ok(_) => {
                    let (id, name, client_urls) = (format!("{id:x}"), String::new(), Vec::new());
                    return Ok(MemberInfo { id, name, peer_urls, client_urls, is_learner: replica });
                }
            }
        }
        Err(MemberError::IdExists.into())
    }

    /// Changes a member's peer URLs.
    ///
    /// # Errors
    /// `Refused` if the member does not exist or another member has one of the URLs.
    pub async fn update_member(&self, id: u64, peer_urls: Vec<String>) -> Result<(), StoreError> {
        self.propose(Command::UpdateMember { id, peer_urls }).await.map(drop)
    }

    /// Makes a read replica a voter once it has caught up.
    ///
    /// # Errors
    /// `Refused` if the member does not exist or is not a read replica.
    pub async fn promote_member(&self, id: u64) -> Result<(), StoreError> {
        self.propose(Command::PromoteMember { id }).await.map(drop)
    }

    /// Removes a member permanently and waits until it has left the Raft configuration.
    ///
    /// The removal normally fails if too few running voters would remain for a quorum. With `force`, such a removal is
    /// recorded and the call returns at once. The member then keeps voting until the other voters can form a quorum
    /// without it.
    ///
    /// # Errors
    /// `Refused` if the member does not exist or is the last voter. `FailedPrecondition` if the quorum would be lost.
    pub async fn remove_member(&self, id: u64, force: bool) -> Result<(), StoreError> {
        for _ in 0..MAX_MEMBERSHIP_CHANGE_ATTEMPTS {
            self.wait_for_consistency(Consistency::Linearizable).await?;
            let list_version = self.node.state().read().keyspace.member_list().version();
            let quorum_loss = self.check_quorum_after_removal(id).await?;
            if let Some(reason) = quorum_loss.clone().filter(|_| !force) {
                return Err(StoreError::FailedPrecondition(reason));
            }
            match self.propose(Command::RemoveMember { id, seen: Some(list_version) }).await {
                Err(error) if is_member_error(&error, &[MemberError::ListChanged]) => continue,
                Err(error) => return Err(error),
                Ok(_) if quorum_loss.is_some() => return Ok(()),
                Ok(_) => {
                    let dropped = self.node.wait_until_removed(id, WRITE_TIMEOUT).await;
                    return if dropped { Ok(()) } else { Err(StoreError::TimedOut) };
                }
            }
        }
        Err(StoreError::TimedOut)
    }

    /// Checks whether removing member `id` would lose the quorum. Returns a message for the operator if it would, and
    /// `None` if the removal is safe. Fails if no running voter would remain.
    async fn check_quorum_after_removal(&self, id: u64) -> Result<Option<String>, StoreError> {
        let progress = self
            .node
            .member_progress(
                Instant::now() + self.node.timeouts().add_latency_allowance(REPLICATION_STATUS_TIMEOUT),
            )
            .await?;
        let mut voters = progress.voters();
        {
            let replica = self.node.state().read();
            let member_list = replica.keyspace.member_list();
            // Exclude voters whose removal is still in progress.
            voters.retain(|voter| member_list.get(*voter).is_some());
        }
        if !voters.remove(&id) {
            return Ok(None);
        }
        let recently_active: BTreeSet<u64> =
            voters.intersection(&progress.responding_members()).copied().collect();
        // Ping the voters, because a configuration change without a quorum blocks all writes until it is aborted.
        let alive = self
            .node
            .responding_members(&recently_active, self.node.timeouts().add_latency_allowance(PING_TIMEOUT))
            .await;
        if has_quorum(&voters, &alive) {
            return Ok(None);
        }
        if alive.is_empty() {
            let reason = "no running voter would remain: start or promote another member first";
            return Err(StoreError::FailedPrecondition(reason.into()));
        }
        let (alive, all, needed) = (alive.len(), voters.len(), voters.len() / 2 + 1);
        let reason = format!(
            "without member {id:x} only {alive} of {all} voters would be running, but a quorum needs {needed}: start \
             or remove the unreachable voters first, or use --force"
        );
        Ok(Some(reason))
    }

    /// Transfers leadership to `target`, or to the most up-to-date voter if `None`. Returns the new leader.
    ///
    /// # Errors
    /// `Refused` if the member does not exist. `FailedPrecondition` if it cannot lead.
    pub async fn move_leader(&self, target: Option<u64>) -> Result<MemberInfo, StoreError> {
        let is_member = |id: u64| self.node.state().read().keyspace.member_list().get(id).is_some();
        if target.is_some_and(|id| !is_member(id)) {
            return Err(MemberError::NoSuchMember.into());
        }
        let leader = format!("{:x}", self.node.move_leader(target).await?);
        self.members().into_iter().find(|member| member.id == leader).ok_or(StoreError::TimedOut)
    }

    /// Returns the status of every member and the cluster version. If no leader responds in time, this node's local
    /// state determines which members are reported as voters.
    pub async fn member_statuses(&self) -> MemberStatuses {
        let deadline =
            Instant::now() + self.node.timeouts().add_latency_allowance(REPLICATION_STATUS_TIMEOUT);
        // Read the list linearizably if there is a quorum, because joining nodes rely on it.
        let (leader_report, _) =
            tokio::join!(self.node.member_progress(deadline), self.node.read_barrier(deadline));
        let leader_report = leader_report.ok();
        if let Some(progress) = &leader_report {
            self.node.retry_failed_pings(&progress.responding_members()).await;
        }
        let leader = leader_report.as_ref().map(|progress| format!("{:x}", progress.leader));
        let progress_of = |id: &str| {
            let id = u64::from_str_radix(id, 16).ok()?;
            leader_report.as_ref()?.member(id).cloned()
        };
        let local_voters = self.node.voters();
        let version_of = |id: u64| {
            let replica = self.node.state().read();
            replica.keyspace.members().get(id).map(|attributes| attributes.version.to_string())
        };
        let status = |member: MemberInfo| {
            let peer: Option<MemberProgress> = progress_of(&member.id);
            let id = u64::from_str_radix(&member.id, 16).unwrap_or_default();
            let is_voter = peer.as_ref().map_or_else(|| local_voters.contains(&id), |peer| peer.voter);
            let role = match (member.is_learner, is_voter) {
                (_, true) => ReportedMemberRole::Voter,
                (true, false) => ReportedMemberRole::Replica,
                (false, false) => ReportedMemberRole::Learner,
            };
            let lag = leader_report
                .as_ref()
                .and_then(|progress| Some(progress.last_log_index.saturating_sub(peer.as_ref()?.matched?)));
            let running = leader_report.as_ref().map(|_| peer.as_ref().is_some_and(|peer| peer.running));
            let version = version_of(id);
            let ping = self.node.ping_result(id);
            let reachability = ping.map(|result| match result {
                Ok(_) => Reachability::Reachable,
                Err(ErrorKind::ConnectionRefused) => Reachability::Refused,
                Err(_) => Reachability::Unreachable,
            });
            let round_trip_ms = ping.and_then(Result::ok).map(duration_to_millis);
            let leader = leader.as_ref() == Some(&member.id);
            MemberStatus { leader, member, role, running, lag, version, reachability, round_trip_ms }
        };
        let members = self.members().into_iter().map(status).collect();
        let version = Some(self.node.state().cluster_version().current().to_string());
        MemberStatuses {
            members,
            version,
            election_timeout_ms: Some(duration_to_millis(self.node.timeouts().election_timeout)),
            alarms: self.node.state().read().keyspace.v3().alarm_names().map(Into::into).collect(),
            hears_excluded_member: self.node.hears_excluded_member(),
        }
    }
}

fn duration_to_millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn is_member_error(error: &StoreError, expected: &[MemberError]) -> bool {
    let StoreError::Refused(refusal) = error else { return false };
    matches!(&refusal.error, KeyError::Member(error) if expected.contains(error))
}
