//! Accepts watches (`GET …?wait=true`). The `watch_stream` module writes their events.

use tokio_util::bytes::Bytes;
use warp::reply::Response;

use muster_keyspace::Key;

use super::params::KeyRequestParams;
use crate::http::HandlerContext;
use crate::http::authorization::Authorization;
use crate::http::deferred_body::{DeferredBody, DeferredBodySlot};
use crate::http::response;
use crate::http::response::{IndexHeaders, KeysApiError};
use crate::{StoreError, WatchRequest};

/// Starts a watch and returns the response headers. The events are streamed later, for as long as the client stays
/// authorized. Fails if neither the history nor the journal has the requested events, or there are too many watches.
pub(crate) async fn handle(
    api: &HandlerContext,
    key: Key,
    params: &KeyRequestParams,
    authorization: Authorization,
) -> Result<Response, KeysApiError> {
    let request = WatchRequest {
        path: key.as_bytes().to_vec(),
        recursive: params.recursive,
        mode: params.watch_mode(),
        start_index: Some(params.wait_index),
    };
    let subscription = match api.store.watch(request.clone()) {
        Err(cleared @ StoreError::Refused(_)) => {
            Box::pin(api.store.watch_from_journal(request, cleared)).await?
        }
        started => started?,
    };
    let (term, raft) = api.store.node().term_and_last_index();
    let indexes = IndexHeaders { etcd_index: subscription.index, raft_index: raft, raft_term: term };
    let mut response = Response::new(Bytes::new().into());
    response::set_keys_headers(response.headers_mut(), api.store.node().identity().cluster, indexes);
    response.extensions_mut().insert(DeferredBodySlot::new(DeferredBody::Watch(
        subscription,
        authorization,
        params.idle_timeout,
    )));
    Ok(response)
}
