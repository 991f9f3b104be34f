//! Planned stops: the agent asks for a permit, takes the copies out of service discovery, waits, and only then stops them.
//!
//! [`StopProtocol`] decides. The driver tells it which stops the assignments want, and stops a unit when it may. The
//! heartbeat loop tells it what the store has, and makes all its writes. See "Planned stops" in `internals.md`.

mod protocol;

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

pub use protocol::{ObservedCopy, RequestWrite, StopProtocol, StopVerdict, WantedStop};

/// The [`StopProtocol`] that the driver and the heartbeat loop share.
#[derive(Clone)]
pub(crate) struct SharedStops {
    protocol: watch::Sender<StopProtocol>,
    changes: watch::Receiver<StopProtocol>,
    pub epoch: Instant,
}

impl SharedStops {
    pub(crate) fn new() -> Self {
        let (protocol, changes) = watch::channel(StopProtocol::default());
        Self { protocol, changes, epoch: Instant::now() }
    }

    pub(crate) fn read<T>(&self, reader: impl FnOnce(&StopProtocol) -> T) -> T {
        reader(&self.protocol.borrow())
    }

    /// Calls `change` with the protocol and the time since `epoch`. Wakes both users if that affects a stop.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut StopProtocol, Duration) -> T) -> T {
        let mut result = None;
        self.protocol.send_if_modified(|protocol| {
            let before = protocol.has_stops().then(|| protocol.clone());
            result = Some(change(protocol, self.epoch.elapsed()));
            before.map_or(protocol.has_stops(), |before| before != *protocol)
        });
        result.expect("send_if_modified calls its closure")
    }

    /// Cancel-safe.
    pub(crate) async fn changed(&mut self) {
        self.changes.changed().await.expect("this handle has a sender");
    }
}
