//! Creates, changes and removes expected heartbeats.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use url::Url;

use muster_base::clock::wall_time;
use muster_base::ids::MachineId;
use muster_base::util::random;
use muster_client::{Client, RecordError};
use muster_cluster::patch::child_names;
use muster_cluster::{ClusterView, MachineLookup, Scope};
use muster_config::ClientApi;
use muster_heartbeat::receipts::restart_timer;
use muster_heartbeat::selection::{admit_machines, select_machines};
use muster_model::RecordTime;
use muster_model::records::expectation::{
    EXPECTED_DIR, Expectation, PING_PATH, Receipt, ReceiptSource, TOKEN_RANDOM_BYTES, hash_ping_token,
    ping_token, receipts_dir,
};
use muster_model::records::heartbeat::HeartbeatName;
use muster_model::time::job_calendar::JobCalendar;

use super::machine::parse_metadata_pair;
use super::{OpsError, read_record, read_stored_unit_file};

const MAX_EXPECTATIONS: usize = 1000;
const MAX_PERIOD_SECONDS: u32 = 366 * 86_400;
/// Time by which a clock change can lengthen the gap between two runs.
const MAX_CLOCK_CHANGE_SECONDS: u32 = 3600;
const METHOD_NOT_ALLOWED: u16 = 405;

pub enum JobSchedule {
    Every(Duration),
    At(JobCalendar),
}

pub struct ExpectRequest {
    pub schedule: JobSchedule,
    pub grace: Duration,
    pub min: usize,
    /// Names of the machines that must each beat.
    pub machines: Vec<String>,
    /// `KEY=VALUE` pairs that select those machines instead.
    pub metadata: Vec<String>,
    pub users: BTreeSet<String>,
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

/// The outcome of [`expect`].
pub struct StoredExpectation {
    pub new: Expectation,
    /// The previous expectation, if it had other options.
    pub replaced: Option<Expectation>,
    /// The new ping URL at each member, if one was requested.
    pub urls: Vec<String>,
}

/// Stores an expectation. Its clock restarts only if its terms change.
pub async fn expect(
    client: &Client,
    name: &HeartbeatName,
    request: &ExpectRequest,
) -> Result<StoredExpectation, OpsError> {
    let name = &name.canonical();
    let mut new = build_expectation(request)?;
    let key = Expectation::key(name);
    let old = match client.read_record(&key).await {
        Err(RecordError::Invalid(_)) => None,
        read => read?.map(|stored| stored.record),
    };
    new.machines = match old.as_ref().filter(|old| old.metadata == new.metadata) {
        Some(old) => find_machines(client, request, old).await?,
        None => find_machines(client, request, &new).await?,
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
    new.limits_started_runs = new.token_hash.is_some();
    let terms = |it: &Expectation| Expectation { users: BTreeSet::new(), ..it.clone() }.options_text();
    match old.as_ref().filter(|old| terms(old) == terms(&new)) {
        Some(old) => {
            new.since = old.since;
            admit_machines(client, name, old, &new.machines).await?;
        }
        None => restart_clock(client, name, &new).await?,
    }
    client.put_record(&key, &new, None).await?;
    Ok(StoredExpectation { replaced: old.filter(|old| old.options_text() != new.options_text()), new, urls })
}

/// Returns the expectation without its machines and its URL.
fn build_expectation(request: &ExpectRequest) -> Result<Expectation, OpsError> {
    let (every_seconds, calendar) = match &request.schedule {
        JobSchedule::Every(period) => (whole_seconds("--every", *period, 1)?, None),
        JobSchedule::At(calendar) => {
            let gap = calendar.longest_gap_seconds(wall_time()).and_then(|gap| u32::try_from(gap).ok());
            let gap = gap.filter(|gap| *gap <= MAX_PERIOD_SECONDS + MAX_CLOCK_CHANGE_SECONDS);
            let gap =
                gap.ok_or_else(|| OpsError::Usage("--at must match at least once in every year".into()))?;
            (gap, Some(calendar.as_str().into()))
        }
    };
    let is_invalid =
        |user: &&String| user.is_empty() || user.contains(|it: char| it.is_whitespace() || it.is_control());
    if let Some(user) = request.users.iter().find(is_invalid) {
        return Err(OpsError::Usage(format!("invalid user {user:?}: expected a name or a numeric id")));
    }
    let mut expectation = Expectation {
        every_seconds,
        calendar,
        grace_seconds: whole_seconds("--grace", request.grace, 0)?,
        min: request.min,
        machines: BTreeSet::new(),
        metadata: BTreeMap::new(),
        users: request.users.clone(),
        counts_running_command: request.counts_running_command,
        since: RecordTime::new(wall_time()),
        token_hash: None,
        limits_started_runs: false,
        delays_reboots: true,
    };
    for pair in &request.metadata {
        let (key, value) = parse_metadata_pair(pair)?;
        if expectation.metadata.insert(key.clone(), value.clone()).is_some_and(|other| other != value) {
            return Err(OpsError::Usage(format!("--on gives {key} two values, but all pairs must match")));
        }
    }
    Ok(expectation)
}

/// Returns the machines that `request` names, or that the metadata of `expectation` selects.
async fn find_machines(
    client: &Client,
    request: &ExpectRequest,
    expectation: &Expectation,
) -> Result<BTreeSet<MachineId>, OpsError> {
    if !expectation.metadata.is_empty() {
        let machines = select_machines(&ClusterView::load_scope(client, Scope::MACHINES).await?, expectation);
        let text = "no machine matches; run `muster machine ls` to list machines and their metadata";
        return if machines.is_empty() { Err(OpsError::Refused(text.into())) } else { Ok(machines) };
    }
    if request.machines.is_empty() {
        return Ok(BTreeSet::new());
    }
    let lookup = MachineLookup::load(client, []).await?;
    let found = request.machines.iter().map(|name| lookup.find_or_parse_id(name)).collect::<Result<_, _>>();
    found.map_err(|error| OpsError::Refused(error.to_string()))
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
    restart_timer(client, name, expectation).await?;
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
            "no reachable member serves ping URLs: the store is etcd, or client.api is 3; omit \
             --url and use `muster heartbeat beat`"
                .into(),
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
