//! `POST /muster/v1/ping/TOKEN[/SIGNAL]`. The token is the only credential.

use warp::http::StatusCode;
use warp::reply::Response;

use muster_model::records::expectation::{Ping, PingRefusal};

use crate::Store;
use crate::http::body::{BodyStream, read_small_body};
use crate::http::response::{message_response, with_content_type};

/// Answers success with an empty body, because cron mails whatever curl prints.
pub(crate) async fn handle(store: &Store, path: &str, body: impl BodyStream) -> Response {
    let outcome = match Ping::parse(path) {
        Ok(ping) => store.record_ping(&ping).await,
        Err(refusal) => Ok(Err(refusal)),
    };
    // Clients of Healthchecks send the job's output. It is discarded, but must be read for the answer to arrive.
    let _ = read_small_body(body, 0).await;
    let (status, text) = match outcome {
        Ok(Ok(())) => return with_content_type(StatusCode::OK, "text/plain", Default::default()),
        Ok(Err(refusal @ PingRefusal::UnknownToken)) => (StatusCode::NOT_FOUND, refusal.to_string()),
        Ok(Err(refusal @ PingRefusal::InvalidStatus)) => (StatusCode::BAD_REQUEST, refusal.to_string()),
        Ok(Err(refusal @ PingRefusal::TooFrequent)) => (StatusCode::TOO_MANY_REQUESTS, refusal.to_string()),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
    };
    message_response(status, text.as_bytes())
}
