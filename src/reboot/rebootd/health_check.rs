//! Checks that this machine is as healthy as before its reboot.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use muster_base::ids::UnitName;
use muster_cluster::{CopyStatus, DownCause, Health, StartStage};
use muster_model::records::conditions::WaitKind;
use muster_model::records::host_containers::host_unit_label;
use muster_model::records::reboot::{RebootRecord, group_flag};

use super::context::RebootdContext;
use super::copies::{MachineCopies, status_after_move, unmet_start_condition};
use super::host_findings::names;
use crate::RebootError;
use crate::host::RebootHost;
use crate::policy::health;

pub(crate) struct HealthProblem {
    pub reason: String,
    /// The problem will not resolve on its own.
    pub is_permanent: bool,
}

impl From<String> for HealthProblem {
    fn from(reason: String) -> Self {
        Self { reason, is_permanent: false }
    }
}

pub(crate) struct MachineHealthCheck<H> {
    context: Arc<RebootdContext<H>>,
}

impl<H: RebootHost> MachineHealthCheck<H> {
    pub(crate) fn new(context: Arc<RebootdContext<H>>) -> Self {
        Self { context }
    }

    pub(crate) async fn find_problem(
        &self,
        reboot: &RebootRecord,
    ) -> Result<Option<HealthProblem>, RebootError> {
        let state = match self.context.host.system_state().await {
            Ok(state) => state,
            Err(error) => return Ok(Some(error.to_string().into())),
        };
        if !health::is_starting_or_stopping(&state)
            && let Some(problem) = Box::pin(self.find_awaited_service(reboot)).await?
        {
            return Ok(Some(problem));
        }
        if let Err(reason) = health::check_system_state(reboot.system_state_before.as_deref(), &state)
            && !(state == "degraded" && self.have_only_ignored_units_failed().await?)
        {
            return Ok(Some(HealthProblem {
                reason,
                is_permanent: !health::is_starting_or_stopping(&state),
            }));
        }
        let mut members = self.context.probe_members().await?;
        // Also recognize the local member by the id recorded before the reboot, because its host name may not resolve
        // yet.
        for member in &mut members {
            member.is_local |= reboot.store_member_id.as_ref() == Some(&member.id);
        }
        // Compare only with voters, so that the only voter does not wait for a read replica that is down.
        let voters =
            self.context.client.voters().await.map_err(RebootError::store("list the store's voters"))?;
        members.retain(|member| member.is_local || voters.iter().any(|voter| voter.id == member.id));
        if let Err(reason) = health::check_local_member(&members) {
            return Ok(Some(reason.into()));
        }
        if let Some(problem) = Box::pin(self.find_awaited_unit(reboot)).await? {
            return Ok(Some(problem));
        }
        if let Some(argv) = &self.context.settings().health_command
            && let Err(reason) = self.context.run_configured_command("health", argv, &reboot.reason).await
        {
            tokio::time::sleep(Duration::from_secs(1)).await;
            return Ok(Some(reason.into()));
        }
        Ok(None)
    }

    /// Considers only the host's units. The cluster's have checks of their own.
    async fn have_only_ignored_units_failed(&self) -> Result<bool, RebootError> {
        let mut failed = self.context.host.host_units(&Default::default()).await?;
        failed.retain(|unit| unit.status.active.is_failed());
        if failed.is_empty() {
            return Ok(false);
        }
        let ignored = self.context.ignored_units().await?;
        Ok(failed.iter().all(|unit| ignored.contains_run(unit.name(), unit.timer.as_ref())))
    }

    /// Finds a service or container of the host that has not come back. A patch rollout judges failures by itself.
    async fn find_awaited_service(
        &self,
        reboot: &RebootRecord,
    ) -> Result<Option<HealthProblem>, RebootError> {
        // Without a slot, no other machine waits for this one.
        if reboot.host_services.is_empty() || !(reboot.took_lock || reboot.external_lock) {
            return Ok(None);
        }
        let ignored = self.context.ignored_units().await?;
        let mut units = self.context.host.host_units(&names(&reboot.host_services)).await?;
        units.retain(|it| {
            reboot.host_services.contains(it.name()) && !ignored.contains(it.name()) && !it.is_removed()
        });
        Ok(units.iter().find_map(|unit| {
            let (state, is_permanent) = match unit.failure() {
                None if unit.is_container() && unit.status.sub == "start" => {
                    ("is still starting".into(), false)
                }
                _ if reboot.patch.is_some() => return None,
                // A container's health check may pass later.
                Some(failure) => (
                    format!("has failed: {failure}"),
                    unit.status.active.is_failed() && !unit.has_health_check,
                ),
                None if unit.is_missing => ("has not started".into(), true),
                None => return None,
            };
            let (name, advice) = (host_unit_label(unit.name().as_str()), self.unlock_advice());
            Some(HealthProblem {
                reason: format!("{name} ran before the reboot, and {state}; {advice}"),
                is_permanent,
            })
        }))
    }

