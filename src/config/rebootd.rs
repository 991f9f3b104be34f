//! `[rebootd]`.

use std::path::PathBuf;
use std::time::Duration;

use jiff::tz::TimeZone;
use serde::Deserialize;
use url::Url;

use super::listen::{Place, listen};
use super::several::{several, words};
use super::{ConfigError, Listener, ListenerTlsFragment, Section, Span};
use crate::model::calendar::Calendar;
use crate::model::reboot::{Group, Method};
use crate::model::window::Window;

/// The files by which Debian and SUSE say that a reboot is due.
pub const SENTINELS: [&str; 3] = ["/run/reboot-required", "/var/run/reboot-required", "/run/reboot-needed"];

/// What one source says of the reboot coordinator.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RebootdFragment {
    /// Machines of one group share one lock.
    pub group: Option<String>,
    /// Whether the machine reboots without being asked by a person: `off`, `lock` or `reboot`.
    pub strategy: Option<String>,
    /// Files that ask for a reboot by being there.
    #[serde(default, deserialize_with = "several")]
    pub sentinels: Option<Vec<String>>,
    /// A command that says whether a reboot is due.
    #[serde(default, deserialize_with = "words")]
    pub trigger_command: Option<Vec<String>>,
    /// The exit status by which it says yes.
    pub trigger_status: Option<i32>,
    /// How often it is asked.
    pub trigger_interval: Option<Span>,
    /// When it asks for a reboot whatever else is so: a calendar expression of systemd's.
    pub schedule: Option<String>,
    /// How the machine goes down.
    pub method: Option<String>,
    /// The command of the method `command`.
    #[serde(default, deserialize_with = "words")]
    pub method_command: Option<Vec<String>>,
    /// When it may.
    pub windows: Option<Vec<WindowFragment>>,
    /// Dates without reboots: calendar expressions without a time.
    #[serde(default, deserialize_with = "several")]
    pub blackout_dates: Option<Vec<String>>,
    /// The start of locksmith's only window.
    pub window_start: Option<String>,
    /// How long that is open.
    pub window_length: Option<Span>,
    /// A command that has to succeed before the machine may go.
    #[serde(default, deserialize_with = "words")]
    pub block_command: Option<Vec<String>>,
    /// A server of Prometheus, and a query that has to return nothing before the machine may go.
    pub prometheus_url: Option<String>,
    /// That query.
    pub prometheus_query: Option<String>,
    /// Whether figures for Prometheus are served beside FleetLock.
    pub metrics: Option<bool>,
    /// How long people who are logged in are waited for.
    pub users_wait: Option<Span>,
    /// Whether what runs here is moved away first.
    pub drain: Option<bool>,
    /// How long that may take.
    pub drain_timeout: Option<Span>,
    /// The folder of `pre-reboot.d` and `post-reboot.d`.
    pub hooks: Option<PathBuf>,
    /// A command that has to succeed before the machine counts as well again.
    #[serde(default, deserialize_with = "words")]
    pub health_command: Option<Vec<String>>,
    /// After so long the roll-out counts as stopped.
    pub health_timeout: Option<Span>,
    /// For how long the machine has to be well without a break.
    pub settle: Option<Span>,
    /// A command that is told of a roll-out that has stopped.
    #[serde(default, deserialize_with = "words")]
    pub notify_command: Option<Vec<String>>,
    /// What becomes of the slot of a machine that does not come back: `hold` or `release`.
    pub on_lost_holder: Option<String>,
    /// After how long.
    pub lost_after: Option<Span>,
    /// Where FleetLock is served.
    pub listen: Option<String>,
    /// What the paths there begin with.
    pub listen_secret: Option<String>,
    /// The certificate for that.
    pub tls: Option<ListenerTlsFragment>,
    /// How often what cannot be watched is looked at.
    pub check_interval: Option<Span>,
    /// Whether the machine stays when the store would lose its quorum.
    pub keep_quorum: Option<bool>,
}

