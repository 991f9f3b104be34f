//! Decides which requests a listener serves, and which of them belong to the v2 API.

/// The part of the client API that one listener serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ListenerScope {
    All,
    Grpc,
    Http,
    Metrics,
}

impl ListenerScope {
    pub(super) fn serves_grpc(self) -> bool {
        matches!(self, Self::All | Self::Grpc)
    }

    pub(super) fn serves_http_api(self) -> bool {
        matches!(self, Self::All | Self::Http)
    }

    /// Returns the body of the 404 response if the listener does not serve the canonical `path`.
    pub(super) fn refusal(self, path: &[u8]) -> Option<&'static str> {
        match self {
            Self::Grpc => Some("404 page not found: this port serves only gRPC (listen_client_http_urls)\n"),
            Self::Metrics if !starts_with_any(path, &["/metrics", "/health", "/livez", "/readyz"]) => {
                Some("404 page not found: this port serves only metrics and probes\n")
            }
            _ => None,
        }
    }
}

/// Returns whether `enable_v2 = false` closes the canonical `path`. `/v2/members` stays open, because nodes join through
/// it; it holds no keys, and changes need the same rights as in v3.
pub(super) fn belongs_to_v2_api(path: &[u8]) -> bool {
    starts_with_any(path, &["/v2", "/new", "/muster/v1/writes", "/muster/v1/journal", "/muster/v1/secret"])
        && !path.starts_with(b"/v2/members")
}

fn starts_with_any(path: &[u8], prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| path.starts_with(prefix.as_bytes()))
}
