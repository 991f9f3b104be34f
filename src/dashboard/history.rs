//! Serves the cluster's event timeline, the explanations of `muster why`, and recent events for open dashboard pages.

use std::time::Duration;

use serde::Serialize;
use serde_json::json;

use muster_base::ids::{MachineId, UnitName};
use muster_client::Client;
use muster_model::RecordTime;
use muster_timeline::{
    self as timeline, EventKind, ExplanationSubject, TimelineEvent, TimelineFeed, TimelineQuery,
};

use super::error::ApiError;
use super::rows::EventRow;
use super::tables::MAX_RECENT_EVENTS;
use super::{ApiCall, ApiResult, json_response};

const DEFAULT_EVENT_LIMIT: usize = 1000;
const MAX_EVENTS: usize = 10_000;
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Minimum time between two reads of new events, so that a busy cluster costs few requests.
const MIN_READ_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) async fn show_timeline(call: &ApiCall, client: &Client) -> ApiResult {
    let limit = call.optional_param("limit")?.unwrap_or(DEFAULT_EVENT_LIMIT);
    if limit > MAX_EVENTS {
        return Err(ApiError::bad_request(format!("at most {MAX_EVENTS} events can be read at once")));
    }
    let query = TimelineQuery {
        since: call.optional_param("since")?,
        until: call.optional_param("until")?,
        unit: call.optional_param::<UnitName>("unit")?.map(|unit| unit.to_string()),
        machine: call.optional_param::<MachineId>("machine")?.map(|id| id.to_string()),
        severity: call.optional_param("severity")?,
        fold: call.optional_param("fold")?.unwrap_or_default(),
        limit: Some(limit),
    };
    let timeline = timeline::fetch(client, &query).await?;
    let events: Vec<EventRow> = timeline.events.into_iter().map(EventRow::from).collect();
    json_response(
        json!({ "events": events, "truncated": timeline.truncated, "journal_since": timeline.journal_since.map(RecordTime::new) }),
    )
}

#[derive(Serialize)]
struct ExplanationResponse {
    lines: Vec<String>,
    times: Vec<Option<RecordTime>>,
}

pub(crate) async fn explain_unit_or_machine(call: &ApiCall, client: &Client) -> ApiResult {
    let subject =
        match (call.optional_param::<UnitName>("unit")?, call.optional_param::<MachineId>("machine")?) {
            (Some(unit), None) => ExplanationSubject::Unit(unit.to_string()),
            (None, Some(id)) => ExplanationSubject::Machine(id.to_string()),
            _ => return Err(ApiError::bad_request("expected either the parameter unit or machine")),
        };
    let found = timeline::fetch_explanation(client, &subject).await?;
    let causes = found
        .causes
        .into_iter()
        .map(|cause| (format!("because {}", cause.text), Some(RecordTime::new(cause.time))));
    let notes = found.notes.into_iter().map(|note| (note, None));
    let (lines, times) =
        [(found.summary, found.since.map(RecordTime::new))].into_iter().chain(causes).chain(notes).unzip();
    json_response(ExplanationResponse { lines, times })
}

/// Converts `events` to rows for the event stream that all dashboard users receive. Omits changes to users, roles and
/// records such as join tokens, because not every user may read them.
fn rows_visible_to_all_users(events: Vec<TimelineEvent>) -> Vec<EventRow> {
    let is_shared =
        |event: &TimelineEvent| !matches!(event.kind, EventKind::AccessChanged | EventKind::RecordChanged);
    events.into_iter().filter(is_shared).map(EventRow::from).collect()
}

/// Publishes the latest timeline events and then each new one. Publishes an error message if reading fails.
pub(crate) async fn follow_timeline(client: Client, publish: impl Fn(Result<Vec<EventRow>, String>)) {
    let query = TimelineQuery { limit: Some(MAX_RECENT_EVENTS), ..TimelineQuery::default() };
    let mut feed = loop {
        match Box::pin(timeline::fetch(&client, &query)).await {
            Ok(latest) => {
                publish(Ok(rows_visible_to_all_users(latest.events)));
                break TimelineFeed::from_position(client.clone(), query, latest.position);
            }
            Err(error) => publish(Err(ApiError::from(error).message)),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    };
    loop {
        let mut next = Box::pin(feed.next());
        // If the long poll is still pending after the delay, the store works again: clear the earlier error.
        let result = tokio::time::timeout(RETRY_DELAY, &mut next).await;
        let result = match result {
            Ok(result) => result,
            Err(_) => {
                publish(Ok(Vec::new()));
                next.await
            }
        };
        let delay = if result.is_ok() { MIN_READ_INTERVAL } else { RETRY_DELAY };
        publish(result.map(rows_visible_to_all_users).map_err(|error| ApiError::from(error).message));
        tokio::time::sleep(delay).await;
    }
}
