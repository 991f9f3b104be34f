//! The `[rebootd]` section.

use std::path::PathBuf;
use std::time::Duration;

use jiff::tz::TimeZone;
use url::Url;

use muster_model::records::reboot::{RebootGroup, RebootMethod};
use muster_model::time::calendar::CalendarSpec;
use muster_model::time::window::TimeWindow;

use super::declare::declare_settings;
use super::listen::{ListenUrlWithTls, parse_listen};
use super::lists::{deserialize_command, deserialize_date_list, deserialize_string_list};
use super::{ConfigError, ConfigSection, HumanDuration, ListenerKind, ListenerTlsFragment};

/// Files that Debian and SUSE create when a reboot is required.
pub(crate) const DEFAULT_SENTINEL_FILES: [&str; 3] =
    ["/run/reboot-required", "/var/run/reboot-required", "/run/reboot-needed"];

declare_settings! {
    /// Unvalidated `[rebootd]` settings.
    #[derive(Default)]
    RebootdFragment {
        group: Option<String> = "default", "Machines of one reboot group share one lock; 1 to 128 bytes";
        strategy: Option<String> = "off",
            "Response to [triggers](reboots.md#triggers): `off`, `lock` (alias `etcd-lock`), or `reboot` (at once, \
             without the lock)";
        #[serde(default, deserialize_with = "deserialize_string_list")]
        sentinels: Option<Vec<String>> = r#"["/run/reboot-required", "/var/run/reboot-required", "/run/reboot-needed"]"#,
            "Files whose existence triggers a reboot";
        #[serde(default, deserialize_with = "deserialize_command")]
        trigger_command: Option<Vec<String>>, "Command that checks whether a reboot is needed";
        trigger_status: Option<i32> = "1", "Exit status of `trigger_command` if a reboot is needed";
        trigger_interval: Option<HumanDuration> = "1h", "How often `trigger_command` runs";
        schedule: Option<String>, "Calendar expression for regular reboots; ignored with `strategy = \"off\"`";
        method: Option<String> = "reboot",
            "Also `soft-reboot` (systemd 254), `kexec`, `power-off`, `command`, or `auto` (the cheapest method that \
             applies the updates)";
        #[serde(default, deserialize_with = "deserialize_command")]
        method_command: Option<Vec<String>>, "Command for `method = \"command\"`";
        windows: Option<Vec<RebootWindowFragment>>,
            "[Times when reboots are allowed](reboots.md#windows); any time if unset";
        #[serde(default, deserialize_with = "deserialize_date_list")]
        blackout_dates: Option<Vec<String>>, "[Dates without reboots](reboots.md#holidays), such as `[\"12-24..26\"]`";
        window_start: Option<String>, "Start of a single window in locksmith's format, such as `Sun 02:00`";
        window_length: Option<HumanDuration>, "Length of the window that `window_start` opens";
        #[serde(default, deserialize_with = "deserialize_command")]
        block_command: Option<Vec<String>>, "Must succeed before the machine takes the lock; retried after 30 s";
        prometheus_url: Option<String>, "Prometheus server for `prometheus_query`";
        prometheus_query: Option<String>,
            "Must return no results before the machine takes the lock, such as `ALERTS{alertstate=\"firing\"}`; an \
             unreachable server also blocks the reboot";
        metrics: Option<bool> = "false", "Serve reboot group and machine metrics at `/metrics` on `listen`";
        users_wait: Option<HumanDuration> = "0s", "How long to wait for logged-in users, who are warned by `wall`";
        jobs_wait: Option<HumanDuration> = "2h",
            "How long one reboot waits in total for [watched jobs and timers](cron-jobs.md#reboots)";
        drain: Option<bool> = "true", "Whether units move away first";
        drain_timeout: Option<HumanDuration> = "5m", "Timeout of the drain";
        hooks: Option<PathBuf> = "/etc/muster",
            "Parent directory of `pre-reboot.d` and `post-reboot.d`. Hooks run in name order, for at most 10 min each. \
             A failure in `pre-reboot.d` [aborts the reboot](reboots.md#aborted-reboots). An unreadable directory \
             counts as a failure";
        #[serde(default, deserialize_with = "deserialize_command")]
        health_command: Option<Vec<String>>, "Must succeed before a rebooted machine counts as healthy";
        health_timeout: Option<HumanDuration> = "10m",
            "Time after which an unhealthy machine stops the reboot rollout";
        settle: Option<HumanDuration> = "0s", "How long the machine must stay healthy";
        #[serde(default, deserialize_with = "deserialize_command")]
        notify_command: Option<Vec<String>>, "Runs when a rollout of reboots or patches stops";
        on_lost_holder: Option<String> = "hold",
            "`release` frees a machine's slot once its agent, guard and store node have been silent for `lost_after`";
        lost_after: Option<HumanDuration> = "1h",
            "Delay before `on_lost_holder = \"release\"` frees a slot; a failed store request restarts the timer";
        listen: Option<String>, "Address and port for [FleetLock](details/reboots.md#fleetlock), usually 2391";
        listen_secret: Option<String>, "Secret path prefix on the `listen` address";
        tls: Option<ListenerTlsFragment>, "TLS for `listen`";
        check_interval: Option<HumanDuration> = "1s", "Poll interval for conditions that cannot be watched";
        keep_quorum: Option<bool> = "true", "Block a reboot that would cost the store its quorum";
        detect_new_kernel: Option<bool>,
            "Treat a newer installed kernel as a [trigger](reboots.md#triggers). Default: if `sentinels` has \
             `/run/reboot-required`";
        patch_driver: Option<PathBuf>,
            "Absolute path of the program that [installs updates](details/patching.md#drivers). Default: apt or dnf, if \
             installed";
    }
}

