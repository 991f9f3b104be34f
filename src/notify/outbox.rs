//! Makes the requests to the receivers: one at a time per channel, and each channel independently.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::Path;

use tokio::task::JoinSet;

use muster_client::mail::MailRoute;
use muster_client::webhook::{self, WebhookRequest};
use muster_client::{ChannelError, Client, ClientError};
use muster_cluster::Snapshot;
use muster_config::ClientSettings;
use muster_model::RecordTime;
use muster_model::records::notify::{
    Channel, ChannelFormat, ChannelName, ChannelUrl, DeliveryStatus, MAX_URL_BYTES, Mute, TestResult,
};

use super::details::{DEFAULT_CLUSTER_NAME, build_message, read_cluster_name};
use super::ledger::{Batch, Ledger};
use super::message::{ChannelRequest, Message};
use super::pacing::{
    MIN_REQUEST_GAP_SECONDS, Timing, has_rested, may_attempt, note_lasting_failure, record_attempt,
};

enum RequestContent {
    Message(Batch),
    Test(u32),
    Ping,
}

pub(super) struct Attempt {
    name: ChannelName,
    revision: u32,
    content: RequestContent,
    result: Result<(), ChannelError>,
}

struct ChannelState {
    channel: Channel,
    /// The URL from the secret, which stays in memory for the time without a quorum.
    url: Option<ChannelUrl>,
    status: DeliveryStatus,
}

pub(super) struct Outbox {
    client: Client,
    settings: ClientSettings,
    timing: Timing,
    hostname: String,
    cluster: String,
    channels: BTreeMap<ChannelName, ChannelState>,
    requests: JoinSet<Attempt>,
    busy: BTreeSet<ChannelName>,
    /// Channels whose status has changed since it was stored.
    unsaved: BTreeSet<ChannelName>,
}

impl Outbox {
    pub(crate) fn new(client: &Client, settings: &ClientSettings, timing: Timing, hostname: &str) -> Self {
        Self {
            client: client.clone(),
            settings: settings.clone(),
            timing,
            hostname: hostname.into(),
            cluster: DEFAULT_CLUSTER_NAME.into(),
            channels: BTreeMap::new(),
            requests: JoinSet::new(),
            busy: BTreeSet::new(),
            unsaved: BTreeSet::new(),
        }
    }

    /// Follows added, replaced and removed channels. Returns whether one is new.
    pub(crate) fn set_channels(&mut self, channels: &BTreeMap<ChannelName, Channel>) -> bool {
        self.channels
            .retain(|name, state| channels.get(name).is_some_and(|it| it.revision == state.channel.revision));
        let has_new = self.channels.len() < channels.len();
        for (name, channel) in channels {
            let status = DeliveryStatus { revision: channel.revision, ..DeliveryStatus::default() };
            let state = self.channels.entry(name.clone()).or_insert(ChannelState {
                channel: channel.clone(),
                url: None,
                status,
            });
            state.channel.test = channel.test;
        }
        has_new
    }

    /// Reads what this member needs to send without the store. A URL that stays missing fails its next request.
    pub(crate) async fn prefetch(&mut self) {
        let Some(cluster) = read_cluster_name(&self.client).await else { return };
        self.cluster = cluster;
        for (name, state) in
            self.channels.iter_mut().filter(|(_, it)| it.url.is_none() && it.channel.url_file.is_none())
        {
            state.url = read_url(&self.client, name, &state.channel).await.ok();
        }
    }

    /// Continues from the results that the previous sender has stored.
    pub(crate) fn load_statuses(&mut self, records: &Snapshot) {
        self.unsaved.clear();
        for (name, state) in &mut self.channels {
            let revision = state.channel.revision;
            let stored = records.deliveries.valid(name).filter(|status| status.revision == revision);
            state.status =
                stored.cloned().unwrap_or(DeliveryStatus { revision, ..DeliveryStatus::default() });
        }
    }

    pub(crate) async fn save_statuses(&mut self) -> Result<(), ClientError> {
        for (name, state) in self.channels.iter().filter(|(name, _)| self.unsaved.contains(*name)) {
            self.client.put_record(&name.delivery_key(), &state.status, None).await?;
        }
        self.unsaved.clear();
        Ok(())
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.busy.is_empty()
    }

    pub(crate) fn send_messages(&mut self, ledger: &Ledger, mutes: &[Mute], now: RecordTime) {
        let timing = self.timing;
        self.send(|name, state| {
            may_attempt(&state.status, now).then_some(())?;
            ledger
                .due_batch(name, mutes, now, &timing.for_host(&state.channel.host))
                .map(RequestContent::Message)
        });
        // A retry that has found nothing to send, because of a mute, must not hold up the pings.
        for (name, ChannelState { channel, status, .. }) in &mut self.channels {
            let is_moot = channel.format != ChannelFormat::Ping
                && !self.busy.contains(name)
                && may_attempt(status, now);
            if is_moot && status.retry.take_if(|retry| !retry.is_problem).is_some()
                || note_lasting_failure(status, now, &timing)
            {
                self.unsaved.insert(name.clone());
            }
        }
    }

    /// Sends the requested tests, even during a backoff: a user has just repaired the receiver.
    pub(crate) fn send_tests(&mut self, now: RecordTime) {
        self.send(|_, ChannelState { channel, status, .. }| {
            let id = channel.test.filter(|id| status.test.as_ref().is_none_or(|result| result.id != *id))?;
            has_rested(status, MIN_REQUEST_GAP_SECONDS, now).then_some(RequestContent::Test(id))
        });
    }

