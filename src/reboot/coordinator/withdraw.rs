//! The part of the `draining` phase that protects the clients of this machine's copies.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use muster_base::ids::UnitName;
use muster_cluster::ClusterView;
use muster_cluster::{CopyStatus, Health, Snapshot};
use muster_model::records::reboot::{BlockerKind, RebootBlocker};
use muster_model::withdrawal::{DrainTimer, HEARTBEAT_REMOVAL_TIMEOUT, LastCopyWait};
use muster_schedule::disruption::ServiceGate;

use super::checks::REPAIR_CHECK_INTERVAL;
use super::stuck::StuckMachineSearchScope;
use super::{ActiveReboot, RebootCoordinator};
use crate::RebootError;
use crate::host::RebootHost;
use crate::policy::lifecycle::RebootEvent;
use crate::rebootd::copies::{MachineCopies, status_after_move};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Describes a wait for another copy of a service.
fn last_copy_blocker(wait: &LastCopyWait) -> RebootBlocker {
    let kind = if wait.is_broken { BlockerKind::LastCopy } else { BlockerKind::Other };
    RebootBlocker { kind, text: format!("waiting for {}", wait.reason()) }
}

impl<H: RebootHost> RebootCoordinator<H> {
    async fn read_own_copies(&self) -> Result<MachineCopies, RebootError> {
        MachineCopies::read(&self.context.client, &self.context.id, |_| true).await
    }

    /// Adds the units that serve on this machine to the in-memory record. Returns those that stay with their data.
    pub(super) async fn note_serving_units(
        &self,
        reboot: &mut ActiveReboot,
    ) -> Result<Vec<UnitName>, RebootError> {
        let copies = self.read_own_copies().await?;
        reboot.record.interrupted_units.extend(copies.serving().cloned());
        Ok(copies.serving().filter(|unit| copies.started[*unit].0.sticky).cloned().collect())
    }

    /// Predicts whether the scheduler would refuse this reboot until an operator repairs a copy.
    pub(super) async fn read_wait_for_repair(&self) -> Result<Option<RebootBlocker>, RebootError> {
        let wait = self.read_last_copy_wait(self.context.settings().drain_timeout.is_some()).await?;
        Ok(wait.filter(|wait| wait.is_broken).as_ref().map(last_copy_blocker))
    }

    async fn read_last_copy_wait(&self, drains: bool) -> Result<Option<LastCopyWait>, RebootError> {
        let cluster = Box::pin(ClusterView::load_for_planning(&self.context.client)).await;
        let cluster = cluster.map_err(RebootError::store("read the copies of this machine's services"))?;
        Ok(ServiceGate::default().reboot_wait(&cluster, &self.context.id, drains))
    }

    /// Adds the units that have begun to serve since the drain to the record. Returns whether more of them may follow.
    pub(super) async fn note_late_units(&self, reboot: &mut ActiveReboot) -> Result<bool, RebootError> {
        let copies = self.read_own_copies().await?;
        if copies.serving().any(|unit| !reboot.record.interrupted_units.contains(unit)) {
            reboot.record.interrupted_units.extend(copies.serving().cloned());
            self.write_record(reboot).await?;
        }
        let is_awaited = |unit| reboot.record.interrupted_units.contains(unit);
        Ok(copies
            .units_not_moving()
            .any(|(unit, status)| matches!(status.health, Health::Starting(_)) && !is_awaited(unit)))
    }

    /// Asks the scheduler to admit the reboot, and waits until the copies that it will stop have left service discovery.
    /// Returns an event if the reboot is aborted in the meantime.
    pub(super) async fn leave_discovery(
        &self,
        reboot: &mut ActiveReboot,
        withdrawn: &mut BTreeSet<UnitName>,
    ) -> Result<Option<RebootEvent>, RebootError> {
        let copies = self.read_own_copies().await?;
        self.update_interrupted_units(reboot, &copies).await?;
        // A unit that serves without a heartbeat has none. Any other may get one before the shutdown.
        let may_get_heartbeat =
            |status: &CopyStatus| !status.health.is_serving() && status.health != Health::Finished;
        // A copy that the agent drains has no heartbeat any more, and may have no assignment that starts it.
        let has_clients = copies.snapshot.all_heartbeats().next().is_some()
            || !copies.snapshot.stop_requests.is_empty()
            || copies.snapshot.states.all_valid().any(|(_, state)| state.withdrawn)
            || !copies.snapshot.adoptions.is_empty()
            || copies.started.values().any(|(_, status)| may_get_heartbeat(status));
        reboot.record.leaves_discovery |= has_clients;
        if !reboot.record.leaves_discovery {
            return Ok(None);
        }
        self.write_record(reboot).await?;
        match self.has_agent(&copies.snapshot) {
            true => self.wait_for_withdrawal(reboot, withdrawn).await,
            false => Ok(None),
        }
    }

