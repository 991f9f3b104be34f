//! Keeps a registration alive by refreshing the machine's directory every third of its TTL.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use muster_base::clock::until_next_refresh;
use muster_base::util::backoff::Backoff;
use muster_base::util::log_throttle::LogThrottle;
use muster_client::{Client, ClientError, PutOptions};
use muster_cluster::id_claim;
use muster_model::duplicate_id::MachineIdOwner;
use muster_model::records::machine::MachineInfo;

use super::tracked_client::ReachabilityTrackingClient;

/// Time for which a machine stays present while systemd restarts its agent.
const RESTART_GRACE_PERIOD: Duration = Duration::from_secs(90);

/// Keeps this machine's registration until the next agent takes it over, but at most for the grace period.
pub async fn extend_for_restart(
    client: &Client,
    info: &MachineInfo,
    ttl: Duration,
) -> Result<(), ClientError> {
    let found = id_claim::read_registration(client, &info.id, &info.boot_id).await?;
    if let Some(found) = found.filter(|found| matches!(found.owner, MachineIdOwner::ThisBoot)) {
        client.put(&found.dir.key, &refresh_options(ttl.max(RESTART_GRACE_PERIOD))).await?;
    }
    Ok(())
}

/// Returns the options that refresh an existing machine directory.
pub(super) fn refresh_options(ttl: Duration) -> PutOptions {
    PutOptions {
        dir: true,
        refresh: true,
        ttl: Some(ttl.as_secs()),
        prev_exist: Some(true),
        ..Default::default()
    }
}

pub(super) struct PresenceRefresher {
    pub store: ReachabilityTrackingClient,
    /// Key of this machine's registration directory in the store.
    pub dir: String,
    pub ttl: Duration,
    /// Store index at which the machine's directory was created. If the index changes, the directory was recreated and
    /// this registration is lost.
    pub created_index: u64,
    /// Earliest time at which the registration can expire; updated after each refresh.
    pub valid_until: watch::Sender<Instant>,
}

impl PresenceRefresher {
    /// Keeps refreshing the TTL of this machine's registration. Returns only when the registration is lost, with a
    /// description of the cause.
    pub(crate) async fn run(self) -> &'static str {
        let refresh = refresh_options(self.ttl);
        // Count the interval from when the last refresh was sent, so that latency is not added to it.
        let mut refresh_at = *self.valid_until.borrow() - (self.ttl - self.ttl / 3);
        let mut backoff = Backoff::for_ttl_refresh(self.ttl);
        let outage_log = LogThrottle::log_once_until_reset();
        loop {
            sleep_until(refresh_at).await;
            let (sent, interval) = (Instant::now(), until_next_refresh(self.ttl));
            match self.store.track_request(self.store.client.put(&self.dir, &refresh)).await {
                Ok(response) if response.node.created_index != self.created_index => {
                    return "recreated by another process";
                }
                Ok(_) => {
                    if outage_log.reset() {
                        tracing::info!("store reachable again; refreshed this machine's registration");
                    }
                    self.valid_until.send_replace(sent + self.ttl);
                    refresh_at = sent + interval;
                    backoff.reset();
                }
                Err(error) if error.is_not_found() => return "expired",
                Err(error) => {
                    tracing::debug!(%error, "cannot refresh this machine's registration; retrying");
                    if error.etcd_error().is_none() && outage_log.should_log_now() {
                        tracing::warn!("store unreachable; the agent leaves this machine's units running");
                    }
                    refresh_at = Instant::now() + backoff.next_delay();
                }
            }
        }
    }
}
