//! Disaster recovery: turns a node into a single-member cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use openraft::{EntryPayload, LogId, Membership};

use muster_base::clock::{LogEntryTimestamp, wall_nanos};
use muster_base::util::collect::CollectMap;
use muster_format::VERSION_0_4;
use muster_keyspace::{Command, RECOVERY_REVISION_BUMP, batch};

use crate::membership::join_record::JoinRecord;
use crate::peer::identity::RejectionReason;
use crate::state::snapshot;
use crate::storage::{REJECTION_REASON_KEY, Storage};
use crate::types::{BatchId, Peer, Proposal, RaftEntry, RaftLogId, RaftMembership};

/// Metadata that is true from a forced start until the next start without that setting.
const IS_FORCED_KEY: &str = "forced";

impl Storage {
    /// Opens `data_dir`, and with `force` makes this node the only member. A setting that was left on has no further effect,
    /// because it would cut off the members that have joined since. `peer_urls` is used only if the node has no stored ones.
    pub fn open_with_force(data_dir: &Path, force: bool, peer_urls: &[String]) -> io::Result<Self> {
        // This read takes the lock of the directory, and so must come first.
        let stored = force
            .then(|| super::data_dir::read_keyspace(data_dir).map(|(_, it)| (it.index(), it.v3_revision())));
        let mut storage = Self::open(data_dir)?;
        let was_forced = storage.metadata.read(IS_FORCED_KEY)?.unwrap_or(false);
        match stored {
            Some(_) if was_forced => tracing::warn!(
                "--force-new-cluster is ignored, because the last start had it too; to repeat it, start once without it"
            ),
            Some(counters) => {
                tracing::warn!(
                    "starting a single-member cluster; remove --force-new-cluster before the next start"
                );
                storage.force_new_cluster(peer_urls, counters)?;
            }
            None => {}
        }
        if force != was_forced {
            storage.metadata.write(IS_FORCED_KEY, &force)?;
        }
        Ok(storage)
    }

    /// Appends log entries that make this node the only member. As in etcd, this also commits all uncommitted entries.
    /// The keys and the cluster id do not change. The index and the v3 revision rise far above the stored `counters`, because
    /// clients may have seen writes that this node lacks.
    fn force_new_cluster(
        &mut self,
        peer_urls: &[String],
        counters: io::Result<(u64, i64)>,
    ) -> io::Result<()> {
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
        let (mut commands, (index, revision)) = (vec![alone, bootstrap], counters?);
        if self.version >= VERSION_0_4 {
            commands.push(Command::RaiseIndex { past: index + RECOVERY_REVISION_BUMP });
            commands.push(Command::RaiseRevision { past: revision.unsigned_abs() + RECOVERY_REVISION_BUMP });
        } else {
            tracing::warn!("this data is too old to raise its revision; restart the clients that watch");
        }
        let commands = batch::encode(&commands, self.version).map_err(io::Error::other)?.into();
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
