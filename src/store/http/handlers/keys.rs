//! Handler for `/v2/keys`.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio_util::bytes::Bytes;
use warp::http::{Method, StatusCode};
use warp::reply::Response;

use muster_keyspace::{
    Command, CommandOutput, CompareCondition, EventAction, IN_ORDER_KEY_DIGITS, Key, KeyspaceEvent,
    WriteContent,
};

use super::params::KeyRequestParams;
use super::{legacy_machines, watch};
use crate::access::audit::PendingAuditEntry;
use crate::http::authorization::Authorization;
use crate::http::body::BodyStream;
use crate::http::deferred_body::{DeferredBody, DeferredBodySlot};
use crate::http::go_compat::form::{RequestForm, has_form_body};
use crate::http::head::RequestHead;
use crate::http::response::{IndexHeaders, KeysApiError, method_not_allowed};
use crate::http::{HandlerContext, audit, authorization, body, response};
use crate::write::author::with_author;
use crate::{Consistency, LargeResponse, ProposalResult, ResponseContent, StoreError};

/// Maximum length of a key, in bytes. This is twice the longest key that fits in an HTTP request to etcd.
const MAX_KEY_BYTES: usize = 8 << 10;

/// Total size of values below which the response to a write is encoded in one piece. Larger responses may be streamed.
const MAX_INLINE_VALUE_BYTES: usize = 8 << 10;

/// Maximum number of path components in a key. A deeper key would not fit in etcd's HTTP request line either.
const MAX_KEY_COMPONENTS: usize = 2048;

pub(crate) async fn handle(api: &HandlerContext, head: RequestHead<'_>, body: impl BodyStream) -> Response {
    let RequestHead { method, path, query, headers, .. } = head;
    if !matches!(*method, Method::HEAD | Method::GET | Method::PUT | Method::POST | Method::DELETE) {
        return method_not_allowed("HEAD,GET,PUT,POST,DELETE");
    }
    let cluster = api.store.node().identity().cluster;
    let result = async {
        let limits = api.store.limits();
        let (form, content_type_check) = has_form_body(method, headers);
        let mut early_authorization = None;
        let body = match form {
            true => {
                // As in etcd, the request is authorized after the form is parsed. A request with a large body is also
                // checked before buffering, so that unauthorized clients cannot use up shared memory.
                let early_authorization = &mut early_authorization;
                let authorize = move || -> BoxFuture<'_, _> {
                    Box::pin(async move {
                        let authorized = authorization::authorize_before_body(api, head).await?;
                        Ok(early_authorization.insert(authorized).client_class())
                    })
                };
                Some(body::read_with_access_check(body, headers, limits, authorize).await?)
            }
            false => None,
        };
        content_type_check?;
        let form = RequestForm::parse(body.as_ref().map(|body| body.bytes.as_slice()), query)?;
        let params = KeyRequestParams::parse(&form, method)?;
        drop(form);
        drop(body);
        // A canonical path has no `.` or `..` components, so this cannot fail.
        let key = Key::parse(path).ok_or_else(|| KeysApiError::new(209, "invalid key"))?;
        let is_write = !matches!(*method, Method::GET | Method::HEAD);
        let access = match early_authorization {
            Some(early_authorization) => early_authorization.complete(params.recursive).await?,
            None => authorization::authorize_key(api, head, params.recursive, is_write).await?,
        };
        check_key_size(&key, *method == Method::POST)?;
        match *method {
            _ if legacy_machines::is_legacy_machines_key(&key) => {
                Box::pin(legacy_machines::handle(api, method, &key, &params)).await
            }
            Method::GET if params.wait && params.quorum != Some(true) => {
                Box::pin(watch::handle(api, key, &params, access)).await
            }
            Method::GET | Method::HEAD => get_key(api, &key, &params, access).await,
            _ => write_key(api, head, key, params, &access).await,
        }
    };
    match result.await {
        Ok(response) => response,
        Err(error) => {
            if error.is_denied() {
                Box::pin(audit::log_denied(api, head)).await;
            }
            error_response(api, error, cluster).await
        }
    }
}

