//! Anonymous requests to the peer port, used by nodes that have not joined Raft yet.

use std::io;
use std::time::Duration;

use super::bootstrap_error::RaftBootstrapError;
use crate::cluster_version::ClusterVersion;
use crate::peer::channel::PeerConnection;
use crate::peer::dial::{CONNECT_TIMEOUT, Dialer, PeerAddress};
use crate::peer::handshake::{EtcdPeerError, HandshakeRequest};
use crate::peer::identity::PeerIdentity;
use crate::peer::wire::{ClusterInfo, PeerRequest, PeerResponse};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerQueryError {
    #[error("{0}")]
    Unreachable(String),
    /// The peer accepted the connection but did not respond.
    #[error("{0} accepts connections but does not respond")]
    TimedOut(String),
    #[error("{0}")]
    VersionTooOld(String),
    #[error("{0}: {EtcdPeerError}")]
    Etcd(PeerAddress),
}

/// Response timeout for requests that commit a log entry.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(8);

/// Sends `request` to each URL in `peer_urls` until one responds. The sender does not identify itself as a member.
pub(crate) async fn query(
    dialer: &Dialer,
    peer_urls: &[String],
    request: &PeerRequest,
) -> Result<PeerResponse, PeerQueryError> {
    query_with_timeout(dialer, peer_urls, request, RESPONSE_TIMEOUT).await
}

/// Sends a request that commits a log entry. Tries each of `peer_urls` in turn, with [`PROPOSAL_TIMEOUT`] as the
/// timeout.
pub(crate) async fn send_write_request(
    dialer: &Dialer,
    peer_urls: &[String],
    request: &PeerRequest,
) -> Result<PeerResponse, PeerQueryError> {
    query_with_timeout(dialer, peer_urls, request, PROPOSAL_TIMEOUT).await
}

async fn query_with_timeout(
    dialer: &Dialer,
    peer_urls: &[String],
    request: &PeerRequest,
    timeout: Duration,
) -> Result<PeerResponse, PeerQueryError> {
    let mut last_error = PeerQueryError::Unreachable("the member has no address".into());
    let versions = ClusterVersion::before_join();
    for address in peer_urls.iter().filter_map(|url| PeerAddress::from_url(url)) {
        let to_error = |error: io::Error| PeerQueryError::Unreachable(format!("{address}: {error}"));
        let stream = match tokio::time::timeout(CONNECT_TIMEOUT, dialer.connect(&address)).await {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => {
                last_error = to_error(error);
                continue;
            }
            Err(_) => {
                last_error = PeerQueryError::Unreachable(format!("{address}: connection timed out"));
                continue;
            }
        };
        let exchange = async {
            let (connection, _) =
                PeerConnection::open(stream, &HandshakeRequest::anonymous(), &versions, None).await?;
            connection.send(request)?.1.await
        };
        last_error = match tokio::time::timeout(timeout, exchange).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(error)) if versions.required_upgrade_version().is_some() => {
                return Err(PeerQueryError::VersionTooOld(error.to_string()));
            }
            Ok(Err(error)) if error.get_ref().is_some_and(|cause| cause.is::<EtcdPeerError>()) => {
                PeerQueryError::Etcd(address)
            }
            Ok(Err(error)) => to_error(error),
            Err(_) => PeerQueryError::TimedOut(address.to_string()),
        };
    }
    Err(last_error)
}

/// Returns the identity of the first node that responds at one of the peer URLs `peer_urls`.
pub(crate) async fn fetch_peer_identity(dialer: &Dialer, peer_urls: &[String]) -> Option<PeerIdentity> {
    for address in peer_urls.iter().filter_map(|url| PeerAddress::from_url(url)) {
        let Ok(Ok(stream)) = tokio::time::timeout(CONNECT_TIMEOUT, dialer.connect(&address)).await else {
            continue;
        };
        let opened = PeerConnection::open(
            stream,
            &HandshakeRequest::anonymous(),
            &ClusterVersion::before_join(),
            None,
        )
        .await;
        if let Ok((_, identity)) = opened {
            return Some(identity);
        }
    }
    None
}

/// Fetches the member list and this node's member id from the peer at `peer_urls`. `own_urls` are this node's peer URLs,
/// by which the peer finds it in the list.
///
/// # Errors
/// No member responds. The error kind is `Unsupported` if the cluster requires a newer Muster version, and
/// `InvalidInput` if the peer is etcd.
pub async fn fetch_cluster_info(
    dialer: &Dialer,
    peer_urls: &[String],
    own_urls: &[String],
) -> io::Result<ClusterInfo> {
    let answer = query(dialer, peer_urls, &PeerRequest::Introduce { peer_urls: own_urls.to_vec() }).await;
    match answer {
        Ok(PeerResponse::Introduced(info)) => Ok(info),
        Err(PeerQueryError::VersionTooOld(reason)) => Err(io::Error::new(io::ErrorKind::Unsupported, reason)),
        Err(error @ PeerQueryError::Etcd(_)) => {
            Err(io::Error::new(io::ErrorKind::InvalidInput, RaftBootstrapError::EtcdPeer(error.to_string())))
        }
        Err(last_error) => Err(io::Error::other(last_error)),
        Ok(other) => Err(io::Error::other(format!("unexpected response {other:?}"))),
    }
}
