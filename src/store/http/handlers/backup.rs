//! Backup endpoints. `GET /muster/v1/backup` streams a backup; requests below `/muster/v1/restore/ID` upload one in
//! chunks and commit it. Each restore request can be retried on any node.

use futures_util::stream;
use warp::Reply;
use warp::http::header::{CONTENT_TYPE, HeaderName, HeaderValue, USER_AGENT};
use warp::http::{HeaderMap, Method, StatusCode};
use warp::reply::Response;

use muster_format::{MIN_DATA_VERSION, Version};
use muster_keyspace::backup::{Digest, MAX_FRAME_BYTES};
use muster_keyspace::{CommandError, KeyError, RestoreError, RestoreStep};

use super::secrets::require_private_connection;
use crate::StoreError;
use crate::backup::live::{BackupAborted, LiveBackupError};
use crate::http::body::BodyStream;
use crate::http::go_compat::form::{FormField, RequestForm};
use crate::http::head::RequestHead;
use crate::http::response::{json, message_response, method_not_allowed, not_found, set_cluster_header};
use crate::http::{HandlerContext, authorization, body};

/// Handles a backup or restore request. Requires root, because these read or replace all data.
pub(crate) async fn handle(api: &HandlerContext, head: RequestHead<'_>, body: impl BodyStream) -> Response {
    let RequestHead { method, path, query, headers, .. } = head;
    let Ok(path) = std::str::from_utf8(path) else { return not_found() };
    if let Err(denied) = authorization::require_root(api, head).await {
        return denied;
    }
    let parts: Vec<&str> = path.split('/').skip(1).collect();
    let step = match parts.as_slice() {
        ["backup"] if *method == Method::GET => return stream_backup(api, head).await,
        ["backup"] => return method_not_allowed("GET"),
        ["restore", id] => parse_restore_begin_or_abort(method, id, query),
        ["restore", id, "commit"] => parse_restore_commit(method, id, query),
        ["restore", id, number] => read_restore_chunk(api, method, id, number, headers, body).await,
        _ => return not_found(),
    };
    match step {
        Ok(step) => apply_restore_step(api, step).await,
        Err(response) => *response,
    }
}

/// Result of parsing a restore request: the requested step, or an HTTP error response.
type ParsedRestoreStep = Result<RestoreStep, Box<Response>>;

async fn stream_backup(api: &HandlerContext, head: RequestHead<'_>) -> Response {
    let mut backup = match api.store.start_backup().await {
        Ok(backup) => backup,
        Err(error @ LiveBackupError::Busy) => return error_response(StatusCode::SERVICE_UNAVAILABLE, &error),
        Err(LiveBackupError::Store(error)) => return store_error_response(&error),
    };
    if let Some(client) = muster_version_of(head.headers).filter(|client| *client < backup.version()) {
        let reason = format!(
            "this command of Muster {client} is too old to back up a cluster of version {0}; use Muster {0} or later",
            backup.version()
        );
        return error_response(StatusCode::NOT_ACCEPTABLE, &reason);
    }
    if head.query == "secret-key=true" {
        let keys = api.store.secret_keys_for_backup().await;
        match keys.and_then(|keys| {
            if keys.is_empty() { Ok(keys) } else { require_private_connection(head).map(|()| keys) }
        }) {
            Ok(keys) => backup.include_secret_keys(&keys),
            Err(error) => {
                let reason = format!("{error}; --no-secret-key makes a backup without the key");
                return error_response(StatusCode::SERVICE_UNAVAILABLE, &reason);
            }
        }
    }
    let index = backup.index();
    let stop = api.stop.clone();
    // End an aborted stream with an error, so that the client does not take it for complete.
    let chunks = stream::unfold(Some((backup.into_stream(), stop)), |state| async move {
        let (mut chunks, stop) = state?;
        let next = stop.run_until_cancelled(chunks.next()).await.unwrap_or(Some(Err(BackupAborted)))?;
        let state = next.is_ok().then_some((chunks, stop));
        Some((next, state))
    });
    let mut response = warp::reply::stream(chunks).into_response();
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    headers.insert(HeaderName::from_static("x-etcd-index"), index.into());
    set_cluster_header(headers, api.store.node().identity().cluster);
    response
}

/// Returns the release series of a `muster` command. It verifies a backup, and would call a newer one invalid.
fn muster_version_of(headers: &HeaderMap) -> Option<Version> {
    let release = headers.get(USER_AGENT)?.to_str().ok()?.strip_prefix("muster/")?;
    Version::parse(release.rsplit_once('.')?.0)
}

fn parse_restore_begin_or_abort(method: &Method, id: &str, query: &str) -> ParsedRestoreStep {
    let id = parse_restore_id(id)?;
    match *method {
        Method::POST => {
            let form = RequestForm::parse(None, query).map_err(|_| bad_request("invalid query string"))?;
            let version = form
                .get(FormField::VERSION)
                .map(|text| std::str::from_utf8(text).ok().and_then(Version::parse));
            let version = version
                .unwrap_or(Some(MIN_DATA_VERSION))
                .ok_or_else(|| bad_request("invalid version: expected a value such as 0.1"))?;
            Ok(RestoreStep::Begin { id, version })
        }
        Method::DELETE => Ok(RestoreStep::Abort { id }),
        _ => Err(Box::new(method_not_allowed("POST,DELETE"))),
    }
}

