//! The store's HTTP API: etcd's v2 and v3 APIs and Muster's endpoints below `/muster/v1`.
//!
//! - `server` drives connections with hyper, and streams watches and large responses.
//! - `routes` is the routing table, as warp filters. `router` feeds it; only `/v2/keys`, the hot path, skips warp.
//! - `scope` says which requests each listener serves.
//! - `handlers` implement the endpoints, using `authorization`, `audit`, `body` and `response`.
//! - `v3` carries gRPC and the JSON gateway to the v3 services.
//! - `dashboard` hands `/ui/` to the dashboard, and `private_port` lets it call this API as a user.
//! - `go_compat` parses requests exactly as etcd's Go libraries do.

mod audit;
mod authorization;
mod body;
mod dashboard;
mod deferred_body;
#[cfg(any(test, feature = "test-hooks"))]
pub mod fuzz;
pub(super) mod go_compat;
mod handlers;
mod head;
pub(super) mod origin;
mod private_port;
mod response;
mod router;
mod routes;
pub(super) mod scope;
mod server;
mod v3;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use muster_base::util::log_throttle::LogThrottle;
use muster_daemon::dashboard::DashboardHandler;
use muster_trust as trust;

use super::Store;
use super::limits::{ClientConnectionPermit, ResourcePermit};
use router::Router;
use scope::ListenerScope;
use server::connection::serve_connection;
pub(crate) use server::open::ClientSchemes;
use server::open::open;
use server::refusals;

// The simulated store parses requests and words errors as the real one does.
pub use {
    go_compat::form::RequestForm, handlers::keys::build_command, handlers::params::KeyRequestParams,
    response::KeysApiError,
};

struct HandlerContext {
    store: Arc<Store>,
    /// Cancels backup downloads at shutdown.
    stop: CancellationToken,
}

/// Time that sent data may stay unacknowledged or unread before the kernel closes the connection (tcp(7)).
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(30);

/// Idle time before the first keepalive probe, and between probes.
const TCP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// TLS handshake timeout for a client that will only receive a "too many connections" response.
const REFUSED_CLIENT_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// Time after which a connection to a metrics URL ends, so that idle ones do not use up the few that are allowed.
const METRICS_CONNECTION_LIFETIME: Duration = Duration::from_secs(30);

/// Logs each accept error once a minute, keyed by errno.
static ACCEPT_ERROR_LOG_THROTTLE: LogThrottle<Option<i32>> = LogThrottle::new();

/// Accepts clients on `listener` until `stop` is cancelled. Each open connection then finishes its current request. The
/// connections' tasks are tracked in `connections`.
pub(crate) async fn serve(
    store: Arc<Store>,
    listener: TcpListener,
    schemes: ClientSchemes,
    scope: ListenerScope,
    stop: CancellationToken,
    connections: TaskTracker,
    dashboard: Option<Arc<dyn DashboardHandler>>,
) {
    let _guard = store.node().state().panic_signal().guard("the client listener");
    let dashboard =
        dashboard.map(|handler| dashboard::ServedDashboard { handler, open_port: private_port::open });
    let router = Arc::new(Router::new(store.clone(), stop.clone(), scope).with_dashboard(dashboard));
    let is_metrics = scope == ListenerScope::Metrics;
    loop {
        let accepted = tokio::select! {
            () = stop.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, peer)) => {
                if let Err(error) = set_socket_options(&stream) {
                    tracing::debug!(%error, "cannot set socket options; closing the client connection");
                    continue;
                }
                // Until a permit is free, new clients wait in the listen backlog instead of being disconnected.
                let permit = match is_metrics {
                    true => stop.run_until_cancelled(store.limits().acquire_metrics_connection()).await,
                    false => stop.run_until_cancelled(store.limits().acquire_connection()).await,
                };
                match permit {
                    Some(ClientConnectionPermit::Client(permit)) => {
                        let stop = if is_metrics { stop.child_token() } else { stop.clone() };
                        let serving = serve_connection(
                            stream,
                            peer,
                            permit,
                            schemes.clone(),
                            router.clone(),
                            stop.clone(),
                        );
                        match is_metrics {
                            true => connections.spawn(limit_lifetime(serving, stop)),
                            false => connections.spawn(serving),
                        };
                    }
                    Some(ClientConnectionPermit::Refusal(permit)) => {
                        store.metrics().http.connections_refused.inc();
                        connections.spawn(refuse_connection(
                            stream,
                            peer,
                            permit,
                            schemes.clone(),
                            store.clone(),
                        ));
                    }
                    None => return,
                }
            }
            Err(error) => {
                // Most likely out of file descriptors. Back off; existing connections are unaffected.
                if let Some(before) = ACCEPT_ERROR_LOG_THROTTLE.should_log(&error.raw_os_error()) {
                    tracing::warn!(%error, repeats = before, "cannot accept a client connection");
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// Runs a connection for [`METRICS_CONNECTION_LIFETIME`], then gives its current request equally long to finish.
async fn limit_lifetime(serving: impl Future<Output = ()>, stop: CancellationToken) {
    let mut serving = std::pin::pin!(serving);
    if tokio::time::timeout(METRICS_CONNECTION_LIFETIME, &mut serving).await.is_err() {
        stop.cancel();
        let _ = tokio::time::timeout(METRICS_CONNECTION_LIFETIME, serving).await;
    }
}

/// Sends the "too many connections" response, over TLS if configured. The permit limits how many connections are being
/// refused at a time.
async fn refuse_connection(
    stream: TcpStream,
    peer: SocketAddr,
    _permit: ResourcePermit,
    schemes: ClientSchemes,
    store: Arc<Store>,
) {
    if schemes.https.is_none() {
        return trust::send_and_close(stream, refusals::TOO_MANY_CONNECTIONS_RESPONSE).await;
    }
    let opened = tokio::time::timeout(REFUSED_CLIENT_HANDSHAKE_TIMEOUT, open(stream, peer, &schemes, &store));
    if let Ok(Some((stream, _))) = opened.await {
        trust::send_and_close(stream, refusals::TOO_MANY_CONNECTIONS_RESPONSE).await;
    }
}

/// Disables Nagle's algorithm and makes the kernel close connections to dead or stalled clients.
fn set_socket_options(stream: &TcpStream) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    let seconds = |time: Duration| u32::try_from(time.as_secs()).unwrap_or(u32::MAX);
    let millis = u32::try_from(TCP_USER_TIMEOUT.as_millis()).unwrap_or(u32::MAX);
    setsockopt(stream, sockopt::KeepAlive, &true)?;
    setsockopt(stream, sockopt::TcpKeepIdle, &seconds(TCP_KEEPALIVE_INTERVAL))?;
    setsockopt(stream, sockopt::TcpKeepInterval, &seconds(TCP_KEEPALIVE_INTERVAL))?;
    setsockopt(stream, sockopt::TcpUserTimeout, &millis)?;
    Ok(())
}
