//! Adopted units: units of the host that the cluster observes but never installs, starts, stops or moves.
//!
//! Adopted units have store keys separate from those of cluster units. The scheduler therefore never assigns or revokes
//! them, and agents of earlier releases do not see them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::heartbeat::{ServiceInfo, validate_tag};
use super::machine::MachineInfo;
use super::unit::UnitState;
use crate::ids::{MachineId, UnitName};
use crate::model::ActiveState;
use crate::model::options::heartbeat::{HealthCheck, HeartbeatOptions};
use crate::model::tree::VersionedValue;
use crate::model::{MACHINES_DIR, RecordTime, machine_info_key};

/// Store directory with one subdirectory of adoption records per machine. It is below `/muster/settings`, so that
/// clusters created by older releases need no new role permissions for it.
pub const ADOPTED_UNITS_DIR: &str = "/muster/settings/adopted";

pub const MAX_ADOPTED_UNITS_PER_MACHINE: usize = 256;

/// `/muster/settings/adopted/ID/UNIT`: a user's request to observe a unit of the host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdoptionRecord {
    pub since: RecordTime,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// Health checks in the syntax of `HealthCheck=`. Checks that run a command are not allowed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub health_checks: Vec<String>,
    /// Budgets that count the unit, in addition to those whose patterns match its name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub budgets: Vec<String>,
}

impl AdoptionRecord {
    /// Returns the options of the unit's heartbeat.
    ///
    /// # Errors
    /// A tag or health check is invalid. Commands are refused, because permission to write machine settings must not
    /// allow running programs.
    pub fn heartbeat_options(&self) -> Result<HeartbeatOptions, String> {
        self.tags.iter().try_for_each(|tag| validate_tag(tag))?;
        let parse = |text: &String| match text.parse() {
            Ok(HealthCheck::Command(_)) | Err(_) => Err(format!(
                "invalid health check \"{text}\" for an adopted unit: expected watchdog, tcp:PORT, tcp:HOST:PORT or \
                 http://…"
            )),
            Ok(check) => Ok(check),
        };
        let checks = self.health_checks.iter().map(parse).collect::<Result<_, _>>()?;
        let service_info = ServiceInfo { port: self.port, tags: self.tags.clone(), ..ServiceInfo::default() };
        Ok(HeartbeatOptions { service_info, checks, ..HeartbeatOptions::default() })
    }
}

/// `/muster/machines/ID/adopted/UNIT`: an adopted unit's state as reported by its machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdoptedUnitReport {
    /// The unit's state in systemd. An adopted unit has no generation, so `state.unit_generation` instead holds the
    /// store index of the [`AdoptionRecord`] that this report is based on.
    pub state: UnitState,
    /// The unit is active and passes its health checks.
    pub healthy: bool,
    /// Time at which the reporting agent registered (`MachineInfo::since`). If the agent has restarted since, this time
    /// no longer matches and the report is ignored.
    pub agent_since: String,
}

/// An adopted unit on one machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdoptedUnit {
    pub unit: UnitName,
    pub machine: MachineId,
    /// The adoption record, or `None` if it cannot be parsed.
    pub record: Option<AdoptionRecord>,
    /// The machine's report on this unit. It is `None` if the machine is absent, or if its current agent has not
    /// reported on this version of the adoption record.
    pub report: Option<AdoptedUnitReport>,
}

impl AdoptedUnit {
    pub fn is_healthy(&self) -> bool {
        self.unhealthy_reason().is_none()
    }

    /// Returns why the unit is not healthy, or `None` if it is.
    pub fn unhealthy_reason(&self) -> Option<String> {
        let Some(AdoptedUnitReport { state, healthy, .. }) = &self.report else {
            return Some("not reported by the machine".into());
        };
        match state.active {
            _ if *healthy => None,
            _ if !state.error.is_empty() => Some(state.error.clone()),
            _ if state.active.is_running() => Some("health check not passing".into()),
            ActiveState::Failed if !state.result.is_empty() => {
                Some(format!("failed with result {}", state.result))
            }
            _ => Some(state.active.to_string()),
        }
    }

    /// Returns the name under which budgets list this unit. It includes the machine, because several machines can adopt
    /// units of the same name.
    pub fn budget_member_name(&self) -> String {
        format!("{} on {}", self.unit, self.machine)
    }
}