declare_settings! {
    /// An unvalidated reboot window.
    RebootWindowFragment {
        start: String, "Opening time, as a calendar expression (systemd.time(7))";
        length: HumanDuration, "Duration, at most 7 days";
        time_zone: Option<String>, "Such as `Europe/Berlin`; the machine's if unset";
    }
}

impl ConfigSection for RebootdFragment {
    const NAME: &'static str = "rebootd";
    const ALIASES: &'static [(&'static str, &'static str)] = &[
        ("REBOOT_STRATEGY", "strategy"),
        ("LOCKSMITHD_GROUP", "group"),
        ("REBOOT_WINDOW_START", "window_start"),
        ("REBOOT_WINDOW_LENGTH", "window_length"),
        ("LOCKSMITHD_REBOOT_WINDOW_START", "window_start"),
        ("LOCKSMITHD_REBOOT_WINDOW_LENGTH", "window_length"),
    ];
    const NESTED_TABLES: &'static [&'static str] = &["tls"];
}

/// Policy for automatic reboots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RebootStrategy {
    /// Reboot only on an operator's request.
    #[default]
    Off,
    /// Reboot after acquiring the group's lock.
    Lock,
    /// Reboot without the lock.
    Reboot,
}

/// Validated `[rebootd]` settings.
#[derive(Clone, Debug)]
pub struct RebootdSettings {
    /// Reboot group of this machine. All machines in a group share one reboot lock.
    pub group: RebootGroup,
    pub strategy: RebootStrategy,
    /// Files whose existence requests a reboot.
    pub sentinel_files: Vec<PathBuf>,
    /// Periodic check for a needed reboot, as `(command, exit status, interval)`. A reboot is requested when the command
    /// exits with that status.
    pub trigger: Option<(Vec<String>, i32, Duration)>,
    /// Calendar schedule for periodic reboots, which happen even if no update requires them.
    pub schedule: Option<CalendarSpec>,
    /// Method used to reboot. `None` selects the fastest method that applies the pending updates.
    pub method: Option<RebootMethod>,
    /// Command to run for `method = "command"`.
    pub method_command: Vec<String>,
    /// Times at which reboots are allowed; empty means always.
    pub windows: Vec<TimeWindow>,
    /// Dates on which reboots are not allowed, even during a reboot window.
    pub blackout_dates: Vec<CalendarSpec>,
    /// Command that must succeed before the machine may reboot.
    pub block_command: Option<Vec<String>>,
    /// URL of a Prometheus server, and a query. Reboots are blocked while the query returns any series.
    pub prometheus: Option<(Url, String)>,
    /// Whether the FleetLock listener also serves Prometheus metrics.
    pub serves_metrics: bool,
    /// Maximum time to wait for users to log out before a reboot.
    pub users_wait: Duration,
    /// Maximum total time for which one reboot waits for the jobs of expected heartbeats.
    pub jobs_wait: Duration,
    /// Timeout for moving units to other machines; `None` disables draining.
    pub drain_timeout: Option<Duration>,
    /// Directory that contains `pre-reboot.d` and `post-reboot.d`.
    pub hooks_dir: PathBuf,
    /// Command that must succeed before the rebooted machine counts as healthy.
    pub health_command: Option<Vec<String>>,
    /// Time that a machine has to become healthy after its reboot. After this time, it is marked as stuck and blocks the
    /// other reboots in its group.
    pub health_timeout: Duration,
    /// Time for which the rebooted machine must stay healthy without interruption.
    pub settle_time: Duration,
    /// Command to run when this machine stays unhealthy after a reboot and so blocks the other reboots in its group.
    pub notify_command: Option<Vec<String>>,
    /// Time after which the reboot lock is taken from a holder that has stayed offline. `None` means that the holder
    /// keeps the lock indefinitely.
    pub lost_after: Option<Duration>,
    /// FleetLock listener; `None` disables it.
    pub listen: Option<ListenUrlWithTls>,
    /// Secret path prefix of the FleetLock listener.
    pub listen_secret: Option<String>,
    /// Interval at which rebootd polls the sentinel files, systemd's state and the health of the store members.
    pub check_interval: Duration,
    /// Whether a reboot is postponed if the store would lose quorum.
    pub keep_quorum: bool,
    /// Whether a newer installed kernel triggers a reboot; `None` does so if `/run/reboot-required` would.
    pub detect_new_kernel: Option<bool>,
    /// Program that installs updates; `None` selects a shipped one by the package manager.
    pub patch_driver: Option<PathBuf>,
}