/// One window.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WindowFragment {
    /// When it opens: a calendar expression of systemd's.
    pub start: String,
    /// For how long.
    pub length: Span,
    /// Whose clocks count; this machine's unless it is said.
    pub time_zone: Option<String>,
}

impl Section for RebootdFragment {
    const NAME: &'static str = "rebootd";
    const ALIASES: &'static [(&'static str, &'static str)] = &[
        ("REBOOT_STRATEGY", "strategy"),
        ("LOCKSMITHD_GROUP", "group"),
        ("REBOOT_WINDOW_START", "window_start"),
        ("REBOOT_WINDOW_LENGTH", "window_length"),
        ("LOCKSMITHD_REBOOT_WINDOW_START", "window_start"),
        ("LOCKSMITHD_REBOOT_WINDOW_LENGTH", "window_length"),
    ];
    const TABLES: &'static [&'static str] = &["tls"];
}

/// Whether a machine reboots without being asked by a person.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Strategy {
    /// No.
    #[default]
    Off,
    /// When it holds the lock.
    Lock,
    /// At any time, whatever others do.
    Reboot,
}

/// Checked settings of the reboot coordinator.
#[derive(Clone, Debug)]
pub struct RebootdSettings {
    /// Machines of one group share one lock.
    pub group: Group,
    /// Whether files and commands are obeyed.
    pub strategy: Strategy,
    /// The files that ask for a reboot by being there.
    pub sentinels: Vec<PathBuf>,
    /// The command that says whether a reboot is due, by which status, and how often it is asked.
    pub trigger: Option<(Vec<String>, i32, Duration)>,
    /// When it asks for a reboot whatever else is so.
    pub schedule: Option<Calendar>,
    /// How the machine goes down; `None` for the cheapest way that does.
    pub method: Option<Method>,
    /// The command of the method `command`.
    pub method_command: Vec<String>,
    /// When it may; always if there are none.
    pub windows: Vec<Window>,
    /// Dates on which all windows are closed.
    pub blackout_dates: Vec<Calendar>,
    /// A command that has to succeed before the machine may go.
    pub block_command: Option<Vec<String>>,
    /// A server of Prometheus, and a query that has to return nothing before the machine may go.
    pub prometheus: Option<(Url, String)>,
    /// Whether figures for Prometheus are served beside FleetLock.
    pub metrics: bool,
    /// How long people who are logged in are waited for.
    pub users_wait: Duration,
    /// How long what runs here may take to move away; `None` if it stays and stops.
    pub drain: Option<Duration>,
    /// The folder of `pre-reboot.d` and `post-reboot.d`.
    pub hooks: PathBuf,
    /// A command that has to succeed before the machine counts as well again.
    pub health_command: Option<Vec<String>>,
    /// After so long the roll-out counts as stopped.
    pub health_timeout: Duration,
    /// For how long the machine has to be well without a break.
    pub settle: Duration,
    /// A command that is told of a roll-out that has stopped.
    pub notify_command: Option<Vec<String>>,
    /// After how long the slot of a machine that does not come back is given to others; `None`: never.
    pub lost_after: Option<Duration>,
    /// Where FleetLock is served, with TLS if that begins with `https`; nowhere if nobody says so.
    pub listen: Option<Place>,
    /// What the paths there begin with.
    pub listen_secret: Option<String>,
    /// How often what cannot be watched is looked at: files, systemd's state, the store's members.
    pub check_interval: Duration,
    /// Whether the machine stays when the store would lose its quorum without it.
    pub keep_quorum: bool,
}

impl TryFrom<RebootdFragment> for RebootdSettings {
    type Error = ConfigError;

