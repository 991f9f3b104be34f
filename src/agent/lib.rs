//! The agent: registers this machine in the cluster and runs the units assigned to it.
//!
//! - [`assignments`] and [`steps`] are pure functions that decide what to do; [`driver`] does it.
//! - [`stops`] lets no planned stop go ahead while the copy has clients.
//! - [`presence`] keeps the machine registered and publishes unit states.
//! - [`lease_guard`], [`start_permission`] and [`stop_deadline`] keep `OnPartition=stop` units from running twice.
//! - [`events`] keeps the starts and ends of units for the timeline.
//! - `heartbeats` sends unit heartbeats and observes adopted units.
//! - `timer_runs` records how the runs of timers end.
//! - `host_units` reports the host's own units that have failed.
//! - `images` removes the container images that this agent has pulled and no unit needs.
//! - [`transfers`] hands over and receives the data of sticky units that move.
//! - `executions` runs `muster run` commands, and [`api`] serves HTTP.
//!
//! The agent never stops a unit because it exits, crashes, is upgraded or cannot reach the store.

pub mod api;
mod assignments;
mod driver;
mod events;
mod executions;
pub mod fencing;
mod handover;
mod heartbeats;
mod host_units;
pub mod images;
mod metrics;
pub mod mounts;
mod move_health;
pub mod presence;
mod report;
mod run_inputs;
mod steps;
pub mod stops;
mod timer_runs;
pub mod transfers;
pub mod unit_records;
pub mod units;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, OptionFuture};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use muster_base::ids::MachineId;
use muster_base::process;
use muster_client::{Client, Mirror};
use muster_cluster::id_claim::{DuplicateMachineId, MachineIdClaim};
use muster_config::AgentSettings;
use muster_model as model;
use muster_model::records::machine::MachineInfo;
use muster_schedule::{Scheduler, StoreReachability};
use muster_systemd::{Systemd, notify};

use driver::{DriverContext, HealthReports, UnitDriver};
use events::UnitEventLog;
use executions::RunExecutor;
use heartbeats::{AdoptedUnitObserver, UnitHeartbeatSender};
use presence::{MachinePresence, UnitStates};
use transfers::{DataReceiver, TransferService};
use units::files::{AgentFileError, AgentFiles};
use units::followed_keys::FollowedKeys;
use units::saved_units;
use units::saved_units::SavedUnits;

pub use metrics::AgentMetrics;

/// Time for which a starting agent waits for the store. After this time it starts the units that ran before the reboot.
/// The delay gives the cluster time to come up after a power failure.
const OFFLINE_START_DELAY: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    #[error(transparent)]
    Files(#[from] AgentFileError),
    /// Another machine is registered with the same id.
    #[error(transparent)]
    Duplicate(#[from] DuplicateMachineId),
}

/// Runs the agent until `stop` is cancelled. Reports readiness to systemd without waiting for the store. Without a
/// `data_receiver`, the machine takes no part in moves with data.
///
/// # Errors
/// Another machine has this machine's id, or the agent's directories are unusable. Running units are not affected by
/// either error.
#[inline(never)]
pub fn run(
    settings: &AgentSettings,
    client: Client,
    systemd: Systemd,
    info: MachineInfo,
    metrics: Arc<AgentMetrics>,
    data_receiver: Option<Arc<dyn DataReceiver>>,
    stop: CancellationToken,
) -> LocalBoxFuture<'_, Result<(), AgentError>> {
    // Every test program that awaits an unboxed future would compile the whole agent again.
    Box::pin(run_services(settings, client, systemd, info, metrics, data_receiver, stop.child_token()))
}

