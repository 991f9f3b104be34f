//! The `draining` phase: moves units away, waits for users to log out, takes the other units out of service discovery and
//! runs the pre-reboot hooks.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use muster_base::ids::{MachineId, UnitName};
use muster_client::GetOptions;
use muster_model as model;
use muster_model::records::reboot::{BlockerKind, PatchStep, RebootBlocker, RebootPhase, RebootRecord};
use muster_model::records::unit::{AssignmentRecord, DesiredUnitState, PlacementRecord, UnitState};
use muster_schedule::disruption;

use super::checks::REPAIR_CHECK_INTERVAL;
use super::stuck::StuckMachineSearchScope;
use super::{ActiveReboot, RebootCoordinator};
use crate::RebootError;
use crate::host::RebootHost;
use crate::overview::DRAIN_OBSTACLE_PREFIX;
use crate::policy::lifecycle::RebootEvent;
use crate::rebootd::copies::read_record;

/// Delay before trying to take the reboot lock again, after a disruption budget did not allow the reboot.
const BUDGET_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Interval at which a long drain looks for what holds it up. Each check reads the whole cluster.
const OBSTACLE_CHECK_INTERVAL: Duration = Duration::from_secs(15);

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(250);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(2);

impl<H: RebootHost> RebootCoordinator<H> {
    /// Runs the `draining` phase. After a crash the whole phase is repeated.
    pub(super) async fn drain(&self, reboot: &mut ActiveReboot) -> Result<RebootEvent, RebootError> {
        if let Some(event) = self.check_for_abort(reboot, StuckMachineSearchScope::AllMachines).await? {
            return Ok(event);
        }
        // Two machines may acquire slots at the same time although the store's quorum allows only one of them to reboot.
        // The machine with the later request releases its slot.
        let since = reboot.record.since;
        let goes_first = |id: &MachineId, record: &RebootRecord, _| {
            record.phase == RebootPhase::Leaving
                || record.is_installing()
                || (record.since, id) < (since, &self.context.id)
        };
        if let Err(reason) = self.quorum.check_quorum(goes_first).await? {
            return self.postpone_reboot(reboot, reason, self.context.settings().check_interval).await;
        }
        self.record_reboot_causes(reboot).await?;
        if let Some(event) = Box::pin(self.check_patch_request(reboot)).await? {
            return Ok(event);
        }
        // Reserve the machine in the disruption budgets first. Units that cannot move are reserved after the drain.
        if let Some(event) = self.reserve_budget(reboot, vec![self.context.id.to_string()]).await? {
            return Ok(event);
        }
        if let Some(event) = Box::pin(self.move_units_away(reboot)).await? {
            return Ok(event);
        }
        let remaining = self.units_still_assigned().await?;
        if let Some(event) = self.reserve_budget(reboot, remaining).await? {
            return Ok(event);
        }
        if let Some(event) = self.wait_for_logouts(reboot).await? {
            return Ok(event);
        }
        if let Some(event) = Box::pin(self.wait_for_jobs(reboot)).await? {
            return Ok(event);
        }
        // A hook or an installation may already stop a service.
        let mut withdrawn = BTreeSet::new();
        if let Some(event) = Box::pin(self.leave_discovery(reboot, &mut withdrawn)).await? {
            return Ok(event);
        }
        reboot.record.pre_hook_failure = self.run_pre_hooks(reboot).await?.err();
        if let Some(failure) = reboot.record.pre_hook_failure.clone() {
            tracing::warn!(error = %failure, "pre-reboot.d failed; the reboot is aborted and will be retried");
            return self.postpone_reboot(reboot, failure, super::BLOCKED_RETRY_DELAY).await;
        }
        if let Some(event) = Box::pin(self.wait_for_late_withdrawals(reboot, &mut withdrawn)).await? {
            return Ok(event);
        }
        // A scheduler that had not seen this reboot yet may have assigned more units.
        if let Some(event) = self.reserve_budget(reboot, self.units_still_assigned().await?).await? {
            return Ok(event);
        }
        if let Some(event) = self.check_for_abort(reboot, StuckMachineSearchScope::Holders).await? {
            return Ok(event);
        }
        // The hooks have stopped what they are meant to.
        Box::pin(self.host_observer.note_running_services(&mut reboot.record)).await?;
        // New requests or triggers may have appeared during the drain.
        self.record_reboot_causes(reboot).await?;
        match reboot.record.patch {
            None => Ok(RebootEvent::Drained),
            Some(_) => Box::pin(self.begin_installation(reboot, withdrawn, goes_first)).await,
        }
    }

