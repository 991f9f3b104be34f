//! The routing table: warp filters for all endpoints except `/v2/keys`. The router normalizes each request path before
//! the filters see it.

use std::future::ready;
use std::sync::Arc;

use warp::filters::BoxedFilter;
use warp::http::{HeaderMap, Method};
use warp::path::{FullPath, Tail};
use warp::reply::Response;
use warp::{Filter, Rejection};

use super::body::BodyStream;
use super::go_compat::path::percent_decode;
use super::handlers::{
    admin, admission, auth, backup, bulk_writes, discovery, info, journal, members, ping, probes, raise,
    rights, secrets, statistics,
};
use super::head::RequestHead;
use super::origin::ClientConnectionInfo;
use super::response::{method_not_allowed, not_found};
use super::{HandlerContext, audit, authorization, v3};

/// A filter for one or more routes, which rejects all other requests.
type RouteFilter = BoxedFilter<(Response,)>;

/// Combines all routes, with a 404 fallback.
pub(crate) fn routes(
    api: &Arc<HandlerContext>,
) -> impl Filter<Extract = (Response,), Error = !> + Clone + Send + Sync + 'static {
    let exact_routes = machines_route(api)
        .or(stats_routes(api))
        .unify()
        .or(monitoring_routes(api))
        .unify()
        .or(log_level_route(api))
        .unify()
        .or(discovery_url_route(api))
        .unify()
        .or(bulk_write_route(api))
        .unify();
    let subtrees = ping_route(api)
        .or(muster_routes(api))
        .unify()
        .or(auth_routes(api))
        .unify()
        .or(member_routes(api))
        .unify()
        .or(probe_routes(api))
        .unify()
        .or(v3_gateway_routes())
        .unify();
    let all_routes = reject_trailing_slash().and(exact_routes).or(subtrees).unify();
    all_routes.or(warp::any().map(not_found)).unify()
}

fn auth_routes(api: &Arc<HandlerContext>) -> RouteFilter {
    let handler = async |request: RoutedRequest, body| {
        let (api, head) = (&request.api, request.head());
        let Some(rest) = head.strip_prefix(b"/v2/auth") else { return not_found() };
        audit::run_audited(api, head, auth::handle(api, rest, body)).await
    };
    warp::path!("v2" / "auth" / ..).and(extract_request(api)).and(warp::body::stream()).then(handler).boxed()
}

fn member_routes(api: &Arc<HandlerContext>) -> RouteFilter {
    let handler = async |request: RoutedRequest, body| {
        audit::run_audited(&request.api, request.head(), handle_members(&request, body)).await
    };
    warp::path!("v2" / "members" / ..)
        .and(extract_request(api))
        .and(warp::body::stream())
        .then(handler)
        .boxed()
}

/// Handles `/v2/members` requests. Membership changes require the root role. As in etcd, the role is checked before the
/// request is validated.
async fn handle_members(request: &RoutedRequest, body: impl BodyStream) -> Response {
    let Some(head) = request.head().strip_prefix(b"/v2/members") else { return not_found() };
    let is_write = matches!(*head.method, Method::POST | Method::PUT | Method::DELETE);
    if is_write && let Err(denied) = authorization::require_root(&request.api, head).await {
        return denied;
    }
    members::handle(&request.api.store, head, body).await
}

/// Returns error responses for invalid requests to the v3 JSON gateway. Valid requests are handled before routing.
fn v3_gateway_routes() -> RouteFilter {
    let handler =
        |path: FullPath| ready(v3::gateway::invalid_request_response(path.as_str()).ok_or_else(warp::reject));
    warp::path::full().and_then(handler).boxed()
}

fn machines_route(api: &Arc<HandlerContext>) -> RouteFilter {
    let handler = with_context(api)
        .then(|api: Arc<HandlerContext>| async move { info::serve_client_urls(&api.store).await });
    let read = warp::get().or(warp::head()).unify().and(handler);
    warp::path!("v2" / "machines").and(read.or(method_not_allowed_filter("GET,HEAD")).unify()).boxed()
}

fn stats_routes(api: &Arc<HandlerContext>) -> RouteFilter {
    let node = with_context(api).map(|api: Arc<HandlerContext>| info::serve_node_stats(&api.store));
    let store = with_context(api).map(|api: Arc<HandlerContext>| statistics::serve_store_stats(&api.store));
    let leader = with_context(api).map(|api: Arc<HandlerContext>| info::serve_leader_stats(&api.store));
    let subroutes = warp::path!("self")
        .and(allow_only_get(node))
        .or(warp::path!("store").and(allow_only_get(store)))
        .unify()
        .or(warp::path!("leader").and(allow_only_get(leader)))
        .unify();
    warp::path("v2").and(warp::path("stats")).and(subroutes).boxed()
}

