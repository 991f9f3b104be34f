//! Handles incoming AppendEntries in arrival order per connection. Requests with entries wait while the log is full.
//! Heartbeats do not, so the leader keeps its quorum.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use tokio::sync::Mutex;
use tokio::task::unconstrained;

use super::network::APPEND_TIMEOUT;
use super::wire::{AppendResponse, PeerResponse};
use crate::node::RaftNode;
use crate::types::TypeConfig;

/// Maximum time that an AppendEntries request waits while this follower's log is full. It is shorter than the leader's
/// [`APPEND_TIMEOUT`], so that the leader gets a "log is full" error instead of a timeout.
const FULL_LOG_WAIT_TIMEOUT: Duration = Duration::from_secs(4);

const _: () = assert!(FULL_LOG_WAIT_TIMEOUT.as_millis() < APPEND_TIMEOUT.as_millis());

/// FIFO lock that keeps the AppendEntries of one connection in order.
#[derive(Clone, Debug, Default)]
pub(crate) struct AppendOrderLock(Arc<Mutex<()>>);

/// Passes an AppendEntries request to openraft and sets the local cluster clock to `clock`, the leader's reading.
/// Concurrent requests are processed in the order in which their futures are first polled.
pub(crate) async fn handle_append_entries(
    node: &RaftNode,
    order: &AppendOrderLock,
    clock: i64,
    entries: AppendEntriesRequest<TypeConfig>,
) -> PeerResponse {
    // Record the contact before writing, so that a slow local disk is not mistaken for a silent leader.
    if entries.vote >= node.vote() {
        node.statistics().record_leader_contact();
    }
    // Use `unconstrained` to keep requests in order. If the task has used up its tokio scheduling budget, the lock
    // returns `Pending` without queueing this request. A later request could then overtake it.
    let guard = async {
        let guard = unconstrained(order.0.lock()).await;
        if !entries.entries.is_empty() {
            node.log.disk_limit().wait_below_limit().await;
        }
        guard
    };
    let Ok(guard) = tokio::time::timeout(FULL_LOG_WAIT_TIMEOUT, guard).await else {
        return PeerResponse::Failed("the member's log is full until a snapshot completes".into());
    };
    let term = entries.vote.leader_id.term;
    let mut answer = pin!(node.raft().append_entries(entries));
    // The first poll queues the request in openraft. That fixes its order, so the lock can then be released.
    let first_poll = unconstrained(poll_fn(|context| Poll::Ready(answer.as_mut().poll(context)))).await;
    drop(guard);
    let answer = match first_poll {
        Poll::Ready(answer) => answer,
        Poll::Pending => answer.await,
    };
    let answer = answer.map(AppendResponse::from);
    if answer.as_ref().is_ok_and(is_from_current_leader) {
        node.state().sync_clock_to_leader(term, clock);
    }
    answer.map_or_else(|error| PeerResponse::Failed(error.to_string()), PeerResponse::Append)
}

/// Returns whether this node's AppendEntries response recognizes the sender as the current leader. Every response except
/// `HigherVote` does, including a log conflict.
fn is_from_current_leader(answer: &AppendResponse) -> bool {
    !matches!(answer, AppendResponse::HigherVote(_))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::RaftVote;

    #[test]
    fn only_a_higher_vote_marks_the_sender_as_deposed() {
        assert!(is_from_current_leader(&AppendResponse::Success));
        assert!(is_from_current_leader(&AppendResponse::Conflict));
        assert!(!is_from_current_leader(&AppendResponse::HigherVote(RaftVote::new(2, 1))));
    }
}
