//! Tracks peers to decide which ones this member accepts, and records which peers reject this member.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use muster_base::util::collect::CollectMap;
use muster_base::util::log_throttle::LogThrottle;

use super::identity::{KnownPeer, PeerIdentity, PeerRejection, RejectionReason};
use crate::metadata_store::MetadataStore;
use crate::metrics::PeerTraffic;
use crate::state::machine::StateMachine;

const START_EPOCHS_KEY: &str = "runs";

/// Time for which this member remembers that a peer rejected it.
const REJECTION_TTL: Duration = Duration::from_secs(10);

/// Time after its last attempt to connect for which an excluded member counts as running.
const EXCLUDED_MEMBER_TTL: Duration = Duration::from_secs(30);

pub(crate) struct PeerRegistry {
    identity: PeerIdentity,
    data_dir_ids: BTreeMap<u64, u64>,
    state: StateMachine,
    store: MetadataStore,
    /// Latest start epoch of each peer, by member id. The epoch is a number that increases each time the peer starts. A
    /// new value is saved to disk before the peer's connection is accepted.
    start_epochs: tokio::sync::Mutex<BTreeMap<u64, u64>>,
    /// Term and highest log index that each member has acknowledged to this leader.
    acknowledged_indexes: Mutex<BTreeMap<u64, (u64, u64)>>,
    /// Members that have lost log entries which they acknowledged earlier. Maps the member id to its data directory id.
    members_with_lost_entries: Mutex<BTreeMap<u64, u64>>,
    recent_rejections: Mutex<BTreeMap<u64, (PeerRejection, Instant)>>,
    /// Time at which a member that `--force-new-cluster` has excluded last tried to connect.
    excluded_member_seen_at: Mutex<Option<Instant>>,
    rejection: watch::Sender<Option<RejectionReason>>,
    log_throttle: LogThrottle<(u64, RejectionReason)>,
}

impl PeerRegistry {
    /// Creates the registry for the local member `identity`, and loads the saved information about its peers from
    /// `store`.
    ///
    /// `data_dir_ids` holds the data directory id to expect from each peer. It is a fallback for peers whose id is not
    /// in the replicated `state` yet.
    pub(crate) fn open(
        identity: PeerIdentity,
        data_dir_ids: BTreeMap<u64, u64>,
        state: StateMachine,
        store: MetadataStore,
    ) -> io::Result<Self> {
        let start_epochs = store.read(START_EPOCHS_KEY)?.unwrap_or_default();
        Ok(Self {
            identity,
            data_dir_ids,
            state,
            store,
            start_epochs: tokio::sync::Mutex::new(start_epochs),
            acknowledged_indexes: Mutex::default(),
            members_with_lost_entries: Mutex::default(),
            recent_rejections: Mutex::default(),
            excluded_member_seen_at: Mutex::default(),
            rejection: watch::Sender::new(None),
            log_throttle: LogThrottle::new(),
        })
    }

    pub(crate) fn traffic_with(&self, member: u64) -> PeerTraffic {
        self.state.metrics().peer_traffic(member)
    }

    pub(crate) fn identity(&self) -> &PeerIdentity {
        &self.identity
    }

    /// Whether the peer is new to this member or has restarted since it was last accepted.
    pub(crate) async fn is_new_or_restarted(&self, other: &PeerIdentity) -> bool {
        self.start_epochs.lock().await.get(&other.member).is_none_or(|recorded| *recorded < other.run)
    }

