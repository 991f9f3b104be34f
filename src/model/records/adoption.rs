//! Adopted units: units of the host that the cluster observes but never installs, starts, stops or moves.
//!
//! Adopted units have store keys separate from those of cluster units. The scheduler therefore never assigns or revokes
//! them, and agents of earlier releases do not see them.

use serde::{Deserialize, Serialize};

use muster_base::ids::{MachineId, UnitName};

use super::heartbeat::{ServiceInfo, validate_tag};
use super::unit::UnitState;
use crate::ActiveState;
use crate::bounded::bounded_records;
use crate::options::heartbeat::{HealthCheck, HeartbeatOptions};
use crate::{MACHINES_DIR, RecordTime};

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
    /// The agent tries `port`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub probe_port: bool,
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
        let may_keep_port_closed = !self.probe_port;
        Ok(HeartbeatOptions { service_info, checks, may_keep_port_closed, ..HeartbeatOptions::default() })
    }
}

/// `/muster/machines/ID/adopted/UNIT`: an adopted unit's state as reported by its machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct AdoptedUnitReport {
    /// The unit's state in systemd. An adopted unit has no generation, so `state.unit_generation` instead holds the
    /// store index of the [`AdoptionRecord`] that this report is based on.
    pub state: UnitState,
    /// The unit is active and passes its health checks.
    pub healthy: bool,
    /// Time at which the reporting agent registered (`MachineInfo::since`). If the agent has restarted since, this time
    /// no longer matches and the report is ignored.
    pub agent_since: String,
    /// Nothing would have started the unit at a boot, when the agent began to observe it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub disabled: bool,
    /// The announced port has refused the latest probe.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub port_closed: bool,
}

bounded_records!(AdoptedUnitReport);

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
            _ if state.active.is_running() => Some(
                state
                    .failing_check
                    .as_ref()
                    .map_or("health check not passing".into(), |it| format!("check {}", it.error)),
            ),
            ActiveState::Failed if !state.result.is_empty() => {
                Some(format!("failed with result {}", state.result))
            }
            _ => Some(state.active.to_string()),
        }
    }

    /// Returns the name under which budgets list this unit. It includes the machine, because several machines can adopt
    /// units of the same name.
    pub fn budget_member_name(&self) -> String {
        super::budget::copy_member_name(&self.unit, &self.machine)
    }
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

pub fn parse_report_key(key: &str) -> Option<(MachineId, UnitName)> {
    let (id, unit) = key.strip_prefix(MACHINES_DIR)?.strip_prefix('/')?.split_once("/adopted/")?;
    Some((id.parse().ok()?, unit.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MACHINE_SETTINGS_DIR, parse_machine_key, parse_machine_settings_key};

    #[test]
    fn adoption_keys_are_not_taken_for_unit_states_or_machine_settings() {
        let (id, unit) = ("m1".parse().unwrap(), "a.service".parse().unwrap());
        let (record, report) = (record_key(&id, &unit), report_key(&id, &unit));
        assert!(record.starts_with(&format!("{MACHINE_SETTINGS_DIR}/")));
        assert_eq!((parse_machine_settings_key(&record), parse_machine_key(&report)), (None, None));
        assert_eq!(parse_report_key(&report), Some((id.clone(), unit.clone())));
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
