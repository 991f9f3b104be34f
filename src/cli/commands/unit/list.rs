//! `muster unit ls`.

use muster_base::ids::MachineId;
use muster_client::Client;
use muster_cluster::{ALL_RECORDS, ClusterView, LiveClusterView, Scope};
use muster_model::options::UnitPatterns;
use muster_model::records::unit::UnitState;
use muster_status::{UnitRow, unit_rows};

use super::{combine_failures, names};
use crate::terminal::say;
use crate::terminal::screen::RefreshingScreen;
use crate::terminal::table;
use crate::{Failure, Format};

pub(super) struct UnitFilter {
    /// Patterns to match, each with the argument that it was parsed from. An empty list matches all units.
    patterns: Vec<(String, UnitPatterns)>,
    /// Also list templates and units whose desired state is inactive.
    include_inactive: bool,
    /// Has the units that may match; `None` without patterns.
    pub scope: Option<Scope>,
}

impl UnitFilter {
    /// Builds a filter for the unit names or patterns in `names`. An empty list matches every unit. Templates and
    /// inactive units are included only if `all` is set or `names` is not empty.
    pub(crate) fn new(names: &[String], all: bool) -> Result<Self, Failure> {
        let pattern = |name: &String| Ok((name.clone(), names::parse_pattern(name)?));
        let patterns: Vec<_> = names.iter().map(pattern).collect::<Result<_, Failure>>()?;
        let texts =
            names.iter().map(|name| names::pattern_texts(name)).collect::<Result<Vec<_>, _>>()?.concat();
        let scope = (!texts.is_empty()).then(|| Scope::patterns(&texts));
        Ok(Self { include_inactive: all || !patterns.is_empty(), patterns, scope })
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
    let view = ClusterView::load_from(client, ALL_RECORDS, filter.scope.clone().unwrap_or(Scope::Everything))
        .await?;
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

pub(crate) const COLUMNS: [&str; 5] = ["UNIT", "MACHINE", "ACTIVE", "SUB", "NOTE"];

pub(crate) fn simple_table(view: &ClusterView, rows: &[UnitRow]) -> String {
    table::render(&COLUMNS, &rows.iter().map(|row| row_cells(view, row)).collect::<Vec<_>>())
}

/// Formats a unit's row as the table cells of `muster unit ls`.
pub(crate) fn row_cells(view: &ClusterView, row: &UnitRow) -> Vec<String> {
    let (active, sub) = row.state.as_ref().map_or(("", ""), |state| (state.active.as_str(), &state.sub));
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
            state_field(|state| state.active.to_string()),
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

#[cfg(test)]
mod tests {
    use super::*;

    fn view(units: &str, schedule: &str, states: &str) -> ClusterView {
        let machine = r#"{"id":"m1","hostname":"one","boot_id":"b"}"#;
        ClusterView::from_json(&format!("{{\"m1\":{machine}}}"), units, schedule, states)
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
        let drifted = state("failed", "h").replace(r#""sub""#, r#""exit":3,"drift":["masked"],"sub""#);
        let rows = unit_rows(&view(LAUNCHED, &placed("m1"), &drifted), false);
        assert_eq!(rows[0].note_with_exit_status(), "exit status 3; drift: masked");
        assert_eq!(notes("m1", "inactive", "h"), ["exited or stopped by hand"]);
        assert_eq!(notes("m1", "active", "other"), ["outdated unit file"]);
        assert_eq!(notes("m2", "active", "h"), ["placed on m2 now", "its machine is unreachable"]);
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