    /// Checks the identity that a peer presents in the handshake. If the peer has restarted, its new `start_epoch` is
    /// saved to disk. If that write fails, the peer is rejected.
    pub(crate) async fn accept_peer(&self, other: &PeerIdentity) -> Result<(), RejectionReason> {
        let mut start_epochs = self.start_epochs.lock().await;
        let recorded = start_epochs.get(&other.member).copied().unwrap_or_default();
        let (is_removed, known) = {
            let replica = self.state.read();
            let member_list = replica.keyspace.member_list();
            let entry = member_list.get(other.member);
            let data_dir_id = entry.map(|entry| entry.folder).filter(|data_dir_id| *data_dir_id != 0);
            let data_dir_id = data_dir_id.or_else(|| self.data_dir_ids.get(&other.member).copied());
            let start_epochs = [recorded, entry.map_or(0, |entry| entry.run)];
            let lost = lock(&self.members_with_lost_entries).get(&other.member) == Some(&other.folder);
            let is_removed = member_list.is_removed(other.member) && !replica.has_member(other.member);
            (is_removed, KnownPeer { data_dir_id, start_epochs, has_lost_entries: lost })
        };
        if other.cluster == self.identity.cluster
            && ![0, self.identity.incarnation].contains(&other.incarnation)
        {
            *lock(&self.excluded_member_seen_at) = Some(Instant::now());
        }
        if is_removed && other.cluster == self.identity.cluster {
            // Members excluded by `--force-new-cluster` may still form a working cluster of their own. Report
            // `LeftBehind` to them, because `Removed` would stop them immediately.
            let same = other.incarnation == self.identity.incarnation;
            return Err(if same { RejectionReason::Removed } else { RejectionReason::LeftBehind });
        }
        let result = self.identity.check_peer(other, known);
        if result.is_ok() && other.run > recorded {
            let store = self.store.clone();
            let write = move |start_epochs: &BTreeMap<u64, u64>| store.write(START_EPOCHS_KEY, start_epochs);
            if let Err(error) = save_start_epoch(&mut start_epochs, other, write).await {
                // Without the saved epoch, a stale copy of the peer's data could go undetected.
                tracing::warn!(%error, "cannot record a peer's restart on disk; refusing the peer's connection");
                return Err(RejectionReason::Blank);
            }
        }
        result
    }

    pub(crate) fn hears_excluded_member(&self) -> bool {
        lock(&self.excluded_member_seen_at).is_some_and(|seen_at| seen_at.elapsed() < EXCLUDED_MEMBER_TTL)
    }

    /// Records and logs that a peer rejected this member.
    pub(crate) fn record_rejection(&self, rejection: PeerRejection) {
        lock(&self.recent_rejections).insert(rejection.by, (rejection, Instant::now()));
        if rejection.refusal == RejectionReason::Removed {
            self.signal_own_rejection(RejectionReason::Removed);
        }
        let message = match rejection.refusal {
            RejectionReason::Blank => "a peer has not joined Raft yet",
            RejectionReason::OtherMember(_) => "a peer expects a different member at this address",
            _ => "a peer rejects this member",
        };
        self.log_rejection(rejection.by, rejection.refusal, message);
    }

    /// Records that peer `peer_id` accepts this member, which clears an earlier rejection by that peer.
    ///
    /// An `OtherMember` rejection is not cleared. It reports that this node listens at another member's address, which
    /// a successful outgoing connection does not disprove.
    pub(crate) fn record_acceptance(&self, peer_id: u64) {
        let mut rejections = lock(&self.recent_rejections);
        if rejections
            .get(&peer_id)
            .is_some_and(|(rejection, _)| !matches!(rejection.refusal, RejectionReason::OtherMember(_)))
        {
            rejections.remove(&peer_id);
        }
    }

    /// Returns the rejections that this member received within the last [`REJECTION_TTL`], keyed by the id of the
    /// rejecting peer.
    pub(crate) fn recent_rejections(&self) -> BTreeMap<u64, PeerRejection> {
        let mut rejections = lock(&self.recent_rejections);
        rejections.retain(|_, (_, at)| at.elapsed() < REJECTION_TTL);
        rejections.iter().map(|(peer_id, (rejection, _))| (*peer_id, *rejection)).collect_map()
    }

    /// Signals that the cluster has rejected this member, which must stop.
    pub(crate) fn signal_own_rejection(&self, refusal: RejectionReason) {
        self.rejection.send_replace(Some(refusal));
    }

    pub(crate) fn watch_rejection(&self) -> watch::Receiver<Option<RejectionReason>> {
        self.rejection.subscribe()
    }