    fn try_from(fragment: RebootdFragment) -> Result<Self, ConfigError> {
        let group = match &fragment.group {
            None => Group::default(),
            Some(text) => text.parse().map_err(|e| bad("group", e))?,
        };
        let check_interval = span(fragment.check_interval, 1);
        if check_interval.is_zero() {
            return Err(bad("check_interval", "must be longer than nothing"));
        }
        let trigger = program("trigger_command", fragment.trigger_command.clone())?;
        let status = fragment.trigger_status.unwrap_or(1);
        if !(0..=255).contains(&status) {
            return Err(bad("trigger_status", format!("expected 0 to 255, not {status}")));
        }
        let every = span(fragment.trigger_interval, 60 * 60);
        let method_command = program("method_command", fragment.method_command.clone())?;
        Ok(Self {
            method: method(fragment.method.as_deref(), method_command.is_some())?,
            method_command: method_command.unwrap_or_default(),
            strategy: strategy(fragment.strategy.as_deref())?,
            sentinels: sentinels(fragment.sentinels.clone())?,
            schedule: schedule(fragment.schedule.as_deref())?,
            trigger: trigger.map(|command| (command, status, every.max(check_interval))),
            windows: windows(&fragment)?,
            blackout_dates: blackout_dates(&fragment.blackout_dates.unwrap_or_default())?,
            block_command: program("block_command", fragment.block_command)?,
            prometheus: prometheus(fragment.prometheus_url, fragment.prometheus_query)?,
            metrics: metrics(fragment.metrics.unwrap_or_default(), fragment.listen.is_some())?,
            users_wait: span(fragment.users_wait, 0),
            drain: fragment.drain.unwrap_or(true).then(|| span(fragment.drain_timeout, 5 * 60)),
            hooks: hooks(fragment.hooks)?,
            health_command: program("health_command", fragment.health_command)?,
            health_timeout: span(fragment.health_timeout, 10 * 60),
            settle: span(fragment.settle, 0),
            notify_command: program("notify_command", fragment.notify_command)?,
            lost_after: lost(fragment.on_lost_holder.as_deref(), span(fragment.lost_after, 60 * 60))?,
            listen: listen(fragment.listen.as_deref(), fragment.tls, Listener::FleetLock, 2391)?,
            listen_secret: secret(fragment.listen_secret)?,
            group,
            check_interval,
            keep_quorum: fragment.keep_quorum.unwrap_or(true),
        })
    }
}

fn bad(key: &str, message: impl std::fmt::Display) -> ConfigError {
    ConfigError::key("rebootd", key, message)
}

fn span(given: Option<Span>, seconds: u64) -> Duration {
    given.map_or(Duration::from_secs(seconds), |span| span.0)
}

fn hooks(path: Option<PathBuf>) -> Result<PathBuf, ConfigError> {
    let path = path.unwrap_or_else(|| "/etc/muster".into());
    match path.is_absolute() {
        true => Ok(path),
        false => Err(bad("hooks", format!("expected an absolute path, not {}", path.display()))),
    }
}

fn strategy(text: Option<&str>) -> Result<Strategy, ConfigError> {
    match text {
        None | Some("off") => Ok(Strategy::Off),
        // locksmith's word for it
        Some("lock" | "etcd-lock") => Ok(Strategy::Lock),
        Some("reboot") => Ok(Strategy::Reboot),
        Some("best-effort") => Err(bad(
            "strategy",
            "best-effort rebooted without the lock whenever the store did not answer: expected off, lock or reboot",
        )),
        Some(other) => Err(bad("strategy", format!("\"{other}\": expected off, lock or reboot"))),
    }
}

