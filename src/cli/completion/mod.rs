//! `muster completion SHELL`, and the answers to what a shell asks while somebody types.

mod bash;
mod candidates;

use std::process::ExitCode;

use clap::CommandFactory;
use clap_complete::env::{CompleteEnv, Elvish, Fish, Powershell, Shells, Zsh};

use super::{Cli, Failure, manual};
use crate::cli::terminal::say;

/// The variable by which a shell's script says that it asks, and which shell it is.
const ASKING: &str = "_MUSTER_COMPLETE";

const SHELLS: Shells<'static> = Shells(&[&bash::Bash, &Elvish, &Fish, &Powershell, &Zsh]);

/// Print a completion script for a shell.
///
/// For bash, for example: muster completion bash > /etc/bash_completion.d/muster
#[derive(clap::Args, Debug)]
#[command(after_help = "Names of units and machines, keys and members come from the cluster while you type.")]
pub struct Args {
    /// Which shell
    shell: clap_complete::Shell,
}

pub(super) fn run(args: Args) -> Result<(), Failure> {
    let name = args.shell.to_string();
    let shell =
        SHELLS.completer(&name).ok_or_else(|| Failure::usage(format!("nothing is known of {name}")))?;
    let mut script = Vec::new();
    shell.write_registration(ASKING, "muster", "muster", "muster", &mut script).map_err(Failure::new)?;
    if args.shell == clap_complete::Shell::Zsh {
        // As a file named _muster the script is itself what zsh calls first (zshcompsys(1)).
        script.extend_from_slice(
            b"[[ ${funcstack[1]} != _muster ]] || _clap_dynamic_completer_muster \"$@\"\n",
        );
    }
    say::verbatim(&String::from_utf8_lossy(&script))?;
    Ok(())
}

/// Answers a shell, if one asks.
pub(super) fn answer() -> Option<ExitCode> {
    let command = || candidates::attach(manual::with_topics(Cli::command()));
    let shells = CompleteEnv::with_factory(command).var(ASKING).shells(SHELLS);
    match shells.try_complete(std::env::args_os(), None) {
        Ok(true) => Some(ExitCode::SUCCESS),
        Ok(false) => None,
        // The shell would put a complaint into the line that is being typed.
        Err(_) => Some(ExitCode::FAILURE),
    }
}
