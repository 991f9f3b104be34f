//! Operator endpoints: Prometheus metrics, debug variables and the log level.

use std::collections::BTreeMap;
use std::sync::Arc;

use nix::sys::resource::{Resource, getrlimit};
use serde::{Deserialize, Serialize};
use tokio_util::bytes::Bytes;
use warp::http::StatusCode;
use warp::reply::Response;

use muster_base::util::collect::CollectMap;
use muster_daemon::logging::log_level;

use crate::Store;
use crate::http::body;
use crate::http::body::BodyStream;
use crate::http::response::{message_response, plain_text_error_response, with_content_type};

const MAX_LOG_LEVEL_BODY_BYTES: usize = 64 << 10;

/// Serves `/metrics` for any method.
pub(crate) async fn serve_metrics(store: &Arc<Store>) -> Response {
    let task_store = store.clone();
    // Collecting the metrics reads files.
    let text = tokio::task::spawn_blocking(move || task_store.metrics_text()).await;
    match text.map_err(|error| error.to_string()).and_then(|text| text) {
        Ok(text) => {
            with_content_type(StatusCode::OK, "text/plain; version=0.0.4; charset=utf-8", text.into())
        }
        Err(error) => {
            tracing::warn!(error, "cannot collect the store's metrics");
            plain_text_error_response(
                StatusCode::INTERNAL_SERVER_ERROR,
                "cannot collect metrics; see the store's log\n",
            )
        }
    }
}

/// Serves `GET /debug/vars`: the subset of Go's `expvar` output that applies to Muster.
pub(crate) fn serve_debug_vars(store: &Store) -> Response {
    #[derive(Serialize)]
    #[serde(rename_all = "camelCase")]
    struct RaftDebugVars {
        id: String,
        term: u64,
        vote: String,
        commit: u64,
        lead: String,
        raft_state: &'static str,
        applied: u64,
        progress: BTreeMap<String, u64>,
    }
    /// The fields of Go's `MemStats` that apply without a garbage collector, in bytes.
    #[derive(Serialize)]
    #[serde(rename_all = "PascalCase")]
    struct MemStats {
        alloc: u64,
        sys: u64,
        heap_alloc: u64,
        heap_sys: u64,
    }
    let status = store.node().status();
    let hex = |id: u64| format!("{id:x}");
    let raft = RaftDebugVars {
        id: hex(store.node().identity().member),
        term: status.term,
        vote: hex(status.voted_for),
        commit: status.committed,
        lead: hex(status.leader.unwrap_or_default()),
        raft_state: match (status.is_leader, status.is_learner) {
            (true, _) => "StateLeader",
            (false, true) => "StateLearner",
            (false, false) => "StateFollower",
        },
        applied: status.applied,
        progress: status.match_indexes.iter().map(|(id, index)| (hex(*id), *index)).collect_map(),
    };
    let (size, resident) = process_memory_bytes();
    let memory = MemStats { alloc: resident, sys: size, heap_alloc: resident, heap_sys: size };
    // Omit the arguments: they may contain a password, and this endpoint is public.
    let command: Vec<String> =
        std::env::args_os().take(1).map(|word| word.to_string_lossy().into_owned()).collect();
    let files = getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft);
    let mut out = b"{\n".to_vec();
    let pairs = [
        ("cmdline", to_json(&command)),
        ("file_descriptor_limit", to_json(&files)),
        ("memstats", to_json(&memory)),
        ("raft.status", to_json(&raft)),
    ];
    for (at, (name, value)) in pairs.into_iter().enumerate() {
        let comma = if at == 0 { "" } else { ",\n" };
        out.extend_from_slice(format!("{comma}\"{name}\": ").as_bytes());
        out.extend_from_slice(&value);
    }
    out.extend_from_slice(b"\n}\n");
    with_content_type(StatusCode::OK, "application/json; charset=utf-8", out.into())
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    // Serializing structs of strings and numbers cannot fail.
    serde_json::to_vec(value).unwrap_or_default()
}

/// Returns the process's virtual and resident size in bytes (proc(5), statm).
fn process_memory_bytes() -> (u64, u64) {
    let page = nix::unistd::sysconf(nix::unistd::SysconfVar::PAGE_SIZE).ok().flatten().unwrap_or(4096);
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let mut pages = statm.split(' ').map(|count| count.parse().unwrap_or(0) * page.cast_unsigned());
    (pages.next().unwrap_or_default(), pages.next().unwrap_or_default())
}

/// Serves `PUT /config/local/log`: sets the log level until the next restart. The caller must authorize the request.
pub(crate) async fn set_log_level(content: impl BodyStream) -> Response {
    #[derive(Default, Deserialize)]
    #[serde(rename_all = "lowercase")]
    struct LogLevelRequest {
        #[serde(default)]
        level: Option<String>,
    }
    let bytes = match body::read_small_body(content, MAX_LOG_LEVEL_BODY_BYTES).await {
        Ok(bytes) => bytes,
        Err(broken) => {
            let (status, words) = broken.status_and_message();
            return message_response(status, words.unwrap_or("Invalid json body").as_bytes());
        }
    };
    // As in Go: field names are case-insensitive, trailing data is ignored, and null means unset.
    let first = serde_json::Deserializer::from_slice(&bytes).into_iter::<serde_json::Value>().next();
    let wish = match first {
        Some(Ok(serde_json::Value::Object(members))) => {
            let lower = members.into_iter().map(|(name, value)| (name.to_lowercase(), value)).collect();
            serde_json::from_value(serde_json::Value::Object(lower)).ok()
        }
        Some(Ok(serde_json::Value::Null)) => Some(LogLevelRequest::default()),
        _ => None,
    };
    let Some(wish) = wish else { return message_response(StatusCode::BAD_REQUEST, b"Invalid json body") };
    let name = wish.level.unwrap_or_default();
    let Some(level) = log_level::parse(&name.to_uppercase()) else {
        return message_response(StatusCode::BAD_REQUEST, format!("Invalid log level {name}").as_bytes());
    };
    match log_level::set(level) {
        Ok(()) => {
            tracing::info!(%level, "log level set by a client");
            let mut response = Response::new(Bytes::new().into());
            *response.status_mut() = StatusCode::NO_CONTENT;
            response
        }
        Err(error) => message_response(StatusCode::INTERNAL_SERVER_ERROR, error.as_bytes()),
    }
}
