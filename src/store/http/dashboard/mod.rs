//! Passes requests below `/ui/` to the dashboard, through the [`DashboardHandler`] trait.

mod delegation;

use std::sync::Arc;

use futures_util::{StreamExt, stream};
use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode};
use tokio_util::task::AbortOnDropHandle;
use warp::Reply;

use muster_base::clock::wall_time;
use muster_daemon::dashboard::DashboardHandler;
use muster_daemon::http::HttpBody;

use super::origin::ClientConnectionInfo;
use super::{HandlerContext, body, response};
use crate::limits::ClientClass;

/// Limit on the body of a request to the dashboard.
const MAX_BODY_BYTES: usize = 2 << 20;

/// A dashboard, and the function that opens its private ports.
#[derive(Clone)]
pub(super) struct ServedDashboard {
    pub handler: Arc<dyn DashboardHandler>,
    pub open_port: delegation::PortOpener,
}

pub(super) fn is_dashboard_path(path: &str) -> bool {
    path == "/ui" || path.starts_with("/ui/")
}

/// Runs the dashboard on the store's low-priority threads, so that the dashboard does not delay reads and writes.
pub(super) async fn serve(
    dashboard: Option<ServedDashboard>,
    api: &HandlerContext,
    request: Request<Incoming>,
    connection: &Arc<ClientConnectionInfo>,
) -> warp::reply::Response {
    let Some(ServedDashboard { handler, open_port }) = dashboard else {
        let text = "the dashboard is switched off on this node (store.dashboard = false)\n";
        return response::plain_text_error_response(StatusCode::NOT_FOUND, text);
    };
    let (parts, incoming) = request.into_parts();
    let reading = body::read_before_authorization(
        body::data_stream(incoming),
        MAX_BODY_BYTES,
        &parts.headers,
        api.store.limits(),
        Box::pin(async { ClientClass::Anonymous }),
    );
    // `buffered` holds its share of the memory budget until the response is ready.
    let mut buffered = match reading.await {
        Ok(buffered) => buffered,
        Err(error) => {
            let (status, message) = error.status_and_message();
            let message = message.unwrap_or("the request body is incomplete or larger than 2 MiB");
            return response::json(status, serde_json::json!({ "error": message }).to_string().into());
        }
    };
    // Reject an expired client certificate even if the request has a password or session, as the API does.
    if connection.certificate.as_ref().is_some_and(|it| it.is_expired(wall_time().as_second())) {
        let error = "the browser's client certificate has expired; replace or remove it";
        return response::json(
            StatusCode::FORBIDDEN,
            serde_json::json!({ "error": error }).to_string().into(),
        );
    }
    let request = Request::from_parts(parts, std::mem::take(&mut buffered.bytes).into());
    let caller = Arc::new(delegation::Browser::new(api.store.clone(), connection.clone(), open_port));
    let handling = api.store.runtimes().responses.spawn(handler.handle(request, caller));
    let Ok(response) = AbortOnDropHandle::new(handling).await else {
        return response::plain_text_error_response(
            StatusCode::INTERNAL_SERVER_ERROR,
            "the dashboard failed\n",
        );
    };
    let (parts, body) = response.into_parts();
    let body = match body {
        HttpBody::Full(bytes) => bytes.unwrap_or_default().into(),
        HttpBody::Stream(mut chunks) => {
            let chunks = stream::poll_fn(move |context| chunks.poll_recv(context));
            let chunks = chunks.take_until(api.stop.clone().cancelled_owned()).map(Ok::<_, !>);
            warp::reply::stream(chunks).into_response().into_body()
        }
    };
    Response::from_parts(parts, body)
}
