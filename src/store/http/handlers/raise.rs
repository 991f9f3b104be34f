//! Serves `POST /muster/v1/raise?index=N` and `?revision=N`, with which a copy from another store begins.

use warp::http::{Method, StatusCode};
use warp::reply::Response;

use muster_keyspace::{Command, MAX_RAISED_INDEX};

use super::backup::store_error_response;
use crate::Store;
use crate::http::head::RequestHead;
use crate::http::response::{json, message_response, method_not_allowed};

/// The caller must have required the root role.
pub(crate) async fn handle(store: &Store, head: RequestHead<'_>) -> Response {
    if *head.method != Method::POST {
        return method_not_allowed("POST");
    }
    let (name, number) = head.query.split_once('=').unwrap_or_default();
    let command = match (name, number.parse().ok().filter(|past| *past <= MAX_RAISED_INDEX)) {
        ("index", Some(past)) => Command::RaiseIndex { past },
        ("revision", Some(past)) => Command::RaiseRevision { past },
        _ => return message_response(StatusCode::BAD_REQUEST, b"expected index=N or revision=N, up to 2^60"),
    };
    let raise = async {
        store.wait_for_cluster_version(command.min_version()).await?;
        store.propose(command).await
    };
    match raise.await {
        Ok(_) => json(StatusCode::OK, "{}\n".into()),
        Err(error) => store_error_response(&error),
    }
}
