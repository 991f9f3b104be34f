//! The phases after the reboot: runs the hooks, waits until the machine is healthy and releases the lock.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::{ActiveReboot, RebootCoordinator};
use crate::clock::wall_time;
use crate::model;
use crate::model::records::adoption;
use crate::model::records::machine::MachineInfo;
use crate::model::records::reboot::RebootPhase;
use crate::model::records::unit::{AssignmentRecord, DesiredUnitState, UnitState};
use crate::model::tree::VersionedValue;
use crate::reboot::RebootError;
use crate::reboot::host::RebootHost;
use crate::reboot::policy::health;
use crate::reboot::policy::lifecycle::RebootEvent;

struct HealthProblem {
    reason: String,
    /// The problem will not resolve on its own.
    is_permanent: bool,
}

impl From<String> for HealthProblem {
    fn from(reason: String) -> Self {
        Self { reason, is_permanent: false }
    }
}

impl<H: RebootHost> RebootCoordinator<H> {
    /// Runs the post-reboot hooks. This is the first phase after the machine has booted.
    pub(super) async fn run_post_boot_phase(
        &self,
        reboot: &mut ActiveReboot,
    ) -> Result<RebootEvent, RebootError> {
        self.run_post_hooks(reboot).await?;
        Ok(RebootEvent::PostHooksSucceeded)
    }

    /// Waits without a time limit until the machine is as healthy as before the reboot. An unhealthy machine keeps the
    /// reboot lock and blocks the other reboots in its group.
    pub(super) async fn wait_until_healthy(
        &self,
        reboot: &mut ActiveReboot,
    ) -> Result<RebootEvent, RebootError> {
        let started_at = Instant::now();
        let mut healthy_since = None;
        loop {
            match self.find_health_problem(reboot).await? {
                None => {
                    let healthy_for = healthy_since.get_or_insert_with(Instant::now).elapsed();
                    if healthy_for >= self.settings.settle_time {
                        return Ok(RebootEvent::Healthy);
                    }
                    let remaining = self.settings.settle_time - healthy_for;
                    self.set_wait_reason(reboot, "healthy; waiting for the settle period to end").await?;
                    tokio::time::sleep(remaining.min(self.settings.check_interval)).await;
                }
                Some(HealthProblem { reason, is_permanent }) => {
                    healthy_since = None;
                    if is_permanent || started_at.elapsed() >= self.settings.health_timeout {
                        self.mark_stuck_and_notify(reboot, &reason).await?;
                    } else {
                        self.set_wait_reason(reboot, &reason).await?;
                    }
                    tokio::time::sleep(self.settings.check_interval).await;
                }
            }
        }
    }

    /// Marks this machine as stuck (unhealthy after a reboot), which blocks the other reboots in its group. Runs
    /// `notify_command` unless the machine was already marked.
    pub(super) async fn mark_stuck_and_notify(
        &self,
        reboot: &mut ActiveReboot,
        failure_reason: &str,
    ) -> Result<(), RebootError> {
        if reboot.record.health_timed_out {
            return self.set_wait_reason(reboot, failure_reason).await;
        }
        (reboot.record.health_timed_out, reboot.record.blocked_by) = (true, Some(failure_reason.into()));
        let written = self.write_record(reboot).await;
        // If the write failed, clear the flag again, so that the retry still runs `notify_command`.
        reboot.record.health_timed_out = written.is_ok();
        written?;
        tracing::error!(
            reason = failure_reason,
            "this machine is unhealthy; the group's reboots are blocked until it recovers"
        );
        if let Some(argv) = &self.settings.notify_command
            && let Err(failure) = self.run_configured_command("notify", argv, failure_reason).await
        {
            tracing::error!(error = %failure, "notify_command failed; this machine blocks its group's reboots, but no alert was sent");
        }
        Ok(())
    }

