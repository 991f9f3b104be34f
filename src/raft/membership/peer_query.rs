//! Anonymous requests to the peer port, used by nodes that have not joined Raft yet.

use std::io;
use std::time::Duration;

use crate::raft::cluster_version::ClusterVersion;
use crate::raft::peer::channel::PeerConnection;
use crate::raft::peer::dial::{CONNECT_TIMEOUT, Dialer, PeerAddress};
use crate::raft::peer::handshake::Hello;
use crate::raft::peer::identity::PeerIdentity;
use crate::raft::peer::wire::{ClusterInfo, PeerRequest, PeerResponse};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Debug, thiserror::Error)]
pub enum PeerQueryError {
    #[error("{0}")]
    Unreachable(String),
    /// The peer accepted the connection but did not respond.
    #[error("{0} takes connections, but does not answer")]
    TimedOut(String),
    #[error("{0}")]
    VersionTooOld(String),
}

/// Response timeout for requests that commit a log entry.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(8);

/// Sends an anonymous request to each peer URL in `at` until one responds.
pub async fn query(
    dialer: &Dialer,
    at: &[String],
    request: &PeerRequest,
) -> Result<PeerResponse, PeerQueryError> {
    query_with_timeout(dialer, at, request, RESPONSE_TIMEOUT).await
}

/// Like [`query`], with the longer [`PROPOSAL_TIMEOUT`].
pub async fn request_proposal(
    dialer: &Dialer,
    at: &[String],
    request: &PeerRequest,
) -> Result<PeerResponse, PeerQueryError> {
    query_with_timeout(dialer, at, request, PROPOSAL_TIMEOUT).await
}

async fn query_with_timeout(
    dialer: &Dialer,
    at: &[String],
    request: &PeerRequest,
    limit: Duration,
) -> Result<PeerResponse, PeerQueryError> {
    let mut missed = PeerQueryError::Unreachable("it has no address".into());
    let versions = ClusterVersion::unknown();
    for address in at.iter().filter_map(|url| PeerAddress::from_url(url)) {
        let away = |error: io::Error| PeerQueryError::Unreachable(format!("{address}: {error}"));
        let stream = match tokio::time::timeout(CONNECT_TIMEOUT, dialer.connect(&address)).await {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => {
                missed = away(error);
                continue;
            }
            Err(_) => {
                missed = PeerQueryError::Unreachable(format!("{address}: no connection in time"));
                continue;
            }
        };
        let talk = async {
            let (connection, _) = PeerConnection::open(stream, &Hello::anonymous(), &versions, None).await?;
            connection.send(request)?.1.await
        };
        missed = match tokio::time::timeout(limit, talk).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(error)) if versions.unsupported_version().is_some() => {
                return Err(PeerQueryError::VersionTooOld(error.to_string()));
            }
            Ok(Err(error)) => away(error),
            Err(_) => PeerQueryError::TimedOut(address.to_string()),
        };
    }
    Err(missed)
}

/// Returns the identity of the first node that responds at one of the peer URLs `at`.
pub async fn fetch_peer_identity(dialer: &Dialer, at: &[String]) -> Option<PeerIdentity> {
    for address in at.iter().filter_map(|url| PeerAddress::from_url(url)) {
        let Ok(Ok(stream)) = tokio::time::timeout(CONNECT_TIMEOUT, dialer.connect(&address)).await else {
            continue;
        };
        let opened =
            PeerConnection::open(stream, &Hello::anonymous(), &ClusterVersion::unknown(), None).await;
        if let Ok((_, card)) = opened {
            return Some(card);
        }
    }
    None
}

/// Asks the member at the peer URLs `at` for the member list and for the id registered at the URLs `mine`.
///
/// # Errors
/// No member responds. The kind is `Unsupported` if the cluster requires a newer version.
pub async fn fetch_cluster_info(dialer: &Dialer, at: &[String], mine: &[String]) -> io::Result<ClusterInfo> {
    let answer = query(dialer, at, &PeerRequest::Introduce { peer_urls: mine.to_vec() }).await;
    match answer {
        Ok(PeerResponse::Introduced(introduction)) => Ok(introduction),
        Err(PeerQueryError::VersionTooOld(why)) => Err(io::Error::new(io::ErrorKind::Unsupported, why)),
        Err(missed) => Err(io::Error::other(missed)),
        Ok(other) => Err(io::Error::other(format!("unexpected answer {other:?}"))),
    }
}
