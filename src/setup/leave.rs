//! Removes this machine from its cluster.

use std::fmt::Display;
use std::io::ErrorKind;
use std::time::Duration;

use futures_util::future::join_all;
use url::Url;

use muster_agent::fencing::cluster_watchdog;
use muster_agent::units::files::AgentFiles;
use muster_agent::units::saved_units;
use muster_base::ids::{MachineId, UnitName};
use muster_client::{Client, ClientError, DeleteOptions, MemberInfo};
use muster_config::{AgentSettings, StoreFragment, StoreSettings};
use muster_enrollment::certificates::{MACHINE_REMOVED_MESSAGE, indicates_machine_removed};
use muster_enrollment::{EnrollmentDir, EnrollmentFile, STORE_DATA_DIR, has_unedited_config};
use muster_model as model;
use muster_model::records::machine::MachineInfo;
use muster_ops as ops;
use muster_reboot::cleanup;
use muster_schedule::disruption;

use super::host::LocalMachine;
use super::services::{BACKUP_TIMER, DAEMON_UNITS, LocalServices, NOTIFY_UNIT, STORE_UNIT};
use super::{Progress, SetupError, failed, parse_urls};
use crate::machine_id::MachineIdChange;

const NOT_IN_CLUSTER_MESSAGE: &str =
    "this machine was not added to a cluster with `muster init` or `muster join`";

const NO_CREDENTIALS_MESSAGE: &str = "cannot authenticate to the cluster because some of this machine's files are missing: run `muster leave --force` to \
 clean up here, then `muster machine remove` on another machine";

/// Maximum number of attempts for a request whose certificate may be revoked.
const MAX_ATTEMPTS: usize = 3;
const RETRY_DELAY: Duration = Duration::from_millis(300);

pub struct LeaveOptions {
    /// Whether units without `OnPartition=stop` keep running here.
    pub keep_units: bool,
    /// Whether to clean up locally even if a step in the cluster fails.
    pub force: bool,
    pub agent: AgentSettings,
    pub progress: Progress,
}

impl LeaveOptions {
    /// Returns whether `muster leave` must clean up only locally. That is the case if `--force` is set and the machine
    /// ID has changed.
    ///
    /// A changed ID suggests that this machine is a clone, which still has the original machine's certificates. A leave
    /// request with those certificates would remove the original machine from the cluster.
    fn is_local_cleanup_only(&self) -> bool {
        let may_be_clone = self.force && MachineIdChange::detect().is_some();
        if may_be_clone {
            (self.progress)(
                "the machine ID has changed, so the cluster keeps the old machine; to remove it, run `muster machine \
                 remove` on another machine",
            );
        }
        may_be_clone
    }
}

/// A machine that may leave. The caller drains it, then calls [`Self::remove_member`] and [`Self::finish`].
pub struct Departure {
    pub host: LocalMachine,
    options: LeaveOptions,
    directory: EnrollmentDir,
    services: LocalServices,
    has_store: bool,
    /// `None` if the machine is only cleaned up locally.
    cluster: Option<ClusterAccess>,
}

struct ClusterAccess {
    store: Client,
    /// Client of the nodes on other machines, if any are known.
    other_nodes: Option<Client>,
    /// This machine's store member, and a client that may remove it.
    member: Option<(Client, MemberInfo)>,
    is_already_removed: bool,
}

impl Departure {
    /// Checks that this machine can leave. Changes nothing.
    pub async fn prepare(
        options: LeaveOptions,
        store: StoreFragment,
        endpoints: &[Url],
    ) -> Result<Self, SetupError> {
        let (directory, host) = (EnrollmentDir::system()?, LocalMachine::detect()?);
        let is_configured = has_unedited_config(&directory)?;
        let has_store =
            directory.has_file(EnrollmentFile::Store)? || is_configured && store.listen_client_urls.is_some();
        let store = StoreSettings::try_from(store)?;
        let can_contact =
            !options.is_local_cleanup_only() && is_configured && has_credentials(&directory, has_store)?;
        if !can_contact && !options.force {
            return Err(failed(NO_CREDENTIALS_MESSAGE));
        }
        let services = LocalServices::connect(options.progress).await?;
        let mut departure = Self { host, options, directory, services, has_store, cluster: None };
        if can_contact {
            let cluster = departure.contact_cluster(&store, endpoints).await?;
            departure.cluster = departure
                .ignore_error_if_forced(departure.require_own_entry(&cluster).await)?
                .map(|()| cluster);
        }
        Ok(departure)
    }

