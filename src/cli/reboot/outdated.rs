//! `muster reboot outdated`.

use crate::cli::terminal::table;
use crate::cli::{Failure, Format};
use crate::reboot::outdated;

/// Lists processes that use replaced files. Exits with status 1, without an error message, if there are any.
pub(super) fn run(output: Format) -> Result<(), Failure> {
    let found = outdated::find()
        .map_err(|error| Failure::with_code(2, format!("cannot look at the processes: {error}")))?;
    if output == Format::Json {
        jsonln!(serde_json::to_string(&found).map_err(Failure::new)?);
    } else if found.is_empty() {
        outln!("no program uses files that were replaced");
    } else {
        let rows = found.iter().map(|one| vec![one.pid.to_string(), one.name.clone(), one.file.clone()]);
        out!("{}", table::render(&["PID", "PROGRAM", "REPLACED FILE"], &rows.collect::<Vec<_>>()));
    }
    if found.is_empty() { Ok(()) } else { Err(Failure::new("")) }
}
