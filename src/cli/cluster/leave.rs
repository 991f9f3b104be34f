//! `muster leave`.

use std::io::ErrorKind;
use std::time::Duration;

use futures_util::future::join_all;
use url::Url;

use super::services::{HELPERS, STORE, Services};
use super::{Host, REMOVED, client, expect_root, is_removed, progress, urls};
use crate::agent::deadman;
use crate::agent::files::Files;
use crate::cli::machine_id::MachineIdChange;
use crate::cli::terminal::signals::{Ending, INTERRUPTED};
use crate::cli::unit::{announce_leaving, drain};
use crate::cli::{Context, Failure, block_on};
use crate::client::{Client, ClientError, DeleteOptions, Member};
use crate::config::{AgentFragment, AgentSettings, StoreFragment, StoreSettings};
use crate::enrollment::{DATA, File, Folder, expect_own};
use crate::ids::{MachineId, UnitName};
use crate::model;
use crate::reboot::farewell;
use crate::schedule::budget;

const NOWHERE: &str = "this machine is in no cluster that muster init or muster join has put it into";

/// How often the store is asked for its members, and the pause between two tries.
const TRIES: usize = 3;
const PAUSE: Duration = Duration::from_millis(300);

/// Take this machine out of its cluster
///
/// Has the units that the cluster has placed here run on other machines, as far as they fit there, and stops them here; stops
/// Muster, takes the machine's node out of the store, has its certificates barred, and removes what `muster init` or `muster
/// join` has written, the node's data included. When it fails, mend what it complains of and run it again.
#[derive(clap::Args, Debug)]
pub struct Leave {
    /// Let the cluster's units go on here, although other machines will run them as well; not those with OnPartition=stop
    #[arg(long)]
    keep_units: bool,

    /// How long to wait until units run elsewhere; those that do not are stopped all the same
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration, default_value = "90s")]
    wait: Duration,

    /// Clean up here even if the cluster does not answer or would lose its store; `muster machine remove` on another machine
    /// does the rest
    #[arg(long)]
    force: bool,
}

impl Leave {
    pub fn run(self, context: &Context) -> Result<(), Failure> {
        expect_root()?;
        let folder = Folder::system().map_err(Failure::new)?;
        let is_configured = expect_own(&folder).map_err(Failure::new)?;
        let has = |file| folder.has(file).map_err(Failure::new);
        if folder.is_unused().map_err(Failure::new)? {
            return forget_attempt(&folder);
        }
        let has_key = has(File::AuthorityKey)? || has(File::SealedKey)?;
        if !is_configured && !has_key && !folder.is_admitted().map_err(Failure::new)? {
            return Err(Failure::new(NOWHERE));
        }
        let host = Host::here()?;
        let fragment = context.section::<StoreFragment>()?;
        let has_store = has(File::Store)? || is_configured && fragment.listen_client_urls.is_some();
        let own: StoreSettings = fragment.try_into()?;
        let agent: AgentSettings = context.section::<AgentFragment>()?.try_into()?;
        let endpoints = context.client_settings()?.endpoints;
        let is_other = |url: &Url| !own.listen_client.contains(url);
        let mut others: Vec<Url> = endpoints.iter().filter(|url| is_other(url)).cloned().collect();
        let can_ask = !self.skips_cluster() && is_configured && is_whole(&folder, has_store)?;
        if !can_ask && !self.force {
            return Err(Failure::new(
                "not all of this machine's files are here, and the cluster would not believe it: muster leave --force cleans up what is \
                 left here, and muster machine remove on another machine does the rest",
            ));
        }
        block_on(async {
            let services = Services::connect().await?;
            if !can_ask {
                self.stop(&services, &agent).await?;
                return erase(&services, &folder, &host, has_store).await;
            }
            let machine = |endpoints: &[Url]| client(&folder.access(endpoints.to_vec(), Some(File::Machine)));
            // Its own node may know members that the configuration does not.
            let asked = machine(if others.is_empty() { &endpoints } else { &others })?;
            let listed = members(&asked).await;
            let removed = is_removed(&listed);
            if removed && !self.force {
                return Err(Failure::new(REMOVED));
            }
            let listed = listed.unwrap_or_default().into_iter().flat_map(|member| member.client_urls);
            for url in urls(&listed.collect::<Vec<_>>())? {
                if is_other(&url) && !others.contains(&url) {
                    others.push(url);
                }
            }
            // Others first: its own node ends when it has left, and could not say so.
            let asked = others.iter().chain(endpoints.iter().filter(|url| !is_other(url))).cloned();
            let node = match has_store && !removed {
                true => Some(client(&folder.access(asked.collect(), Some(File::Root)))?),
                false => None,
            };
            let member = match &node {
                Some(store) => self.try_to(member(store, &own.advertise_peer).await)?.flatten(),
                None => None,
            };
            let store = machine(&endpoints)?;
            let node = node.as_ref().zip(member);
            if let Err(failure) = self.go(&store, &host.id, !self.keep_units && !removed, node).await {
                stay(&store, &host.id).await;
                return Err(failure);
            }
            self.stop(&services, &agent).await?;
            let store = if others.is_empty() { None } else { Some(machine(&others)?) };
            self.try_to(give_up(store.as_ref(), &host.id).await)?;
            erase(&services, &folder, &host, has_store).await
        })
    }

