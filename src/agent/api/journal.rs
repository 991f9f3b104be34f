//! What units write to this machine's journal, and what systemd says of them, for people on other machines. These pages are Muster's own.
//!
//! `GET /muster/v1/journal?unit=web.service` answers with entries as `journalctl --output=json` has them, one in a line. After those that
//! there are comes a line `{"position":"…"}`, from where `after=` goes on. With `follow=true` the answer does not end: those that are to come
//! are told at once, and an empty line now and then says that this machine is still there. What goes wrong is a line `{"error":"…"}`.

use std::time::Duration;

use bytes::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use serde_json::json;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant, sleep, timeout_at};
use url::form_urlencoded;

use super::Api;
use super::clients::shown;
use super::fleet::Problem;
use crate::serve::{self, Content};
use crate::systemd::journal::{Entries, How, JournalError, Query};
use crate::systemd::plain;

/// How many may read the journal at a time: each takes a process.
pub(super) const READERS: usize = 64;

/// Parts of an answer that wait for whoever reads it, and how many bytes each has at most, beside one last entry.
const PARTS: usize = 4;
const PART_BYTES: usize = 32 << 10;

/// Bytes of entries that match a pattern; older ones are left out.
const MATCHES_BYTES: usize = 8 << 20;

/// How many lines a unit's status has, as systemctl's.
const LINES: u32 = 10;

/// How often somebody who follows hears that this machine is still there.
const SIGN_OF_LIFE: Duration = Duration::from_secs(5);

/// Time between two checks of the rights of a client whose stream is open.
const REAUTHORIZE_INTERVAL: Duration = Duration::from_secs(5);

/// Time after which a stream is closed if the store has not confirmed the client's rights.
const REAUTHORIZE_TIMEOUT: Duration = Duration::from_secs(30);

/// Answers a request for one of these pages; `None` if it is for none of them.
pub(super) async fn answer(api: &Api, request: &Request<Bytes>) -> Option<Response<Content>> {
    let page = request.uri().path().strip_prefix("/muster/v1/")?;
    let answer = match (page, request.method()) {
        ("journal" | "status", method) if method != Method::GET => {
            Err(Problem::new(StatusCode::METHOD_NOT_ALLOWED, "only GET is supported here"))
        }
        ("journal", _) => journal(api, request).await,
        ("status", _) => status(api, request).await,
        _ => Err(Problem::missing("there is no such page")),
    };
    Some(answer.unwrap_or_else(|problem| problem.answer().map(Into::into)))
}

/// What is asked for, and whether it is to go on.
fn read_query(text: &str) -> Result<(Query, How), Problem> {
    let (mut query, mut follows, mut form) = (Query::default(), false, None);
    for (name, value) in form_urlencoded::parse(text.as_bytes()) {
        let bad = || Problem::bad(format!("{name}=\"{value}\" makes no sense"));
        match &*name {
            "unit" => query.units.push(value.parse().map_err(|error| Problem::bad(format!("{error}")))?),
            "lines" => query.lines = Some(value.parse().map_err(|_| bad())?),
            "since" => query.since = Some(value.parse().map_err(|_| bad())?),
            "until" => query.until = Some(value.parse().map_err(|_| bad())?),
            "grep" => query.grep = Some(value.into_owned()),
            "after" => query.after = Some(value.into_owned()),
            "boot" => query.this_boot = value.parse().map_err(|_| bad())?,
            "follow" => follows = value.parse().map_err(|_| bad())?,
            "output" => form = Some(value.into_owned()),
            _ => return Err(Problem::bad(format!("there is no parameter {name}"))),
        }
    }
    if query.units.is_empty() {
        return Err(Problem::bad("name a unit: ?unit=web.service"));
    }
    let how = match form {
        Some(form) => How::As(form, follows),
        None if follows => How::Follow,
        None => How::Once,
    };
    Ok((query, how))
}

