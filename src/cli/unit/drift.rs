//! `muster unit drift`.

use super::list::{self, Row, Which};
use super::view::View;
use crate::cli::terminal::table;
use crate::cli::{Failure, Format};
use crate::client::Client;

/// Exit status when a unit is not as the cluster has given it, as of a dry run after which something would change.
const DIFFERENT: u8 = 2;

/// Lists what machines have of units that the cluster has not given them.
pub(super) async fn drift(client: &Client, which: &Which, format: Format) -> Result<(), Failure> {
    let view = View::load(client).await?;
    let mut rows = list::found(&view, which)?;
    rows.retain(|row| row.state.as_ref().is_some_and(|state| !state.drift.is_empty()));
    if format == Format::Json {
        jsonln!(serde_json::to_string_pretty(&rows).map_err(Failure::new)?);
    } else if rows.is_empty() {
        outln!("all units are as the cluster has given them");
    } else {
        out!("{}", table::render(&["UNIT", "MACHINE", "DRIFT"], &lines(&view, &rows)));
    }
    if rows.is_empty() { Ok(()) } else { Err(Failure::with_code(DIFFERENT, "")) }
}

/// One for each difference.
fn lines(view: &View, rows: &[Row]) -> Vec<Vec<String>> {
    let of = |row: &Row| {
        let (unit, machine) = (row.unit.to_string(), row.machine.as_ref().map(|id| view.name(id)));
        let drift = row.state.iter().flat_map(|state| state.drift.clone());
        let line = |drift| vec![unit.clone(), machine.clone().unwrap_or_default(), drift];
        drift.map(line).collect::<Vec<_>>()
    };
    rows.iter().flat_map(of).collect()
}
