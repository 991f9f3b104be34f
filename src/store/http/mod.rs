//! The store's HTTP API: etcd's v2, over hyper and warp.

mod answer;
mod audit;
mod body;
#[cfg(any(test, fuzzing))]
pub mod fuzz_test;
mod go;
mod guard;
mod handed_over;
mod head;
mod metrics;
mod origin;
mod pages;
mod router;
mod routes;
mod server;
mod v3;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use metrics::HttpMetrics;
pub use pages::info::{ETCD_CAPABILITIES, ETCD_SERVER as ETCD_VERSION};

use super::Store;
use super::limits::{Place, Room};
use crate::repeats::Repeats;
use crate::trust;
use router::Router;
use server::connection::converse;
use server::farewell;
use server::open::open;

/// What every page works with.
struct Api {
    store: Arc<Store>,
    /// Ends what would otherwise last long: copies of everything.
    stop: CancellationToken,
}

/// How long data may stay unacknowledged by a client's machine, or not be taken by the client (tcp(7),
/// TCP_USER_TIMEOUT).
const UNACKNOWLEDGED_LIMIT: Duration = Duration::from_secs(30);

/// After so long a silence the system asks whether the client's machine is still there.
const KEEP_ALIVE: Duration = Duration::from_secs(30);

/// How long the handshake may take of whoever is only told that there is no room.
const FAREWELL_HANDSHAKE_LIMIT: Duration = Duration::from_secs(2);

/// Why no connections can be accepted, by the system's number; said once a minute.
static UNACCEPTED: Repeats<Option<i32>> = Repeats::new();

/// Serves `listener` until `stop`, with TLS if there is one for it; connections are tracked in `connections`, and finish the
/// request at hand.
pub async fn serve(
    store: Arc<Store>,
    listener: TcpListener,
    tls: Option<trust::Server>,
    stop: CancellationToken,
    connections: TaskTracker,
) {
    let _guard = store.node().state().alarm().guard("the client listener");
    let pages = Arc::new(Router::new(store.clone(), stop.clone()));
    loop {
        let accepted = tokio::select! {
            () = stop.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, peer)) => {
                if let Err(error) = tune(&stream) {
                    tracing::debug!(%error, "client connection lost early");
                    continue;
                }
                // Whoever comes next waits meanwhile where it need not be closed: in the system's queue.
                match stop.run_until_cancelled(store.limits().place()).await {
                    Some(Place::Client(room)) => {
                        connections.spawn(converse(
                            stream,
                            peer,
                            room,
                            tls.clone(),
                            pages.clone(),
                            stop.clone(),
                        ));
                    }
                    Some(Place::Refusal(room)) => {
                        store.metrics().http.refused.inc();
                        connections.spawn(turn_away(stream, peer, room, tls.clone(), store.clone()));
                    }
                    None => return,
                }
            }
            Err(error) => {
                // Out of file descriptors, most likely: existing connections go on, new ones wait a little.
                if let Some(before) = UNACCEPTED.say(&error.raw_os_error()) {
                    tracing::warn!(%error, before, "cannot accept a client connection");
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// Says that there are too many, in the words that the client understands. `_room` is for that.
async fn turn_away(
    stream: TcpStream,
    peer: SocketAddr,
    _room: Room,
    tls: Option<trust::Server>,
    store: Arc<Store>,
) {
    if tls.is_none() {
        return trust::part(stream, farewell::TOO_MANY).await;
    }
    let opened = tokio::time::timeout(FAREWELL_HANDSHAKE_LIMIT, open(stream, peer, tls.as_ref(), &store));
    if let Ok(Some((stream, _))) = opened.await {
        trust::part(stream, farewell::TOO_MANY).await;
    }
}

/// Settles how the system treats a client's connection: small answers go at once, one whose other end is gone is
/// noticed, and one that takes nothing of an answer is ended.
fn tune(stream: &TcpStream) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    let seconds = |time: Duration| u32::try_from(time.as_secs()).unwrap_or(u32::MAX);
    let millis = u32::try_from(UNACKNOWLEDGED_LIMIT.as_millis()).unwrap_or(u32::MAX);
    setsockopt(stream, sockopt::KeepAlive, &true)?;
    setsockopt(stream, sockopt::TcpKeepIdle, &seconds(KEEP_ALIVE))?;
    setsockopt(stream, sockopt::TcpKeepInterval, &seconds(KEEP_ALIVE))?;
    setsockopt(stream, sockopt::TcpUserTimeout, &millis)?;
    Ok(())
}
