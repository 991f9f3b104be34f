//! Tracks peers to decide which ones this member accepts, and records which peers reject this member.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use super::identity::{KnownPeer, PeerIdentity, PeerRejection, RejectionReason};
use crate::raft::metadata_store::MetadataStore;
use crate::raft::state::machine::StateMachine;

const START_EPOCHS_KEY: &str = "runs";

/// Age at which a received rejection is discarded. An isolated member asks again every second.
const REJECTION_TTL: Duration = Duration::from_secs(10);

const REPEAT_LOG_INTERVAL: Duration = Duration::from_secs(60);

pub struct PeerRegistry {
    identity: PeerIdentity,
    data_dir_ids: BTreeMap<u64, u64>,
    state: StateMachine,
    store: MetadataStore,
    /// Newest start epoch seen from each peer. Saved to disk before the peer is accepted.
    start_epochs: tokio::sync::Mutex<BTreeMap<u64, u64>>,
    /// Term and highest log index that each member has acknowledged to this leader.
    acknowledged: Mutex<BTreeMap<u64, (u64, u64)>>,
    /// Members that lost acknowledged entries, with their data directory ids.
    lost: Mutex<BTreeMap<u64, u64>>,
    recent_rejections: Mutex<BTreeMap<u64, (PeerRejection, Instant)>>,
    rejection: watch::Sender<Option<RejectionReason>>,
    logged: Mutex<BTreeMap<(u64, RejectionReason), LoggedRejection>>,
}

struct LoggedRejection {
    at: Instant,
    suppressed: u64,
}

impl PeerRegistry {
    /// Loads the saved start epochs. `card` is this member's identity; `folders` supplies data directory ids that
    /// `state` does not have yet.
    pub fn open(
        card: PeerIdentity,
        folders: BTreeMap<u64, u64>,
        state: StateMachine,
        store: MetadataStore,
    ) -> io::Result<Self> {
        let runs = store.read(START_EPOCHS_KEY)?.unwrap_or_default();
        Ok(Self {
            identity: card,
            data_dir_ids: folders,
            state,
            store,
            start_epochs: tokio::sync::Mutex::new(runs),
            acknowledged: Mutex::default(),
            lost: Mutex::default(),
            recent_rejections: Mutex::default(),
            rejection: watch::Sender::new(None),
            logged: Mutex::default(),
        })
    }

    pub fn identity(&self) -> &PeerIdentity {
        &self.identity
    }

    /// Whether the peer's start epoch is newer than the recorded one.
    pub async fn is_new_epoch(&self, other: &PeerIdentity) -> bool {
        self.start_epochs.lock().await.get(&other.member).is_none_or(|noted| *noted < other.run)
    }

    /// Checks a peer's identity and durably records its start epoch. Rejects the peer with `Blank` if that write fails.
    pub async fn accept(&self, other: &PeerIdentity) -> Result<(), RejectionReason> {
        let mut runs = self.start_epochs.lock().await;
        let noted = runs.get(&other.member).copied().unwrap_or_default();
        let (gone, known) = {
            let replica = self.state.read();
            let roster = replica.keyspace.member_list();
            let seat = roster.get(other.member);
            let folder = seat.map(|seat| seat.folder).filter(|folder| *folder != 0);
            let folder = folder.or_else(|| self.data_dir_ids.get(&other.member).copied());
            let runs = [noted, seat.map_or(0, |seat| seat.run)];
            let lost = lock(&self.lost).get(&other.member) == Some(&other.folder);
            let gone = roster.is_removed(other.member) && !replica.has_member(other.member);
            (gone, KnownPeer { data_dir_id: folder, start_epochs: runs, has_lost_entries: lost })
        };
        if gone && other.cluster == self.identity.cluster {
            // After `--force-new-cluster` the excluded members may still form a working cluster, so do not tell them
            // `Removed`.
            let same = other.incarnation == self.identity.incarnation;
            return Err(if same { RejectionReason::Removed } else { RejectionReason::LeftBehind });
        }
        let judged = self.identity.accepts(other, known);
        if judged.is_ok() && other.run > noted {
            let store = self.store.clone();
            let write = move |runs: &BTreeMap<u64, u64>| store.write(START_EPOCHS_KEY, runs);
            if let Err(error) = save_start_epoch(&mut runs, other, write).await {
                // Without the saved epoch, a stale copy of the peer's data could go undetected.
                tracing::warn!(%error, "cannot save the start epoch of a peer; rejecting it");
                return Err(RejectionReason::Blank);
            }
        }
        judged
    }

    /// Records and logs that a peer rejected this member.
    pub fn record_rejection(&self, refused: PeerRejection) {
        lock(&self.recent_rejections).insert(refused.by, (refused, Instant::now()));
        if refused.refusal == RejectionReason::Removed {
            self.set_rejected(RejectionReason::Removed);
        }
        let what = match refused.refusal {
            RejectionReason::Blank => "a peer has not joined Raft yet",
            RejectionReason::OtherMember(_) => "a peer expects a different member at this address",
            _ => "a peer rejects this member",
        };
        self.log_rejection(refused.by, refused.refusal, what);
    }

