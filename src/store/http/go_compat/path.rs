//! Decodes request paths and redirects non-canonical ones, like Go's `ServeMux`.

use tokio_util::bytes::Bytes;
use warp::http::header::{CONNECTION, HeaderValue, LOCATION};
use warp::http::{Method, StatusCode};
use warp::reply::Response;

use crate::http::response::with_content_type;

/// Returns `path` if it is canonical, otherwise a redirect to the canonical path.
pub(crate) fn canonical_path_or_redirect(
    path: Vec<u8>,
    query: &str,
    method: &Method,
) -> Result<Vec<u8>, Box<Response>> {
    if is_obviously_canonical(&path) {
        return Ok(path);
    }
    let cleaned = normalize(&path);
    if cleaned == path {
        return Ok(path);
    }
    let mut location = percent_encode(&cleaned);
    if !query.is_empty() {
        location = format!("{location}?{query}");
    }
    Err(Box::new(redirect_response(&location, method)))
}

/// Builds the response to an invalid percent escape. Go rejects it before any other check and closes the connection.
pub(crate) fn invalid_escape_response() -> Response {
    let text = Bytes::from_static(b"400 Bad Request");
    let mut response = with_content_type(StatusCode::BAD_REQUEST, "text/plain; charset=utf-8", text);
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

/// Builds a 301 response, with an HTML body for GET and HEAD.
fn redirect_response(location: &str, method: &Method) -> Response {
    let mut response = if matches!(*method, Method::GET | Method::HEAD) {
        let body = format!("<a href=\"{}\">Moved Permanently</a>.\n\n", escape_html(location));
        with_content_type(StatusCode::MOVED_PERMANENTLY, "text/html; charset=utf-8", body.into())
    } else {
        let mut response = Response::new(Bytes::new().into());
        *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
        response
    };
    if let Ok(value) = HeaderValue::from_bytes(location.as_bytes()) {
        response.headers_mut().insert(LOCATION, value);
    }
    response
}

fn escape_html(text: &str) -> String {
    let escapes = [('&', "&amp;"), ('<', "&lt;"), ('>', "&gt;"), ('"', "&#34;"), ('\'', "&#39;")];
    escapes.iter().fold(text.to_string(), |text, (char, escape)| text.replace(*char, escape))
}

/// Fast check for a path that is certainly canonical: no component is empty or starts with a dot.
fn is_obviously_canonical(path: &[u8]) -> bool {
    path.starts_with(b"/") && !path.windows(2).any(|pair| matches!(pair, b"//" | b"/."))
}

/// Removes empty components and resolves `.` and `..`. Keeps a trailing slash.
fn normalize(path: &[u8]) -> Vec<u8> {
    let mut parts: Vec<&[u8]> = Vec::new();
    for part in path.split(|b| *b == b'/') {
        match part {
            b"" | b"." => {}
            b".." => {
                parts.pop();
            }
            part => parts.push(part),
        }
    }
    let mut out = vec![b'/'];
    out.extend(parts.join(&b'/'));
    if path.ends_with(b"/") && out.len() > 1 {
        out.push(b'/');
    }
    out
}

/// Decodes `%XX` escapes. Returns `None` if an escape is invalid.
pub(crate) fn percent_decode(raw: &[u8]) -> Option<Vec<u8>> {
    if !raw.contains(&b'%') {
        return Some(raw.to_vec());
    }
    let is_escape =
        |rest: &[u8]| rest.get(..2).is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit));
    raw.split(|byte| *byte == b'%')
        .skip(1)
        .all(is_escape)
        .then(|| percent_encoding::percent_decode(raw).collect())
}

/// Escapes the same bytes as Go's `URL.EscapedPath`.
pub(crate) fn percent_encode(path: &[u8]) -> String {
    let mut out = String::with_capacity(path.len());
    for byte in path {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' => out.push(char::from(*byte)),
            b'-' | b'_' | b'.' | b'~' | b'$' | b'&' | b'+' | b',' | b'/' | b':' | b';' | b'=' | b'@' => {
                out.push(char::from(*byte));
            }
            byte => out.push_str(&format!("%{byte:02X}")),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn normalized_text(path: &str) -> String {
        String::from_utf8(normalize(path.as_bytes())).unwrap()
    }

    #[test]
    fn paths_are_cleaned_as_in_go() {
        for (raw, want) in [
            ("/", "/"),
            ("/v2/keys/a", "/v2/keys/a"),
            ("/v2/keys/a/", "/v2/keys/a/"),
            ("/v2/keys//a", "/v2/keys/a"),
            ("/v2/keys/./a/../b", "/v2/keys/b"),
            ("/..", "/"),
            ("/a/...", "/a/..."),
        ] {
            assert_eq!(normalized_text(raw), want, "{raw}");
        }
    }

    #[test]
    fn escapes_are_decoded_and_broken_ones_noticed() {
        assert_eq!(percent_decode(b"/a%2Fb+%ff").unwrap(), b"/a/b+\xff");
        assert_eq!(percent_decode(b"/a%zz"), None);
        assert_eq!(percent_decode(b"/a%2"), None);
        assert_eq!(percent_decode(b"/a%+2"), None);
        assert_eq!(percent_encode(b"/a b\xff?"), "/a%20b%FF%3F");
    }

    #[test]
    fn redirect_is_html_for_get_but_not_put() {
        let of = |method| redirect_response("/a?b='<", &method);
        assert_eq!(escape_html("/a?b='<&\">"), "/a?b=&#39;&lt;&amp;&#34;&gt;");
        assert!(of(Method::GET).headers().contains_key("content-type"));
        assert!(!of(Method::PUT).headers().contains_key("content-type"));
        assert_eq!(of(Method::PUT).headers()[LOCATION], "/a?b='<");
    }

    #[test]
    fn redirect_keeps_a_query_that_is_not_ascii() {
        let response = canonical_path_or_redirect(b"//a".into(), "value=ä", &Method::PUT).unwrap_err();
        assert_eq!(response.headers()[LOCATION].as_bytes(), "/a?value=ä".as_bytes());
    }
}
