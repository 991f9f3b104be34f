//! `muster reboot outdated`.

use muster_reboot::host::outdated;

use crate::terminal::table;
use crate::{Failure, Format};

/// Lists processes that still use files that were replaced on disk, for example by an upgrade. Exits with status 1 if
/// there are such processes.
pub(super) fn run(output: Format) -> Result<(), Failure> {
    let processes = outdated::find_outdated_processes()
        .map_err(|error| Failure::with_code(2, format!("cannot inspect the running processes: {error}")))?;
    if output == Format::Json {
        jsonln!(serde_json::to_string(&processes)?);
    } else if processes.is_empty() {
        outln!("no process uses replaced files");
    } else {
        let rows = processes
            .iter()
            .map(|process| vec![process.pid.to_string(), process.name.clone(), process.file.clone()]);
        out!("{}", table::render(&["PID", "PROGRAM", "REPLACED FILE"], &rows.collect::<Vec<_>>()));
    }
    if processes.is_empty() { Ok(()) } else { Err(Failure::new("")) }
}
