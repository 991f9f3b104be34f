//! Routes that serve this machine's journal and `systemctl status` to remote clients. They are not part of fleet's API.
//!
//! `GET /muster/v1/journal?unit=web.service` returns one entry per line, as `journalctl --output=json` does. A line
//! `{"position":"…"}` follows the existing entries; pass its value as `after=` to resume. With `follow=true`, new
//! entries are streamed, with empty lines as keepalives. An error is sent as a line `{"error":"…"}`.

use std::pin::pin;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use serde_json::json;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::bytes::Bytes;
use url::form_urlencoded;

use muster_base::ids::UnitName;
use muster_base::process;
use muster_client::MAX_UNITS_PER_STATUS_REQUEST;
use muster_daemon::http::{self, HttpBody};
use muster_systemd::journal::{JournalEntryStream, JournalError, JournalQuery, JournalReadMode, last_lines};
use muster_systemd::systemctl;

use super::AgentApi;
use super::clients::client_certificate;
use super::fleet::AgentApiError;
use super::unit_status::{read_status, read_status_texts};
use crate::report::withheld_output;

/// Limit on concurrent journal streams, each of which needs a journalctl process.
pub(super) const MAX_JOURNAL_READERS: usize = 64;

/// Maximum number of chunks that are queued for one streamed response. A chunk may exceed `MAX_CHUNK_BYTES` by one
/// journal entry.
const CHUNK_QUEUE_LEN: usize = 4;
const MAX_CHUNK_BYTES: usize = 32 << 10;

/// Maximum total size of the journal entries that are buffered so that they can be sent oldest first. Beyond this size,
/// the oldest entries are dropped.
const MAX_BUFFERED_BYTES: usize = 8 << 20;

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Interval at which a client's permissions are checked again while the journal is being streamed to that client.
const REAUTHORIZE_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum time for which a journal stream stays open without a successful check of the client's permissions.
const REAUTHORIZE_TIMEOUT: Duration = Duration::from_secs(30);

/// Handles a request under `/muster/v1/`. Returns `None` for other paths.
pub(super) async fn handle_request(api: &AgentApi, request: &Request<Bytes>) -> Option<Response<HttpBody>> {
    let page = request.uri().path().strip_prefix("/muster/v1/")?;
    let response = match (page, request.method()) {
        ("journal" | "status" | "statuses" | "tail" | "unit-usage", method) if method != Method::GET => {
            Err(AgentApiError::new(StatusCode::METHOD_NOT_ALLOWED, "only GET is supported here"))
        }
        ("journal", _) => journal_response(api, request).await,
        ("status", _) => status_response(api, request).await,
        ("statuses", _) => statuses_response(api, request).await,
        ("tail", _) => tail_response(api, request).await,
        ("unit-usage", _) => unit_usage_response(api, request).await,
        _ => Err(AgentApiError::not_found("page not found")),
    };
    Some(response.unwrap_or_else(|api_error| api_error.response().map(Into::into)))
}

fn parse_query(text: &str) -> Result<(JournalQuery, JournalReadMode), AgentApiError> {
    let (mut query, mut follows, mut output_format) = (JournalQuery::default(), false, None);
    for (name, value) in form_urlencoded::parse(text.as_bytes()) {
        let invalid_value = || AgentApiError::bad_request(format!("invalid {name} parameter \"{value}\""));
        match &*name {
            "unit" => query
                .units
                .push(value.parse().map_err(|error| AgentApiError::bad_request(format!("{error}")))?),
            "lines" => query.lines = Some(value.parse().map_err(|_| invalid_value())?),
            "since" => query.since = Some(value.parse().map_err(|_| invalid_value())?),
            "until" => query.until = Some(value.parse().map_err(|_| invalid_value())?),
            "grep" => query.grep = Some(value.into_owned()),
            "after" => query.after = Some(value.into_owned()),
            "boot" => query.this_boot = value.parse().map_err(|_| invalid_value())?,
            "follow" => follows = value.parse().map_err(|_| invalid_value())?,
            "output" => output_format = Some(value.into_owned()),
            _ => return Err(AgentApiError::bad_request(format!("unknown parameter {name}"))),
        }
    }
    if query.units.is_empty() {
        return Err(AgentApiError::bad_request("missing unit parameter, such as ?unit=web.service"));
    }
    let mode = match output_format {
        Some(output_format) => JournalReadMode::Formatted(output_format, follows),
        None if follows => JournalReadMode::Follow,
        None => JournalReadMode::Once,
    };
    Ok((query, mode))
}

