//! `muster rebootd`.

use std::sync::Arc;

use tokio_util::task::AbortOnDropHandle;

use muster_base::ids::MachineId;
use muster_base::process;
use muster_client::Client;
use muster_config::{ListenerKind, RebootdFragment, RebootdSettings};
use muster_daemon::http::{HttpServer, HttpServerError};
use muster_daemon::{instance, logging};
use muster_model::records::reboot::RebootGroup;
use muster_reboot::host::SystemdRebootHost;
use muster_reboot::host::patching::SystemdPatchHost;
use muster_reboot::{RebootCoordinator, RebootError, run_coordinator, serve_fleetlock};
use muster_setup::machine_id;
use muster_systemd::{Bus, notify, watchdog};

use crate::context::agent_directories;
use crate::terminal::this_machine;
use crate::{Context, Failure, block_on};

/// Run this machine's reboot coordinator.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Reboots this machine after `muster reboot request`. With `[rebootd] strategy = \"lock\"`, a local trigger such \
     as /run/reboot-required also starts a reboot. The coordinator acquires the group's lock before the reboot and \
     releases it once the machine is healthy again."
)]
pub(crate) struct Args {
    /// Group of machines that share one lock [default: default]
    #[arg(long, value_name = "NAME")]
    group: Option<String>,

    /// Act as this machine instead of the one in /etc/machine-id
    #[arg(long, value_name = "ID")]
    machine: Option<MachineId>,
}

pub(crate) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let mut fragment: RebootdFragment = context.section()?;
    fragment.group = args.group.or(fragment.group);
    let settings = RebootdSettings::try_from(fragment.clone())?;
    let id = this_machine::machine_id_or_local(args.machine)?;
    let client_settings = context.machine_client_settings()?;
    logging::init()?;
    machine_id::require_matching_certificate(&id, &client_settings)?;
    instance::ensure_single_instance("muster-rebootd", &id, &client_settings)?;
    block_on(async {
        let client = Client::new(&client_settings)?;
        tracing::info!(machine = %id, group = %settings.group, "reboot coordinator started");
        let _endpoint_refresh = client.spawn_endpoint_refresh();
        let (listen, secret) = (settings.listen.clone(), settings.listen_secret.clone());
        let coordinator = |group: &RebootGroup| {
            let local = RebootdFragment { group: Some(group.to_string()), ..fragment.clone() };
            let bus = Bus::system();
            let patch_host = SystemdPatchHost::detect(bus.clone(), settings.patch_driver.clone())
                .map(|host| Arc::new(host) as _);
            RebootCoordinator::with_policy(
                client.clone(),
                SystemdRebootHost::new(bus)
                    .with_agent_state_directory(agent_directories(Some(context)).state),
                id.clone(),
                local,
                patch_host,
            )
        };
        let driver = coordinator(&settings.group)?;
        let server = match &listen {
            Some((url, tls)) => {
                tracing::info!(%url, "starting the FleetLock server");
                Some(
                    HttpServer::bind(url, tls.as_ref(), ListenerKind::FleetLock)
                        .await
                        .map_err(server_error_to_failure)?,
                )
            }
            None => None,
        };
        let serving = server.map(|server| process::spawn(serve_fleetlock(server, &driver, secret)));
        let _serving = serving.map(AbortOnDropHandle::new);
        let mut signals = muster_daemon::signals::ShutdownSignals::listen()?;
        process::spawn(watchdog::keep_alive(Vec::new()));
        notify::ready();
        tokio::select! {
            error = run_coordinator(&driver, &coordinator) => Err(match error? {
                // A restart cannot fix a duplicate machine ID, so exit with a status that systemd does not retry.
                error @ RebootError::Duplicate(_) => Failure::usage(error),
                error => Failure::new(error),
            }),
            signal = signals.recv() => {
                // A reboot in progress resumes from its record when the coordinator restarts.
                tracing::info!(signal = signal.as_str(), "reboot coordinator is shutting down");
                notify::stopping();
                Ok(())
            }
        }
    })
}

/// Converts a startup error of the FleetLock server into a command failure.
///
/// A bind error may be temporary, so it gets exit status 1 and systemd restarts the service. A certificate error gets
/// status 64, which prevents a restart.
fn server_error_to_failure(error: HttpServerError) -> Failure {
    match error {
        HttpServerError::Listen { .. } => Failure::new(error),
        HttpServerError::Trust { .. } => Failure::usage(error),
    }
}
