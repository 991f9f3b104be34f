//! Reduces the number of messages that only announce a new commit index.
//!
//! Openraft sends an empty AppendEntries whenever the commit index advances. Under load, this module holds that message
//! back and lets the next entries carry the index, which halves the number of messages. The message is sent at once if a
//! client of the follower may be waiting for it.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::Fuse;
use futures_util::{Stream, StreamExt, stream};
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::types::TypeConfig;

type AppendRequest = AppendEntriesRequest<TypeConfig>;

/// Maximum time after sending log entries during which the leader holds back a commit index update. If more entries
/// follow within this time, they carry the update, which saves a message.
const MAX_COMMIT_NOTIFY_DELAY: Duration = Duration::from_millis(5);

/// Period after a follower's linearizable read during which the leader does not delay commit index updates. Such reads
/// have to wait for those updates.
const FOLLOWER_READ_WINDOW: Duration = Duration::from_millis(100);

/// Tracks when a follower last requested a linearizable read. While followers are reading, the leader sends commit index
/// updates without delay.
#[derive(Clone, Debug)]
pub(crate) struct FollowerReadTracker(Arc<watch::Sender<Option<Instant>>>);

impl Default for FollowerReadTracker {
    fn default() -> Self {
        Self(Arc::new(watch::Sender::new(None)))
    }
}

impl FollowerReadTracker {
    pub(crate) fn record(&self) {
        self.0.send_replace(Some(Instant::now()));
    }

    fn is_active(&self) -> bool {
        self.0.borrow().is_some_and(|read_at| read_at.elapsed() < FOLLOWER_READ_WINDOW)
    }
}

/// Filters the stream of AppendEntries requests for `target`. An empty request that only updates the commit index is
/// dropped if another request follows shortly.
pub(crate) fn coalesce_commit_updates<S>(
    requests: S,
    target: u64,
    follower_reads: FollowerReadTracker,
) -> impl Stream<Item = AppendRequest> + Send + use<S>
where
    S: Stream<Item = AppendRequest> + Send + Unpin,
{
    coalesce_with_delay(MAX_COMMIT_NOTIFY_DELAY, requests, target, follower_reads)
}

fn coalesce_with_delay<S>(
    max_delay: Duration,
    requests: S,
    target: u64,
    follower_reads: FollowerReadTracker,
) -> impl Stream<Item = AppendRequest> + Send + use<S>
where
    S: Stream<Item = AppendRequest> + Send + Unpin,
{
    let sender = CommitCoalescer {
        requests: requests.fuse(),
        target,
        follower_reads,
        max_delay,
        last_sent_at: None,
        may_delay_commit_update: false,
    };
    stream::unfold(sender, |mut sender| async move { Some((sender.next().await?, sender)) })
}

struct CommitCoalescer<S> {
    requests: Fuse<S>,
    target: u64,
    follower_reads: FollowerReadTracker,
    max_delay: Duration,
    /// Time when entries were last sent.
    last_sent_at: Option<Instant>,
    /// Whether a commit index update may wait for the next entries. This is true if entries are being sent in quick
    /// succession and the follower did not propose the latest ones. A proposer needs the update to answer its clients.
    may_delay_commit_update: bool,
}

impl<S: Stream<Item = AppendRequest> + Unpin> CommitCoalescer<S> {
    async fn next(&mut self) -> Option<AppendRequest> {
        let mut request = self.requests.next().await?;
        while request.entries.is_empty() {
            let mut reads = self.follower_reads.0.subscribe();
            let Some(until) = self.coalescing_deadline() else { break };
            tokio::select! {
                next = self.requests.next() => match next {
                    // The next request supersedes the empty one.
                    Some(next) => request = next,
                    None => break,
                },
                // Cannot fail: `self.follower_reads` holds the sender.
                _ = reads.changed() => {}
                () = tokio::time::sleep_until(until) => break,
            }
        }
        if !request.entries.is_empty() {
            self.record_entries(&request);
        }
        Some(request)
    }

    fn coalescing_deadline(&self) -> Option<Instant> {
        let until = self.last_sent_at.filter(|_| self.may_delay_commit_update)? + self.max_delay;
        (Instant::now() < until && !self.follower_reads.is_active()).then_some(until)
    }

