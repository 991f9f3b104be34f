//! Warp filters for all endpoints except keys, auth and members. They receive canonical paths with minimal escapes.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;

use warp::filters::BoxedFilter;
use warp::http::{HeaderMap, Method};
use warp::path::FullPath;
use warp::reply::Response;
use warp::{Filter, Rejection};

use super::body::BodyStream;
use super::go_compat::path::percent_decode;
use super::handlers::{admin, admission, backup, bulk_writes, discovery, info, members, rights, statistics};
use super::head::RequestHead;
use super::origin::ClientOrigin;
use super::response::{method_not_allowed, not_found};
use super::{HandlerContext, audit, authorization};

/// A filter for one or more routes, which rejects all other requests.
type RouteFilter = BoxedFilter<(Response,)>;

/// Combines all routes, with a 404 fallback.
pub fn routes(
    api: &Arc<HandlerContext>,
) -> impl Filter<Extract = (Response,), Error = Infallible> + Clone + Send + Sync + 'static {
    let alone = machines(api)
        .or(stats(api))
        .unify()
        .or(monitoring(api))
        .unify()
        .or(log_level(api))
        .unify()
        .or(new_registry(api))
        .unify()
        .or(bulk_write_route(api))
        .unify();
    let known = no_trailing_slash().and(alone).or(muster_routes(api)).unify();
    known.or(warp::any().map(not_found)).unify()
}

fn machines(api: &Arc<HandlerContext>) -> RouteFilter {
    let page =
        with_context(api).then(|api: Arc<HandlerContext>| async move { info::machines(&api.store).await });
    let read = warp::get().or(warp::head()).unify().and(page);
    warp::path!("v2" / "machines").and(read.or(reject_method("GET,HEAD")).unify()).boxed()
}

fn stats(api: &Arc<HandlerContext>) -> RouteFilter {
    let node = with_context(api).map(|api: Arc<HandlerContext>| info::stats(&api.store));
    let store = with_context(api).map(|api: Arc<HandlerContext>| statistics::store_stats(&api.store));
    let leader = with_context(api).map(|api: Arc<HandlerContext>| info::leader_stats(&api.store));
    let below = warp::path!("self")
        .and(get(node))
        .or(warp::path!("store").and(get(store)))
        .unify()
        .or(warp::path!("leader").and(get(leader)))
        .unify();
    warp::path("v2").and(warp::path("stats")).and(below).boxed()
}

/// Routes `/version`, `/health`, `/debug/vars` and `/metrics`.
fn monitoring(api: &Arc<HandlerContext>) -> RouteFilter {
    let version = warp::path!("version").and(get(warp::any().map(info::version)));
    let health = with_context(api).then(async |api: Arc<HandlerContext>| info::health(&api.store).await);
    let variables = with_context(api).map(|api: Arc<HandlerContext>| admin::variables(&api.store));
    // Go's Prometheus handler accepts any method.
    let metrics = with_context(api).then(async |api: Arc<HandlerContext>| admin::metrics(&api.store).await);
    version
        .or(warp::path!("health").and(get(health)))
        .unify()
        .or(warp::path!("debug" / "vars").and(get(variables)))
        .unify()
        .or(warp::path!("metrics").and(metrics))
        .unify()
        .boxed()
}

fn log_level(api: &Arc<HandlerContext>) -> RouteFilter {
    let set = async |asked: RoutedRequest, body| {
        let page = async {
            match authorization::require_operator(&asked.api, asked.head()).await {
                Ok(()) => admin::set_level(body).await,
                Err(denied) => denied,
            }
        };
        audit::audited(&asked.api, asked.head(), page).await
    };
    let page = warp::put().and(routed_request(api)).and(warp::body::stream()).then(set);
    warp::path!("config" / "local" / "log").and(page.or(reject_method("PUT")).unify()).boxed()
}

fn new_registry(api: &Arc<HandlerContext>) -> RouteFilter {
    let page = async |asked: RoutedRequest| discovery::new_registry(&asked.api, asked.head()).await;
    warp::path!("new").and(routed_request(api)).then(page).boxed()
}

/// Routes bulk writes separately from the rest of `/muster/v1`, because each write is authorized and audited on its own.
fn bulk_write_route(api: &Arc<HandlerContext>) -> RouteFilter {
    let page = async |asked: RoutedRequest, body| bulk_writes::handle(&asked.api, asked.head(), body).await;
    let page = warp::post().and(routed_request(api)).and(warp::body::stream()).then(page);
    warp::path!("muster" / "v1" / "writes").and(page.or(reject_method("POST")).unify()).boxed()
}

