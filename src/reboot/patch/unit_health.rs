//! Finds the units of this machine that an update may have broken.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;
use muster_cluster::{Health, StartStage};
use muster_model::records::host_containers::host_unit_label;
use muster_model::records::patch::PatchReport;
use muster_model::records::unit::UnitState;
use muster_model::{self as model, MachineKey};
use muster_systemd::HostUnit;

use crate::RebootError;
use crate::host::RebootHost;
use crate::rebootd::context::RebootdContext;
use crate::rebootd::copies::{MachineCopies, sends_heartbeats};
use crate::rebootd::host_findings::names;

/// Has none of the host units that `muster machine monitor --ignore` names.
pub(super) struct BrokenUnits {
    pub failed: BTreeSet<String>,
    /// Units that do not pass their health checks, perhaps because they are still starting.
    pub unhealthy: BTreeSet<String>,
    /// Enabled services of the host that ran before the installation, and are down without having failed.
    pub stopped: BTreeSet<String>,
    /// systemd's count of automatic restarts for each service of the host that runs.
    pub restarts: BTreeMap<String, u32>,
}

impl BrokenUnits {
    pub(crate) async fn read<H: RebootHost>(
        context: &RebootdContext<H>,
        report: &PatchReport,
    ) -> Result<Self, RebootError> {
        let id = &context.id;
        let mut host_units = context.host.host_units(&report.services_before).await?;
        let ignored = context.ignored_units().await?;
        host_units.retain(|unit| !ignored.contains_run(unit.name(), unit.timer.as_ref()));
        let select = |is_selected: &dyn Fn(&HostUnit) -> bool| {
            names(host_units.iter().filter(|unit| is_selected(unit)).map(HostUnit::name))
        };
        let mut failed = select(&|unit| unit.failure().is_some());
        let stopped = &select(&|unit| unit.is_missing) & &report.services_before;
        let copies = MachineCopies::read(&context.client, id, |_| true).await?;
        let states = copies.snapshot.states.all_valid();
        failed.extend(states.filter(|(_, state)| has_failed(state)).map(|((unit, _), _)| unit.to_string()));
        let adopted = copies.snapshot.adopted_units().into_iter().filter(|it| !it.is_healthy());
        let mut unhealthy: BTreeSet<String> = adopted.map(|it| it.unit.to_string()).collect();
        for (unit, status) in copies.units_not_moving() {
            let is_unhealthy = match status.health {
                Health::Starting(StartStage::Unchecked) => !status.is_withdrawn,
                Health::Starting(StartStage::WarmingUp) | Health::Unhealthy | Health::Unknown => true,
                Health::Starting(StartStage::Activating) => {
                    sends_heartbeats(&context.client, unit, &copies.started[unit].0.hash).await?
                }
                // `failed` has the units that are down by a failure.
                Health::Down(_) => false,
                Health::Serving { .. } | Health::Finished => false,
            };
            unhealthy.extend(is_unhealthy.then(|| unit.to_string()));
        }
        Ok(Self { failed, unhealthy, stopped, restarts: restart_counts(&host_units) })
    }

    /// Leaves out the units that were broken before the installation.
    pub(crate) fn since(self, report: &PatchReport) -> Self {
        Self {
            failed: &self.failed - &report.failed_before,
            unhealthy: &self.unhealthy - &report.unhealthy_before,
            ..self
        }
    }

    pub(crate) fn describe_failure(&self) -> Option<String> {
        let stopped = || {
            self.stopped.first().map(|unit| {
                format!("{} ran before the installation, and no longer does", host_unit_label(unit))
            })
        };
        self.failed.first().map(|unit| describe_failed_unit(unit)).or_else(stopped)
    }
}

pub(super) fn describe_failed_unit(unit: &str) -> String {
    format!("{} has failed after the installation", host_unit_label(unit))
}

/// Returns the unit's name if a key of this machine's registration reports a failure.
pub(super) fn failed_cluster_unit(key: &str, value: &str) -> Option<String> {
    let (_, MachineKey::Unit(unit)) = model::parse_machine_key(key)? else { return None };
    has_failed(&serde_json::from_str(value).ok()?).then(|| unit.to_string())
}

fn has_failed(state: &UnitState) -> bool {
    let restarts_after_failure =
        state.sub.starts_with("auto-restart") && !matches!(state.result.as_str(), "" | "success");
    (state.active.is_failed() || restarts_after_failure || state.heartbeat_lost_at.is_some())
        && !state.refused
}

pub(super) fn restart_counts(units: &[HostUnit]) -> BTreeMap<String, u32> {
    let running = units.iter().filter(|unit| unit.status.active.is_running_or_starting());
    running.map(|unit| (unit.name().to_string(), unit.status.restarts)).collect_map()
}

/// Returns the cluster units that should run on this machine and are not leaving it.
pub(super) async fn launched_units<H>(
    context: &RebootdContext<H>,
) -> Result<BTreeSet<UnitName>, RebootError> {
    let copies = MachineCopies::read(&context.client, &context.id, |_| true).await?;
    Ok(copies.units_not_moving().map(|(unit, _)| unit.clone()).collect())
}
