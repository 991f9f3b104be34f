//! Scheduling options in a unit file's `[X-Fleet]` and `[X-Muster]` sections.

pub(crate) mod affinity;
pub mod conditions;
pub mod credentials;
pub(crate) mod declarations;
mod exclusive;
pub mod failure;
pub mod heartbeat;
pub mod local_data;
pub mod partition;
pub mod ports;
pub mod resources;
pub mod ties;
mod unknown_option;
pub mod update_policy;
mod values;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use muster_base::ids::{SecretName, UnitName};

use super::omitted::is_zero;
use super::records::job::JobOptions;
use super::unitfile::{self, OptionsError, UnitFileEntry, UnitFileError};
use super::unitfile::{command_line, quadlet};
use affinity::Affinity;
use conditions::ConditionOptions;
use credentials::CredentialOptions;
use declarations::{
    AFFINITY_OPTIONS, CONDITION_OPTIONS, CREDENTIAL_OPTIONS, GENERAL_OPTIONS, HEARTBEAT_OPTIONS, JOB_OPTIONS,
    RESOURCE_OPTIONS, UPDATE_OPTIONS,
};
use failure::{OnFailure, OnHeartbeatLost};
use local_data::DataLocation;
use resources::ResourceOptions;
use ties::{Ties, UnitGroup};
use update_policy::UpdatePolicy;
use values::{parse_metadata_pair, parse_patterns, split_quoted_values};

pub use values::{UnitPatterns, expand_specifiers};

/// A unit's placement constraints and recovery policies. The default allows any machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UnitOptions {
    /// The [`PARSER_VERSION`] that has derived these options. Only the [migration](crate::migration) reads it.
    #[serde(skip_serializing_if = "is_zero")]
    pub parser: u64,
    /// Why the migration could not parse the unit's file, so that these options are those of an earlier parser.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parse_error: Option<String>,
    /// `MachineID=`: full id or 8-character id prefix of the required machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine_id: Option<String>,
    /// `MachineOf=`: units that must be on the same machine.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub machine_of: Vec<UnitName>,
    /// `MachineMetadata=`: for every key, the machine must have one of its values.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub machine_metadata: BTreeMap<String, Vec<String>>,
    /// `Conflicts=`: patterns of units that must not share a machine with this unit. It is enough for one of two units
    /// to declare the conflict.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conflicts: Vec<String>,
    /// `Global=`: run on every eligible machine.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub global: bool,
    /// `Replaces=`: patterns of units that are evicted from this unit's machine.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub replaces: Vec<String>,
    #[serde(skip_serializing_if = "OnFailure::leaves_unit_failed")]
    pub on_failure: OnFailure,
    #[serde(skip_serializing_if = "OnHeartbeatLost::takes_no_action")]
    #[serde(rename = "on_lost")]
    pub on_heartbeat_lost: OnHeartbeatLost,
    /// `Budget=`: names of disruption budgets that apply to this unit. A budget can also select the unit by a name
    /// pattern.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub budgets: Vec<String>,
    /// `FailureLimit=`: maximum number of consecutive restarts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure_limit: Option<u32>,
    /// `Replicas=`: number of instances of this template.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u32>,
    /// Preferences among the eligible machines.
    #[serde(skip_serializing_if = "Affinity::is_none")]
    #[serde(rename = "taste")]
    pub affinity: Affinity,
    #[serde(skip_serializing_if = "ResourceOptions::is_none")]
    pub resources: ResourceOptions,
    #[serde(skip_serializing_if = "JobOptions::is_none")]
    pub job: JobOptions,
    /// Policy for giving the unit's copies a new unit file. Every service that keeps running has one. Other units get a new
    /// file at once.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub update: Option<Box<UpdatePolicy>>,
    /// Whether the unit must send heartbeats to count as healthy during an update or after a move.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "heartbeat")]
    pub has_heartbeat: bool,
    /// The file has a `HealthCheck=`, or a `Port=` that is probed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_health_check: bool,
    /// `HealthCheckStartPeriod=`, if the file sets it, or its default if the unit has a probed port and no check.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_period_seconds: Option<u64>,
    /// A check or action has the quotes or escapes of `ExecStart=`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_quoted_commands: bool,
    /// The values that replace those of the file's command checks, in their order, if the migration has quoted them anew.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub requoted_checks: Vec<String>,
    /// The service name in `Heartbeat=NAME`, by which conditions can refer to this unit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub heartbeat_service: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conditions: Option<Box<ConditionOptions>>,
    /// The unit file is a Quadlet file, so the unit needs a machine with Podman.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub quadlet: bool,
    /// The last `muster unit update --pull`, as the unit's text records it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_pull: Option<String>,
    /// The version of each secret that the unit uses. A text that is not stored yet has no versions.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<SecretName, Option<u64>>,
    /// The unit's text carries files, such as those of `File=`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_files: bool,
    /// Whether the unit stays on the machine on which it first ran: as `Sticky=` says, or else because its file names data.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sticky: Option<bool>,
    /// The [locations](local_data::recorded_locations) of the data of a unit that is sticky, or may be in a sticky group.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub data: BTreeSet<String>,
    /// The unit's text gives each replica its own volume for a directory such as `./data`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_replica_volumes: bool,
    /// The values of `PublishPort=`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<String>,
    /// The value of `Port=`, if another program on that port would pass the unit's checks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checked_port: Option<String>,
    #[serde(skip_serializing_if = "Ties::is_none")]
    pub ties: Ties,
    /// Derived from all units, and never stored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<UnitGroup>,
    /// The cluster units and templates among [`Ties::handlers`], which are loaded wherever this unit is. Derived too.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub loaded_handlers: Vec<UnitName>,
    /// The units that share this one's machine, and that systemd stops with it. Derived too.
    #[serde(skip)]
    pub dependents: Vec<UnitName>,
    /// Another unit names this one in `MachineOf=`. Derived too.
    #[serde(skip)]
    pub has_followers: bool,
}

