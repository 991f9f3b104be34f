//! Raw HTTP responses for refused connections.

pub(crate) const TOO_MANY_CONNECTIONS_RESPONSE: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/json\r\nContent-Length: 71\r\n\
Connection: close\r\n\r\n{\"message\":\"too many client connections to this node: try another one\"}";

/// Go's response to plain HTTP on a TLS port.
pub(crate) const TLS_REQUIRED_RESPONSE: &[u8] =
    b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";

/// Response to a TLS handshake on a plain port. TLS clients cannot parse it, but it helps in debugging.
pub(crate) const TLS_NOT_ENABLED_RESPONSE: &[u8] =
    b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent a TLS handshake to an HTTP server: use http:// instead of https://.\n";

pub(crate) const CERTIFICATE_REVOKED_RESPONSE: &[u8] =
    b"HTTP/1.1 403 Forbidden\r\n\
     Content-Type: application/json\r\n\
     Connection: close\r\n\r\n\
     {\"message\":\"this certificate is revoked, either explicitly or because its machine left or was removed from \
     the cluster\"}";
