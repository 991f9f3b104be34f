//! This machine's part in moving a group together with its data, as the source or as the target.
//!
//! Nothing is resumed. If the copy is interrupted, the target reports a failure and the group starts on the source again.

pub mod host;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::future::ready;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use muster_base::ids::{MachineId, UnitName};
use muster_base::process;
use muster_base::util::log_throttle::LogThrottle;
use muster_client::{Client, Mirror, RecordError, Swap};
use muster_cluster::id_claim::MachineIdClaim;
use muster_model::homes::transfer::{
    TRANSFER_TTL_SECONDS, TransferNotice, TransferOrder, TransferPhase, TransferReport, TransferStage,
    notice_key, order_key, progress_key, report_key,
};
use muster_model::records::unit::{AssignmentRecord, DesiredUnitState};
use muster_model::{Key, unit_assignment_key};

use crate::driver::DriverContext;
use crate::units::files::AgentFiles;
use crate::units::saved_units;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time between two reports of the bytes received. Each makes the scheduler plan all units.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// The work of a transfer's target on its disk. Errors are human-readable.
pub trait DataReceiver: Send + Sync {
    /// Fetches the data from the source and verifies it, without touching what the machine already has. Dropping the future
    /// ends the work.
    fn fetch<'a>(
        &'a self,
        unit: &'a UnitName,
        order: &'a TransferOrder,
        received_bytes: &'a AtomicU64,
    ) -> BoxFuture<'a, Result<(), String>>;

    /// Puts the fetched data where the units expect it, and flushes it.
    fn install<'a>(&'a self, order: &'a TransferOrder) -> BoxFuture<'a, Result<(), String>>;

    /// Deletes what was fetched and not installed.
    fn discard<'a>(&'a self, order: &'a TransferOrder) -> BoxFuture<'a, Result<(), String>>;
}

#[derive(Clone)]
pub(crate) struct TransferService {
    client: Client,
    me: MachineId,
    assignments: Mirror,
    id_claim: MachineIdClaim,
    files: AgentFiles,
    state_directory: PathBuf,
    receiver: Arc<dyn DataReceiver>,
}

impl TransferService {
    pub(crate) fn new(
        context: &DriverContext,
        state_directory: PathBuf,
        receiver: Arc<dyn DataReceiver>,
    ) -> Self {
        Self {
            client: context.client.clone(),
            me: context.machine_id.clone(),
            assignments: context.assignments.clone(),
            id_claim: context.id_claim.clone(),
            files: context.files.clone(),
            state_directory,
            receiver,
        }
    }

    /// Takes part in the transfers that the scheduler points out, until the future is dropped.
    pub(crate) async fn run(mut self) -> Infallible {
        let mut tasks: BTreeMap<UnitName, AbortOnDropHandle<()>> = BTreeMap::new();
        let key = notice_key(&self.me);
        loop {
            let notice = self
                .assignments
                .read(|tree| serde_json::from_str::<TransferNotice>(&tree.files.get(&key)?.value).ok());
            let notice = notice.flatten().unwrap_or_default();
            tasks.retain(|_, task| !task.is_finished());
            for unit in notice.iter().filter(|_| self.id_claim.is_valid()) {
                let spawn = || AbortOnDropHandle::new(process::spawn(self.clone().take_part(unit.clone())));
                tasks.entry(unit.clone()).or_insert_with(spawn);
            }
            tokio::select! {
                () = self.assignments.changed() => {}
                // A new order for a unit leaves the notice as it is.
                () = sleep(RETRY_DELAY), if !notice.is_empty() => {}
            }
        }
    }

    /// Any machine can write a notice, so the order itself must name this machine.
    async fn take_part(self, unit: UnitName) {
        let order = self.read(&order_key(&unit)).await;
        let Some(order) = order.filter(|it| it.from == self.me || it.to == self.me) else { return };
        let part = TransferPart { service: self, unit, order };
        let stage = match part.stage_of(&part.service.me).await {
            Some(stage) if stage.is_final() => return,
            _ if part.order.from == part.service.me => part.hand_over().await,
            Some(TransferStage::Receiving(_)) => {
                part.give_up("its agent was restarted during the copy".into()).await
            }
            _ => part.receive().await,
        };
        part.report(stage).await;
    }

    /// Waits for the store. An invalid record counts as missing.
    async fn read<T: DeserializeOwned>(&self, key: &Key<T>) -> Option<T> {
        loop {
            match self.client.read_record(key).await {
                Ok(stored) => return stored.map(|it| it.record),
                Err(RecordError::Invalid(_)) => return None,
                Err(error) => wait_after_store_error(&error).await,
            }
        }
    }
}

async fn wait_after_store_error(error: &RecordError) {
    static LOG_THROTTLE: LogThrottle = LogThrottle::new();
    if LOG_THROTTLE.should_log(&()).is_some() {
        tracing::warn!(%error, "cannot read or write a record of a move with data; retrying");
    }
    sleep(RETRY_DELAY).await;
}

/// One order as this machine sees it.
struct TransferPart {
    service: TransferService,
    unit: UnitName,
    order: TransferOrder,
}

