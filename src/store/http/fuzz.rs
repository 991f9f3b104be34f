//! Fuzz target for client requests; see `tests/fuzz`.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, LazyLock};

use futures_util::FutureExt;
use serde::de::IgnoredAny;
use tokio::io::AsyncReadExt;
use warp::http::header::{HeaderName, HeaderValue, LOCATION};
use warp::http::{HeaderMap, Method, Uri};

use muster_format::CURRENT_VERSION;
use muster_keyspace::{Key, batch};

use super::authorization;
use super::go_compat::form::{RequestForm, has_form_body};
use super::go_compat::{json, path};
use super::handlers::auth::input::{self, RoleRequestBody, UserRequestBody};
use super::handlers::params::KeyRequestParams;
use super::handlers::{keys, members};
use super::head::RequestHead;
use super::origin::ClientConnectionInfo;
use super::response::KeysApiError;
use super::router::canonical_uri;
use super::server::authority::AuthorityHeaderRewriter;
use super::server::target::{HTTP2_PREFACE, RequestTargetRewriter};

static ORIGIN: LazyLock<Arc<ClientConnectionInfo>> = LazyLock::new(|| {
    Arc::new(ClientConnectionInfo {
        address: SocketAddr::from((Ipv4Addr::LOCALHOST, 2379)),
        certificate: None,
        uses_tls: false,
        last_ttl_refresh: Default::default(),
    })
});

/// Fuzzes the parsing of a raw HTTP request, with a stand-in for hyper's parser.
pub fn request(input: &[u8]) {
    if input.starts_with(HTTP2_PREFACE) {
        assert_eq!(mask_authorities(input, 3), mask_authorities(input, input.len()));
    }
    assert_eq!(
        rewrite_targets(input, 3),
        rewrite_targets(input, input.len().max(1)),
        "the result depends on the chunk size"
    );
    let Some(ParsedRequest { method, uri, headers, body }) = parse_request(input) else { return };
    let query = uri.query().unwrap_or_default();
    let Some(path) = path::percent_decode(uri.path().as_bytes()) else { return };
    let path = match path::canonical_path_or_redirect(path, query, &method) {
        Ok(path) => path,
        Err(redirect) => {
            let location = redirect.headers().get(LOCATION).expect("a redirect leads somewhere");
            let target = Uri::try_from(location.as_bytes()).expect("the location is a valid URI");
            let target = path::percent_decode(target.path().as_bytes()).expect("it was encoded");
            assert!(
                path::canonical_path_or_redirect(target, query, &method).is_ok(),
                "{location:?} redirects again"
            );
            return;
        }
    };
    let head = RequestHead { method: &method, path: &path, query, headers: &headers, connection: &ORIGIN };
    authorization::unverified_user_name(head);
    if let Some(below) = head.strip_prefix(b"/v2/keys") {
        if let Err(error) = parse_key_request(below, body) {
            let whole = error.lazy_json().0.into_bytes();
            let is_json = serde_json::from_slice::<IgnoredAny>(&whole).is_ok();
            assert!(is_json, "{}", String::from_utf8_lossy(&whole));
        }
    } else if let Some(below) = head.strip_prefix(b"/v2/members") {
        let rest = below.path.strip_prefix(b"/").unwrap_or_default();
        let _ = (members::parse_member_id(rest).is_ok(), members::check_content_type(&headers).is_ok());
        let _ = members::parse_member_request(body);
        let is_json = serde_json::from_slice::<IgnoredAny>(body).is_ok();
        assert_eq!(json::parse(body).is_ok(), is_json, "{}", String::from_utf8_lossy(body));
    } else if head.strip_prefix(b"/v2/auth").is_some() {
        let _ =
            (input::parse::<UserRequestBody>(body).is_ok(), input::parse::<RoleRequestBody>(body).is_ok());
    } else if let Some(uri) = canonical_uri(&uri, &path) {
        assert_eq!(path::percent_decode(uri.path().as_bytes()).as_ref(), Some(&path));
    }
}

/// Parses a request as the keys handler does and encodes its command for the log.
fn parse_key_request(head: RequestHead<'_>, body: &[u8]) -> Result<(), KeysApiError> {
    let (form, checked) = has_form_body(head.method, head.headers);
    checked?;
    let form = RequestForm::parse(form.then_some(body), head.query)?;
    let params = KeyRequestParams::parse(&form, head.method)?;
    let key = Key::parse(head.path).expect("a clean path is a key");
    keys::check_key_size(&key, *head.method == Method::POST)?;
    if matches!(*head.method, Method::PUT | Method::POST | Method::DELETE) {
        let commands = [keys::build_command(head.method, key, params)];
        let written = batch::encode(&commands, CURRENT_VERSION).expect("a command can be written");
        assert_eq!(batch::decode(&written).expect("decode the encoded value"), commands);
    }
    Ok(())
}

/// Passes `input` through [`RequestTargetRewriter`] in chunks of `step` bytes and returns the output. Assumes that the
/// requests have no bodies.
fn rewrite_targets(input: &[u8], step: usize) -> Vec<u8> {
    let (mut targets, mut out) = (RequestTargetRewriter::default(), Vec::new());
    for mut part in input.chunks(step) {
        while !part.is_empty() {
            let taken = targets.rewrite(part, || Some(Some(0)));
            let (now, later) = part.split_at(taken.consumed_bytes);
            out.extend(taken.replacement.as_deref().unwrap_or(now));
            part = later;
        }
    }
    out
}

/// Passes the HTTP/2 connection `input` through [`AuthorityHeaderRewriter`] in chunks of `step` bytes.
pub(super) fn mask_authorities(input: &[u8], step: usize) -> Vec<u8> {
    let (mut socket, mut chunk, mut out) = (AuthorityHeaderRewriter::new(input), vec![0; step], Vec::new());
    while let Some(Ok(length @ 1..)) = socket.read(&mut chunk).now_or_never() {
        out.extend(&chunk[..length]);
    }
    out
}

struct ParsedRequest<'a> {
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: &'a [u8],
}

/// Approximates hyper's request parser.
fn parse_request(input: &[u8]) -> Option<ParsedRequest<'_>> {
    let end = input.windows(2).position(|pair| pair == b"\n\n")?;
    let (head, body) = input.split_at(end + 2);
    let head = rewrite_targets(head, head.len());
    let mut lines = head.trim_ascii_end().split(|byte| *byte == b'\n');
    let mut words = lines.next()?.split(|byte| *byte == b' ');
    let method = Method::from_bytes(words.next()?).ok()?;
    let uri = Uri::try_from(words.next()?).ok()?;
    let mut headers = HeaderMap::new();
    for line in lines {
        let colon = line.iter().position(|byte| *byte == b':')?;
        let name = HeaderName::from_bytes(&line[..colon]).ok()?;
        headers.append(name, HeaderValue::from_bytes(line[colon + 1..].trim_ascii()).ok()?);
    }
    Some(ParsedRequest { method, uri, headers, body })
}