    /// Finds a unit that has not started, or does not serve as it did before the reboot.
    async fn find_awaited_unit(&self, reboot: &RebootRecord) -> Result<Option<HealthProblem>, RebootError> {
        let (client, id) = (&self.context.client, &self.context.id);
        let copies = MachineCopies::read(client, id, |_| true).await?;
        let has_reports = self.has_current_reports(&copies, reboot)?;
        for (unit, status) in copies.units_not_moving() {
            let state = copies.snapshot.states.valid(&(unit.clone(), id.clone())).filter(|_| has_reports);
            let Some(state) = state else { return Ok(Some(format!("{unit} has not started yet").into())) };
            match status.health {
                Health::Serving { .. } | Health::Finished => {}
                _ if is_start_pending(status) => {
                    return Ok(Some(format!("{unit} is still {}", state.active).into()));
                }
                _ if reboot.interrupted_units.contains(unit) => {
                    return Ok(Some(self.describe_interruption(unit, status.health.description()).into()));
                }
                // The copy did not serve before the reboot either.
                _ => {}
            }
        }
        for unit in reboot
            .interrupted_units
            .iter()
            .filter(|unit| copies.units_not_moving().all(|(it, _)| it != *unit))
        {
            if let Some(wait) = unmet_start_condition(client, unit, id, &self.context.host.hostname()).await?
            {
                let reason =
                    self.describe_interruption(unit, format!("cannot start, because {}", wait.reason));
                return Ok(Some(HealthProblem {
                    reason,
                    is_permanent: matches!(wait.kind, WaitKind::Idle | WaitKind::Error),
                }));
            }
            let status = status_after_move(client, unit, id).await?;
            if let Some(status) = status.filter(|it| !it.health.is_serving() && it.health != Health::Finished)
            {
                return Ok(Some(self.describe_interruption(unit, status.health.description()).into()));
            }
        }
        Ok(copies.snapshot.adopted_units().into_iter().find_map(|mut adopted| {
            adopted.report.take_if(|_| !has_reports);
            Some(
                format!("adopted unit {} is not healthy ({})", adopted.unit, adopted.unhealthy_reason()?)
                    .into(),
            )
        }))
    }

    /// Returns whether the agent of this boot has registered. Other reports may date from before the reboot.
    fn has_current_reports(
        &self,
        copies: &MachineCopies,
        reboot: &RebootRecord,
    ) -> Result<bool, RebootError> {
        let boot_id = self.context.host.boot_id()?;
        let Some(info) = copies.snapshot.machines.stored(&self.context.id) else { return Ok(false) };
        let is_older = Some(info.index) < reboot.leaving_index;
        // A soft reboot keeps the boot id, and a killed agent has not set `agent_stopped`.
        let is_stale = is_older && boot_id == reboot.boot_id
            || info.record.agent_stopped
            || info.record.registering
            || info.record.boot_id != boot_id;
        Ok(!is_stale)
    }

    fn describe_interruption(&self, unit: &UnitName, state: impl Display) -> String {
        format!("waiting for {unit} to serve again: it {state}; {}", self.unlock_advice())
    }

    fn unlock_advice(&self) -> String {
        let (host, group) = (self.context.host.hostname(), group_flag(self.context.records.group().as_str()));
        format!("to go on without it, run `muster reboot unlock {host}{group}`")
    }
}

/// Returns whether the outcome of a copy's start is still open.
fn is_start_pending(status: CopyStatus) -> bool {
    match status.health {
        Health::Starting(stage) => stage == StartStage::Activating,
        Health::Down(DownCause::Restarting | DownCause::Stopping) | Health::Unknown => true,
        // A copy that has been stopped or skipped since its start stays down until someone starts it.
        Health::Down(DownCause::Inactive) => status.lag.any(),
        Health::Down(DownCause::Failed | DownCause::Refused)
        | Health::Serving { .. }
        | Health::Finished
        | Health::Unhealthy => false,
    }
}