/// Routes `/version`, `/health`, `/debug/vars` and `/metrics`.
fn monitoring_routes(api: &Arc<HandlerContext>) -> RouteFilter {
    let version = with_context(api).map(|api: Arc<HandlerContext>| info::serve_version(&api.store));
    let version = warp::path!("version").and(allow_only_get(version));
    let health =
        with_context(api).then(async |api: Arc<HandlerContext>| info::serve_health(&api.store).await);
    let variables = with_context(api).map(|api: Arc<HandlerContext>| admin::serve_debug_vars(&api.store));
    // Go's Prometheus handler accepts any method.
    let metrics =
        with_context(api).then(async |api: Arc<HandlerContext>| admin::serve_metrics(&api.store).await);
    version
        .or(warp::path!("health").and(allow_only_get(health)))
        .unify()
        .or(warp::path!("debug" / "vars").and(allow_only_get(variables)))
        .unify()
        .or(warp::path!("metrics").and(metrics))
        .unify()
        .boxed()
}

fn probe_routes(api: &Arc<HandlerContext>) -> RouteFilter {
    let handler = async |request: RoutedRequest| probes::handle(&request.api.store, request.head()).await;
    warp::path("livez").or(warp::path("readyz")).unify().and(extract_request(api)).then(handler).boxed()
}

fn log_level_route(api: &Arc<HandlerContext>) -> RouteFilter {
    let set = async |request: RoutedRequest, body| {
        let handler = async {
            match authorization::require_root_skipping_stats(&request.api, request.head()).await {
                Ok(()) => admin::set_log_level(body).await,
                Err(denied) => denied,
            }
        };
        audit::run_audited(&request.api, request.head(), handler).await
    };
    let handler = warp::put().and(extract_request(api)).and(warp::body::stream()).then(set);
    warp::path!("config" / "local" / "log").and(handler.or(method_not_allowed_filter("PUT")).unify()).boxed()
}

fn discovery_url_route(api: &Arc<HandlerContext>) -> RouteFilter {
    let handler =
        async |request: RoutedRequest| discovery::create_discovery_url(&request.api, request.head()).await;
    warp::path!("new").and(extract_request(api)).then(handler).boxed()
}

/// Routes bulk writes separately from the rest of `/muster/v1`, because each write is authorized and audited on its own.
fn bulk_write_route(api: &Arc<HandlerContext>) -> RouteFilter {
    let handler =
        async |request: RoutedRequest, body| bulk_writes::handle(&request.api, request.head(), body).await;
    let handler = warp::post().and(extract_request(api)).and(warp::body::stream()).then(handler);
    warp::path!("muster" / "v1" / "writes").and(handler.or(method_not_allowed_filter("POST")).unify()).boxed()
}

/// Routes the ping URLs past the audit log, because their path is a secret. Link previews send GET, so it is refused.
fn ping_route(api: &Arc<HandlerContext>) -> RouteFilter {
    let handler = async |api: Arc<HandlerContext>, path: Tail, body| {
        ping::handle(&api.store, path.as_str(), body).await
    };
    let handler =
        warp::post().and(with_context(api)).and(warp::path::tail()).and(warp::body::stream()).then(handler);
    warp::path!("muster" / "v1" / "ping" / ..)
        .and(handler.or(method_not_allowed_filter("POST")).unify())
        .boxed()
}

/// Routes the endpoints below `/muster/v1`, which etcd does not have.
fn muster_routes(api: &Arc<HandlerContext>) -> RouteFilter {
    let handler =
        warp::path("muster").and(warp::path("v1")).and(extract_request(api)).and(warp::body::stream());
    let handler = handler.then(async |request: RoutedRequest, body| {
        let (api, head) = (&request.api, request.head());
        let handler = handle_muster_api(&request, body);
        match head.strip_prefix(b"/muster/v1").is_some_and(|head| admission::is_public_endpoint(head.path)) {
            true => audit::run_audited_public_endpoint(api, head, handler).await,
            false => audit::run_audited(api, head, handler).await,
        }
    });
    handler.boxed()
}

async fn handle_muster_api(request: &RoutedRequest, body: impl BodyStream) -> Response {
    let (api, head) = (&request.api, request.head());
    if secrets::is_secret_endpoint(head) {
        return Box::pin(secrets::handle(api, head, body)).await;
    }
    let Some(head) = head.strip_prefix(b"/muster/v1") else { return not_found() };
    if admission::is_certificate_endpoint(head.path) {
        return admission::handle(api, head, body).await;
    }
    if head.path == b"/journal" {
        return Box::pin(journal::handle(api, head)).await;
    }
    if head.path == b"/rights" {
        return rights::handle(api, head).await;
    }
    if *head.method != Method::GET
        && let Err(denied) = authorization::require_root_skipping_stats(api, head).await
    {
        return denied;
    }
    if matches!(head.path, b"/leader" | b"/version") || head.path.starts_with(b"/members") {
        members::handle_muster_api(&api.store, head).await
    } else if head.path == b"/raise" {
        Box::pin(raise::handle(&api.store, head)).await
    } else {
        backup::handle(api, head, body).await
    }
}

