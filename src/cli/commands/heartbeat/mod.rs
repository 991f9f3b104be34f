//! `muster heartbeat`.

mod expect;
mod job;
mod ls;
mod remove;
mod render;
mod watch;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use futures_util::future::{BoxFuture, FutureExt};

use muster_agent::presence::address::track_address;
use muster_base::ids::{MachineId, UnitName};
use muster_base::process;
use muster_client::Client;
use muster_config::{AddressSelector, AgentFragment, HeartbeatFragment, HeartbeatSettings, HumanDuration};
use muster_daemon::signals::ShutdownSignals;
use muster_daemon::{instance, logging};
use muster_heartbeat::probe::{HealthChecker, HealthMonitor, HealthThresholds};
use muster_heartbeat::sender::HeartbeatSender;
use muster_heartbeat::supervise::{self, FINAL_HEARTBEAT_TIMEOUT, LoggingHeartbeatSender};
use muster_loader::unit_name;
use muster_model::options::heartbeat::{CheckOptions, HealthCheck, parse_check_timeout};
use muster_model::records::heartbeat::{HeartbeatName, HeartbeatSource, ServiceInfo, validate_tag};
use muster_model::watched_jobs::JobResult;
use muster_setup::machine_id;
use muster_setup::remote::access::RequiredAccess;
use muster_systemd::{Bus, Systemd, systemd1};

use crate::terminal::this_machine;
use crate::{Context, Failure, block_on};

pub(crate) use job::run_job;
pub(crate) use ls::{COLUMNS, table_row};

/// Keep a key alive while a service is healthy, and watch these keys.
#[derive(clap::Args, Debug)]
#[command(
    args_conflicts_with_subcommands = true,
    arg_required_else_help = false,
    after_help = "The key is /muster/heartbeats/NAME/MACHINE. It expires if no heartbeat arrives within its TTL (lost). It is \
     deleted after an intended stop (stopped): the unit became inactive, or the command succeeded or was asked to \
     terminate. If the command fails, the key expires within a second.\n\n\
     Any user can run a command this way, and it runs even if it cannot be reported. `muster heartbeat expect --user` \
     allows a user to report."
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

    /// Only deliver this result of the command; without an agent, the wrapper starts this if the store is away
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
    fn validate(&self) -> Result<(), Failure> {
        if self.check_ca.is_some() && !self.checks.iter().any(HealthCheck::is_https) {
            return Err(Failure::usage("--check-ca requires --check https://…"));
        }
        Ok(())
    }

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
    /// Returns the TTL in seconds. `configured` applies without the flag.
    fn ttl(&self, configured: Option<HumanDuration>) -> Result<u64, Failure> {
        Ok(HeartbeatSettings::try_from(HeartbeatFragment {
            ttl: self.ttl.map(HumanDuration).or(configured),
        })?
        .ttl)
    }

    fn service_info(&self) -> ServiceInfo {
        let address = self.address.map(|address| address.to_string());
        ServiceInfo { address, port: self.port, tags: self.tags.clone(), ..ServiceInfo::default() }
    }

    /// Returns the sender, and the task that gives it the machine's address. Spawn the task before the first beat.
    fn to_sender(
        &self,
        name: &HeartbeatName,
        source: HeartbeatSource,
        context: &Context,
    ) -> Result<(HeartbeatSender, BoxFuture<'static, ()>), Failure> {
        let ttl = self.ttl(context.section::<HeartbeatFragment>()?.ttl)?;
        let machine = this_machine::machine_id_or_local(self.machine.clone())?;
        let key = muster_model::records::heartbeat::heartbeat_key(name, &machine);
        let store = context.elevate(context.machine_client_settings()?, RequiredAccess::Write(&key))?;
        // Skip the certificate check for `muster heartbeat -- COMMAND`: the command must run even if heartbeats are
        // denied.
        if !matches!(source, HeartbeatSource::Command) {
            machine_id::require_matching_certificate(&machine, &store)?;
        }
        let client = Client::new(&store)?;
        let sender = HeartbeatSender::new(client.clone(), name, &machine, ttl, source)
            .with_service_info(self.service_info());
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

    /// Returns whether [`run_job`] handles this command line, which needs no valid configuration.
    pub(crate) fn reports_a_job(&self) -> bool {
        !self.command.is_empty() || matches!(self.action, Some(HeartbeatSubcommand::Beat { .. }))
    }
}

pub(crate) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    args.checking.validate()?;
    match (args.action, args.unit) {
        (Some(HeartbeatSubcommand::Expect(args)), _) => expect::run(args, context),
        (Some(HeartbeatSubcommand::Ls(args)), _) => ls::run(args, context),
        (Some(HeartbeatSubcommand::Rm(args)), _) => remove::run(&args, context),
        (Some(HeartbeatSubcommand::Render(args)), _) => render::run(args, context),
        (Some(HeartbeatSubcommand::Watch(args)), _) => watch::run(args, context),
        (None, Some(unit)) => {
            let unit = unit_name(&unit)?;
            let name: HeartbeatName = unit.as_str().parse().map_err(Failure::usage)?;
            let machine = this_machine::machine_id_or_local(args.beat.machine.clone())?;
            let (sender, address_tracker) = args.beat.to_sender(&name, HeartbeatSource::Unit, context)?;
            logging::init()?;
            let service = format!("muster-heartbeat@{unit}");
            instance::ensure_single_instance(&service, &machine, &context.machine_client_settings()?)?;
            block_on(async {
                process::spawn(address_tracker);
                send_unit_heartbeats(unit, sender, args.checking).await
            })
        }
        (None | Some(HeartbeatSubcommand::Beat { .. }), _) => Err(Failure::usage(
            "expected --unit NAME, -- COMMAND, or a subcommand: beat, expect, ls, rm, render, watch",
        )),
    }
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