async fn read_restore_chunk(
    api: &HandlerContext,
    method: &Method,
    id: &str,
    number: &str,
    headers: &HeaderMap,
    body: impl BodyStream,
) -> ParsedRestoreStep {
    let (id, number) = (parse_restore_id(id)?, parse_decimal(Some(number), "the chunk number")?);
    if *method != Method::PUT {
        return Err(Box::new(method_not_allowed("PUT")));
    }
    let read = body::read_limited(body, MAX_FRAME_BYTES, headers, api.store.limits()).await;
    let records = read.map_err(|error| {
        let (status, detail) = error.status_and_message();
        Box::new(error_response(status, &detail.unwrap_or("the chunk is too large or truncated")))
    })?;
    let records = records.bytes.into();
    Ok(RestoreStep::Chunk { id, number, records })
}

fn parse_restore_commit(method: &Method, id: &str, query: &str) -> ParsedRestoreStep {
    let id = parse_restore_id(id)?;
    if *method != Method::POST {
        return Err(Box::new(method_not_allowed("POST")));
    }
    let form = RequestForm::parse(None, query).map_err(|_| bad_request("invalid query string"))?;
    let field = |field| form.get(field).and_then(|value| std::str::from_utf8(value).ok());
    let chunks = parse_decimal(field(FormField::CHUNKS), "chunks")?;
    let chain = field(FormField::CHAIN).and_then(parse_digest);
    let chain = chain.ok_or_else(|| bad_request("chain must be 64 hexadecimal digits"))?;
    Ok(RestoreStep::Commit { id, chunks, chain })
}

async fn apply_restore_step(api: &HandlerContext, step: RestoreStep) -> Response {
    match api.store.propose_restore_step(step).await {
        Ok(index) => json(StatusCode::OK, format!("{{\"index\":{index}}}\n").into()),
        Err(error) => store_error_response(&error),
    }
}

pub(super) fn store_error_response(error: &StoreError) -> Response {
    let status = match error {
        StoreError::Refused(CommandError { error: KeyError::Restore(error), .. }) => match error {
            RestoreError::Abandoned
            | RestoreError::OutOfOrder { .. }
            | RestoreError::ClusterVersionTooLow { .. } => StatusCode::CONFLICT,
            RestoreError::Damaged { .. } => StatusCode::BAD_REQUEST,
            RestoreError::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        },
        StoreError::Refused(_) => StatusCode::BAD_REQUEST,
        StoreError::FailedPrecondition(_) => StatusCode::CONFLICT,
        StoreError::TimedOut
        | StoreError::NoLeader
        | StoreError::Busy
        | StoreError::TooManyWatches(_)
        | StoreError::Stopping => StatusCode::SERVICE_UNAVAILABLE,
    };
    error_response(status, error)
}

/// Parses a 64-bit id in hexadecimal.
fn parse_restore_id(text: &str) -> Result<u64, Box<Response>> {
    u64::from_str_radix(text, 16)
        .map_err(|_| bad_request("invalid restore ID: expected up to 16 hexadecimal digits"))
}

fn parse_decimal(text: Option<&str>, field_name: &str) -> Result<u64, Box<Response>> {
    text.and_then(|text| text.parse().ok())
        .ok_or_else(|| bad_request(&format!("{field_name} must be a decimal number")))
}

/// Parses 64 hexadecimal digits.
fn parse_digest(text: &str) -> Option<Digest> {
    data_encoding::HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()?.try_into().ok()
}

fn bad_request(reason: &str) -> Box<Response> {
    Box::new(error_response(StatusCode::BAD_REQUEST, &reason))
}

fn error_response(status: StatusCode, reason: &dyn std::fmt::Display) -> Response {
    message_response(status, reason.to_string().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_must_be_hexadecimal() {
        let text = "00ff".repeat(16);
        assert_eq!(parse_digest(&text).map(|d| (d[0], d[1], d[31])), Some((0, 0xff, 0xff)));
        for wrong in ["", "00", &"+f".repeat(32), &"é".repeat(32)] {
            assert_eq!(parse_digest(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn commit_requires_chunk_count_and_checksum() {
        let chain = "ab".repeat(32);
        let step = parse_restore_commit(&Method::POST, "ff", &format!("chunks=3&chain={chain}")).unwrap();
        assert_eq!(step, RestoreStep::Commit { id: 255, chunks: 3, chain: [0xab; 32] });
        for query in ["chunks=3", "chain=ab", "chunks=-1&chain=ab", "chunks=%zz"] {
            assert!(parse_restore_commit(&Method::POST, "ff", query).is_err(), "{query}");
        }
    }
}
