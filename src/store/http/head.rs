//! The parts of a request that handlers need besides the body.

use std::sync::Arc;

use warp::http::{HeaderMap, Method};

use super::origin::ClientConnectionInfo;

#[derive(Clone, Copy)]
pub(crate) struct RequestHead<'a> {
    pub method: &'a Method,
    /// Decoded canonical path, without the prefix that routing has consumed.
    pub path: &'a [u8],
    /// Query string, still percent-encoded.
    pub query: &'a str,
    pub headers: &'a HeaderMap,
    pub connection: &'a Arc<ClientConnectionInfo>,
}

impl RequestHead<'_> {
    /// Removes `prefix` from the path; `None` unless it matches whole components.
    pub(crate) fn strip_prefix(self, prefix: &[u8]) -> Option<Self> {
        let path = self.path.strip_prefix(prefix)?;
        (path.is_empty() || path.starts_with(b"/")).then_some(Self { path, ..self })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_end_at_a_slash() {
        let headers = HeaderMap::new();
        let origin = Arc::new(ClientConnectionInfo {
            address: ([127, 0, 0, 1], 1).into(),
            uses_tls: false,
            certificate: None,
            last_ttl_refresh: Default::default(),
        });
        let head = |path| RequestHead {
            method: &Method::GET,
            path,
            query: "",
            headers: &headers,
            connection: &origin,
        };
        let below = |path| head(path).strip_prefix(b"/v2/keys").map(|head| head.path);
        assert_eq!(below(b"/v2/keys"), Some(&b""[..]));
        assert_eq!(below(b"/v2/keys/a"), Some(&b"/a"[..]));
        assert_eq!(below(b"/v2/keysX"), None);
    }
}
