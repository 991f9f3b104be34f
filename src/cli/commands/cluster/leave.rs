//! `muster leave`.

use std::io::ErrorKind;
use std::time::Duration;

use futures_util::future::join_all;
use url::Url;

use super::services::{DAEMON_UNITS, LocalServices, STORE_UNIT};
use super::{
    LocalMachine, MACHINE_REMOVED_MESSAGE, create_client, indicates_machine_removed, parse_urls, progress,
    require_root,
};
use crate::agent::fencing::cluster_watchdog;
use crate::agent::units::files::AgentFiles;
use crate::cli::commands::unit::{drain, set_machine_leaving};
use crate::cli::machine_id::MachineIdChange;
use crate::cli::terminal::signals::{SIGINT_STATUS, ShutdownSignals};
use crate::cli::{Context, Failure, block_on};
use crate::client::{Client, ClientError, DeleteOptions, MemberInfo};
use crate::config::{AgentFragment, AgentSettings, StoreFragment, StoreSettings};
use crate::enrollment::{EnrollmentDir, EnrollmentFile, STORE_DATA_DIR, has_unedited_config};
use crate::ids::{MachineId, UnitName};
use crate::model;
use crate::ops;
use crate::reboot::cleanup;
use crate::schedule::budget;

const NOT_IN_CLUSTER_MESSAGE: &str =
    "this machine was not added to a cluster with `muster init` or `muster join`";

const NO_CREDENTIALS_MESSAGE: &str = "cannot authenticate to the cluster because some of this machine's files are missing: run `muster leave --force` to \
 clean up here, then `muster machine remove` on another machine";

/// Maximum number of attempts to list the store's members.
const MAX_MEMBER_LIST_ATTEMPTS: usize = 3;
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// Remove this machine from its cluster
///
/// Moves the cluster's units to other machines where they fit, and stops them here. Then removes this machine's store
/// member, stops Muster and revokes the machine's certificates. Finally deletes the files written by `muster init` or
/// `muster join`, including the node's data. If the command fails, fix the reported error and run it again.
#[derive(clap::Args, Debug)]
pub struct Leave {
    /// Keep the cluster's units running here, although other machines will also run them; units with OnPartition=stop
    /// still stop
    #[arg(long)]
    keep_units: bool,

    /// Time to wait for units to run elsewhere before stopping them anyway
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration, default_value = "90s")]
    wait: Duration,

    /// Clean up locally even if the cluster is unreachable or would lose its store; finish with `muster machine remove`
    /// on another machine
    #[arg(long)]
    force: bool,
}

