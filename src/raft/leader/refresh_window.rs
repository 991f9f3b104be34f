//! Lets TTL refreshes that reach an idle leader at about the same time share one append, and so one flush on each member.
//!
//! Muster's services refresh their keys at the same instants ([`muster_base::clock::until_next_refresh`]), but through
//! different members. A busy leader delays nothing, because its proposals share flushes anyway.
//!
//! Proposals keep their order: one that cannot wait ends the window, and is appended after the refreshes.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use tokio::sync::{Notify, oneshot};
use tokio_util::bytes::Bytes;
use tokio_util::sync::CancellationToken;

use muster_keyspace::batch;

use crate::peer::wire::PeerResponse;
use crate::types::BatchId;

/// Time for which the first refresh waits for others. It covers the differences between synchronized wall clocks.
const WINDOW: Duration = Duration::from_millis(20);

/// Time without a proposal after which the leader counts as idle.
const MIN_IDLE_TIME: Duration = Duration::from_millis(250);

/// No refresh waits if any key expires within this time.
const MIN_TIME_TO_EXPIRY: Duration = WINDOW.saturating_mul(20);

/// Larger batches are not decoded, and do not wait.
const MAX_BATCH_BYTES: usize = 1 << 10;

const MAX_WAITING_BATCHES: usize = 64;

#[derive(Default)]
pub(crate) struct RefreshWindow {
    state: Mutex<WindowState>,
    opened: Notify,
}

#[derive(Default)]
struct WindowState {
    last_proposal_at: Option<Instant>,
    waiting: Vec<WaitingBatch>,
    /// Cancelled to end the open window early.
    early_end: CancellationToken,
}

type WaitingBatch = (BatchId, Bytes, oneshot::Sender<PeerResponse>);

impl RefreshWindow {
    /// Takes over a batch if it opens a window or finds one open, and returns the receiver of the response. Call it
    /// for every proposal.
    pub(crate) fn admit(
        &self,
        batch_id: BatchId,
        commands: &Bytes,
        now: Instant,
        until_expiry: impl FnOnce() -> Duration,
    ) -> Option<oneshot::Receiver<PeerResponse>> {
        let mut state = self.state.lock().expect("refresh window lock poisoned");
        let is_idle = state.last_proposal_at.replace(now).is_none_or(|last| now - last >= MIN_IDLE_TIME);
        let may_wait = || until_expiry() > MIN_TIME_TO_EXPIRY && has_only_refreshes(commands);
        if state.waiting.is_empty() {
            if !(is_idle && may_wait()) {
                return None;
            }
            self.opened.notify_one();
        } else if state.waiting.len() >= MAX_WAITING_BATCHES || !may_wait() {
            state.early_end.cancel();
        }
        let (sender, receiver) = oneshot::channel();
        state.waiting.push((batch_id, commands.clone(), sender));
        Some(receiver)
    }

    /// Waits until a window has opened and ended. Returns its batches, each with the sender for its response.
    pub(crate) async fn next_batches(&self) -> Vec<WaitingBatch> {
        self.opened.notified().await;
        let lock = || self.state.lock().expect("refresh window lock poisoned");
        let early_end = lock().early_end.clone();
        early_end.run_until_cancelled(tokio::time::sleep(WINDOW)).await;
        let mut state = lock();
        state.early_end = CancellationToken::new();
        std::mem::take(&mut state.waiting)
    }
}

fn has_only_refreshes(commands: &[u8]) -> bool {
    commands.len() <= MAX_BATCH_BYTES
        && batch::decode(commands)
            .is_ok_and(|all| all.iter().all(|command| command.refreshed_key().is_some()))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use muster_format::MIN_DATA_VERSION;
    use muster_keyspace::{Command, Key, WriteContent};

    use super::*;

    const FAR: Duration = Duration::from_secs(3);

    fn waits(window: &RefreshWindow, refresh: bool, now: Instant, until_expiry: Duration) -> bool {
        let content = WriteContent { value: Default::default(), ttl: None, refresh };
        let command = Command::Update { key: Key::parse(b"/a").unwrap(), content };
        let commands = batch::encode(&[command], MIN_DATA_VERSION).unwrap().into();
        let batch_id = BatchId { node: 1, start_epoch: 1, seq: 1 };
        window.admit(batch_id, &commands, now, || until_expiry).is_some()
    }

    fn ends_early(window: &RefreshWindow) -> bool {
        window.state.lock().unwrap().early_end.is_cancelled()
    }

    #[test]
    fn refreshes_join_the_window_that_one_has_opened_on_an_idle_leader_until_it_is_full() {
        let (window, now) = (RefreshWindow::default(), Instant::now());
        assert!((0..MAX_WAITING_BATCHES).all(|_| waits(&window, true, now, FAR) && !ends_early(&window)));
        assert!(waits(&window, true, now, FAR) && ends_early(&window));
    }

    #[tokio::test]
    async fn a_batch_that_cannot_wait_ends_the_window_and_overtakes_no_refresh() {
        for (is_refresh, until_expiry) in [(false, FAR), (true, Duration::ZERO)] {
            let (window, now) = (RefreshWindow::default(), Instant::now());
            assert!(waits(&window, true, now, FAR) && waits(&window, is_refresh, now, until_expiry));
            let batches = window.next_batches().now_or_never().expect("the window has ended");
            let kinds: Vec<_> = batches.iter().map(|(_, commands, _)| has_only_refreshes(commands)).collect();
            assert_eq!(kinds, [true, is_refresh]);
            assert!(waits(&window, true, now + MIN_IDLE_TIME, FAR) && !ends_early(&window));
        }
    }

    #[test]
    fn a_busy_leader_delays_no_refresh() {
        let (window, now) = (RefreshWindow::default(), Instant::now());
        assert!(!waits(&window, false, now, FAR));
        assert!(!waits(&window, true, now + MIN_IDLE_TIME / 2, FAR));
        assert!(waits(&window, true, now + MIN_IDLE_TIME * 2, FAR));
    }

    #[test]
    fn no_refresh_waits_while_a_key_is_about_to_expire() {
        assert!(!waits(&RefreshWindow::default(), true, Instant::now(), MIN_TIME_TO_EXPIRY));
    }
}
