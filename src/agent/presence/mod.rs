//! Registers this machine in the store. The registration, or *presence*, is a directory with a TTL that holds the
//! machine info and the unit states.
//!
//! The agent refreshes the directory every third of its TTL, and registers again if the directory disappears. The first
//! write of the machine info is conditional, so only one of two machines with the same id succeeds. The agent then
//! writes the unit states and updates the info. Only after that does the scheduler place new units here.

pub mod address;
pub mod certificates;
pub(crate) mod disks;
pub mod facts;
pub mod members;
mod publish;
mod refresh;
mod tracked_client;

pub use refresh::extend_for_restart;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use muster_base::clock::wall_time;
use muster_base::ids::UnitName;
use muster_base::process;
use muster_base::util::backoff::Backoff;
use muster_base::util::log_throttle::LogThrottle;
use muster_client::{Client, ClientError, Mirror, PutOptions};
use muster_cluster::id_claim::{self, DuplicateMachineId, StoredRegistration};
use muster_config::AgentSettings;
use muster_model::duplicate_id::MachineIdOwner;
use muster_model::records::host::HostUnitReport;
use muster_model::records::machine::{MachineInfo, RefusedMachineRecord};
use muster_model::records::unit::UnitState;
use muster_model::{self as model, RecordTime};
use muster_schedule::StoreReachability;

use crate::events::UnitEventLog;
use address::AddressAnnouncer;
use disks::DiskProbe;
use facts::PodmanProbe;
use publish::{PublishError, StatePublisher};
use refresh::PresenceRefresher;
use tracked_client::ReachabilityTrackingClient;

/// Timeout for recording in the store that the agent has stopped.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

pub type UnitStates = BTreeMap<UnitName, UnitState>;

/// Keeps this machine registered and publishes its unit states.
pub struct MachinePresence {
    store: ReachabilityTrackingClient,
    info: MachineInfo,
    addresses: AddressAnnouncer,
    podman: PodmanProbe,
    disks: DiskProbe,
    host_units: watch::Receiver<Option<HostUnitReport>>,
    ttl: Duration,
    states: watch::Receiver<UnitStates>,
    /// Channel that tells other tasks about this machine's registration. It holds `None` while the machine is
    /// unregistered. Otherwise it holds a receiver for the registration's expiry time.
    registered: watch::Sender<Option<watch::Receiver<Instant>>>,
}

struct MachineRegistration {
    /// Store index at which this machine's registration directory was created.
    created_index: u64,
    /// Store index at which this machine's `info` key was last written.
    info_index: u64,
    valid_until: Instant,
}

impl MachinePresence {
    pub fn new(
        client: &Client,
        info: MachineInfo,
        settings: &AgentSettings,
        reachability: &Arc<Mutex<StoreReachability>>,
        epoch: Instant,
        states: watch::Receiver<UnitStates>,
        registered: watch::Sender<Option<watch::Receiver<Instant>>>,
    ) -> Self {
        let (addresses, ttl) = (AddressAnnouncer::new(settings, &client.endpoints()), settings.presence_ttl);
        let store =
            ReachabilityTrackingClient { client: client.clone(), reachability: reachability.clone(), epoch };
        Self {
            store,
            info,
            addresses,
            podman: PodmanProbe::default(),
            disks: DiskProbe::default(),
            host_units: watch::channel(None).1,
            ttl,
            states,
            registered,
        }
    }

    pub(crate) fn with_host_units(self, host_units: watch::Receiver<Option<HostUnitReport>>) -> Self {
        Self { host_units, ..self }
    }

    /// Keeps this machine registered in the store until `stop` is cancelled. Then records that the agent has stopped,
    /// and lets the registration expire. `directory` mirrors the machine's directory.
    ///
    /// # Errors
    /// Fails if another machine has the same id, after recording the conflict in the store. All other errors are
    /// retried.
    pub async fn run(
        mut self,
        directory: Mirror,
        events: UnitEventLog,
        stop: CancellationToken,
    ) -> Result<(), DuplicateMachineId> {
        loop {
            let registration = tokio::select! {
                () = stop.cancelled() => return Ok(()),
                registered = self.register() => registered,
            };
            let registration = match registration {
                Ok(registration) => registration,
                Err(duplicate) => {
                    let (hostname, addresses) = (self.info.hostname.clone(), self.info.addresses.clone());
                    let (boot_id, since) = (self.info.boot_id.clone(), RecordTime::new(wall_time()));
                    let record = RefusedMachineRecord { hostname, addresses, boot_id, since };
                    id_claim::record_duplicate_id(&self.store.client, &self.info.id, &record).await;
                    return Err(duplicate);
                }
            };
            let (until, expiry) = watch::channel(registration.valid_until);
            let refresher = PresenceRefresher {
                store: self.store.clone(),
                dir: model::machine_dir(&self.info.id),
                ttl: self.ttl,
                created_index: registration.created_index,
                valid_until: until,
            };
            let mut publisher = StatePublisher::new(
                self.store.client.clone(),
                expiry.clone(),
                directory.clone(),
                events.clone(),
                registration.info_index,
            );
            // Refresh in a separate task, so that publishing unit states cannot delay a refresh.
            let mut refresh_task = AbortOnDropHandle::new(process::spawn(refresher.run()));
            let cause = tokio::select! {
                () = stop.cancelled() => {
                    self.info.agent_stopped = true;
                    // If this write fails, the presence still expires.
                    let _ = timeout(SHUTDOWN_TIMEOUT, publisher.publish_info(&self.info)).await;
                    return Ok(());
                }
                ended = &mut refresh_task => ended.unwrap_or("refresh task failed"),
                () = self.publish_while_registered(&mut publisher, expiry, directory.clone()) => "deleted or overwritten",
            };
            // Suspend all work, because another machine may hold the id now.
            self.registered.send_replace(None);
            tracing::warn!(reason = cause, "lost this machine's registration; registering again");
            self.store.record_presence_lost();
        }
    }

