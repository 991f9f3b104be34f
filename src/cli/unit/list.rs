//! `muster unit ls`.

use serde::Serialize;

use super::job_status::{has_job_failed, job_note, job_state, next_run_text};
use super::update_status;
use super::view::{ClusterView, LiveClusterView};
use super::{adopt, combine_failures, names};
use crate::cli::terminal::say;
use crate::cli::terminal::{screen::RefreshingScreen, table};
use crate::cli::{Failure, Format};
use crate::client::Client;
use crate::clock::wall_time;
use crate::ids::{MachineId, UnitName};
use crate::model::options::UnitPatterns;
use crate::model::replicas;
use crate::model::timer_services::timer_of;
use crate::model::unit::{DesiredUnitState, PlacementRecord, UnitRecord, UnitState};

/// One row of the list: a unit on one machine, or an unplaced unit.
#[derive(Debug, Serialize)]
pub(in crate::cli) struct UnitRow {
    pub unit: UnitName,
    /// Desired state; `None` if the unit is adopted, was destroyed, or its record is unreadable.
    pub desired: Option<DesiredUnitState>,
    pub machine: Option<MachineId>,
    pub hostname: Option<String>,
    /// State reported by the machine.
    #[serde(flatten)]
    pub state: Option<UnitState>,
    /// Explains why the unit is not in its desired state.
    pub note: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub adopted: bool,
}

impl UnitRow {
    /// Whether the unit has failed, or should run but is neither running nor starting.
    pub fn needs_attention(&self, view: &ClusterView) -> bool {
        if self.adopted {
            return view
                .adoptions_of(&self.unit)
                .any(|it| self.machine.as_ref() == Some(&it.machine) && !it.is_healthy());
        }
        let record = view.units.get(&self.unit);
        let should_run = self.desired == Some(DesiredUnitState::Launched)
            && !self.unit.is_template()
            && !view.is_finished(&self.unit);
        let Some(state) = &self.state else {
            let has_reason = |record: &PlacementRecord| record.machine.is_none() && !record.reason.is_empty();
            let is_lost = self.machine.as_ref().is_some_and(|id| !view.machines.contains_key(id));
            let is_unplaced = view.placements.get(&self.unit).is_some_and(has_reason);
            return view.parse_errors.contains_key(&self.unit) || should_run && (is_lost || is_unplaced);
        };
        if let Some(job) = job_state(view, &self.unit) {
            return should_run && has_job_failed(job) || !state.error.is_empty();
        }
        let is_here = record.is_some_and(|record| record.options.global)
            || view.placed_on(&self.unit) == self.machine.as_ref();
        let has_ended = state.active == "inactive" && !state.finished;
        let is_up_to_date = record.is_some_and(|record| state.unit_generation >= record.generation);
        state.active == "failed"
            || state.sub == "auto-restart"
            || !state.error.is_empty()
            || should_run && is_here && has_ended && is_up_to_date
    }
}

pub(super) struct UnitFilter {
    /// Patterns to match, each with the argument that it was parsed from. An empty list matches all units.
    patterns: Vec<(String, UnitPatterns)>,
    /// Also list templates and units whose desired state is inactive.
    include_inactive: bool,
}

impl UnitFilter {
    /// Builds a filter that selects the units matching the names or patterns in `names`, including templates and
    /// inactive units. If `names` is empty, the filter selects every unit, but omits templates and inactive units unless
    /// `all` is set.
    pub fn new(names: &[String], all: bool) -> Result<Self, Failure> {
        let pattern = |name: &String| Ok((name.clone(), names::parse_pattern(name)?));
        let patterns: Vec<_> = names.iter().map(pattern).collect::<Result<_, Failure>>()?;
        Ok(Self { include_inactive: all || !patterns.is_empty(), patterns })
    }

    fn rows(&self, view: &ClusterView) -> Vec<UnitRow> {
        let mut rows = unit_rows(view, self.include_inactive);
        if !self.patterns.is_empty() {
            rows.retain(|row| self.patterns.iter().any(|(_, pattern)| pattern.matches(&row.unit)));
        }
        rows
    }

    /// Fails if a name or pattern matches no row.
    fn require_matches(&self, rows: &[UnitRow]) -> Result<(), Failure> {
        let is_empty = |pattern: &UnitPatterns| !rows.iter().any(|row| pattern.matches(&row.unit));
        let unmatched = self.patterns.iter().filter(|(_, pattern)| is_empty(pattern));
        combine_failures(
            unmatched.map(|(name, _)| Failure::new(format!("no unit matches \"{name}\""))).collect(),
        )
    }
}

