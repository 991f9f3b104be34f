//! `muster rebootd`.

use std::sync::Arc;

use tokio_util::task::AbortOnDropHandle;

use super::terminal::this_machine;
use super::{Context, Failure, block_on, instance, logging, machine_id};
use crate::client::Client;
use crate::config::{Listener, RebootdFragment, RebootdSettings};
use crate::ids::MachineId;
use crate::model::reboot::Group;
use crate::reboot::{Driver, RebootError, fleetlock, host::ThisMachine};
use crate::serve::{Door, DoorError};
use crate::systemd::{Bus, notify, watchdog};

/// Run this machine's reboot coordinator.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Reboots the machine when `muster reboot request` asks for it, with `[rebootd] strategy = \"lock\"` also when the machine itself \
        does (/run/reboot-required), but only while it holds its group's lock, and gives the lock back once the machine is back and well."
)]
pub struct Args {
    /// Group of machines that share one lock [default: default]
    #[arg(long, value_name = "NAME")]
    group: Option<String>,

    /// Stand for this machine instead of the one in /etc/machine-id
    #[arg(long, value_name = "ID")]
    machine: Option<MachineId>,
}

pub(super) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let mut fragment: RebootdFragment = context.section()?;
    fragment.group = args.group.or(fragment.group);
    let settings = RebootdSettings::try_from(fragment)?;
    let id = this_machine::or_this(args.machine)?;
    let client_settings = context.machine_settings()?;
    logging::init()?;
    machine_id::expect_matching_certificate(&id, &client_settings)?;
    instance::lock_identity("muster-rebootd", &id, &client_settings)?;
    block_on(async {
        let client = Client::new(&client_settings).map_err(Failure::new)?;
        tracing::info!("coordinating reboots of machine {id} in group {}", settings.group);
        let _learning = client.keep_learning();
        let (listen, secret) = (settings.listen.clone(), settings.listen_secret.clone());
        let coordinator =
            |settings| Driver::new(client.clone(), ThisMachine::new(Bus::system()), id.clone(), settings);
        let driver = Arc::new(coordinator(settings.clone()));
        let door = match &listen {
            Some((url, tls)) => {
                tracing::info!("FleetLock is served at {url}");
                Some(Door::open(url, tls.as_ref(), Listener::FleetLock).await.map_err(unopened)?)
            }
            None => None,
        };
        let serving = door.map(|door| tokio::spawn(fleetlock::serve(door, driver.clone(), secret)));
        let _serving = serving.map(AbortOnDropHandle::new);
        let mut signals = crate::cli::terminal::signals::Ending::listen()?;
        tokio::spawn(watchdog::keep_alive(Vec::new()));
        notify::ready();
        tokio::select! {
            error = coordinate(&driver, |group| coordinator(RebootdSettings { group, ..settings.clone() })) => Err(match error {
                // It does not heal by itself, so systemd must not try for ever.
                RebootError::Duplicate(_) => Failure::usage(error),
                _ => Failure::new(error),
            }),
            signal = signals.recv() => {
                // Whatever was under way goes on from its record when the coordinator starts again.
                tracing::info!("ending after {signal}");
                notify::stopping();
                Ok(())
            }
        }
    })
}

/// Runs this machine's coordinator, and before it that of the group in which the machine has yet to finish a reboot.
async fn coordinate(
    driver: &Driver<ThisMachine>,
    of_group: impl Fn(Group) -> Driver<ThisMachine>,
) -> RebootError {
    loop {
        let Err(error) = driver.run().await;
        let RebootError::Unfinished(group) = &error else { return error };
        tracing::info!("{error}");
        if let Err(error) = of_group(group.clone()).finish().await {
            return error;
        }
    }
}

/// An address may be there a moment later, and systemd tries again then; a certificate has to be mended.
fn unopened(error: DoorError) -> Failure {
    match error {
        DoorError::Listen { .. } => Failure::new(error),
        DoorError::Trust { .. } => Failure::usage(error),
    }
}
