//! The merged logs of a unit's copies, from their agents: `/ui/api/logs` streams them, and `log-file` downloads them.
//!
//! An agent sees the dashboard's certificate and not the user's, so `sources` applies the agent's rules itself.

mod sources;

pub(crate) use sources::require_access;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use futures_util::stream::{self, BoxStream, SelectAll, StreamExt};
use hyper::header::{CONTENT_DISPOSITION, HeaderValue};
use jiff::Timestamp;
use serde::Serialize;
use serde_json::json;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::bytes::Bytes;

use muster_base::ids::{MachineId, UnitName};
use muster_base::process;
use muster_base::util::collect::CollectMap;
use muster_client::Client;
use muster_cluster::{ClusterView, Scope};
use muster_status::explanation::update_failure;
use muster_status::logs::{FollowEvent, JournalEntry, JournalFollowers, JournalHistory, read_last_lines};

use super::error::ApiError;
use super::live::encode_event;
use super::sign_in::Session;
use super::stream::{END_EVENT_SEND_TIMEOUT, event_stream, streamed_response};
use super::{ApiCall, ApiResult, json_response};
use sources::LogSources;

const DEFAULT_LINE_COUNT: u32 = 200;
const MAX_LINES: u32 = 10_000;
const MAX_LINE_BYTES: usize = 16 << 10;
/// Limit on the text of the earlier lines. Beyond it, the oldest ones are left out.
const MAX_HISTORY_BYTES: usize = 16 << 20;
const MAX_DOWNLOAD_BYTES: usize = 256 << 20;
/// Number of lines at which a batch is sent without waiting for more.
const MAX_BATCH_LINES: usize = 200;
/// Time to wait for further log lines before a batch is sent.
const BATCH_DELAY: Duration = Duration::from_millis(50);
/// Priority shown for a log entry that has none: syslog's `info`.
const DEFAULT_SYSLOG_PRIORITY: u8 = 6;

#[derive(Serialize)]
struct LogLine {
    time: String,
    machine: MachineId,
    unit: String,
    priority: u8,
    source: String,
    text: String,
}

fn format_time(entry: &JournalEntry) -> String {
    format!("{:.3}", Timestamp::from_microsecond(entry.time).unwrap_or_default())
}

impl From<JournalEntry> for LogLine {
    fn from(entry: JournalEntry) -> Self {
        let cut = |text: String| match text.len() > MAX_LINE_BYTES {
            true => format!("{}…", &text[..text.floor_char_boundary(MAX_LINE_BYTES)]),
            false => text,
        };
        Self {
            time: format_time(&entry),
            machine: entry.machine,
            unit: cut(entry.unit),
            priority: entry.priority.parse().unwrap_or(DEFAULT_SYSLOG_PRIORITY),
            source: cut(entry.identifier),
            text: cut(entry.message),
        }
    }
}

impl LogLine {
    fn text_bytes(&self) -> usize {
        self.unit.len() + self.source.len() + self.text.len()
    }
}

fn acquire_permit(call: &ApiCall) -> Result<OwnedSemaphorePermit, ApiError> {
    let permit = call.dashboard.log_stream_permits.clone().try_acquire_owned();
    permit.map_err(|_| ApiError::too_many_requests("too many logs are open; use another member's dashboard"))
}

pub(crate) async fn open_log_stream(call: &ApiCall, client: &Client, session: Session) -> ApiResult {
    let lines = call.optional_param("lines")?.unwrap_or(DEFAULT_LINE_COUNT);
    if lines > MAX_LINES {
        return Err(ApiError::bad_request(format!("at most {MAX_LINES} earlier lines can be shown")));
    }
    let sources = LogSources::select(call, client, session, Some(lines)).await?;
    event_stream(acquire_permit(call)?, |events| async move {
        tokio::select! {
            error = sources.wait_until_access_is_lost() => error,
            error = send_lines(&sources, lines as usize, &events) => error,
        }
    })
}

/// Responds with the last lines of the copy that has failed a unit's latest update, as `muster why` shows them.
pub(crate) async fn show_failed_update_log(call: &ApiCall, client: &Client, session: &Session) -> ApiResult {
    let name: UnitName = call.required_param("name")?;
    let view = ClusterView::load_scope(client, Scope::units([&name])).await?;
    let Some((copy, time)) = update_failure(client, &view, &name).await? else { return json_response(()) };
    require_access(session, std::slice::from_ref(&copy.0), view.units.contains_key(&name)).await?;
    let machines =
        view.machine_info(&copy.1).map(|info| (copy.1.clone(), info.clone())).into_iter().collect_map();
    json_response(read_last_lines(&call.dashboard.agent_client(&machines)?, &view, copy, Some(time)).await)
}