impl RebootdSettings {
    pub fn detects_new_kernel(&self) -> bool {
        self.detect_new_kernel
            .unwrap_or_else(|| self.sentinel_files.contains(&DEFAULT_SENTINEL_FILES[0].into()))
    }
}

impl TryFrom<RebootdFragment> for RebootdSettings {
    type Error = ConfigError;

    fn try_from(fragment: RebootdFragment) -> Result<Self, ConfigError> {
        let group = match &fragment.group {
            None => RebootGroup::default(),
            Some(text) => text.parse().map_err(|e| setting_error("group", e))?,
        };
        let check_interval = duration_or_default(fragment.check_interval, 1);
        if check_interval.is_zero() {
            return Err(setting_error("check_interval", "must be greater than zero"));
        }
        let trigger = validate_command("trigger_command", fragment.trigger_command.clone())?;
        let status = fragment.trigger_status.unwrap_or(1);
        if !(0..=255).contains(&status) {
            return Err(setting_error("trigger_status", format!("expected 0 to 255, not {status}")));
        }
        let interval = duration_or_default(fragment.trigger_interval, 60 * 60);
        let method_command = validate_command("method_command", fragment.method_command.clone())?;
        Ok(Self {
            method: parse_reboot_method(fragment.method.as_deref(), method_command.is_some())?,
            method_command: method_command.unwrap_or_default(),
            strategy: parse_strategy(fragment.strategy.as_deref())?,
            sentinel_files: parse_sentinel_paths(fragment.sentinels.clone())?,
            schedule: parse_schedule(fragment.schedule.as_deref())?,
            trigger: trigger.map(|command| (command, status, interval.max(check_interval))),
            windows: parse_windows(&fragment)?,
            blackout_dates: parse_blackout_dates(&fragment.blackout_dates.unwrap_or_default())?,
            block_command: validate_command("block_command", fragment.block_command)?,
            prometheus: parse_prometheus(fragment.prometheus_url, fragment.prometheus_query)?,
            serves_metrics: validate_metrics_setting(
                fragment.metrics.unwrap_or_default(),
                fragment.listen.is_some(),
            )?,
            users_wait: duration_or_default(fragment.users_wait, 0),
            jobs_wait: duration_or_default(fragment.jobs_wait, 2 * 60 * 60),
            drain_timeout: fragment
                .drain
                .unwrap_or(true)
                .then(|| duration_or_default(fragment.drain_timeout, 5 * 60)),
            hooks_dir: require_absolute("hooks", fragment.hooks.unwrap_or_else(|| "/etc/muster".into()))?,
            patch_driver: fragment
                .patch_driver
                .map(|path| require_absolute("patch_driver", path))
                .transpose()?,
            detect_new_kernel: fragment.detect_new_kernel,
            health_command: validate_command("health_command", fragment.health_command)?,
            health_timeout: duration_or_default(fragment.health_timeout, 10 * 60),
            settle_time: duration_or_default(fragment.settle, 0),
            notify_command: validate_command("notify_command", fragment.notify_command)?,
            lost_after: parse_lock_release_timeout(
                fragment.on_lost_holder.as_deref(),
                duration_or_default(fragment.lost_after, 60 * 60),
            )?,
            listen: parse_listen(fragment.listen.as_deref(), fragment.tls, ListenerKind::FleetLock, 2391)?,
            listen_secret: validate_listen_secret(fragment.listen_secret)?,
            group,
            check_interval,
            keep_quorum: fragment.keep_quorum.unwrap_or(true),
        })
    }
}

