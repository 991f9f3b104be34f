//! `/ui/api/logs`: streams a unit's log from the agent of its machine.
//!
//! The agent sees the dashboard's certificate and not the user's, so the dashboard applies the agent's rules itself.

use std::time::Duration;

use jiff::Timestamp;
use serde::Serialize;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::bytes::Bytes;

use super::details::require_present_machine;
use super::error::ApiError;
use super::live::encode_event;
use super::sign_in::Session;
use super::stream::{ACCESS_CHECK_INTERVAL, event_stream};
use super::{ApiCall, ApiResult};
use crate::client::{Client, ResponseLineReader};
use crate::ids::{MachineId, UnitName};
use crate::model::builtin_roles::parse_machine_or_store_user;
use crate::model::unit_record_key;
use crate::ops;
use crate::status::log_entry::{JournalEntry, JournalItem, parse_line};

/// Muster's own services, whose logs the dashboard shows when a machine is selected without a unit.
const MUSTER_SERVICES: [&str; 3] = ["muster-agent.service", "muster-rebootd.service", "muster-store.service"];
const DEFAULT_LINE_COUNT: u32 = 200;
const MAX_LINES: u32 = 10_000;
const MAX_LINE_BYTES: usize = 16 << 10;
/// Batch size at which log lines are sent without waiting for more.
const MAX_BATCH_BYTES: usize = 64 << 10;
/// Time to wait for further log lines before a batch is sent.
const BATCH_DELAY: Duration = Duration::from_millis(50);
/// Priority shown for a log entry that has none: syslog's `info`.
const DEFAULT_SYSLOG_PRIORITY: u8 = 6;

#[derive(Serialize)]
struct LogLine {
    time: String,
    priority: u8,
    source: String,
    text: String,
}

impl From<JournalEntry> for LogLine {
    fn from(entry: JournalEntry) -> Self {
        let cut = |mut text: String| {
            if text.len() > MAX_LINE_BYTES {
                text.truncate(text.floor_char_boundary(MAX_LINE_BYTES));
                text.push('…');
            }
            text
        };
        Self {
            time: format!("{:.3}", Timestamp::from_microsecond(entry.time).unwrap_or_default()),
            priority: entry.priority.parse().unwrap_or(DEFAULT_SYSLOG_PRIORITY),
            source: cut(entry.identifier),
            text: cut(entry.message),
        }
    }
}

/// Fails unless the user may read the logs of `units`. This requires write permission on each unit. For cluster units,
/// read permission is enough, unless the user is the account of a machine or store node.
async fn require_access(
    session: &Session,
    units: &[UnitName],
    is_cluster_unit: bool,
) -> Result<(), ApiError> {
    session.require_active()?;
    let user = session.account.name().unwrap_or("guest");
    for unit in units {
        let permissions = session.account.permissions(&unit_record_key(unit)).await;
        let may_read = permissions.read && is_cluster_unit && parse_machine_or_store_user(user).is_none();
        if !permissions.write && !may_read {
            return Err(ApiError::forbidden(format!("user {user} may not read the log of {unit}")));
        }
    }
    Ok(())
}

pub async fn open_log_stream(call: &ApiCall, client: &Client, session: Session) -> ApiResult {
    let (unit, id) = (call.optional_param::<UnitName>("unit")?, call.required_param::<MachineId>("machine")?);
    let lines = call.optional_param("lines")?.unwrap_or(DEFAULT_LINE_COUNT);
    if lines > MAX_LINES {
        return Err(ApiError::bad_request(format!("at most {MAX_LINES} earlier lines can be shown")));
    }
    let (is_cluster_unit, units) = match unit {
        Some(unit) => (ops::is_cluster_unit(client, &unit).await?, vec![unit]),
        None => (false, MUSTER_SERVICES.iter().filter_map(|name| name.parse().ok()).collect()),
    };
    require_access(&session, &units, is_cluster_unit).await?;
    let permit = call.dashboard.log_stream_permits.clone().try_acquire_owned();
    let permit = permit
        .map_err(|_| ApiError::too_many_requests("too many logs are open; use another member's dashboard"))?;
    let machine = require_present_machine(client, &id).await?;
    let agents = call.dashboard.agent_client(&machine)?;
    let mut parameters = vec![("follow", "true".to_string()), ("lines", lines.to_string())];
    parameters.extend(units.iter().map(|unit| ("unit", unit.to_string())));
    event_stream(permit, |events| async move {
        let access_lost = async {
            loop {
                sleep(ACCESS_CHECK_INTERVAL).await;
                if let Err(error) = require_access(&session, &units, is_cluster_unit).await {
                    return error;
                }
            }
        };
        let forwarding =
            async { forward_lines(agents.get(&id, "journal", &parameters).await?, &id, &events).await };
        tokio::select! {
            error = access_lost => error,
            result = forwarding => {
                let reason = result.err().unwrap_or_else(|| "its agent closed the connection".into());
                ApiError::unavailable(format!("cannot read the log on {}: {reason}", machine.hostname))
            }
        }
    })
}

/// Forwards the agent's log lines to the browser in batches. A slow browser applies backpressure to the agent.
async fn forward_lines(
    mut response: ResponseLineReader,
    id: &MachineId,
    events: &mpsc::Sender<Bytes>,
) -> Result<(), String> {
    let (mut batch, mut bytes, mut send_at) = (Vec::<LogLine>::new(), 0, Instant::now());
    loop {
        let next = match batch.is_empty() {
            true => Ok(response.next().await),
            false => timeout_at(send_at, response.next()).await,
        };
        let (mut is_live, mut end) = (false, None);
        match next {
            Ok(Ok(Some(line))) => match parse_line(id, &line) {
                Some(JournalItem::Entry(entry)) => {
                    if batch.is_empty() {
                        send_at = Instant::now() + BATCH_DELAY;
                    }
                    batch.push(entry.into());
                    bytes += line.len();
                    if bytes < MAX_BATCH_BYTES {
                        continue;
                    }
                }
                Some(JournalItem::Position(_)) => is_live = true,
                Some(JournalItem::Error(error)) => end = Some(Err(error)),
                None => {}
            },
            Ok(result) => end = Some(result.map(drop)),
            Err(_) => {}
        }
        // Send errors can be ignored: if the page has closed, `event_stream` drops this future.
        if !batch.is_empty() {
            let _ = events.send(encode_event("lines", &std::mem::take(&mut batch))).await;
            bytes = 0;
        }
        if is_live {
            let _ = events.send(encode_event("live", &json!({}))).await;
        }
        if let Some(end) = end {
            return end;
        }
    }
}
