//! `muster heartbeat`.

mod command;
mod ls;
mod render;
mod watch;

pub(super) use ls::{COLUMNS, cells};

use std::ffi::OsString;
use std::time::Duration;

use clap::Subcommand;

use super::terminal::signals::Ending;
use super::terminal::this_machine;
use super::unit::unit_name;
use super::{Context, Failure, block_on, instance, logging, machine_id};
use crate::client::Client;
use crate::config::{HeartbeatFragment, HeartbeatSettings, Span};
use crate::heartbeat::probe::{Health, Prober, Thresholds};
use crate::heartbeat::pulse::{Beaten, Pulse};
use crate::heartbeat::supervise::{self, Beater, FAREWELL};
use crate::ids::{MachineId, UnitName};
use crate::model::beat::{BeatName, Place, Source, expect_tag};
use crate::model::beating::Check;
use crate::systemd::{Bus, Systemd, systemd1};

/// Keep a key alive while a service is healthy, and watch such keys.
#[derive(clap::Args, Debug)]
#[command(
    args_conflicts_with_subcommands = true,
    arg_required_else_help = false,
    after_help = "The key is /muster/heartbeats/NAME/MACHINE. It expires when no beat came for its TTL (lost) and is \
        deleted when the service ended on purpose (stopped): the unit became inactive, or the command succeeded or was \
        told to end."
)]
pub struct Args {
    /// Beat for as long as systemd calls this unit active; a service if the name has no suffix
    #[arg(long, value_name = "NAME", conflicts_with = "command")]
    unit: Option<String>,

    /// Name of the command's heartbeat [default: the program's name]
    #[arg(long, value_name = "NAME", requires = "command")]
    name: Option<BeatName>,

    #[command(flatten)]
    beat: Beating,

    #[command(flatten)]
    checking: Checking,

    /// Run this command and beat for as long as it runs; ends as the command ends
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,

    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Subcommand, Debug)]
enum Action {
    /// Send one beat and end: for a service's own loop
    Beat {
        /// Name of the heartbeat, usually the unit's
        name: BeatName,
        #[command(flatten)]
        beat: Beating,
    },
    /// List who beats now
    Ls(ls::Args),
    Render(render::Args),
    /// Tell when a heartbeat is lost, comes back or stops
    Watch(watch::Args),
}

/// How and where one beats.
#[derive(clap::Args, Debug)]
struct Beating {
    /// Lost after so much silence, in whole seconds [default: 10s]
    #[arg(long, value_parser = humantime::parse_duration, value_name = "TIME")]
    ttl: Option<Duration>,

    /// Stand for this machine instead of the one in /etc/machine-id
    #[arg(long, value_name = "ID")]
    machine: Option<MachineId>,

    /// Port at which the service is reached
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,

    /// Address at which it is reached [default: its machine's]
    #[arg(long)]
    address: Option<std::net::IpAddr>,

    /// Tell it from others of the service, such as primary or rack=7; may be given several times
    #[arg(long = "tag", value_name = "WORD", value_parser = |word: &str| expect_tag(word).map(|()| word.to_string()))]
    tags: Vec<String>,
}

/// What has to be well beside the unit or the command itself.
#[derive(clap::Args, Debug)]
struct Checking {
    /// Beat only while this is well, too: watchdog (the unit feeds systemd's), tcp:PORT, http://…, or /program with its arguments; may be
    /// given several times
    #[arg(long = "check", value_name = "CHECK")]
    checks: Vec<Check>,

    /// How many checks in a row have to go well before it beats again
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    rise: u32,

    /// How many have to fail before it does not
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    fall: u32,
}

impl Checking {
    fn begin(self, systemd: Option<(Systemd, UnitName)>, every: Duration) -> Option<Health> {
        let thresholds = Thresholds { rise: self.rise, fall: self.fall };
        let prober = Prober { systemd, bus: None, checks: self.checks, every, thresholds };
        (!prober.checks.is_empty()).then(|| Health::watch_over(prober))
    }
}