fn setting_error(key: &str, message: impl std::fmt::Display) -> ConfigError {
    ConfigError::for_key("rebootd", key, message)
}

fn duration_or_default(given: Option<HumanDuration>, seconds: u64) -> Duration {
    given.map_or(Duration::from_secs(seconds), |span| span.0)
}

fn require_absolute(key: &str, path: PathBuf) -> Result<PathBuf, ConfigError> {
    match path.is_absolute() {
        true => Ok(path),
        false => Err(setting_error(key, format!("expected an absolute path, not {}", path.display()))),
    }
}

fn parse_strategy(text: Option<&str>) -> Result<RebootStrategy, ConfigError> {
    match text {
        None | Some("off") => Ok(RebootStrategy::Off),
        // `etcd-lock` is locksmith's name.
        Some("lock" | "etcd-lock") => Ok(RebootStrategy::Lock),
        Some("reboot") => Ok(RebootStrategy::Reboot),
        Some("best-effort") => Err(setting_error(
            "strategy",
            "best-effort is not supported because it reboots without the lock if the store is unavailable: expected \
             off, lock or reboot",
        )),
        Some(other) => Err(setting_error("strategy", format!("\"{other}\": expected off, lock or reboot"))),
    }
}

fn parse_reboot_method(text: Option<&str>, has_command: bool) -> Result<Option<RebootMethod>, ConfigError> {
    let method = match text {
        None => Some(if has_command { RebootMethod::Command } else { RebootMethod::Reboot }),
        Some("auto") => None,
        Some("reboot") => Some(RebootMethod::Reboot),
        Some("soft-reboot") => Some(RebootMethod::SoftReboot),
        Some("kexec") => Some(RebootMethod::Kexec),
        Some("power-off" | "poweroff") => Some(RebootMethod::PowerOff),
        Some("command") if has_command => Some(RebootMethod::Command),
        Some("command") => return Err(setting_error("method", "\"command\" requires method_command")),
        Some(other) => {
            let known = "auto, reboot, soft-reboot, kexec, power-off or command";
            return Err(setting_error("method", format!("\"{other}\": expected {known}")));
        }
    };
    match (method, has_command) {
        (Some(RebootMethod::Command), _) | (_, false) => Ok(method),
        _ => Err(setting_error("method_command", "requires method = \"command\"")),
    }
}

fn parse_schedule(text: Option<&str>) -> Result<Option<CalendarSpec>, ConfigError> {
    let zone = TimeZone::try_system().unwrap_or(TimeZone::UTC);
    let parse = |text| CalendarSpec::parse(text, zone, |name| TimeZone::get(name).ok());
    text.map(parse).transpose().map_err(|error| setting_error("schedule", error))
}

fn parse_blackout_dates(texts: &[String]) -> Result<Vec<CalendarSpec>, ConfigError> {
    let parse = |text: &String| {
        let zone = TimeZone::try_system().unwrap_or(TimeZone::UTC);
        let dates = CalendarSpec::parse(text, zone, |name| TimeZone::get(name).ok()).ok();
        let expected = "expected dates without a time, such as 2027-01-01 or 12-24..26; a range across \
                        months needs one entry per month, as in [\"12-24..31\", \"01-01..02\"]";
        let error = || setting_error("blackout_dates", format!("\"{text}\": {expected}"));
        dates.filter(CalendarSpec::is_date_only).ok_or_else(error)
    };
    texts.iter().filter(|text| !text.is_empty()).map(parse).collect()
}

fn parse_sentinel_paths(given: Option<Vec<String>>) -> Result<Vec<PathBuf>, ConfigError> {
    let all = given.unwrap_or_else(|| DEFAULT_SENTINEL_FILES.map(Into::into).to_vec());
    let path = |text: String| {
        let path = PathBuf::from(&text);
        if path.is_absolute() {
            Ok(path)
        } else {
            Err(setting_error("sentinels", format!("{text} is not an absolute path")))
        }
    };
    all.into_iter().filter(|text| !text.is_empty()).map(path).collect()
}

/// Validates a command. As in `ExecStart=`, the program is an absolute path or a file name, which systemd looks up.
fn validate_command(key: &str, words: Option<Vec<String>>) -> Result<Option<Vec<String>>, ConfigError> {
    let is_file_name = |program: &str| {
        !matches!(program, "" | "." | "..") && !program.contains(|c: char| c == '/' || c.is_whitespace())
    };
    match &words {
        Some(words) if !words.first().is_some_and(|it| it.starts_with('/') || is_file_name(it)) => Err(
            setting_error(key, "expected the name or absolute path of a program, followed by its arguments"),
        ),
        _ => Ok(words),
    }
}

