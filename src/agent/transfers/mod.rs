//! This machine's part in moving a group together with its data, as the source or as the target.
//!
//! Nothing is resumed. If the copy is interrupted, the target reports a failure and the group starts on the source again.

pub mod host;

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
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
use muster_systemd::Systemd;

use crate::driver::DriverContext;
use crate::driver::fetch::rehearse_start;
use crate::images::PulledImages;
use crate::units::files::AgentFiles;
use crate::units::image_digest::DigestResolver;
use crate::units::{saved_units, state_file};

/// The state file that lists the orders for which this machine may hold an incomplete copy.
const INCOMING_FILE_NAME: &str = "incoming.json";
/// Time between two attempts to delete such a copy.
const CLEANUP_RETRY_DELAY: Duration = Duration::from_secs(60);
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

    /// Sets aside what the machine has, puts the fetched data where the units expect it, and flushes it.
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
    images: PulledImages,
    state_directory: PathBuf,
    receiver: Arc<dyn DataReceiver>,
    systemd: Systemd,
    container_dns: Option<Ipv4Addr>,
    /// The content of [`INCOMING_FILE_NAME`], each order with whether a task still works on it.
    incoming: Arc<Mutex<Vec<(TransferOrder, bool)>>>,
}

impl TransferService {
    pub(crate) fn new(
        context: &DriverContext,
        state_directory: &Path,
        receiver: Arc<dyn DataReceiver>,
    ) -> Self {
        let incoming: Vec<TransferOrder> =
            state_file::load(state_directory, INCOMING_FILE_NAME).unwrap_or_default();
        Self {
            systemd: context.systemd.clone(),
            container_dns: context.container_dns,
            incoming: Arc::new(Mutex::new(incoming.into_iter().map(|order| (order, false)).collect())),
            client: context.client.clone(),
            me: context.machine_id.clone(),
            assignments: context.assignments.clone(),
            id_claim: context.id_claim.clone(),
            files: context.files.clone(),
            images: context.images.clone(),
            state_directory: state_directory.into(),
            receiver,
        }
    }

    /// Takes part in the transfers that the scheduler points out, until the future is dropped.
    pub(crate) async fn run(mut self) -> ! {
        let mut tasks: BTreeMap<UnitName, AbortOnDropHandle<()>> = BTreeMap::new();
        let key = notice_key(&self.me);
        self.discard_abandoned_copies().await;
        loop {
            let notice = self
                .assignments
                .read(|tree| serde_json::from_str::<TransferNotice>(&tree.files.get(&key)?.value).ok());
            let notice = notice.flatten().unwrap_or_default();
            tasks.retain(|_, task| !task.is_finished());
            for unit in notice.iter().filter(|_| self.id_claim.is_valid()) {
                let spawn =
                    || AbortOnDropHandle::new(process::spawn(self.clone().run_transfer_role(unit.clone())));
                tasks.entry(unit.clone()).or_insert_with(spawn);
            }
            tokio::select! {
                () = self.assignments.changed() => {}
                // A new order for a unit leaves the notice as it is.
                () = sleep(RETRY_DELAY), if !notice.is_empty() || !tasks.is_empty() => {}
                () = sleep(CLEANUP_RETRY_DELAY), if !self.abandoned_orders().is_empty() => self.discard_abandoned_copies().await,
            }
        }
    }

    /// Changes the list of incoming orders, and saves it.
    fn change_incoming(&self, change: impl FnOnce(&mut Vec<(TransferOrder, bool)>)) -> std::io::Result<()> {
        let mut incoming = self.incoming.lock().expect("incoming orders lock poisoned");
        change(&mut incoming);
        state_file::save(
            &self.state_directory,
            INCOMING_FILE_NAME,
            &Vec::from_iter(incoming.iter().map(|(order, _)| order)),
        )
    }

    fn abandoned_orders(&self) -> Vec<TransferOrder> {
        let incoming = self.incoming.lock().expect("incoming orders lock poisoned");
        incoming.iter().filter(|(_, is_active)| !is_active).map(|(order, _)| order.clone()).collect()
    }

    /// Cleans up after the orders that an earlier agent or a failed attempt has left, even if the store no longer has them.
    async fn discard_abandoned_copies(&self) {
        for order in self.abandoned_orders() {
            self.discard(&order).await;
        }
    }

    async fn discard(&self, order: &TransferOrder) {
        let discarded = self.receiver.discard(order).await;
        if let Err(error) = &discarded {
            tracing::warn!(%error, "cannot delete an incomplete copy of a group's data; retrying");
        }
        self.end_incoming(order, discarded.is_ok());
    }