    /// Fails if a machine with this ID is registered from another boot. This one is then its clone, and would remove it.
    async fn require_own_entry(&self, cluster: &ClusterAccess) -> Result<(), &'static str> {
        let store = cluster.other_nodes.as_ref().unwrap_or(&cluster.store);
        let value = store.read_value(&model::machine_info_key(&self.host.id)).await.ok().flatten();
        let info = value.and_then(|value| serde_json::from_str::<MachineInfo>(&value.value).ok());
        match info.zip(muster_systemd::boot_id().ok()) {
            Some((info, boot_id)) if info.boot_id != boot_id => {
                Err("another machine with this machine ID is up, and would be removed")
            }
            _ => Ok(()),
        }
    }

    async fn contact_cluster(
        &self,
        store_settings: &StoreSettings,
        endpoints: &[Url],
    ) -> Result<ClusterAccess, SetupError> {
        let is_other = |url: &Url| !store_settings.listen_client_urls.contains(url);
        let mut others: Vec<Url> = endpoints.iter().filter(|url| is_other(url)).cloned().collect();
        let machine = |endpoints: &[Url]| {
            Client::new(&self.directory.client_settings(endpoints.to_vec(), Some(EnrollmentFile::Machine)))
        };
        // Fetch the member list, because the store may have members that the configuration does not list.
        let preferred = machine(if others.is_empty() { endpoints } else { &others })?;
        let listed = retry_unless_rejected(|| preferred.members()).await;
        let removed = indicates_machine_removed(&listed);
        if removed && !self.options.force {
            return Err(failed(MACHINE_REMOVED_MESSAGE));
        }
        let listed = listed.unwrap_or_default().into_iter().flat_map(|member| member.client_urls);
        for url in parse_urls(&listed.collect::<Vec<_>>())? {
            if is_other(&url) && !others.contains(&url) {
                others.push(url);
            }
        }
        // Prefer other nodes for the removal: the local node exits when it is removed and might not respond.
        let preferred = others.iter().chain(endpoints.iter().filter(|url| !is_other(url))).cloned();
        let as_root = self.directory.client_settings(preferred.collect(), Some(EnrollmentFile::Root));
        let node = (self.has_store && !removed).then(|| Client::new(&as_root)).transpose()?;
        let member = match &node {
            Some(store) => {
                let found = find_local_member(store, &store_settings.advertise_peer_urls).await;
                self.ignore_error_if_forced(found)?.flatten()
            }
            None => None,
        };
        Ok(ClusterAccess {
            store: machine(endpoints)?,
            other_nodes: if others.is_empty() { None } else { Some(machine(&others)?) },
            member: node.zip(member),
            is_already_removed: removed,
        })
    }

    /// Returns a client with this machine's certificate, unless the machine is only cleaned up locally.
    pub fn store(&self) -> Option<&Client> {
        self.cluster.as_ref().map(|cluster| &cluster.store)
    }

    /// Returns whether this machine has a store member, and no other member is known to serve.
    pub async fn may_have_last_copy(&self) -> bool {
        match &self.cluster {
            _ if !self.has_store => false,
            Some(cluster) if cluster.is_already_removed => false,
            Some(ClusterAccess { other_nodes: Some(others), .. }) => others
                .read_value(&model::machine_info_key(&self.host.id))
                .await
                .is_err_and(|error| error.is_unavailable()),
            _ => true,
        }
    }

    pub fn should_drain(&self) -> bool {
        !self.options.keep_units && !self.is_already_removed()
    }

    pub fn is_already_removed(&self) -> bool {
        self.cluster.as_ref().is_none_or(|cluster| cluster.is_already_removed)
    }

    /// Removes this machine's member from the store, if it has one. This cannot be undone.
    pub async fn remove_member(&self) -> Result<(), SetupError> {
        if let Some(ClusterAccess { member: Some((node, own)), .. }) = &self.cluster
            && self.ignore_error_if_forced(node.remove_member(&own.id, Some(false)).await)?.is_some()
        {
            (self.options.progress)(&format!("removed member {} from the store", own.name));
        }
        Ok(())
    }

    /// Stops Muster and the cluster's units here, deregisters the machine, and deletes its data and credentials.
    pub async fn finish(&self) -> Result<(), SetupError> {
        let Self { services, options, .. } = self;
        for unit in DAEMON_UNITS.iter().rev() {
            services.stop(unit).await?;
        }
        if options.agent.machine_watchdog {
            services.stop(cluster_watchdog::WATCHDOG_SERVICE).await?;
        }
        stop_cluster_units(services, &options.agent, options.keep_units).await?;
        self.ignore_error_if_forced(crate::resolver::disable())?;
        if let Some(cluster) = &self.cluster {
            let result =
                deregister_machine(cluster.other_nodes.as_ref(), &self.host.id, options.progress).await;
            self.ignore_error_if_forced(result)?;
        }
        if self.has_store {
            services.stop(STORE_UNIT).await?;
            services.stop(NOTIFY_UNIT).await?;
            services.stop(BACKUP_TIMER).await?;
            delete_data_dir()?;
        }
        for file in EnrollmentFile::ALL {
            self.directory.remove(file)?;
        }
        Ok(())
    }

    /// Handles the result of a step that `--force` may skip. If the step failed and `--force` is set, reports the error
    /// and returns `None`. Without `--force`, returns the error with a hint about that flag.
    pub fn ignore_error_if_forced<T>(
        &self,
        outcome: Result<T, impl Display>,
    ) -> Result<Option<T>, SetupError> {
        match outcome {
            Err(error) if self.options.force => {
                (self.options.progress)(&format!("skipping a failed step: {error}"));
                Ok(None)
            }
            Err(error) if self.has_store => Err(failed(format!(
                "{error} (pass --force to clean up this machine anyway, which deletes its copy of the store)"
            ))),
            Err(error) => Err(failed(format!("{error} (pass --force to clean up this machine anyway)"))),
            Ok(done) => Ok(Some(done)),
        }
    }
}

