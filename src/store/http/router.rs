//! Dispatches requests to handlers, and does the common work: path cleaning, CORS and draining bodies.

use std::pin::pin;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use hyper::Request;
use hyper::body::Incoming;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use tokio_util::sync::CancellationToken;
use warp::Reply;
use warp::http::request::Parts;
use warp::http::{HeaderMap, Method, Uri};
use warp::reply::Response;

use super::body::{BodyStream, SharedBody, TimedBody, data_stream};
use super::go_compat::form::has_form_body;
use super::go_compat::path;
use super::handlers::{auth, keys, members};
use super::head::RequestHead;
use super::origin::ClientOrigin;
use super::response::{not_found, with_cors};
use super::routes::routes;
use super::{HandlerContext, audit, authorization, v3};
use crate::store::Store;

/// Routes all requests. Key requests, the hot path, bypass warp and the copies that its filters make.
pub struct Router {
    api: Arc<HandlerContext>,
    /// The routes implemented as warp filters.
    filters: Box<dyn Fn(Request<SharedBody>) -> BoxFuture<'static, Response> + Send + Sync>,
}

impl Router {
    /// Creates the router. `stop` cancels backup downloads.
    pub fn new(store: Arc<Store>, stop: CancellationToken) -> Self {
        let api = Arc::new(HandlerContext { store, stop });
        let service = TowerToHyperService::new(warp::service(routes(&api)));
        let filters = move |request| -> BoxFuture<'static, Response> {
            let reply = service.call(request);
            Box::pin(async move {
                match reply.await {
                    Ok(response) => response,
                    Err(never) => match never {},
                }
            })
        };
        Self { api, filters: Box::new(filters) }
    }

    pub fn store(&self) -> &Arc<Store> {
        &self.api.store
    }

    pub async fn handle(&self, request: Request<Incoming>, origin: &Arc<ClientOrigin>) -> Response {
        let (parts, body) = request.into_parts();
        // `CONNECT host:port` has no path.
        let raw = parts.uri.path_and_query().map_or("/", |_| parts.uri.path());
        // `OPTIONS *` is answered by Go's server itself.
        let is_asterisk_form = raw == "*";
        let Some(path) = path::percent_decode(raw.as_bytes()) else { return path::invalid_escape_response() };
        let path = if parts.method == Method::OPTIONS {
            Err(Box::new(warp::reply().into_response()))
        } else {
            path::require_canonical(path, parts.uri.query().unwrap_or_default(), &parts.method)
        };
        let response = match path {
            Ok(path) if v3::is_gateway_path(&path) => {
                let rejection = Box::new(v3::reject_gateway_request(origin.address));
                self.handle_direct(&parts, Err(rejection), body, origin).await
            }
            Ok(path) if !bypasses_warp(&path) => {
                Box::pin(self.handle_with_warp(parts, &path, body, origin)).await
            }
            path => self.handle_direct(&parts, path, body, origin).await,
        };
        if is_asterisk_form { response } else { with_cors(response) }
    }

    /// Runs a handler that bypasses warp. If `path` is `Err`, returns that response instead.
    async fn handle_direct(
        &self,
        parts: &Parts,
        path: Result<Vec<u8>, Box<Response>>,
        body: Incoming,
        origin: &Arc<ClientOrigin>,
    ) -> Response {
        let mut body = pin!(data_stream(body));
        let mut body = TimedBody::new(body.as_mut());
        let (headers, mut reuse) = (&parts.headers, None);
        let mut response = match path {
            Ok(path) => {
                if !reads_body(&parts.method, &path, headers) {
                    // Discard the request body before the handler runs. The response may reserve shared memory, which
                    // must not be held while waiting for a slow client.
                    reuse = Some(body.drain(headers).await);
                }
                let query = parts.uri.query().unwrap_or_default();
                let head = RequestHead { method: &parts.method, path: &path, query, headers, origin };
                route_direct(&self.api, head, &mut body).await
            }
            Err(reply) => *reply,
        };
        let reuse = match reuse {
            Some(reuse) => reuse,
            None => body.drain(headers).await,
        };
        reuse.set_header(&mut response);
        response
    }

    async fn handle_with_warp(
        &self,
        mut parts: Parts,
        path: &[u8],
        body: Incoming,
        origin: &Arc<ClientOrigin>,
    ) -> Response {
        parts.extensions.insert(origin.clone());
        let body = SharedBody::new(body);
        let headers = parts.headers.clone();
        let mut response = match canonical_uri(&parts.uri, path) {
            Some(uri) => {
                parts.uri = uri;
                (self.filters)(Request::from_parts(parts, body.clone())).await
            }
            // The path is too long to match any route.
            None => not_found(),
        };
        body.drain(&headers, &mut response).await;
        response
    }
}