/// Builds the HTTP response for `error`. A large response must first reserve memory. If that times out, a "too many
/// requests" error is returned instead.
async fn error_response(api: &HandlerContext, error: KeysApiError, cluster: u64) -> Response {
    let (lazy_json, key) = error.lazy_json();
    let body = match key {
        Some(key) => api.store.response_content(key, lazy_json).await,
        None => Some(ResponseContent::Small(lazy_json.into_bytes())),
    };
    if error.is_busy() || body.is_none() {
        api.store.metrics().http.overload_rejections.inc();
    }
    match body {
        Some(ResponseContent::Small(json)) => error.to_response(cluster, json.into()),
        Some(ResponseContent::Large(large)) => {
            with_deferred_body(error.to_response(cluster, Bytes::new()), large)
        }
        None => {
            let busy = KeysApiError::busy();
            busy.to_response(cluster, busy.lazy_json().0.into_bytes().into())
        }
    }
}

fn with_deferred_body(mut response: Response, large: Box<LargeResponse>) -> Response {
    response.extensions_mut().insert(DeferredBodySlot::new(DeferredBody::Large(large)));
    response
}

fn success_response(
    status: StatusCode,
    body: ResponseContent,
    cluster: u64,
    indexes: IndexHeaders,
) -> Response {
    match body {
        ResponseContent::Small(json) => response::keys_response(status, json.into(), cluster, indexes),
        ResponseContent::Large(large) => {
            with_deferred_body(response::keys_response(status, Bytes::new(), cluster, indexes), large)
        }
    }
}

async fn get_key(
    api: &HandlerContext,
    key: &Key,
    params: &KeyRequestParams,
    mut access: Authorization,
) -> Result<Response, KeysApiError> {
    let consistency = match params.quorum {
        Some(false) => Consistency::Local,
        None | Some(true) => Consistency::Linearizable,
    };
    api.store.wait_for_consistency(consistency).await?;
    // Users or roles may have changed while this node caught up with the leader.
    access.recheck_if_changed().await?;
    let found = api.store.get(key, params.recursive, &params.contains, Consistency::Local).await;
    // Users and roles may have changed again while the read waited for response memory.
    access.recheck_if_changed().await?;
    let found = found?;
    let indexes =
        IndexHeaders { etcd_index: found.index, raft_index: found.raft_index, raft_term: found.raft_term };
    Ok(success_response(StatusCode::OK, found.body, api.store.node().identity().cluster, indexes))
}

/// Checks that a key is within the limits on length and depth. The limits bound memory use, because each parent
/// directory of a key stores its own full path.
///
/// Set `in_order` for a POST request. A POST appends a generated name to `key`, and that name counts toward the limits.
pub(in crate::http) fn check_key_size(key: &Key, in_order: bool) -> Result<(), KeysApiError> {
    let bytes = key.as_bytes();
    let (more_bytes, more_components) = if in_order { (1 + IN_ORDER_KEY_DIGITS, 1) } else { (0, 0) };
    if bytes.len() + more_bytes > MAX_KEY_BYTES {
        return Err(KeysApiError::new(209, format!("the key has more than {MAX_KEY_BYTES} bytes")));
    }
    if bytes.iter().filter(|byte| **byte == b'/').count() + more_components > MAX_KEY_COMPONENTS {
        return Err(KeysApiError::new(209, format!("the key has more than {MAX_KEY_COMPONENTS} components")));
    }
    Ok(())
}

pub(super) struct KeyWriteResult {
    pub event: Arc<KeyspaceEvent>,
    /// Store index after the write.
    pub index: u64,
    raft_index: u64,
    raft_term: u64,
}

impl KeyWriteResult {
    /// Returns 201 for a new key, otherwise 200.
    pub(crate) fn status(&self) -> StatusCode {
        let event = &self.event;
        let created =
            event.action == EventAction::Create || event.action == EventAction::Set && event.prev.is_none();
        if created { StatusCode::CREATED } else { StatusCode::OK }
    }
}

