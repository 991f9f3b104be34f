//! The peer handshake: a preface line that names the protocol, a [`HandshakeRequest`] and a [`HandshakeResponse`].

use std::fmt;
use std::io;

use serde::{Deserialize, Serialize};

use muster_format::{MIN_DATA_VERSION, MIN_PEER_VERSION, Version, max_supported_version};
use muster_trust::TLS_HANDSHAKE_CONTENT_TYPE;

use super::identity::{PeerIdentity, PeerRejection};
use crate::cluster_version::ClusterVersion;

/// Bytes that start every peer connection, followed by the protocol version. No HTTP request starts with them.
const PREFACE_PREFIX: &[u8; 12] = b"MUSTER-PEER/";

/// Version of the framing and the handshake, as an ASCII digit.
const PROTOCOL_VERSION: u8 = b'2';

/// The first bytes of every peer connection.
pub(crate) const PREFACE: &[u8; 14] = b"MUSTER-PEER/2\n";

/// Checks the first bytes that a peer sends on a connection. The error says whether the peer uses another protocol
/// version, TLS or an unrelated protocol.
pub(crate) fn check_preface(preface: &[u8; PREFACE.len()]) -> io::Result<()> {
    if preface == PREFACE {
        return Ok(());
    }
    let message = match preface.strip_prefix(PREFACE_PREFIX) {
        Some([number, _]) if number.is_ascii_digit() => {
            let relative_age =
                if *number < PROTOCOL_VERSION { "an earlier version" } else { "a later version" };
            let (number, own_version) = (char::from(*number), char::from(PROTOCOL_VERSION));
            format!(
                "the peer runs {relative_age} with protocol {number}, but this node uses protocol {own_version}"
            )
        }
        _ if preface[0] == TLS_HANDSHAKE_CONTENT_TYPE => "the peer uses TLS, but this port does not".into(),
        _ => "the client does not use Muster's peer protocol".into(),
    };
    Err(io::Error::new(io::ErrorKind::InvalidData, message))
}

/// Handshake request. New fields must be appended, and must be safe for older versions to ignore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HandshakeRequest {
    /// Identity of the connecting node.
    #[serde(rename = "card")]
    pub identity: PeerIdentity,
    /// Member id that the caller expects to reach.
    #[serde(rename = "to")]
    pub target_id: u64,
    /// Oldest version that the caller supports.
    #[serde(rename = "lowest")]
    pub min_version: Version,
    /// Newest version that the caller supports.
    #[serde(rename = "highest")]
    pub max_version: Version,
    /// Cluster version known to the caller.
    #[serde(rename = "reached")]
    pub cluster_version: Version,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum HandshakeResponse {
    /// The connection is accepted and uses `version`.
    Agreed {
        version: Version,
        /// Identity of the responding node.
        card: PeerIdentity,
    },
    /// The versions are incompatible or a connection limit is reached. The connection closes.
    Refused {
        why: String,
        /// Version to which the connecting node must upgrade. It is set only if that node is too old for the cluster.
        needed: Option<Version>,
    },
    /// The caller's identity is rejected. The connection closes.
    Unwelcome(PeerRejection),
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("refused: {why}")]
pub struct HandshakeError {
    pub why: String,
    /// Version to which the connecting node must upgrade. It is set only if that node is too old for the cluster.
    pub needed: Option<Version>,
}

/// The peer has answered the preface in HTTP, as etcd's peer port does.
#[derive(Debug, thiserror::Error)]
#[error("the peer is etcd, or another HTTP server")]
pub(crate) struct EtcdPeerError;

impl From<HandshakeError> for io::Error {
    fn from(refused: HandshakeError) -> Self {
        Self::new(io::ErrorKind::PermissionDenied, refused)
    }
}

impl HandshakeRequest {
    /// Creates a handshake request for member `target_id`. Call [`HandshakeRequest::with_cluster_version`] before
    /// sending it.
    pub(crate) fn new(identity: PeerIdentity, target_id: u64) -> Self {
        Self {
            identity,
            target_id,
            min_version: MIN_PEER_VERSION,
            max_version: max_supported_version(),
            cluster_version: MIN_DATA_VERSION,
        }
    }