/// Joins the adoption records in `settings` with the reports in `machines`. Both map store keys to values, and may hold
/// other keys too. The result is sorted by machine and unit.
pub fn adopted_units(
    settings: &BTreeMap<String, VersionedValue>,
    machines: &BTreeMap<String, VersionedValue>,
) -> Vec<AdoptedUnit> {
    let report = |id: &MachineId, unit: &UnitName, record_index: u64| {
        let report: AdoptedUnitReport =
            serde_json::from_str(&machines.get(&report_key(id, unit))?.value).ok()?;
        let info: MachineInfo = serde_json::from_str(&machines.get(&machine_info_key(id))?.value).ok()?;
        (report.agent_since == info.since && report.state.unit_generation == record_index).then_some(report)
    };
    let adopted = |(key, file): (&String, &VersionedValue)| {
        let (machine, unit) = parse_record_key(key)?;
        let report = report(&machine, &unit, file.modified_index);
        Some(AdoptedUnit { unit, machine, record: serde_json::from_str(&file.value).ok(), report })
    };
    settings.iter().filter_map(adopted).collect()
}

pub fn records_dir(id: &MachineId) -> String {
    format!("{ADOPTED_UNITS_DIR}/{id}")
}

pub fn record_key(id: &MachineId, unit: &UnitName) -> String {
    format!("{ADOPTED_UNITS_DIR}/{id}/{unit}")
}

pub fn parse_record_key(key: &str) -> Option<(MachineId, UnitName)> {
    let (id, unit) = key.strip_prefix(ADOPTED_UNITS_DIR)?.strip_prefix('/')?.split_once('/')?;
    Some((id.parse().ok()?, unit.parse().ok()?))
}

pub fn reports_dir(id: &MachineId) -> String {
    format!("{MACHINES_DIR}/{id}/adopted")
}

pub fn report_key(id: &MachineId, unit: &UnitName) -> String {
    format!("{}/{unit}", reports_dir(id))
}

/// Returns whether `key` is an adoption record or report.
pub fn is_adoption_key(key: &str) -> bool {
    let below_machine = key.strip_prefix(MACHINES_DIR).and_then(|rest| rest.split('/').nth(2));
    below_machine == Some("adopted") || parse_record_key(key).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{MACHINE_SETTINGS_DIR, parse_machine_key, parse_machine_settings_key};

    fn problem(agent_since: &str, request: u64, state: &str) -> Option<String> {
        let file = |key: &str, value: &str| {
            (key.to_string(), VersionedValue { value: value.into(), modified_index: 7 })
        };
        let report = format!(
            r#"{{"agent_since":"{agent_since}","state":{{"load":"loaded","sub":"x","generation":0,"request":{request},{state}}}"#
        );
        let files = BTreeMap::from([
            file("/muster/settings/m1", "{}"),
            file("/muster/settings/adopted/m1/a.service", r#"{"since":"2026-01-31T12:00:00Z"}"#),
            file("/muster/machines/m1/info", r#"{"id":"m1","hostname":"one","boot_id":"b","since":"now"}"#),
            file("/muster/machines/m1/adopted/a.service", &report),
        ]);
        let all = adopted_units(&files, &files);
        assert_eq!(all.len(), 1);
        all[0].unhealthy_reason()
    }

    #[test]
    fn only_a_current_report_makes_a_unit_healthy() {
        let healthy = r#""active":"active"},"healthy":true"#;
        assert_eq!(problem("now", 7, healthy), None);
        assert_eq!(problem("before the reboot", 7, healthy).unwrap(), "not reported by the machine");
        assert_eq!(problem("now", 6, healthy).unwrap(), "not reported by the machine");
        let unhealthy = r#""active":"active"},"healthy":false"#;
        assert_eq!(problem("now", 7, unhealthy).unwrap(), "health check not passing");
        assert_eq!(problem("now", 7, r#""active":"inactive"},"healthy":false"#).unwrap(), "inactive");
    }

    #[test]
    fn adoption_keys_are_not_taken_for_unit_states_or_machine_settings() {
        let (id, unit) = ("m1".parse().unwrap(), "a.service".parse().unwrap());
        let (record, report) = (record_key(&id, &unit), report_key(&id, &unit));
        assert!(record.starts_with(&format!("{MACHINE_SETTINGS_DIR}/")));
        assert_eq!((parse_machine_settings_key(&record), parse_machine_key(&report)), (None, None));
        assert!(is_adoption_key(&record) && is_adoption_key(&report));
        assert!(!is_adoption_key(&machine_info_key(&id)));
        assert_eq!(parse_record_key(&record), Some((id, unit)));
    }

    #[test]
    fn health_check_cannot_be_a_command() {
        let options = |check: &str| {
            let text = format!(r#"{{"since":"2026-01-31T12:00:00Z","health_checks":["{check}"]}}"#);
            serde_json::from_str::<AdoptionRecord>(&text).unwrap().heartbeat_options()
        };
        assert_eq!(options("tcp:80").unwrap().checks.len(), 1);
        assert!(options("/bin/true").is_err() && options("tcp:0").is_err());
    }
}
