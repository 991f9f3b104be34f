//! Lets a running member answer bootstrap probes and register the data directory ids of joining members.

use std::time::{Duration, Instant};

use muster_keyspace::{Command, MemberList, batch};

use super::bootstrap_decision::{BootstrapProposal, BootstrapState, DataDirStatus};
use crate::node::{NodeError, RaftNode};
use crate::peer::wire::{BootstrapInfo, PeerResponse};
use crate::types::BatchId;

const DATA_DIR_REGISTRATION_TIMEOUT: Duration = Duration::from_secs(7);

impl RaftNode {
    /// Whether this node has applied the log entry that records the cluster's bootstrap.
    pub(crate) fn is_bootstrapped(&self) -> bool {
        self.state().read().keyspace.member_list().bootstrap_id() == self.join_record.bootstrap_id
    }

    /// Answers a bootstrap probe from a starting node. The answer says whether the cluster is bootstrapped, and whether
    /// the starting node is a member. The arguments identify the starting node.
    pub(crate) fn bootstrap_state(&self, member: u64, folder: u64, peer_urls: &[String]) -> BootstrapState {
        let replica = self.state().read();
        let roster = replica.keyspace.member_list();
        let incarnation = self.join_record.bootstrap_id;
        if roster.bootstrap_id() == incarnation {
            let seat = roster
                .members()
                .iter()
                .find(|(_, seat)| seat.peer_urls.iter().any(|url| peer_urls.contains(url)));
            return BootstrapState::Founded {
                incarnation,
                you: data_dir_status(roster, member, folder),
                seat: seat.map(|(id, _)| *id),
            };
        }
        if self.join_record.took_part_in_bootstrap {
            // This node has already started Raft, so its bootstrap proposal must win over all others. Report the
            // proposer id as 0, because the lowest id wins.
            let charter =
                BootstrapProposal { incarnation, by: 0, folders: self.join_record.data_dir_ids.clone() };
            return BootstrapState::Bound { charter, begun: true };
        }
        let you = match self.join_record.data_dir_ids.get(&member) {
            None => DataDirStatus::Unintroduced,
            Some(known) if *known == folder => DataDirStatus::Same,
            Some(_) => DataDirStatus::Other,
        };
        BootstrapState::Founded { incarnation, you, seat: None }
    }

    /// Commits a log entry that registers `data_dir_id` as the data directory of `member`.
    pub(crate) async fn register_data_dir(
        &self,
        member: u64,
        folder: u64,
        run: u64,
        ticket: BatchId,
    ) -> PeerResponse {
        if !self.is_bootstrapped() {
            return PeerResponse::Failed("the contacted member has not caught up".into());
        }
        let deadline = Instant::now() + DATA_DIR_REGISTRATION_TIMEOUT;
        let command = Command::Introduce { id: member, folder, run };
        let commands = match batch::encode(&[command], self.state().cluster_version().current()) {
            Ok(commands) => commands.into(),
            Err(error) => return PeerResponse::Failed(error.to_string()),
        };
        let written = async {
            self.propose(ticket, commands, deadline).await?;
            self.read_barrier(deadline).await
        };
        if let Err(error) = written.await {
            let error: NodeError = error;
            return PeerResponse::Failed(error.to_string());
        }
        let replica = self.state().read();
        let roster = replica.keyspace.member_list();
        match data_dir_status(roster, member, folder) {
            DataDirStatus::Same => PeerResponse::Entered(BootstrapInfo {
                incarnation: roster.bootstrap_id(),
                folders: roster.data_dir_ids(),
            }),
            // The command was skipped as a duplicate, because an abandoned attempt had used the same batch id. The
            // joining node gets a new batch id when it restarts.
            DataDirStatus::Unintroduced => {
                PeerResponse::Failed("the data directory was not registered".into())
            }
            known => PeerResponse::NotEntered(known),
        }
    }
}

fn data_dir_status(member_list: &MemberList, member: u64, data_dir_id: u64) -> DataDirStatus {
    match member_list.get(member) {
        _ if member_list.is_removed(member) => DataDirStatus::Removed,
        None => DataDirStatus::Stranger,
        Some(entry) if entry.folder == 0 => DataDirStatus::Unintroduced,
        Some(entry) if entry.folder == data_dir_id => DataDirStatus::Same,
        Some(_) => DataDirStatus::Other,
    }
}