impl Leave {
    pub fn run(self, context: &Context) -> Result<(), Failure> {
        require_root()?;
        let directory = EnrollmentDir::system()?;
        let is_configured = has_unedited_config(&directory)?;
        let has = |file| directory.has_file(file).map_err(Failure::new);
        if directory.is_free_for_enrollment()? {
            return remove_partial_join(&directory);
        }
        require_cluster_files_exist(&directory, is_configured)?;
        let host = LocalMachine::detect()?;
        let fragment = context.section::<StoreFragment>()?;
        let has_store = has(EnrollmentFile::Store)? || is_configured && fragment.listen_client_urls.is_some();
        let store_settings: StoreSettings = fragment.try_into()?;
        let agent: AgentSettings = context.section::<AgentFragment>()?.try_into()?;
        let endpoints = context.client_settings()?.endpoints;
        let is_other = |url: &Url| !store_settings.listen_client_urls.contains(url);
        let mut others: Vec<Url> = endpoints.iter().filter(|url| is_other(url)).cloned().collect();
        let can_contact =
            !self.is_local_cleanup_only() && is_configured && has_credentials(&directory, has_store)?;
        if !can_contact && !self.force {
            return Err(Failure::new(NO_CREDENTIALS_MESSAGE));
        }
        block_on(async {
            let services = LocalServices::connect().await?;
            if !can_contact {
                self.stop_services(&services, &agent).await?;
                return remove_local_state(&services, &directory, &host, has_store).await;
            }
            let machine = |endpoints: &[Url]| {
                create_client(&directory.client_settings(endpoints.to_vec(), Some(EnrollmentFile::Machine)))
            };
            // Fetch the member list, because the store may have members that the configuration does not list.
            let preferred = machine(if others.is_empty() { &endpoints } else { &others })?;
            let listed = list_members_with_retry(&preferred).await;
            let removed = indicates_machine_removed(&listed);
            if removed && !self.force {
                return Err(Failure::new(MACHINE_REMOVED_MESSAGE));
            }
            let listed = listed.unwrap_or_default().into_iter().flat_map(|member| member.client_urls);
            for url in parse_urls(&listed.collect::<Vec<_>>())? {
                if is_other(&url) && !others.contains(&url) {
                    others.push(url);
                }
            }
            // Prefer other nodes for the removal: the local node exits when it is removed and might not respond.
            let preferred = others.iter().chain(endpoints.iter().filter(|url| !is_other(url))).cloned();
            let as_root = directory.client_settings(preferred.collect(), Some(EnrollmentFile::Root));
            let node = (has_store && !removed).then(|| create_client(&as_root)).transpose()?;
            let member = match &node {
                Some(store) => {
                    let found = find_local_member(store, &store_settings.advertise_peer_urls).await;
                    self.ignore_error_if_forced(found)?.flatten()
                }
                None => None,
            };
            let store = machine(&endpoints)?;
            let node = node.as_ref().zip(member);
            let should_drain = !self.keep_units && !removed;
            if let Err(failure) = self.drain_and_remove_member(&store, &host.id, should_drain, node).await {
                clear_leaving_flag(&store, &host.id).await;
                return Err(failure);
            }
            self.stop_services(&services, &agent).await?;
            let store = if others.is_empty() { None } else { Some(machine(&others)?) };
            self.ignore_error_if_forced(deregister_machine(store.as_ref(), &host.id).await)?;
            remove_local_state(&services, &directory, &host, has_store).await
        })
    }

    /// Returns whether `muster leave` must clean up only locally. That is the case if `--force` is set and the machine
    /// ID has changed.
    ///
    /// A changed ID suggests that this machine is a clone, which still has the original machine's certificates. A leave
    /// request with those certificates would remove the original machine from the cluster.
    fn is_local_cleanup_only(&self) -> bool {
        let may_be_clone = self.force && MachineIdChange::detect().is_some();
        if may_be_clone {
            progress!(
                "the machine ID has changed, so the cluster keeps the old machine; to remove it, run `muster machine \
                 remove` on another machine"
            );
        }
        may_be_clone
    }

    /// Stops Muster's daemons, except the store, and the units that the cluster placed here.
    async fn stop_services(&self, services: &LocalServices, agent: &AgentSettings) -> Result<(), Failure> {
        for unit in DAEMON_UNITS.iter().rev() {
            services.stop(unit).await?;
        }
        if agent.machine_watchdog {
            services.stop(cluster_watchdog::WATCHDOG_SERVICE).await?;
        }
        stop_cluster_units(services, agent, self.keep_units).await
    }

    /// Moves this machine's units elsewhere if `should_drain` is set, then removes its member from the store.
    async fn drain_and_remove_member(
        &self,
        store: &Client,
        id: &MachineId,
        should_drain: bool,
        node: Option<(&Client, MemberInfo)>,
    ) -> Result<(), Failure> {
        let mut signals = ShutdownSignals::listen()?;
        if should_drain {
            let request_drain = async || set_machine_leaving(store, id, true).await;
            tokio::select! {
                drained = drain(store, id, self.wait, request_drain) => drop(self.ignore_error_if_forced(drained)?),
                signal = signals.recv() => {
                    let reason = format!("{signal}: this machine stays in the cluster; units that have already moved may move back");
                    return Err(Failure::with_code(SIGINT_STATUS, reason));
                }
            }
        }
        // From here on, a signal exits immediately without a rollback, because the remaining steps cannot be undone.
        tokio::spawn(async move {
            signals.recv().await;
            errln!("muster: interrupted: run `muster leave` again, with --force if it asks for that");
            std::process::exit(SIGINT_STATUS.into());
        });
        if let Some((node, member)) = node {
            self.ignore_error_if_forced(remove_local_member(node, &member).await)?;
        }
        Ok(())
    }

