//! `Update=` and the related options of `[X-Muster]`, which say how the copies of a unit get a new unit file.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use muster_base::ids::UnitName;

use super::declarations::UPDATE_OPTIONS;
use super::{MUSTER_SECTION, UnitOptions};
use crate::unitfile::{self, UnitFileEntry, UnitFileError};

const DEFAULT_FIRST_HEALTHY_TIME: Duration = Duration::from_secs(30);
/// Time for which a new copy must stay healthy, unless it is the first to test a new file or `UpdateHealthy=` is set.
pub const DEFAULT_HEALTHY_TIME: Duration = Duration::from_secs(3);
pub const DEFAULT_DRAIN_TIME: Duration = Duration::from_secs(5);
/// Default time that a replica gets to pull its image, start and become healthy.
const DEFAULT_START_TIMEOUT: Duration = Duration::from_secs(600);
/// Lower bound for the default of [`UpdatePolicy::unhealthy_timeout`].
const MIN_UNHEALTHY_TIMEOUT: Duration = Duration::from_secs(8);
const MAX_OPTION_DURATION: Duration = Duration::from_secs(24 * 60 * 60);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum UpdateStrategy {
    /// Update a few replicas at a time.
    #[default]
    Rolling,
    /// Update all replicas at once.
    Replace,
    /// Update one replica, wait for `muster unit resume`, then continue as `Rolling`.
    Canary,
}

/// A number of replicas, absolute or relative to the replica count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CountOrPercentage {
    Count(u32),
    Percent(u8),
}

impl CountOrPercentage {
    /// Converts this share to a count, given the total number of `replicas`. A percentage is rounded down, but gives at
    /// least one.
    fn to_count(self, replicas: u32) -> u32 {
        match self {
            Self::Count(count) => count.min(replicas),
            Self::Percent(percent) => (replicas.saturating_mul(percent.into()) / 100).max(1).min(replicas),
        }
    }

    fn parse(text: &str) -> Option<Self> {
        match text.strip_suffix('%').map(|percent| percent.trim().parse()) {
            Some(Ok(0)) => Some(Self::Count(0)),
            Some(Ok(percent @ 1..=100)) => Some(Self::Percent(percent)),
            Some(_) => None,
            None => text.parse().ok().map(Self::Count),
        }
    }
}

impl fmt::Display for CountOrPercentage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Count(count) => write!(f, "{count}"),
            Self::Percent(percent) => write!(f, "{percent}%"),
        }
    }
}

/// The update options of a unit file. A field is `None` if the file does not set it, and the usual default applies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpdatePolicy {
    pub strategy: UpdateStrategy,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_unavailable: Option<CountOrPercentage>,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_surge: Option<CountOrPercentage>,
    #[serde(skip_serializing_if = "Option::is_none")]
    healthy_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    deadline_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    drain_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    auto_revert: Option<bool>,
    /// Belongs to the file that a copy runs, so it is set by [`Self::with_start_period`].
    #[serde(skip)]
    start_period: Duration,
}

/// Returns the seconds of a `HealthCheckStartPeriod=` for which an update or a move waits. Neither waits for ever.
pub(super) fn parse_start_period(value: &str) -> Option<u64> {
    let span = if value == "infinity" { DEFAULT_START_TIMEOUT } else { unitfile::parse_time_span(value)? };
    Some(span.min(MAX_OPTION_DURATION).as_secs())
}

impl UpdatePolicy {
    /// Returns the policy of a unit whose file has `entries`, and whose other options are `options`. Without update options,
    /// only a service that keeps running has one.
    pub(super) fn of_unit(
        unit: &UnitName,
        options: &UnitOptions,
        entries: &[UnitFileEntry],
    ) -> Result<Option<Self>, UnitFileError> {
        let is_own =
            |entry: &&UnitFileEntry| &*entry.section == MUSTER_SECTION && UPDATE_OPTIONS.contains(&entry.key);
        let own = Vec::from_iter(entries.iter().filter(is_own));
        let kind = entries.iter().rfind(|entry| &*entry.section == "Service" && entry.key == "Type");
        let exits = kind.is_some_and(|entry| entry.value == "oneshot")
            && !unitfile::is_option_true(entries, "Service", "RemainAfterExit");
        if options.replicas.is_none() {
            let is_sidecar = options.machine_of.iter().any(UnitName::is_template);
            Self::check_without_replicas(&own, exits, options.global || is_sidecar)?;
        }
        if own.is_empty() && (exits || unit.suffix() != "service" || options.job.is_scheduled()) {
            return Ok(None);
        }
        let mut policy = Self::parse(&own)?;
        // The new program may have changed the data in a way that the old one cannot read.
        if options.is_sticky() {
            policy.auto_revert.get_or_insert(false);
        }
        Ok(Some(policy))
    }

