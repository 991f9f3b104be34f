//! The `draining` phase: moves units away, waits for users to log out and runs the pre-reboot hooks.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use super::{ActiveReboot, RebootCoordinator};
use crate::client::GetOptions;
use crate::clock::wall_time;
use crate::ids::{MachineId, UnitName};
use crate::model::budget::{BudgetSlot, DisruptionCause};
use crate::model::reboot::{RebootPhase, RebootRecord};
use crate::model::unit::{AssignmentRecord, DesiredUnitState, ScheduleRecord};
use crate::model::{self, RecordTime};
use crate::reboot::RebootError;
use crate::reboot::host::RebootHost;
use crate::reboot::lifecycle::RebootEvent;
use crate::schedule::budget;

/// Delay before competing for the lock again after a budget had no free slot.
const BUDGET_RETRY_DELAY: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl<H: RebootHost> RebootCoordinator<H> {
    /// Runs the `draining` phase. After a crash the whole phase is repeated.
    pub(super) async fn drain(&self, way: &mut ActiveReboot) -> Result<RebootEvent, RebootError> {
        if let Some(event) = self.abort_event(way, false).await? {
            return Ok(event);
        }
        // Two machines may acquire slots at once although the store can spare only one. The later one releases its slot.
        let since = way.record.since;
        let goes_first = |id: &MachineId, holder: &RebootRecord, _| {
            holder.phase == RebootPhase::Leaving || (holder.since, id) < (since, &self.id)
        };
        if let Err(why) = self.check_quorum(&self.probe_members().await?, goes_first).await? {
            return self.yield_lock(way, why, self.settings.check_interval).await;
        }
        self.record_triggers(way).await?;
        // Reserve budget for the machine before moving any unit, and later for the units that stay.
        if let Some(event) = self.reserve_budget(way, vec![self.id.to_string()]).await? {
            return Ok(event);
        }
        if let Some(patience) = self.settings.drain {
            way.record.drains = true;
            self.write_record(way).await?;
            if let Some(event) = self.wait_for_evictions(way, patience).await? {
                return Ok(event);
            }
        }
        let staying = self.remaining_units().await?;
        if let Some(event) = self.reserve_budget(way, staying).await? {
            return Ok(event);
        }
        if let Some(event) = self.wait_for_logouts(way).await? {
            return Ok(event);
        }
        if let Err(failure) = self.run_pre_hooks(way).await? {
            tracing::warn!(error = %failure, "pre-reboot.d failed; the reboot is aborted and will be retried");
            return self.yield_lock(way, failure, super::BLOCKED_RETRY_DELAY).await;
        }
        match self.abort_event(way, false).await? {
            Some(event) => Ok(event),
            None => {
                // New requests or triggers may have appeared during the drain.
                self.record_triggers(way).await?;
                Ok(RebootEvent::Drained)
            }
        }
    }

    /// Notes the current request and triggers in the in-memory record. This reboot will satisfy them.
    pub(super) async fn record_triggers(&self, way: &mut ActiveReboot) -> Result<(), RebootError> {
        let (request, _) = self.records.request(&self.id).await?;
        way.record.request_index = request.as_ref().map(|(_, index)| *index);
        way.record.fleetlock = request.as_ref().is_some_and(|(request, _)| request.fleetlock);
        if let Some((request, _)) = request {
            way.record.reason = request.reason;
        }
        way.record.signs = self.triggers().await.into_iter().map(|sign| sign.fingerprint).collect();
        Ok(())
    }

    /// Waits up to `patience` for all movable units to run elsewhere. Returns an event if the reboot is aborted.
    async fn wait_for_evictions(
        &self,
        way: &mut ActiveReboot,
        patience: Duration,
    ) -> Result<Option<RebootEvent>, RebootError> {
        let until = Instant::now() + patience;
        let mut looked = Instant::now();
        loop {
            let left = self.units_being_moved().await?;
            if left.is_empty() {
                return Ok(None);
            }
            let names = left.iter().map(UnitName::as_str).collect::<Vec<_>>().join(", ");
            if Instant::now() >= until {
                tracing::warn!(units = %names, timeout = ?patience, "drain timed out; these units stop with the machine");
                return Ok(None);
            }
            self.set_waiting(way, &format!("until these run elsewhere: {names}")).await?;
            if looked.elapsed() >= self.settings.check_interval {
                looked = Instant::now();
                if let Some(event) = self.abort_event(way, false).await? {
                    return Ok(Some(event));
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Reserves budget slots for `what`. On failure, releases the lock and returns the abort event.
    async fn reserve_budget(
        &self,
        way: &mut ActiveReboot,
        what: Vec<String>,
    ) -> Result<Option<RebootEvent>, RebootError> {
        let slots = self.budget_slots(what, &way.record.reason);
        let Err(why) = budget::reserve_slots(&self.client, &slots).await else { return Ok(None) };
        self.yield_lock(way, why.to_string(), BUDGET_RETRY_DELAY).await.map(Some)
    }

    pub(super) fn budget_slots(&self, what: Vec<String>, reason: &str) -> Vec<BudgetSlot> {
        what.into_iter().map(|what| self.budget_slot(what, reason)).collect()
    }

    /// Builds the budget slot for a unit or machine that this reboot makes unavailable.
    pub(super) fn budget_slot(&self, what: String, reason: &str) -> BudgetSlot {
        let (since, machine) = (RecordTime::new(wall_time()), Some(self.id.clone()));
        BudgetSlot { what, by: DisruptionCause::Reboot, machine, since, reason: reason.into() }
    }

    /// Returns the started units still assigned to this machine.
    pub(super) async fn remaining_units(&self) -> Result<Vec<String>, RebootError> {
        let told = self.client.tree(&model::assignments_dir(&self.id)).await;
        let told = told.map_err(RebootError::store("read what this machine has to do"))?;
        let stays = told.files.iter().filter_map(|(key, file)| {
            let (_, unit) = model::parse_assignment_key(key)?;
            // A unit with an unreadable record may be running, so it needs a budget slot.
            let record = serde_json::from_str::<AssignmentRecord>(&file.value).ok();
            record.is_none_or(|record| record.desired == DesiredUnitState::Launched).then(|| unit.to_string())
        });
        Ok(stays.collect())
    }

    /// Returns the local units that have yet to move. The engine evicts them when it sees the reboot record.
    async fn units_being_moved(&self) -> Result<BTreeSet<UnitName>, RebootError> {
        let told = self.client.tree(&model::assignments_dir(&self.id)).await;
        let told = told.map_err(RebootError::store("read what this machine has to do"))?;
        let mut left = BTreeSet::new();
        for (key, file) in &told.files {
            let Some((_, unit)) = model::parse_assignment_key(key) else { continue };
            let Ok(record) = serde_json::from_str::<AssignmentRecord>(&file.value) else { continue };
            let leaves = record.moved_to.is_some() || record.desired == DesiredUnitState::Inactive;
            if leaves || record.desired == DesiredUnitState::Launched && self.is_placed(&unit).await? {
                left.insert(unit);
            }
        }
        Ok(left)
    }

    /// Whether a local unit has an unfinished placement, so that it is still expected to move. Global units and units
    /// that fit nowhere else have none.
    async fn is_placed(&self, unit: &UnitName) -> Result<bool, RebootError> {
        let found = self.client.get(&model::placement_key(unit), &GetOptions::linearizable()).await;
        let found = match found {
            Err(error) if error.is_not_found() => return Ok(false),
            found => found.map_err(RebootError::store("read where a unit runs"))?,
        };
        let placement: Option<ScheduleRecord> =
            found.node.value.and_then(|text| serde_json::from_str(&text).ok());
        Ok(placement.is_some_and(|it| it.machine.is_some() && it.finished.is_none()))
    }

    /// Warns logged-in users with wall(1) and waits up to `users_wait` for them to log out.
    async fn wait_for_logouts(&self, way: &mut ActiveReboot) -> Result<Option<RebootEvent>, RebootError> {
        let patience = self.settings.users_wait;
        let until = Instant::now() + patience;
        let mut told = false;
        while Instant::now() < until {
            let users = self.host.users().await?;
            if users.is_empty() {
                return Ok(None);
            }
            let users = users.into_iter().collect::<Vec<_>>().join(", ");
            if !std::mem::replace(&mut told, true) {
                let text = format!(
                    "This machine reboots in {} at the latest, or when nobody is logged in: {}",
                    humantime::format_duration(patience),
                    way.record.reason
                );
                let words = ["/usr/bin/wall".to_string(), text];
                if let Err(error) = self.host.run("wall", &words, Default::default()).await {
                    tracing::warn!(%error, "cannot warn logged-in users of the reboot");
                }
            }
            self.set_waiting(way, &format!("until these have logged out, or time is up: {users}")).await?;
            if let Some(event) = self.abort_event(way, false).await? {
                return Ok(Some(event));
            }
            tokio::time::sleep(self.settings.check_interval).await;
        }
        Ok(None)
    }
}