    /// Whether to clean up only locally. A clone has the original's certificates, so contacting the cluster would remove the original.
    fn skips_cluster(&self) -> bool {
        let may_be_clone = self.force && MachineIdChange::detect().is_some();
        if may_be_clone {
            progress!(
                "the machine ID has changed, so the cluster keeps the old machine; muster machine remove deletes it there"
            );
        }
        may_be_clone
    }

    /// Stops the helpers, and what the cluster has placed here.
    async fn stop(&self, services: &Services, agent: &AgentSettings) -> Result<(), Failure> {
        for unit in HELPERS.iter().rev() {
            services.stop(unit).await?;
        }
        if agent.machine_watchdog {
            services.stop(deadman::SERVICE).await?;
        }
        end_units(services, agent, self.keep_units).await
    }

    /// Has the units run elsewhere if they are to, and takes this machine's node out of the store.
    async fn go(
        &self,
        store: &Client,
        id: &MachineId,
        drains: bool,
        node: Option<(&Client, Member)>,
    ) -> Result<(), Failure> {
        let mut ending = Ending::listen()?;
        if drains {
            let ask = async || announce_leaving(store, id, true).await;
            tokio::select! {
                drained = drain(store, id, self.wait, ask) => drop(self.try_to(drained)?),
                signal = ending.recv() => {
                    let why = format!("{signal}: this machine stays in the cluster; units that have left may come back");
                    return Err(Failure::with_code(INTERRUPTED, why));
                }
            }
        }
        // Nobody waits for anything from here on that could be taken back.
        tokio::spawn(async move {
            ending.recv().await;
            errln!("muster: broken off: run muster leave again, with --force if it asks for that");
            std::process::exit(INTERRUPTED.into());
        });
        if let Some((node, member)) = node {
            self.try_to(leave_store(node, &member).await)?;
        }
        Ok(())
    }

    /// Goes on after a failure if that is wanted.
    fn try_to<T>(&self, outcome: Result<T, Failure>) -> Result<Option<T>, Failure> {
        match outcome {
            Err(failure) if self.force => {
                progress!("left out: {}", failure.message);
                Ok(None)
            }
            Err(failure) => {
                let message = format!("{} (--force cleans up here all the same)", failure.message);
                Err(Failure { message, ..failure })
            }
            Ok(done) => Ok(Some(done)),
        }
    }
}

/// Whether all files are here with which the cluster is told that this machine leaves. Only root takes members out of the store.
fn is_whole(folder: &Folder, has_store: bool) -> Result<bool, Failure> {
    let has = |file| folder.has(file).map_err(Failure::new);
    let may_ask = !has_store || has(File::Root)? && has(File::RootKey)?;
    Ok(may_ask && has(File::Authority)? && has(File::Machine)? && has(File::MachineKey)?)
}

/// Removes what `muster join` has left that was given no certificate.
fn forget_attempt(folder: &Folder) -> Result<(), Failure> {
    let mut is_there = false;
    for file in File::ALL {
        is_there |= folder.has(file).map_err(Failure::new)?;
        folder.remove(file).map_err(Failure::new)?;
    }
    if !is_there {
        return Err(Failure::new(NOWHERE));
    }
    outln!("this machine was in no cluster yet: what muster join or muster init had begun with is removed");
    Ok(())
}

