//! Disaster recovery: turns a node into a single-member cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use openraft::{EntryPayload, LogId, Membership};

use muster_base::clock::{LogEntryTimestamp, wall_nanos};
use muster_base::util::collect::CollectMap;
use muster_keyspace::{Command, batch};

use crate::membership::join_record::JoinRecord;
use crate::peer::identity::RejectionReason;
use crate::state::snapshot;
use crate::storage::{REJECTION_REASON_KEY, Storage};
use crate::types::{BatchId, Peer, Proposal, RaftEntry, RaftLogId, RaftMembership};

impl Storage {
    /// Appends log entries that make this node the only member. As in etcd, this also commits all uncommitted entries.
    /// The keys, store index and cluster id do not change. `peer_urls` is used only if the node has no stored peer URLs.
    ///
    /// # Errors
    /// The data directory is empty, or the disk fails.
    pub fn force_new_cluster(&mut self, peer_urls: &[String]) -> io::Result<()> {
        let no_data_error =
            || io::Error::new(io::ErrorKind::NotFound, "there is no data to start a cluster from");
        let identity = self.identity.clone().ok_or_else(no_data_error)?;
        let me = identity.member;
        let saved = match self.snapshot_dir.newest_path()? {
            Some(path) => Some(snapshot::read_header(&path)?),
            None => None,
        };
        let in_snapshot = saved.as_ref().and_then(|meta| meta.last_log_id);
        let last: RaftLogId = self.log.last_id()?.max(in_snapshot).ok_or_else(no_data_error)?;
        let last_membership: Option<Membership<u64, Peer>> = match self.log.last_membership()? {
            Some(membership) => Some(membership),
            None => saved.map(|meta| RaftMembership::membership(&meta.membership).clone()),
        };
        let peer = last_membership.as_ref().and_then(|membership| membership.get_node(&me)).cloned();
        let peer = peer.unwrap_or_else(|| Peer { name: String::new(), peer_urls: peer_urls.to_vec() });

        let incarnation = crate::random_id()?;
        let data_dir_ids = [(me, self.data_dir_id)].collect_map();
        let alone = Command::KeepOnlyMember { id: me, peer_urls: peer.peer_urls.clone() };
        let bootstrap = Command::Found { incarnation, folders: data_dir_ids.clone() };
        let commands = batch::encode(&[alone, bootstrap], self.version).map_err(io::Error::other)?.into();
        // The cluster clock never moves backward, so a timestamp of `i64::MIN` leaves it unchanged.
        let at = LogEntryTimestamp { clock: i64::MIN, wall: wall_nanos() };
        // The sender is not this member, because it may have been removed, and every release skips such a member's batches.
        let batch_id = BatchId { node: incarnation, start_epoch: 1, seq: 1 };
        let alone = Membership::new(vec![BTreeSet::from([me])], [(me, peer)].collect_map());
        let alone = alone.map_err(io::Error::other)?;
        let log_id_at = |offset: u64| LogId::new(*last.committed_leader_id(), last.index + offset);
        let entries = [
            RaftEntry { log_id: log_id_at(1), payload: EntryPayload::Membership(alone) },
            RaftEntry {
                log_id: log_id_at(2),
                payload: EntryPayload::Normal(Proposal { proposed_at: at, batch_id, commands }),
            },
        ];
        // The new bootstrap id makes this node and its former peers reject each other.
        let initial_members = BTreeMap::new();
        self.save_join_record(JoinRecord {
            identity,
            bootstrap_id: incarnation,
            data_dir_ids,
            took_part_in_bootstrap: true,
            initial_members,
        })?;
        self.metadata.write(REJECTION_REASON_KEY, &None::<RejectionReason>)?;
        self.rejection = None;
        self.log.append_durably(last, &entries)?;
        Ok(())
    }
}
