//! Finds the units of this machine that an update may have broken.

use std::collections::BTreeSet;

use muster_base::ids::UnitName;
use muster_cluster::{Health, StartStage};
use muster_model::records::patch::PatchReport;
use muster_model::records::unit::UnitState;
use muster_model::{self as model, MachineKey};
use muster_systemd::transient;

use super::driver::PatchHost;
use crate::RebootError;
use crate::rebootd::context::RebootdContext;
use crate::rebootd::copies::{MachineCopies, sends_heartbeats};

/// Prefixes of Muster's own units whose failure says nothing about the machine: users' commands and lost leases.
const IGNORED_UNIT_PREFIXES: [&str; 2] = [transient::UNIT_PREFIX, "muster-guard"];

pub(super) struct BrokenUnits {
    pub failed: BTreeSet<String>,
    /// Units that do not pass their health checks, perhaps because they are still starting.
    pub unhealthy: BTreeSet<String>,
    /// Services of the host that ran before the installation, and are down without having failed.
    pub stopped: BTreeSet<String>,
}

impl BrokenUnits {
    pub(crate) async fn read<H>(
        context: &RebootdContext<H>,
        host: &dyn PatchHost,
        report: &PatchReport,
    ) -> Result<Self, RebootError> {
        let id = &context.id;
        let mut failed = host.failed_units().await?;
        failed.retain(|unit| !IGNORED_UNIT_PREFIXES.iter().any(|prefix| unit.starts_with(prefix)));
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
        Ok(Self { failed, unhealthy, stopped: host.stopped_services(&report.services_before).await? })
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
            self.stopped.first().map(|unit| format!("{unit} ran before the installation, and no longer does"))
        };
        self.failed.first().map(|unit| describe_failed_unit(unit)).or_else(stopped)
    }
}

pub(super) fn describe_failed_unit(unit: &str) -> String {
    format!("{unit} has failed after the installation")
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

/// Returns the host's own enabled services that are running. Muster may stop a cluster unit at any time.
pub(super) async fn running_host_services<H>(
    context: &RebootdContext<H>,
    host: &dyn PatchHost,
) -> Result<BTreeSet<String>, RebootError> {
    let mut services = host.running_services().await?;
    let copies = MachineCopies::read(&context.client, &context.id, |_| true).await?;
    for ((unit, _), _) in copies.snapshot.states.all_valid() {
        services.remove(unit.as_str());
        services.remove(&format!("muster-heartbeat@{unit}"));
    }
    Ok(services)
}

/// Returns the cluster units that should run on this machine and are not leaving it.
pub(super) async fn launched_units<H>(
    context: &RebootdContext<H>,
) -> Result<BTreeSet<UnitName>, RebootError> {
    let copies = MachineCopies::read(&context.client, &context.id, |_| true).await?;
    Ok(copies.units_not_moving().map(|(unit, _)| unit.clone()).collect())
}
