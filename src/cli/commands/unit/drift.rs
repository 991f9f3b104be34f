//! `muster unit drift`.

use muster_client::Client;
use muster_cluster::{ClusterView, Scope};
use muster_status::UnitRow;

use super::list::{self, UnitFilter};
use crate::terminal::table;
use crate::{Failure, Format};

/// Exit status of `muster unit drift` if a unit was modified locally on a machine.
const DRIFT_FOUND_EXIT_STATUS: u8 = 2;

/// Lists local modifications of cluster units on their machines.
pub(super) async fn list_drift(client: &Client, filter: &UnitFilter, format: Format) -> Result<(), Failure> {
    let view = match filter.scope.clone() {
        None => ClusterView::load_copies(client, Scope::drifted_copies()).await?,
        Some(scope) => ClusterView::load_scope(client, scope).await?,
    };
    let mut rows = list::matching_rows(&view, filter)?;
    rows.retain(|row| row.state.as_ref().is_some_and(|state| !state.drift.is_empty()));
    if format == Format::Json {
        jsonln!(serde_json::to_string_pretty(&rows)?);
    } else if rows.is_empty() {
        outln!("no drift: no unit is modified locally");
    } else {
        out!("{}", table::render(&["UNIT", "MACHINE", "DRIFT"], &drift_rows(&view, &rows)));
    }
    if rows.is_empty() { Ok(()) } else { Err(Failure::with_code(DRIFT_FOUND_EXIT_STATUS, "")) }
}

/// Returns one table row for each local modification of a unit.
fn drift_rows(view: &ClusterView, rows: &[UnitRow]) -> Vec<Vec<String>> {
    let rows_for_unit = |row: &UnitRow| {
        let (unit, machine) = (row.unit.to_string(), row.machine.as_ref().map(|id| view.machine_name(id)));
        let drift = row.state.iter().flat_map(|state| state.drift.clone());
        let line = |drift| vec![unit.clone(), machine.clone().unwrap_or_default(), drift];
        drift.map(line).collect::<Vec<_>>()
    };
    rows.iter().flat_map(rows_for_unit).collect()
}