async fn journal_response(
    api: &AgentApi,
    request: &Request<Bytes>,
) -> Result<Response<HttpBody>, AgentApiError> {
    let (query, mode) = parse_query(request.uri().query().unwrap_or_default())?;
    api.clients.authorize_logs(request, &query.units).await?;
    let permit = acquire_journal_permit(api)?;
    let (chunks, receiver) = mpsc::channel(CHUNK_QUEUE_LEN);
    let (clients, request, units) = (api.clients.clone(), request.clone(), query.units.clone());
    let access_lost = async move {
        let authorize = || clients.authorize_logs(&request, &units);
        tokio::select! {
            api_error = clients.certificate_checker.clone().wait_until_invalid(client_certificate(&request).cloned()) => api_error,
            api_error = wait_until_unauthorized(authorize, REAUTHORIZE_INTERVAL, REAUTHORIZE_TIMEOUT) => api_error,
        }
    };
    process::spawn(stream_journal(query, mode, chunks, access_lost, permit));
    Ok(line_stream_response(receiver))
}

fn acquire_journal_permit(api: &AgentApi) -> Result<OwnedSemaphorePermit, AgentApiError> {
    let busy = format!("too many clients are reading this machine's journal (limit {MAX_JOURNAL_READERS})");
    let permit = api.journal_permits.clone().try_acquire_owned();
    permit.map_err(|_| AgentApiError::new(StatusCode::SERVICE_UNAVAILABLE, busy))
}

fn line_stream_response(lines: mpsc::Receiver<Bytes>) -> Response<HttpBody> {
    let mut response = Response::new(HttpBody::Stream(lines));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/x-ndjson"));
    response
}

/// Waits until a client loses its authorization, by calling `authorize` every `interval`. Returns the denial, or a 503
/// error if no call has succeeded for `timeout`.
async fn wait_until_unauthorized<F: Future<Output = Result<(), AgentApiError>>>(
    mut authorize: impl FnMut() -> F,
    interval: Duration,
    timeout: Duration,
) -> AgentApiError {
    let mut deadline = Instant::now() + timeout;
    while Instant::now() < deadline {
        sleep(interval).await;
        match timeout_at(deadline, authorize()).await {
            Ok(Ok(())) => deadline = Instant::now() + timeout,
            Ok(Err(api_error)) if api_error.status.is_client_error() => return api_error,
            Ok(Err(_)) | Err(_) => {}
        }
    }
    AgentApiError::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "cannot verify the client's permissions with the store",
    )
}

/// Streams entries until they end, the client disconnects or the client loses access.
async fn stream_journal(
    query: JournalQuery,
    mode: JournalReadMode,
    chunks: mpsc::Sender<Bytes>,
    access_lost: impl Future<Output = AgentApiError>,
    _permit: OwnedSemaphorePermit,
) {
    let end = chunks.clone();
    let streaming = async {
        match &mode {
            JournalReadMode::Formatted(..) => send_all_entries(query.read(&mode)?, &chunks).await.map(drop),
            _ => stream_entries(query, mode == JournalReadMode::Follow, &chunks).await,
        }
    };
    let reason = tokio::select! {
        outcome = streaming => match outcome {
            Ok(()) => return,
            Err(error) => error.to_string(),
        },
        () = end.closed() => return,
        api_error = access_lost => {
            if api_error.status.is_server_error() {
                // Close the stream without an error line, so that the client reconnects. An error line would make the
                // client give up.
                tracing::warn!(error = api_error.message, "cannot authorize a log stream; closing it");
                return;
            }
            api_error.message
        }
    };
    // The client may have disconnected.
    let _ = end.send(json_line(&json!({ "error": reason }))).await;
}

fn json_line(value: &serde_json::Value) -> Bytes {
    format!("{value}\n").into()
}

