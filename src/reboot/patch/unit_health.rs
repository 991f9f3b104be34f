//! Finds the units of this machine that an update may have broken.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::UnitName;
use muster_cluster::Snapshot;
use muster_model::records::adoption;
use muster_model::records::heartbeat::{heartbeat_key, machine_heartbeat_key};
use muster_model::records::patch::PatchReport;
use muster_model::records::unit::{AssignmentRecord, DesiredUnitState, UnitRecord, UnitState};
use muster_model::tree::VersionedValue;
use muster_model::{self as model, MachineKey};

use super::driver::PatchHost;
use crate::RebootError;
use crate::rebootd::context::RebootdContext;

/// Prefixes of Muster's own units whose failure says nothing about the machine: users' commands and lost leases.
const IGNORED_UNIT_PREFIXES: [&str; 2] = ["muster-run-", "muster-guard"];

pub(super) struct BrokenUnits {
    pub failed: BTreeSet<String>,
    /// Units that do not pass their health checks, perhaps because they are still starting.
    pub unhealthy: BTreeSet<String>,
}

impl BrokenUnits {
    pub(crate) async fn read<H>(
        context: &RebootdContext<H>,
        host: &dyn PatchHost,
    ) -> Result<Self, RebootError> {
        let id = &context.id;
        let mut failed = host.failed_units().await?;
        failed.retain(|unit| !IGNORED_UNIT_PREFIXES.iter().any(|prefix| unit.starts_with(prefix)));
        let machine = read_files(context, &model::machine_dir(id)).await?;
        failed.extend(machine.iter().filter_map(|(key, file)| failed_cluster_unit(key, &file.value)));
        let adoptions = read_files(context, &adoption::records_dir(id)).await?;
        let adopted = Snapshot::from_files(adoptions.iter().chain(&machine)).adopted_units();
        let mut unhealthy: BTreeSet<String> =
            adopted.iter().filter(|it| !it.is_healthy()).map(|it| it.unit.to_string()).collect();
        for unit in launched_units(context).await? {
            let Ok(name) = unit.as_str().parse() else { continue };
            let state = machine
                .get(&model::unit_state_key(id, &unit))
                .and_then(|file| serde_json::from_str::<UnitState>(&file.value).ok());
            if state.is_none_or(|state| state.main_pid.is_some())
                && !machine.contains_key(&machine_heartbeat_key(id, &name))
                && sends_heartbeats(context, &unit).await?
                && read_files(context, &heartbeat_key(&name, id)).await?.is_empty()
            {
                unhealthy.insert(unit.to_string());
            }
        }
        Ok(Self { failed, unhealthy })
    }

    /// Leaves out the units that were broken before the installation.
    pub(crate) fn since(self, report: &PatchReport) -> Self {
        Self {
            failed: &self.failed - &report.failed_before,
            unhealthy: &self.unhealthy - &report.unhealthy_before,
        }
    }

    pub(crate) fn describe_failure(&self) -> Option<String> {
        self.failed.first().map(|unit| describe_failed_unit(unit))
    }
}

pub(super) fn describe_failed_unit(unit: &str) -> String {
    format!("{unit} has failed after the installation")
}

/// Returns the unit's name if a key of this machine's registration reports a failure.
pub(super) fn failed_cluster_unit(key: &str, value: &str) -> Option<String> {
    let (_, MachineKey::Unit(unit)) = model::parse_machine_key(key)? else { return None };
    let state: UnitState = serde_json::from_str(value).ok()?;
    let restarts_after_failure =
        state.sub.starts_with("auto-restart") && !matches!(state.result.as_str(), "" | "success");
    let has_failed = state.active.is_failed() || restarts_after_failure || state.heartbeat_lost_at.is_some();
    (has_failed && !state.refused).then(|| unit.to_string())
}

/// Returns the cluster units that should run on this machine and are not leaving it.
pub(super) async fn launched_units<H>(
    context: &RebootdContext<H>,
) -> Result<BTreeSet<UnitName>, RebootError> {
    let assignments = read_files(context, &model::assignments_dir(&context.id)).await?;
    let launched = assignments.iter().filter_map(|(key, file)| {
        let (_, unit) = model::parse_assignment_key(key)?;
        let record: AssignmentRecord = serde_json::from_str(&file.value).ok()?;
        (record.desired == DesiredUnitState::Launched && record.moved_to.is_none()).then_some(unit)
    });
    Ok(launched.collect())
}

async fn sends_heartbeats<H>(context: &RebootdContext<H>, unit: &UnitName) -> Result<bool, RebootError> {
    // A replica has only its template's record.
    for name in std::iter::once(unit.clone()).chain(unit.template()) {
        if let Some(file) = read_files(context, &model::unit_record_key(&name)).await?.values().next() {
            return Ok(
                serde_json::from_str::<UnitRecord>(&file.value).is_ok_and(|it| it.options.has_heartbeat)
            );
        }
    }
    Ok(false)
}

async fn read_files<H>(
    context: &RebootdContext<H>,
    key: &str,
) -> Result<BTreeMap<String, VersionedValue>, RebootError> {
    Ok(context.client.read_tree(key).await.map_err(RebootError::store("read this machine's units"))?.files)
}
