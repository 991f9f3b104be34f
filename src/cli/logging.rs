//! Where a daemon's log goes: to the journal when systemd started it, else to standard
//! error. `MUSTER_LOG` takes levels, for everything and for modules, such as `debug` or `info,muster::raft=trace`.

use std::env::VarError;
use std::io::IsTerminal;

use tracing::Metadata;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::{Targets, filter_fn};
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::{FormatFields, layer};
use tracing_subscriber::{Layer, layer::SubscriberExt, reload, util::SubscriberInitExt};

use super::Failure;
use super::audit_lines::Lines;
use super::journal_lines::JournalLines;
use super::terminal::say::printable_lines;
use crate::store::audit::AUDIT;
use crate::store::log_level;

/// The variable that says what is logged.
const VARIABLE: &str = "MUSTER_LOG";

/// Where the log goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Output {
    /// To the journal, or to standard error where that is not the journal's.
    Journal,
    /// To standard error in any case.
    Stderr,
    /// To standard output in any case.
    Stdout,
}

/// Starts logging. Call once, in daemons only: commands print to the terminal themselves.
///
/// # Errors
/// As [`init_as`].
pub(super) fn init() -> Result<(), Failure> {
    init_as(LevelFilter::INFO, Output::Journal)
}

/// Starts logging at another level, over which `MUSTER_LOG` still wins, and to another place. Call once.
///
/// # Errors
/// `MUSTER_LOG` cannot be read.
pub(super) fn init_as(level: LevelFilter, output: Output) -> Result<(), Failure> {
    let filter = match std::env::var(VARIABLE) {
        Ok(wanted) if !wanted.is_empty() => targets(&wanted)?,
        Ok(_) | Err(VarError::NotPresent) => filter(level),
        Err(error @ VarError::NotUnicode(_)) => return Err(unreadable(error)),
    };
    let (filter, handle) = reload::Layer::new(filter);
    log_level::install(move |level| handle.reload(self::filter(level)).map_err(|error| error.to_string()));
    let to_journal = output == Output::Journal && connected_to_journal();
    let journal = tracing_journald::layer().ok().filter(|_| to_journal);
    let registry = tracing_subscriber::registry().with(filter);
    let (audit, rest) = (filter_fn(is_audit), filter_fn(|event| !is_audit(event)));
    match (journal, output) {
        (Some(changes), _) => {
            let log = layer()
                .fmt_fields(PrintableFields)
                .event_format(JournalLines)
                .with_writer(std::io::stderr)
                .with_ansi(false);
            // Its fields have names of their own.
            let changes = changes.with_syslog_identifier("muster".into()).with_field_prefix(None);
            registry.with(log.with_filter(rest)).with(changes.with_filter(audit)).init();
        }
        (None, Output::Stdout) => {
            let lines = layer()
                .fmt_fields(PrintableFields)
                .with_ansi(std::io::stdout().is_terminal())
                .with_filter(rest);
            registry.with(lines).with(layer().event_format(Lines).with_filter(audit)).init();
        }
        (None, Output::Journal | Output::Stderr) => {
            let colours = std::io::stderr().is_terminal();
            let lines = layer()
                .fmt_fields(PrintableFields)
                .with_writer(std::io::stderr)
                .with_ansi(colours)
                .with_filter(rest);
            let changes = layer().event_format(Lines).with_writer(std::io::stderr).with_filter(audit);
            registry.with(lines).with(changes).init();
        }
    }
    Ok(())
}

/// Formats fields without escape sequences; the default formatter writes `%value` fields unchanged.
struct PrintableFields;

impl<'writer> FormatFields<'writer> for PrintableFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&printable_lines(&text))
    }
}

/// Whether an event says who has changed what.
fn is_audit(event: &Metadata<'_>) -> bool {
    event.target() == AUDIT
}