pub(super) async fn list_units(
    client: &Client,
    filter: &UnitFilter,
    watch: bool,
    format: Format,
) -> Result<(), Failure> {
    if watch {
        return watch_unit_list(client, filter, format).await;
    }
    let view = ClusterView::load(client).await?;
    let rows = filter.rows(&view);
    let match_result = filter.require_matches(&rows);
    if match_result.is_ok() || !rows.is_empty() {
        say::print_formatted(format, &format_rows(&view, &rows, format)?)?;
    }
    match_result
}

/// Returns the rows that match the filter.
///
/// # Errors
/// A name or pattern matches no unit.
pub(super) fn matching_rows(view: &ClusterView, filter: &UnitFilter) -> Result<Vec<UnitRow>, Failure> {
    let rows = filter.rows(view);
    filter.require_matches(&rows).map(|()| rows)
}

/// Prints the list after each change. On a terminal, redraws it in place.
async fn watch_unit_list(client: &Client, filter: &UnitFilter, format: Format) -> Result<(), Failure> {
    let mut live = LiveClusterView::open(client);
    let mut screen = RefreshingScreen::new(format);
    loop {
        if let Some(view) = live.view() {
            screen.show(format_rows(&view, &filter.rows(&view), format)?)?;
        }
        live.changed().await;
    }
}

fn format_rows(view: &ClusterView, rows: &[UnitRow], format: Format) -> Result<String, Failure> {
    Ok(match format {
        Format::Json => format!("{}\n", serde_json::to_string_pretty(rows)?),
        Format::Simple => simple_table(view, rows),
        Format::Extended => extended_table(rows),
    })
}

pub(in crate::cli) const COLUMNS: [&str; 5] = ["UNIT", "MACHINE", "ACTIVE", "SUB", "NOTE"];

pub(in crate::cli) fn simple_table(view: &ClusterView, rows: &[UnitRow]) -> String {
    table::render(&COLUMNS, &rows.iter().map(|row| row_cells(view, row)).collect::<Vec<_>>())
}

/// Formats a unit's row as the table cells of `muster unit ls`.
pub(in crate::cli) fn row_cells(view: &ClusterView, row: &UnitRow) -> Vec<String> {
    let (active, sub) = row.state.as_ref().map_or(("", ""), |state| (&state.active, &state.sub));
    let machine = row.machine.as_ref().map(|id| view.machine_name(id)).unwrap_or_default();
    vec![row.unit.to_string(), machine, active.into(), sub.into(), row.note.clone()]
}

fn extended_table(rows: &[UnitRow]) -> String {
    let line = |row: &UnitRow| {
        let state_field = |get: fn(&UnitState) -> String| row.state.as_ref().map(get).unwrap_or_default();
        vec![
            row.unit.to_string(),
            row.desired.map(|desired| desired.to_string()).unwrap_or_default(),
            row.machine.as_ref().map(MachineId::to_string).unwrap_or_default(),
            row.hostname.clone().unwrap_or_default(),
            state_field(|state| state.load.clone()),
            state_field(|state| state.active.clone()),
            state_field(|state| state.sub.clone()),
            state_field(|state| state.main_pid.map(|pid| pid.to_string()).unwrap_or_default()),
            state_field(|state| state.since.clone()),
            state_field(|state| state.hash.chars().take(7).collect()),
            row.note.clone(),
        ]
    };
    let header =
        ["UNIT", "DESIRED", "MACHINE", "HOSTNAME", "LOAD", "ACTIVE", "SUB", "PID", "SINCE", "HASH", "NOTE"];
    table::render_untruncated(&header, &rows.iter().map(line).collect::<Vec<_>>())
}

/// Returns the rows of `muster unit ls`, sorted by unit and machine. Templates and units whose desired state is inactive
/// appear only if `all` is set or a machine reports their state.
pub(in crate::cli) fn unit_rows(view: &ClusterView, all: bool) -> Vec<UnitRow> {
    let mut rows = Vec::new();
    for (unit, record) in &view.units {
        let before = rows.len();
        if let Some(states) = view.states.get(unit) {
            rows.extend(
                states.iter().map(|(id, state)| row_from_unit_state(view, unit, Some(record), id, state)),
            );
        }
        let placed = view.placed_on(unit);
        let is_reported =
            placed.is_some_and(|id| rows[before..].iter().any(|row| row.machine.as_ref() == Some(id)));
        let wanted = record.desired > DesiredUnitState::Inactive && !unit.is_template();
        // An unplaced unit may already have a row from its previous machine.
        let unreported = match record.options.global || placed.is_none() {
            true => rows.len() == before,
            false => !is_reported,
        };
        if wanted && unreported || all && rows.len() == before {
            rows.push(row_without_unit_state(view, unit, record));
        }
    }
    for (unit, states) in view.states.iter().filter(|(unit, _)| !view.units.contains_key(*unit)) {
        rows.extend(states.iter().map(|(id, state)| row_from_unit_state(view, unit, None, id, state)));
    }
    for (unit, why) in &view.parse_errors {
        let (unit, note) = (unit.clone(), why.clone());
        rows.push(UnitRow {
            unit,
            desired: None,
            machine: None,
            hostname: None,
            state: None,
            note,
            adopted: false,
        });
    }
    rows.extend(view.adopted.iter().map(|adopted| UnitRow {
        unit: adopted.unit.clone(),
        desired: None,
        machine: Some(adopted.machine.clone()),
        hostname: view.machines.get(&adopted.machine).map(|info| info.hostname.clone()),
        state: adopted.report.as_ref().map(|report| report.state.clone()),
        note: adopt::note(view, adopted),
        adopted: true,
    }));
    rows.sort_by(|a, b| (&a.unit, &a.machine).cmp(&(&b.unit, &b.machine)));
    rows
}

