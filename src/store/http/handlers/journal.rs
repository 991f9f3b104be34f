//! Serves `GET /muster/v1/journal`: the entries of this node's journal that the caller may read.

use std::time::Duration;

use tokio_util::bytes::Bytes;
use url::form_urlencoded;
use warp::http::{Method, StatusCode};
use warp::reply::Response;

use muster_keyspace::Key;
use muster_model::UNITS_DIR;
use muster_model::journal::{JournalPage, JournalQuery, JournalSelector, MAX_TOPICS, MAX_WAIT_SECONDS};

use crate::http::HandlerContext;
use crate::http::authorization::{self, Authorization};
use crate::http::head::RequestHead;
use crate::http::response::{json, message_response, method_not_allowed};
use crate::journal::{Journal, JournalReadError, JournalReadPermissions};
use crate::limits::MAX_SMALL_RESPONSE_BYTES;
use crate::{Consistency, ResourcePermit};

/// Maximum time that a journal read waits for this node to catch up with the leader. After that, the read returns the
/// local entries, which may be stale.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);

enum JournalRequestError {
    Invalid(String),
    Denied,
    Journal(JournalReadError),
}

pub(crate) async fn handle(api: &HandlerContext, head: RequestHead<'_>) -> Response {
    if *head.method != Method::GET {
        return method_not_allowed("GET");
    }
    let (status, message) = match serve_journal_page(api, head).await {
        Ok(response) => return response,
        Err(JournalRequestError::Invalid(problem)) => (StatusCode::BAD_REQUEST, problem),
        Err(JournalRequestError::Denied) => (StatusCode::UNAUTHORIZED, "Insufficient credentials".into()),
        Err(JournalRequestError::Journal(error @ JournalReadError::Busy)) => {
            (StatusCode::SERVICE_UNAVAILABLE, error.to_string())
        }
        Err(JournalRequestError::Journal(error)) => (StatusCode::CONFLICT, error.to_string()),
    };
    message_response(status, message.as_bytes())
}

/// A response body that holds a reservation from the memory budget for large responses until it is sent.
struct BodyWithMemoryPermit {
    json: Vec<u8>,
    _permit: Option<ResourcePermit>,
}

impl AsRef<[u8]> for BodyWithMemoryPermit {
    fn as_ref(&self) -> &[u8] {
        &self.json
    }
}

async fn serve_journal_page(
    api: &HandlerContext,
    head: RequestHead<'_>,
) -> Result<Response, JournalRequestError> {
    let mut query = parse_query(head.query).map_err(JournalRequestError::Invalid)?;
    let mut access = authorization::authenticate(api, head).await.map_err(|_| JournalRequestError::Denied)?;
    let journal =
        api.store.feed.journal.as_ref().ok_or(JournalRequestError::Journal(JournalReadError::Disabled))?;
    if query.wait_seconds == 0 {
        let barrier = api.store.wait_for_consistency(Consistency::Linearizable);
        let _ = tokio::time::timeout(
            api.store.node().timeouts().add_latency_allowance(CATCH_UP_TIMEOUT),
            barrier,
        )
        .await;
    }
    let deadline = tokio::time::Instant::now() + Duration::from_secs(query.wait_seconds);
    let page = loop {
        let page = read_page(api, head, journal, &query, &mut access).await?;
        if !page.entries.is_empty() || page.next.is_some() || query.wait_seconds == 0 {
            break page;
        }
        query.after = query.after.max(Some(page.head));
        tokio::select! {
            biased;
            () = api.stop.cancelled() => break page,
            () = tokio::time::sleep_until(deadline) => break page,
            () = journal.wait_for_entry(&query) => {}
        }
    };
    let body = serde_json::to_vec(&page).map_err(|error| JournalRequestError::Invalid(error.to_string()))?;
    // Fail at once if the memory budget is exhausted. Waiting would keep the rendered page in memory, outside the
    // budget.
    let permit = match body.len() > MAX_SMALL_RESPONSE_BYTES {
        true => Some(
            api.store
                .limits()
                .try_reserve_response_memory()
                .ok_or(JournalRequestError::Journal(JournalReadError::Busy))?,
        ),
        false => None,
    };
    Ok(json(StatusCode::OK, Bytes::from_owner(BodyWithMemoryPermit { json: body, _permit: permit })))
}

async fn read_page(
    api: &HandlerContext,
    head: RequestHead<'_>,
    journal: &Journal,
    query: &JournalQuery,
    access: &mut Authorization,
) -> Result<JournalPage, JournalRequestError> {
    access.recheck_if_changed().await.map_err(|_| JournalRequestError::Denied)?;
    let auth = api.store.auth().borrow().clone();
    let rights = JournalReadPermissions { auth, user: authorization::unverified_user_name(head) };
    let may_read = |key: &str| rights.may_read(key.as_bytes());
    let is_allowed = match &query.selector {
        JournalSelector::Key { key, recursive } => {
            may_read(key) || *recursive && may_read(&format!("{key}/"))
        }
        JournalSelector::Topics(_) => !rights.is_guest() || may_read(&format!("{UNITS_DIR}/")),
    };
    if !is_allowed {
        return Err(JournalRequestError::Denied);
    }
    journal.read(query.clone(), rights).await.map_err(JournalRequestError::Journal)
}

fn parse_query(text: &str) -> Result<JournalQuery, String> {
    let mut query = JournalQuery::for_key("", false);
    let (mut key, mut recursive, mut topics) = (None, false, Vec::new());
    for (name, value) in form_urlencoded::parse(text.as_bytes()) {
        let invalid = |expected: &str| format!("invalid value for {name}: expected {expected}");
        match &*name {
            "key" => {
                key = Some(Key::parse(value.as_bytes()).ok_or_else(|| invalid("a key without . and .."))?)
            }
            "recursive" => recursive = value.parse().map_err(|_| invalid("true or false"))?,
            "topic" => topics.push(value.to_string()),
            "after" => query.after = Some(value.parse().map_err(|_| invalid("a store index"))?),
            "before" => query.before = Some(value.parse().map_err(|_| invalid("a store index"))?),
            "since" => query.since = Some(value.parse().map_err(|_| invalid("an RFC 3339 time"))?),
            "until" => query.until = Some(value.parse().map_err(|_| invalid("an RFC 3339 time"))?),
            "order" if value == "oldest" || value == "newest" => query.newest_first = value == "newest",
            "order" => return Err(invalid("oldest or newest")),
            "limit" => {
                query.limit =
                    value.parse().ok().filter(|it| *it > 0).ok_or_else(|| invalid("a positive number"))?;
            }
            "wait" => {
                let seconds = value.parse().ok().filter(|it| *it <= MAX_WAIT_SECONDS);
                query.wait_seconds =
                    seconds.ok_or_else(|| invalid(&format!("at most {MAX_WAIT_SECONDS} seconds")))?;
            }
            _ => return Err(format!("unknown parameter {name}")),
        }
    }
    query.selector = match (key, topics.len()) {
        (Some(key), 0) => {
            JournalSelector::Key { key: String::from_utf8_lossy(key.as_bytes()).into_owned(), recursive }
        }
        (None, 1..=MAX_TOPICS) => JournalSelector::Topics(topics),
        _ => {
            return Err(format!(
                "expected a key or 1 to {MAX_TOPICS} topics, as in ?key=/a or ?topic=cluster"
            ));
        }
    };
    Ok(query)
}
