//! Entry point for requests: cleans the path, passes the request to warp's [`routes`], drains the body and adds CORS.
//!
//! `/v2/keys` is the one exception. It is the hot path, so it skips warp, whose filters copy the path, query and headers.

use std::pin::pin;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use hyper::Request;
use hyper::body::Incoming;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use warp::Reply;
use warp::http::header::AUTHORIZATION;
use warp::http::request::Parts;
use warp::http::{Method, StatusCode, Uri};
use warp::reply::Response;

use muster_config::MAX_HTTP2_STREAMS;

use super::HandlerContext;
use super::body::{SharedBody, StallTimeoutBody, data_stream};
use super::dashboard::{self, ServedDashboard};
use super::go_compat::form::has_form_body;
use super::go_compat::path;
use super::handlers::keys;
use super::head::RequestHead;
use super::origin::ClientConnectionInfo;
use super::response::{message_response, not_found, plain_text_error_response, with_cors};
use super::routes::routes;
use super::scope::{ListenerScope, belongs_to_v2_api};
use crate::Store;
use crate::access::is_cross_site;

const KEYS_PREFIX: &[u8] = b"/v2/keys";

pub(crate) struct Router {
    api: Arc<HandlerContext>,
    /// The routes implemented as warp filters.
    filters: Box<dyn Fn(Request<SharedBody>) -> BoxFuture<'static, Response> + Send + Sync>,
    dashboard: Option<ServedDashboard>,
    ignores_header_credentials: bool,
    scope: ListenerScope,
    /// Limits the JSON gateway's calls if `max_concurrent_streams` is lowered. etcd's gateway sends all calls of a
    /// listener over one connection, so they share that limit.
    gateway_streams: Option<Arc<Semaphore>>,
}

