//! The directives that the systemd model understands. Any other one is a panic.

use std::path::PathBuf;
use std::time::Duration;

use muster_base::ids::UnitName;
use muster_model::unitfile;

/// Directives that change nothing that the model shows. The stop deadline replaces the guard's `On…=`.
const IGNORED_DIRECTIVES: [&str; 9] = [
    "Wants=network-online.target",
    "RefuseManualStop=yes",
    "OnFailure=muster-guard-end.service",
    "OnSuccess=muster-guard-end.service",
    "StartLimitIntervalSec=0",
    "TimeoutStartSec=infinity",
    "WatchdogSignal=SIGKILL",
    "NotifyAccess=all",
    "AccuracySec=1ms",
];

/// Shortest and longest duration, written as `SECONDS` or `MIN-MAX`. `None`, written as `hold`, lasts until released.
pub type Span = Option<(Duration, Duration)>;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Program {
    /// `/root/work RUN [STOP]` exits with 0 after `RUN`, or `STOP` after SIGTERM. Without `STOP` it dies of the signal.
    Work {
        run: Span,
        stop: Option<Span>,
    },
    Guard,
    StartCheck,
}

impl Program {
    fn parse(line: &str) -> Self {
        let span = |word: &str| {
            let (min, max) = word.split_once('-').unwrap_or((word, word));
            (word != "hold").then(|| (time(min), time(max)))
        };
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["/root/work", run] => Self::Work { run: span(run), stop: None },
            ["/root/work", run, stop] => Self::Work { run: span(run), stop: Some(span(stop)) },
            ["/usr/bin/muster", "guard"] => Self::Guard,
            ["+/usr/bin/muster", "guard", "--check", "%n"] => Self::StartCheck,
            _ => panic!("the systemd model cannot run {line}"),
        }
    }
}

fn time(text: &str) -> Duration {
    text.parse().map(Duration::from_secs).or_else(|_| humantime::parse_duration(text)).expect("a time span")
}

#[derive(Clone, Debug, Default)]
pub struct Spec {
    /// The unit file and its drop-in; empty if the unit is not found.
    pub text: String,
    pub is_oneshot: bool,
    pub notifies: bool,
    pub remains: bool,
    pub restarts: bool,
    pub stops_when_unneeded: bool,
    pub condition: Option<Program>,
    pub start_pre: Option<Program>,
    pub start: Option<Program>,
    pub restart_delay: Duration,
    pub stop_timeout: Duration,
    pub watchdog: Option<Duration>,
    pub after: Vec<UnitName>,
    /// `Requires=` and `BindsTo=`.
    pub requires: Vec<UnitName>,
    pub binds_to: Vec<UnitName>,
    pub on_active: Vec<Duration>,
    pub state_directories: Vec<String>,
    /// `AssertPathExists=`.
    pub asserted_paths: Vec<PathBuf>,
    /// The model does not read them, but they must exist.
    pub environment_files: Vec<PathBuf>,
    /// `Environment=WARM_UP=`: time from the start until the health check passes; `None` for `never`.
    pub warm_up: Option<Duration>,
    pub generation: u64,
    pub hash: String,
    /// Set for an `OnPartition=stop` unit.
    pub stop_deadline: Option<Duration>,
}

impl Spec {
    pub fn parse(unit: &UnitName, text: String) -> Self {
        let comment = |prefix| text.lines().find_map(|line| line.strip_prefix(prefix));
        let mut spec = Self {
            restart_delay: time("100ms"),
            stop_timeout: time("90s"),
            warm_up: Some(Duration::ZERO),
            hash: comment("# text ").unwrap_or_default().into(),
            stop_deadline: comment("# stops within ").map(time),
            ..Self::default()
        };
        let entries =
            if text.is_empty() { Vec::new() } else { unitfile::parse(&text).expect("a valid unit file") };
        for entry in entries.iter().filter(|entry| !entry.section.starts_with("X-")) {
            spec.set(&entry.key, &entry.value.replace("%i", unit.instance().unwrap_or_default()));
        }
        Self { text, ..spec }
    }

    fn set(&mut self, key: &str, value: &str) {
        let units = || value.split_whitespace().map(super::name);
        match (key, value) {
            ("Description", _) => {}
            ("Type", "oneshot") => self.is_oneshot = true,
            ("Type", "notify") => self.notifies = true,
            ("RemainAfterExit", "yes") => self.remains = true,
            ("Restart", "always" | "no") => self.restarts = value == "always",
            ("StopWhenUnneeded", "yes") => self.stops_when_unneeded = true,
            ("ExecCondition", _) => self.condition = Some(Program::parse(value)),
            ("ExecStartPre", _) => self.start_pre = Some(Program::parse(value)),
            ("ExecStart", _) => self.start = Some(Program::parse(value)),
            ("RestartSec", _) => self.restart_delay = time(value),
            ("TimeoutStopSec", _) => self.stop_timeout = time(value),
            ("WatchdogSec", _) => self.watchdog = Some(time(value)),
            ("OnActiveSec", _) => self.on_active.push(time(value)),
            ("StateDirectory", "") => self.state_directories.clear(),
            ("StateDirectory", _) => self.state_directories.push(value.into()),
            ("AssertPathExists", _) => self.asserted_paths.push(value.into()),
            ("EnvironmentFile", _) => self.environment_files.push(value.into()),
            ("After", _) => self.after.extend(units()),
            ("Requires", _) => self.requires.extend(units()),
            ("BindsTo", _) => {
                self.requires.extend(units());
                self.binds_to.extend(units());
            }
            ("Environment", _) => match value.split_once('=') {
                Some(("MUSTER_GENERATION", number)) => {
                    self.generation = number.parse().expect("a generation")
                }
                Some(("WARM_UP", span)) => self.warm_up = (span != "never").then(|| time(span)),
                _ => {}
            },
            _ => assert!(
                IGNORED_DIRECTIVES.contains(&&*format!("{key}={value}")),
                "the systemd model does not know {key}={value}"
            ),
        }
    }
}