/// Raise this whenever a file that is already stored would get other options. The migration then derives them again.
pub const PARSER_VERSION: u64 = 1;

pub(super) const MUSTER_SECTION: &str = "X-Muster";

const REPLICAS_OPTION: &str = "Replicas";

pub const MAX_REPLICAS: u32 = 10_000;

pub(super) const ON_HEARTBEAT_LOST_OPTION: &str = "OnHeartbeatLost";

const FLEET_OPTIONS: [&str; 6] =
    ["MachineID", "MachineOf", "MachineMetadata", "Conflicts", "Global", "Replaces"];

/// Returns the current name of a fleet option, accepting fleet's legacy aliases.
pub(super) fn canonical_fleet_option(key: &str) -> Option<&'static str> {
    Some(match key {
        "MachineID" | "X-ConditionMachineID" | "X-ConditionMachineBootID" => "MachineID",
        "MachineOf" | "X-ConditionMachineOf" => "MachineOf",
        "MachineMetadata" | "X-ConditionMachineMetadata" => "MachineMetadata",
        "Conflicts" | "X-Conflicts" => "Conflicts",
        "Global" => "Global",
        "Replaces" => "Replaces",
        _ => return None,
    })
}

/// Returns whether `text` has 1 to 64 letters, digits, `-`, `_` or `.`, and starts with neither `.` nor `_`.
pub fn is_budget_name(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=64).contains(&text.len()) && text.bytes().all(is_allowed) && !text.starts_with(['.', '_'])
}

impl UnitOptions {
    /// Parses `[X-Fleet]` and `[X-Muster]`, expanding `%n`, `%N`, `%p` and `%i` for `unit`. Unknown options are errors.
    pub fn parse(unit: &UnitName, text: &str) -> Result<Self, UnitFileError> {
        let entries = unitfile::parse(text)?;
        let conditions = ConditionOptions::parse(unit, &entries)?.map(Box::new);
        let mut options = Self { parser: PARSER_VERSION, conditions, ..Self::from_entries(unit, &entries)? };
        options.resources = ResourceOptions::parse(&entries)?;
        let ResourceOptions { priority, preempt, .. } = options.resources;
        if options.global && (priority != 0 || preempt) {
            let other = if preempt { "Preempt" } else { "Priority" };
            return Err(OptionsError::Exclusive { one: "Global", other }.into());
        }
        options.job = JobOptions::parse(unit, &entries)?;
        options.ties = Ties::parse(unit, &entries);
        options.quadlet = quadlet::is_quadlet(&entries);
        options.ports = ports::published_ports(&entries);
        options.has_replica_volumes = quadlet::has_replica_volumes(&entries);
        options.image_pull = unitfile::image::pull_request(&entries);
        let CredentialOptions { files, secrets, .. } = CredentialOptions::parse(unit, &entries)?;
        (options.has_files, options.secrets) = (!files.is_empty(), secrets);
        options.set_heartbeat_fields(unit, &entries);
        options.set_data_fields(unit, &entries);
        options.update = UpdatePolicy::of_unit(unit, &options, &entries)?.map(Box::new);
        Ok(options)
    }

