//! The page's files, which are built from `contrib/ui` and embedded in the binary, and the headers of every response.

use hyper::header::{
    ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, ETAG, HeaderName, HeaderValue,
    IF_NONE_MATCH, LOCATION, VARY,
};
use hyper::{Method, Request, Response, StatusCode};
use tokio_util::bytes::Bytes;

use muster_daemon::http::HttpBody;

use super::error::ApiError;

struct EmbeddedFile {
    path: &'static str,
    content_type: &'static str,
    plain: &'static [u8],
    gzip: &'static [u8],
}

macro_rules! embed {
    ($path:literal, $name:literal, $content_type:literal) => {
        EmbeddedFile {
            path: $path,
            content_type: $content_type,
            plain: include_bytes!(concat!("../../contrib/ui/dist/", $name)),
            gzip: include_bytes!(concat!("../../contrib/ui/dist/", $name, ".gz")),
        }
    };
}

static FILES: [EmbeddedFile; 3] = [
    embed!("/ui/", "index.html", "text/html; charset=utf-8"),
    embed!("/ui/app.js", "app.js", "text/javascript; charset=utf-8"),
    embed!("/ui/app.css", "app.css", "text/css; charset=utf-8"),
];

const SECURITY_HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
    ("referrer-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
];

pub(crate) fn serve(request: &Request<Bytes>) -> Result<Response<HttpBody>, ApiError> {
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return Err(ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "the page's files can only be read"));
    }
    let (path, response) = (request.uri().path(), Response::builder());
    let header = |name| request.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let response = match FILES.iter().find(|file| file.path == path) {
        None if matches!(path, "/" | "/ui") => {
            // A relative address keeps a proxy's path prefix.
            response.status(StatusCode::FOUND).header(LOCATION, "ui/").body(HttpBody::Full(None))
        }
        None => return Err(ApiError::not_found("page not found; the dashboard is at /ui/")),
        Some(file) => {
            // Browsers revalidate each time, so that an upgrade takes effect at once.
            let tag = format!("W/\"{:08x}\"", crc32fast::hash(file.gzip));
            let response = response.header(ETAG, &tag).header(CACHE_CONTROL, "no-cache");
            let response = response.header(VARY, "Accept-Encoding").header(CONTENT_TYPE, file.content_type);
            let body = |bytes| HttpBody::Full(Some(Bytes::from_static(bytes)));
            if header(IF_NONE_MATCH) == tag {
                response.status(StatusCode::NOT_MODIFIED).body(HttpBody::Full(None))
            } else if header(ACCEPT_ENCODING).split(',').any(|coding| coding.trim() == "gzip") {
                response.header(CONTENT_ENCODING, "gzip").body(body(file.gzip))
            } else {
                response.body(body(file.plain))
            }
        }
    };
    response.map_err(ApiError::unavailable)
}

pub(crate) fn with_security_headers(mut response: Response<HttpBody>) -> Response<HttpBody> {
    let headers = response.headers_mut();
    for (name, value) in SECURITY_HEADERS {
        headers.insert(HeaderName::from_static(name), HeaderValue::from_static(value));
    }
    headers.entry(CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    response
}
