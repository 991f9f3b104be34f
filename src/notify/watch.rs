//! Hands messages to a local receiver, as `muster notify watch` does. It writes nothing to the store.

use std::cell::RefCell;

use tokio::time::sleep;

use muster_base::clock::wall_time;
use muster_base::util::collect::CollectMap;
use muster_client::{ChannelError, Client, ClientError};
use muster_cluster::Snapshot;
use muster_config::ClientSettings;
use muster_model::RecordTime;
use muster_model::records::expectation::EXPECTED_DIR;
use muster_model::records::notify::{Channel, ChannelContent, ChannelName, DeliveryStatus, NOTIFY_DIR};
use muster_model::records::reboot::RebootGroup;
use muster_status::report::live::StatusWatcher;

use super::details::{DEFAULT_CLUSTER_NAME, build_message, read_cluster_name};
use super::ledger::Ledger;
use super::message::Message;
use super::observe::read_cluster;
use super::pacing::{Timing, may_attempt, record_attempt};
use super::tracker::Tracker;

/// Calls `deliver` with each message that a channel with `content` would get, and retries if it returns false.
pub async fn watch<E: From<ClientError>>(
    settings: &ClientSettings,
    content: ChannelContent,
    timing: Timing,
    deliver: impl AsyncFn(&Message) -> Result<bool, E>,
) -> Result<!, E> {
    let client = Client::new(settings)?;
    let _endpoint_refresh = client.spawn_endpoint_refresh();
    // Without these rights, mutes and expected heartbeats would be ignored silently.
    if let Some(denial) =
        Snapshot::load(&client, &[NOTIFY_DIR, EXPECTED_DIR]).await.err().filter(ClientError::is_denied)
    {
        return Err(denial.into());
    }
    let name: ChannelName = "muster-notify-watch".parse().expect("a valid name");
    let channel = Channel { content: content.clone(), ..Channel::default() };
    let channels = [(name.clone(), channel)].collect_map();
    let (ledger, mutes) = (RefCell::new(Ledger::default()), RefCell::new(Vec::new()));
    let (now, group) = (|| RecordTime::new(wall_time()), RebootGroup::default());
    let observe = async {
        let (mut watcher, mut tracker) =
            (StatusWatcher::open(&client, &group, false).await, Tracker::default());
        let mut is_first = true;
        loop {
            let reading = read_cluster(&client, &mut watcher, content.reboots).await;
            if let Some(current) = reading.mutes {
                mutes.replace(current);
            }
            // Failures that were over before this command began are no news.
            if reading.observation.is_complete && std::mem::take(&mut is_first) {
                ledger.borrow_mut().failed_runs = reading.observation.failed_runs.keys().cloned().collect();
            }
            tracker.observe(&mut ledger.borrow_mut(), &reading.observation, now(), &timing);
            ledger.borrow_mut().route(&channels, &mutes.borrow(), now());
            sleep(timing.poll_interval()).await;
        }
    };
    let send = async {
        let mut cluster = read_cluster_name(&client).await.unwrap_or_else(|| DEFAULT_CLUSTER_NAME.into());
        let mut status = DeliveryStatus::default();
        loop {
            sleep(timing.poll_interval()).await;
            let batch = ledger.borrow().due_batch(&name, &mutes.borrow(), now(), &timing);
            let Some(batch) = batch.filter(|_| may_attempt(&status, now())) else { continue };
            cluster = read_cluster_name(&client).await.unwrap_or(cluster);
            let message = build_message(&client, content.logs.then_some(settings), &batch, &cluster).await;
            let result = deliver(&message).await?.then_some(()).ok_or(ChannelError::temporary(String::new()));
            if result.is_ok() {
                ledger.borrow_mut().record_delivery(&batch, now());
            }
            record_attempt(&mut status, &result, now(), &timing);
        }
    };
    tokio::select! {
        never = observe => never,
        failed = send => failed,
    }
}