    /// Handles the result of a step that `--force` may skip. If the step failed and `--force` is set, prints the error
    /// and returns `None`. Without `--force`, returns the error with a hint about that flag.
    fn ignore_error_if_forced<T>(&self, outcome: Result<T, Failure>) -> Result<Option<T>, Failure> {
        match outcome {
            Err(failure) if self.force => {
                progress!("skipping a failed step: {}", failure.message);
                Ok(None)
            }
            Err(failure) => {
                let message = format!("{} (pass --force to clean up this machine anyway)", failure.message);
                Err(Failure { message, ..failure })
            }
            Ok(done) => Ok(Some(done)),
        }
    }
}

/// Fails if this machine has no cluster configuration, CA key or certificate.
fn require_cluster_files_exist(directory: &EnrollmentDir, is_configured: bool) -> Result<(), Failure> {
    let has = |file| directory.has_file(file).map_err(Failure::new);
    let has_key = has(EnrollmentFile::AuthorityKey)? || has(EnrollmentFile::SealedKey)?;
    if !is_configured && !has_key && !directory.has_certificates()? {
        return Err(Failure::new(NOT_IN_CLUSTER_MESSAGE));
    }
    Ok(())
}

/// Returns whether this machine has the certificates and keys that it needs to leave the cluster. A store member also
/// needs the `root` user's certificate and key.
fn has_credentials(directory: &EnrollmentDir, has_store: bool) -> Result<bool, Failure> {
    let has = |file| directory.has_file(file).map_err(Failure::new);
    let has_needed_root = !has_store || has(EnrollmentFile::Root)? && has(EnrollmentFile::RootKey)?;
    Ok(has_needed_root
        && has(EnrollmentFile::Authority)?
        && has(EnrollmentFile::Machine)?
        && has(EnrollmentFile::MachineKey)?)
}

/// Removes the files left by a join attempt that obtained no certificate.
fn remove_partial_join(directory: &EnrollmentDir) -> Result<(), Failure> {
    let mut found_any = false;
    for file in EnrollmentFile::ALL {
        found_any |= directory.has_file(file)?;
        directory.remove(file)?;
    }
    if !found_any {
        return Err(Failure::new(NOT_IN_CLUSTER_MESSAGE));
    }
    outln!(
        "this machine had not joined a cluster; removed the files of an unfinished `muster join` or `muster init`"
    );
    Ok(())
}

/// Stops the store node and deletes its data, then deletes the machine's credentials and configuration.
async fn remove_local_state(
    services: &LocalServices,
    directory: &EnrollmentDir,
    host: &LocalMachine,
    has_store: bool,
) -> Result<(), Failure> {
    if has_store {
        services.stop(STORE_UNIT).await?;
        delete_data_dir()?;
    }
    for file in EnrollmentFile::ALL {
        directory.remove(file)?;
    }
    outln!("{} has left the cluster", host.hostname);
    Ok(())
}

/// Clears the `leaving` flag in the machine's record, so that units can be placed on the machine again.
async fn clear_leaving_flag(store: &Client, id: &MachineId) {
    if let Err(failure) = set_machine_leaving(store, id, false).await {
        progress!(
            "cannot cancel the drain: {}; no units are placed on this machine until you run `systemctl restart \
             muster-agent`",
            failure.message
        );
    }
}

/// Lists the store's members, with retries. A server sometimes rejects a revoked certificate by just closing the
/// connection. A retry can then get the explicit rejection, which shows that this machine was removed.
async fn list_members_with_retry(store: &Client) -> Result<Vec<MemberInfo>, ClientError> {
    let mut listed = store.members().await;
    for _ in 1..MAX_MEMBER_LIST_ATTEMPTS {
        if listed.is_ok() || indicates_machine_removed(&listed) {
            break;
        }
        tokio::time::sleep(RETRY_DELAY).await;
        listed = store.members().await;
    }
    listed
}