fn parse_prometheus(
    url: Option<String>,
    query: Option<String>,
) -> Result<Option<(Url, String)>, ConfigError> {
    match (url, query) {
        (None, None) => Ok(None),
        (Some(url), Some(query)) => match Url::parse(&url) {
            Ok(url) if matches!(url.scheme(), "http" | "https") => Ok(Some((url, query))),
            _ => Err(setting_error(
                "prometheus_url",
                format!("invalid URL \"{url}\": expected http:// or https://"),
            )),
        },
        _ => Err(setting_error("prometheus_url", "must be set together with prometheus_query")),
    }
}

fn validate_metrics_setting(enabled: bool, has_listener: bool) -> Result<bool, ConfigError> {
    if enabled && !has_listener {
        Err(setting_error("metrics", "requires rebootd.listen, the address on which metrics are served"))
    } else {
        Ok(enabled)
    }
}

fn validate_listen_secret(text: Option<String>) -> Result<Option<String>, ConfigError> {
    let is_valid = |text: &String| {
        !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte))
    };
    match text {
        Some(text) if !is_valid(&text) => Err(setting_error(
            "listen_secret",
            "expected only letters, digits, -, _, . and ~, because the secret is part of a URL path",
        )),
        text => Ok(text),
    }
}

fn parse_lock_release_timeout(text: Option<&str>, after: Duration) -> Result<Option<Duration>, ConfigError> {
    match text {
        None | Some("hold") => Ok(None),
        Some("release") => Ok(Some(after)),
        Some(other) => Err(setting_error("on_lost_holder", format!("\"{other}\": expected hold or release"))),
    }
}

fn parse_windows(fragment: &RebootdFragment) -> Result<Vec<TimeWindow>, ConfigError> {
    let single_window = match (&fragment.window_start, fragment.window_length) {
        (Some(start), Some(length)) => {
            Some(RebootWindowFragment { start: start.clone(), length, time_zone: None })
        }
        (None, None) => None,
        _ => return Err(setting_error("window_start", "must be set together with window_length")),
    };
    let all = fragment.windows.iter().flatten().cloned().chain(single_window);
    all.map(|window| {
        let zone = match &window.time_zone {
            None => TimeZone::try_system().unwrap_or(TimeZone::UTC),
            Some(name) => TimeZone::get(name).map_err(|error| setting_error("windows", error))?,
        };
        let start = CalendarSpec::parse(&window.start, zone, |name| TimeZone::get(name).ok());
        let length = window.length.0;
        if length.is_zero() || length > Duration::from_secs(7 * 24 * 60 * 60) {
            return Err(setting_error("windows", "the length must be greater than zero and at most 7days"));
        }
        Ok(TimeWindow { start: start.map_err(|error| setting_error("windows", error))?, length })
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
    fn strategy_defaults_to_off() {
        assert_eq!(settings("").unwrap().strategy, RebootStrategy::Off);
        for (text, strategy) in [
            ("lock", RebootStrategy::Lock),
            ("etcd-lock", RebootStrategy::Lock),
            ("reboot", RebootStrategy::Reboot),
        ] {
            assert_eq!(settings(&format!("strategy = '{text}'")).unwrap().strategy, strategy);
        }
    }

    #[test]
    fn windows_parse_from_tables_and_locksmith_settings() {
        let text = "window_start = 'Thu 04:00'\nwindow_length = '1h30m'\n\
                    [[windows]]\nstart = 'Mon..Fri 22:00'\nlength = '4h'\ntime_zone = 'Europe/Berlin'";
        let windows = settings(text).unwrap().windows;
        assert_eq!(windows.len(), 2);
        let after = "2026-12-20T12:00:00Z".parse().unwrap();
        assert_eq!(windows[0].start.next(after), Some("2026-12-21T21:00:00Z".parse().unwrap()));
    }

    #[test]
    fn a_command_needs_no_path() {
        let (words, ..) = settings("trigger_command = 'needs-restarting -r'").unwrap().trigger.unwrap();
        assert_eq!(words, ["needs-restarting", "-r"]);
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
            ("trigger_command = 'bin/needs-restarting -r'", "trigger_command"),
            ("trigger_command = ['needs-restarting -r']", "trigger_command"),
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

    #[test]
    fn blackout_dates_take_day_lists_and_explain_ranges_across_months() {
        assert_eq!(settings("blackout_dates = '12-24,31'").unwrap().blackout_dates.len(), 1);
        let error = settings("blackout_dates = ['12-24..01-02']").unwrap_err().to_string();
        assert!(error.contains("one entry per month"), "{error}");
    }
}
