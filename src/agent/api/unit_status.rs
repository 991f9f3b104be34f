//! Reads the text of `systemctl status` for the agent's API, followed by the unit's latest journal lines.
//!
//! The journal lines are read with journalctl. In a container, systemctl may look for them under the wrong boot id and
//! find none.

use futures_util::{Stream, StreamExt, stream};

use muster_base::ids::UnitName;
use muster_systemd::journal::{JournalError, JournalQuery, JournalReadMode, latest_lines_by_unit};
use muster_systemd::systemctl;

use super::fleet::AgentApiError;

/// Default number of journal lines in a unit status response, the same as in `systemctl status`.
const DEFAULT_STATUS_LINES: u32 = 10;

/// Number of units that share a systemctl and two journalctl processes.
const UNITS_PER_BATCH: usize = 50;

/// Number of units that one request reads at a time if a batch does not cover them.
const CONCURRENT_SINGLE_READS: usize = 8;

/// Returns the exit status of `systemctl status`, and the text.
pub(super) async fn read_status(
    unit: &UnitName,
    query: JournalQuery,
) -> Result<(i32, String), AgentApiError> {
    let (code, status) = run_systemctl(unit).await?;
    Ok((code, format!("{status}\n{}", read_log(unit, &query).await?)))
}

/// Yields the text of [`read_status`] for each of `units`, in any order.
pub(super) fn read_status_texts<'a>(
    units: &'a [UnitName],
    query: &'a JournalQuery,
) -> impl Stream<Item = (Result<String, AgentApiError>, UnitName)> + Send + 'a {
    let reads = stream::iter(units.chunks(UNITS_PER_BATCH)).then(move |batch| read_batch(batch, query));
    let complete = move |parts| complete_text(parts, query);
    reads.boxed().flat_map(stream::iter).map(complete).buffer_unordered(CONCURRENT_SINGLE_READS)
}

/// The parts of a unit's text that a batch has yielded.
struct StatusParts {
    unit: UnitName,
    status: Option<String>,
    log: Option<String>,
}

async fn read_batch(units: &[UnitName], query: &JournalQuery) -> Vec<StatusParts> {
    let has_filter = *query != JournalQuery { lines: query.lines, ..JournalQuery::default() };
    let logs = async {
        match has_filter {
            true => Vec::new(),
            false => latest_lines_by_unit(units, query.lines.unwrap_or(DEFAULT_STATUS_LINES)).await,
        }
    };
    let (statuses, logs) = tokio::join!(systemctl::status_texts(units), logs);
    let (mut statuses, mut logs) = (statuses.into_iter().flatten(), logs.into_iter());
    let parts = |unit: &UnitName| StatusParts {
        unit: unit.clone(),
        status: statuses.next(),
        log: logs.next().flatten(),
    };
    units.iter().map(parts).collect()
}

async fn complete_text(
    parts: StatusParts,
    query: &JournalQuery,
) -> (Result<String, AgentApiError>, UnitName) {
    let StatusParts { unit, status, log } = parts;
    if status.is_none() || log.is_none() {
        tracing::debug!(%unit, "the shared output does not cover the unit's status or log; reading it alone");
    }
    let text = async {
        let status = match status {
            Some(status) => status,
            None => run_systemctl(&unit).await?.1,
        };
        let log = match log {
            Some(log) => log,
            None => read_log(&unit, query).await?,
        };
        Ok(format!("{status}\n{log}"))
    };
    (text.await, unit)
}

async fn run_systemctl(unit: &UnitName) -> Result<(i32, String), AgentApiError> {
    systemctl::status(unit).await.map_err(|error| AgentApiError::internal(format!("systemctl: {error}")))
}

async fn read_log(unit: &UnitName, query: &JournalQuery) -> Result<String, AgentApiError> {
    let internal_error = |error: JournalError| AgentApiError::internal(error.to_string());
    let lines = query.lines.or(Some(DEFAULT_STATUS_LINES));
    let recent = JournalQuery { units: vec![unit.clone()], lines, this_boot: true, ..query.clone() };
    let mut lines =
        recent.read(&JournalReadMode::Formatted("short".into(), false)).map_err(internal_error)?;
    let mut text = String::new();
    while let Some(line) = lines.next().await.map_err(internal_error)? {
        text.push_str(&String::from_utf8_lossy(&line));
    }
    Ok(text)
}
