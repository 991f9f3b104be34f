//! Watches the store for heartbeats that appear, expire, resume or are stopped.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_base::util::backoff::Backoff;
use muster_base::util::log_throttle::LogThrottle;
use muster_client::{Client, ClientError, KeyNode};
use muster_model::records::heartbeat::{HeartbeatName, HeartbeatRecord, ServiceInfo, parse_heartbeat_key};
use muster_model::{HEARTBEATS_DIR, MACHINES_DIR};

use super::list;
use super::tracker::{HeartbeatChange, HeartbeatTracker};

const WATCH_RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(2));

/// Watches the heartbeats that match `name`, or all heartbeats if `name` is `None`. Calls `on_change` for each change
/// after the first listing, in order. If the store is unavailable, calls `on_error` and catches up when the store is back.
///
/// # Errors
/// Returns only when a callback fails.
pub async fn watch<E, Fut: Future<Output = Result<(), E>>>(
    client: &Client,
    name: Option<&str>,
    on_first_listing: impl AsyncFnOnce(Vec<list::HeartbeatStatus>) -> Result<(), E>,
    mut on_change: impl FnMut(HeartbeatChange) -> Fut,
    mut on_error: impl FnMut(String),
) -> Result<!, E> {
    let mut on_first_listing = Some(on_first_listing);
    let mut services = ServiceNamesByHeartbeat::default();
    let mut tracker = HeartbeatTracker::default();
    let mut backoff = WATCH_RETRY_BACKOFF;
    let outage_log = LogThrottle::log_once_until_reset();
    loop {
        let listing = match list::list_heartbeats(client, None).await {
            Ok(listing) => listing,
            Err(error) => {
                if outage_log.should_log_now() {
                    on_error(error.to_string());
                }
                backoff.wait().await;
                continue;
            }
        };
        outage_log.reset();
        let mut changes = tracker.resync(&listing.keys);
        if let Some(report) = on_first_listing.take() {
            changes.clear();
            report(listing.heartbeats.clone()).await?;
        }
        services.0.extend(listing.heartbeats.iter().map(|it| (it.name.clone(), it.service().to_string())));
        for change in changes.into_iter().filter(|change| services.matches(change, name)) {
            on_change(change).await?;
        }
        let mut heartbeats = client.watch(HEARTBEATS_DIR, true, Some(listing.index));
        let mut machines = client.watch(MACHINES_DIR, true, Some(listing.index));
        let mut has_events = false;
        loop {
            // Both watches are cancel-safe.
            let event = tokio::select! {
                event = heartbeats.next() => event,
                event = machines.next() => event,
            };
            match event {
                Ok(event) => {
                    has_events = true;
                    backoff.reset();
                    services.update_from_node(&event.node);
                    let changes = tracker.handle_event(&event.action, &event.node.key).into_iter();
                    for change in changes.filter(|change| services.matches(change, name)) {
                        on_change(change).await?;
                    }
                }
                // Events were missed, so list the heartbeats again.
                Err(ClientError::HistoryCleared { .. }) => {
                    // Back off if the watch failed before its first event. Otherwise a very short event history would
                    // cause a busy loop.
                    if !has_events {
                        backoff.wait().await;
                    }
                    break;
                }
                Err(error) => {
                    on_error(error.to_string());
                    backoff.wait().await;
                    break;
                }
            }
        }
    }
}

/// Maps the name of each heartbeat to the service name in its record.
#[derive(Debug, Default)]
struct ServiceNamesByHeartbeat(BTreeMap<HeartbeatName, String>);

impl ServiceNamesByHeartbeat {
    fn update_from_node(&mut self, node: &KeyNode) {
        if let Some((name, _)) = parse_heartbeat_key(&node.key)
            && let Some(value) = &node.value
            && let Ok(HeartbeatRecord { service_info: ServiceInfo { service: Some(service), .. }, .. }) =
                serde_json::from_str(value)
        {
            self.0.insert(name, service);
        }
    }

    /// Returns whether the changed heartbeat has `wanted` as its name or its service name. Always true if `wanted` is
    /// `None`.
    fn matches(&self, change: &HeartbeatChange, wanted: Option<&str>) -> bool {
        let service = self.0.get(&change.name).map(String::as_str);
        wanted.is_none_or(|wanted| change.name.matches_service(wanted) || service == Some(wanted))
    }
}
