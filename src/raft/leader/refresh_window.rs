//! Lets TTL refreshes that reach an idle leader at about the same time share one append, and so one flush on each member.
//!
//! Muster's services refresh their keys at the same instants ([`muster_base::clock::until_next_refresh`]), but through
//! different members. A busy leader delays nothing, because its proposals share flushes anyway.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use tokio::sync::{Notify, oneshot};
use tokio_util::bytes::Bytes;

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
}

type WaitingBatch = (BatchId, Bytes, oneshot::Sender<PeerResponse>);

impl RefreshWindow {
    /// Takes over a batch if it should wait, and returns the receiver of the response. Call it for every proposal.
    pub(crate) fn admit(
        &self,
        batch_id: BatchId,
        commands: &Bytes,
        now: Instant,
        until_expiry: impl FnOnce() -> Duration,
    ) -> Option<oneshot::Receiver<PeerResponse>> {
        let mut state = self.state.lock().expect("refresh window lock poisoned");
        let is_idle = state.last_proposal_at.replace(now).is_none_or(|last| now - last >= MIN_IDLE_TIME);
        let has_room = (1..MAX_WAITING_BATCHES).contains(&state.waiting.len());
        if !((is_idle || has_room) && until_expiry() > MIN_TIME_TO_EXPIRY && has_only_refreshes(commands)) {
            return None;
        }
        if state.waiting.is_empty() {
            self.opened.notify_one();
        }
        let (sender, receiver) = oneshot::channel();
        state.waiting.push((batch_id, commands.clone(), sender));
        Some(receiver)
    }

    /// Waits until a window has opened and ended. Returns its batches, each with the sender for its response.
    pub(crate) async fn next_batches(&self) -> Vec<WaitingBatch> {
        self.opened.notified().await;
        tokio::time::sleep(WINDOW).await;
        std::mem::take(&mut self.state.lock().expect("refresh window lock poisoned").waiting)
    }
}

fn has_only_refreshes(commands: &[u8]) -> bool {
    commands.len() <= MAX_BATCH_BYTES
        && batch::decode(commands)
            .is_ok_and(|all| all.iter().all(|command| command.refreshed_key().is_some()))
}

#[cfg(test)]
mod tests {
    use muster_format::MIN_VERSION;
    use muster_keyspace::{Command, Key, WriteContent};

    use super::*;

    const FAR: Duration = Duration::from_secs(3);

    fn waits(window: &RefreshWindow, refresh: bool, now: Instant, until_expiry: Duration) -> bool {
        let content = WriteContent { value: Default::default(), ttl: None, refresh };
        let command = Command::Update { key: Key::parse(b"/a").unwrap(), content };
        let commands = batch::encode(&[command], MIN_VERSION).unwrap().into();
        let batch_id = BatchId { node: 1, start_epoch: 1, seq: 1 };
        window.admit(batch_id, &commands, now, || until_expiry).is_some()
    }

    #[test]
    fn refreshes_join_the_window_that_one_has_opened_on_an_idle_leader() {
        let (window, now) = (RefreshWindow::default(), Instant::now());
        assert!(waits(&window, true, now, FAR));
        assert!(!waits(&window, false, now, FAR));
        assert_eq!((0..100).filter(|_| waits(&window, true, now, FAR)).count(), MAX_WAITING_BATCHES - 1);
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