    /// Logs a rejection, at most once a minute for each member and reason.
    pub(crate) fn log_rejection(&self, member: u64, refusal: RejectionReason, message: &str) {
        let Some(repeats) = self.log_throttle.should_log(&(member, refusal)) else { return };
        let member = format!("{member:x}");
        match repeats {
            0 => tracing::warn!(member, reason = %refusal, "{message}"),
            repeats => tracing::warn!(member, reason = %refusal, repeats, "{message} (repeated)"),
        }
    }

    /// Records that `member` acknowledged the log up to `index` to this leader in `term`.
    pub(crate) fn record_ack(&self, member: u64, term: u64, index: u64) {
        let mut acknowledged = lock(&self.acknowledged_indexes);
        let known = acknowledged.entry(member).or_insert((term, index));
        *known = if known.0 == term { (term, known.1.max(index)) } else { (term, index) };
    }

    /// Returns whether `member` has acknowledged log entry `index` to this leader during `term`. If so, the member must
    /// still have the entry, unless it has lost data.
    pub(crate) fn has_acknowledged(&self, member: u64, term: u64, index: u64) -> bool {
        lock(&self.acknowledged_indexes)
            .get(&member)
            .is_some_and(|&(ack_term, upto)| ack_term == term && index <= upto)
    }

    /// Records that `member` has lost log entry `index`, which it acknowledged earlier. The member is rejected from now
    /// on.
    pub(crate) fn mark_entries_lost(&self, member: u64, index: u64) {
        let known = lock(&self.acknowledged_indexes).get(&member).copied();
        if let Some(data_dir_id) = self.data_dir_id_of(member)
            && lock(&self.members_with_lost_entries).insert(member, data_dir_id) != Some(data_dir_id)
        {
            let (member, acknowledged) = (format!("{member:x}"), known.map_or(0, |(_, upto)| upto));
            tracing::error!(
                member,
                acknowledged_index = acknowledged,
                missing_index = index,
                "member lost acknowledged log entries, so its data directory is stale; remove it \
                 (muster member remove), empty its data directory and add it again"
            );
        }
    }

    pub(crate) fn has_lost_entries(&self, member: u64) -> bool {
        lock(&self.members_with_lost_entries).contains_key(&member)
    }

    fn data_dir_id_of(&self, member: u64) -> Option<u64> {
        let known = self.state.read().keyspace.member_list().get(member).map(|entry| entry.folder);
        known.filter(|data_dir_id| *data_dir_id != 0).or_else(|| self.data_dir_ids.get(&member).copied())
    }
}

/// Saves the new start epoch of the restarted peer `other`. `write` stores the updated map on disk. The in-memory map
/// `start_epochs` changes only if that succeeds.
async fn save_start_epoch(
    start_epochs: &mut BTreeMap<u64, u64>,
    other: &PeerIdentity,
    write: impl FnOnce(&BTreeMap<u64, u64>) -> io::Result<()> + Send + 'static,
) -> io::Result<()> {
    let mut recorded = start_epochs.clone();
    recorded.insert(other.member, other.run);
    let work = move || write(&recorded).map(|()| recorded);
    *start_epochs = tokio::task::spawn_blocking(work).await.map_err(io::Error::other)??;
    Ok(())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("peer registry lock poisoned")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn failed_save_keeps_the_previous_start_epoch() {
        let mut start_epochs = BTreeMap::from([(2, 7)]);
        let identity =
            |member, start_epoch| PeerIdentity { member, run: start_epoch, ..PeerIdentity::default() };
        let fail = |_: &BTreeMap<u64, u64>| Err(io::Error::other("on purpose"));
        assert!(save_start_epoch(&mut start_epochs, &identity(2, 9), fail).await.is_err());
        assert!(save_start_epoch(&mut start_epochs, &identity(3, 1), fail).await.is_err());
        assert_eq!(start_epochs, BTreeMap::from([(2, 7)]));
        save_start_epoch(&mut start_epochs, &identity(2, 9), |_| Ok(())).await.unwrap();
        assert_eq!(start_epochs, BTreeMap::from([(2, 9)]));
    }
}
