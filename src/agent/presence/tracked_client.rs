//! A store client that records whether the store is reachable.

use std::sync::{Arc, Mutex};

use tokio::time::Instant;

use muster_client::{Client, ClientError, KeyResponse};
use muster_schedule::StoreReachability;

/// A store client that records whether its requests reach the store. Clones share that record.
#[derive(Clone)]
pub(crate) struct ReachabilityTrackingClient {
    pub client: Client,
    pub reachability: Arc<Mutex<StoreReachability>>,
    /// The instant from which the times in `reachability` are measured.
    pub epoch: Instant,
}

impl ReachabilityTrackingClient {
    /// Awaits a request and records whether the store responded.
    pub(crate) async fn track_request(
        &self,
        request: impl Future<Output = Result<KeyResponse, ClientError>>,
    ) -> Result<KeyResponse, ClientError> {
        let began = self.epoch.elapsed();
        let outcome = request.await;
        let now = self.epoch.elapsed();
        self.update_reachability(|reachability| match &outcome {
            Err(error) if error.etcd_error().is_none() => reachability.record_failure(began),
            _ => reachability.record_success(began, now),
        });
        outcome
    }

    /// Records that this machine's registration in the store expired while the machine was running. The same may have
    /// happened to other machines, so the scheduler waits before declaring them dead.
    pub(crate) fn record_presence_lost(&self) {
        let now = self.epoch.elapsed();
        self.update_reachability(|reachability| reachability.record_presence_lost(now));
    }

    fn update_reachability(&self, update: impl FnOnce(&mut StoreReachability)) {
        update(&mut self.reachability.lock().expect("reachability lock poisoned"));
    }
}