impl Router {
    /// Creates the router. `stop` cancels backup downloads.
    pub(crate) fn new(store: Arc<Store>, stop: CancellationToken, scope: ListenerScope) -> Self {
        let max_streams = store.client_api.max_streams;
        let gateway_streams =
            (max_streams < MAX_HTTP2_STREAMS).then(|| Arc::new(Semaphore::new(max_streams as usize)));
        let api = Arc::new(HandlerContext { store, stop });
        let service = TowerToHyperService::new(warp::service(routes(&api)));
        let filters = move |request| -> BoxFuture<'static, Response> {
            let reply = service.call(request);
            Box::pin(async move {
                match reply.await {
                    Ok(response) => response,
                    Err(never) => never,
                }
            })
        };
        Self {
            api,
            filters: Box::new(filters),
            dashboard: None,
            ignores_header_credentials: false,
            scope,
            gateway_streams,
        }
    }

    pub(super) fn with_dashboard(self, dashboard: Option<ServedDashboard>) -> Self {
        Self { dashboard, ..self }
    }

    /// Makes the router ignore `Authorization` headers, so that every request runs as the user of its connection.
    pub(crate) fn ignore_authorization_header(self) -> Self {
        Self { ignores_header_credentials: true, ..self }
    }

    pub(crate) fn store(&self) -> &Arc<Store> {
        &self.api.store
    }

    pub(crate) fn scope(&self) -> ListenerScope {
        self.scope
    }

    pub(crate) fn serves_gateway(&self) -> bool {
        self.scope.serves_http_api() && self.store().client_api.is_gateway_enabled
    }

    pub(crate) fn gateway_streams(&self) -> Option<Arc<Semaphore>> {
        self.gateway_streams.clone()
    }

    /// Returns the body of the 404 response if the settings close the canonical `path` to this client.
    pub(crate) fn refusal(&self, path: &[u8], origin: &ClientConnectionInfo) -> Option<&'static str> {
        let store = self.store();
        // Muster's own services keep the v2 API, but only if their certificates and roles restrict it.
        let is_cluster_user = || {
            origin.certificate.is_some()
                && store.node().revocations().has_cluster_ca()
                && store.auth().borrow().is_enabled()
        };
        if !store.client_api.is_v2_enabled && belongs_to_v2_api(path) && !is_cluster_user() {
            Some(
                "404 page not found: the v2 API is switched off (enable_v2); use the v3 API (ETCDCTL_API=3)\n",
            )
        } else if !store.client_api.is_gateway_enabled && path.starts_with(b"/v3") {
            Some("404 page not found\n")
        } else {
            self.scope.refusal(path)
        }
    }

    pub(crate) async fn handle(
        &self,
        request: Request<Incoming>,
        origin: &Arc<ClientConnectionInfo>,
    ) -> Response {
        // The dashboard's responses must not carry CORS headers.
        if self.scope.serves_http_api() && dashboard::is_dashboard_path(request.uri().path()) {
            return Box::pin(dashboard::serve(self.dashboard.clone(), &self.api, request, origin)).await;
        }
        let (mut parts, body) = request.into_parts();
        if self.ignores_header_credentials {
            parts.headers.remove(AUTHORIZATION);
        }
        // `CONNECT host:port` has no path.
        let raw = parts.uri.path_and_query().map_or("/", |_| parts.uri.path());
        // `OPTIONS *` is a special case, because Go's HTTP server answers it without calling etcd's handlers.
        let is_asterisk_form = raw == "*";
        let Some(path) = path::percent_decode(raw.as_bytes()) else { return path::invalid_escape_response() };
        let path = if origin.certificate.is_some() && is_cross_site(&parts.headers) {
            let text = b"a request from another site must not use a client certificate";
            Err(Box::new(message_response(StatusCode::FORBIDDEN, text)))
        } else if parts.method == Method::OPTIONS {
            Err(Box::new(warp::reply().into_response()))
        } else {
            path::canonical_path_or_redirect(path, parts.uri.query().unwrap_or_default(), &parts.method)
        };
        if !self.store().client_api.is_v2_enabled && path.as_ref().is_ok_and(|path| belongs_to_v2_api(path)) {
            // A node that has just started may not know the cluster's CA and users yet.
            Box::pin(self.store().wait_for_startup_catch_up()).await;
        }
        let path = path.and_then(|path| match self.refusal(&path, origin) {
            Some(text) => Err(Box::new(plain_text_error_response(StatusCode::NOT_FOUND, text))),
            None => Ok(path),
        });
        let response = match path {
            Ok(path) => {
                let query = parts.uri.query().unwrap_or_default();
                let head = RequestHead {
                    method: &parts.method,
                    path: &path,
                    query,
                    headers: &parts.headers,
                    connection: origin,
                };
                match head.strip_prefix(KEYS_PREFIX) {
                    Some(head) => self.handle_keys(head, body).await,
                    // Boxed, to keep the future of key requests small.
                    None => Box::pin(self.handle_with_warp(parts, &path, body, origin)).await,
                }
            }
            Err(mut response) => {
                SharedBody::new(body).drain(&parts.headers).await.set_header(&mut response);
                *response
            }
        };
        if is_asterisk_form { response } else { with_cors(response) }
    }

    async fn handle_keys(&self, head: RequestHead<'_>, body: Incoming) -> Response {
        let mut body = pin!(data_stream(body));
        let mut body = StallTimeoutBody::new(body.as_mut());
        let headers = head.headers;
        let reads_body = may_read_body(head.method) && has_form_body(head.method, headers).0;
        let reuse = if reads_body { None } else { Some(body.drain(headers).await) };
        let mut response = keys::handle(&self.api, head, &mut body).await;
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
        origin: &Arc<ClientConnectionInfo>,
    ) -> Response {
        parts.extensions.insert(origin.clone());
        let body = SharedBody::new(body);
        let headers = parts.headers.clone();
        let reuse =
            if may_read_body(&parts.method) { None } else { Some(body.clone().drain(&headers).await) };
        let mut response = match canonical_uri(&parts.uri, path) {
            Some(uri) => {
                parts.uri = uri;
                (self.filters)(Request::from_parts(parts, body.clone())).await
            }
            // The path is too long to match any route.
            None => not_found(),
        };
        let reuse = match reuse {
            Some(reuse) => reuse,
            None => body.drain(&headers).await,
        };
        reuse.set_header(&mut response);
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

/// Returns whether a handler may read the body of a request with this method.
///
/// For other methods, the router discards the body before it calls the handler. Otherwise a finished response would hold
/// memory while a slow client is still sending.
fn may_read_body(method: &Method) -> bool {
    !matches!(*method, Method::GET | Method::HEAD | Method::DELETE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canonical_uri_drops_unnecessary_escapes() {
        let plain =
            |uri: &str, path: &[u8]| canonical_uri(&uri.parse().unwrap(), path).map(|uri| uri.to_string());
        assert_eq!(plain("/version?a=%62", b"/version").unwrap(), "/version?a=%62");
        assert_eq!(plain("/%76ersion?a=%62", b"/version").unwrap(), "/version?a=%62");
        assert_eq!(plain("/a%2520", b"/a%20").unwrap(), "/a%2520");
        assert_eq!(plain("host:80", b"/").unwrap(), "/");
        assert_eq!(plain("/x", &[b'\xff'; 60_000]), None);
    }
}