fn method(text: Option<&str>, has_command: bool) -> Result<Option<Method>, ConfigError> {
    let method = match text {
        None => Some(if has_command { Method::Command } else { Method::Reboot }),
        Some("auto") => None,
        Some("reboot") => Some(Method::Reboot),
        Some("soft-reboot") => Some(Method::SoftReboot),
        Some("kexec") => Some(Method::Kexec),
        Some("power-off" | "poweroff") => Some(Method::PowerOff),
        Some("command") if has_command => Some(Method::Command),
        Some("command") => return Err(bad("method", "command needs method_command")),
        Some(other) => {
            let known = "auto, reboot, soft-reboot, kexec, power-off or command";
            return Err(bad("method", format!("\"{other}\": expected {known}")));
        }
    };
    match (method, has_command) {
        (Some(Method::Command), _) | (_, false) => Ok(method),
        _ => Err(bad("method_command", "is of use to method = \"command\" alone")),
    }
}

fn schedule(text: Option<&str>) -> Result<Option<Calendar>, ConfigError> {
    let zone = TimeZone::try_system().unwrap_or(TimeZone::UTC);
    let parse = |text| Calendar::parse(text, zone, |name| TimeZone::get(name).ok());
    text.map(parse).transpose().map_err(|error| bad("schedule", error))
}

fn blackout_dates(texts: &[String]) -> Result<Vec<Calendar>, ConfigError> {
    let parse = |text: &String| {
        let zone = TimeZone::try_system().unwrap_or(TimeZone::UTC);
        let dates = Calendar::parse(text, zone, |name| TimeZone::get(name).ok()).ok();
        let expected = "expected dates without a time, such as 2027-01-01 or 12-24..26";
        let error = || bad("blackout_dates", format!("\"{text}\": {expected}"));
        dates.filter(Calendar::is_date_only).ok_or_else(error)
    };
    texts.iter().filter(|text| !text.is_empty()).map(parse).collect()
}

fn sentinels(given: Option<Vec<String>>) -> Result<Vec<PathBuf>, ConfigError> {
    let all = given.unwrap_or_else(|| SENTINELS.map(Into::into).to_vec());
    let path = |text: String| {
        let path = PathBuf::from(&text);
        if path.is_absolute() {
            Ok(path)
        } else {
            Err(bad("sentinels", format!("{text} is no absolute path")))
        }
    };
    all.into_iter().filter(|text| !text.is_empty()).map(path).collect()
}

/// A command whose program is named by its whole path: systemd looks for none.
fn program(key: &str, words: Option<Vec<String>>) -> Result<Option<Vec<String>>, ConfigError> {
    match &words {
        Some(words) if !words.first().is_some_and(|program| program.starts_with('/')) => {
            Err(bad(key, "expected a program by its absolute path, and its arguments"))
        }
        _ => Ok(words),
    }
}

fn prometheus(url: Option<String>, query: Option<String>) -> Result<Option<(Url, String)>, ConfigError> {
    match (url, query) {
        (None, None) => Ok(None),
        (Some(url), Some(query)) => match Url::parse(&url) {
            Ok(url) if matches!(url.scheme(), "http" | "https") => Ok(Some((url, query))),
            _ => Err(bad("prometheus_url", format!("{url} is no URL with http or https"))),
        },
        _ => Err(bad("prometheus_url", "and prometheus_query need each other")),
    }
}

fn metrics(wanted: bool, listens: bool) -> Result<bool, ConfigError> {
    if wanted && !listens {
        Err(bad("metrics", "are served where listen says, and that is not set"))
    } else {
        Ok(wanted)
    }
}

fn secret(text: Option<String>) -> Result<Option<String>, ConfigError> {
    let is_good = |text: &String| {
        !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte))
    };
    match text {
        Some(text) if !is_good(&text) => {
            Err(bad("listen_secret", "expected letters, digits, -, _, . and ~ as they stand in a path"))
        }
        text => Ok(text),
    }
}

fn lost(text: Option<&str>, after: Duration) -> Result<Option<Duration>, ConfigError> {
    match text {
        None | Some("hold") => Ok(None),
        Some("release") => Ok(Some(after)),
        Some(other) => Err(bad("on_lost_holder", format!("\"{other}\": expected hold or release"))),
    }
}

