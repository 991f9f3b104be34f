//! Adds, tests and removes notification channels, and sets mutes.

use std::path::PathBuf;
use std::time::Duration;

use muster_base::clock::wall_time;
use muster_base::process::random_u64;
use muster_client::mail::MailRoute;
use muster_client::{Client, PutOptions};
use muster_cluster::Snapshot;
use muster_model::records::notify::{
    CHANNELS_DIR, Channel, ChannelContent, ChannelFormat, ChannelName, ChannelUrl, MUTES_DIR, Mute,
    MuteScope, SENDER_ALIVE_KEY, SENDER_ALIVE_TTL_SECONDS,
};
use muster_model::records::secret::{SecretValue, SetSecretRequest};
use muster_model::{Key, RecordTime};

use super::expectation::whole_seconds;
use super::{OpsError, current_user_at_host};

const MAX_CHANNELS: usize = 16;
const MAX_MUTES: usize = 1000;
const MAX_REASON_BYTES: usize = 500;
/// Time in which a dead sender's lease expires and the next sender's request times out.
const TEST_TIMEOUT: Duration = Duration::from_secs(75);
const TEST_POLL_INTERVAL: Duration = Duration::from_millis(250);

pub const NO_SENDER_ADVICE: &str = "run `systemctl status muster-notify` on the store's members; with etcd as the \
                                    store, enable that service on some machines";

pub struct NewChannel {
    pub format: ChannelFormat,
    pub content: ChannelContent,
    pub url: ChannelUrl,
    /// File from which the senders read the URL. Without one, the URL becomes a secret.
    pub url_file: Option<PathBuf>,
}

/// Creates or replaces a channel. Returns `added`, `replaced` or `unchanged`.
pub async fn add_channel(
    client: &Client,
    name: &ChannelName,
    new: NewChannel,
) -> Result<&'static str, OpsError> {
    let NewChannel { format, content, url, url_file } = new;
    if format == ChannelFormat::Ping && content != ChannelContent::default() {
        return Err(OpsError::Usage("a ping has no content; omit --units, --reboots and --logs".into()));
    }
    if format == ChannelFormat::Mail {
        MailRoute::parse(&url).map_err(OpsError::Usage)?;
    }
    let channels = Snapshot::load(client, &[CHANNELS_DIR]).await?.channels;
    if channels.names().filter(|other| *other != name).count() >= MAX_CHANNELS {
        return Err(OpsError::Refused(format!(
            "a cluster has at most {MAX_CHANNELS} channels; remove one with `muster notify rm`"
        )));
    }
    let secret_version = if url_file.is_none() { Some(store_url(client, name, &url).await?) } else { None };
    let (old, revision) = (channels.valid(name), random_u64() as u32);
    let (host, covers_templates) = (url.host().into(), !content.units.is_empty());
    let channel =
        Channel { revision, format, host, secret_version, url_file, content, covers_templates, test: None };
    if old.is_some_and(|old| channel == Channel { revision, test: None, ..old.clone() }) {
        return Ok("unchanged");
    }
    if channels.is_empty() {
        // The idle senders need a moment to start.
        let options = PutOptions { ttl: Some(SENDER_ALIVE_TTL_SECONDS), ..PutOptions::default() };
        client.put(SENDER_ALIVE_KEY, &options).await?;
    }
    client.put_record(&name.key(), &channel, None).await?;
    if secret_version.is_none() && old.is_some_and(|old| old.secret_version.is_some()) {
        client.remove_secret(&name.secret_name()).await?;
    }
    Ok(if old.is_some() { "replaced" } else { "added" })
}

/// Stores the URL as a secret, and returns its version.
async fn store_url(client: &Client, name: &ChannelName, url: &ChannelUrl) -> Result<u64, OpsError> {
    let request = SetSecretRequest { value: SecretValue(url.expose().as_str().into()), selection: None };
    match client.set_secret(&name.secret_name(), &request).await {
        Err(error) if error.is_secrets_unsupported() => Err(OpsError::Refused(format!(
            "cannot store the URL: {error}. Without secrets, put the URL in a file on each machine that runs \
             muster-notify.service, and pass --url-file"
        ))),
        response => Ok(response?.version),
    }
}