/// Builds the table row for a unit whose state was reported by machine `id`.
fn row_from_unit_state(
    view: &ClusterView,
    unit: &UnitName,
    record: Option<&UnitRecord>,
    id: &MachineId,
    state: &UnitState,
) -> UnitRow {
    UnitRow {
        unit: unit.clone(),
        desired: record.map(|record| record.desired),
        machine: Some(id.clone()),
        hostname: view.machines.get(id).map(|info| info.hostname.clone()),
        state: Some(state.clone()),
        note: note_cell(view, unit, record, id, state),
        adopted: false,
    }
}

/// Returns the text of the NOTE column: an explanation of the unit's state, followed by any local modifications on the
/// machine.
fn note_cell(
    view: &ClusterView,
    unit: &UnitName,
    record: Option<&UnitRecord>,
    id: &MachineId,
    state: &UnitState,
) -> String {
    let explanation = explain_unit_state(view, unit, record, id, state);
    let drift = (!state.drift.is_empty()).then(|| format!("drift: {}", state.drift.join(", ")));
    let notes: Vec<String> = [explanation].into_iter().filter(|note| !note.is_empty()).chain(drift).collect();
    notes.join("; ")
}

fn explain_unit_state(
    view: &ClusterView,
    unit: &UnitName,
    record: Option<&UnitRecord>,
    id: &MachineId,
    state: &UnitState,
) -> String {
    if !state.error.is_empty() {
        let next_run = job_state(view, unit).map(|_| format!("; {}", next_run_text(view, unit, wall_time())));
        return format!("{}{}", state.error, next_run.unwrap_or_default());
    }
    let Some(record) = record else {
        let is_lost = unit.template().is_some_and(|template| view.parse_errors.contains_key(&template));
        return if is_lost {
            "left unchanged: its template cannot be read"
        } else {
            "destroyed, being removed"
        }
        .into();
    };
    if unit.is_template() {
        return "template for socket connections".into();
    }
    if !record.options.global && view.placed_on(unit) != Some(id) {
        return match view.placed_on(unit) {
            Some(other) => format!("placed on {} now", view.machine_name(other)),
            None if view.running_on(unit) == Some(id) && view.placements.contains_key(unit) => {
                format!("still running here, cannot be moved: {}", pending_reason(view, unit))
            }
            None => pending_reason(view, unit),
        };
    }
    if let Some(note) = job_note(view, unit) {
        return note;
    }
    if record.desired == DesiredUnitState::Loaded
        && state.active != "failed"
        && let Some(timer) = timer_of(&view.units, unit)
    {
        return format!("triggered by {timer}");
    }
    let is_up_to_date = state.unit_generation >= record.generation;
    match state.active.as_str() {
        "failed" => format!("result: {}", state.result),
        "inactive" if state.finished || view.is_finished(unit) => "finished".into(),
        "inactive" if record.desired == DesiredUnitState::Launched && is_up_to_date => {
            "exited or stopped by hand".into()
        }
        "active" if record.desired == DesiredUnitState::Loaded && is_up_to_date => "started by hand".into(),
        _ if !state.hash.is_empty() && state.hash != record.hash => "outdated unit file".into(),
        _ => update_status::replica_note(view, unit).unwrap_or_default(),
    }
}

