//! Decides which machine owns a machine id. The owner is the machine that refreshes the TTL of the id's presence
//! directory in the store. The agent, the scheduler and the reboot coordinator check ownership before they act, so a
//! second machine with the same id cannot disturb the first.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use muster_base::ids::MachineId;
use muster_base::util::backoff::Backoff;
use muster_base::util::log_throttle::LogThrottle;
use muster_client::{Client, ClientError, GetOptions, KeyNode, Mirror, PutOptions};
use muster_config::ClientApi;
use muster_model as model;
use muster_model::duplicate_id::{DuplicateIdDetector, MachineIdOwner, RegistrationSample, machine_id_owner};
use muster_model::records::machine::RefusedMachineRecord;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);
/// TTL of the record that reports a duplicate machine id. It is long enough for an operator to find the record.
const DUPLICATE_ID_RECORD_TTL_SECONDS: u64 = 24 * 60 * 60;

/// Error returned when another running machine has the same machine id. The local machine has made no changes at that
/// point.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "machine id {id} is in use by the running machine {other} (boot id {boot_id}); run `systemd-id128 new \
     >/etc/machine-id` on one of the two machines and reboot it"
)]
pub struct DuplicateMachineId {
    pub id: MachineId,
    /// Host name of the machine that is already using the id.
    pub other: String,
    /// Boot id of the machine that is already using the id.
    pub boot_id: String,
}

/// Snapshot of the store directory in which a machine registers itself.
#[derive(Clone, Debug)]
pub struct StoredRegistration {
    pub owner: MachineIdOwner,
    /// The machine's directory in the store, without its subdirectories.
    pub dir: KeyNode,
    /// Store index at which the machine's `info` key was last written, or `None` if the key is missing.
    pub info_index: Option<u64>,
    /// Raft term in which the registration was read.
    raft_term: u64,
}

impl StoredRegistration {
    fn new(dir: KeyNode, raft_term: u64, boot_id: &str) -> Self {
        let file = dir.nodes.iter().find(|node| node.key.ends_with("/info"));
        let info_index = file.map(|file| file.modified_index);
        let description = file.and_then(|file| serde_json::from_str(file.value.as_deref()?).ok());
        let expires = dir.ttl.is_some() || dir.expiration.is_some();
        Self { owner: machine_id_owner(description, expires, boot_id), info_index, dir, raft_term }
    }

    /// Returns the fields of this registration that the duplicate id detector needs. `boot_id` is the registered boot
    /// id.
    fn to_registration_sample<'a>(&'a self, boot_id: &'a str) -> RegistrationSample<'a> {
        let remaining_seconds = self.dir.ttl.and_then(|seconds| seconds.try_into().ok()).unwrap_or_default();
        let expires = self.dir.expiration.as_deref().unwrap_or_default();
        RegistrationSample { boot_id, remaining_ttl: Duration::from_secs(remaining_seconds), expires }
    }
}

/// Tracks whether this machine currently owns its id. Check it before each action: another machine may take the id
/// during a network partition.
#[derive(Clone, Debug)]
pub struct MachineIdClaim(watch::Receiver<Option<watch::Receiver<Instant>>>);

impl MachineIdClaim {
    /// Creates a handle that tracks whether this machine owns its id. `registrations` yields the expiry time of the
    /// machine's current registration, or `None` while the machine is not registered.
    pub fn new(registrations: watch::Receiver<Option<watch::Receiver<Instant>>>) -> Self {
        Self(registrations)
    }

    /// Returns whether the machine is registered and its registration is certainly still valid.
    pub fn is_valid(&self) -> bool {
        self.0.borrow().as_ref().is_some_and(|until| *until.borrow() > Instant::now())
    }

    /// Waits until this machine registers or loses its registration. Waits forever if the registration task has exited.
    pub async fn changed(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Waits until this machine is registered and returns `true`. Returns `false` if the registration task exits first.
    pub async fn wait_for_registration(&mut self) -> bool {
        self.0.wait_for(Option::is_some).await.is_ok()
    }
}

/// Reads the registration of machine `id` from the store with a linearizable read. Returns `None` if the machine is not
/// registered. `boot_id` is the local boot id, used to tell whether this machine owns the registration.
pub async fn read_registration(
    client: &Client,
    id: &MachineId,
    boot_id: &str,
) -> Result<Option<StoredRegistration>, ClientError> {
    match client.get(&model::machine_dir(id), &GetOptions::linearizable()).await {
        Ok(answer) => Ok(Some(StoredRegistration::new(answer.node, answer.raft_term, boot_id))),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Waits until this machine may use the machine id `id`. Returns the existing registration for that id, if any.
///
/// A registration with a different boot id may be left over from this machine's previous boot. In that case, waits for
/// the registration to expire. Store errors are retried forever.
///
/// # Errors
/// Another running machine has the id.
pub async fn wait_until_id_available(
    client: &Client,
    id: &MachineId,
    boot_id: &str,
) -> Result<Option<StoredRegistration>, DuplicateMachineId> {
    let epoch = Instant::now();
    let mut detector = DuplicateIdDetector::default();
    let mut backoff = Backoff::with_max_delay(MAX_RETRY_DELAY);
    let wait_log = LogThrottle::log_once_until_reset();
    let (mut last_term, mut mirror, mut last_restores) = (0, None, 0);
    loop {
        let began = epoch.elapsed();
        match read_registration(client, id, boot_id).await {
            Ok(Some(found)) => match &found.owner {
                MachineIdOwner::Unowned | MachineIdOwner::ThisBoot => return Ok(Some(found)),
                MachineIdOwner::OtherBoot(other) => {
                    // A v3 lease reports no fixed expiry time, so a refresh is detected only when the lease outlives
                    // its TTL. A Raft election also extends leases, so restart the detection in each new term.
                    let is_lease = client.api() == ClientApi::V3;
                    if is_lease && std::mem::replace(&mut last_term, found.raft_term) != found.raft_term {
                        detector.reset();
                    }
                    // A restore adds the time of its upload to the TTL, which looks like a refresh.
                    let restores = mirror
                        .get_or_insert_with(|| Mirror::open(client, &model::machine_dir(id)))
                        .history_losses();
                    if std::mem::replace(&mut last_restores, restores) != restores {
                        detector.reset();
                    }
                    let is_ending = is_lease && found.dir.ttl <= Some(1);
                    if !is_ending
                        && detector.confirms_duplicate(
                            &found.to_registration_sample(&other.boot_id),
                            began,
                            epoch.elapsed(),
                        )
                    {
                        let (other, boot_id) = (other.hostname.clone(), other.boot_id.clone());
                        return Err(DuplicateMachineId { id: id.clone(), other, boot_id });
                    }
                    if wait_log.should_log_now() {
                        tracing::info!(
                            boot_id = other.boot_id,
                            hostname = %other.hostname, "machine id is still registered with a different boot id; waiting for that registration to expire"
                        );
                    }
                }
            },
            Ok(None) => return Ok(None),
            Err(error) => {
                tracing::debug!(%error, "cannot check whether this machine id is already registered; retrying");
                detector.reset();
                backoff.wait().await;
                continue;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Writes a record to the store that tells operators that two machines have the id `id`. A failed write is only logged.
pub async fn record_duplicate_id(client: &Client, id: &MachineId, record: &RefusedMachineRecord) {
    let value = serde_json::to_string(record).unwrap_or_default();
    let put =
        PutOptions { value: Some(value), ttl: Some(DUPLICATE_ID_RECORD_TTL_SECONDS), ..Default::default() };
    if let Err(error) = client.put(&model::refused_machine_key(id, &record.boot_id), &put).await {
        tracing::warn!(%error, "another machine has this machine's id; cannot record the conflict in the store");
    }
}