    fn parse(entries: &[&UnitFileEntry]) -> Result<Self, UnitFileError> {
        let mut policy = Self::default();
        for entry in entries {
            policy.set_option(&entry.key, &entry.value).map_err(|problem| entry.error(problem.into()))?;
        }
        let Some(((key, problem), last)) = policy.find_conflicting_option().zip(entries.last()) else {
            return Ok(policy);
        };
        Err(entries.iter().rfind(|entry| entry.key == key).unwrap_or(last).error(problem))
    }

    /// Rejects the options in `own` that could have no effect on a unit without `Replicas=`.
    fn check_without_replicas(
        own: &[&UnitFileEntry],
        exits: bool,
        has_copies: bool,
    ) -> Result<(), UnitFileError> {
        for entry in own {
            let needs_copies = entry.key == "MaxUnavailable" || entry.value.eq_ignore_ascii_case("canary");
            let problem = match entry.key.as_str() {
                _ if exits => {
                    "a oneshot service exits, so an update cannot check its health; remove this line"
                }
                "MaxSurge" => "applies only to templates with Replicas=",
                _ if needs_copies && !has_copies => "needs Replicas= or Global=true; remove this line",
                _ => continue,
            };
            return Err(entry.error(problem.into()));
        }
        Ok(())
    }

