//! Sets up logging for daemons: to the journal under systemd, otherwise to standard error. `MUSTER_LOG` sets global and
//! per-module levels, such as `debug` or `info,muster::raft=trace`. The path `muster::raft` selects the
//! crate `muster_raft`.

pub mod log_level;

use std::env::VarError;
use std::fmt;
use std::io::IsTerminal;

use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::{Targets, filter_fn};
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, layer};
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::{Layer, layer::SubscriberExt, reload, util::SubscriberInitExt};

use muster_base::clock::wall_time;
use muster_base::util::text::strip_controls_per_line;

const LOG_LEVEL_ENV_VAR: &str = "MUSTER_LOG";

/// Tracing target of audit lines, by which the logger identifies them.
pub const AUDIT_LOG_TARGET: &str = "muster::audit";

/// Tracing target of lines that belong in the journal of the unit that their field `object_systemd_unit` names. Without
/// a journal they are dropped.
pub const UNIT_LOG_TARGET: &str = "muster::unit_log";

#[derive(Debug, thiserror::Error)]
#[error("{LOG_LEVEL_ENV_VAR}: expected levels such as debug or info,muster::raft=trace: {0}")]
pub struct LogFilterError(String);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogOutput {
    /// Log to the systemd journal if the process is connected to it, otherwise to standard error.
    Journal,
    Stderr,
    Stdout,
}

/// Starts logging at level `info`. Call once, and only in daemons: commands print directly.
pub fn init() -> Result<(), LogFilterError> {
    init_with(LevelFilter::INFO, LogOutput::Journal)
}

/// Starts logging with the given level and output. `MUSTER_LOG` overrides the level. Call once.
///
/// # Errors
/// Fails if `MUSTER_LOG` is invalid.
pub fn init_with(level: LevelFilter, output: LogOutput) -> Result<(), LogFilterError> {
    let filter = match std::env::var(LOG_LEVEL_ENV_VAR) {
        Ok(directives) if !directives.is_empty() => parse_log_filter(&directives)?,
        Ok(_) | Err(VarError::NotPresent) => filter_for_level(level),
        Err(error @ VarError::NotUnicode(_)) => return Err(invalid_filter(error)),
    };
    let (subscriber, set_level) = filtered_subscriber(filter, output);
    log_level::install_setter(set_level);
    subscriber.init();
    Ok(())
}

/// Returns a subscriber that writes the events that pass `filter`, and a function that changes its level.
fn filtered_subscriber(
    filter: Targets,
    output: LogOutput,
) -> (impl Subscriber + Send + Sync, impl Fn(LevelFilter) -> Result<(), String> + Send + Sync) {
    let (filter, handle) = reload::Layer::new(filter);
    let set_level = move |level| handle.reload(filter_for_level(level)).map_err(|error| error.to_string());
    // The filter must be the outermost layer, so that `tracing` knows the maximum enabled level. Otherwise every
    // `trace!` call in a library would query the subscriber.
    (build_log_subscriber(output).with(filter), set_level)
}

/// Returns a subscriber that writes all events: audit events in their own format, the others as log lines.
fn build_log_subscriber(output: LogOutput) -> impl Subscriber + Send + Sync {
    let to_journal = output == LogOutput::Journal && is_stderr_connected_to_journal();
    let lines = layer().fmt_fields(SanitizingFieldFormatter);
    let json = layer().event_format(JsonAuditFormat);
    let journal = tracing_journald::layer().ok().filter(|_| to_journal);
    let has_journal = journal.is_some();
    let (lines, audit) = match (journal, output) {
        (Some(journal), _) => (
            lines.event_format(JournalLogFormat).with_writer(std::io::stderr).with_ansi(false).boxed(),
            // Audit fields keep their names in the journal, without a prefix.
            journal.with_syslog_identifier("muster".into()).with_field_prefix(None).boxed(),
        ),
        (None, LogOutput::Stdout) => (lines.with_ansi(std::io::stdout().is_terminal()).boxed(), json.boxed()),
        (None, LogOutput::Journal | LogOutput::Stderr) => (
            lines.with_writer(std::io::stderr).with_ansi(std::io::stderr().is_terminal()).boxed(),
            json.with_writer(std::io::stderr).boxed(),
        ),
    };
    let lines =
        lines.with_filter(filter_fn(|event| ![AUDIT_LOG_TARGET, UNIT_LOG_TARGET].contains(&event.target())));
    let is_native = move |event: &Metadata<'_>| {
        event.target() == AUDIT_LOG_TARGET || has_journal && event.target() == UNIT_LOG_TARGET
    };
    tracing_subscriber::registry().with(lines.and_then(audit.with_filter(filter_fn(is_native))))
}

