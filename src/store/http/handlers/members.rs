//! Handlers for `/v2/members` and for the member endpoints below `/muster/v1`. The v2 handlers validate requests in the
//! same order as etcd.

use serde::Serialize;
use tokio_util::bytes::Bytes;
use warp::http::{HeaderMap, Method, StatusCode, header};
use warp::reply::Response;

use muster_format::{MIN_PEER_VERSION, max_supported_version};
use muster_keyspace::{KeyError, MAX_PEER_URLS_BYTES, MemberError};

use crate::http::body;
use crate::http::body::BodyStream;
use crate::http::go_compat::form::{FormField, RequestForm};
use crate::http::go_compat::json::GoJsonValue;
use crate::http::head::RequestHead;
use crate::http::response::{
    json, message_response, method_not_allowed, not_found, plain_text_error_response, set_cluster_header,
};
use crate::members::peer_urls;
use crate::{MemberInfo, Store, StoreError};

/// Go type of the request body, as quoted in etcd's error messages.
const GO_REQUEST_TYPE_NAME: &str = "struct { PeerURLs []string \"json:\\\"peerURLs\\\"\" }";

/// Maximum body size of a request to add or update a member. The limit is low because parsed JSON can take about thirty
/// times as much memory as the body.
const MAX_REQUEST_BYTES: usize = 2 * MAX_PEER_URLS_BYTES;

/// HTTP status and error message.
pub(in crate::http) struct MemberRequestError(StatusCode, String);

type MemberResult = Result<Response, MemberRequestError>;

/// Body of a request to add or update a member.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::http) struct MemberRequestBody {
    peer_urls: Vec<String>,
    is_read_replica: bool,
}

