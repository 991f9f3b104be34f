//! `/livez` and `/readyz`, with etcd's checks and output.

use warp::http::{Method, StatusCode};
use warp::reply::Response;

use muster_proto::AlarmType;

use super::info;
use crate::Store;
use crate::http::head::RequestHead;
use crate::http::response::{method_not_allowed, not_found, with_content_type};

#[derive(Clone, Copy)]
enum ProbeCheck {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

/// Each check with its probe and its name.
const CHECKS: [(&str, &str, ProbeCheck); 5] = [
    ("livez", "serializable_read", ProbeCheck::SerializableRead),
    ("readyz", "data_corruption", ProbeCheck::DataCorruption),
    ("readyz", "serializable_read", ProbeCheck::SerializableRead),
    ("readyz", "linearizable_read", ProbeCheck::LinearizableRead),
    ("readyz", "non_learner", ProbeCheck::NonLearner),
];

impl ProbeCheck {
    /// Runs the check and returns the reason if it fails.
    async fn failure(self, store: &Store) -> Option<&'static str> {
        let state = store.node().state();
        match self {
            Self::DataCorruption => {
                state.read().keyspace.v3().has_alarm(AlarmType::Corrupt).then_some("alarm activated: CORRUPT")
            }
            Self::SerializableRead => {
                // A state machine that is stuck makes the probe time out here.
                drop(state.read());
                state.panic_signal().is_raised().then_some("a background task has panicked")
            }
            Self::LinearizableRead => {
                (!info::is_serving(store).await).then_some("this member has no leader or is catching up")
            }
            Self::NonLearner => store.node().status().is_learner.then_some("not supported for learner"),
        }
    }
}

/// Serves `/PROBE`, which runs all checks that `?exclude=` does not name, and `/PROBE/CHECK`.
pub(crate) async fn handle(store: &Store, head: RequestHead<'_>) -> Response {
    let is_path = |path: String| head.path == path.as_bytes();
    let mut checks = CHECKS.to_vec();
    checks.retain(|(probe, name, _)| is_path(format!("/{probe}")) || is_path(format!("/{probe}/{name}")));
    if checks.is_empty() {
        return not_found();
    }
    if head.method != Method::GET {
        return method_not_allowed("GET");
    }
    let query = || url::form_urlencoded::parse(head.query.as_bytes());
    let (mut report, mut is_ok) = (String::new(), true);
    for (probe, name, check) in checks {
        if is_path(format!("/{probe}")) && query().any(|(key, value)| key == "exclude" && value == name) {
            continue;
        }
        let failure = check.failure(store).await;
        store.metrics().probes.record(probe, name, failure.is_none());
        is_ok &= failure.is_none();
        report += &failure
            .map_or_else(|| format!("[+]{name} ok\n"), |reason| format!("[-]{name} failed: {reason}\n"));
    }
    let (status, body) = match is_ok {
        false => (StatusCode::SERVICE_UNAVAILABLE, report + "\n"),
        true if query().any(|(key, _)| key == "verbose") => (StatusCode::OK, report + "ok\n"),
        true => (StatusCode::OK, "ok\n".into()),
    };
    with_content_type(status, "text/plain; charset=utf-8", body.into())
}