/// Log field formatter that strips terminal escape sequences. The default formatter of `tracing` does not strip them
/// from `Display` values.
struct SanitizingFieldFormatter;

impl<'writer> FormatFields<'writer> for SanitizingFieldFormatter {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&strip_controls_per_line(&text))
    }
}

/// Parses the value of `MUSTER_LOG`. Rejects a bare word that is not a level: `tracing` would treat it as a module name
/// and silently disable all other logging.
fn parse_log_filter(directives: &str) -> Result<Targets, LogFilterError> {
    for part in directives.split(',').filter(|part| !part.trim().is_empty()) {
        let (module, level) =
            part.rsplit_once('=').map_or((None, part), |(module, level)| (Some(module), level));
        if level.trim().is_empty() || level.parse::<LevelFilter>().is_err() {
            return Err(invalid_filter(format!("invalid level \"{}\"", level.trim())));
        }
        if module.is_some_and(|module| module.trim().is_empty()) {
            return Err(invalid_filter(format!("missing module name in \"{part}\"")));
        }
    }
    // Always let audit events through: a store setting turns them on or off, not `MUSTER_LOG`.
    directives
        .parse()
        .map(|targets| with_crate_names(targets).with_target(AUDIT_LOG_TARGET, LevelFilter::INFO))
        .map_err(invalid_filter)
}

/// Applies each directive for `muster::PATH` to the targets that log lines have: `muster_PATH` if the path begins with
/// a crate, and `muster_base::PATH` if it begins with a module of that crate.
fn with_crate_names(targets: Targets) -> Targets {
    let paths = targets.iter().filter_map(|(target, level)| Some((target.strip_prefix("muster::")?, level)));
    let aliases: Vec<_> = paths
        .flat_map(|(path, level)| ["muster_", "muster_base::"].map(|root| (format!("{root}{path}"), level)))
        .collect();
    targets.with_targets(aliases)
}

fn invalid_filter(error: impl std::fmt::Display) -> LogFilterError {
    LogFilterError(error.to_string())
}

/// Returns the filter for `level`, with noisy dependencies turned down. Openraft logs every step at `debug` and every
/// lost connection at `warn`; the DNS server logs every query at `info`.
fn filter_for_level(level: LevelFilter) -> Targets {
    let raft = match level {
        LevelFilter::TRACE => LevelFilter::TRACE,
        LevelFilter::DEBUG => LevelFilter::INFO,
        _ => LevelFilter::ERROR,
    };
    let dns_level = if level >= LevelFilter::DEBUG { level } else { level.min(LevelFilter::WARN) };
    // rustls would warn of each failed handshake, which Muster logs itself at a limited rate.
    let all = Targets::new()
        .with_default(level)
        .with_target("openraft", raft)
        .with_target("rustls", LevelFilter::OFF);
    all.with_target("hickory_server", dns_level).with_target(AUDIT_LOG_TARGET, LevelFilter::INFO)
}

/// Returns whether standard error is connected to the systemd journal. Compares the device and inode of standard error
/// with `$JOURNAL_STREAM` (systemd.exec(5)).
fn is_stderr_connected_to_journal() -> bool {
    let Ok(stream) = std::env::var("JOURNAL_STREAM") else { return false };
    let Ok(stat) = nix::sys::stat::fstat(std::io::stderr()) else { return false };
    stream == format!("{}:{}", stat.st_dev, stat.st_ino)
}

/// Log formatter that writes each audit event as one line of JSON. The JSON keys match the event's field names in the
/// systemd journal.
struct JsonAuditFormat;

impl<S, N> FormatEvent<S, N> for JsonAuditFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut fields = JsonFieldVisitor(Map::new());
        fields.0.insert("TIME".into(), format!("{:.3}", wall_time()).into());
        event.record(&mut fields);
        writeln!(writer, "{}", Value::Object(fields.0))
    }
}

struct JsonFieldVisitor(Map<String, Value>);

impl JsonFieldVisitor {
    fn insert_field(&mut self, field: &Field, value: impl Into<Value>) {
        let name = if field.name() == "message" { "MESSAGE" } else { field.name() };
        self.0.insert(name.into(), value.into());
    }
}