/// Handles requests below `/v2/members`.
pub(crate) async fn handle(store: &Store, head: RequestHead<'_>, body: impl BodyStream) -> Response {
    let RequestHead { method, path: rest, query, headers, .. } = head;
    let rest = rest.strip_prefix(b"/").unwrap_or(rest);
    let outcome = match *method {
        Method::GET => list_members(store, rest).await,
        Method::POST => add_member(store, headers, body).await,
        Method::PUT | Method::DELETE if rest.is_empty() => {
            let response = plain_text_error_response(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
            return with_cluster_id(store, response);
        }
        Method::PUT => update_member(store, rest, headers, body).await,
        Method::DELETE => remove_member(store, rest, query).await,
        _ => return method_not_allowed("GET,POST,DELETE,PUT"),
    };
    with_cluster_id(store, outcome.unwrap_or_else(MemberRequestError::into_response))
}

/// Handles member, leader and version requests below `/muster/v1`.
pub(crate) async fn handle_muster_api(store: &Store, head: RequestHead<'_>) -> Response {
    let RequestHead { method, path: rest, query, .. } = head;
    let parts: Vec<&[u8]> = rest.split(|byte| *byte == b'/').skip(1).collect();
    let outcome = match (method, parts.as_slice()) {
        (&Method::GET, [b"members"]) => serve_member_statuses(store).await,
        (&Method::GET, [b"version"]) => Ok(version_response(store)),
        (_, [b"members"] | [b"version"]) => return method_not_allowed("GET"),
        (&Method::POST, [b"members", id, b"promote"]) => promote_member(store, id).await,
        (&Method::POST, [b"leader"]) => move_leader(store, query).await,
        (_, [b"members", _, b"promote"] | [b"leader"]) => return method_not_allowed("POST"),
        _ => return not_found(),
    };
    with_cluster_id(store, outcome.unwrap_or_else(MemberRequestError::into_response))
}

async fn list_members(store: &Store, rest: &[u8]) -> MemberResult {
    #[derive(Serialize)]
    struct JsonResponseBody {
        members: Vec<MemberInfo>,
    }
    match rest {
        b"" => Ok(json_line_response(
            StatusCode::OK,
            &JsonResponseBody {
                members: require_nonempty_member_list(store.members_after_catch_up().await)?,
            },
        )),
        b"leader" => {
            let leader = store.node().healthy_leader().map(|id| format!("{id:x}"));
            let member = store.members().into_iter().find(|member| Some(&member.id) == leader.as_ref());
            let nobody = || MemberRequestError(StatusCode::SERVICE_UNAVAILABLE, "During election".into());
            Ok(json_line_response(StatusCode::OK, &member.ok_or_else(nobody)?))
        }
        // As in etcd, a GET of a valid member id also returns 404.
        _ => Err(MemberRequestError(StatusCode::NOT_FOUND, "Not found".into())),
    }
}

/// Fails with status 503 if `members` is empty. The list is empty on a new node that has not applied any log entry yet.
/// Returning an empty list would make etcdctl report a healthy cluster.
fn require_nonempty_member_list<T>(members: Vec<T>) -> Result<Vec<T>, MemberRequestError> {
    if members.is_empty() {
        let reason = "this node is starting and does not know the members yet";
        return Err(MemberRequestError(StatusCode::SERVICE_UNAVAILABLE, reason.into()));
    }
    Ok(members)
}

async fn add_member(store: &Store, headers: &HeaderMap, body: impl BodyStream) -> MemberResult {
    let input = read_member_request(store, headers, body).await?;
    let member = store.add_member(input.peer_urls, input.is_read_replica).await;
    let member = member.map_err(|error| to_member_request_error(error, ""))?;
    Ok(json_line_response(StatusCode::CREATED, &member))
}

async fn update_member(
    store: &Store,
    rest: &[u8],
    headers: &HeaderMap,
    body: impl BodyStream,
) -> MemberResult {
    let id = parse_member_id(rest)?;
    let input = read_member_request(store, headers, body).await?;
    match store.update_member(id, input.peer_urls).await {
        Ok(()) => Ok(no_content()),
        // etcd has no specific error for a removed member here.
        Err(error) if is_member_removed_error(&error) => Err(server_error()),
        Err(error) => Err(to_member_request_error(error, &format!("{id:x}"))),
    }
}

async fn remove_member(store: &Store, rest: &[u8], query: &str) -> MemberResult {
    let id = parse_member_id(rest)?;
    let force = query_parameter(query, FormField::FORCE);
    match store.remove_member(id, force.as_deref() == Some("true")).await {
        Ok(()) => Ok(no_content()),
        // Only clients that send a `force` parameter get the detailed reason. Others get etcd's generic error.
        Err(StoreError::FailedPrecondition(reason)) if force.is_some() => {
            Err(MemberRequestError(StatusCode::CONFLICT, reason))
        }
        Err(error) => Err(to_member_request_error(error, &format!("{id:x}"))),
    }
}

async fn serve_member_statuses(store: &Store) -> MemberResult {
    let mut statuses = store.member_statuses().await;
    statuses.members = require_nonempty_member_list(statuses.members)?;
    Ok(json_line_response(StatusCode::OK, &statuses))
}

/// Reports this node's release and supported versions, and the cluster version.
fn version_response(store: &Store) -> Response {
    #[derive(Serialize)]
    struct JsonResponseBody {
        release: &'static str,
        version: String,
        lowest: String,
        cluster: String,
        /// Dummy field that upgrade tests use to simulate a newer Muster version.
        #[cfg(feature = "test-hooks")]
        #[serde(skip_serializing_if = "Vec::is_empty")]
        remarks: Vec<String>,
    }
    let page = JsonResponseBody {
        release: env!("CARGO_PKG_VERSION"),
        version: max_supported_version().to_string(),
        lowest: MIN_PEER_VERSION.to_string(),
        cluster: store.node().state().cluster_version().current().to_string(),
        #[cfg(feature = "test-hooks")]
        remarks: {
            let replica = store.node().state().read();
            let said = |id: &u64| {
                replica.keyspace.members().get(*id).and_then(|attributes| attributes.remark.clone())
            };
            replica.keyspace.member_list().members().keys().filter_map(said).collect()
        },
    };
    json_line_response(StatusCode::OK, &page)
}

async fn promote_member(store: &Store, id: &[u8]) -> MemberResult {
    let id = parse_member_id(id)?;
    match store.promote_member(id).await {
        Ok(()) => Ok(no_content()),
        Err(error) => Err(to_member_request_error(error, &format!("{id:x}"))),
    }
}

async fn move_leader(store: &Store, query: &str) -> MemberResult {
    let to =
        query_parameter(query, FormField::TO).map(|text| parse_member_id(text.as_bytes())).transpose()?;
    match store.move_leader(to).await {
        Ok(member) => Ok(json_line_response(StatusCode::OK, &member)),
        Err(StoreError::FailedPrecondition(reason)) => Err(MemberRequestError(StatusCode::CONFLICT, reason)),
        Err(error) => Err(to_member_request_error(error, &format!("{:x}", to.unwrap_or_default()))),
    }
}

/// Returns a query parameter; `None` if it is missing or the query is malformed.
fn query_parameter(query: &str, field: FormField) -> Option<String> {
    let form = RequestForm::parse(None, query).ok()?;
    form.get(field).map(|value| String::from_utf8_lossy(value).into_owned())
}

/// Parses a hexadecimal member id.
pub(in crate::http) fn parse_member_id(text: &[u8]) -> Result<u64, MemberRequestError> {
    let shown = String::from_utf8_lossy(text);
    let digits = !text.is_empty() && text.iter().all(u8::is_ascii_hexdigit);
    let id = digits.then(|| u64::from_str_radix(&shown, 16).ok()).flatten();
    id.ok_or_else(|| MemberRequestError(StatusCode::NOT_FOUND, format!("No such member: {shown}")))
}

async fn read_member_request(
    store: &Store,
    headers: &HeaderMap,
    body: impl BodyStream,
) -> Result<MemberRequestBody, MemberRequestError> {
    check_content_type(headers)?;
    let bad_request = |detail: String| MemberRequestError(StatusCode::BAD_REQUEST, detail);
    let body = body::read_limited(body, MAX_REQUEST_BYTES, headers, store.limits()).await;
    let body = body.map_err(|error| {
        let (status, detail) = error.status_and_message();
        MemberRequestError(status, detail.unwrap_or("http: request body too large").into())
    })?;
    parse_member_request(&body.bytes).map_err(bad_request)
}

/// Fails with status 415 unless `Content-Type` is `application/json`. As in etcd, case and spaces are ignored only if
/// the header has parameters, such as `; charset=utf-8`.
pub(in crate::http) fn check_content_type(headers: &HeaderMap) -> Result<(), MemberRequestError> {
    let given = headers.get(header::CONTENT_TYPE).map(|value| value.as_bytes()).unwrap_or_default();
    let given = String::from_utf8_lossy(given);
    let media = match given.split_once(';') {
        Some((media, _)) => media.to_lowercase().trim().to_string(),
        None => given.into_owned(),
    };
    if media == "application/json" {
        return Ok(());
    }
    let words = format!("Bad Content-Type {media}, accept application/json");
    Err(MemberRequestError(StatusCode::UNSUPPORTED_MEDIA_TYPE, words))
}

pub(in crate::http) fn parse_member_request(bytes: &[u8]) -> Result<MemberRequestBody, String> {
    let members = match crate::http::go_compat::json::parse(bytes)? {
        GoJsonValue::Object(members) => members,
        GoJsonValue::Null => Vec::new(),
        other => {
            return Err(format!(
                "json: cannot unmarshal {} into Go value of type {GO_REQUEST_TYPE_NAME}",
                other.go_type_name()
            ));
        }
    };
    let (mut texts, mut replica) = (Vec::new(), false);
    for (name, value) in members {
        match value {
            GoJsonValue::Bool(value) if name == "isLearner" => replica = value,
            value if name.eq_ignore_ascii_case("peerURLs") => texts = parse_url_list(value)?,
            _ => {}
        }
    }
    Ok(MemberRequestBody { peer_urls: peer_urls::parse_peer_urls(&texts)?, is_read_replica: replica })
}

fn parse_url_list(value: GoJsonValue) -> Result<Vec<String>, String> {
    let mismatch = |value: &GoJsonValue, expected: &str| {
        format!(
            "json: cannot unmarshal {} into Go struct field .peerURLs of type {expected}",
            value.go_type_name()
        )
    };
    match value {
        GoJsonValue::Null => Ok(Vec::new()),
        GoJsonValue::List(items) => items
            .into_iter()
            .map(|item| match item {
                GoJsonValue::Text(text) => Ok(text),
                GoJsonValue::Null => Ok(String::new()),
                other => Err(mismatch(&other, "string")),
            })
            .collect(),
        other => Err(mismatch(&other, "[]string")),
    }
}

fn is_member_removed_error(error: &StoreError) -> bool {
    let StoreError::Refused(refusal) = error else { return false };
    refusal.error == KeyError::Member(MemberError::Removed)
}

fn server_error() -> MemberRequestError {
    MemberRequestError(StatusCode::INTERNAL_SERVER_ERROR, "Internal Server Error".into())
}

/// Maps a store error about member `id` to etcd's status and message.
fn to_member_request_error(error: StoreError, id: &str) -> MemberRequestError {
    let StoreError::Refused(refused) = &error else {
        tracing::warn!(%error, "membership request failed or timed out");
        return server_error();
    };
    let KeyError::Member(error) = &refused.error else { return server_error() };
    let (status, detail) = match error {
        MemberError::IdExists => (StatusCode::CONFLICT, "membership: ID exists".into()),
        MemberError::UrlExists => (StatusCode::CONFLICT, "membership: peerURL exists".into()),
        MemberError::TooLarge => {
            let max_mib = MAX_PEER_URLS_BYTES >> 20;
            let detail =
                format!("membership: the peer URLs of all members exceed the size limit of {max_mib} MiB");
            (StatusCode::BAD_REQUEST, detail)
        }
        MemberError::NoSuchMember => (StatusCode::NOT_FOUND, format!("No such member: {id}")),
        MemberError::Removed => (StatusCode::GONE, format!("Member permanently removed: {id}")),
        MemberError::AlreadyVoter => (StatusCode::CONFLICT, format!("Member {id} is not a read replica")),
        // etcd has no equivalent of these errors.
        MemberError::LastVoter | MemberError::ListChanged | MemberError::OtherDataDir => {
            return server_error();
        }
    };
    MemberRequestError(status, detail)
}

impl MemberRequestError {
    /// Builds the error response. Unlike a successful response, it has no trailing newline.
    fn into_response(self) -> Response {
        let Self(status, detail) = self;
        message_response(status, detail.as_bytes())
    }
}

fn with_cluster_id(store: &Store, mut response: Response) -> Response {
    set_cluster_header(response.headers_mut(), store.node().identity().cluster);
    response
}

fn no_content() -> Response {
    let mut response = Response::new(Bytes::new().into());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

fn json_line_response(status: StatusCode, body: &impl Serialize) -> Response {
    // Serializing structs of strings and numbers cannot fail.
    let text = serde_json::to_string(body).unwrap_or_default();
    // Escape like Go's encoder. These characters occur only inside strings.
    let text = text.replace('<', "\\u003c").replace('>', "\\u003e").replace('&', "\\u0026");
    json(status, (text + "\n").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_is_parsed_as_in_go() {
        let urls = |text: &str| parse_member_request(text.as_bytes()).map(|input| input.peer_urls);
        assert_eq!(urls(r#"{"PEERurls":["http://h:1"],"x":5}"#), Ok(vec!["http://h:1".into()]));
        assert_eq!(
            urls(r#"{"peerURLs":["http://h:1"],"peerURLs":["http://i:1"]}"#),
            Ok(vec!["http://i:1".into()])
        );
        assert_eq!(urls("{}"), Err("no valid URLs given".into()));
        assert_eq!(urls("null"), Err("no valid URLs given".into()));
        assert_eq!(
            urls(r#"{"peerURLs":[5]}"#),
            Err("json: cannot unmarshal number into Go struct field .peerURLs of type string".into())
        );
        assert_eq!(
            urls(r#"{"peerURLs":"x"}"#),
            Err("json: cannot unmarshal string into Go struct field .peerURLs of type []string".into())
        );
        assert_eq!(
            urls("[]"),
            Err("json: cannot unmarshal array into Go value of type struct { PeerURLs []string \"json:\\\"peerURLs\\\"\" }".into())
        );
        let replica = parse_member_request(br#"{"peerURLs":["http://h:1"],"isLearner":true}"#).unwrap();
        assert!(replica.is_read_replica);
    }

    #[test]
    fn ids_are_hexadecimal_numbers_of_64_bits() {
        for (text, id) in [("ABC", 0xabc), ("00abc", 0xabc), ("ffffffffffffffff", u64::MAX)] {
            assert_eq!(parse_member_id(text.as_bytes()).ok(), Some(id));
        }
        for text in ["0x12", "abc/def", "11112222333344445", "+1", "-1", "zz"] {
            let Err(MemberRequestError(StatusCode::NOT_FOUND, detail)) = parse_member_id(text.as_bytes())
            else {
                panic!("{text}")
            };
            assert_eq!(detail, format!("No such member: {text}"));
        }
    }
}
