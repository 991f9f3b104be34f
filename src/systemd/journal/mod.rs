//! Reads the journal through journalctl(1), whose options are stable across systemd versions, unlike the file format.

mod by_unit;
mod query;
mod starts;
mod tail;
mod wakeup;

#[cfg(feature = "test-hooks")]
pub use by_unit::fuzz_journal_outputs;
pub use by_unit::latest_lines_by_unit;
pub use query::{JournalEntryStream, JournalError, JournalQuery, JournalReadMode};
pub use starts::{LoggedEvent, LoggedEventKind};
pub(crate) use starts::{last_start_times, logged_events};
pub use tail::last_lines;
pub(crate) use tail::{last_process_output, process_output_since};