/// Sends the last `count` lines, and then new ones. A slow browser applies backpressure to the agents. Send errors can be
/// ignored: if the page has closed, `event_stream` drops this future.
async fn send_lines(sources: &LogSources, count: usize, events: &mpsc::Sender<Bytes>) -> ApiError {
    let mut history = JournalHistory::open(&sources.agents, sources.queries.clone());
    let (mut tail, mut bytes) = (VecDeque::new(), 0);
    while let Some(line) = history.next().await.map(LogLine::from) {
        bytes += line.text_bytes();
        tail.push_back(line);
        while tail.len() > count || bytes > MAX_HISTORY_BYTES {
            bytes -= tail.pop_front().map_or(0, |line| line.text_bytes());
        }
    }
    let outcome = history.finish().await;
    let mut errors = outcome.errors;
    if outcome.cursors.is_empty() && !errors.is_empty() {
        return ApiError::unavailable(sources.describe_errors(&errors).join("; "));
    }
    for batch in Vec::from(tail).chunks(MAX_BATCH_LINES) {
        let _ = events.send(encode_event("lines", &batch)).await;
    }
    let (mut followers, mut reported) = (follow(sources, &outcome.cursors), None);
    loop {
        if reported.as_ref() != Some(&errors) {
            let _ = events
                .send(encode_event("live", &json!({ "missing": sources.describe_errors(&errors) })))
                .await;
            reported = Some(errors.clone());
        }
        let (mut next, mut batch) = (followers.next().await, Vec::new());
        let send_at = Instant::now() + BATCH_DELAY;
        while let Some(event) = next.take() {
            match event {
                FollowEvent::Entry(entry) => {
                    errors.remove(&entry.machine);
                    // A machine whose earlier lines could not be read begins at its boot.
                    if sources
                        .queries
                        .get(&entry.machine)
                        .is_some_and(|query| query.since <= Some(entry.time))
                    {
                        batch.push(LogLine::from(entry));
                    }
                }
                FollowEvent::Disconnected(id, reason) => drop(errors.insert(id, reason)),
                FollowEvent::Refused(reason) => return ApiError::unavailable(reason),
            }
            if batch.len() < MAX_BATCH_LINES {
                next = timeout_at(send_at, followers.next()).await.ok().flatten();
            }
        }
        let _ = events.send(encode_event("lines", &batch)).await;
    }
}

/// Returns the endless stream of the lines after `cursors`. A time range with an end has no such lines.
fn follow(
    sources: &LogSources,
    cursors: &BTreeMap<MachineId, Option<String>>,
) -> SelectAll<BoxStream<'static, FollowEvent>> {
    let mut all = stream::select_all([stream::pending().boxed()]);
    for (id, query) in sources.queries.iter().filter(|(_, query)| query.until.is_none()) {
        let cursor = cursors.get(id).map(|cursor| (id.clone(), cursor.clone()));
        let mut follower =
            JournalFollowers::new(sources.agents.clone(), query.clone(), cursor.collect_map(), true);
        follower.set_machines(&BTreeSet::from([id.clone()]));
        all.push(stream::unfold(follower, |mut it| async move { Some((it.next().await, it)) }).boxed());
    }
    all
}

/// Responds with all lines of the time range as text. Lines that begin with `--` say at the end what is missing.
pub(crate) async fn download_log(call: &ApiCall, client: &Client, session: Session) -> ApiResult {
    let sources = LogSources::select(call, client, session, None).await?;
    let (permit, (chunks, receiver)) = (acquire_permit(call)?, mpsc::channel(MAX_BATCH_LINES));
    process::spawn(async move {
        let notes = tokio::select! {
            () = chunks.closed() => Vec::new(),
            error = sources.wait_until_access_is_lost() => vec![error.message],
            notes = send_text(&sources, &chunks) => notes,
        };
        if !notes.is_empty() {
            let text = format!("-- {}\n", notes.join("\n-- "));
            let _ = timeout(END_EVENT_SEND_TIMEOUT, chunks.send(text.into())).await;
        }
        drop(permit);
    });
    let mut response = streamed_response(receiver, "text/plain; charset=utf-8");
    response.headers_mut().insert(CONTENT_DISPOSITION, HeaderValue::from_static("attachment"));
    Ok(response)
}

/// Sends one chunk for each entry, and returns the reasons why entries are missing.
async fn send_text(sources: &LogSources, chunks: &mpsc::Sender<Bytes>) -> Vec<String> {
    let (mut history, mut bytes) = (JournalHistory::open(&sources.agents, sources.queries.clone()), 0);
    while let Some(entry) = history.next().await {
        let JournalEntry { machine, unit, identifier, message, .. } = &entry;
        let line =
            format!("{} {} {unit} {identifier}: {message}", format_time(&entry), sources.hostname(machine));
        // Indenting keeps the further lines of a message from passing for entries.
        let line = line.replace('\n', "\n    ") + "\n";
        bytes += line.len();
        if bytes > MAX_DOWNLOAD_BYTES {
            return vec![format!("cut after {} MiB; choose a shorter time range", MAX_DOWNLOAD_BYTES >> 20)];
        }
        let _ = chunks.send(line.into()).await;
    }
    sources.describe_errors(&history.finish().await.errors)
}