/// Owned request data, for handlers that need more than the path and method.
struct RoutedRequest {
    api: Arc<HandlerContext>,
    method: Method,
    path: Vec<u8>,
    query: String,
    headers: HeaderMap,
    connection: Arc<ClientConnectionInfo>,
}

impl RoutedRequest {
    fn head(&self) -> RequestHead<'_> {
        let Self { method, path, query, headers, connection: origin, .. } = self;
        RequestHead { method, path, query, headers, connection: origin }
    }
}

fn extract_request(
    api: &Arc<HandlerContext>,
) -> impl Filter<Extract = (RoutedRequest,), Error = Rejection> + Clone + Send + Sync + 'static {
    let query = warp::query::raw().or(warp::any().map(String::new)).unify();
    let parts = with_context(api).and(warp::method()).and(warp::path::full()).and(query);
    let parts = parts.and(warp::header::headers_cloned()).and(warp::ext::get());
    parts.and_then(|api, method, path: FullPath, query, headers, origin| {
        let path = percent_decode(path.as_str().as_bytes()).ok_or_else(warp::reject);
        ready(path.map(|path| RoutedRequest { api, method, path, query, headers, connection: origin }))
    })
}

fn with_context(
    api: &Arc<HandlerContext>,
) -> impl Filter<Extract = (Arc<HandlerContext>,), Error = !> + Clone + Send + Sync + 'static {
    let api = api.clone();
    warp::any().map(move || api.clone())
}

/// Serves GET with `handler` and other methods with 405.
fn allow_only_get<P>(handler: P) -> RouteFilter
where
    P: Filter<Extract = (Response,), Error = !> + Clone + Send + Sync + 'static,
{
    warp::get().and(handler).or(method_not_allowed_filter("GET")).unify().boxed()
}

fn method_not_allowed_filter(
    allowed: &'static str,
) -> impl Filter<Extract = (Response,), Error = !> + Clone + Send + Sync + 'static {
    warp::any().map(move || method_not_allowed(allowed))
}

/// Rejects a trailing slash, which warp ignores but Go's `ServeMux` does not.
fn reject_trailing_slash() -> impl Filter<Extract = (), Error = Rejection> + Clone + Send + Sync + 'static {
    let check =
        |path: FullPath| ready(if path.as_str().ends_with('/') { Err(warp::reject()) } else { Ok(()) });
    warp::path::full().and_then(check).untuple_one()
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use hyper::Request;
    use hyper::body::{Body, Frame};
    use hyper::service::Service;
    use hyper_util::service::TowerToHyperService;
    use tokio_util::bytes::Bytes;
    use warp::http::StatusCode;

    use super::*;

    struct NoBody;

    impl Body for NoBody {
        type Data = Bytes;
        type Error = !;

        fn poll_frame(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, !>>> {
            Poll::Ready(None)
        }
    }

    async fn answer(method: &str, path: &str) -> (StatusCode, Option<String>) {
        let handler = warp::any().map(|| Response::new("page".into()));
        let all_routes = reject_trailing_slash().and(warp::path!("a" / "b").and(allow_only_get(handler)));
        let pages = all_routes.or(warp::any().map(not_found)).unify();
        let request = Request::builder().method(method).uri(path).body(NoBody).unwrap();
        let response = TowerToHyperService::new(warp::service(pages)).call(request).await.unwrap();
        let allowed = response.headers().get("allow").map(|allowed| allowed.to_str().unwrap().to_string());
        (response.status(), allowed)
    }

    #[tokio::test]
    async fn route_matches_the_exact_path_and_lists_allowed_methods() {
        assert_eq!(answer("GET", "/a/b").await, (StatusCode::OK, None));
        assert_eq!(answer("GET", "/a/b?x=/").await, (StatusCode::OK, None));
        assert_eq!(answer("GET", "http://host/a/b").await, (StatusCode::OK, None));
        for method in ["POST", "PUT", "DELETE", "HEAD", "PATCH", "BREW"] {
            let refused = (StatusCode::METHOD_NOT_ALLOWED, Some("GET".to_string()));
            assert_eq!(answer(method, "/a/b").await, refused, "{method}");
        }
        for path in ["/", "/a", "/a/b/", "/a/b/c", "/a/bc", "/x/a/b", "/A/b"] {
            assert_eq!(answer("GET", path).await, (StatusCode::NOT_FOUND, None), "{path}");
        }
    }
}
