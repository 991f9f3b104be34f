//! `muster watchdog`.

use super::terminal::signals::Ending;
use super::terminal::this_machine;
use super::{Context, Failure, block_on, instance, logging};
use crate::agent::deadman;
use crate::client::Client;
use crate::config::{AgentFragment, AgentSettings};

/// Reboot this machine when it has lost the cluster.
///
/// Started by muster-watchdog.service, which the agent starts if machine_watchdog = true stands in [agent]. It feeds the machine's watchdog for as long
/// as the store answers. An outage of the whole store reboots every machine that has this.
#[derive(clap::Args, Debug)]
pub struct Args {}

pub(super) fn run(_args: Args, context: &Context) -> Result<(), Failure> {
    let settings: AgentSettings = context.section::<AgentFragment>()?.try_into()?;
    if !settings.machine_watchdog {
        return Err(Failure::usage(
            "agent.machine_watchdog is not set: this machine is not rebooted when it loses the cluster",
        ));
    }
    let store = context.machine_settings()?;
    let client = Client::new(&store).map_err(Failure::new)?;
    logging::init()?;
    instance::lock_identity("muster-watchdog", &this_machine::or_this(settings.machine_id.clone())?, &store)?;
    block_on(async {
        // Members come and go, and this machine does not for that.
        let _learning = client.keep_learning();
        let stop = Ending::token()?;
        deadman::run(&client, &settings.watchdog_device, stop).await.map_err(Failure::usage)
    })
}
