//! Creates, changes and removes expected heartbeats.

use std::time::Duration;

use futures_util::future::join_all;
use url::Url;

use muster_base::clock::wall_time;
use muster_base::util::random;
use muster_client::{Client, RecordError};
use muster_cluster::patch::child_names;
use muster_config::ClientApi;
use muster_heartbeat::expected::write_receipt;
use muster_model::RecordTime;
use muster_model::records::expectation::{
    EXPECTED_DIR, Expectation, PING_PATH, Receipt, ReceiptSource, TOKEN_RANDOM_BYTES, hash_ping_token,
    ping_token, receipts_dir,
};
use muster_model::records::heartbeat::HeartbeatName;

use super::{OpsError, read_record, read_stored_unit_file};

const MAX_EXPECTATIONS: usize = 1000;
const MAX_PERIOD_SECONDS: u32 = 366 * 86_400;
const METHOD_NOT_ALLOWED: u16 = 405;

pub struct ExpectRequest {
    pub every: Duration,
    pub grace: Duration,
    pub min: usize,
    pub counts_running_command: bool,
    /// Replace the ping URL. Otherwise an existing one stays valid.
    pub wants_url: bool,
}

/// Converts the value of `flag` to a TTL of at least `min` seconds.
pub(super) fn whole_seconds(flag: &str, time: Duration, min: u32) -> Result<u32, OpsError> {
    u32::try_from(time.as_secs())
        .ok()
        .filter(|seconds| time.subsec_nanos() == 0 && (min..=MAX_PERIOD_SECONDS).contains(seconds))
        .ok_or_else(|| OpsError::Usage(format!("{flag} must be whole seconds, from {min}s to a year")))
}

/// Stores an expectation. Its clock restarts only if its terms change. Returns the new ping URL at each
/// member, if one was requested.
pub async fn expect(
    client: &Client,
    name: &HeartbeatName,
    request: &ExpectRequest,
) -> Result<Vec<String>, OpsError> {
    let name = &name.canonical();
    let mut new = Expectation {
        every_seconds: whole_seconds("--every", request.every, 1)?,
        grace_seconds: whole_seconds("--grace", request.grace, 0)?,
        min: request.min,
        counts_running_command: request.counts_running_command,
        since: RecordTime::new(wall_time()),
        token_hash: None,
    };
    let key = Expectation::key(name);
    let old = match client.read_record(&key).await {
        Err(RecordError::Invalid(_)) => None,
        read => read?.map(|stored| stored.record),
    };
    // One name in the directory is that of the receipts.
    if old.is_none() && child_names(client, EXPECTED_DIR).await?.0.len() > MAX_EXPECTATIONS {
        return Err(OpsError::Refused(format!(
            "at most {MAX_EXPECTATIONS} heartbeats can be expected; remove one with `muster heartbeat rm`"
        )));
    }
    new.token_hash = old.as_ref().and_then(|old| old.token_hash.clone());
    let mut urls = Vec::new();
    if request.wants_url {
        let mut bytes = [0; TOKEN_RANDOM_BYTES];
        random::fill(&mut bytes)
            .map_err(|error| OpsError::Refused(format!("cannot make a token: {error}")))?;
        let token = ping_token(name, &bytes);
        urls.extend(ping_origins(client).await?.iter().map(|origin| format!("{origin}{PING_PATH}/{token}")));
        new.token_hash = Some(hash_ping_token(&token));
    }
    let terms = |it: &Expectation| (it.every_seconds, it.grace_seconds, it.min, it.counts_running_command);
    match old.filter(|old| terms(old) == terms(&new)) {
        Some(old) => new.since = old.since,
        None => restart_clock(client, name, &new).await?,
    }
    client.put_record(&key, &new, None).await?;
    Ok(urls)
}

/// Returns a warning if `name` is that of a job which sends no beats. A failed read only loses the warning.
pub async fn silent_job_warning(client: &Client, name: &HeartbeatName) -> Option<String> {
    let unit = name.service_unit()?;
    let record = read_record(client, &unit).await.ok()??.record;
    let text = read_stored_unit_file(client, &unit, &record.hash).await.ok()?;
    (record.options.job.is_scheduled() && !text.contains("heartbeat")).then(|| {
        format!(
            "a run of {unit} is no beat; wrap its command in `muster heartbeat --name {name} --`. Its failed and \
             hanging runs are problems without that"
        )
    })
}

/// Starts the timer, then deletes the receipts of successes. In this order the heartbeat is never overdue in between.
async fn restart_clock(
    client: &Client,
    name: &HeartbeatName,
    expectation: &Expectation,
) -> Result<(), OpsError> {
    write_receipt(client, name, expectation, &ReceiptSource::Timer, Receipt::new(wall_time(), 0)).await?;
    let timer = ReceiptSource::Timer.key(name);
    for (key, file) in &client.read_tree(&receipts_dir(name)).await?.files {
        let has_failed =
            serde_json::from_str::<Receipt>(&file.value).is_ok_and(|receipt| receipt.status != 0);
        if *key != timer && !has_failed {
            client.delete_if_present(key, false).await?;
        }
    }
    Ok(())
}

/// Returns the client URLs of the members that serve ping URLs now.
async fn ping_origins(client: &Client) -> Result<Vec<String>, OpsError> {
    let mut members = if client.api() == ClientApi::V2 { client.members().await? } else { Vec::new() };
    members.sort_by(|a, b| a.name.cmp(&b.name));
    let urls = members.iter().filter_map(|member| Url::parse(member.client_urls.first()?).ok());
    let probes = urls.map(|url| async move {
        let (status, _) = client.get_raw(&url, PING_PATH).await.ok()?;
        (status == METHOD_NOT_ALLOWED).then(|| url.origin().ascii_serialization())
    });
    let origins: Vec<_> = join_all(probes).await.into_iter().flatten().collect();
    if origins.is_empty() {
        return Err(OpsError::Refused(
            "no reachable member serves ping URLs: the store is etcd or an earlier release, or client.api is 3; omit \
             --url and use `muster heartbeat beat`".into(),
        ));
    }
    Ok(origins)
}

/// Ends an expectation and revokes its ping URL. Returns whether there was one that the user may read.
pub async fn remove(client: &Client, name: &HeartbeatName) -> Result<bool, OpsError> {
    let name = &name.canonical();
    let key = Expectation::key(name);
    match client.read_value(key.path()).await {
        Ok(Some(_)) => {}
        Err(error) if !error.is_denied() => return Err(error.into()),
        _ => return Ok(false),
    }
    client.delete_if_present(key.path(), false).await?;
    client.delete_if_present(&receipts_dir(name), true).await?;
    Ok(true)
}
