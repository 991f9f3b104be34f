//! Keeps several requests in flight on one connection, so that latency does not limit throughput.

use std::collections::VecDeque;
use std::task::Poll;

use futures_util::{Stream, StreamExt, stream};

const MAX_IN_FLIGHT_REQUESTS: usize = 512;

/// Total size of the requests in flight at which sending pauses.
const MAX_IN_FLIGHT_BYTES: usize = 8 << 20;

/// Keeps several requests in flight and yields their replies in order. While `is_enabled` returns false, only one
/// request is in flight at a time.
///
/// Polling `requests` sends the next request, and yields its size in bytes and a future for its reply. Only the oldest
/// reply future is polled, so a request's timeout starts after all earlier requests have completed.
pub(crate) fn pipeline_requests<F: Future>(
    requests: impl Stream<Item = (usize, F)>,
    is_enabled: impl Fn() -> bool,
) -> impl Stream<Item = F::Output> {
    let mut requests = Box::pin(requests.fuse());
    let (mut in_flight, mut in_flight_bytes) = (VecDeque::new(), 0);
    stream::poll_fn(move |context| {
        while (in_flight.is_empty()
            || in_flight.len() < MAX_IN_FLIGHT_REQUESTS
                && in_flight_bytes < MAX_IN_FLIGHT_BYTES
                && is_enabled())
            && let Poll::Ready(Some((bytes, reply))) = requests.poll_next_unpin(context)
        {
            in_flight_bytes += bytes;
            in_flight.push_back((bytes, Box::pin(reply)));
        }
        let Some((bytes, reply)) = in_flight.front_mut() else {
            return if requests.is_done() { Poll::Ready(None) } else { Poll::Pending };
        };
        let reply = std::task::ready!(reply.as_mut().poll(context));
        in_flight_bytes -= *bytes;
        in_flight.pop_front();
        Poll::Ready(Some(reply))
    })
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::FutureExt;

    use super::*;

    /// Counts the requests of `bytes` each that are sent to a peer that never replies.
    fn sent_without_reply(bytes: usize, is_enabled: bool) -> usize {
        let sent = Cell::new(0);
        let requests = stream::repeat_with(|| {
            sent.set(sent.get() + 1);
            (bytes, std::future::pending::<()>())
        });
        assert!(Box::pin(pipeline_requests(requests, || is_enabled)).next().now_or_never().is_none());
        sent.get()
    }

    #[test]
    fn open_requests_are_limited_in_number_and_bytes() {
        assert_eq!(sent_without_reply(1, false), 1);
        assert_eq!(sent_without_reply(1, true), MAX_IN_FLIGHT_REQUESTS);
        assert_eq!(sent_without_reply(MAX_IN_FLIGHT_BYTES / 4, true), 4);
        assert_eq!(sent_without_reply(MAX_IN_FLIGHT_BYTES * 2, true), 1);
    }
}