    /// Makes the last checks of a drained machine, and installs. `goes_first` selects the reboots that count for the quorum.
    async fn begin_installation(
        &self,
        reboot: &mut ActiveReboot,
        withdrawn: BTreeSet<UnitName>,
        goes_first: impl Fn(&MachineId, &RebootRecord, u64) -> bool,
    ) -> Result<RebootEvent, RebootError> {
        // An installation may restart any unit, and the store member.
        Box::pin(self.note_serving_units(reboot)).await?;
        if let Err(reason) = self.quorum.check_quorum(goes_first).await? {
            return self.postpone_reboot(reboot, reason, self.context.settings().check_interval).await;
        }
        match Box::pin(self.check_patch_request(reboot)).await? {
            Some(event) => Ok(event),
            None => Box::pin(self.install(reboot, withdrawn)).await,
        }
    }

    /// Copies the current reboot request and local triggers, such as `/run/reboot-required`, into the in-memory reboot
    /// record. They then count as handled by this reboot and do not cause a second one.
    pub(super) async fn record_reboot_causes(&self, reboot: &mut ActiveReboot) -> Result<(), RebootError> {
        let (request, _) = self.context.records.read_request(&self.context.id).await?;
        reboot.record.request_index = request.as_ref().map(|(_, index)| *index);
        reboot.record.via_fleetlock = request.as_ref().is_some_and(|(request, _)| request.via_fleetlock);
        if reboot.record.phase == RebootPhase::Draining {
            reboot.record.patch =
                request.as_ref().filter(|(request, _)| request.patch).map(|_| PatchStep::Requested);
        }
        if let Some((request, _)) = request {
            reboot.record.reason = request.reason;
        }
        reboot.record.triggers =
            self.triggers.current_triggers().await.into_iter().map(|trigger| trigger.fingerprint).collect();
        Ok(())
    }

    /// Returns an event if the reboot is aborted.
    async fn move_units_away(&self, reboot: &mut ActiveReboot) -> Result<Option<RebootEvent>, RebootError> {
        // Move nothing for a reboot that a unit which stays would block.
        let slots = disruption::budget_slots_for_stop(&self.note_serving_units(reboot).await?, "");
        if let Err(error) = disruption::check_slots(&self.context.client, &slots).await {
            return self.wait_for_budget(reboot, &error).await.map(Some);
        }
        let Some(timeout) = self.context.settings().drain_timeout else { return Ok(None) };
        reboot.record.drains_units = true;
        self.write_record(reboot).await?;
        self.wait_for_evictions(reboot, timeout).await
    }

    /// Waits until all movable units run on other machines, or until the timeout expires. Returns an event if the reboot
    /// is aborted in the meantime.
    async fn wait_for_evictions(
        &self,
        reboot: &mut ActiveReboot,
        drain_timeout: Duration,
    ) -> Result<Option<RebootEvent>, RebootError> {
        let started_at = Instant::now();
        let until = started_at + drain_timeout;
        let (mut last_check, mut last_obstacle_check, mut obstacle) = (started_at, started_at, String::new());
        loop {
            let remaining = self.units_being_moved().await?;
            if remaining.is_empty() {
                return Ok(None);
            }
            let names = remaining.iter().map(UnitName::as_str).collect::<Vec<_>>().join(", ");
            if Instant::now() >= until {
                tracing::warn!(units = %names, timeout = ?drain_timeout, "drain timed out; the shutdown will stop the units that have not moved");
                return Ok(None);
            }
            if last_obstacle_check.elapsed() >= OBSTACLE_CHECK_INTERVAL {
                last_obstacle_check = Instant::now();
                let obstacles = disruption::read_move_obstacles(&self.context.client, &remaining).await;
                let first = obstacles.ok().and_then(|obstacles| obstacles.into_values().next());
                if first.is_some()
                    && let Some(blocker) = self.read_wait_for_repair().await?
                {
                    return self.postpone_reboot(reboot, blocker, REPAIR_CHECK_INTERVAL).await.map(Some);
                }
                obstacle = first.map(|reason| format!("{DRAIN_OBSTACLE_PREFIX}{reason}")).unwrap_or_default();
            }
            self.set_wait_reason(reboot, format!("waiting for units to move: {names}{obstacle}")).await?;
            if last_check.elapsed() >= self.context.settings().check_interval {
                last_check = Instant::now();
                if let Some(event) = self.check_for_abort(reboot, StuckMachineSearchScope::Holders).await? {
                    return Ok(Some(event));
                }
            }
            // Each poll reads a record per unit, so a long drain polls less often.
            let delay = (started_at.elapsed() / 10).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
            tokio::time::sleep_until(until.min(Instant::now() + delay)).await;
        }
    }

    /// Reserves a disruption budget slot for each of `subjects`, which are unit names or a machine id. If that fails,
    /// releases the reboot lock and returns the event that aborts the reboot.
    async fn reserve_budget(
        &self,
        reboot: &mut ActiveReboot,
        subjects: Vec<String>,
    ) -> Result<Option<RebootEvent>, RebootError> {
        let slots = Vec::from_iter(
            subjects.into_iter().map(|it| self.context.budget_slot(it, &reboot.record.reason)),
        );
        let Err(reason) = disruption::reserve_slots(&self.context.client, &slots).await else {
            return Ok(None);
        };
        self.wait_for_budget(reboot, &reason).await.map(Some)
    }

