//! Emulates the commands, flags, output and exit statuses of fleetctl 1.0.0 when invoked as `fleetctl`.
//! `contrib/doc/fleet.md` lists the deliberate differences.

mod args;
mod fleet;
mod lists;
mod remote;
mod units;
mod wait;

use std::process::ExitCode;

use super::{Failure, block_on};
use args::FleetctlArgs;
use fleet::FleetClient;

const VERSION: &str = "fleetctl version 1.0.0";

const HELP: &str = "\
fleetctl is a command-line interface to fleet, the cluster-wide CoreOS init system.

To get help on any specific command, run `fleetctl help COMMAND`.

USAGE:
  fleetctl [command]

COMMANDS:
  cat               Output the contents of a submitted unit
  destroy           Destroy one or more units in the cluster
  help              Show this
  journal           Print the journal of a unit in the cluster to stdout
  list-machines     Enumerate the current hosts in the cluster
  list-unit-files   List the units that exist in the cluster.
  list-units        List the current state of units in the cluster
  load              Schedule one or more units in the cluster, first submitting them if necessary.
  restart           Instruct systemd to rolling restart one or more units in the cluster.
  ssh               Open interactive shell on a machine in the cluster
  start             Instruct systemd to start one or more units in the cluster, first submitting and loading if necessary.
  status            Output the status of one or more units in the cluster
  stop              Instruct systemd to stop one or more units in the cluster.
  submit            Upload one or more units to the cluster without starting them
  unload            Unschedule one or more units in the cluster.
  version           Print the version number of fleetctl

FLAGS:
  --driver=API                 by whom the cluster is asked: API, or etcd: the store at --endpoint
  --endpoint=                  the server of fleet's API [default: this machine's configuration of Muster]
  --ca-file= --cert-file= --key-file=   TLS towards the store
  --full -l                    do not shorten ids and hashes
  --no-legend                  do not print a header
  --fields=                    columns, with commas between them
  --no-block                   do not wait for the result
  --block-attempts=0           how often two seconds are waited for it; 0: for ever
  --replace                    put a changed file in the place of the stored one
  --lines=10 --follow -f --output=short --sudo   of the journal
  --ssh-username=core --ssh-port=22 --machine= --unit= --forward-agent -A   of ssh

Each flag can be set by a variable as well: --some-flag by FLEETCTL_SOME_FLAG.
";

/// Runs this process's command line; the exit status is fleetctl's.
pub(super) fn main() -> ExitCode {
    let words: Vec<String> =
        std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
    let failure = match run(&words) {
        Ok(()) => return ExitCode::SUCCESS,
        Err(failure) => failure,
    };
    if !failure.message.is_empty() {
        errln!("{}", failure.message);
    }
    ExitCode::from(failure.code)
}

fn run(words: &[String]) -> Result<(), Failure> {
    let args = FleetctlArgs::parse(words)?;
    let (command, names) = match args.positional.split_first() {
        _ if args.is_on("version") => ("version", &[][..]),
        Some((command, names)) if !args.is_on("help") => (command.as_str(), names),
        _ => ("help", &[][..]),
    };
    match command {
        "help" => outln!("{}", HELP.trim_end()),
        "version" => outln!("{VERSION}"),
        "verify" => {
            return Err(Failure::with_code(2, "DEPRECATED - No longer functional: units are not signed."));
        }
        _ => {
            if args.is_on("sign") {
                let reason = "WARNING: The signed/verified units feature is DEPRECATED and cannot be used.";
                return Err(Failure::with_code(2, reason));
            }
            return block_on(dispatch(command, names, &args));
        }
    }
    Ok(())
}

async fn dispatch(command: &str, names: &[String], args: &FleetctlArgs) -> Result<(), Failure> {
    let open = || FleetClient::open(args);
    let needs_units =
        matches!(command, "submit" | "load" | "start" | "stop" | "unload" | "destroy" | "restart");
    if needs_units && names.is_empty() {
        // fleetctl exits with 0 here.
        errln!("No units given");
        return Ok(());
    }
    match command {
        "submit" => units::submit(&open()?, names, args).await,
        "load" => units::load(&open()?, names, args).await,
        "start" => units::start(&open()?, names, args).await,
        "stop" => units::stop(&open()?, names, args).await,
        "unload" => units::unload(&open()?, names, args).await,
        "restart" => units::restart(&open()?, names, args).await,
        "destroy" => units::destroy(&open()?, names).await,
        "cat" => lists::cat(&open()?, names).await,
        "list-units" => lists::list_units(&open()?, args).await,
        "list-unit-files" => lists::list_unit_files(&open()?, args).await,
        "list-machines" => lists::list_machines(&open()?, args).await,
        "status" => remote::print_unit_status(&open()?, names, args).await,
        "journal" => remote::print_journal(&open()?, names, args).await,
        "ssh" => remote::run_ssh(&open()?, names, args).await,
        _ => Err(Failure::new(format!(
            "Error: unknown command \"{command}\" for \"fleetctl\"\nRun 'fleetctl help' for usage."
        ))),
    }
}
