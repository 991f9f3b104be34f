//! Framing of response bodies of unknown length.

use hyper::Request;
use warp::http::header::CONNECTION;
use warp::http::{HeaderMap, Version};

#[derive(Clone, Copy, Debug)]
pub(crate) struct BodyFraming {
    /// Whether to use chunked encoding. Otherwise closing the connection ends the body (HTTP/1.0).
    pub chunked: bool,
    pub keep_alive: bool,
}

impl BodyFraming {
    pub(crate) fn for_request<B>(request: &Request<B>) -> Self {
        let chunked = request.version() >= Version::HTTP_11;
        let values =
            request.headers().get_all(CONNECTION).into_iter().filter_map(|value| value.to_str().ok());
        let closes =
            values.flat_map(|value| value.split(',')).any(|word| word.trim().eq_ignore_ascii_case("close"));
        Self { chunked, keep_alive: chunked && !closes }
    }

    /// Disables keep-alive if the response has a `Connection` header. This server sends that header only as
    /// `Connection: close`.
    pub(crate) fn with_response_headers(self, headers: &HeaderMap) -> Self {
        Self { keep_alive: self.keep_alive && !headers.contains_key(CONNECTION), ..self }
    }
}