/// Removes the files of an unfinished join, and returns whether that was all there is to leave. Fails if this machine
/// has no cluster configuration, key or certificate.
pub fn clean_up_if_never_joined() -> Result<bool, SetupError> {
    let directory = EnrollmentDir::system()?;
    let is_configured = has_unedited_config(&directory)?;
    if directory.is_free_for_enrollment()? {
        return remove_partial_join(&directory).map(|()| true);
    }
    let has_key =
        directory.has_file(EnrollmentFile::AuthorityKey)? || directory.has_file(EnrollmentFile::SealedKey)?;
    if !is_configured && !has_key && !directory.has_certificates()? {
        return Err(failed(NOT_IN_CLUSTER_MESSAGE));
    }
    Ok(false)
}

/// Returns whether this machine has the certificates and keys that it needs to leave the cluster. A store member also
/// needs the `root` user's certificate and key.
fn has_credentials(directory: &EnrollmentDir, has_store: bool) -> Result<bool, SetupError> {
    let has = |file| directory.has_file(file).map_err(failed);
    let has_needed_root = !has_store || has(EnrollmentFile::Root)? && has(EnrollmentFile::RootKey)?;
    Ok(has_needed_root
        && has(EnrollmentFile::Authority)?
        && has(EnrollmentFile::Machine)?
        && has(EnrollmentFile::MachineKey)?)
}

/// Removes the files left by a join attempt that obtained no certificate.
fn remove_partial_join(directory: &EnrollmentDir) -> Result<(), SetupError> {
    let mut found_any = false;
    for file in EnrollmentFile::ALL {
        found_any |= directory.has_file(file)?;
        directory.remove(file)?;
    }
    if !found_any {
        return Err(failed(NOT_IN_CLUSTER_MESSAGE));
    }
    Ok(())
}

/// Sends an idempotent request, with retries. A server closes a certificate's open connections when it is revoked. A
/// retry then gets the explicit rejection, which shows that this machine was removed.
async fn retry_unless_rejected<T, F>(send: impl Fn() -> F) -> Result<T, ClientError>
where
    F: Future<Output = Result<T, ClientError>>,
{
    let mut outcome = send().await;
    for _ in 1..MAX_ATTEMPTS {
        if outcome.is_ok() || indicates_machine_removed(&outcome) {
            break;
        }
        tokio::time::sleep(RETRY_DELAY).await;
        outcome = send().await;
    }
    outcome
}

/// Returns this machine's store member, or `None` if it was already removed. Fails if it is the last member.
async fn find_local_member(store: &Client, peer_urls: &[String]) -> Result<Option<MemberInfo>, SetupError> {
    let members = store.members().await?;
    let (own, others): (Vec<MemberInfo>, Vec<MemberInfo>) =
        members.into_iter().partition(|member| member.peer_urls.iter().any(|url| peer_urls.contains(url)));
    if others.is_empty() {
        return Err(failed("this is the last member of the store: leaving would destroy the cluster"));
    }
    Ok(own.into_iter().next())
}

