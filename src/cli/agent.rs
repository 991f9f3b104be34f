//! `muster agent`.

use std::io;

use tokio_util::task::AbortOnDropHandle;

use super::terminal::signals::Ending;
use super::{Context, Failure, USAGE, block_on, instance, logging, machine_id};
use crate::agent::api::Host;
use crate::agent::{self, AgentError, Metrics, certificates, deadman, facts, members};
use crate::chain::chain;
use crate::client::Client;
use crate::clock::wall_time;
use crate::config::{AgentFragment, AgentSettings};
use crate::systemd::{Bus, sockets, systemd1, watchdog};

/// Run this machine's agent: presence, units, scheduling.
///
/// It keeps the machine present in the cluster, runs the units that are placed on it, and decides where units run while
/// it holds the engine's lease. Usually started by muster-agent.service. Its settings are [agent] in the configuration.
///
/// Stopping it stops no unit.
#[derive(clap::Args, Debug)]
pub struct Args {}

pub(super) fn run(_args: Args, context: &Context) -> Result<(), Failure> {
    let settings: AgentSettings = context.section::<AgentFragment>()?.try_into()?;
    let mut client_settings = context.machine_settings()?;
    // A request that takes longer than this is of no use to a presence that has to be refreshed in time.
    client_settings.request_timeout = client_settings.request_timeout.min(settings.presence_ttl / 4);
    logging::init()?;
    let id = settings.machine_id.clone().map_or_else(facts::machine_id, Ok).map_err(explained)?;
    machine_id::expect_matching_certificate(&id, &client_settings)?;
    instance::lock_identity("muster-agent", &id, &client_settings)?;
    instance::lock_directory("muster-agent", &settings.run_directory)?;
    let metrics = Metrics::new().map_err(explained)?;
    // Whatever is wrong with that, the machine's units matter more.
    let api = sockets::inherited().and_then(|sockets| {
        let (machine, person) = (context.machine_settings(), context.client_settings());
        let [machine, person] =
            [machine, person].map(|settings| settings.map_err(|error| io::Error::other(error.message)));
        let (listen, metrics) = (settings.listen.clone(), metrics.clone());
        Host { sockets, listen, machine: machine?, person: person?, metrics }.begin()
    });
    if let Err(error) = api {
        tracing::error!("fleet's API is not served: {error}");
    }
    block_on(async {
        let stop = Ending::token()?;
        tokio::spawn(watchdog::keep_alive(Vec::new()));
        let mut info = facts::gather(&settings, format!("{:.0}", wall_time())).map_err(explained)?;
        if let Some((url, _)) = &settings.listen {
            info.api = facts::reached_at(url, &client_settings.endpoints, &info.addresses).await;
        }
        let client = Client::new(&client_settings).map_err(explained)?;
        let following = tokio::spawn(members::follow(client.clone(), stop.clone()));
        let _following = AbortOnDropHandle::new(following);
        let systemd = systemd1::connect(Bus::system()).await.map_err(explained)?;
        // Beside the rest: systemd starts that unit after the store's, which may take its time.
        let (manager, wanted) = (systemd.clone(), settings.machine_watchdog);
        let arranging = tokio::spawn(async move { deadman::arrange(&manager, wanted).await });
        let _arranging = AbortOnDropHandle::new(arranging);
        let renewing = certificates::keep_fresh(client.clone(), info.hostname.clone(), stop.clone());
        let renewing = tokio::spawn(renewing);
        let _renewing = AbortOnDropHandle::new(renewing);
        agent::run(&settings, client, systemd, info, metrics, stop).await.map_err(|error| match error {
            // It does not heal by itself, so systemd must not try for ever.
            AgentError::Duplicate(_) => Failure { code: USAGE, ..explained(error) },
            AgentError::Files(_) => explained(error),
        })
    })
}

/// One line with every cause.
fn explained(error: impl std::error::Error) -> Failure {
    Failure::new(chain(&error))
}
