//! Holds the standard input of `muster run` commands in memory, from its arrival at the API's thread until the command
//! starts.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use tokio_util::bytes::Bytes;

use muster_model::records::run::RunId;

/// Beyond this number of waiting inputs, the oldest is dropped.
const MAX_HELD_INPUTS: usize = 32;
const MAX_HOLD_TIME: Duration = Duration::from_secs(24 * 60 * 60);

/// Returns the inputs with their expiry times, oldest first.
fn held() -> MutexGuard<'static, VecDeque<(RunId, Instant, Bytes)>> {
    static HELD: Mutex<VecDeque<(RunId, Instant, Bytes)>> = Mutex::new(VecDeque::new());
    HELD.lock().expect("run inputs lock poisoned")
}

pub(super) fn hold(run: RunId, input: Bytes) {
    let (mut inputs, expires_at) = (held(), Instant::now() + MAX_HOLD_TIME);
    inputs.retain(|(other, ..)| *other != run);
    if inputs.len() == MAX_HELD_INPUTS {
        inputs.pop_front();
    }
    inputs.push_back((run, expires_at, input));
    muster_base::process::spawn(async move {
        sleep_until(expires_at).await;
        held().retain(|(_, expiry, _)| *expiry > expires_at);
    });
}

pub(super) fn take(run: &RunId) -> Option<Bytes> {
    let mut inputs = held();
    let position = inputs.iter().position(|(other, ..)| other == run)?;
    inputs.remove(position).map(|(.., input)| input)
}