impl Visit for JsonFieldVisitor {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.insert_field(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.insert_field(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.insert_field(field, value);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.insert_field(field, format!("{value:?}"));
    }
}

/// Writes a priority prefix (sd-daemon(3)), followed by the message and its fields. The fields are part of the line,
/// because `journalctl` shows only the message by default.
struct JournalLogFormat;

impl<S, N> FormatEvent<S, N> for JournalLogFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut line = String::new();
        context.format_fields(Writer::new(&mut line), event)?;
        // A line feed would start another journal entry without a priority.
        writeln!(writer, "<{}>{}", syslog_priority(*event.metadata().level()), line.replace('\n', " "))
    }
}

fn syslog_priority(level: Level) -> u8 {
    match level {
        Level::ERROR => 3,
        Level::WARN => 4,
        Level::INFO => 5,
        Level::DEBUG => 6,
        Level::TRACE => 7,
    }
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn log_fields_lose_escape_sequences() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let log = layer()
            .fmt_fields(SanitizingFieldFormatter)
            .event_format(JournalLogFormat)
            .with_writer(file.reopen().unwrap());
        tracing::subscriber::with_default(tracing_subscriber::registry().with(log), || {
            tracing::warn!(host = %"a\x1b[2Jb", "refused");
        });
        assert_eq!(std::fs::read_to_string(file.path()).unwrap(), "<4>refused host=ab\n");
    }

    #[test]
    fn subscriber_reports_the_configured_level_as_its_maximum() {
        let (subscriber, _) = filtered_subscriber(filter_for_level(LevelFilter::INFO), LogOutput::Stderr);
        assert_eq!(subscriber.max_level_hint(), Some(LevelFilter::INFO));
    }

    #[test]
    fn global_and_per_module_levels_are_parsed() {
        let chosen = parse_log_filter("warn,muster::raft=trace").unwrap();
        assert!(chosen.would_enable("muster_raft::node", &Level::TRACE));
        assert!(chosen.would_enable("muster_store", &Level::WARN));
        assert!(!chosen.would_enable("muster_store", &Level::INFO));
    }

    #[test]
    fn invalid_level_is_rejected() {
        for wrong in ["muster=loud", "a=b=c", "loud", "muster", "junk=,=", "=debug", "info,=", "muster="] {
            let failure = parse_log_filter(wrong).unwrap_err();
            assert!(failure.to_string().starts_with("MUSTER_LOG: expected levels"), "{failure}");
        }
    }

    #[test]
    fn openraft_is_less_verbose_except_at_trace() {
        let is_enabled =
            |level: LevelFilter, of: Level| filter_for_level(level).would_enable("openraft::core", &of);
        assert!(is_enabled(LevelFilter::INFO, Level::ERROR) && !is_enabled(LevelFilter::INFO, Level::WARN));
        assert!(is_enabled(LevelFilter::DEBUG, Level::INFO) && !is_enabled(LevelFilter::DEBUG, Level::DEBUG));
        assert!(is_enabled(LevelFilter::TRACE, Level::TRACE));
        assert!(filter_for_level(LevelFilter::INFO).would_enable("muster_agent", &Level::INFO));
    }

    use std::io::Write;
    use std::sync::{Arc, Mutex};

    use tracing_subscriber::fmt::layer;
    use tracing_subscriber::layer::SubscriberExt;

    #[derive(Clone, Default)]
    struct CapturedOutput(Arc<Mutex<Vec<u8>>>);

    impl Write for CapturedOutput {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn log_line_has_priority_message_and_fields() {
        let captured = CapturedOutput::default();
        let writer = captured.clone();
        let lines =
            layer().event_format(JournalLogFormat).with_writer(move || writer.clone()).with_ansi(false);
        tracing::subscriber::with_default(tracing_subscriber::registry().with(lines), || {
            tracing::warn!(from = %"10.0.0.1", reason = "two\nlines", "client refused");
        });
        let output = String::from_utf8(captured.0.lock().unwrap().clone()).unwrap();
        assert_eq!(output, "<4>client refused from=10.0.0.1 reason=\"two\\nlines\"\n");
    }

    #[test]
    fn a_path_selects_the_modules_of_its_crate() {
        for (directives, module, expected) in [
            ("muster=debug", "store::write::batcher", true),
            ("muster::store=debug", "store::write::batcher", true),
            ("muster_store=debug", "store::write::batcher", true),
            ("muster::store=debug,muster::store::write=info", "store::write::batcher", false),
            ("muster::store=debug", "raft::node", false),
            ("muster::util=debug", "base::util::atomic_file", true),
        ] {
            let filter = parse_log_filter(directives).unwrap();
            assert_eq!(
                filter.would_enable(&format!("muster_{module}"), &Level::DEBUG),
                expected,
                "{directives}"
            );
        }
    }
}