    /// Only a running agent deletes heartbeats. If it returns later, the withdrawal keeps it from sending new ones.
    fn has_agent(&self, snapshot: &Snapshot) -> bool {
        snapshot.machines.valid(&self.context.id).is_some_and(|info| !info.agent_stopped)
    }

    /// Waits for the units that the scheduler has withdrawn after those in `withdrawn`, because another copy has appeared.
    pub(super) async fn wait_for_late_withdrawals(
        &self,
        reboot: &mut ActiveReboot,
        withdrawn: &mut BTreeSet<UnitName>,
    ) -> Result<Option<RebootEvent>, RebootError> {
        let snapshot = self.read_own_copies().await?.snapshot;
        if !reboot.record.leaves_discovery {
            // A scheduler that had not seen this reboot yet may have placed the first copy here.
            return match snapshot.all_heartbeats().next().is_some() {
                true => Box::pin(self.leave_discovery(reboot, withdrawn)).await,
                false => Ok(None),
            };
        }
        let withdrawal = snapshot.withdrawals.valid(&self.context.id).filter(|_| self.has_agent(&snapshot));
        match withdrawal
            .is_some_and(|withdrawal| withdrawal.units.keys().any(|unit| !withdrawn.contains(unit)))
        {
            true => self.wait_for_withdrawal(reboot, withdrawn).await,
            false => Ok(None),
        }
    }

    /// Waits until the withdrawn units, which it adds to `withdrawn`, have had no heartbeat for their `UpdateDrain=`.
    async fn wait_for_withdrawal(
        &self,
        reboot: &mut ActiveReboot,
        withdrawn: &mut BTreeSet<UnitName>,
    ) -> Result<Option<RebootEvent>, RebootError> {
        let (began, mut timer, mut last_check) = (Instant::now(), DrainTimer::default(), Instant::now());
        loop {
            sleep(POLL_INTERVAL).await;
            let snapshot = self.read_own_copies().await?.snapshot;
            let withdrawal = snapshot.withdrawals.valid(&self.context.id);
            let Some(withdrawal) = withdrawal.filter(|it| it.boot_id == reboot.record.boot_id) else {
                if began.elapsed() < HEARTBEAT_REMOVAL_TIMEOUT {
                    continue;
                }
                if let Some(wait) = self.read_last_copy_wait(false).await? {
                    return self
                        .postpone_reboot(reboot, last_copy_blocker(&wait), REPAIR_CHECK_INTERVAL)
                        .await
                        .map(Some);
                }
                tracing::warn!(
                    "no scheduler has withdrawn this machine's copies; they stay in service discovery until they stop"
                );
                return Ok(None);
            };
            if withdrawal.units.keys().any(|unit| !withdrawn.contains(unit)) {
                withdrawn.extend(withdrawal.units.keys().cloned());
                timer = DrainTimer::default();
            }
            let is_listed =
                withdrawal.units.keys().any(|unit| snapshot.heartbeat_of(unit, &self.context.id).is_some());
            let drain_time = Duration::from_millis(withdrawal.drain_ms);
            let blocker = match &withdrawal.waits_for {
                // Give up the slot, because the reboot of another machine may be the repair.
                Some(wait) if wait.is_broken => {
                    return self
                        .postpone_reboot(reboot, last_copy_blocker(wait), REPAIR_CHECK_INTERVAL)
                        .await
                        .map(Some);
                }
                Some(wait) => last_copy_blocker(wait),
                None if timer.observe(is_listed, began.elapsed()).is_some_and(|time| time >= drain_time) => {
                    return Ok(None);
                }
                None => {
                    let names = Vec::from_iter(withdrawal.units.keys().map(UnitName::as_str)).join(", ");
                    format!("waiting for units to leave service discovery: {names}").into()
                }
            };
            self.set_wait_reason(reboot, blocker).await?;
            // The health checks must follow an installation, so nothing aborts the short wait after it.
            if last_check.elapsed() >= self.context.settings().check_interval
                && !reboot.record.is_installing()
            {
                last_check = Instant::now();
                if let Some(event) = self.check_for_abort(reboot, StuckMachineSearchScope::Holders).await? {
                    return Ok(Some(event));
                }
            }
        }
    }

    /// Keeps in the record only the units that have not moved without an interruption.
    async fn update_interrupted_units(
        &self,
        reboot: &mut ActiveReboot,
        copies: &MachineCopies,
    ) -> Result<(), RebootError> {
        let mut interrupted: BTreeSet<UnitName> = copies.serving().cloned().collect();
        for unit in reboot.record.interrupted_units.difference(&interrupted.clone()) {
            let is_interrupted = copies.started.contains_key(unit)
                || status_after_move(&self.context.client, unit, &self.context.id)
                    .await?
                    .is_some_and(|status| !status.health.is_serving());
            interrupted.extend(is_interrupted.then(|| unit.clone()));
        }
        reboot.record.interrupted_units = interrupted;
        Ok(())
    }
}