    /// Sends the due pings, unless messages cannot be delivered.
    pub(crate) fn send_pings(&mut self, now: RecordTime) {
        let is_ping = |state: &ChannelState| state.channel.format == ChannelFormat::Ping;
        if self.channels.values().all(|state| is_ping(state) || state.status.retry.is_none()) {
            let interval = self.timing.ping;
            self.send(|_, state| {
                // Healthchecks may drop more than five pings a minute.
                let rest = if state.status.retry.is_some() { interval / 4 } else { interval };
                (is_ping(state) && may_attempt(&state.status, now) && has_rested(&state.status, rest, now))
                    .then_some(RequestContent::Ping)
            });
        }
    }

    fn send(&mut self, choose: impl Fn(&ChannelName, &ChannelState) -> Option<RequestContent>) {
        for (name, state) in &self.channels {
            if self.busy.contains(name) {
                continue;
            }
            let Some(content) = choose(name, state) else { continue };
            self.busy.insert(name.clone());
            let (name, channel, url) = (name.clone(), state.channel.clone(), state.url.clone());
            let (client, cluster, hostname) =
                (self.client.clone(), self.cluster.clone(), self.hostname.clone());
            let log_access = channel.content.logs.then(|| self.settings.clone());
            self.requests.spawn_local(async move {
                let request = match &content {
                    RequestContent::Message(batch) => {
                        build_message(&client, log_access.as_ref(), batch, &cluster)
                            .await
                            .to_request(channel.format)
                    }
                    RequestContent::Test(id) => {
                        let cluster = read_cluster_name(&client).await.unwrap_or(cluster);
                        Message::test(*id, &cluster, &hostname).to_request(channel.format)
                    }
                    RequestContent::Ping => ChannelRequest::Webhook(WebhookRequest::default()),
                };
                let url =
                    if let Some(url) = url { Ok(url) } else { read_url(&client, &name, &channel).await };
                let result = match url {
                    Ok(url) => deliver(&url, request, &hostname).await,
                    Err(error) => {
                        Err(ChannelError { text: format!("on {hostname}: {}", error.text), ..error })
                    }
                };
                // A repeated ping does no harm, unlike a missing one.
                let is_ping = matches!(content, RequestContent::Ping);
                let result = result.map_err(|error| ChannelError {
                    may_have_arrived: error.may_have_arrived && !is_ping,
                    ..error
                });
                Attempt { name, revision: channel.revision, content, result }
            });
        }
    }

    /// Waits until a request ends. Returns `None` if none is running. Cancel-safe.
    pub(crate) async fn next_attempt(&mut self) -> Option<Attempt> {
        Some(self.requests.join_next().await?.expect("a request's task has panicked"))
    }

    /// Records the result of a request, and returns the message if one has arrived.
    pub(crate) fn finish(
        &mut self,
        Attempt { name, revision, content, result }: Attempt,
        now: RecordTime,
    ) -> Option<Batch> {
        self.busy.remove(&name);
        let status =
            &mut self.channels.get_mut(&name).filter(|state| state.channel.revision == revision)?.status;
        self.unsaved.insert(name.clone());
        let retry_before = status.retry;
        record_attempt(status, &result, now, &self.timing);
        if let Err(error) = &result {
            tracing::warn!(channel = %name, error = error.text, "cannot deliver a notification");
        }
        match content {
            RequestContent::Message(batch) if result.is_ok() => {
                tracing::info!(channel = %name, id = batch.id, "delivered a notification");
                return Some(batch);
            }
            RequestContent::Test(id) => {
                // A test is not retried, so its temporary failure would stop the pings until the next message.
                if result.as_ref().is_err_and(|error| !error.is_permanent) {
                    status.retry = retry_before;
                }
                status.test = Some(TestResult { id, error: result.err().map(|error| error.text) });
            }
            RequestContent::Message(_) | RequestContent::Ping => {}
        }
        None
    }
}

async fn deliver(url: &ChannelUrl, request: ChannelRequest, hostname: &str) -> Result<(), ChannelError> {
    match request {
        ChannelRequest::Webhook(request) => webhook::post(url, request).await,
        ChannelRequest::Mail(mail) => {
            MailRoute::parse(url).map_err(ChannelError::permanent)?.send(&mail, hostname).await
        }
    }
}

async fn read_url(
    client: &Client,
    name: &ChannelName,
    channel: &Channel,
) -> Result<ChannelUrl, ChannelError> {
    if let Some(path) = &channel.url_file {
        return read_url_file(path, channel.format).map_err(ChannelError::permanent);
    }
    match client.secret_value_without_quorum(&name.secret_name(), channel.secret_version).await {
        Ok(value) => ChannelUrl::parse(&value.0, channel.format).map_err(ChannelError::permanent),
        Err(error) => Err(ChannelError::temporary(format!("cannot read the URL: {error}"))),
    }
}

pub fn read_url_file(path: &Path, format: ChannelFormat) -> Result<ChannelUrl, String> {
    let read = || {
        // Opening a pipe would block the sender.
        if !path.metadata()?.is_file() {
            return Err(std::io::Error::other("not a regular file"));
        }
        let mut bytes = Vec::new();
        std::fs::File::open(path)?.take(MAX_URL_BYTES as u64 + 1).read_to_end(&mut bytes)?;
        ChannelUrl::parse(&bytes, format).map_err(std::io::Error::other)
    };
    read().map_err(|error| format!("cannot read a URL from {}: {error}", path.display()))
}
