//! `muster heartbeat`.

mod expect;
mod ls;
mod remove;
mod render;
mod watch;

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Subcommand;
use futures_util::future::{BoxFuture, FutureExt};

use muster_agent::presence::address::track_address;
use muster_base::clock::wall_time;
use muster_base::ids::{MachineId, UnitName};
use muster_client::Client;
use muster_config::{AddressSelector, AgentFragment, HeartbeatFragment, HeartbeatSettings, HumanDuration};
use muster_daemon::signals::ShutdownSignals;
use muster_daemon::{instance, logging};
use muster_heartbeat::courier::Courier;
use muster_heartbeat::probe::{HealthChecker, HealthMonitor, HealthThresholds};
use muster_heartbeat::sender::{HeartbeatOutcome, HeartbeatSender};
use muster_heartbeat::supervise::{self, FINAL_HEARTBEAT_TIMEOUT, LoggingHeartbeatSender};
use muster_heartbeat::wrapper;
use muster_loader::unit_name;
use muster_model::options::heartbeat::{CheckOptions, HealthCheck, parse_check_timeout};
use muster_model::records::expectation::Receipt;
use muster_model::records::heartbeat::{HeartbeatName, HeartbeatSource, ServiceInfo, validate_tag};
use muster_model::watched_jobs::JobResult;
use muster_setup::machine_id;
use muster_systemd::{Bus, Systemd, systemd1};

use crate::failure::propagate_exit_status;
use crate::terminal::say::{print_notice, print_text};
use crate::terminal::this_machine;
use crate::{Context, Failure, block_on};

pub(crate) use ls::{COLUMNS, table_row};

/// Keep a key alive while a service is healthy, and watch these keys.
#[derive(clap::Args, Debug)]
#[command(
    args_conflicts_with_subcommands = true,
    arg_required_else_help = false,
    after_help = "The key is /muster/heartbeats/NAME/MACHINE. It expires if no heartbeat arrives within its TTL (lost). It is \
     deleted after an intended stop (stopped): the unit became inactive, or the command succeeded or was asked to \
     terminate. If the command fails, the key expires within a second."
)]
pub(crate) struct Args {
    /// Send heartbeats while this systemd unit is active; the .service suffix is optional
    #[arg(long, value_name = "NAME", conflicts_with = "command")]
    unit: Option<String>,

    /// Name of the command's heartbeat [default: the program's name]
    #[arg(long, value_name = "NAME", requires = "command")]
    name: Option<HeartbeatName>,

    #[command(flatten)]
    beat: HeartbeatArgs,

    #[command(flatten)]
    checking: HealthCheckArgs,

    /// Only deliver this result of the command; the wrapper starts this if the store is away
    #[arg(long, hide = true, value_name = "JSON", value_parser = |text: &str| serde_json::from_str::<JobResult>(text))]
    result: Option<JobResult>,

    /// Run this command, send heartbeats while it runs, and exit with its status
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,

    #[command(subcommand)]
    action: Option<HeartbeatSubcommand>,
}

#[derive(Subcommand, Debug)]
enum HeartbeatSubcommand {
    /// Send one heartbeat and exit; for use in a service's own loop
    Beat {
        /// Name of the heartbeat, usually the unit's
        name: HeartbeatName,
        #[command(flatten)]
        beat: HeartbeatArgs,
    },
    Expect(expect::Args),
    /// List current heartbeats
    Ls(ls::Args),
    /// Remove a heartbeat before its TTL ends
    Rm(remove::Args),
    Render(render::Args),
    /// Report when a heartbeat is lost, comes back or stops
    Watch(watch::Args),
}

/// Options for sending heartbeats.
#[derive(clap::Args, Debug)]
struct HeartbeatArgs {
    /// Time until the heartbeat expires, in whole seconds [default: 10s]
    #[arg(long, value_parser = humantime::parse_duration, value_name = "TIME")]
    ttl: Option<Duration>,

    /// Use this machine id instead of the one in /etc/machine-id
    #[arg(long, value_name = "ID")]
    machine: Option<MachineId>,

    /// Port of the service
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,

    /// Address of the service [default: the machine's address]
    #[arg(long)]
    address: Option<std::net::IpAddr>,

    /// Tag for this instance, such as primary or rack=7; repeatable
    #[arg(long = "tag", value_name = "WORD", value_parser = |word: &str| validate_tag(word).map(|()| word.to_string()))]
    tags: Vec<String>,
}