    /// Clears the rejection by member `by`, unless it is `OtherMember`.
    pub fn record_acceptance(&self, by: u64) {
        let mut told = lock(&self.recent_rejections);
        if told
            .get(&by)
            .is_some_and(|(refused, _)| !matches!(refused.refusal, RejectionReason::OtherMember(_)))
        {
            told.remove(&by);
        }
    }

    /// Returns the rejections received within [`REJECTION_TTL`], by rejecting member.
    pub fn recent_rejections(&self) -> BTreeMap<u64, PeerRejection> {
        let mut told = lock(&self.recent_rejections);
        told.retain(|_, (_, at)| at.elapsed() < REJECTION_TTL);
        told.iter().map(|(by, (refused, _))| (*by, *refused)).collect()
    }

    /// Signals that the cluster has rejected this member, which must stop.
    pub fn set_rejected(&self, refusal: RejectionReason) {
        self.rejection.send_replace(Some(refusal));
    }

    pub fn watch_rejection(&self) -> watch::Receiver<Option<RejectionReason>> {
        self.rejection.subscribe()
    }

    /// Logs a rejection, at most once per [`REPEAT_LOG_INTERVAL`] for each member and reason.
    pub fn log_rejection(&self, member: u64, refusal: RejectionReason, what: &str) {
        let mut said = lock(&self.logged);
        let now = Instant::now();
        let often = match said.get_mut(&(member, refusal)) {
            Some(said) if now - said.at < REPEAT_LOG_INTERVAL => {
                said.suppressed += 1;
                return;
            }
            Some(said) => std::mem::replace(said, LoggedRejection { at: now, suppressed: 0 }).suppressed,
            None => {
                said.insert((member, refusal), LoggedRejection { at: now, suppressed: 0 });
                0
            }
        };
        drop(said);
        let member = format!("{member:x}");
        match often {
            0 => tracing::warn!(member, why = %refusal, "{what}"),
            often => tracing::warn!(member, why = %refusal, often, "{what} (repeated)"),
        }
    }

    /// Records that `member` acknowledged the log up to `index` to this leader in `term`.
    pub fn record_ack(&self, member: u64, term: u64, index: u64) {
        let mut acknowledged = lock(&self.acknowledged);
        let known = acknowledged.entry(member).or_insert((term, index));
        *known = if known.0 == term { (term, known.1.max(index)) } else { (term, index) };
    }

    /// Whether `member` has acknowledged entry `index` to this leader in `term`. Nothing removes such an entry in that term.
    pub fn has_acknowledged(&self, member: u64, term: u64, index: u64) -> bool {
        lock(&self.acknowledged).get(&member).is_some_and(|&(of, upto)| of == term && index <= upto)
    }

    /// Refuses `member` from now on, because it lacks the acknowledged entry `index`.
    pub fn mark_lost(&self, member: u64, index: u64) {
        let known = lock(&self.acknowledged).get(&member).copied();
        if let Some(folder) = self.data_dir_id_of(member)
            && lock(&self.lost).insert(member, folder) != Some(folder)
        {
            let (member, acknowledged) = (format!("{member:x}"), known.map_or(0, |(_, upto)| upto));
            tracing::error!(
                member,
                acknowledged,
                missing = index,
                "member lost acknowledged log entries, so its data directory is stale; remove it \
                 (muster member remove), empty its data directory and add it again"
            );
        }
    }

    pub fn has_lost_entries(&self, member: u64) -> bool {
        lock(&self.lost).contains_key(&member)
    }

    fn data_dir_id_of(&self, member: u64) -> Option<u64> {
        let known = self.state.read().keyspace.member_list().get(member).map(|seat| seat.folder);
        known.filter(|folder| *folder != 0).or_else(|| self.data_dir_ids.get(&member).copied())
    }
}

/// Saves the peer's start epoch with `write`, and updates `runs` only if that succeeds.
async fn save_start_epoch(
    runs: &mut BTreeMap<u64, u64>,
    other: &PeerIdentity,
    write: impl FnOnce(&BTreeMap<u64, u64>) -> io::Result<()> + Send + 'static,
) -> io::Result<()> {
    let mut noted = runs.clone();
    noted.insert(other.member, other.run);
    let work = move || write(&noted).map(|()| noted);
    *runs = tokio::task::spawn_blocking(work).await.map_err(io::Error::other)??;
    Ok(())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("the peer port's gate lock poisoned")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_run_that_cannot_be_noted_leaves_the_one_that_was_noted_before() {
        let mut runs = BTreeMap::from([(2, 7)]);
        let card = |member, run| PeerIdentity { member, run, ..PeerIdentity::default() };
        let fail = |_: &BTreeMap<u64, u64>| Err(io::Error::other("on purpose"));
        assert!(save_start_epoch(&mut runs, &card(2, 9), fail).await.is_err());
        assert!(save_start_epoch(&mut runs, &card(3, 1), fail).await.is_err());
        assert_eq!(runs, BTreeMap::from([(2, 7)]));
        save_start_epoch(&mut runs, &card(2, 9), |_| Ok(())).await.unwrap();
        assert_eq!(runs, BTreeMap::from([(2, 9)]));
    }
}