async fn journal(api: &Api, request: &Request<Bytes>) -> Result<Response<Content>, Problem> {
    let (query, how) = read_query(request.uri().query().unwrap_or_default())?;
    api.clients.expect_reader(request, &query.units).await?;
    let busy = format!("{READERS} read this machine's journal already");
    let place = api.readers.clone().try_acquire_owned();
    let place = place.map_err(|_| Problem::new(StatusCode::SERVICE_UNAVAILABLE, busy))?;
    let (parts, told) = mpsc::channel(PARTS);
    let (clients, request, units) = (api.clients.clone(), request.clone(), query.units.clone());
    let bad = async move {
        let authorize = || clients.expect_reader(&request, &units);
        tokio::select! {
            problem = clients.barring.clone().until_bad(shown(&request).cloned()) => problem,
            problem = until_unauthorized(authorize, REAUTHORIZE_INTERVAL, REAUTHORIZE_TIMEOUT) => problem,
        }
    };
    tokio::spawn(tell(query, how, parts, bad, place));
    let mut response = Response::new(Content::Stream(told));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/x-ndjson"));
    Ok(response)
}

/// Calls `authorize` every `interval`. Returns its first denial, or a 503 once it has not succeeded for `timeout`.
async fn until_unauthorized<F: Future<Output = Result<(), Problem>>>(
    mut authorize: impl FnMut() -> F,
    interval: Duration,
    timeout: Duration,
) -> Problem {
    let mut deadline = Instant::now() + timeout;
    while Instant::now() < deadline {
        sleep(interval).await;
        match timeout_at(deadline, authorize()).await {
            Ok(Ok(())) => deadline = Instant::now() + timeout,
            Ok(Err(problem)) if problem.status.is_client_error() => return problem,
            Ok(Err(_)) | Err(_) => {}
        }
    }
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, "the store does not confirm the client's rights")
}

/// Tells what the journal says until that ends, nobody listens any more, or whoever does may not any more.
async fn tell(
    query: Query,
    how: How,
    parts: mpsc::Sender<Bytes>,
    bad: impl Future<Output = Problem>,
    _place: OwnedSemaphorePermit,
) {
    let end = parts.clone();
    let telling = async {
        match &how {
            How::As(..) => pour(query.read(&how)?, &parts).await.map(drop),
            _ => entries(query, how == How::Follow, &parts).await,
        }
    };
    let why = tokio::select! {
        outcome = telling => match outcome {
            Ok(()) => return,
            Err(error) => error.to_string(),
        },
        () = end.closed() => return,
        problem = bad => {
            if problem.status.is_server_error() {
                // Clients give up after an error line, but reconnect if the stream just ends.
                tracing::warn!(error = problem.message, "cannot authorize a log stream; closing it");
                return;
            }
            problem.message
        }
    };
    // Whoever has gone does not need to know.
    let _ = end.send(line(&json!({ "error": why }))).await;
}

fn line(value: &serde_json::Value) -> Bytes {
    format!("{value}\n").into()
}

/// Tells those that there are, where they end, and those to come if that is wanted.
async fn entries(query: Query, follows: bool, parts: &mpsc::Sender<Bytes>) -> Result<(), JournalError> {
    // Before they are read: what comes in between is told either with them or after them.
    let end = match &query.after {
        Some(after) => Some(after.clone()),
        None => Query::end().await?,
    };
    let entries = query.read(&How::Once)?;
    let told =
        if query.is_backwards() { turn_round(entries, parts).await? } else { pour(entries, parts).await? };
    let position = told.or(end);
    let _ = parts.send(line(&json!({ "position": position }))).await;
    if follows {
        let rest = Query { after: position, lines: None, since: None, ..query };
        pour(rest.read(&How::Follow)?, parts).await?;
    }
    Ok(())
}

/// Hands on entries that come with the newest first, as far as there is room for them. Gives back the cursor of the newest.
async fn turn_round(
    mut entries: Entries,
    parts: &mpsc::Sender<Bytes>,
) -> Result<Option<String>, JournalError> {
    let (mut all, mut bytes, mut newest) = (Vec::new(), 0, None);
    loop {
        let entry = match tokio::time::timeout(SIGN_OF_LIFE, entries.next()).await {
            Ok(entry) => entry?,
            // It looks through all that there is.
            Err(_) if parts.send("\n".into()).await.is_ok() => continue,
            Err(_) => break,
        };
        let Some(entry) = entry else { break };
        newest = newest.or_else(|| entries.last().cloned());
        bytes += entry.len();
        if bytes > MATCHES_BYTES {
            break;
        }
        all.push(entry);
    }
    while let Some(entry) = all.pop() {
        if parts.send(entry.into()).await.is_err() {
            break;
        }
    }
    Ok(newest)
}