    /// Publishes the unit states and machine info until this machine no longer owns its id in the store.
    async fn publish_while_registered(
        &mut self,
        publisher: &mut StatePublisher,
        mut expiry: watch::Receiver<Instant>,
        mut directory: Mirror,
    ) {
        self.refresh_addresses().await;
        let mut states = self.states.clone();
        let until = expiry.clone();
        let mut backoff = Backoff::for_ttl_refresh(self.ttl);
        loop {
            let current = states.borrow_and_update().clone();
            self.info.host_units = self.host_units.borrow_and_update().clone();
            let outcome = publisher.publish(&current, &self.info).await;
            if matches!(outcome, Err(PublishError::IdTaken)) {
                return;
            }
            self.registered.send_if_modified(|registered| {
                let is_new = registered.is_none();
                registered.get_or_insert_with(|| until.clone());
                is_new
            });
            if outcome.is_ok() {
                backoff.reset();
            }
            let retry_at = Instant::now() + backoff.next_delay();
            tokio::select! {
                () = wait_for_change(&mut states) => {}
                () = wait_for_change(&mut self.host_units) => {}
                () = wait_for_change(&mut expiry) => {
                    self.refresh_addresses().await;
                    self.refresh_facts().await;
                }
                () = directory.changed() => {}
                () = sleep_until(retry_at), if outcome.is_err() => {}
            }
        }
    }

    async fn refresh_facts(&mut self) {
        self.info.podman = self.podman.version().await;
        self.info.disk_shortages = self.disks.shortages().await;
    }

    async fn refresh_addresses(&mut self) {
        self.addresses.look_up_store(&self.store.client).await;
        self.addresses.update_info(&mut self.info);
    }

    /// Registers this machine by creating its directory in the store. If the directory already exists and no other
    /// machine owns it, reuses the directory.
    async fn register(&mut self) -> Result<MachineRegistration, DuplicateMachineId> {
        // Include podman's version from the start, or the scheduler would move this machine's containers away.
        self.refresh_facts().await;
        let mut backoff = Backoff::for_ttl_refresh(self.ttl);
        let outage_log = LogThrottle::log_once_until_reset();
        loop {
            self.addresses.update_info(&mut self.info);
            self.info.host_units = self.host_units.borrow().clone();
            match self.try_register().await? {
                Ok(registration) => return Ok(registration),
                Err(error) => {
                    tracing::debug!(%error, "cannot register this machine; retrying");
                    if error.etcd_error().is_none() && outage_log.should_log_now() {
                        tracing::warn!(
                            "store unreachable during registration; the agent leaves units running"
                        );
                    }
                    backoff.wait().await;
                }
            }
        }
    }

    async fn try_register(&mut self) -> Result<Result<MachineRegistration, ClientError>, DuplicateMachineId> {
        let dir = model::machine_dir(&self.info.id);
        let create = PutOptions {
            dir: true,
            ttl: Some(self.ttl.as_secs()),
            prev_exist: Some(false),
            ..Default::default()
        };
        loop {
            let sent_at = Instant::now();
            match self.store.track_request(self.store.client.put(&dir, &create)).await {
                Ok(created) => {
                    return Ok(self
                        .finish_new_registration(created.node.created_index, sent_at + self.ttl)
                        .await);
                }
                Err(error) if error.is_already_exists() => {}
                Err(error) => return Ok(Err(error)),
            }
            let found =
                id_claim::wait_until_id_available(&self.store.client, &self.info.id, &self.info.boot_id)
                    .await?;
            if let Some(found) = found {
                return Ok(self.take_over_registration(found).await);
            }
        }
    }

    /// Completes a new registration by writing the `info` key into this machine's newly created store directory.
    async fn finish_new_registration(
        &self,
        created_index: u64,
        valid_until: Instant,
    ) -> Result<MachineRegistration, ClientError> {
        let info_index = self.claim_id(None).await?;
        Ok(MachineRegistration { created_index, info_index, valid_until })
    }

    /// Takes over the machine's registration directory in the store, which an earlier agent process on this machine
    /// created.
    async fn take_over_registration(
        &self,
        found: StoredRegistration,
    ) -> Result<MachineRegistration, ClientError> {
        let info_index = match (&found.owner, found.info_index) {
            (MachineIdOwner::ThisBoot, Some(index)) => index,
            (_, index) => self.claim_id(index).await?,
        };
        let sent_at = Instant::now();
        let refreshed = self
            .store
            .track_request(self.store.client.put(&found.dir.key, &refresh::refresh_options(self.ttl)))
            .await?;
        Ok(MachineRegistration {
            created_index: refreshed.node.created_index,
            info_index,
            valid_until: sent_at + self.ttl,
        })
    }

    /// Claims the machine id by writing this machine's `info` key with a compare-and-swap on `prev_index`. If
    /// `prev_index` is `None`, the key must not exist yet. Returns the store index of the write.
    async fn claim_id(&self, prev_index: Option<u64>) -> Result<u64, ClientError> {
        let claim = MachineInfo { registering: true, ..self.info.clone() };
        let put = PutOptions {
            value: serde_json::to_string(&claim).ok(),
            prev_index,
            prev_exist: prev_index.is_none().then_some(false),
            ..Default::default()
        };
        let key = model::machine_info_key(&self.info.id);
        Ok(self.store.track_request(self.store.client.put(&key, &put)).await?.node.modified_index)
    }
}

/// Waits for a change. Never resolves once the sender is dropped.
async fn wait_for_change<T>(receiver: &mut watch::Receiver<T>) {
    if receiver.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}