    /// Creates the request of a node that has not joined Raft. Such a connection allows only bootstrap and join
    /// requests.
    pub(crate) fn anonymous() -> Self {
        Self::new(PeerIdentity::default(), 0)
    }

    pub(crate) fn is_anonymous(&self) -> bool {
        self.identity.member == 0
    }

    pub(crate) fn with_cluster_version(&self, versions: &ClusterVersion) -> Self {
        Self { cluster_version: versions.current(), ..self.clone() }
    }
}

/// Picks the version for an incoming connection: the newest one that both sides support. Fails if either side is too old
/// for the cluster. If this node is the outdated side, the required version is recorded in `versions`.
pub(crate) fn negotiate_version(
    request: &HandshakeRequest,
    versions: &ClusterVersion,
) -> Result<Version, HandshakeError> {
    let (own_version, cluster_version) = (max_supported_version(), versions.current());
    let refused =
        |reason: fmt::Arguments<'_>, needed| Err(HandshakeError { why: reason.to_string(), needed });
    if request.max_version < cluster_version {
        let peer_version = request.max_version;
        let reason = format_args!(
            "the cluster is at version {cluster_version}, but the connecting member supports only up to \
             {peer_version}: it needs Muster {cluster_version} or later"
        );
        return refused(reason, Some(cluster_version));
    }
    if request.cluster_version > own_version {
        versions.record_required_version(request.cluster_version);
        return refused(
            format_args!("the contacted member supports only versions up to {own_version}"),
            None,
        );
    }
    let version = request.max_version.min(own_version);
    // `needed` stays unset: it would make the peer exit, and the older members may still be the majority.
    if version < MIN_PEER_VERSION {
        return refused(format_args!("{}", outdated_peer_reason(version)), None);
    }
    if version < request.min_version {
        let reason = format_args!(
            "no common version: the connecting member supports {} to {}, the contacted member {MIN_PEER_VERSION} to \
             {own_version}; upgrade one version at a time",
            request.min_version, request.max_version
        );
        return refused(reason, None);
    }
    Ok(version)
}

fn outdated_peer_reason(version: Version) -> String {
    format!(
        "a member runs Muster {version}, and a rolling upgrade needs {MIN_PEER_VERSION} or later: upgrade the cluster to \
         {MIN_PEER_VERSION} first, or stop all members and start them with the new version"
    )
}