/// Reads levels as `MUSTER_LOG` has them. A word that is no level is not taken for the name of a module of which all is
/// wanted: that would be no log at all, and no error.
fn targets(wanted: &str) -> Result<Targets, Failure> {
    for part in wanted.split(',').filter(|part| !part.trim().is_empty()) {
        let (module, level) =
            part.rsplit_once('=').map_or((None, part), |(module, level)| (Some(module), level));
        if level.trim().is_empty() || level.parse::<LevelFilter>().is_err() {
            return Err(unreadable(format!("\"{}\" is no level", level.trim())));
        }
        if module.is_some_and(|module| module.trim().is_empty()) {
            return Err(unreadable(format!("\"{part}\" names no module")));
        }
    }
    // What is written down of changes is a setting of the store.
    wanted.parse().map(|targets: Targets| targets.with_target(AUDIT, LevelFilter::INFO)).map_err(unreadable)
}

fn unreadable(error: impl std::fmt::Display) -> Failure {
    let expected = "expected levels such as debug or info,muster::raft=trace";
    Failure::usage(format!("{VARIABLE}: {expected}: {error}"))
}

/// What is logged at a level. Openraft tells of each step at debug, and of every lost connection at its own warn; the DNS server of each
/// question at info.
fn filter(level: LevelFilter) -> Targets {
    let raft = match level {
        LevelFilter::TRACE => LevelFilter::TRACE,
        LevelFilter::DEBUG => LevelFilter::INFO,
        _ => LevelFilter::ERROR,
    };
    let questions = if level >= LevelFilter::DEBUG { level } else { level.min(LevelFilter::WARN) };
    let all = Targets::new().with_default(level).with_target("openraft", raft);
    all.with_target("hickory_server", questions).with_target(AUDIT, LevelFilter::INFO)
}

/// Whether standard error is the journal's stream: `JOURNAL_STREAM` holds its device and inode (systemd.exec(5)).
fn connected_to_journal() -> bool {
    let Ok(stream) = std::env::var("JOURNAL_STREAM") else { return false };
    let Ok(stat) = nix::sys::stat::fstat(std::io::stderr()) else { return false };
    stream == format!("{}:{}", stat.st_dev, stat.st_ino)
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn log_fields_lose_escape_sequences() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let log = layer()
            .fmt_fields(PrintableFields)
            .event_format(JournalLines)
            .with_writer(file.reopen().unwrap());
        tracing::subscriber::with_default(tracing_subscriber::registry().with(log), || {
            tracing::warn!(host = %"a\x1b[2Jb", "refused");
        });
        assert_eq!(std::fs::read_to_string(file.path()).unwrap(), "<4>refused host=ab\n");
    }

    #[test]
    fn levels_are_read_for_everything_and_for_modules() {
        let chosen = targets("warn,muster::raft=trace").unwrap();
        assert!(chosen.would_enable("muster::raft::node", &Level::TRACE));
        assert!(chosen.would_enable("muster::store", &Level::WARN));
        assert!(!chosen.would_enable("muster::store", &Level::INFO));
    }

    #[test]
    fn levels_that_cannot_be_read_are_wrong_use() {
        for wrong in ["muster=loud", "a=b=c", "loud", "muster", "junk=,=", "=debug", "info,=", "muster="] {
            let failure = targets(wrong).unwrap_err();
            assert_eq!(failure.code, crate::cli::USAGE);
            assert!(failure.message.starts_with("MUSTER_LOG: expected levels"), "{}", failure.message);
        }
    }

    #[test]
    fn openraft_says_less_than_the_rest_unless_all_is_asked_for() {
        let is_heard = |level: LevelFilter, of: Level| filter(level).would_enable("openraft::core", &of);
        assert!(is_heard(LevelFilter::INFO, Level::ERROR) && !is_heard(LevelFilter::INFO, Level::WARN));
        assert!(is_heard(LevelFilter::DEBUG, Level::INFO) && !is_heard(LevelFilter::DEBUG, Level::DEBUG));
        assert!(is_heard(LevelFilter::TRACE, Level::TRACE));
        assert!(filter(LevelFilter::INFO).would_enable("muster::agent", &Level::INFO));
    }
}