/// Removes everything that makes this machine one of the cluster.
async fn erase(services: &Services, folder: &Folder, host: &Host, has_store: bool) -> Result<(), Failure> {
    if has_store {
        services.stop(STORE).await?;
        discard_data()?;
    }
    for file in File::ALL {
        folder.remove(file).map_err(Failure::new)?;
    }
    outln!("{} has left the cluster", host.name);
    Ok(())
}

/// The machine stays for now, and takes units again.
async fn stay(store: &Client, id: &MachineId) {
    if let Err(failure) = announce_leaving(store, id, false).await {
        progress!(
            "no units are placed here until systemctl restart muster-agent, or until it has left: {}",
            failure.message
        );
    }
}

/// The store's members. Whoever is barred may find the connection closed before it has heard so, and asks again.
async fn members(store: &Client) -> Result<Vec<Member>, ClientError> {
    let mut listed = store.members().await;
    for _ in 1..TRIES {
        if listed.is_ok() || is_removed(&listed) {
            break;
        }
        tokio::time::sleep(PAUSE).await;
        listed = store.members().await;
    }
    listed
}

/// This machine's member of the store, if it is one still.
async fn member(store: &Client, peer_urls: &[String]) -> Result<Option<Member>, Failure> {
    let members = store.members().await.map_err(Failure::new)?;
    let (own, others): (Vec<Member>, Vec<Member>) =
        members.into_iter().partition(|member| member.peer_urls.iter().any(|url| peer_urls.contains(url)));
    if others.is_empty() {
        return Err(Failure::new("this is the last member of the store: the cluster would end with it"));
    }
    Ok(own.into_iter().next())
}

async fn leave_store(store: &Client, own: &Member) -> Result<(), Failure> {
    store.remove_member(&own.id, Some(false)).await.map_err(Failure::new)?;
    progress!("the store has one member less: {}", own.name);
    Ok(())
}

/// Stops what the cluster has placed here and is here still, once the agent has ended. If `keeps`, only what must not run twice.
async fn end_units(services: &Services, agent: &AgentSettings, keeps: bool) -> Result<(), Failure> {
    let files = Files::open(&agent.run_directory, &agent.systemd_directory).map_err(Failure::new)?;
    let found = files.scan().map_err(Failure::new)?.into_iter();
    let units: Vec<UnitName> =
        found.filter(|(_, disk)| !keeps || disk.stop_within.is_some()).map(|(unit, _)| unit).collect();
    services.end(&units).await?;
    units.iter().try_for_each(|unit| files.remove(unit)).map_err(Failure::new)
}

/// Removes what the store knows of this machine, so that nobody sees it there any more, and has its certificates barred.
async fn give_up(store: Option<&Client>, id: &MachineId) -> Result<(), Failure> {
    let store =
        store.ok_or_else(|| Failure::new("no other machine is known that could bar the certificates"))?;
    for folder in [model::machine_dir(id), model::assignments(id)] {
        // One by one, as a machine may. What cannot be removed expires, or harms nobody.
        let files = store.tree(&folder).await.unwrap_or_default().files;
        let files: Vec<String> = files.into_keys().collect();
        let options = DeleteOptions::default();
        join_all(files.iter().map(|file| store.delete(file, &options))).await;
    }
    // Nobody waits for it any more; who cannot write that now is removed by hand (`muster reboot unlock`).
    if let Err(error) = farewell::forget(store, id).await {
        progress!("its reboots are not forgotten: {error}");
    }
    if let Err(error) = budget::forget(store, id).await {
        progress!("budgets count it still: {error}");
    }
    given_up(store.leave().await)
}

/// The cluster need not hear it twice: who is barred already is not let in to say it.
fn given_up(outcome: Result<(), ClientError>) -> Result<(), Failure> {
    match outcome {
        Ok(()) | Err(ClientError::Declined { status: 403, .. }) => {
            progress!("this machine's certificates are barred");
            Ok(())
        }
        Err(error) => Err(Failure::new(format!("the certificates are not barred: {error}"))),
    }
}

/// What a removed member has is of no use to any other.
fn discard_data() -> Result<(), Failure> {
    match std::fs::remove_dir_all(DATA) {
        // A file system of its own, which is empty now.
        Err(error) if error.kind() == ErrorKind::ResourceBusy && is_empty(DATA) => Ok(()),
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(Failure::new(format!("cannot remove {DATA}: {error}")))
        }
        _ => Ok(()),
    }
}

fn is_empty(folder: &str) -> bool {
    std::fs::read_dir(folder).is_ok_and(|mut all| all.next().is_none())
}
