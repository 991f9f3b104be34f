//! Reports of machines about the *host*: the units and package sources that Muster does not manage.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use muster_base::ids::UnitName;
use muster_base::util::text::{abridged_list, shell_word};

use super::host_containers::{HostContainer, host_unit_label};
use crate::pattern::NamePattern;
use crate::{Key, RecordTime};

/// Directory of the settings that apply to all machines.
pub const CLUSTER_SETTINGS_DIR: &str = "/muster/settings/cluster";
pub const HOST_MONITOR_KEY: &str = "/muster/settings/cluster/monitor";
/// Limit on the units that one record of a machine names as broken, because many readers hold that record.
pub const MAX_HOST_FAULTS: usize = 32;
pub const MAX_IGNORE_PATTERNS: usize = 256;
const MAX_PATTERN_BYTES: usize = 256;
/// Limit on the units for which one message has the commands.
const MAX_MENDED_UNITS: usize = 3;

/// The value of [`HOST_MONITOR_KEY`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostMonitorSettings {
    /// Whether agents report the failed units of their hosts.
    pub enabled: bool,
    /// Patterns of the host units that are never a problem, also while monitoring is off.
    #[serde(default)]
    pub ignore: BTreeSet<String>,
}

impl Default for HostMonitorSettings {
    fn default() -> Self {
        Self { enabled: true, ignore: BTreeSet::new() }
    }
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
    /// A pattern may name a unit in full, or as [`short_name`] does.
    pub fn contains(&self, unit: &UnitName) -> bool {
        let names = [unit.as_str(), short_name(unit)];
        self.0.iter().any(|pattern| names.iter().any(|name| pattern.matches(name)))
    }

    /// Like [`Self::contains`], for a service that `timer` may start. A timer stands for its service.
    pub fn contains_run(&self, unit: &UnitName, timer: Option<&UnitName>) -> bool {
        self.contains(unit) || timer.is_some_and(|timer| self.contains(timer))
    }
}

/// Returns the name of a container, or that of a unit without `.service`, as systemctl takes it.
fn short_name(unit: &UnitName) -> &str {
    match HostContainer::of_unit(unit.as_str()) {
        Some(HostContainer { engine, name: "" }) => engine.program(),
        Some(container) => container.name,
        None => unit.as_str().strip_suffix(".service").unwrap_or(unit.as_str()),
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
    /// Services, timers, sockets and containers that are active, and that nothing would start after a reboot.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub unenabled_services: BTreeSet<UnitName>,
    /// The remedy for each of `unenabled_services` for which [`BootRemedy::Enable`] is not enough.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub remedies: BTreeMap<UnitName, BootRemedy>,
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
        let programs = self.detached_programs.iter().map(|name| format!("{name} (left by a login)"));
        let units = self.unenabled_services.iter().map(|unit| host_unit_label(unit.as_str()));
        let names = Vec::from_iter(units.chain(programs));
        let names = abridged_list(names.iter().map(String::as_str));
        (!names.is_empty()).then(|| format!("not enabled, and so not back after a reboot: {names}"))
    }

    /// Names the services that keep the machine from rebooting, and both ways to end that.
    pub fn describe_loss(&self) -> Option<String> {
        let labels = Vec::from_iter(self.unenabled_services.iter().map(|it| host_unit_label(it.as_str())));
        let first = || self.unenabled_services.iter().take(MAX_MENDED_UNITS);
        let mut commands = Vec::new();
        for step in first().flat_map(|it| self.remedies.get(it).copied().unwrap_or_default().commands(it)) {
            commands.extend((!commands.contains(&step)).then_some(step));
        }
        let volatile = first().filter(|unit| self.remedies.get(*unit) == Some(&BootRemedy::Recreate));
        let mut steps =
            Vec::from_iter(volatile.map(|unit| format!("create {} again without --rm", short_name(unit))));
        steps.extend((!commands.is_empty()).then(|| format!("run `{}`", commands.join(" && "))));
        (!labels.is_empty()).then(|| {
            format!(
                "a reboot would lose {}; {} there, or `muster machine monitor --ignore {}`",
                abridged_list(labels.iter().map(String::as_str)),
                steps.join(" and "),
                Vec::from_iter(first().map(|unit| shell_word(short_name(unit)))).join(",")
            )
        })
    }
}

/// The step that makes a unit of the host start at boot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BootRemedy {
    /// The unit's file has no `[Install]` section that works.
    AddWants,
    /// The container lacks a restart policy that holds at boot.
    SetPolicy,
    /// As [`Self::SetPolicy`], but podman before 5.1 cannot change the policy of a container.
    AddUnit,
    /// The container is deleted when it stops, and no command can change that.
    Recreate,
    /// For a container, this enables its engine's service.
    #[default]
    #[serde(other)]
    Enable,
}

impl BootRemedy {
    fn commands(self, unit: &UnitName) -> Vec<String> {
        let name = shell_word(unit.as_str());
        match (HostContainer::of_unit(unit.as_str()), self) {
            (None, Self::AddWants) => vec![format!("systemctl add-wants multi-user.target {name}")],
            (None, _) => vec![format!("systemctl enable {name}")],
            (Some(_), Self::Recreate) => Vec::new(),
            (Some(container), Self::AddUnit) => {
                let unit = shell_word(&format!("container-{}.service", container.name));
                let generate = container.command("generate systemd --name");
                vec![
                    format!("{generate} >/etc/systemd/system/{unit}"),
                    format!("systemctl enable --now {unit}"),
                ]
            }
            (Some(container), _) => {
                let policy = (self == Self::SetPolicy).then(|| container.command("update --restart=always"));
                policy
                    .into_iter()
                    .chain([format!("systemctl enable {}", container.engine.boot_service())])
                    .collect()
            }
        }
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

    #[test]
    fn a_loss_names_one_command_for_services_and_containers() {
        let findings: HostFindings = serde_json::from_value(serde_json::json!({
            "unenabled_services": ["a.service", "podman:b.scope", "podman:c.scope"],
            "remedies": {"a.service": "add-wants", "podman:c.scope": "set-policy"},
        }))
        .unwrap();
        assert_eq!(
            findings.describe_loss().unwrap(),
            "a reboot would lose a.service, container b, container c; run `systemctl add-wants multi-user.target a.service && \
             systemctl enable podman-restart.service && podman update --restart=always c` there, or \
             `muster machine monitor --ignore a,b,c`"
        );
        let mut rest = findings;
        let ignore = ["a", "b", "podman:c*"].map(String::from).into();
        rest.leave_out(&HostMonitorSettings { ignore, ..Default::default() }.ignored_units());
        assert_eq!(rest.describe_loss(), None);
    }
}
