//! Reports of machines about the *host*: the units and package sources that Muster does not manage.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use muster_base::ids::UnitName;

use crate::pattern::NamePattern;
use crate::{Key, RecordTime};

/// Directory of the settings that apply to all machines.
pub const CLUSTER_SETTINGS_DIR: &str = "/muster/settings/cluster";
pub const HOST_MONITOR_KEY: &str = "/muster/settings/cluster/monitor";
/// Limit on the units that one record of a machine names as broken, because many readers hold that record.
pub const MAX_HOST_FAULTS: usize = 32;
pub const MAX_IGNORE_PATTERNS: usize = 256;
const MAX_PATTERN_BYTES: usize = 256;

/// The value of [`HOST_MONITOR_KEY`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostMonitorSettings {
    /// Whether agents report the failed units of their hosts.
    pub enabled: bool,
    /// Patterns of the host units that are never a problem, also while monitoring is off.
    #[serde(default)]
    pub ignore: BTreeSet<String>,
}

impl HostMonitorSettings {
    pub fn key() -> Key<Self> {
        Key::new(HOST_MONITOR_KEY)
    }

    pub fn check_pattern(pattern: &str) -> Result<(), String> {
        if pattern.is_empty() || pattern.len() > MAX_PATTERN_BYTES {
            return Err(format!("a pattern must have 1 to {MAX_PATTERN_BYTES} bytes"));
        }
        if pattern.contains(|character: char| character.is_whitespace() || character.is_control()) {
            return Err("a pattern cannot contain spaces; separate patterns with commas".into());
        }
        pattern.parse::<NamePattern>().map(drop).map_err(Into::into)
    }

    pub fn ignored_units(&self) -> IgnoredUnits {
        // A backslash is an ordinary character in a unit's name, as in `mnt-my\x2ddata.mount`.
        let patterns = self.ignore.iter().filter_map(|text| text.replace('\\', "\\\\").parse().ok());
        IgnoredUnits(patterns.take(MAX_IGNORE_PATTERNS).collect())
    }
}

#[derive(Clone, Debug, Default)]
pub struct IgnoredUnits(Vec<NamePattern>);

impl IgnoredUnits {
    /// As in systemctl, a pattern may leave out `.service`.
    pub fn contains(&self, unit: &UnitName) -> bool {
        let names = [Some(unit.as_str()), unit.as_str().strip_suffix(".service")];
        self.0.iter().any(|pattern| names.iter().flatten().any(|name| pattern.matches(name)))
    }

    /// Like [`Self::contains`], for a service that `timer` may start. A timer stands for its service.
    pub fn contains_run(&self, unit: &UnitName, timer: Option<&UnitName>) -> bool {
        self.contains(unit) || timer.is_some_and(|timer| self.contains(timer))
    }
}

/// The part of a machine's info that its agent publishes while monitoring is on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostUnitReport {
    /// Store index of the [`HostMonitorSettings`] that the agent has applied.
    pub settings_index: u64,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub faults: BTreeMap<UnitName, HostFault>,
    /// More than [`MAX_HOST_FAULTS`] units are broken.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_more: bool,
}

/// A broken unit of the host. The record counts no restarts or runs, so that a repeated failure causes no write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostFault {
    /// systemd keeps restarting the service.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_restarting: bool,
    /// The timer that starts the service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timer: Option<UnitName>,
    /// How the unit failed, such as `exit status 3`.
    pub detail: String,
    pub since: RecordTime,
}

impl HostFault {
    /// Returns the words between the unit's name and its machine's.
    pub fn predicate(&self) -> &'static str {
        match (&self.timer, self.is_restarting) {
            (Some(_), _) => "has failed its last run",
            (None, true) => "is restarting",
            (None, false) => "has failed",
        }
    }
}

/// The part of rebootd's record that describes the host. It outlasts reboots and rollouts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostFindings {
    /// Services, timers and sockets that are active, and that nothing would start after a reboot.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub unenabled_services: BTreeSet<UnitName>,
    /// The programs that logins have left running, which no reboot brings back.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub detached_programs: BTreeSet<String>,
    /// Active units that a cluster unit has pulled in. They stay when that leaves, and then look as if started by hand.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub cluster_dependencies: BTreeSet<UnitName>,
    /// Units that a reboot or an installation has left down. Each stays until rebootd has seen it recover.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub lost_units: BTreeMap<UnitName, LostUnit>,
    /// The package sources that the latest complete freeze could not read, each with the reason.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub failed_sources: BTreeMap<String, String>,
}

impl HostFindings {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub fn leave_out(&mut self, ignored: &IgnoredUnits) {
        self.unenabled_services.retain(|unit| !ignored.contains(unit));
        self.detached_programs.retain(|name| !ignored.0.iter().any(|pattern| pattern.matches(name)));
    }

    /// Returns a warning to follow a machine's name, if a reboot would lose any service.
    pub fn describe_unenabled_services(&self) -> Option<String> {
        let programs =
            Vec::from_iter(self.detached_programs.iter().map(|name| format!("{name} (left by a login)")));
        let names =
            self.unenabled_services.iter().map(UnitName::as_str).chain(programs.iter().map(String::as_str));
        let names = muster_base::util::text::abridged_list(names);
        (!names.is_empty()).then(|| format!("not enabled, and so not back after a reboot: {names}"))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostUnit {
    pub cause: LossCause,
    pub since: RecordTime,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LossCause {
    NotEnabled,
    /// The unit has failed or stopped after an installation, and so has stopped a patch rollout.
    Update,
}

impl LossCause {
    pub fn describe(self) -> &'static str {
        match self {
            Self::NotEnabled => "it was not enabled, and has not come back after a reboot or an update",
            Self::Update => "it has not recovered from a patch rollout",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_select_units_as_people_name_them() {
        let timer = "nightly.timer".parse().ok();
        for (pattern, unit, is_ignored) in [
            ("fwupd*", "fwupd-refresh.service", true),
            ("dump", "dump.service", true),
            ("dump", "dump.mount", false),
            ("dump", "dump2.service", false),
            ("nightly.timer", "dump.service", true),
            (r"mnt-my\x2ddata.mount", r"mnt-my\x2ddata.mount", true),
        ] {
            let settings = HostMonitorSettings { enabled: true, ignore: [pattern.into()].into() };
            assert_eq!(HostMonitorSettings::check_pattern(pattern), Ok(()));
            let ignored = settings.ignored_units();
            assert_eq!(
                ignored.contains_run(&unit.parse().unwrap(), timer.as_ref()),
                is_ignored,
                "{pattern} {unit}"
            );
        }
        for pattern in ["", "a[", "a b", &"a".repeat(MAX_PATTERN_BYTES + 1)] {
            assert!(HostMonitorSettings::check_pattern(pattern).is_err(), "{pattern}");
        }
    }
}