fn windows(fragment: &RebootdFragment) -> Result<Vec<Window>, ConfigError> {
    let only = match (&fragment.window_start, fragment.window_length) {
        (Some(start), Some(length)) => Some(WindowFragment { start: start.clone(), length, time_zone: None }),
        (None, None) => None,
        _ => return Err(bad("window_start", "and window_length need each other")),
    };
    let all = fragment.windows.iter().flatten().cloned().chain(only);
    all.map(|window| {
        let zone = match &window.time_zone {
            None => TimeZone::try_system().unwrap_or(TimeZone::UTC),
            Some(name) => TimeZone::get(name).map_err(|error| bad("windows", error))?,
        };
        let start = Calendar::parse(&window.start, zone, |name| TimeZone::get(name).ok());
        let length = window.length.0;
        if length.is_zero() || length > Duration::from_secs(7 * 24 * 60 * 60) {
            return Err(bad("windows", "a length is expected that is more than nothing and at most 7days"));
        }
        Ok(Window { start: start.map_err(|error| bad("windows", error))?, length })
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(text: &str) -> Result<RebootdSettings, ConfigError> {
        toml::from_str::<RebootdFragment>(text).unwrap().try_into()
    }

    #[test]
    fn nothing_reboots_by_itself_unless_somebody_says_so() {
        assert_eq!(settings("").unwrap().strategy, Strategy::Off);
        for (text, strategy) in
            [("lock", Strategy::Lock), ("etcd-lock", Strategy::Lock), ("reboot", Strategy::Reboot)]
        {
            assert_eq!(settings(&format!("strategy = '{text}'")).unwrap().strategy, strategy);
        }
    }

    #[test]
    fn windows_are_tables_or_locksmiths_two_settings() {
        let text = "window_start = 'Thu 04:00'\nwindow_length = '1h30m'\n\
                    [[windows]]\nstart = 'Mon..Fri 22:00'\nlength = '4h'\ntime_zone = 'Europe/Berlin'";
        let windows = settings(text).unwrap().windows;
        assert_eq!(windows.len(), 2);
        let after = "2026-12-20T12:00:00Z".parse().unwrap();
        assert_eq!(windows[0].start.next(after), Some("2026-12-21T21:00:00Z".parse().unwrap()));
    }

    #[test]
    fn bad_values_name_their_key() {
        for (text, key) in [
            ("group = '..'", "group"),
            ("strategy = 'best-effort'", "strategy"),
            ("sentinels = 'x'", "sentinels"),
            ("method = 'halt'", "method"),
            ("method = 'command'", "method"),
            ("method = 'kexec'\nmethod_command = '/bin/true'", "method_command"),
            ("trigger_command = 'needs-restarting -r'", "trigger_command"),
            ("trigger_status = 300", "trigger_status"),
            ("hooks = 'etc'", "hooks"),
            ("on_lost_holder = 'forget'", "on_lost_holder"),
            ("listen = '0.0.0.0:2391'", "listen"),
            ("listen = 'https://0.0.0.0:2391'", "listen"),
            ("listen = 'http://127.0.0.1'", "listen"),
            ("listen_secret = 'a/b'", "listen_secret"),
            ("metrics = true", "metrics"),
            ("prometheus_url = 'http://p:9090'", "prometheus_url"),
            ("schedule = 'sometimes'", "schedule"),
            ("blackout_dates = ['12-24 18:00']", "blackout_dates"),
            ("window_start = '4:00'", "window_start"),
            ("windows = [{ start = '25:00', length = '1h' }]", "windows"),
            ("windows = [{ start = '5:00', length = '1h', time_zone = 'Mars' }]", "windows"),
            ("windows = [{ start = '5:00', length = '0s' }]", "windows"),
        ] {
            let error = settings(text).unwrap_err().to_string();
            assert!(error.starts_with(&format!("rebootd.{key}: ")), "{text}: {error}");
        }
    }
}