impl TransferPart {
    /// Opens the data to the target once the units are gone. Returns the final stage, which closes it again.
    async fn hand_over(&self) -> TransferStage {
        let mut stage = self.stage_of(&self.service.me).await;
        loop {
            let next = match self.phase().await {
                TransferPhase::Copying
                    if stage == Some(TransferStage::Stopped) || self.are_units_gone().await =>
                {
                    TransferStage::Stopped
                }
                TransferPhase::Waiting | TransferPhase::Copying => TransferStage::Accepted,
                _ => return TransferStage::Closed,
            };
            if stage.as_ref() != Some(&next) {
                self.report(stage.insert(next).clone()).await;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the final stage.
    async fn receive(&self) -> TransferStage {
        let mut has_accepted = false;
        loop {
            match self.phase().await {
                TransferPhase::Copying
                    if self.stage_of(&self.order.from).await == Some(TransferStage::Stopped) =>
                {
                    break;
                }
                TransferPhase::Waiting | TransferPhase::Copying if has_accepted => sleep(POLL_INTERVAL).await,
                TransferPhase::Waiting | TransferPhase::Copying => {
                    self.report(TransferStage::Accepted).await;
                    has_accepted = true;
                }
                _ => return TransferStage::Closed,
            }
        }
        // This report tells a restarted agent to clean up.
        self.report(TransferStage::Receiving(0)).await;
        tracing::info!(unit = %self.unit, from = %self.order.from, "fetching the data of a group");
        match self.fetch_and_install().await {
            Ok(()) => TransferStage::Received,
            Err(reason) => self.give_up(reason).await,
        }
    }

    async fn fetch_and_install(&self) -> Result<(), String> {
        const CALLED_OFF: &str = "the move was called off";
        let (receiver, bytes) = (&self.service.receiver, AtomicU64::new(0));
        let report_until_called_off = async {
            loop {
                sleep(REPORT_INTERVAL).await;
                if self.phase().await != TransferPhase::Copying {
                    return;
                }
                self.report(TransferStage::Receiving(bytes.load(Ordering::Relaxed))).await;
            }
        };
        tokio::select! {
            fetched = receiver.fetch(&self.unit, &self.order, &bytes) => fetched?,
            () = report_until_called_off => return Err(CALLED_OFF.into()),
        }
        if !self.are_units_gone().await {
            return Err("a unit of the group is still installed there".into());
        }
        if self.phase().await != TransferPhase::Copying {
            return Err(CALLED_OFF.into());
        }
        receiver.install(&self.order).await
    }

    /// Frees the disk first, because a member of the store on this machine may need it for the report.
    async fn give_up(&self, reason: String) -> TransferStage {
        tracing::warn!(unit = %self.unit, %reason, "cannot receive the data of a group");
        if let Err(error) = self.service.receiver.discard(&self.order).await {
            tracing::warn!(unit = %self.unit, %error, "cannot delete an incomplete copy of a group's data");
        }
        TransferStage::Failed(reason)
    }

    /// Returns whether no unit of the group runs here or can start, even after a boot without the store.
    async fn are_units_gone(&self) -> bool {
        let TransferService { me, files, state_directory, .. } = &self.service;
        for unit in self.order.units.keys() {
            let assignment =
                self.service.read(&Key::<AssignmentRecord>::new(unit_assignment_key(me, unit))).await;
            // The agent removes a unit's file only after the unit has stopped.
            if assignment.is_some_and(|it| it.desired != DesiredUnitState::Inactive)
                || !matches!(files.unit_path(unit).try_exists(), Ok(false))
            {
                return false;
            }
        }
        let saved = saved_units::load(state_directory, &saved_units::hardware_identity(me.as_str()));
        BTreeSet::from_iter(saved.units.keys()).is_disjoint(&self.order.units.keys().collect())
    }

    /// An order that was deleted or replaced counts as failed.
    async fn phase(&self) -> TransferPhase {
        if self.service.read(&order_key(&self.unit)).await.is_none_or(|it| it.id != self.order.id) {
            return TransferPhase::Failed;
        }
        let progress = self.service.read(&progress_key(&self.unit)).await;
        progress.filter(|it| it.order.id == self.order.id).map_or(TransferPhase::Waiting, |it| it.phase)
    }

    async fn stage_of(&self, machine: &MachineId) -> Option<TransferStage> {
        let report = self.service.read(&report_key(&self.unit, machine)).await;
        report.filter(|it| it.id == self.order.id).map(|it| it.stage)
    }

    /// Uses compare-and-swap, so that a delayed write cannot undo a later one.
    async fn report(&self, stage: TransferStage) {
        let (key, id) = (report_key(&self.unit, &self.service.me), self.order.id);
        let value = serde_json::to_string(&TransferReport { id, stage }).expect("a report has string keys");
        let put = Swap::Put { value, ttl: Some(TRANSFER_TTL_SECONDS) };
        let write = |_| ready(Ok::<_, RecordError>((put.clone(), ())));
        while let Err(error) = self.service.client.compare_and_swap(key.path(), write).await {
            wait_after_store_error(&error).await;
        }
    }
}
