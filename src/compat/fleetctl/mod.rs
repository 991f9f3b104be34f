//! Emulates the commands, flags, output and exit statuses of fleetctl 1.0.0 when invoked as `fleetctl`.
//! `contrib/doc/details/moving.md` lists the deliberate differences.

mod args;
mod fleet;
mod lists;
mod remote;
mod units;
mod wait;

use std::process::ExitCode;

use args::FleetctlArgs;
use fleet::FleetClient;

use muster_cli::{Failure, block_on};

const VERSION: &str = "fleetctl version 1.0.0";

const HELP: &str = "fleetctl is a command-line interface to fleet, the cluster-wide CoreOS init system.\n\n\
 To get help on any specific command, run `fleetctl help COMMAND`.\n\n\
 USAGE:\n  fleetctl [command]\n\n\
 COMMANDS:\n  cat               Output the contents of a submitted unit\n  destroy           Destroy one or more \
 units in the cluster\n  help              Show this help\n  journal           Print the journal of a unit in the \
 cluster to stdout\n  list-machines     Enumerate the current hosts in the cluster\n  list-unit-files   List the \
 units that exist in the cluster.\n  list-units        List the current state of units in the cluster\n  \
 load              Schedule one or more units in the cluster, first submitting them if necessary.\n  \
 restart           Instruct systemd to rolling restart one or more units in the cluster.\n  ssh               Open \
 interactive shell on a machine in the cluster\n  start             Instruct systemd to start one or more units in \
 the cluster, first submitting and loading if necessary.\n  status            Output the status of one or more units \
 in the cluster\n  stop              Instruct systemd to stop one or more units in the cluster.\n  submit            \
 Upload one or more units to the cluster without starting them\n  unload            Unschedule one or more units in \
 the cluster.\n  version           Print the version number of fleetctl\n\n\
 FLAGS:\n  --driver=API                 how to reach the cluster: API, or etcd for the store at --endpoint\n  \
 --endpoint=                  fleet API server [default: from this machine's Muster configuration]\n  --ca-file= \
 --cert-file= --key-file=   TLS files for the connection\n  --full -l                    do not shorten ids and \
 hashes\n  --no-legend                  do not print a header\n  --fields=                    comma-separated list of \
 columns\n  --no-block                   do not wait for the result\n  --block-attempts=0           wait for at most \
 this many 2-second attempts; 0 means no limit\n  --replace                    replace the stored unit file if the \
 local one differs\n  --lines=10 --follow -f --output=short --sudo   options for journal\n  --ssh-username=core \
 --ssh-port=22 --machine= --unit= --forward-agent -A   options for ssh\n\n\
 Each flag can also be set in the environment: FLEETCTL_SOME_FLAG sets --some-flag.\n";

/// Entry point of the `fleetctl` emulation. Returns the same exit statuses as fleetctl.
pub(crate) fn main() -> ExitCode {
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
        _ if args.is_flag_set("version") => ("version", &[][..]),
        Some((command, names)) if !args.is_flag_set("help") => (command.as_str(), names),
        _ => ("help", &[][..]),
    };
    match command {
        "help" => outln!("{}", HELP.trim_end()),
        "version" => outln!("{VERSION}"),
        "verify" => {
            return Err(Failure::with_code(2, "DEPRECATED - No longer functional: units are not signed."));
        }
        _ => {
            if args.is_flag_set("sign") {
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
        // Like fleetctl, exit with status 0 if no units are given.
        errln!("No units given");
        return Ok(());
    }
    match command {
        "submit" => units::submit_units(&open()?, names, args).await,
        "load" => units::load_units(&open()?, names, args).await,
        "start" => units::start_units(&open()?, names, args).await,
        "stop" => units::stop_units(&open()?, names, args).await,
        "unload" => units::unload_units(&open()?, names, args).await,
        "restart" => units::restart_units(&open()?, names, args).await,
        "destroy" => units::destroy_units(&open()?, names).await,
        "cat" => lists::print_unit_file(&open()?, names).await,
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