/// Hands on all entries; whoever reads slowly holds up journalctl, and nothing is kept meanwhile. Gives back the cursor of the last one.
async fn pour(mut entries: Entries, parts: &mpsc::Sender<Bytes>) -> Result<Option<String>, JournalError> {
    let mut part = Vec::new();
    loop {
        match tokio::time::timeout(SIGN_OF_LIFE, entries.next()).await {
            Ok(Ok(Some(entry))) => part.extend_from_slice(&entry),
            Ok(Ok(None)) => {
                let _ = parts.send(std::mem::take(&mut part).into()).await;
                return Ok(entries.last().cloned());
            }
            Ok(Err(error)) => return Err(error),
            Err(_) => part.push(b'\n'),
        }
        if entries.has_more() && part.len() < PART_BYTES {
            continue;
        }
        if parts.send(std::mem::take(&mut part).into()).await.is_err() {
            return Ok(entries.last().cloned());
        }
    }
}

/// `GET /muster/v1/status?unit=web.service`: what `systemctl status` prints here, and the status with which it ends. The lines of the journal are
/// asked for apart: systemctl does not find them where a service sees another boot than systemd, as in containers.
async fn status(api: &Api, request: &Request<Bytes>) -> Result<Response<Content>, Problem> {
    let (query, _) = read_query(request.uri().query().unwrap_or_default())?;
    api.clients.expect_reader(request, &query.units).await?;
    let [unit] = query.units.as_slice() else { return Err(Problem::bad("name one unit")) };
    let told = plain::status(unit).await;
    let (code, mut text) = told.map_err(|error| Problem::internal(format!("systemctl: {error}")))?;
    let recent = Query { lines: query.lines.or(Some(LINES)), this_boot: true, ..query };
    let mut lines = recent.read(&How::As("short".into(), false)).map_err(internal)?;
    text.push('\n');
    while let Some(line) = lines.next().await.map_err(internal)? {
        text.push_str(&String::from_utf8_lossy(&line));
    }
    Ok(serve::json(StatusCode::OK, &json!({ "code": code, "text": text })).map(Into::into))
}

fn internal(error: JournalError) -> Problem {
    Problem::internal(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_stream_survives_a_short_store_outage_but_not_a_long_one() {
        use std::future::{pending, ready};
        let tick = Duration::from_millis(1);
        let (unavailable, denied) = (StatusCode::SERVICE_UNAVAILABLE, StatusCode::FORBIDDEN);
        let failure = |status| Err(Problem::new(status, ""));
        let mut replies = [failure(unavailable), Ok(()), failure(denied)].into_iter();
        let short = until_unauthorized(|| ready(replies.next().unwrap()), tick, REAUTHORIZE_TIMEOUT);
        assert_eq!(short.await.status, denied);
        let failing = until_unauthorized(|| ready(failure(unavailable)), tick, 10 * tick);
        assert_eq!(failing.await.status, unavailable);
        assert_eq!(until_unauthorized(pending, tick, 10 * tick).await.status, unavailable);
    }

    #[test]
    fn a_question_is_understood_as_a_whole_or_refused() {
        let (query, how) = read_query("unit=a.service&unit=b%401.service&lines=3&follow=true").unwrap();
        assert_eq!((query.units.len(), query.lines, how), (2, Some(3), How::Follow));
        let (_, how) = read_query("unit=a.service&output=short").unwrap();
        assert_eq!(how, How::As("short".into(), false));
        for bad in ["", "lines=3", "unit=a", "unit=a.service&lines=x", "unit=a.service&x=1"] {
            assert_eq!(read_query(bad).unwrap_err().status, StatusCode::BAD_REQUEST, "{bad}");
        }
    }
}
