//! Checks that this machine is as healthy as before its reboot.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::Snapshot;
use muster_model as model;
use muster_model::records::adoption;
use muster_model::records::machine::MachineInfo;
use muster_model::records::reboot::RebootRecord;
use muster_model::records::unit::{AssignmentRecord, DesiredUnitState, UnitState};
use muster_model::tree::VersionedValue;

use super::context::RebootdContext;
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
        if let Err(reason) = health::check_system_state(reboot.system_state_before.as_deref(), &state) {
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
        if let Some(reason) = self.describe_unstarted_unit(reboot).await? {
            return Ok(Some(reason.into()));
        }
        if let Some(reason) = self.describe_unhealthy_adopted_unit(reboot).await? {
            return Ok(Some(reason.into()));
        }
        if let Some(argv) = &self.context.settings().health_command
            && let Err(reason) = self.context.run_configured_command("health", argv, &reboot.reason).await
        {
            tokio::time::sleep(Duration::from_secs(1)).await;
            return Ok(Some(reason.into()));
        }
        Ok(None)
    }

    /// Describes an assigned unit that has not started yet, if any.
    async fn describe_unstarted_unit(&self, reboot: &RebootRecord) -> Result<Option<String>, RebootError> {
        let assignments = self.context.client.read_tree(&model::assignments_dir(&self.context.id)).await;
        let assignments = assignments.map_err(RebootError::store("read this machine's assignments"))?;
        let unit_states = self.read_current_reports(reboot).await?;
        for (key, file) in &assignments.files {
            let Some((_, unit)) = model::parse_assignment_key(key) else { continue };
            let Ok(record) = serde_json::from_str::<AssignmentRecord>(&file.value) else { continue };
            if record.desired != DesiredUnitState::Launched || record.moved_to.is_some() {
                continue;
            }
            let state = unit_states.get(&model::unit_state_key(&self.context.id, &unit));
            let state = state.and_then(|file| serde_json::from_str::<UnitState>(&file.value).ok());
            match state {
                // The agent will never start a unit that it has refused.
                Some(state) if state.refused => {}
                // Do not wait for failed units, which may have failed before the reboot too. The check of systemd's
                // system state covers them.
                Some(state) if state.finished || state.active.is_running() || state.active.is_failed() => {}
                Some(state) => return Ok(Some(format!("{unit} is still {}", state.active))),
                None => return Ok(Some(format!("{unit} has not started yet"))),
            }
        }
        Ok(None)
    }

    /// Describes an adopted unit of this machine that is not healthy yet, if any.
    async fn describe_unhealthy_adopted_unit(
        &self,
        reboot: &RebootRecord,
    ) -> Result<Option<String>, RebootError> {
        let records = self.context.client.read_tree(&adoption::records_dir(&self.context.id)).await;
        let records = records.map_err(RebootError::store("read this machine's adopted units"))?.files;
        if records.is_empty() {
            return Ok(None);
        }
        let machine = self.read_current_reports(reboot).await?;
        Ok(Snapshot::from_files(machine.iter().chain(&records)).adopted_units().iter().find_map(|adopted| {
            Some(format!("adopted unit {} is not healthy ({})", adopted.unit, adopted.unhealthy_reason()?))
        }))
    }

    /// Returns the keys that this machine's agent has published. Returns none if they may date from before the reboot,
    /// because the agent of this boot has not registered yet.
    async fn read_current_reports(
        &self,
        reboot: &RebootRecord,
    ) -> Result<BTreeMap<String, VersionedValue>, RebootError> {
        let machine = self.context.client.read_tree(&model::machine_dir(&self.context.id)).await;
        let reports = machine.map_err(RebootError::store("read this machine's unit states"))?.files;
        let info = reports.get(&model::machine_info_key(&self.context.id));
        let is_older = info.is_some_and(|file| Some(file.modified_index) < reboot.leaving_index);
        let info = info.and_then(|file| serde_json::from_str::<MachineInfo>(&file.value).ok());
        let boot_id = self.context.host.boot_id()?;
        // A soft reboot keeps the boot id, and a killed agent has not set `agent_stopped`.
        let is_stale = is_older && boot_id == reboot.boot_id
            || info.is_some_and(|info| info.agent_stopped || info.registering || info.boot_id != boot_id);
        Ok(if is_stale { BTreeMap::new() } else { reports })
    }
}