impl Beating {
    fn pulse(self, name: &BeatName, source: Source, context: &Context) -> Result<Pulse, Failure> {
        let mut fragment: HeartbeatFragment = context.section()?;
        fragment.ttl = self.ttl.map(Span).or(fragment.ttl);
        let ttl = HeartbeatSettings::try_from(fragment)?.ttl;
        let machine = this_machine::or_this(self.machine)?;
        let store = context.machine_settings()?;
        // A wrapped command must run even if its heartbeat is denied.
        if !matches!(source, Source::Command) {
            machine_id::expect_matching_certificate(&machine, &store)?;
        }
        let client = Client::new(&store).map_err(Failure::new)?;
        let address = self.address.map(|address| address.to_string());
        let place = Place { address, port: self.port, tags: self.tags, ..Place::default() };
        Ok(Pulse::new(client, name, &machine, ttl, source).at(place))
    }
}

impl Args {
    /// Whether it only lists who beats.
    pub(super) fn lists(&self) -> bool {
        matches!(self.action, Some(Action::Ls(_)))
    }
}

pub(super) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    match (args.action, args.unit) {
        (Some(Action::Beat { name, beat }), _) => {
            // The process that calls this one is the service or its loop.
            let caller = std::os::unix::process::parent_id();
            let pulse = beat.pulse(&name, Source::Beat, context)?.of_process(Some(caller));
            block_on(async {
                let beaten = pulse.beat().await.map_err(Failure::new)?;
                if beaten == Beaten::Began && !pulse.has_address().await {
                    errln!(
                        "muster: {name} beats, but nobody is told where it is, as no agent runs on its machine; give --address"
                    );
                }
                Ok(())
            })
        }
        (Some(Action::Ls(args)), _) => ls::run(args, context),
        (Some(Action::Render(args)), _) => render::run(args, context),
        (Some(Action::Watch(args)), _) => watch::run(args, context),
        (None, Some(unit)) => {
            let unit = unit_name(&unit)?;
            let name: BeatName = unit.as_str().parse().map_err(Failure::usage)?;
            let machine = this_machine::or_this(args.beat.machine.clone())?;
            let pulse = args.beat.pulse(&name, Source::Unit, context)?;
            logging::init()?;
            let service = format!("muster-heartbeat@{unit}");
            instance::lock_identity(&service, &machine, &context.machine_settings()?)?;
            block_on(follow(unit, pulse, args.checking))
        }
        (None, None) => {
            if args.command.is_empty() {
                return Err(Failure::usage(
                    "give --unit NAME, or -- COMMAND, or one of beat, ls, render, watch",
                ));
            }
            let name = match args.name {
                Some(name) => name,
                None => command::name_of(&args.command[0])?,
            };
            let pulse = args.beat.pulse(&name, Source::Command, context)?;
            logging::init()?;
            command::run(&args.command, pulse, args.checking)
        }
    }
}

/// Beats for `unit` until asked to end.
async fn follow(unit: UnitName, pulse: Pulse, checking: Checking) -> Result<(), Failure> {
    let mut ending = Ending::listen()?;
    let systemd = systemd1::connect(Bus::system()).await.map_err(Failure::new)?;
    let told = systemd.status(std::slice::from_ref(&unit)).await.map_err(Failure::new)?;
    if told.iter().any(|status| status.load == "not-found") {
        return Err(Failure::usage(format!("there is no unit {unit} on this machine")));
    }
    let _learning = pulse.keep_learning();
    let health = checking.begin(Some((systemd.clone(), unit.clone())), pulse.interval());
    let mut beater = Beater::new(pulse);
    let signal = tokio::select! {
        () = supervise::unit(&mut beater, &systemd, &unit, health) => unreachable!("it has no end of its own"),
        signal = ending.recv() => signal,
    };
    tracing::info!("ending after {signal}");
    if systemd.is_shutting_down().await {
        // The unit ends with the machine, on purpose.
        let _ = tokio::time::timeout(FAREWELL, beater.stop()).await;
    }
    Ok(())
}
