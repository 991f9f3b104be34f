//! Response bodies that bypass hyper. A handler attaches one to its response, and the connection task writes it.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::authorization::Authorization;
use crate::{LargeResponse, Subscription};

/// A body that is written directly to the socket after hyper has sent the headers.
pub(crate) enum DeferredBody {
    /// A stream of watch events. It ends early if the client loses access or the optional idle timeout expires.
    Watch(Subscription, Authorization, Option<Duration>),
    /// A body that is rendered while it is sent.
    Large(Box<LargeResponse>),
}

/// Response extension that carries a [`DeferredBody`].
#[derive(Clone)]
pub(crate) struct DeferredBodySlot(Arc<Mutex<Option<DeferredBody>>>);

impl DeferredBodySlot {
    pub(crate) fn new(body: DeferredBody) -> Self {
        Self(Arc::new(Mutex::new(Some(body))))
    }

    pub(crate) fn take(self) -> Option<DeferredBody> {
        self.0.lock().expect("deferred body lock poisoned").take()
    }
}