/// Checks the server's handshake response and returns the negotiated version. If the response says that this node is too
/// old, the required version is recorded in `versions`.
///
/// # Errors
/// The peer refused the connection, or chose a version that is unsupported or below the cluster version.
pub(crate) fn check_response(
    response: HandshakeResponse,
    versions: &ClusterVersion,
) -> Result<Version, HandshakeError> {
    match response {
        HandshakeResponse::Agreed { version, .. } if version < MIN_PEER_VERSION => {
            Err(HandshakeError { why: outdated_peer_reason(version), needed: None })
        }
        HandshakeResponse::Agreed { version, .. }
            if version < versions.current() || version > max_supported_version() =>
        {
            let cluster_version = versions.current();
            let reason = format!("the peer chose version {version}, but the cluster is at {cluster_version}");
            Err(HandshakeError { why: reason, needed: None })
        }
        HandshakeResponse::Agreed { version, .. } => Ok(version),
        HandshakeResponse::Unwelcome(rejection) => {
            Err(HandshakeError { why: rejection.to_string(), needed: None })
        }
        HandshakeResponse::Refused { why: reason, needed } => {
            if let Some(needed) = needed {
                versions.record_required_version(needed);
            }
            Err(HandshakeError { why: reason, needed })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEXT: Version = Version::new(9, 9);

    #[test]
    fn highest_common_version_is_negotiated() {
        let versions = ClusterVersion::before_join();
        let hello = HandshakeRequest::new(PeerIdentity { member: 2, ..PeerIdentity::default() }, 3)
            .with_cluster_version(&versions);
        assert_eq!(negotiate_version(&hello, &versions), Ok(max_supported_version()));
        let newer = HandshakeRequest { max_version: NEXT, ..hello.clone() };
        assert_eq!(negotiate_version(&newer, &versions), Ok(max_supported_version()));
        let far = HandshakeRequest { max_version: NEXT, min_version: NEXT, ..hello };
        let reason = negotiate_version(&far, &versions).unwrap_err().why;
        assert!(reason.contains("no common version"), "{reason}");
    }

    #[test]
    fn a_peer_before_the_last_release_is_refused_and_keeps_running() {
        let (old, request) = (muster_format::VERSION_0_3, HandshakeRequest::anonymous());
        let versions = ClusterVersion::new(old);
        let request = HandshakeRequest { min_version: MIN_DATA_VERSION, max_version: old, ..request };
        let refused = negotiate_version(&request, &versions).unwrap_err();
        assert!(
            refused.why.contains("runs Muster 0.3") && refused.why.contains("stop all members"),
            "{refused}"
        );
        assert_eq!(refused.needed, None);
        let agreed = HandshakeResponse::Agreed { version: old, card: PeerIdentity::default() };
        assert_eq!(check_response(agreed, &versions), Err(refused));
    }

    #[test]
    fn an_old_cluster_version_refuses_no_peer_of_the_last_release_or_later() {
        for cluster_version in [MIN_DATA_VERSION, muster_format::VERSION_0_3] {
            let versions = ClusterVersion::new(cluster_version);
            let current = HandshakeRequest::anonymous().with_cluster_version(&versions);
            let released = HandshakeRequest {
                min_version: MIN_DATA_VERSION,
                max_version: MIN_PEER_VERSION,
                ..current.clone()
            };
            for request in [current, released] {
                let version = negotiate_version(&request, &versions).unwrap();
                let agreed = HandshakeResponse::Agreed { version, card: PeerIdentity::default() };
                assert_eq!(check_response(agreed, &versions), Ok(request.max_version));
            }
        }
    }

    #[test]
    fn outdated_peer_learns_the_required_version() {
        let versions = ClusterVersion::new(NEXT);
        let refused = negotiate_version(
            &HandshakeRequest::new(PeerIdentity { member: 2, ..PeerIdentity::default() }, 3),
            &versions,
        )
        .unwrap_err();
        assert!(refused.why.contains("needs Muster 9.9 or later"), "{refused}");
        let caller = ClusterVersion::before_join();
        let HandshakeError { why: reason, needed } = refused.clone();
        assert_eq!(check_response(HandshakeResponse::Refused { why: reason, needed }, &caller), Err(refused));
        assert_eq!(caller.required_upgrade_version(), Some(NEXT));
    }

    #[test]
    fn only_a_newer_cluster_version_marks_this_node_unsupported() {
        let versions = ClusterVersion::before_join();
        let hello = HandshakeRequest {
            min_version: NEXT,
            max_version: NEXT,
            ..HandshakeRequest::new(PeerIdentity { member: 2, ..PeerIdentity::default() }, 3)
        };
        assert!(negotiate_version(&hello, &versions).is_err());
        assert_eq!(versions.required_upgrade_version(), None);
        assert!(negotiate_version(&HandshakeRequest { cluster_version: NEXT, ..hello }, &versions).is_err());
        assert_eq!(versions.required_upgrade_version(), Some(NEXT));
    }

    #[test]
    fn wrong_preface_gives_a_specific_error() {
        let check = |preface: &[u8; 14]| check_preface(preface).map_err(|error| error.to_string());
        assert_eq!(check(PREFACE), Ok(()));
        assert!(check(b"MUSTER-PEER/1\n").unwrap_err().contains("an earlier version"));
        assert!(check(b"MUSTER-PEER/3\n").unwrap_err().contains("a later version"));
        assert!(check(b"GET / HTTP/1.1").unwrap_err().contains("does not use Muster's peer protocol"));
    }
}
