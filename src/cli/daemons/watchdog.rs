//! `muster watchdog`.

use muster_agent::fencing::cluster_watchdog;
use muster_client::Client;
use muster_config::{AgentFragment, AgentSettings};
use muster_daemon::signals::ShutdownSignals;
use muster_daemon::{instance, logging};

use crate::terminal::this_machine;
use crate::{Context, Failure, block_on};

/// Reboot this machine when it loses contact with the cluster.
///
/// Started by muster-watchdog.service, which the agent starts if [agent] sets machine_watchdog = true. It feeds the
/// watchdog device while the store responds. An outage of the whole store reboots every machine with this setting.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {}

pub(crate) fn run(_args: Args, context: &Context) -> Result<(), Failure> {
    let settings: AgentSettings = context.section::<AgentFragment>()?.try_into()?;
    if !settings.machine_watchdog {
        return Err(Failure::usage(
            "the cluster watchdog is disabled: set agent.machine_watchdog to reboot this machine when it loses \
             contact with the cluster",
        ));
    }
    let client_settings = context.machine_client_settings()?;
    let client = Client::new(&client_settings)?;
    logging::init()?;
    instance::ensure_single_instance(
        "muster-watchdog",
        &this_machine::machine_id_or_local(settings.machine_id.clone())?,
        &client_settings,
    )?;
    block_on(async {
        // Follow membership changes, so that replacing store members does not reboot this machine.
        let _endpoint_refresh = client.spawn_endpoint_refresh();
        let stop = ShutdownSignals::cancellation_token()?;
        cluster_watchdog::run(&client, &settings.watchdog_device, stop).await.map_err(Failure::usage)
    })
}
