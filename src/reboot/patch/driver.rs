//! The interface to a patch driver, the program that knows the machine's package manager.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::BoxFuture;
use jiff::Timestamp;

use muster_model::bounded;
use muster_model::records::patch::{FrozenPackages, PatchReport, REMOVED_VERSION, UpdateKind};

use crate::RebootError;

/// Maximum size of what `freeze` prints, so that the frozen updates fit into one record.
pub const MAX_FREEZE_OUTPUT_BYTES: usize = 256 << 10;
/// Limits on the failed sources and on each of their texts, because `muster status` reads those of all machines.
const MAX_FAILED_SOURCES: usize = 16;
const MAX_SOURCE_BYTES: usize = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DriverVerb {
    Freeze,
    Install,
    NeedsReboot,
    Verify,
}

impl DriverVerb {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Freeze => "freeze",
            Self::Install => "install",
            Self::NeedsReboot => "needs-reboot",
            Self::Verify => "verify",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DriverCall {
    pub verb: DriverVerb,
    /// Name of the rollout, usable as a file name.
    pub rollout: String,
    pub attempt: u32,
    pub freeze_retries: u32,
    pub updates: UpdateKind,
    pub is_canary: bool,
    pub remove_old_kernels: bool,
    pub allow_removals: bool,
}

impl DriverCall {
    pub fn new(verb: DriverVerb, report: &PatchReport) -> Self {
        let since = report.rollout_since.map_or(0, |since| Timestamp::from(since).as_second());
        Self {
            verb,
            rollout: format!("{}-{since}", report.rollout),
            attempt: report.attempt,
            freeze_retries: report.freeze_retries,
            updates: report.updates,
            is_canary: report.is_canary,
            remove_old_kernels: report.remove_old_kernels,
            allow_removals: report.allow_removals,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub struct DriverOutcome {
    /// Exit status; `None` if the driver was interrupted.
    pub status: Option<i32>,
    /// Standard output of `freeze`.
    pub output: String,
    /// Last lines of the remaining output.
    pub log: Vec<String>,
}

impl DriverOutcome {
    /// Describes an unsuccessful outcome of `step`, such as `the freeze`.
    pub fn describe(&self, step: &str) -> String {
        let Some(status) = self.status else { return format!("{step} was interrupted") };
        format!(
            "{step} failed with status {status}{}",
            self.error_line().map(|line| format!(": {line}")).unwrap_or_default()
        )
    }

    /// Returns the line of the log that best says what went wrong: the first error of apt or dnf, or else the last line.
    fn error_line(&self) -> Option<&str> {
        let is_error = |line: &&String| ["E: ", "Error: "].iter().any(|prefix| line.starts_with(prefix));
        self.log.iter().find(is_error).or(self.log.last()).map(|line| line.trim())
    }
}

/// The operations on the local machine that patching needs.
pub trait PatchHost: Send + Sync {
    /// Runs the driver once per boot for each `call`, and never twice at a time. A repeated call, also by a later
    /// rebootd, returns the outcome of the first. Dropping the future does not stop the driver.
    fn run_driver(&self, call: DriverCall) -> BoxFuture<'_, Result<DriverOutcome, RebootError>>;

    /// Returns the names of other software that installs updates by itself.
    fn other_installers(&self) -> BoxFuture<'_, Vec<String>>;
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct FreezeOutput {
    pub platform: String,
    pub repair: Option<String>,
    /// Why the driver cannot patch this machine.
    pub skip: Option<String>,
    pub notes: Vec<String>,
    /// Kind of the frozen updates, as the driver has confirmed it.
    pub updates: UpdateKind,
    pub packages: FrozenPackages,
    pub security_packages: BTreeSet<String>,
    pub kept_back: BTreeSet<String>,
    pub held_fixes: BTreeSet<String>,
    /// The sources that the freeze has gone on without, each with the reason.
    pub failed_sources: BTreeMap<String, String>,
}

impl FreezeOutput {
    /// Parses what `freeze` prints. The platform is required, so that a silent driver does not mean "up to date".
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.len() > MAX_FREEZE_OUTPUT_BYTES {
            return Err(format!("the driver printed more than {MAX_FREEZE_OUTPUT_BYTES} bytes"));
        }
        let mut output = Self::default();
        for line in text.lines() {
            match line.split_whitespace().collect::<Vec<_>>().as_slice() {
                [] => {}
                ["platform", words @ ..] => output.platform = words.join(" "),
                ["note", words @ ..] => output.notes.push(words.join(" ")),
                ["skip", words @ ..] => output.skip = Some(words.join(" ")),
                ["repair", words @ ..] => output.repair = Some(words.join(" ")),
                ["failed-source", words @ ..] if !words.is_empty() => {
                    let text = words.join(" ");
                    let (source, reason) = text.split_once(": ").unwrap_or((&text, "no reason given"));
                    let [source, reason] =
                        [source, reason].map(|part| bounded::line(part, MAX_SOURCE_BYTES).into_owned());
                    if output.failed_sources.len() < MAX_FAILED_SOURCES {
                        output.failed_sources.insert(source, reason);
                    }
                }
                ["only", "security"] => output.updates = UpdateKind::Security,
                ["kept", name] => drop(output.kept_back.insert(name.to_string())),
                ["held", name] => drop(output.held_fixes.insert(name.to_string())),
                ["remove", name] => drop(output.packages.insert(name.to_string(), REMOVED_VERSION.into())),
                ["package", name, version, mark @ ..] if matches!(mark, [] | ["security"]) => {
                    output.packages.insert(name.to_string(), version.to_string());
                    output.security_packages.extend(mark.first().map(|_| name.to_string()));
                }
                _ => {
                    return Err(format!(
                        "the driver printed \"{line:.100}\": expected platform, repair, note, skip, only security, failed-source, kept NAME, held NAME, remove NAME or package NAME VERSION"
                    ));
                }
            }
        }
        if output.platform.is_empty() && output.skip.is_none() {
            Err("the driver printed no platform".into())
        } else {
            Ok(output)
        }
    }
}

/// Fuzz target for a driver's output; see `tests/fuzz`.
#[cfg(any(test, feature = "test-hooks"))]
pub fn fuzz_freeze_output(input: &[u8]) {
    let _ = FreezeOutput::parse(&String::from_utf8_lossy(input));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_output_counts_as_a_freeze() {
        let output = FreezeOutput::parse("platform debian 12\n\npackage a 1:2\n").unwrap();
        assert_eq!((output.platform.as_str(), output.packages["a"].as_str()), ("debian 12", "1:2"));
        let output = FreezeOutput::parse("platform a\nfailed-source http://h:80/ ./: E: gone").unwrap();
        assert_eq!(output.failed_sources["http://h:80/ ./"], "E: gone");
        let long = format!("platform a{}", "\n".repeat(MAX_FREEZE_OUTPUT_BYTES));
        for text in ["", "package a 1", "platform a\npackage b", "platform a\nReading lists", &long] {
            assert!(FreezeOutput::parse(text).is_err(), "{text:.30}");
        }
    }
}
