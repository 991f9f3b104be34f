//! Coalesces commit notifications. openraft sends a separate message whenever the commit index advances. Under load the
//! next entries carry the index instead, which halves the number of messages. Notifications are not delayed while a
//! client of the follower may be waiting.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::Fuse;
use futures_util::{Stream, StreamExt, stream};
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::raft::types::TypeConfig;

type AppendRequest = AppendEntriesRequest<TypeConfig>;

/// Maximum time to delay a commit notification, measured from when entries were last sent. Notifications are delayed
/// only while entries follow each other within this interval.
const MAX_COMMIT_NOTIFY_DELAY: Duration = Duration::from_millis(5);

/// Time after a follower read during which commit notifications are not delayed.
const FOLLOWER_READ_WINDOW: Duration = Duration::from_millis(100);

/// Time of the latest linearizable read through a follower. Such reads wait for commit notifications.
#[derive(Clone, Debug)]
pub struct FollowerReads(Arc<watch::Sender<Option<Instant>>>);

impl Default for FollowerReads {
    fn default() -> Self {
        Self(Arc::new(watch::Sender::new(None)))
    }
}

impl FollowerReads {
    pub fn record(&self) {
        self.0.send_replace(Some(Instant::now()));
    }

    fn is_active(&self) -> bool {
        self.0.borrow().is_some_and(|read_at| read_at.elapsed() < FOLLOWER_READ_WINDOW)
    }
}

/// Filters the AppendEntries for `target`, dropping commit notifications that a closely following request supersedes.
pub fn coalesce_commits<S>(
    requests: S,
    target: u64,
    readers: FollowerReads,
) -> impl Stream<Item = AppendRequest> + Send + use<S>
where
    S: Stream<Item = AppendRequest> + Send + Unpin,
{
    coalesce_with_delay(MAX_COMMIT_NOTIFY_DELAY, requests, target, readers)
}

fn coalesce_with_delay<S>(
    max_delay: Duration,
    requests: S,
    target: u64,
    readers: FollowerReads,
) -> impl Stream<Item = AppendRequest> + Send + use<S>
where
    S: Stream<Item = AppendRequest> + Send + Unpin,
{
    let sender = CommitCoalescer {
        requests: requests.fuse(),
        target,
        readers,
        max_delay,
        last_sent_at: None,
        may_delay: false,
    };
    stream::unfold(sender, |mut sender| async move { Some((sender.next().await?, sender)) })
}

struct CommitCoalescer<S> {
    requests: Fuse<S>,
    target: u64,
    readers: FollowerReads,
    max_delay: Duration,
    /// Time when entries were last sent.
    last_sent_at: Option<Instant>,
    /// Whether commit notifications may be delayed. This requires that entries arrive in quick succession and that the
    /// latest ones were proposed by members other than the target.
    may_delay: bool,
}

impl<S: Stream<Item = AppendRequest> + Unpin> CommitCoalescer<S> {
    async fn next(&mut self) -> Option<AppendRequest> {
        let mut request = self.requests.next().await?;
        while request.entries.is_empty() {
            let mut reads = self.readers.0.subscribe();
            let Some(until) = self.may_wait_until() else { break };
            tokio::select! {
                next = self.requests.next() => match next {
                    // The next request supersedes the empty one.
                    Some(next) => request = next,
                    None => break,
                },
                // Cannot fail: `self.readers` holds the sender.
                _ = reads.changed() => {}
                () = tokio::time::sleep_until(until) => break,
            }
        }
        if !request.entries.is_empty() {
            self.record_entries(&request);
        }
        Some(request)
    }

    fn may_wait_until(&self) -> Option<Instant> {
        let until = self.last_sent_at.filter(|_| self.may_delay)? + self.max_delay;
        (Instant::now() < until && !self.readers.is_active()).then_some(until)
    }

    fn record_entries(&mut self, request: &AppendRequest) {
        let now = Instant::now();
        let target_may_wait = request.entries.iter().any(|entry| match &entry.payload {
            EntryPayload::Normal(proposal) => proposal.ticket.node == self.target,
            EntryPayload::Blank | EntryPayload::Membership(_) => true,
        });
        self.may_delay =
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

    use super::*;
    use crate::clock::Stamp;
    use crate::raft::types::{BatchId, CommittedLeader, Proposal, RaftLogId, RaftVote};

    const TARGET: u64 = 2;

    /// Long enough for a slow machine to send the next entries.
    const LONG: Duration = Duration::from_secs(1);

    fn id(index: u64) -> RaftLogId {
        RaftLogId::new(CommittedLeader::new(1), index)
    }

    /// Builds a request that ends at index `last`: one entry proposed by `node`, or a commit notification if `None`.
    fn request(last: u64, node: Option<u64>) -> AppendRequest {
        let entry = |node| {
            let batch_id = BatchId { node, session: 1, seq: last };
            let proposal =
                Proposal { at: Stamp { clock: 0, wall: 0 }, ticket: batch_id, commands: Bytes::new() };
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
        readers: FollowerReads,
        requests: stream::BoxStream<'static, AppendRequest>,
    }

    fn sender() -> Fixture {
        let (source, mut requests) = mpsc::unbounded_channel();
        let readers = FollowerReads::default();
        let requests = stream::poll_fn(move |context| requests.poll_recv(context));
        let requests = coalesce_with_delay(LONG, requests, TARGET, readers.clone()).boxed();
        Fixture { source, readers, requests }
    }

    /// Whether the commit notification is delayed after two consecutive entries from `node`.
    async fn waits(node: u64, readers: impl FnOnce(&FollowerReads)) -> bool {
        let Fixture { source, readers: asked, mut requests } = sender();
        for index in [1, 2] {
            source.send(request(index, Some(node))).unwrap();
            assert_eq!(requests.next().await.unwrap().entries.len(), 1);
        }
        readers(&asked);
        source.send(request(2, None)).unwrap();
        requests.next().now_or_never().is_none()
    }

    #[tokio::test]
    async fn what_is_committed_comes_with_the_next_entries_unless_somebody_waits_for_it() {
        assert!(waits(1, |_| {}).await);
        assert!(!waits(TARGET, |_| {}).await, "its own clients wait");
        assert!(!waits(1, FollowerReads::record).await, "somebody reads there");
    }

    #[tokio::test]
    async fn it_is_told_by_itself_when_nothing_follows() {
        let Fixture { source, readers, mut requests } = sender();
        source.send(request(1, Some(1))).unwrap();
        source.send(request(1, None)).unwrap();
        requests.next().await.unwrap();
        let alone = requests.next().now_or_never().expect("single entries are no stream of them").unwrap();
        assert!(alone.entries.is_empty());

        source.send(request(2, Some(1))).unwrap();
        source.send(request(2, None)).unwrap();
        requests.next().await.unwrap();
        let sent = Instant::now();
        assert!(requests.next().await.unwrap().entries.is_empty());
        assert!(sent.elapsed() > LONG / 2, "after a while");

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
        let began = Instant::now();
        let (news, ()) = tokio::join!(requests.next(), async { readers.record() });
        assert!(news.unwrap().entries.is_empty() && began.elapsed() < LONG / 2);
        drop(source);
        assert!(requests.next().await.is_none());
    }
}
