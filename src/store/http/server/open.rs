//! Opens a client connection: detects TLS, performs the handshake and identifies the client.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio_util::task::AbortOnDropHandle;

use muster_base::util::log_throttle::LogThrottle;
use muster_trust::{self as trust, MaybeTlsStream, TLS_HANDSHAKE_CONTENT_TYPE};

use super::refusals;
use crate::Store;
use crate::http::origin::ClientConnectionInfo;

/// Time that a client on a TLS port has to send its first byte. Plain connections may stay idle indefinitely.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(10);

/// Rate-limits the log lines about failed TLS handshakes, per client address and failure reason.
static HANDSHAKE_LOG_THROTTLE: LogThrottle<(IpAddr, String)> = LogThrottle::new();

/// The schemes that a client listener accepts. The first byte of a connection tells them apart.
#[derive(Clone)]
pub(crate) struct ClientSchemes {
    pub http: bool,
    pub https: Option<trust::TlsServer>,
}

/// Waits for the first byte and performs the TLS handshake if the client begins one. Returns `None` if the connection failed or was
/// refused.
pub(crate) async fn open(
    stream: TcpStream,
    peer: SocketAddr,
    schemes: &ClientSchemes,
    store: &Store,
) -> Option<(MaybeTlsStream, Arc<ClientConnectionInfo>)> {
    let speaks_tls = async {
        let mut first = [0];
        io::Result::Ok((stream.peek(&mut first).await? > 0).then_some(first[0] == TLS_HANDSHAKE_CONTENT_TYPE))
    };
    let speaks_tls = match schemes.http {
        true => speaks_tls.await,
        false => tokio::time::timeout(FIRST_BYTE_TIMEOUT, speaks_tls).await.unwrap_or(Ok(None)),
    };
    match (speaks_tls.ok()??, &schemes.https) {
        (false, _) if schemes.http => Some((
            MaybeTlsStream::Plain(stream),
            Arc::new(ClientConnectionInfo {
                address: peer,
                uses_tls: false,
                certificate: None,
                last_ttl_refresh: Default::default(),
            }),
        )),
        (true, Some(tls)) => match accept_tls(tls.clone(), stream, peer.ip(), store).await {
            Ok(stream) => {
                let certificate = stream.certificate().filter(|_| tls.common_name_is_user()).cloned();
                Some((
                    stream,
                    Arc::new(ClientConnectionInfo {
                        address: peer,
                        uses_tls: true,
                        certificate,
                        last_ttl_refresh: Default::default(),
                    }),
                ))
            }
            Err(error) => {
                report_failed_handshake(
                    store,
                    peer,
                    trust::describe_tls_error(&error).unwrap_or_else(|| error.to_string()),
                );
                None
            }
        },
        (false, _) => {
            report_failed_handshake(
                store,
                peer,
                "the client does not use TLS, but this port requires it".into(),
            );
            trust::send_and_close(stream, refusals::TLS_REQUIRED_RESPONSE).await;
            None
        }
        (true, None) => {
            report_failed_handshake(store, peer, "the client uses TLS, but this port does not".into());
            trust::send_and_close(stream, refusals::TLS_NOT_ENABLED_RESPONSE).await;
            None
        }
    }
}

/// Performs the handshake on a separate runtime, so that it does not delay requests.
async fn accept_tls(
    tls: trust::TlsServer,
    stream: TcpStream,
    from: IpAddr,
    store: &Store,
) -> io::Result<MaybeTlsStream> {
    let handshake = store.runtimes().handshakes.spawn(async move { tls.accept(stream, from).await });
    AbortOnDropHandle::new(handshake).await.map_err(io::Error::other)?
}

fn report_failed_handshake(store: &Store, peer: SocketAddr, why: String) {
    store.metrics().http.handshakes_failed.inc();
    let throttle_key = (peer.ip(), why);
    if let Some(before) = HANDSHAKE_LOG_THROTTLE.should_log(&throttle_key) {
        tracing::warn!(
            %peer, reason = throttle_key.1, repeats = before,
            "TLS handshake with a store client failed; closing the connection"
        );
    }
}
