//! `POST /muster/v1/ping/TOKEN[/STATUS]`. The token is the only credential.

use warp::http::StatusCode;
use warp::reply::Response;

use muster_model::records::expectation::{Ping, PingRefusal};

use crate::Store;
use crate::http::response::{message_response, with_content_type};

/// Answers success with an empty body, because cron mails whatever curl prints.
pub(crate) async fn handle(store: &Store, path: &str) -> Response {
    let outcome = match Ping::parse(path) {
        Ok(ping) => store.record_ping(&ping).await,
        Err(refusal) => Ok(Err(refusal)),
    };
    let (status, text) = match outcome {
        Ok(Ok(())) => return with_content_type(StatusCode::OK, "text/plain", Default::default()),
        Ok(Err(refusal @ PingRefusal::UnknownToken)) => (StatusCode::NOT_FOUND, refusal.to_string()),
        Ok(Err(refusal @ PingRefusal::InvalidStatus)) => (StatusCode::BAD_REQUEST, refusal.to_string()),
        Ok(Err(refusal @ PingRefusal::TooFrequent)) => (StatusCode::TOO_MANY_REQUESTS, refusal.to_string()),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
    };
    message_response(status, text.as_bytes())
}