    async fn wait_for_budget(
        &self,
        reboot: &mut ActiveReboot,
        error: &disruption::BudgetError,
    ) -> Result<RebootEvent, RebootError> {
        let is_store_error = matches!(error, disruption::BudgetError::Store(_));
        let kind = if is_store_error { BlockerKind::Other } else { BlockerKind::Budget };
        self.postpone_reboot(reboot, RebootBlocker { kind, text: error.wait_reason() }, BUDGET_RETRY_DELAY)
            .await
    }

    /// Returns the names of the units that are still assigned to this machine with the desired state `launched`.
    pub(super) async fn units_still_assigned(&self) -> Result<Vec<String>, RebootError> {
        let assignments = self.context.client.read_tree(&model::assignments_dir(&self.context.id)).await;
        let assignments = assignments.map_err(RebootError::store("read this machine's assignments"))?;
        let remaining = assignments.files.iter().filter_map(|(key, file)| {
            let (_, unit) = model::parse_assignment_key(key)?;
            // A unit with an unreadable record may be running, so it needs a budget slot.
            let record = serde_json::from_str::<AssignmentRecord>(&file.value).ok();
            record.is_none_or(|record| record.desired == DesiredUnitState::Launched).then(|| unit.to_string())
        });
        Ok(remaining.collect())
    }

    /// Returns the units that still have to move off this machine. The scheduler moves them when it sees this machine's
    /// reboot record.
    async fn units_being_moved(&self) -> Result<BTreeSet<UnitName>, RebootError> {
        let assignments = self.context.client.read_tree(&model::assignments_dir(&self.context.id)).await;
        let assignments = assignments.map_err(RebootError::store("read this machine's assignments"))?;
        let mut remaining = BTreeSet::new();
        for (key, file) in &assignments.files {
            let Some((_, unit)) = model::parse_assignment_key(key) else { continue };
            let Ok(record) = serde_json::from_str::<AssignmentRecord>(&file.value) else { continue };
            let leaves = record.moved_to.is_some() || record.desired == DesiredUnitState::Inactive;
            if leaves
                || record.desired == DesiredUnitState::Loaded && self.is_mid_run(&unit).await?
                || record.desired == DesiredUnitState::Launched
                    && !record.sticky
                    && self.has_active_placement(&unit).await?
            {
                remaining.insert(unit);
            }
        }
        Ok(remaining)
    }

    /// Returns whether a service that is only loaded, such as that of a timer, has been started and has not finished.
    async fn is_mid_run(&self, unit: &UnitName) -> Result<bool, RebootError> {
        let state =
            read_record::<UnitState>(&self.context.client, &model::unit_state_key(&self.context.id, unit))
                .await?;
        Ok(state.is_some_and(|state| state.sub.starts_with("start")))
    }

    /// Returns whether `unit` is placed on a machine and is not a finished `oneshot` service. A drain waits only for
    /// such units. Global units have no placement, and neither do units that fit on no other machine.
    async fn has_active_placement(&self, unit: &UnitName) -> Result<bool, RebootError> {
        let found = self.context.client.get(&model::placement_key(unit), &GetOptions::linearizable()).await;
        let found = match found {
            Err(error) if error.is_not_found() => return Ok(false),
            found => found.map_err(RebootError::store("read the unit's placement"))?,
        };
        let placement: Option<PlacementRecord> =
            found.node.value.and_then(|text| serde_json::from_str(&text).ok());
        Ok(placement.is_some_and(|it| it.machine.is_some() && it.finished_generation.is_none()))
    }

    /// Warns logged-in users with wall(1) and waits up to `users_wait` for them to log out.
    async fn wait_for_logouts(&self, reboot: &mut ActiveReboot) -> Result<Option<RebootEvent>, RebootError> {
        let timeout = self.context.settings().users_wait;
        let until = Instant::now() + timeout;
        let mut warned = false;
        while Instant::now() < until {
            let users = self.context.host.logged_in_users().await?;
            if users.is_empty() {
                return Ok(None);
            }
            let users = users.into_iter().collect::<Vec<_>>().join(", ");
            if !std::mem::replace(&mut warned, true) {
                let text = format!(
                    "This machine will reboot in {}, or sooner if all users log out: {}",
                    humantime::format_duration(timeout),
                    reboot.record.reason
                );
                let argv = ["/usr/bin/wall".to_string(), text];
                if let Err(error) = self.context.host.run("wall", &argv, Default::default()).await {
                    tracing::warn!(%error, "cannot warn logged-in users of the reboot");
                }
            }
            self.set_wait_reason(reboot, format!("waiting up to users_wait for users to log out: {users}"))
                .await?;
            if let Some(event) = self.check_for_abort(reboot, StuckMachineSearchScope::Holders).await? {
                return Ok(Some(event));
            }
            tokio::time::sleep(self.context.settings().check_interval).await;
        }
        Ok(None)
    }
}