/// Health checks that must pass for heartbeats to be sent.
#[derive(clap::Args, Debug)]
struct HealthCheckArgs {
    /// Send heartbeats only while this check passes: watchdog (systemd's), tcp:PORT, http://…, or /program with
    /// arguments; repeatable
    #[arg(long = "check", value_name = "CHECK")]
    checks: Vec<HealthCheck>,

    /// Time after which a check fails [default: a third of the TTL, at most 5s]
    #[arg(long, value_name = "TIME", value_parser = parse_check_timeout, requires = "checks")]
    check_timeout: Option<Duration>,

    /// CAs that https checks trust, in PEM [default: the system's]
    #[arg(long, value_name = "FILE", requires = "checks")]
    check_ca: Option<PathBuf>,

    /// Consecutive passed checks before heartbeats resume
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    rise: u32,

    /// Consecutive failed checks before heartbeats stop
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    fall: u32,
}

impl HealthCheckArgs {
    fn spawn_health_monitor(
        self,
        systemd: Option<(Systemd, UnitName)>,
        interval: Duration,
    ) -> Option<HealthMonitor> {
        let thresholds = HealthThresholds { rise: self.rise, fall: self.fall };
        let options =
            CheckOptions { timeout: self.check_timeout, ca_file: self.check_ca, ..CheckOptions::default() };
        let checker = HealthChecker {
            systemd,
            uses_transient_units: false,
            checks: self.checks,
            options,
            interval,
            thresholds,
            announced: None,
        };
        (!checker.checks.is_empty()).then(|| HealthMonitor::spawn(checker))
    }
}

impl HeartbeatArgs {
    /// Returns the sender, and the task that gives it the machine's address. Spawn the task before the first beat.
    fn into_sender(
        self,
        name: &HeartbeatName,
        source: HeartbeatSource,
        context: &Context,
    ) -> Result<(HeartbeatSender, BoxFuture<'static, ()>), Failure> {
        let mut fragment: HeartbeatFragment = context.section()?;
        fragment.ttl = self.ttl.map(HumanDuration).or(fragment.ttl);
        let ttl = HeartbeatSettings::try_from(fragment)?.ttl;
        let machine = this_machine::machine_id_or_local(self.machine)?;
        let store = context.machine_client_settings()?;
        // Skip the certificate check for `muster heartbeat -- COMMAND`: the command must run even if heartbeats are
        // denied.
        if !matches!(source, HeartbeatSource::Command) {
            machine_id::require_matching_certificate(&machine, &store)?;
        }
        let client = Client::new(&store)?;
        let address = self.address.map(|address| address.to_string());
        let service_info =
            ServiceInfo { address, port: self.port, tags: self.tags, ..ServiceInfo::default() };
        let sender =
            HeartbeatSender::new(client.clone(), name, &machine, ttl, source).with_service_info(service_info);
        if self.address.is_some() {
            return Ok((sender, async {}.boxed()));
        }
        let (address, receiver) = tokio::sync::watch::channel(None);
        let tracker = track_address(client, address_selector(context), sender.interval(), address);
        Ok((sender.with_machine_address(receiver), tracker.boxed()))
    }
}

/// Returns the setting `agent.address`. An error in the agent's settings must not stop heartbeats, so it is only printed.
fn address_selector(context: &Context) -> Option<AddressSelector> {
    let agent = context.section::<AgentFragment>().map_err(|failure| failure.message);
    agent.and_then(|agent| agent.address.map(|text| text.parse()).transpose()).unwrap_or_else(|error| {
        errln!("muster: ignoring agent.address: {error}");
        None
    })
}

impl Args {
    pub(crate) fn is_list_command(&self) -> bool {
        matches!(self.action, Some(HeartbeatSubcommand::Ls(_)))
    }
}