    fn end_incoming(&self, order: &TransferOrder, is_clean: bool) {
        let removed = self.files.credentials.for_transfer(order.id).remove();
        let saved = self.change_incoming(|incoming| {
            incoming.retain(|(listed, _)| listed.id != order.id);
            incoming.extend((!is_clean || removed.is_err()).then(|| (order.clone(), false)));
        });
        if let Err(error) = removed.and(saved) {
            tracing::warn!(%error, "cannot finish cleaning up after a move with data");
        }
    }

    /// Any machine can write a notice, so the order itself must name this machine.
    async fn run_transfer_role(self, unit: UnitName) {
        let order = self.read(&order_key(&unit)).await;
        let Some(order) = order.filter(|it| it.from == self.me || it.to == self.me) else { return };
        let part = TransferPart { service: self, unit, order, is_installing: AtomicBool::new(false) };
        let stage = match part.stage_of(&part.service.me).await {
            Some(stage) if stage.is_final() => return,
            _ if part.order.from == part.service.me => part.hand_over().await,
            Some(TransferStage::Receiving(_)) => {
                let report = part.service.read(&report_key(&part.unit, &part.service.me)).await;
                part.is_installing
                    .store(report.is_some_and(|report| report.is_installing), Ordering::Relaxed);
                part.give_up("its agent was restarted during the copy".into()).await
            }
            _ => match part.receive().await {
                Ok(stage) => {
                    part.service.end_incoming(&part.order, true);
                    stage
                }
                Err(reason) => part.give_up(reason).await,
            },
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
    /// See [`TransferReport::is_installing`].
    is_installing: AtomicBool,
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

    /// Fails if a unit of the group could not start here. The source keeps running meanwhile.
    async fn rehearse_starts(&self) -> Result<(), String> {
        let TransferService { client, systemd, files, images, container_dns, .. } = &self.service;
        let (mut files, cancel) = (files.clone(), CancellationToken::new());
        // The driver removes the credentials of units that are not assigned here.
        files.credentials = files.credentials.for_transfer(self.order.id);
        let rehearse = async {
            for (unit, hash) in &self.order.units {
                let resolver =
                    DigestResolver { client, systemd, files: &files, images, unit, cancel: &cancel };
                while !rehearse_start(&resolver, hash, *container_dns)
                    .await
                    .map_err(|problem| format!("{unit}: {problem}"))?
                    && !cancel.is_cancelled()
                {
                    sleep(RETRY_DELAY).await;
                }
            }
            Ok(())
        };
        let cancel_if_called_off = async {
            while !self.phase().await.has_ended() {
                sleep(REPORT_INTERVAL).await;
            }
            cancel.cancel();
            std::future::pending().await
        };
        tokio::select! {
            outcome = Box::pin(rehearse) => outcome,
            never = cancel_if_called_off => never,
        }
    }

    /// Returns the final stage, or why this machine gives up.
    async fn receive(&self) -> Result<TransferStage, String> {
        let listed = self.service.change_incoming(|incoming| {
            incoming.retain(|(order, _)| order.id != self.order.id);
            incoming.push((self.order.clone(), true));
        });
        listed.map_err(|error| format!("cannot write to the agent's state directory: {error}"))?;
        self.rehearse_starts().await?;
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
                _ => return Ok(TransferStage::Closed),
            }
        }
        // This report tells a restarted agent to give up.
        self.report(TransferStage::Receiving(0)).await;
        tracing::info!(unit = %self.unit, from = %self.order.from, "fetching the data of a group");
        self.fetch_and_install().await.map(|()| TransferStage::Received)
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
        if !self.order.set_aside.is_empty() {
            self.is_installing.store(true, Ordering::Relaxed);
            self.report(TransferStage::Receiving(bytes.load(Ordering::Relaxed))).await;
        }
        if self.phase().await != TransferPhase::Copying {
            return Err(CALLED_OFF.into());
        }
        receiver.install(&self.order).await
    }

    /// Frees the disk first, because a member of the store on this machine may need it for the report.
    async fn give_up(&self, reason: String) -> TransferStage {
        tracing::warn!(unit = %self.unit, %reason, "cannot receive the data of a group");
        self.service.discard(&self.order).await;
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
        let is_installing = self.is_installing.load(Ordering::Relaxed);
        let value = serde_json::to_string(&TransferReport { id, stage, is_installing })
            .expect("a report has string keys");
        let put = Swap::Put { value, ttl: Some(TRANSFER_TTL_SECONDS) };
        let write = |_| ready(Ok::<_, RecordError>((put.clone(), ())));
        while let Err(error) = self.service.client.compare_and_swap(key.path(), write).await {
            wait_after_store_error(&error).await;
        }
    }
}
