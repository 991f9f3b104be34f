//! The part of the `draining` phase that protects the clients of this machine's copies.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use muster_base::ids::UnitName;
use muster_cluster::{CopyStatus, Health};
use muster_model::withdrawal::{DrainTimer, HEARTBEAT_REMOVAL_TIMEOUT};

use super::checks::StuckMachineSearchScope;
use super::{ActiveReboot, RebootCoordinator};
use crate::RebootError;
use crate::host::RebootHost;
use crate::policy::lifecycle::RebootEvent;
use crate::rebootd::copies::{MachineCopies, status_after_move};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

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

    /// Takes the copies that the reboot will stop out of service discovery, and waits for their `UpdateDrain=`. Returns
    /// an event if the reboot is aborted in the meantime.
    pub(super) async fn leave_discovery(
        &self,
        reboot: &mut ActiveReboot,
    ) -> Result<Option<RebootEvent>, RebootError> {
        let copies = self.read_own_copies().await?;
        self.update_interrupted_units(reboot, &copies).await?;
        // An agent that does not run deletes no heartbeat.
        let has_agent = copies.snapshot.machines.valid(&self.context.id).is_some_and(|it| !it.agent_stopped);
        // A unit that serves without a heartbeat has none. Any other may get one before the shutdown.
        let may_get_heartbeat =
            |status: &CopyStatus| !status.health.is_serving() && status.health != Health::Finished;
        let has_clients = copies.snapshot.all_heartbeats().next().is_some()
            || !copies.snapshot.adoptions.is_empty()
            || copies.started.values().any(|(_, status)| may_get_heartbeat(status));
        reboot.record.leaves_discovery |= has_agent && has_clients;
        if !reboot.record.leaves_discovery {
            return Ok(None);
        }
        self.write_record(reboot).await?;
        let (began, mut timer, mut last_check) = (Instant::now(), DrainTimer::default(), Instant::now());
        loop {
            sleep(POLL_INTERVAL).await;
            let snapshot = self.read_own_copies().await?.snapshot;
            let withdrawal = snapshot.withdrawals.valid(&self.context.id);
            let Some(withdrawal) = withdrawal.filter(|it| it.boot_id == reboot.record.boot_id) else {
                if began.elapsed() < HEARTBEAT_REMOVAL_TIMEOUT {
                    continue;
                }
                tracing::warn!(
                    "no scheduler has withdrawn this machine's copies; they stay in service discovery until they stop"
                );
                return Ok(None);
            };
            let is_listed =
                withdrawal.units.keys().any(|unit| snapshot.heartbeat_of(unit, &self.context.id).is_some());
            let drain_time = Duration::from_millis(withdrawal.drain_ms);
            if timer.observe(is_listed, began.elapsed()).is_some_and(|time| time >= drain_time) {
                return Ok(None);
            }
            let names = Vec::from_iter(withdrawal.units.keys().map(UnitName::as_str)).join(", ");
            self.set_wait_reason(reboot, format!("waiting for units to leave service discovery: {names}"))
                .await?;
            if last_check.elapsed() >= self.context.settings().check_interval {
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