fn unknown_channel(name: &ChannelName) -> OpsError {
    OpsError::Refused(format!("channel {name} not found; run `muster notify ls` to list the channels"))
}

/// Removes a channel. Its record goes last, so that an interrupted removal can be repeated.
pub async fn remove_channel(client: &Client, name: &ChannelName) -> Result<(), OpsError> {
    let key = name.key();
    let file = client.read_value(key.path()).await?.ok_or_else(|| unknown_channel(name))?;
    client.delete_if_present(name.delivery_key().path(), false).await?;
    if !key.parse(&file).is_ok_and(|stored| stored.record.secret_version.is_none()) {
        match client.remove_secret(&name.secret_name()).await {
            Err(error) if !error.is_secrets_unsupported() => return Err(error.into()),
            _ => {}
        }
    }
    client.delete_if_present(key.path(), false).await?;
    Ok(())
}

/// Asks the sender for a test message and waits for the result. A request from this machine would prove less.
pub async fn test_channel(client: &Client, name: &ChannelName) -> Result<(), OpsError> {
    let (key, id) = (name.key(), random_u64() as u32);
    let request = |old: Option<Channel>| {
        old.map(|old| Some(Channel { test: Some(id), ..old })).ok_or_else(|| unknown_channel(name))
    };
    client.update_record(&key, request).await?;
    let wait = async {
        loop {
            let status = client.read_record(&name.delivery_key()).await?;
            if let Some(result) = status.and_then(|it| it.record.test).filter(|result| result.id == id) {
                return Ok::<_, OpsError>(result.error);
            }
            tokio::time::sleep(TEST_POLL_INTERVAL).await;
        }
    };
    let answer = tokio::time::timeout(TEST_TIMEOUT, wait).await;
    let withdraw = |old: Option<Channel>| {
        Ok::<_, OpsError>(old.filter(|old| old.test == Some(id)).map(|old| Channel { test: None, ..old }))
    };
    client.update_record(&key, withdraw).await?;
    let error = answer.unwrap_or_else(|_| Ok(Some(format!("no sender has answered; {NO_SENDER_ADVICE}"))))?;
    error.map_or(Ok(()), |error| Err(OpsError::Refused(format!("{name}: the test failed: {error}"))))
}

pub async fn mute(
    client: &Client,
    scope: MuteScope,
    time: Duration,
    reason: String,
) -> Result<Mute, OpsError> {
    let seconds = whole_seconds("--for", time, 1)?;
    if reason.len() > MAX_REASON_BYTES {
        return Err(OpsError::Usage(format!("--reason is longer than {MAX_REASON_BYTES} bytes")));
    }
    let key = Key::new(format!("{MUTES_DIR}/{}", scope.id()));
    if client.read_tree(MUTES_DIR).await?.files.keys().filter(|other| *other != key.path()).count()
        >= MAX_MUTES
    {
        return Err(OpsError::Refused(format!(
            "a cluster has at most {MAX_MUTES} mutes; end some with `muster notify unmute`"
        )));
    }
    let (until, covers_templates) = (RecordTime::new(wall_time() + time), !scope.units.is_empty());
    let mute = Mute { scope, covers_templates, until, reason, by: current_user_at_host() };
    client.put_record(&key, &mute, Some(seconds.into())).await?;
    Ok(mute)
}

/// Ends the mute with `id`, or all mutes. Returns the ids of those that have ended.
pub async fn unmute(client: &Client, id: Option<&str>) -> Result<Vec<String>, OpsError> {
    let mutes = Snapshot::load(client, &[MUTES_DIR]).await?.mutes;
    let ids: Vec<_> = mutes.names().filter(|other| id.is_none_or(|id| id == *other)).cloned().collect();
    if ids.is_empty() && id.is_some() {
        return Err(OpsError::Refused(
            "no such mute; run `muster notify ls` for their ids, or pass --all".into(),
        ));
    }
    for id in &ids {
        client.delete_if_present(&format!("{MUTES_DIR}/{id}"), false).await?;
    }
    Ok(ids)
}