    /// Makes a unit sticky if its file names data, unless it says otherwise.
    fn set_data_fields(&mut self, unit: &UnitName, entries: &[UnitFileEntry]) {
        if self.sticky == Some(false) || self.global {
            return;
        }
        let locations = local_data::recorded_locations(unit, entries);
        if !self.moves_after_failure() && locations.iter().any(DataLocation::is_lasting) {
            self.sticky = Some(true);
        }
        self.data = locations.iter().map(ToString::to_string).collect();
    }

    pub fn muster_option_names() -> impl Iterator<Item = &'static str> {
        GENERAL_OPTIONS.names().chain(AFFINITY_OPTIONS.names()).chain(Self::separately_parsed_options())
    }

    /// Returns the names of the `[X-Muster]` options whose groups have parsers of their own.
    fn separately_parsed_options() -> impl Iterator<Item = &'static str> {
        [
            HEARTBEAT_OPTIONS,
            RESOURCE_OPTIONS,
            JOB_OPTIONS,
            UPDATE_OPTIONS,
            CONDITION_OPTIONS,
            CREDENTIAL_OPTIONS,
        ]
        .into_iter()
        .flat_map(|group| group.names())
    }

    /// Returns every unit whose record can affect what is derived for this one, apart from a timer's service.
    pub fn linked_units(&self) -> impl Iterator<Item = &UnitName> {
        self.machine_of
            .iter()
            .chain(self.ties.tied_units())
            .chain(&self.ties.handlers)
            .chain(&self.ties.stopped_by)
            .chain(&self.ties.stops)
    }

    pub fn is_sticky(&self) -> bool {
        self.sticky == Some(true)
    }

    fn moves_after_failure(&self) -> bool {
        self.on_failure == OnFailure::Move || self.on_heartbeat_lost == OnHeartbeatLost::Move
    }

    /// Returns whether the file accepts that the unit starts without its data.
    pub fn gives_up_data(&self) -> bool {
        self.sticky == Some(false) || self.moves_after_failure() && !self.data.is_empty()
    }

    /// Returns whether the unit or another one in its group is sticky.
    pub fn stays_with_data(&self) -> bool {
        self.is_sticky() || self.group.as_ref().is_some_and(|group| group.is_sticky)
    }

    pub fn failure_limit(&self) -> u32 {
        self.failure_limit.unwrap_or(failure::DEFAULT_FAILURE_LIMIT)
    }

    /// Formats the options as unit file lines.
    pub fn to_unit_file_lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        let mut push_option = |key: &str, value: &str| lines.push(format!("{key}={value}"));
        self.machine_id.iter().for_each(|id| push_option("MachineID", id));
        self.machine_of.iter().for_each(|unit| push_option("MachineOf", unit.as_str()));
        for (key, values) in &self.machine_metadata {
            values.iter().for_each(|value| push_option("MachineMetadata", &format!("{key}={value}")));
        }
        self.conflicts.iter().for_each(|pattern| push_option("Conflicts", pattern));
        self.replaces.iter().for_each(|pattern| push_option("Replaces", pattern));
        if self.global {
            push_option("Global", "true");
        }
        match self.on_failure {
            OnFailure::GiveUp => {}
            OnFailure::Restart => push_option("OnFailure", "restart"),
            OnFailure::Move => push_option("OnFailure", "move"),
        }
        if !self.on_heartbeat_lost.takes_no_action() {
            push_option(ON_HEARTBEAT_LOST_OPTION, &self.on_heartbeat_lost.to_string());
        }
        self.sticky.iter().for_each(|is_on| push_option("Sticky", if *is_on { "yes" } else { "no" }));
        self.budgets.iter().for_each(|name| push_option("Budget", name));
        if let Some(limit) = self.failure_limit {
            push_option(
                "FailureLimit",
                &if limit == u32::MAX { "infinity".into() } else { limit.to_string() },
            );
        }
        lines.extend(self.replicas.map(|count| format!("{REPLICAS_OPTION}={count}")));
        lines.extend(self.affinity.to_unit_file_lines());
        lines.extend(self.resources.to_unit_file_lines());
        lines.extend(self.job.to_unit_file_lines());
        lines.extend(self.conditions.iter().flat_map(|conditions| conditions.to_unit_file_lines()));
        lines.extend(self.update.iter().flat_map(|policy| policy.to_unit_file_lines()));
        lines
    }

    fn from_entries(unit: &UnitName, entries: &[UnitFileEntry]) -> Result<Self, UnitFileError> {
        let mut options = Self::default();
        let mut specifier_error = None;
        for entry in entries {
            let option = match &*entry.section {
                "X-Fleet" => canonical_fleet_option(&entry.key),
                // Parsed by the `partition` module.
                MUSTER_SECTION if entry.key == "OnPartition" => continue,
                MUSTER_SECTION if Self::separately_parsed_options().any(|key| key == entry.key) => continue,
                MUSTER_SECTION => {
                    GENERAL_OPTIONS.names().chain(AFFINITY_OPTIONS.names()).find(|known| *known == entry.key)
                }
                _ => continue,
            };
            let Some(option) = option else {
                return Err(unknown_option::error(
                    entry,
                    &FLEET_OPTIONS,
                    &Vec::from_iter(Self::muster_option_names()),
                ));
            };
            let value_error = |problem: &str| UnitFileError::Value {
                line: entry.line,
                key: entry.key.clone(),
                value: entry.value.clone(),
                problem: problem.into(),
            };
            if unit.instance().is_none() && [REPLICAS_OPTION, "MaxPerMachine", "Spread"].contains(&option) {
                return Err(value_error("applies only to templates and their instances"));
            }
            for mut value in split_quoted_values(&entry.value) {
                // Each replica resolves `web@.service` to its own instance.
                if unit.is_template() && option == "MachineOf" {
                    value = value.replace("@%i.", "@.");
                }
                // Replicas share their template's options, so other specifiers cannot differ per replica.
                if unit.is_template() && ["%i", "%n", "%N"].iter().any(|specifier| value.contains(specifier))
                {
                    specifier_error = specifier_error.or(Some(value_error(
                        "%i, %n and %N cannot be used with Replicas=, because all replicas share this value",
                    )));
                }
                // A template's value with `%i` can be validated only for an instance.
                if unit.is_template() && value.contains("%i") {
                    continue;
                }
                let value = match option {
                    ON_HEARTBEAT_LOST_OPTION => command_line::expand_specifiers(unit, &value),
                    _ => expand_specifiers(unit, &value),
                };
                options.set_option(option, &value).map_err(|problem| value_error(&problem))?;
            }
        }
        options.check_option_conflicts()?;
        match specifier_error.filter(|_| options.replicas.is_some()) {
            Some(value_error) => Err(value_error),
            None => Ok(options),
        }
    }

    fn set_option(&mut self, option: &str, value: &str) -> Result<(), String> {
        match option {
            "MachineID" if self.machine_id.is_none() && !value.is_empty() => {
                self.machine_id = Some(value.into());
            }
            "MachineOf" if !value.is_empty() => {
                let service = quadlet::service_name(value);
                let target: UnitName =
                    service.as_deref().unwrap_or(value).parse().map_err(|e| format!("{e}"))?;
                self.machine_of.push(target);
            }
            "MachineMetadata" if !value.is_empty() => {
                let (key, required_value) = parse_metadata_pair(value)?;
                self.machine_metadata.entry(key).or_default().push(required_value);
            }
            "Conflicts" => self.conflicts.extend(parse_patterns(value)?),
            "Replaces" => self.replaces.extend(parse_patterns(value)?),
            "Global" => {
                let word = value.to_ascii_lowercase();
                self.global = ["true", "yes", "1", "on", "t"].contains(&word.as_str());
            }
            "OnFailure" => {
                self.on_failure = match value {
                    "" | "give-up" => OnFailure::GiveUp,
                    "restart" => OnFailure::Restart,
                    "move" => OnFailure::Move,
                    _ => return Err("expected restart, move or give-up".into()),
                };
            }
            ON_HEARTBEAT_LOST_OPTION => self.on_heartbeat_lost = value.trim().parse()?,
            "FailureLimit" => {
                self.failure_limit = match (value, value.parse()) {
                    ("", _) => None,
                    ("infinity", _) => Some(u32::MAX),
                    (_, Ok(limit)) if limit > 0 => Some(limit),
                    _ => return Err("expected a positive integer or infinity".into()),
                };
            }
            "Sticky" if value.is_empty() => self.sticky = None,
            "Sticky" => self.sticky = Some(unitfile::parse_bool(value).ok_or("expected yes or no")?),
            "Budget" if !value.is_empty() => {
                if !is_budget_name(value) {
                    return Err("expected the name of a budget".into());
                }
                self.budgets.push(value.into());
            }
            REPLICAS_OPTION => {
                let count = value.parse().ok().filter(|count| *count <= MAX_REPLICAS);
                self.replicas = Some(count.ok_or(format!("expected a number from 0 to {}", MAX_REPLICAS))?);
            }
            _ if AFFINITY_OPTIONS.contains(option) => self.affinity.set_option(option, value)?,
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