/// Sends the existing journal entries, followed by a line with the cursor from which the client can resume. If `follows`
/// is set, then keeps sending new entries.
async fn stream_entries(
    query: JournalQuery,
    follows: bool,
    chunks: &mpsc::Sender<Bytes>,
) -> Result<(), JournalError> {
    // Get the end cursor first, so that entries written during the read are not missed.
    let end = match &query.after {
        Some(after) => Some(after.clone()),
        None => JournalQuery::end_cursor().await?,
    };
    let entries = query.read(&JournalReadMode::Once)?;
    let last_cursor = if query.is_reversed() {
        send_entries_oldest_first(entries, chunks).await?
    } else {
        send_all_entries(entries, chunks).await?
    };
    let position = last_cursor.or(end);
    let _ = chunks.send(json_line(&json!({ "position": position }))).await;
    if follows {
        let rest = JournalQuery { after: position, lines: None, since: None, ..query };
        send_all_entries(rest.read(&JournalReadMode::Follow)?, chunks).await?;
    }
    Ok(())
}

/// Sends journal entries oldest first, although `entries` yields them newest first. Buffers at most
/// [`MAX_BUFFERED_BYTES`]. Returns the cursor of the newest entry.
async fn send_entries_oldest_first(
    mut entries: JournalEntryStream,
    chunks: &mpsc::Sender<Bytes>,
) -> Result<Option<String>, JournalError> {
    let (mut all, mut bytes, mut newest) = (Vec::new(), 0, None);
    loop {
        let entry = match tokio::time::timeout(KEEPALIVE_INTERVAL, entries.next()).await {
            Ok(entry) => entry?,
            // journalctl is still searching, so send a keepalive.
            Err(_) if chunks.send("\n".into()).await.is_ok() => continue,
            Err(_) => break,
        };
        let Some(entry) = entry else { break };
        newest = newest.or_else(|| entries.last_cursor().cloned());
        bytes += entry.len();
        if bytes > MAX_BUFFERED_BYTES {
            break;
        }
        all.push(entry);
    }
    while let Some(entry) = all.pop() {
        if chunks.send(entry.into()).await.is_err() {
            break;
        }
    }
    Ok(newest)
}

/// Sends all journal entries to the client and returns the cursor of the last entry. If the client reads slowly,
/// journalctl is blocked, so memory use stays bounded.
async fn send_all_entries(
    mut entries: JournalEntryStream,
    chunks: &mpsc::Sender<Bytes>,
) -> Result<Option<String>, JournalError> {
    let mut chunk = Vec::new();
    loop {
        match tokio::time::timeout(KEEPALIVE_INTERVAL, entries.next()).await {
            Ok(Ok(Some(entry))) => chunk.extend_from_slice(&entry),
            Ok(Ok(None)) => {
                let _ = chunks.send(std::mem::take(&mut chunk).into()).await;
                return Ok(entries.last_cursor().cloned());
            }
            Ok(Err(error)) => return Err(error),
            Err(_) => chunk.push(b'\n'),
        }
        if entries.has_buffered_entry() && chunk.len() < MAX_CHUNK_BYTES {
            continue;
        }
        if chunks.send(std::mem::take(&mut chunk).into()).await.is_err() {
            return Ok(entries.last_cursor().cloned());
        }
    }
}

/// Parses a request about one unit, and checks that the client may read that unit's log.
async fn authorize_single_unit(
    api: &AgentApi,
    request: &Request<Bytes>,
) -> Result<(UnitName, JournalQuery), AgentApiError> {
    let (query, _) = parse_query(request.uri().query().unwrap_or_default())?;
    api.clients.authorize_logs(request, &query.units).await?;
    let [unit] = query.units.as_slice() else {
        return Err(AgentApiError::bad_request("expected exactly one unit parameter"));
    };
    Ok((unit.clone(), query))
}

/// Handles `GET /muster/v1/status?unit=web.service`, which returns the output and exit status of `systemctl status`.
async fn status_response(
    api: &AgentApi,
    request: &Request<Bytes>,
) -> Result<Response<HttpBody>, AgentApiError> {
    let (unit, query) = authorize_single_unit(api, request).await?;
    let (code, text) = read_status(&unit, query).await?;
    Ok(http::json_response(StatusCode::OK, &json!({ "code": code, "text": text })).map(Into::into))
}