async fn run_services(
    settings: &AgentSettings,
    client: Client,
    systemd: Systemd,
    info: MachineInfo,
    metrics: Arc<AgentMetrics>,
    data_receiver: Option<Arc<dyn DataReceiver>>,
    shutdown: CancellationToken,
) -> Result<(), AgentError> {
    let (epoch, ttl, state_directory) = (Instant::now(), settings.presence_ttl, &settings.state_directory);
    let reachability = Arc::new(Mutex::new(StoreReachability::new(ttl, epoch.elapsed())));
    let (states, published) = watch::channel(UnitStates::new());
    let (registered, registrations) = watch::channel(None);
    let mut id_claim = MachineIdClaim::new(registrations);
    let (saved, saved_sender, _saver) = open_saved_units(settings, &info);
    let (losses, lost) = watch::channel(HealthReports::default());
    let files = AgentFiles::open(&settings.run_directory, &settings.systemd_directory)?;
    let context = DriverContext {
        client: client.clone(),
        images: images::PulledImages::load(state_directory, systemd.clone()),
        systemd,
        followed_keys: FollowedKeys::new(&client, &files, &info.id),
        agent_session: info.agent_session(),
        files,
        machine_id: info.id.clone(),
        boot_id: info.boot_id.clone(),
        assignments: Mirror::open(&client, &model::assignments_dir(&info.id)),
        saved_units: saved_sender,
        states,
        events: UnitEventLog::open(&settings.run_directory),
        old_data: units::old_data::OldData::load(state_directory, &info.id, &info.hostname),
        known_data: units::known_data::KnownData::load(state_directory),
        id_claim: id_claim.clone(),
        health_reports: lost,
        stops: stops::SharedStops::new(),
        metrics: metrics.clone(),
        container_dns: settings.container_dns,
    };
    let (executor, events) = (RunExecutor::new(&context), context.events.clone());
    let transfers = data_receiver.map(|data| TransferService::new(&context, state_directory, data));
    let directory = Mirror::open(&client, &model::machine_dir(&info.id));
    let sender = UnitHeartbeatSender::new(&context, settings, directory.clone(), published.clone(), losses);
    let adopted = AdoptedUnitObserver::new(&context, info.since.clone(), ttl);
    let timer_runs =
        timer_runs::TimerRunRecorder::new(&context, state_directory, published.clone(), adopted.records());
    let (host_units, _monitor) = host_units::spawn_monitor(&context, state_directory);
    let mut driver = UnitDriver::new(context).await?;
    let (machine_id, store_status) = (info.id.clone(), Arc::clone(&reachability));
    let presence = MachinePresence::new(&client, info, settings, &reachability, epoch, published, registered);
    report_ready();
    let engine = new_scheduler(settings, client, machine_id, reachability, epoch, &id_claim, &metrics);
    let work = async {
        let is_registered = wait_for_registration(&mut driver, &mut id_claim, &saved, &store_status);
        if shutdown.run_until_cancelled(is_registered).await != Some(true) {
            return;
        }
        report_registered();
        let _transfers = transfers.map(|service| AbortOnDropHandle::new(process::spawn(service.run())));
        let _timer_runs = AbortOnDropHandle::new(process::spawn(timer_runs.run()));
        // Box these large futures, because an unoptimized build copies nested futures on the stack.
        let scheduling = OptionFuture::from(engine.map(|engine| Box::pin(engine.run(shutdown.clone()))));
        let units = Box::pin(driver.run(shutdown.clone()));
        tokio::join!(units, Box::pin(executor.run(shutdown.clone())), scheduling);
    };
    let presence = Box::pin(presence.with_host_units(host_units).run(directory, events, shutdown.clone()));
    let services = async { tokio::join!(shut_down_after(presence, &shutdown), work) };
    Ok(sender.run_until(adopted, Box::pin(services)).await.0?)
}

/// Returns `None` if this agent may not run the scheduler.
fn new_scheduler(
    settings: &AgentSettings,
    client: Client,
    machine_id: MachineId,
    reachability: Arc<Mutex<StoreReachability>>,
    epoch: Instant,
    id_claim: &MachineIdClaim,
    metrics: &AgentMetrics,
) -> Option<Scheduler> {
    settings.may_run_scheduler.then(|| Scheduler {
        client,
        machine_id,
        lease_ttl: settings.lease_ttl,
        rebalance_interval: settings.rebalance_interval,
        reachability,
        epoch,
        id_claim: id_claim.clone(),
        metrics: metrics.scheduler.clone(),
    })
}

/// Stops the agent's other services when `service` ends.
async fn shut_down_after<T>(service: impl Future<Output = T>, shutdown: &CancellationToken) -> T {
    let outcome = service.await;
    notify::stopping();
    shutdown.cancel();
    outcome
}

/// Loads the units that ran before the reboot. Also returns a sender for later versions of that list, and the task that
/// writes them to disk.
fn open_saved_units(
    settings: &AgentSettings,
    info: &MachineInfo,
) -> (SavedUnits, watch::Sender<SavedUnits>, AbortOnDropHandle<()>) {
    let saved =
        saved_units::load(&settings.state_directory, &saved_units::hardware_identity(info.id.as_str()));
    let (sender, updates) = watch::channel(saved.clone());
    let saving = saved_units::save_changes(settings.state_directory.clone(), updates);
    (saved, sender, AbortOnDropHandle::new(process::spawn(saving)))
}

fn report_ready() {
    notify::ready();
    notify::status("registering this machine");
}

fn report_registered() {
    notify::status("this machine is registered");
    tracing::info!("this machine is registered");
}

/// Waits until this machine is registered in the store, which proves that no other machine uses the same id. If the
/// store is still unreachable after [`OFFLINE_START_DELAY`], starts the units that ran before the reboot. Returns false
/// if the agent is shutting down.
async fn wait_for_registration(
    driver: &mut UnitDriver,
    id_claim: &mut MachineIdClaim,
    saved: &SavedUnits,
    reachability: &Mutex<StoreReachability>,
) -> bool {
    let registration = timeout(OFFLINE_START_DELAY, id_claim.wait_for_registration());
    if let Ok(is_registered) = Box::pin(driver.observe_until(registration)).await {
        return is_registered;
    }
    let is_unreachable =
        reachability.lock().expect("reachability lock poisoned").earliest_declare_dead_time().is_none();
    if is_unreachable {
        return Box::pin(driver.start_saved_units(saved, id_claim.wait_for_registration())).await;
    }
    Box::pin(driver.observe_until(id_claim.wait_for_registration())).await
}