/// Returns `uri` with its decoded `path` re-encoded using minimal escapes; `None` if the result is too long.
pub(super) fn canonical_uri(uri: &Uri, path: &[u8]) -> Option<Uri> {
    if uri.path_and_query().is_some() && uri.path().as_bytes() == path {
        return Some(uri.clone());
    }
    let path = path::percent_encode(path);
    uri.query().map_or(path.clone(), |query| format!("{path}?{query}")).parse().ok()
}

/// Whether the handler for `path` bypasses warp.
fn bypasses_warp(path: &[u8]) -> bool {
    let has_prefix =
        |prefix: &[u8]| path.strip_prefix(prefix).is_some_and(|rest| matches!(rest, [] | [b'/', ..]));
    [&b"/v2/keys"[..], b"/v2/auth", b"/v2/members"].into_iter().any(has_prefix)
}

/// Whether the direct handler for this request reads the body.
fn reads_body(method: &Method, path: &[u8], headers: &HeaderMap) -> bool {
    match *method {
        Method::GET | Method::HEAD | Method::DELETE => false,
        _ => !path.starts_with(b"/v2/keys") || has_form_body(method, headers).0,
    }
}

/// Dispatches a canonical path to the keys, auth or members handler.
async fn route_direct(api: &HandlerContext, head: RequestHead<'_>, body: impl BodyStream) -> Response {
    if let Some(key) = head.strip_prefix(b"/v2/keys") {
        return keys::handle(api, key, body).await;
    }
    // Boxed, to keep the future of key requests small.
    if let Some(rest) = head.strip_prefix(b"/v2/auth") {
        return Box::pin(audit::run_audited(api, head, auth::handle(api, rest, body))).await;
    }
    match head.strip_prefix(b"/v2/members") {
        Some(rest) => Box::pin(audit::run_audited(api, head, handle_members(api, rest, body))).await,
        None => not_found(),
    }
}

/// Requires root for membership changes. As in etcd, this precedes all other checks.
async fn handle_members(api: &HandlerContext, head: RequestHead<'_>, body: impl BodyStream) -> Response {
    let is_write = matches!(*head.method, Method::POST | Method::PUT | Method::DELETE);
    if is_write && let Err(denied) = authorization::require_root(api, head).await {
        return denied;
    }
    members::handle(&api.store, head, body).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_are_given_paths_without_needless_escapes() {
        let plain =
            |uri: &str, path: &[u8]| canonical_uri(&uri.parse().unwrap(), path).map(|uri| uri.to_string());
        assert_eq!(plain("/version?a=%62", b"/version").unwrap(), "/version?a=%62");
        assert_eq!(plain("/%76ersion?a=%62", b"/version").unwrap(), "/version?a=%62");
        assert_eq!(plain("/a%2520", b"/a%20").unwrap(), "/a%2520");
        assert_eq!(plain("host:80", b"/").unwrap(), "/");
        assert_eq!(plain("/x", &[b'\xff'; 60_000]), None);
    }

    #[test]
    fn prefixes_of_direct_pages_end_at_a_slash() {
        for path in ["/v2/keys", "/v2/keys/a", "/v2/auth/users", "/v2/members/"] {
            assert!(bypasses_warp(path.as_bytes()), "{path}");
        }
        for path in ["/v2/keysX", "/v2", "/v2/machines", "/version", "/"] {
            assert!(!bypasses_warp(path.as_bytes()), "{path}");
        }
    }
}
