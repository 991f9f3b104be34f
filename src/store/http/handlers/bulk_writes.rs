//! Serves `POST /muster/v1/writes`: many key writes in one request. Each is authorized, applied and audited
//! independently. The request is not atomic, and the order is unspecified.

use futures_util::future::join_all;
use serde::Deserialize;
use serde_json::{Value, json};
use warp::http::{Method, StatusCode};
use warp::reply::Response;

use muster_keyspace::Key;

use super::keys::{build_command, check_key_size, propose_write};
use super::params::KeyRequestParams;
use crate::http::body::BodyStream;
use crate::http::go_compat::form::RequestForm;
use crate::http::head::RequestHead;
use crate::http::response::{KeysApiError, json as page, message_response};
use crate::http::{HandlerContext, audit, authorization, body};
use crate::limits::ClientClass;

/// Maximum number of writes per request. Equals the number of commands that fit in one log entry.
const MAX_WRITES_PER_REQUEST: usize = 512;

const MAX_REQUEST_BYTES: usize = 2 << 20;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BulkWriteRequest {
    writes: Vec<BulkWriteItem>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BulkWriteItem {
    /// `PUT` or `DELETE`.
    method: String,
    /// Full key, not percent-encoded.
    key: String,
    /// URL-encoded parameters, as for `/v2/keys`.
    #[serde(default)]
    form: String,
}

/// Executes a bulk write request. The response has status 200 and lists one result per write: its HTTP status, store
/// index and response body. Each body has the `/v2/keys` format, without the key's value.
pub(crate) async fn handle(api: &HandlerContext, head: RequestHead<'_>, stream: impl BodyStream) -> Response {
    let class = Box::pin(async move {
        authorization::authenticate(api, head)
            .await
            .map_or(ClientClass::Anonymous, |client| client.client_class())
    });
    let reading =
        body::read_before_authorization(stream, MAX_REQUEST_BYTES, head.headers, api.store.limits(), class);
    let buffered = match reading.await {
        Ok(buffered) => buffered,
        Err(body_error) => {
            let (status, detail) = body_error.status_and_message();
            return message_response(
                status,
                detail.unwrap_or("the request is too large or truncated").as_bytes(),
            );
        }
    };
    let writes = match serde_json::from_slice::<BulkWriteRequest>(&buffered.bytes) {
        Ok(BulkWriteRequest { writes }) if writes.len() <= MAX_WRITES_PER_REQUEST => writes,
        Ok(_) => {
            let detail = format!("more than {MAX_WRITES_PER_REQUEST} writes in one request");
            return message_response(StatusCode::BAD_REQUEST, detail.as_bytes());
        }
        Err(error) => return message_response(StatusCode::BAD_REQUEST, error.to_string().as_bytes()),
    };
    let results = join_all(writes.iter().map(|write| execute_write(api, head, write))).await;
    let body = serde_json::to_vec(&json!({ "results": results })).unwrap_or_default();
    page(StatusCode::OK, body.into())
}

/// Executes one write and returns its JSON result.
async fn execute_write(api: &HandlerContext, head: RequestHead<'_>, write: &BulkWriteItem) -> Value {
    let method = match write.method.as_str() {
        "PUT" => Method::PUT,
        "DELETE" => Method::DELETE,
        _ => return failed_write_json(&KeysApiError::new(209, "invalid method")),
    };
    let head = RequestHead { method: &method, path: write.key.as_bytes(), query: "", ..head };
    let result = async {
        let params = KeyRequestParams::parse(&RequestForm::parse(None, &write.form)?, &method)?;
        let key = Key::parse(head.path).filter(|key| key.as_bytes() == head.path);
        let key = key.ok_or_else(|| KeysApiError::new(209, "invalid key"))?;
        let access = authorization::authorize_key(api, head, params.recursive, true).await?;
        check_key_size(&key, false)?;
        propose_write(api, head, build_command(&method, key, params), &access).await
    };
    match result.await {
        Ok(written) => {
            let node = &written.event.node.node;
            let key = String::from_utf8_lossy(node.key.as_bytes());
            let node =
                json!({ "key": key, "createdIndex": node.created, "modifiedIndex": written.event.index });
            let body = json!({ "action": written.event.action.as_str(), "node": node });
            json!({ "status": written.status().as_u16(), "index": written.index, "body": body })
        }
        Err(error) => {
            if error.is_denied() {
                audit::log_denied(api, head).await;
            }
            failed_write_json(&error)
        }
    }
}

fn failed_write_json(error: &KeysApiError) -> Value {
    let (status, body) = error.status_and_brief_json();
    json!({ "status": status.as_u16(), "index": body["index"], "body": body })
}