/// Routes the endpoints below `/muster/v1`, which etcd does not have.
fn muster_routes(api: &Arc<HandlerContext>) -> RouteFilter {
    let page = warp::path("muster").and(warp::path("v1")).and(routed_request(api)).and(warp::body::stream());
    let page = page.then(async |asked: RoutedRequest, body| {
        let (api, head) = (&asked.api, asked.head());
        let page = handle_muster(&asked, body);
        match head.strip_prefix(b"/muster/v1").is_some_and(|head| admission::is_public(head.path)) {
            true => audit::audited_public(api, head, page).await,
            false => audit::audited(api, head, page).await,
        }
    });
    page.boxed()
}

async fn handle_muster(asked: &RoutedRequest, body: impl BodyStream) -> Response {
    let (api, head) = (&asked.api, asked.head());
    let Some(head) = head.strip_prefix(b"/muster/v1") else { return not_found() };
    if admission::handles(head.path) {
        return admission::handle(api, head, body).await;
    }
    if head.path == b"/rights" {
        return rights::handle(api, head).await;
    }
    if *head.method != Method::GET
        && let Err(denied) = authorization::require_operator(api, head).await
    {
        return denied;
    }
    if matches!(head.path, b"/leader" | b"/version") || head.path.starts_with(b"/members") {
        members::handle_muster(&api.store, head).await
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
    origin: Arc<ClientOrigin>,
}

impl RoutedRequest {
    fn head(&self) -> RequestHead<'_> {
        let Self { method, path, query, headers, origin, .. } = self;
        RequestHead { method, path, query, headers, origin }
    }
}

fn routed_request(
    api: &Arc<HandlerContext>,
) -> impl Filter<Extract = (RoutedRequest,), Error = Rejection> + Clone + Send + Sync + 'static {
    let query = warp::query::raw().or(warp::any().map(String::new)).unify();
    let parts = with_context(api).and(warp::method()).and(warp::path::full()).and(query);
    let parts = parts.and(warp::header::headers_cloned()).and(warp::ext::get());
    parts.and_then(|api, method, path: FullPath, query, headers, origin| {
        let path = percent_decode(path.as_str().as_bytes()).ok_or_else(warp::reject);
        ready(path.map(|path| RoutedRequest { api, method, path, query, headers, origin }))
    })
}

fn with_context(
    api: &Arc<HandlerContext>,
) -> impl Filter<Extract = (Arc<HandlerContext>,), Error = Infallible> + Clone + Send + Sync + 'static {
    let api = api.clone();
    warp::any().map(move || api.clone())
}

/// Serves GET with `page` and other methods with 405.
fn get<P>(page: P) -> RouteFilter
where
    P: Filter<Extract = (Response,), Error = Infallible> + Clone + Send + Sync + 'static,
{
    warp::get().and(page).or(reject_method("GET")).unify().boxed()
}

fn reject_method(
    allowed: &'static str,
) -> impl Filter<Extract = (Response,), Error = Infallible> + Clone + Send + Sync + 'static {
    warp::any().map(move || method_not_allowed(allowed))
}

/// Rejects a trailing slash, which warp ignores but Go's `ServeMux` does not.
fn no_trailing_slash() -> impl Filter<Extract = (), Error = Rejection> + Clone + Send + Sync + 'static {
    let check =
        |path: FullPath| ready(if path.as_str().ends_with('/') { Err(warp::reject()) } else { Ok(()) });
    warp::path::full().and_then(check).untuple_one()
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use bytes::Bytes;
    use hyper::Request;
    use hyper::body::{Body, Frame};
    use hyper::service::Service;
    use hyper_util::service::TowerToHyperService;
    use warp::http::StatusCode;

    use super::*;

    struct NoBody;

    impl Body for NoBody {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            Poll::Ready(None)
        }
    }

    async fn answer(method: &str, path: &str) -> (StatusCode, Option<String>) {
        let page = warp::any().map(|| Response::new("page".into()));
        let known = no_trailing_slash().and(warp::path!("a" / "b").and(get(page)));
        let pages = known.or(warp::any().map(not_found)).unify();
        let request = Request::builder().method(method).uri(path).body(NoBody).unwrap();
        let response = TowerToHyperService::new(warp::service(pages)).call(request).await.unwrap();
        let allowed = response.headers().get("allow").map(|allowed| allowed.to_str().unwrap().to_string());
        (response.status(), allowed)
    }

    #[tokio::test]
    async fn a_page_is_its_path_exactly_and_says_by_which_methods_it_is_read() {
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
