//! `muster unit history` and `rollback`.

use serde::Serialize;

use crate::cli::commands::unit::change::{replace_unit_file, wait_and_combine_failures};
use crate::cli::commands::unit::progress::AwaitedUnitState;
use crate::cli::commands::unit::{WaitArgs, unit_name};
use crate::cli::terminal::{say, table};
use crate::cli::{Failure, Format};
use crate::client::Client;
use crate::ids::UnitName;
use crate::model::records::unit::{DesiredUnitState, UnitRecord, UnitRevision};
use crate::ops;
use crate::status::ClusterView;
use crate::status::update_status::{UpdateState, UpdateStatus, rollback_revision};

/// A stored unit with the revisions of its unit file. Replicas have no history of their own.
pub(super) struct UnitHistory {
    pub unit: UnitName,
    pub record: UnitRecord,
    /// Revisions of the unit file, oldest first; never empty.
    pub revisions: Vec<UnitRevision>,
}

impl UnitHistory {
    pub async fn load(client: &Client, argument: &str) -> Result<Self, Failure> {
        let unit = unit_name(argument)?;
        let record = ops::require_record(client, &unit).await?;
        Ok(Self { unit, revisions: ops::revisions(&record), record })
    }

    pub fn current_revision(&self) -> u64 {
        self.revisions.last().map_or(1, |current| current.revision)
    }

    pub fn find(&self, number: u64) -> Result<&UnitRevision, Failure> {
        let unit = &self.unit;
        self.revisions.iter().find(|it| it.revision == number).ok_or_else(|| {
            match self.revisions.as_slice() {
                [only] => Failure::new(format!("{unit} has only revision {}", only.revision)),
                _ => {
                    Failure::new(format!("{unit} has no revision {number}; run `muster unit history {unit}`"))
                }
            }
        })
    }

    pub async fn read_text(&self, client: &Client, number: u64) -> Result<String, Failure> {
        Ok(ops::read_revision(client, &self.unit, self.find(number)?).await?)
    }
}

#[derive(Serialize)]
struct HistoryRow {
    #[serde(flatten)]
    revision: UnitRevision,
    current: bool,
    /// Number of active units that run this revision's unit file. If several revisions have identical files, the units
    /// are counted only for the latest of those revisions.
    active: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    update: Option<UpdateState>,
}

pub(super) async fn print_history(
    client: &Client,
    argument: &str,
    revision: Option<u64>,
    format: Format,
) -> Result<(), Failure> {
    let history = UnitHistory::load(client, argument).await?;
    if let Some(number) = revision {
        return say::print_data(&history.read_text(client, number).await?);
    }
    let view = ClusterView::load(client).await?;
    let is_own = |unit: &UnitName| *unit == history.unit || unit.template().as_ref() == Some(&history.unit);
    let states =
        || view.states.iter().filter(|(unit, _)| is_own(unit)).flat_map(|(_, states)| states.values());
    let row = |revision: &UnitRevision| {
        let UnitRevision { revision: number, hash, .. } = revision;
        let is_latest = !history.revisions.iter().any(|it| it.hash == *hash && it.revision > *number);
        let active = states().filter(|state| is_latest && state.active.is_running() && state.hash == *hash);
        let current = *number == history.current_revision();
        let update = UpdateStatus::latest_for_template(&view, &history.unit)
            .filter(|_| current)
            .map(|status| status.state);
        HistoryRow { revision: revision.clone(), current, active: active.count(), update }
    };
    let rows: Vec<HistoryRow> = history.revisions.iter().map(row).collect();
    if format == Format::Json {
        jsonln!(serde_json::to_string_pretty(&rows)?);
        return Ok(());
    }
    let cells = |row: &HistoryRow| {
        let UnitRevision { revision, hash, since, by } = &row.revision;
        let note = match (row.current, row.update) {
            (_, Some(state)) => format!("current; update {state}"),
            (true, None) => "current".into(),
            (false, None) => String::new(),
        };
        let since = since.map(|since| since.to_string()).unwrap_or_default();
        vec![
            revision.to_string(),
            hash.chars().take(7).collect(),
            since,
            by.clone(),
            row.active.to_string(),
            note,
        ]
    };
    let header = ["REVISION", "HASH", "SINCE", "BY", "ACTIVE", "NOTE"];
    out!("{}", table::render(&header, &rows.iter().map(cells).collect::<Vec<_>>()));
    Ok(())
}

/// Submits the unit file of an earlier revision as a new revision.
pub(super) async fn roll_back(
    client: &Client,
    argument: &str,
    to: Option<u64>,
    wait_args: WaitArgs,
) -> Result<(), Failure> {
    let history = UnitHistory::load(client, argument).await?;
    let UnitHistory { unit, record, .. } = &history;
    let view = ClusterView::load(client).await?;
    let number = to.unwrap_or_else(|| rollback_revision(&view, unit, history.current_revision()));
    let text = ops::parse_unit_for_rollback(unit, record, history.read_text(client, number).await?)?;
    if text.record.hash == record.hash {
        outln!("{unit}: the current unit file is already that of revision {number}");
        return Ok(());
    }
    let generation = replace_unit_file(client, unit, &text, |_| {}).await?;
    outln!("{unit}: submitted the unit file of revision {number}");
    let is_started = record.desired == DesiredUnitState::Launched;
    let goals = is_started.then(|| (unit.clone(), AwaitedUnitState::Started(generation)));
    wait_and_combine_failures(client, goals.into_iter().collect(), Vec::new(), wait_args).await
}