/// Builds the table row for a unit without a reported state. Either the unit has no machine, or its machine has not
/// reported it yet.
fn row_without_unit_state(view: &ClusterView, unit: &UnitName, record: &UnitRecord) -> UnitRow {
    let machine = view.placed_on(unit).cloned();
    let note = match &machine {
        _ if record.desired == DesiredUnitState::Inactive => "not started".into(),
        _ if unit.is_template() => {
            let count = replicas::count(unit, record).unwrap_or_default();
            format!("{count} {}", if count == 1 { "replica" } else { "replicas" })
        }
        _ if view.is_finished(unit) => "finished".into(),
        Some(id) if !view.machines.contains_key(id) => "its machine is absent".into(),
        Some(id) => match view.machine_blocking_start(unit, id) {
            Some(other) => {
                format!("pending until it is known to have stopped on {}", view.machine_name(other))
            }
            None => "not reported by the machine yet".into(),
        },
        None => pending_reason(view, unit),
    };
    let hostname = machine.as_ref().and_then(|id| view.machines.get(id)).map(|info| info.hostname.clone());
    UnitRow {
        unit: unit.clone(),
        desired: Some(record.desired),
        machine,
        hostname,
        state: None,
        note,
        adopted: false,
    }
}

fn pending_reason(view: &ClusterView, unit: &UnitName) -> String {
    match view.placements.get(unit) {
        Some(record) if !record.reason.is_empty() => record.reason.clone(),
        _ => "not placed yet".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(units: &str, schedule: &str, states: &str) -> ClusterView {
        let machine = r#"{"id":"m1","hostname":"one","boot_id":"b"}"#;
        ClusterView {
            units: serde_json::from_str(units).unwrap(),
            placements: serde_json::from_str(schedule).unwrap(),
            states: serde_json::from_str(states).unwrap(),
            machines: serde_json::from_str(&format!("{{\"m1\":{machine}}}")).unwrap(),
            ..ClusterView::default()
        }
    }

    const LAUNCHED: &str = r#"{"a.service":{"hash":"h","options":{},"desired":"launched","generation":3}}"#;

    #[test]
    fn unplaced_unit_shows_its_reason() {
        let is_unplaced =
            r#"{"a.service":{"machine":null,"generation":1,"reason":"one is cordoned","since":""}}"#;
        let view = view(LAUNCHED, is_unplaced, "{}");
        assert_eq!(
            simple_table(&view, &unit_rows(&view, false)),
            "UNIT       MACHINE  ACTIVE  SUB  NOTE\na.service  -        -       -    one is cordoned\n"
        );
    }

    #[test]
    fn a_unit_on_its_machine_has_one_line_and_no_note() {
        let placed = r#"{"a.service":{"machine":"m1","generation":1,"reason":"","since":""}}"#;
        let state = r#"{"a.service":{"m1":{"load":"loaded","active":"active","sub":"running","hash":"h","generation":1,"request":3}}}"#;
        let view = view(LAUNCHED, placed, state);
        assert_eq!(
            simple_table(&view, &unit_rows(&view, false)),
            "UNIT       MACHINE  ACTIVE  SUB      NOTE\na.service  one/m1   active  running  -\n"
        );
    }

    #[test]
    fn notes_explain_unexpected_states() {
        let placed = |on: &str| {
            format!(r#"{{"a.service":{{"machine":"{on}","generation":1,"reason":"","since":""}}}}"#)
        };
        let state = |active: &str, hash: &str| {
            format!(
                r#"{{"a.service":{{"m1":{{"load":"loaded","active":"{active}","sub":"x","result":"exit-code","hash":"{hash}","generation":1,"request":3}}}}}}"#
            )
        };
        let notes = |on: &str, active: &str, hash: &str| {
            let view = view(LAUNCHED, &placed(on), &state(active, hash));
            unit_rows(&view, false).into_iter().map(|row| row.note).collect::<Vec<_>>()
        };
        assert_eq!(notes("m1", "failed", "h"), ["result: exit-code"]);
        assert_eq!(notes("m1", "inactive", "h"), ["exited or stopped by hand"]);
        assert_eq!(notes("m1", "active", "other"), ["outdated unit file"]);
        assert_eq!(notes("m2", "active", "h"), ["placed on m2 now", "its machine is absent"]);
    }

    #[test]
    fn unplaced_running_unit_has_one_row() {
        let is_unplaced =
            r#"{"a.service":{"machine":null,"generation":1,"reason":"one is drained","since":""}}"#;
        let state = r#"{"a.service":{"m1":{"load":"loaded","active":"active","sub":"running","hash":"h","generation":1,"request":3}}}"#;
        let view = view(LAUNCHED, is_unplaced, state);
        let notes: Vec<String> = unit_rows(&view, false).into_iter().map(|row| row.note).collect();
        assert_eq!(notes, ["still running here, cannot be moved: one is drained"]);
    }

    #[test]
    fn inactive_units_are_listed_only_on_request() {
        let view = view(&LAUNCHED.replace("launched", "inactive"), "{}", "{}");
        assert!(unit_rows(&view, false).is_empty());
        assert_eq!(unit_rows(&view, true)[0].note, "not started");
    }
}