    fn set_option(&mut self, key: &str, value: &str) -> Result<(), &'static str> {
        let share = || CountOrPercentage::parse(value).ok_or("expected a number or a percentage such as 25%");
        let milliseconds = || {
            let span = unitfile::parse_time_span(value).filter(|span| *span <= MAX_OPTION_DURATION);
            span.and_then(|span| u64::try_from(span.as_millis()).ok())
                .ok_or("expected a time span of at most one day, such as 30s")
        };
        match key {
            "Update" => {
                self.strategy = match value.to_ascii_lowercase().as_str() {
                    "rolling" => UpdateStrategy::Rolling,
                    "replace" => UpdateStrategy::Replace,
                    "canary" => UpdateStrategy::Canary,
                    _ => return Err("expected rolling, replace or canary"),
                }
            }
            "MaxUnavailable" => self.max_unavailable = Some(share()?),
            "MaxSurge" => self.max_surge = Some(share()?),
            "UpdateHealthy" => self.healthy_ms = Some(milliseconds()?),
            "UpdateDeadline" => self.deadline_ms = Some(milliseconds()?),
            "UpdateDrain" => self.drain_ms = Some(milliseconds()?),
            _ => self.auto_revert = Some(unitfile::parse_bool(value).ok_or("expected yes or no")?),
        }
        Ok(())
    }

    /// Returns the name of an option that conflicts with another option, and the error message.
    fn find_conflicting_option(&self) -> Option<(&'static str, String)> {
        let replaces_all = self.strategy == UpdateStrategy::Replace;
        let no_steps = || "cannot be combined with Update=replace, which updates all replicas at once".into();
        if replaces_all && self.max_unavailable.is_some() {
            Some(("MaxUnavailable", no_steps()))
        } else if replaces_all && self.max_surge.is_some() {
            Some(("MaxSurge", no_steps()))
        } else if self.max_unavailable(1) + self.max_surge(1) == 0 {
            Some(("MaxUnavailable", "no replica could be updated; also set MaxSurge=1".into()))
        } else if self.replica_update_timeout() <= self.min_healthy_time() {
            let healthy = humantime::format_duration(self.min_healthy_time());
            Some(("UpdateDeadline", format!("must be longer than UpdateHealthy=, which is {healthy}")))
        } else {
            None
        }
    }

    /// Returns how many of `replicas` may be unavailable at once.
    pub fn max_unavailable(&self, replicas: u32) -> u32 {
        match self.max_unavailable {
            _ if self.strategy == UpdateStrategy::Replace => replicas,
            Some(share) => share.to_count(replicas),
            None => u32::from(self.max_surge(replicas) == 0),
        }
    }

    /// Returns whether the file says how many replicas may be unavailable at once.
    pub fn sets_pace(&self) -> bool {
        self.strategy == UpdateStrategy::Replace || self.max_unavailable.is_some()
    }

    /// Returns whether the file sets `MaxUnavailable=0`. Otherwise an update without room for `MaxSurge=` proceeds in place.
    pub fn forbids_unavailable(&self) -> bool {
        self.max_unavailable == Some(CountOrPercentage::Count(0))
    }

    /// Returns how many extra replicas run during an update.
    pub fn max_surge(&self, replicas: u32) -> u32 {
        self.max_surge.map_or(0, |share| share.to_count(replicas))
    }

    /// Returns how long the first replica with a new file must stay healthy before it counts as successfully updated.
    pub fn min_healthy_time(&self) -> Duration {
        self.configured_healthy_time().unwrap_or(DEFAULT_FIRST_HEALTHY_TIME)
    }

    /// Returns that time for each later replica, and for a restarted one.
    pub fn later_healthy_time(&self) -> Duration {
        self.configured_healthy_time().unwrap_or(DEFAULT_HEALTHY_TIME)
    }

    /// Returns `UpdateHealthy=` if the unit file sets it.
    pub fn configured_healthy_time(&self) -> Option<Duration> {
        self.healthy_ms.map(Duration::from_millis)
    }

    /// Returns this policy with default timeouts that allow for the start period of a copy.
    pub fn with_start_period(&self, seconds: Option<u64>) -> Self {
        Self {
            start_period: Duration::from_secs(seconds.unwrap_or(0)).min(MAX_OPTION_DURATION),
            ..self.clone()
        }
    }

    /// Returns the timeout for updating one replica. Within this time, the replica must start and then stay healthy for
    /// [`Self::min_healthy_time`].
    pub fn replica_update_timeout(&self) -> Duration {
        let default = (DEFAULT_START_TIMEOUT + self.start_period).saturating_add(self.min_healthy_time());
        self.deadline_ms.map_or(default, Duration::from_millis)
    }

    /// Returns how long an updated replica may be unhealthy before the update fails. A replica also counts as unhealthy
    /// while its machine reports an error for it.
    pub fn unhealthy_timeout(&self) -> Duration {
        let default = self.min_healthy_time().max(MIN_UNHEALTHY_TIMEOUT).max(self.start_period);
        self.deadline_ms.map_or(default, Duration::from_millis)
    }

    /// Returns `UpdateDrain=` in milliseconds if the unit file sets it.
    pub fn configured_drain_ms(&self) -> Option<u64> {
        self.drain_ms
    }

    /// Returns how long a copy keeps running after it has left service discovery for a planned stop.
    pub fn drain_time(&self) -> Duration {
        self.drain_ms.map_or(DEFAULT_DRAIN_TIME, Duration::from_millis)
    }

    pub fn reverts_on_failure(&self) -> bool {
        self.auto_revert != Some(false)
    }

    /// Leaves out what restates a default.
    pub fn to_unit_file_lines(&self) -> Vec<String> {
        let span = |ms: u64| humantime::format_duration(Duration::from_millis(ms)).to_string();
        let values = [
            (self.strategy != UpdateStrategy::Rolling).then(|| format!("{:?}", self.strategy).to_lowercase()),
            self.max_unavailable.map(|share| share.to_string()),
            self.max_surge.map(|share| share.to_string()),
            self.healthy_ms.map(span),
            self.deadline_ms.map(span),
            self.drain_ms.map(span),
            self.auto_revert.map(|reverts| if reverts { "yes" } else { "no" }.into()),
        ];
        UPDATE_OPTIONS
            .names()
            .zip(values)
            .filter_map(|(key, value)| Some(format!("{key}={}", value?)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(lines: &str) -> Result<UpdatePolicy, String> {
        let text = format!("[X-Muster]\nReplicas=8\n{lines}\n");
        let options = UnitOptions::parse(&"web@.service".parse().unwrap(), &text);
        options.map(|options| *options.update.unwrap()).map_err(|error| error.to_string())
    }

    #[test]
    fn step_sizes_follow_the_options() {
        for (lines, sizes) in [
            ("Update=rolling", (1, 0)),
            ("Update=Replace", (8, 0)),
            ("MaxSurge=2", (0, 2)),
            ("MaxUnavailable=25%\nMaxSurge=1%", (2, 1)),
            ("MaxUnavailable=100\nMaxSurge=0%", (8, 0)),
        ] {
            let policy = parse(lines).unwrap();
            assert_eq!((policy.max_unavailable(8), policy.max_surge(8)), sizes, "{lines}");
            assert_eq!(parse(&policy.to_unit_file_lines().join("\n")), Ok(policy));
        }
    }

    #[test]
    fn a_service_that_keeps_running_is_updated_in_steps_and_reverted_unless_it_is_sticky() {
        for (unit, text, reverts) in [
            ("a.service", "[Service]\nExecStart=/a", Some(true)),
            ("a.service", "[Service]\nType=oneshot\nRemainAfterExit=yes", Some(true)),
            ("a@.service", "[X-Fleet]\nMachineOf=web@%i.service\n[X-Muster]\nUpdate=canary", Some(true)),
            ("a.service", "[Service]\nStateDirectory=a", Some(false)),
            ("a.service", "[X-Muster]\nSticky=yes\nUpdate=rolling", Some(false)),
            ("a.service", "[Service]\nStateDirectory=a\n[X-Muster]\nAutoRevert=yes", Some(true)),
            ("a.service", "[Service]\nType=oneshot", None),
            ("a.socket", "[Socket]\nListenStream=1", None),
        ] {
            let options = UnitOptions::parse(&unit.parse().unwrap(), text).unwrap();
            assert_eq!(options.update.map(|policy| policy.reverts_on_failure()), reverts, "{text}");
        }
    }

    #[test]
    fn invalid_options_name_their_line() {
        for (lines, message) in [
            ("Update=blue", "line 3: Update=blue: expected rolling, replace or canary"),
            ("MaxSurge=101%", "line 3: MaxSurge=101%: expected a number"),
            ("UpdateHealthy=soon", "line 3: UpdateHealthy=soon: expected a time span"),
            ("MaxUnavailable=0\nUpdate=canary", "line 3: MaxUnavailable=0: no replica could be updated"),
            (
                "UpdateDeadline=30s",
                "line 3: UpdateDeadline=30s: must be longer than UpdateHealthy=, which is 30s",
            ),
            ("Update=replace\nMaxSurge=1", "line 4: MaxSurge=1: cannot be combined with Update=replace"),
        ] {
            let error = parse(lines).unwrap_err();
            assert!(error.starts_with(message), "{error}");
        }
    }

    #[test]
    fn a_unit_without_replicas_takes_the_options_that_have_an_effect() {
        let error = |lines: &str| {
            let options =
                UnitOptions::parse(&"web.service".parse().unwrap(), &format!("[X-Muster]\n{lines}\n"));
            options.err().map(|error| error.to_string()).unwrap_or_default()
        };
        for lines in [
            "Update=rolling\nUpdateHealthy=5",
            "Update=canary\nMaxUnavailable=10%\n[X-Fleet]\nGlobal=true",
            "Update=rolling\n[Service]\nType=oneshot\nRemainAfterExit=yes",
        ] {
            assert_eq!(error(lines), "");
        }
        for (lines, message) in [
            ("MaxSurge=1\n[X-Fleet]\nGlobal=true", "applies only to templates with Replicas="),
            ("Update=canary", "needs Replicas= or Global=true"),
            ("MaxUnavailable=1", "needs Replicas= or Global=true"),
            ("Update=rolling\n[Service]\nType=oneshot", "a oneshot service exits"),
        ] {
            assert!(error(lines).contains(message), "{lines}: {}", error(lines));
        }
    }

    #[test]
    fn the_default_timeouts_allow_for_the_start_period() {
        for (lines, expected) in [
            ("5s", [30, 635]),
            ("20min", [1200, 1830]),
            ("infinity", [600, 1230]),
            ("2min\nUpdateDeadline=1min", [60, 60]),
        ] {
            let text = format!("[X-Muster]\nUpdate=rolling\nHealthCheckStartPeriod={lines}");
            let options = UnitOptions::parse(&"web.service".parse().unwrap(), &text).unwrap();
            let policy = options.update.unwrap().with_start_period(options.start_period_seconds);
            assert_eq!(
                [policy.unhealthy_timeout(), policy.replica_update_timeout()],
                expected.map(Duration::from_secs),
                "{lines}"
            );
        }
    }
}