/// Proposes a key write and audits it if required.
pub(super) async fn propose_write(
    api: &HandlerContext,
    head: RequestHead<'_>,
    command: Command,
    access: &Authorization,
) -> Result<KeyWriteResult, KeysApiError> {
    let audit_entry = if access.is_auth_enabled() {
        Box::pin(PendingAuditEntry::for_key_write(api, head, &command)).await?
    } else {
        None
    };
    let refresh_delay = command
        .refreshed_key()
        .map(|key| api.store.max_refresh_delay(key, head.connection.last_ttl_refresh.elapsed()));
    // A TTL refresh needs no author, because the journal does not record refreshes.
    let has_author = access.is_auth_enabled() && refresh_delay.is_none();
    let author = has_author.then(|| authorization::unverified_user_name(head)).flatten();
    let delay = refresh_delay.unwrap_or_default();
    let result = with_author(author, api.store.propose_with_max_delay(command, delay)).await;
    if refresh_delay.is_some() {
        head.connection.last_ttl_refresh.record();
    }
    if let Some(audit_entry) = audit_entry {
        audit_entry.log_result(&result);
    }
    let ProposalResult { output, index, raft_index, raft_term } = result?;
    let CommandOutput::Event(event) = output else { return Err(StoreError::Stopping.into()) };
    Ok(KeyWriteResult { event, index, raft_index, raft_term })
}

async fn write_key(
    api: &HandlerContext,
    head: RequestHead<'_>,
    key: Key,
    params: KeyRequestParams,
    access: &Authorization,
) -> Result<Response, KeysApiError> {
    let omit_nodes = params.no_value_on_success;
    let written = propose_write(api, head, build_command(head.method, key, params), access).await?;
    let (status, event) = (written.status(), &written.event);
    let body = if omit_nodes && !event.action.is_removal() {
        ResponseContent::Small(format!("{{\"action\":\"{}\"}}\n", event.action.as_str()).into_bytes())
    } else if event.value_bytes() < MAX_INLINE_VALUE_BYTES {
        ResponseContent::Small(event.to_json_line())
    } else {
        // If there is no memory for the response, report a timeout. A "busy" error would wrongly tell the client that
        // the write was not applied.
        api.store.response_content(event.key(), event.lazy_json()).await.ok_or(StoreError::TimedOut)?
    };
    let indexes = IndexHeaders {
        etcd_index: written.index,
        raft_index: written.raft_index,
        raft_term: written.raft_term,
    };
    Ok(success_response(status, body, api.store.node().identity().cluster, indexes))
}

/// Maps a PUT, POST or DELETE to a command, with etcd's precedence of parameters.
pub fn build_command(method: &Method, key: Key, params: KeyRequestParams) -> Command {
    let KeyRequestParams { value, dir, ttl, prev_exist, prev_value, prev_index, refresh, recursive, .. } =
        params;
    let compare =
        CompareCondition { value: prev_value.map(Into::into), index: (prev_index > 0).then_some(prev_index) };
    let compares = compare.value.is_some() || compare.index.is_some();
    let content = WriteContent { value: value.into(), ttl, refresh };
    match *method {
        Method::DELETE if compares => Command::CompareAndDelete { key, compare },
        Method::DELETE => Command::Delete { key, dir, recursive },
        Method::POST => Command::CreateInOrder { dir_key: key, dir, content },
        _ => match prev_exist {
            Some(false) => Command::Create { key, dir, content },
            Some(true) if !compares => Command::Update { key, content },
            _ if compares => Command::CompareAndSwap { key, compare, content },
            _ => Command::Set { key, dir, content },
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command_for(method: Method, query: &str) -> Command {
        let params = KeyRequestParams::parse(&RequestForm::parse(None, query).unwrap(), &method).unwrap();
        build_command(&method, Key::parse(b"/k").unwrap(), params)
    }

    #[test]
    fn requests_become_etcds_operations() {
        use Command::*;
        std::assert_matches!(command_for(Method::PUT, "value=x"), Set { dir: false, .. });
        std::assert_matches!(command_for(Method::PUT, "prevExist=true"), Update { .. });
        std::assert_matches!(command_for(Method::PUT, "prevExist=true&prevIndex=1"), CompareAndSwap { .. });
        std::assert_matches!(command_for(Method::PUT, "prevExist=false&prevIndex=1"), Create { .. });
        std::assert_matches!(command_for(Method::PUT, "prevValue=x"), CompareAndSwap { .. });
        std::assert_matches!(command_for(Method::PUT, "prevIndex=0"), Set { .. });
        std::assert_matches!(command_for(Method::POST, "prevExist=true"), CreateInOrder { .. });
        std::assert_matches!(command_for(Method::DELETE, "recursive=true"), Delete { recursive: true, .. });
        std::assert_matches!(command_for(Method::DELETE, "prevIndex=1&dir=true"), CompareAndDelete { .. });
    }
}