pub(crate) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    if args.checking.check_ca.is_some() && !args.checking.checks.iter().any(HealthCheck::is_https) {
        return Err(Failure::usage("--check-ca requires --check https://…"));
    }
    match (args.action, args.unit) {
        (Some(HeartbeatSubcommand::Beat { name, beat }), _) => {
            // Report the parent's PID, because the parent is the service or the script that runs
            // `muster heartbeat beat`.
            let caller = std::os::unix::process::parent_id();
            let (sender, address_tracker) = beat.into_sender(&name, HeartbeatSource::Beat, context)?;
            let sender = sender.with_pid(Some(caller));
            block_on(async {
                tokio::spawn(address_tracker);
                let outcome = sender.beat().await?;
                sender
                    .report_result(JobResult {
                        receipt: Receipt::new(wall_time(), 0),
                        was_stopped: false,
                        is_inferred: false,
                    })
                    .await?;
                if outcome == HeartbeatOutcome::Created && !sender.has_address().await {
                    errln!(
                        "muster: heartbeat {name} has no address because this machine has no routable one; use --address"
                    );
                }
                Ok(())
            })
        }
        (Some(HeartbeatSubcommand::Expect(args)), _) => expect::run(args, context),
        (Some(HeartbeatSubcommand::Ls(args)), _) => ls::run(args, context),
        (Some(HeartbeatSubcommand::Rm(args)), _) => remove::run(&args, context),
        (Some(HeartbeatSubcommand::Render(args)), _) => render::run(args, context),
        (Some(HeartbeatSubcommand::Watch(args)), _) => watch::run(args, context),
        (None, Some(unit)) => {
            let unit = unit_name(&unit)?;
            let name: HeartbeatName = unit.as_str().parse().map_err(Failure::usage)?;
            let machine = this_machine::machine_id_or_local(args.beat.machine.clone())?;
            let (sender, address_tracker) = args.beat.into_sender(&name, HeartbeatSource::Unit, context)?;
            logging::init()?;
            let service = format!("muster-heartbeat@{unit}");
            instance::ensure_single_instance(&service, &machine, &context.machine_client_settings()?)?;
            block_on(async {
                tokio::spawn(address_tracker);
                send_unit_heartbeats(unit, sender, args.checking).await
            })
        }
        (None, None) => {
            if args.command.is_empty() {
                return Err(Failure::usage(
                    "expected --unit NAME, -- COMMAND, or a subcommand: beat, expect, ls, rm, render, watch",
                ));
            }
            let name = match args.name {
                Some(name) => name,
                None => default_heartbeat_name(&args.command[0])?,
            };
            let (sender, address_tracker) =
                args.beat.into_sender(&name, HeartbeatSource::Command, context)?;
            if let Some(result) = args.result {
                return block_on(run_courier(&sender, result));
            }
            logging::init()?;
            block_on(async {
                tokio::spawn(address_tracker);
                let monitor = || args.checking.spawn_health_monitor(None, sender.interval());
                propagate_exit_status(wrapper::run(&args.command, &sender, monitor, print_notice).await?)
            })
        }
    }
}

/// Holds a result in place of the wrapper, which waits for the first byte of output.
async fn run_courier(sender: &HeartbeatSender, result: JobResult) -> Result<(), Failure> {
    // The result matters even if the wrapper has been killed meanwhile.
    let _ = print_text(format_args!("\n"));
    Ok(Courier { sender, notice: print_notice }.keep_trying(result).await?)
}

/// Sends heartbeats for `unit` until a termination signal arrives.
async fn send_unit_heartbeats(
    unit: UnitName,
    sender: HeartbeatSender,
    check_args: HealthCheckArgs,
) -> Result<(), Failure> {
    let mut shutdown = ShutdownSignals::listen()?;
    let systemd = systemd1::connect(Bus::system()).await?;
    let statuses = systemd.status(std::slice::from_ref(&unit)).await?;
    if statuses.iter().any(|status| status.load == "not-found") {
        return Err(Failure::usage(format!("unit {unit} not found on this machine")));
    }
    let _endpoint_refresh = sender.spawn_endpoint_refresh();
    let health = check_args.spawn_health_monitor(Some((systemd.clone(), unit.clone())), sender.interval());
    let mut reporter = LoggingHeartbeatSender::new(sender);
    let signal = tokio::select! {
        () = supervise::supervise_unit(&mut reporter, &systemd, &unit, health) => unreachable!("supervise_unit never returns"),
        signal = shutdown.recv() => signal,
    };
    tracing::info!(%signal, "stopping the heartbeat sender");
    if systemd.is_shutting_down().await {
        // A system shutdown is an intended stop, so delete the key.
        let _ = tokio::time::timeout(FINAL_HEARTBEAT_TIMEOUT, reporter.stop()).await;
    }
    Ok(())
}

/// Returns the default heartbeat name: the program's file name.
fn default_heartbeat_name(program: &OsStr) -> Result<HeartbeatName, Failure> {
    let file = Path::new(program).file_name().unwrap_or(program).to_string_lossy();
    file.parse().map_err(|e| Failure::usage(format!("{e}; use --name NAME")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_name_is_the_program_name() {
        assert_eq!(default_heartbeat_name(OsStr::new("/usr/bin/backup")).unwrap().as_str(), "backup");
        assert!(default_heartbeat_name(OsStr::new("/opt/my\ntool")).unwrap_err().message.contains("--name"));
    }
}