/// Handles `GET /muster/v1/statuses?unit=a.service&unit=b.service`. Returns a line for each unit, with `unit` and either
/// the `text` of its status or an `error`.
async fn statuses_response(
    api: &AgentApi,
    request: &Request<Bytes>,
) -> Result<Response<HttpBody>, AgentApiError> {
    let (mut query, _) = parse_query(request.uri().query().unwrap_or_default())?;
    if query.units.len() > MAX_UNITS_PER_STATUS_REQUEST {
        return Err(AgentApiError::bad_request(format!(
            "more than {MAX_UNITS_PER_STATUS_REQUEST} unit parameters"
        )));
    }
    let is_all_allowed = api.clients.authorize_logs(request, &query.units).await.is_ok();
    let (mut allowed, mut denied) = (Vec::new(), Vec::new());
    for unit in std::mem::take(&mut query.units) {
        let access = match is_all_allowed {
            true => Ok(()),
            false => api.clients.authorize_logs(request, std::slice::from_ref(&unit)).await,
        };
        match access {
            Ok(()) => allowed.push(unit),
            Err(error) => denied.push((Err(error), unit)),
        }
    }
    let permit = (!allowed.is_empty()).then(|| acquire_journal_permit(api)).transpose()?;
    let (lines, receiver) = mpsc::channel(CHUNK_QUEUE_LEN);
    process::spawn(async move {
        let _permit = permit;
        let mut statuses = pin!(stream::iter(denied).chain(read_status_texts(&allowed, &query)));
        while let Some((status, unit)) = statuses.next().await {
            let line = match status {
                Ok(text) => json!({ "unit": unit, "text": text }),
                Err(error) => json!({ "unit": unit, "error": error.message }),
            };
            if lines.send(format!("{line}\n").into()).await.is_err() {
                return;
            }
        }
    });
    Ok(line_stream_response(receiver))
}

/// Handles `GET /muster/v1/tail?unit=web.service`, which returns the unit's last lines for a notification.
async fn tail_response(
    api: &AgentApi,
    request: &Request<Bytes>,
) -> Result<Response<HttpBody>, AgentApiError> {
    let (unit, _) = authorize_single_unit(api, request).await?;
    let has_secrets = api.files.as_ref().is_some_and(|files| files.has_secrets(&unit));
    let lines = if has_secrets { withheld_output(&unit) } else { last_lines(&unit).await };
    Ok(http::json_response(StatusCode::OK, &json!(lines)).map(Into::into))
}

/// Handles `GET /muster/v1/unit-usage?unit=web.service`, which returns the unit's CPU time and memory.
async fn unit_usage_response(
    api: &AgentApi,
    request: &Request<Bytes>,
) -> Result<Response<HttpBody>, AgentApiError> {
    let (unit, _) = authorize_single_unit(api, request).await?;
    let usage = systemctl::unit_usage(&unit).await;
    let usage = usage.ok_or_else(|| AgentApiError::internal(format!("systemctl cannot show {unit}")))?;
    Ok(http::json_response(StatusCode::OK, &json!(usage)).map(Into::into))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_stream_survives_a_short_store_outage_but_not_a_long_one() {
        use std::future::{pending, ready};
        let tick = Duration::from_millis(1);
        let (unavailable, denied) = (StatusCode::SERVICE_UNAVAILABLE, StatusCode::FORBIDDEN);
        let failure = |status| Err(AgentApiError::new(status, ""));
        let mut replies = [failure(unavailable), Ok(()), failure(denied)].into_iter();
        let short = wait_until_unauthorized(|| ready(replies.next().unwrap()), tick, REAUTHORIZE_TIMEOUT);
        assert_eq!(short.await.status, denied);
        let failing = wait_until_unauthorized(|| ready(failure(unavailable)), tick, 10 * tick);
        assert_eq!(failing.await.status, unavailable);
        assert_eq!(wait_until_unauthorized(pending, tick, 10 * tick).await.status, unavailable);
    }

    #[test]
    fn query_is_parsed_strictly() {
        let (query, mode) = parse_query("unit=a.service&unit=b%401.service&lines=3&follow=true").unwrap();
        assert_eq!((query.units.len(), query.lines, mode), (2, Some(3), JournalReadMode::Follow));
        let (_, mode) = parse_query("unit=a.service&output=short").unwrap();
        assert_eq!(mode, JournalReadMode::Formatted("short".into(), false));
        for access_lost in ["", "lines=3", "unit=a", "unit=a.service&lines=x", "unit=a.service&x=1"] {
            assert_eq!(
                parse_query(access_lost).unwrap_err().status,
                StatusCode::BAD_REQUEST,
                "{access_lost}"
            );
        }
    }
}