/// Returns this machine's store member, or `None` if it was already removed. Fails if it is the last member.
async fn find_local_member(store: &Client, peer_urls: &[String]) -> Result<Option<MemberInfo>, Failure> {
    let members = store.members().await?;
    let (own, others): (Vec<MemberInfo>, Vec<MemberInfo>) =
        members.into_iter().partition(|member| member.peer_urls.iter().any(|url| peer_urls.contains(url)));
    if others.is_empty() {
        return Err(Failure::new("this is the last member of the store: leaving would destroy the cluster"));
    }
    Ok(own.into_iter().next())
}

async fn remove_local_member(store: &Client, own: &MemberInfo) -> Result<(), Failure> {
    store.remove_member(&own.id, Some(false)).await?;
    progress!("removed member {} from the store", own.name);
    Ok(())
}

/// Stops and removes the cluster units that remain on this machine after its agent has exited. If `keep_units` is set,
/// only units with `OnPartition=stop` are stopped and removed.
async fn stop_cluster_units(
    services: &LocalServices,
    agent: &AgentSettings,
    keep_units: bool,
) -> Result<(), Failure> {
    let files = AgentFiles::open(&agent.run_directory, &agent.systemd_directory)?;
    let found = files.scan_units()?.into_iter();
    let units: Vec<UnitName> =
        found.filter(|(_, disk)| !keep_units || disk.stop_within.is_some()).map(|(unit, _)| unit).collect();
    services.stop_and_unlink(&units).await?;
    Ok(units.iter().try_for_each(|unit| files.remove_unit(unit))?)
}

/// Deletes this machine's records from the store and revokes its certificates.
async fn deregister_machine(store: Option<&Client>, id: &MachineId) -> Result<(), Failure> {
    let store = store.ok_or_else(|| {
        Failure::new("cannot revoke this machine's certificates: no other store endpoint is known")
    })?;
    for directory in [model::machine_dir(id), model::assignments_dir(id)] {
        // Delete the keys one by one, because a machine has no permission to delete them recursively. Keys that remain
        // either expire or are harmless.
        let files = store.read_tree(&directory).await.unwrap_or_default().files;
        let files: Vec<String> = files.into_keys().collect();
        let options = DeleteOptions::default();
        join_all(files.iter().map(|file| store.delete(file, &options))).await;
    }
    // Delete this machine's reboot records, so that other machines do not wait for it. If the deletion fails, an
    // operator must run `muster reboot unlock`.
    if let Err(error) = cleanup::remove_machine(store, id).await {
        progress!("cannot delete this machine's reboot records: {error}");
    }
    if let Err(error) = budget::remove_machine(store, id).await {
        progress!("cannot remove this machine from budgets, which still count it: {error}");
    }
    if let Err(error) = ops::release_adopted_units(store, id).await {
        progress!(
            "cannot release this machine's adopted units: {error}; run `muster unit release UNIT --machine {id}`"
        );
    }
    report_revocation(store.revoke_own_certificates().await)
}

/// Reports the result of revoking this machine's certificates. Status 403 counts as success, because it means that they
/// are already revoked.
fn report_revocation(outcome: Result<(), ClientError>) -> Result<(), Failure> {
    match outcome {
        Ok(()) | Err(ClientError::Http { status: 403, .. }) => {
            progress!("this machine's certificates are revoked");
            Ok(())
        }
        Err(error) => Err(Failure::new(format!("cannot revoke this machine's certificates: {error}"))),
    }
}

/// Deletes the data directory, which cannot be reused after its member is removed.
fn delete_data_dir() -> Result<(), Failure> {
    match std::fs::remove_dir_all(STORE_DATA_DIR) {
        // A mount point cannot be removed; emptying it is enough.
        Err(error) if error.kind() == ErrorKind::ResourceBusy && is_empty_dir(STORE_DATA_DIR) => Ok(()),
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(Failure::new(format!("cannot remove {STORE_DATA_DIR}: {error}")))
        }
        _ => Ok(()),
    }
}

fn is_empty_dir(directory: &str) -> bool {
    std::fs::read_dir(directory).is_ok_and(|mut all| all.next().is_none())
}
