//! A store client that records whether the store is reachable.

use std::sync::{Arc, Mutex};

use tokio::time::Instant;

use crate::client::{Client, ClientError, KeyResponse};
use crate::schedule::StoreReachability;

/// Clones share the reachability record.
#[derive(Clone)]
pub(in crate::agent) struct TrackedClient {
    pub client: Client,
    pub reachability: Arc<Mutex<StoreReachability>>,
    /// Origin of the times in the reachability record.
    pub epoch: Instant,
}

impl TrackedClient {
    /// Awaits a request and records whether the store responded.
    pub async fn track(
        &self,
        request: impl Future<Output = Result<KeyResponse, ClientError>>,
    ) -> Result<KeyResponse, ClientError> {
        let began = self.epoch.elapsed();
        let outcome = request.await;
        let now = self.epoch.elapsed();
        self.record(|contact| match &outcome {
            Err(error) if error.api().is_none() => contact.failed(began),
            _ => contact.succeeded(began, now),
        });
        outcome
    }

    /// Records that this machine lost its registration although it is alive.
    pub fn record_presence_lost(&self) {
        let now = self.epoch.elapsed();
        self.record(|contact| contact.presence_lost(now));
    }

    fn record(&self, how: impl FnOnce(&mut StoreReachability)) {
        how(&mut self.reachability.lock().expect("contact lock poisoned"));
    }
}