    fn record_entries(&mut self, request: &AppendRequest) {
        let now = Instant::now();
        let target_may_wait = request.entries.iter().any(|entry| match &entry.payload {
            EntryPayload::Normal(proposal) => proposal.batch_id.node == self.target,
            EntryPayload::Blank | EntryPayload::Membership(_) => true,
        });
        self.may_delay_commit_update =
            !target_may_wait && self.last_sent_at.is_some_and(|last| now < last + self.max_delay);
        self.last_sent_at = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use openraft::Entry;
    use tokio::sync::mpsc;
    use tokio_util::bytes::Bytes;

    use muster_base::clock::LogEntryTimestamp;

    use super::*;
    use crate::types::{BatchId, CommittedLeader, Proposal, RaftLogId, RaftVote};

    const TARGET: u64 = 2;

    /// Maximum delay of commit index updates in these tests. It is long, so that it does not expire early on a slow
    /// machine.
    /// A delay that no test outlasts.
    const ENDLESS_DELAY: Duration = Duration::from_secs(3600);

    fn id(index: u64) -> RaftLogId {
        RaftLogId::new(CommittedLeader::new(1), index)
    }

    /// Builds a request that ends at index `last`: one entry proposed by `node`, or a commit notification if `None`.
    fn request(last: u64, node: Option<u64>) -> AppendRequest {
        let entry = |node| {
            let batch_id = BatchId { node, start_epoch: 1, seq: last };
            let proposal = Proposal {
                proposed_at: LogEntryTimestamp { clock: 0, wall: 0 },
                batch_id,
                commands: Bytes::new(),
            };
            Entry { log_id: id(last), payload: EntryPayload::Normal(proposal) }
        };
        AppendEntriesRequest {
            vote: RaftVote::new_committed(1, 1),
            prev_log_id: Some(id(last - u64::from(node.is_some()))),
            entries: node.map(entry).into_iter().collect(),
            leader_commit: Some(id(last - u64::from(node.is_some()))),
        }
    }

    type Source = mpsc::UnboundedSender<AppendRequest>;

    struct Fixture {
        source: Source,
        readers: FollowerReadTracker,
        requests: stream::BoxStream<'static, AppendRequest>,
    }

    fn sender(delay: Duration) -> Fixture {
        let (source, mut requests) = mpsc::unbounded_channel();
        let readers = FollowerReadTracker::default();
        let requests = stream::poll_fn(move |context| requests.poll_recv(context));
        let requests = coalesce_with_delay(delay, requests, TARGET, readers.clone()).boxed();
        Fixture { source, readers, requests }
    }

    /// Records a read whose window no stall of the test can close.
    fn record_lasting_read(readers: &FollowerReadTracker) {
        readers.0.send_replace(Some(Instant::now() + ENDLESS_DELAY));
    }

    /// Whether the commit notification is delayed after two consecutive entries from `node`.
    async fn is_delayed(node: u64, readers: impl FnOnce(&FollowerReadTracker)) -> bool {
        let Fixture { source, readers: follower_reads, mut requests } = sender(ENDLESS_DELAY);
        for index in [1, 2] {
            source.send(request(index, Some(node))).unwrap();
            assert_eq!(requests.next().await.unwrap().entries.len(), 1);
        }
        readers(&follower_reads);
        source.send(request(2, None)).unwrap();
        requests.next().now_or_never().is_none()
    }

    #[tokio::test]
    async fn commit_notification_is_delayed_unless_a_client_waits() {
        assert!(is_delayed(1, |_| {}).await);
        assert!(!is_delayed(TARGET, |_| {}).await, "its own clients wait");
        assert!(!is_delayed(1, record_lasting_read).await, "the follower serves reads");
    }

    #[tokio::test]
    async fn commit_notification_is_sent_alone_if_no_entries_follow() {
        let delay = Duration::from_millis(200);
        let Fixture { source, mut requests, .. } = sender(delay);
        let began = Instant::now();
        for (index, node) in [(1, Some(1)), (2, Some(1)), (2, None)] {
            source.send(request(index, node)).unwrap();
            assert_eq!(requests.next().await.unwrap().entries.is_empty(), node.is_none());
        }
        assert!(began.elapsed() >= delay);
    }

    #[tokio::test]
    async fn entries_replace_a_delayed_notification_and_a_read_releases_it() {
        let Fixture { source, readers, mut requests } = sender(ENDLESS_DELAY);
        source.send(request(1, Some(1))).unwrap();
        source.send(request(1, None)).unwrap();
        requests.next().await.unwrap();
        let alone = requests.next().now_or_never().expect("no delay after a single entry").unwrap();
        assert!(alone.entries.is_empty());

        // One message replaces three.
        source.send(request(3, Some(1))).unwrap();
        source.send(request(4, Some(1))).unwrap();
        requests.next().await.unwrap();
        requests.next().await.unwrap();
        source.send(request(4, None)).unwrap();
        source.send(request(4, None)).unwrap();
        source.send(request(5, Some(1))).unwrap();
        assert_eq!(requests.next().await.unwrap().leader_commit, Some(id(4)));

        // A follower read ends the delay.
        source.send(request(5, None)).unwrap();
        let (notification, ()) = tokio::join!(requests.next(), async { record_lasting_read(&readers) });
        assert!(notification.unwrap().entries.is_empty());
        drop(source);
        assert!(requests.next().await.is_none());
    }
}