    async fn find_health_problem(&self, reboot: &ActiveReboot) -> Result<Option<HealthProblem>, RebootError> {
        let state = match self.host.system_state().await {
            Ok(state) => state,
            Err(error) => return Ok(Some(error.to_string().into())),
        };
        if let Err(reason) = health::check_system_state(reboot.record.system_state_before.as_deref(), &state)
        {
            return Ok(Some(HealthProblem {
                reason,
                is_permanent: !health::is_starting_or_stopping(&state),
            }));
        }
        let mut members = self.probe_members().await?;
        // Also recognize the local member by the id recorded before the reboot, because its host name may not resolve
        // yet.
        for member in &mut members {
            member.is_local |= reboot.record.store_member_id.as_ref() == Some(&member.id);
        }
        // Compare only with voters, so that the only voter does not wait for a read replica that is down.
        let voters = self.client.voters().await.map_err(RebootError::store("list the store's voters"))?;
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
        if let Some(argv) = &self.settings.health_command
            && let Err(reason) = self.run_configured_command("health", argv, &reboot.record.reason).await
        {
            tokio::time::sleep(Duration::from_secs(1)).await;
            return Ok(Some(reason.into()));
        }
        Ok(None)
    }

    /// Describes an assigned unit that has not started yet, if any.
    async fn describe_unstarted_unit(&self, reboot: &ActiveReboot) -> Result<Option<String>, RebootError> {
        let assignments = self.client.read_tree(&model::assignments_dir(&self.id)).await;
        let assignments = assignments.map_err(RebootError::store("read this machine's assignments"))?;
        let unit_states = self.read_current_reports(reboot).await?;
        for (key, file) in &assignments.files {
            let Some((_, unit)) = model::parse_assignment_key(key) else { continue };
            let Ok(record) = serde_json::from_str::<AssignmentRecord>(&file.value) else { continue };
            if record.desired != DesiredUnitState::Launched || record.moved_to.is_some() {
                continue;
            }
            let state = unit_states.get(&model::unit_state_key(&self.id, &unit));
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
        reboot: &ActiveReboot,
    ) -> Result<Option<String>, RebootError> {
        let records = self.client.read_tree(&adoption::records_dir(&self.id)).await;
        let records = records.map_err(RebootError::store("read this machine's adopted units"))?.files;
        if records.is_empty() {
            return Ok(None);
        }
        let machine = self.read_current_reports(reboot).await?;
        Ok(adoption::adopted_units(&records, &machine).iter().find_map(|adopted| {
            Some(format!("adopted unit {} is not healthy ({})", adopted.unit, adopted.unhealthy_reason()?))
        }))
    }

    /// Returns the keys that this machine's agent has published. Returns none if they may date from before the reboot,
    /// because the agent of this boot has not registered yet.
    async fn read_current_reports(
        &self,
        reboot: &ActiveReboot,
    ) -> Result<BTreeMap<String, VersionedValue>, RebootError> {
        let machine = self.client.read_tree(&model::machine_dir(&self.id)).await;
        let reports = machine.map_err(RebootError::store("read this machine's unit states"))?.files;
        let info = reports.get(&model::machine_info_key(&self.id));
        let is_older = info.is_some_and(|file| Some(file.modified_index) < reboot.record.leaving_index);
        let info = info.and_then(|file| serde_json::from_str::<MachineInfo>(&file.value).ok());
        let boot_id = self.host.boot_id()?;
        // A soft reboot keeps the boot id, and a killed agent has not set `agent_stopped`.
        let is_stale = is_older && boot_id == reboot.record.boot_id
            || info.is_some_and(|info| info.agent_stopped || info.registering || info.boot_id != boot_id);
        Ok(if is_stale { BTreeMap::new() } else { reports })
    }

    /// Finishes a reboot: records which triggers it has handled, deletes the request, releases the lock and deletes the
    /// reboot record. The record is deleted last, so that a restarted coordinator can repeat the other steps.
    pub(super) async fn release_and_clean_up(&self, reboot: &mut ActiveReboot) -> Result<(), RebootError> {
        self.wait_until_machine_id_available().await?;
        self.record_handled_triggers(reboot).await?;
        if reboot.record.phase == RebootPhase::Releasing
            && let Some(shutdown_at) = reboot.record.shutdown_started_at
        {
            let reboot_seconds = Some(shutdown_at.age_seconds(wall_time()));
            self.publish_rebootd_info(reboot_seconds).await?;
        }
        if let Some(index) = reboot.record.request_index {
            self.records.remove_request(&self.id, Some(index)).await?;
        }
        self.release_lock(reboot).await?;
        self.records.remove_reboot_record(&self.id).await
    }
}