/// Stops and removes the cluster units that remain on this machine after its agent has exited. If `keep_units` is set,
/// only units with `OnPartition=stop` are stopped and removed.
async fn stop_cluster_units(
    services: &LocalServices,
    agent: &AgentSettings,
    keep_units: bool,
) -> Result<(), SetupError> {
    let files = AgentFiles::open(&agent.run_directory, &agent.systemd_directory)?;
    let found = files.scan_units()?.into_iter();
    let units: Vec<UnitName> =
        found.filter(|(_, disk)| !keep_units || disk.stop_within.is_some()).map(|(unit, _)| unit).collect();
    services.stop_and_unlink(&units).await?;
    units.iter().try_for_each(|unit| files.remove_unit(unit))?;
    let kept = files.scan_units()?;
    files.credentials.retain(kept.iter().map(|(unit, installed)| (unit, &installed.hash)));
    saved_units::remove(&agent.state_directory)
        .map_err(|error| failed(format!("cannot remove the saved units and their sealed secrets: {error}")))
}

/// Deletes this machine's records from the store and revokes its certificates.
async fn deregister_machine(
    store: Option<&Client>,
    id: &MachineId,
    progress: Progress,
) -> Result<(), SetupError> {
    let store = store.ok_or_else(|| {
        failed("cannot revoke this machine's certificates: no other store endpoint is known")
    })?;
    for directory in [model::machine_dir(id), model::assignments_dir(id)] {
        // Delete the keys one by one, because a machine has no permission to delete them recursively. Keys that remain
        // either expire or are harmless.
        let files = store.read_tree(&directory).await.unwrap_or_default().files;
        let files: Vec<String> = files.into_keys().collect();
        let options = DeleteOptions::default();
        join_all(files.iter().map(|file| store.delete(file, &options))).await;
    }
    // Other machines would wait for one that still has these records.
    let cannot =
        |what: &str, error: &dyn Display| failed(format!("cannot delete this machine's {what}: {error}"));
    cleanup::remove_machine(store, id).await.map_err(|error| cannot("reboot records", &error))?;
    disruption::remove_machine(store, id).await.map_err(|error| cannot("entries in budgets", &error))?;
    ops::release_adopted_units(store, id).await.map_err(|error| cannot("adoptions", &error))?;
    revoke_certificates(store, progress).await
}

/// Revokes this machine's certificates, which may close the connection before the response is sent. Status 403 counts
/// as success, because it means that they are already revoked.
async fn revoke_certificates(store: &Client, progress: Progress) -> Result<(), SetupError> {
    match retry_unless_rejected(|| store.revoke_own_certificates()).await {
        Ok(()) | Err(ClientError::Http { status: 403, .. }) => {
            progress("this machine's certificates are revoked");
            Ok(())
        }
        Err(error) => Err(failed(format!("cannot revoke this machine's certificates: {error}"))),
    }
}

/// Deletes the data directory, which cannot be reused after its member is removed.
fn delete_data_dir() -> Result<(), SetupError> {
    match std::fs::remove_dir_all(STORE_DATA_DIR) {
        // A mount point cannot be removed; emptying it is enough.
        Err(error) if error.kind() == ErrorKind::ResourceBusy && is_empty_dir(STORE_DATA_DIR) => Ok(()),
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(failed(format!("cannot remove {STORE_DATA_DIR}: {error}")))
        }
        _ => Ok(()),
    }
}

fn is_empty_dir(directory: &str) -> bool {
    std::fs::read_dir(directory).is_ok_and(|mut all| all.next().is_none())
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use muster_config::{ClientFragment, ClientSettings};

    use super::*;

    const NO_RESPONSE: &str = "";
    const REJECTION: &str = "HTTP/1.1 403 Forbidden\r\n\r\n{\"message\":\"revoked\"}";

    /// Returns a client whose only endpoint sends `responses`, one per connection, and then stops.
    fn client_of_server(responses: &'static [&'static str]) -> Client {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoints = vec![format!("http://{}", listener.local_addr().unwrap()).parse().unwrap()];
        std::thread::spawn(move || {
            for response in responses {
                let (mut stream, _) = listener.accept().unwrap();
                BufReader::new(&stream).lines().map(Result::unwrap).find(String::is_empty).unwrap();
                stream.write_all(response.as_bytes()).unwrap();
            }
        });
        Client::new(&ClientSettings { endpoints, ..ClientFragment::default().try_into().unwrap() }).unwrap()
    }

    #[tokio::test]
    async fn a_revocation_without_a_response_counts_only_if_a_retry_is_rejected() {
        revoke_certificates(&client_of_server(&[NO_RESPONSE, REJECTION]), |_| {}).await.unwrap();
        revoke_certificates(&client_of_server(&[NO_RESPONSE; MAX_ATTEMPTS]), |_| {}).await.unwrap_err();
    }
}
