//! Discovery service. Like discovery.etcd.io, `GET /new?size=N` creates a keyspace directory in which the members of a
//! new cluster register, and returns its URL. The rest of the protocol uses the ordinary keys API.

use futures_util::stream;
use tokio_util::bytes::Bytes;
use warp::http::header::HOST;
use warp::http::{Method, StatusCode};
use warp::reply::Response;

use muster_base::util::text::to_hex;

use super::keys;
use crate::http::HandlerContext;
use crate::http::body::BodyStream;
use crate::http::go_compat::form::{FormField, RequestForm};
use crate::http::head::RequestHead;
use crate::http::response::{method_not_allowed, with_content_type};

/// Key under which the discovery service creates one directory per new cluster. etcd's documentation uses the same path.
const DISCOVERY_REGISTRY_DIR: &str = "/_etcd/registry";

const DEFAULT_CLUSTER_SIZE: u64 = 3;

/// Largest cluster size that a client may request for a new discovery URL. More voters would only slow down writes.
const MAX_CLUSTER_SIZE: u64 = 50;

/// Serves `/new`.
pub(crate) async fn create_discovery_url(api: &HandlerContext, head: RequestHead<'_>) -> Response {
    let RequestHead { method, query, headers, connection: origin, .. } = head;
    if !matches!(*method, Method::GET | Method::PUT) {
        return method_not_allowed("GET,PUT");
    }
    let bad_request =
        |text: String| with_content_type(StatusCode::BAD_REQUEST, TEXT_CONTENT_TYPE, text.into());
    let size = match parse_cluster_size(query) {
        Ok(size) => size,
        Err(text) => return bad_request(text),
    };
    let Some(host) = headers.get(HOST).and_then(|host| host.to_str().ok()).filter(|host| !host.is_empty())
    else {
        return bad_request("cannot build the discovery URL: the request has no Host header\n".into());
    };
    let Some(token) = random_token() else {
        let text = Bytes::from_static(b"cannot generate a random discovery token\n");
        return with_content_type(StatusCode::INTERNAL_SERVER_ERROR, TEXT_CONTENT_TYPE, text);
    };
    let key = format!("{DISCOVERY_REGISTRY_DIR}/{token}/_config/size");
    let parameters = format!("prevExist=false&value={size}");
    // Go through the keys handler, so that the caller's permissions apply.
    let put = RequestHead {
        method: &Method::PUT,
        path: key.as_bytes(),
        query: &parameters,
        headers,
        connection: origin,
    };
    let response = keys::handle(api, put, empty_body_stream()).await;
    if response.status() != StatusCode::CREATED {
        return response;
    }
    tracing::info!(cluster_size = size, "created a discovery URL for a new cluster");
    let scheme = if origin.uses_tls { "https" } else { "http" };
    let url = format!("{scheme}://{host}/v2/keys{DISCOVERY_REGISTRY_DIR}/{token}");
    with_content_type(StatusCode::OK, TEXT_CONTENT_TYPE, url.into())
}

const TEXT_CONTENT_TYPE: &str = "text/plain; charset=utf-8";

fn empty_body_stream() -> impl BodyStream {
    stream::empty::<Result<Bytes, !>>()
}

fn parse_cluster_size(query: &str) -> Result<u64, String> {
    let invalid = || {
        format!(
            "size must be a number from 1 to {MAX_CLUSTER_SIZE}, as in /new?size={DEFAULT_CLUSTER_SIZE}\n"
        )
    };
    let form = RequestForm::parse(None, query).map_err(|_| invalid())?;
    let Some(text) = form.get(FormField::SIZE) else { return Ok(DEFAULT_CLUSTER_SIZE) };
    let digits = std::str::from_utf8(text).ok().filter(|text| text.bytes().all(|b| b.is_ascii_digit()));
    let size = digits.and_then(|text| text.parse().ok());
    size.filter(|size| (1..=MAX_CLUSTER_SIZE).contains(size)).ok_or_else(invalid)
}

/// Returns 32 random hex digits, which make a new discovery URL unguessable.
fn random_token() -> Option<String> {
    let mut bytes = [0; 16];
    muster_base::util::random::fill(&mut bytes).ok()?;
    Some(to_hex(&bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_size_must_be_1_to_50() {
        assert_eq!(parse_cluster_size(""), Ok(3));
        assert_eq!(parse_cluster_size("size=5&x=y"), Ok(5));
        for bad in ["size=0", "size=", "size=51", "size=-1", "size=+1", "size=a", "size=%zz", "size=1.5"] {
            assert!(
                parse_cluster_size(bad).is_err_and(|text| text.contains("1 to 50")),
                "{bad} was accepted"
            );
        }
    }

    #[test]
    fn tokens_are_long_and_differ() {
        let (one, other) = (random_token().unwrap(), random_token().unwrap());
        assert!(one.len() == 32 && one.bytes().all(|b| b.is_ascii_hexdigit()) && one != other);
    }
}
