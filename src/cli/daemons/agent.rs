//! `muster agent`.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use muster_agent::api::AgentApiServer;
use muster_agent::fencing::cluster_watchdog;
use muster_agent::presence::{self, certificates, facts, members};
use muster_agent::transfers::host::HostDataReceiver;
use muster_agent::transfers::host::disk::DiskRequest;
use muster_agent::units::files::AgentFiles;
use muster_agent::{self as agent, AgentError, AgentMetrics, unit_records};
use muster_base::clock::wall_time;
use muster_base::ids::MachineId;
use muster_base::process;
use muster_base::util::error_chain::format_error_chain;
use muster_client::Client;
use muster_config::{AgentFragment, AgentSettings, ClientSettings};
use muster_daemon::signals::ShutdownSignals;
use muster_daemon::{instance, logging};
use muster_heartbeat::relay::RelayServer;
use muster_setup::machine_id;
use muster_systemd::{Bus, sockets, systemd1, watchdog};

use crate::{Context, EX_USAGE, Failure, block_on};

const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Run this machine's agent: presence, units, scheduling.
///
/// The agent keeps the machine registered in the cluster and runs the units placed on it. While it holds the engine
/// lease, it also schedules the cluster's units. Usually started by muster-agent.service and configured in [agent].
///
/// Stopping the agent stops no units.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Only run one step of a move with data; the agent starts this outside its sandbox
    #[arg(long, hide = true, value_name = "JSON", value_parser = |text: &str| serde_json::from_str::<DiskRequest>(text))]
    data: Option<DiskRequest>,

    /// Only stop the agent and keep this machine present, if systemd is restarting UNIT; for its ExecStop=
    #[arg(long, hide = true, value_name = "UNIT", conflicts_with = "data")]
    stopped: Option<String>,
}

pub(crate) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    match (args.data, args.stopped) {
        (Some(request), _) => request.run().map_err(Failure::new),
        (_, Some(unit)) => block_on(keep_presence_during_restart(&unit, context)),
        _ => run_agent(context),
    }
}

/// Stops the agent for a restart, and keeps the machine present from before the signal until after the exit. Runs as a
/// process of its own, so that it also serves an agent of an earlier release during an upgrade.
async fn keep_presence_during_restart(unit: &str, context: &Context) -> Result<(), Failure> {
    if !systemd1::is_restarting(&Bus::system(), unit).await.map_err(failure_with_causes)? {
        return Ok(());
    }
    let settings: AgentSettings = context.section::<AgentFragment>()?.try_into()?;
    let info = facts::gather_machine_info(&settings, String::new()).map_err(failure_with_causes)?;
    let client = Client::new(&context.machine_client_settings()?)?;
    // An unreachable store must not delay the next agent for long.
    let interval = settings.presence_ttl / 3;
    let extend = || timeout(interval, presence::extend_for_restart(&client, &info, settings.presence_ttl));
    if let Some(agent) = std::env::var("MAINPID").ok().and_then(|pid| pid.parse().ok()).filter(|pid| *pid > 1)
    {
        // The agent's own last refresh can shorten the registration again, so only the last extension is reported.
        let _ = extend().await;
        let keep_extending = async {
            loop {
                sleep(interval).await;
                let _ = extend().await;
            }
        };
        tokio::select! {
            () = terminate(Pid::from_raw(agent)) => {}
            () = keep_extending => {}
        }
    }
    match extend().await {
        Ok(extended) => extended.map_err(failure_with_causes),
        Err(_) => {
            Err(Failure::new("the store does not answer; this machine's units move if the restart is slow"))
        }
    }
}

/// Returns when the process is gone. `TimeoutStopSec=` limits the wait.
async fn terminate(process: Pid) {
    // Like systemd, also wake a stopped process.
    let _ = kill(process, Signal::SIGTERM).and_then(|()| kill(process, Signal::SIGCONT));
    while kill(process, None).is_ok() {
        sleep(EXIT_POLL_INTERVAL).await;
    }
}

