//! Ends a long read from another thread.

use std::sync::atomic::{AtomicBool, Ordering};

use muster_proto::{Code, V3Error};

/// Flag that long reads poll. It is set when their client has left.
#[derive(Debug, Default)]
pub struct CancelFlag(AtomicBool);

impl CancelFlag {
    pub fn cancel(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub fn check(&self) -> Result<(), V3Error> {
        match self.0.load(Ordering::Relaxed) {
            true => Err(V3Error::Other(Code::Cancelled, "context canceled".into())),
            false => Ok(()),
        }
    }

    /// Ends `items` early on cancellation. Call [`Self::check`] before using what was computed from them.
    pub(super) fn until_cancelled<I: Iterator>(&self, items: I) -> impl Iterator<Item = I::Item> {
        items.take_while(|_| !self.0.load(Ordering::Relaxed))
    }
}