fn run_agent(context: &Context) -> Result<(), Failure> {
    let settings: AgentSettings = context.section::<AgentFragment>()?.try_into()?;
    let mut client_settings = context.machine_client_settings()?;
    // Requests must time out early enough to refresh the presence key before it expires.
    client_settings.request_timeout = client_settings.request_timeout.min(settings.presence_ttl / 4);
    logging::init()?;
    let id = settings.machine_id.clone().map_or_else(facts::machine_id, Ok).map_err(failure_with_causes)?;
    machine_id::require_matching_certificate(&id, &client_settings)?;
    instance::ensure_single_instance("muster-agent", &id, &client_settings)?;
    instance::lock_directory("muster-agent", &settings.run_directory)?;
    let metrics = AgentMetrics::new().map_err(failure_with_causes)?;
    // A failure to start the API is not fatal: the machine's units matter more.
    if let Err(error) = spawn_api(context, &settings, id, &metrics) {
        tracing::error!(%error, "cannot start the agent's HTTP API; units keep running without it");
    }
    block_on(async {
        let stop = ShutdownSignals::cancellation_token()?;
        process::spawn(watchdog::keep_alive(Vec::new()));
        let info = facts::gather_machine_info(&settings, format!("{:.0}", wall_time()))
            .map_err(failure_with_causes)?;
        let client = Client::new(&client_settings).map_err(failure_with_causes)?;
        client.choose_preferred_endpoint();
        let endpoints = client_settings.endpoints.clone();
        let member_tracker = process::spawn(members::track_members(client.clone(), endpoints, stop.clone()));
        let _member_tracker = AbortOnDropHandle::new(member_tracker);
        let _relay = spawn_relay(&client, &info.id, &settings).await;
        let systemd = systemd1::connect(Bus::system()).await.map_err(failure_with_causes)?;
        // Configure the cluster watchdog in the background. Starting its unit waits for the store's unit, which can be
        // slow.
        let (manager, is_enabled) = (systemd.clone(), settings.machine_watchdog);
        let watchdog_setup =
            process::spawn(async move { cluster_watchdog::set_watchdog_enabled(&manager, is_enabled).await });
        let _watchdog_setup = AbortOnDropHandle::new(watchdog_setup);
        let renewal = certificates::renew_until_stopped(client.clone(), info.hostname.clone(), stop.clone());
        let renewal = process::spawn(renewal);
        let _renewal = AbortOnDropHandle::new(renewal);
        let _maintenance = operator_client(context, &client_settings).map(|operator| {
            AbortOnDropHandle::new(process::spawn(unit_records::maintain(client.clone(), operator)))
        });
        let receiver =
            Arc::new(HostDataReceiver { client: client.clone(), settings: client_settings.clone() });
        agent::run(&settings, client, systemd, info, metrics, Some(receiver), stop).await.map_err(|error| {
            match error {
                // A restart cannot fix a duplicate machine ID, so exit with a status that systemd does not retry.
                AgentError::Duplicate(_) => Failure { code: EX_USAGE, ..failure_with_causes(error) },
                AgentError::Files(_) => failure_with_causes(error),
            }
        })
    })
}

fn spawn_api(
    context: &Context,
    settings: &AgentSettings,
    machine_id: MachineId,
    metrics: &Arc<AgentMetrics>,
) -> io::Result<()> {
    let sockets = sockets::take_inherited_listeners()?;
    let [machine, cli] = [context.machine_client_settings(), context.client_settings()]
        .map(|settings| settings.map_err(|error| io::Error::other(error.message)));
    let server = AgentApiServer {
        sockets,
        listen: settings.listen.clone(),
        machine_settings: machine?,
        cli_settings: cli?,
        metrics: metrics.clone(),
        machine_id,
        files: AgentFiles::open(&settings.run_directory, &settings.systemd_directory)
            .map_err(io::Error::other)?,
        state_directory: settings.state_directory.clone(),
    };
    server.spawn().map(drop)
}

/// Serves `muster heartbeat` until the handle is dropped. A failure is not fatal: the machine's units matter more.
async fn spawn_relay(
    client: &Client,
    machine: &MachineId,
    settings: &AgentSettings,
) -> Option<AbortOnDropHandle<()>> {
    let bound = RelayServer::bind(
        client.clone(),
        machine.clone(),
        &settings.run_directory,
        &settings.state_directory,
    )
    .await;
    let bound = bound.inspect_err(|error| {
        tracing::error!(%error, "cannot open the socket for watched jobs; only those of root are reported");
    });
    Some(AbortOnDropHandle::new(process::spawn(bound.ok()?)))
}

/// Returns a client with the certificate that commands use, if this machine has one besides its own.
fn operator_client(context: &Context, machine: &ClientSettings) -> Option<Client> {
    let client = context.client_settings().and_then(|settings| {
        let is_user = settings.tls.identity.is_some() && settings.tls.identity != machine.tls.identity;
        Ok(is_user.then(|| Client::new(&settings)).transpose()?)
    });
    client.unwrap_or_else(|failure| {
        tracing::warn!(
            error = failure.message,
            "cannot use client.tls.cert_file; this agent neither migrates unit records nor retires replaced files"
        );
        None
    })
}

fn failure_with_causes(error: impl std::error::Error) -> Failure {
    Failure::new(format_error_chain(&error))
}
