//! `muster completion SHELL`, and the handler for a shell's completion requests.

mod bash;
mod candidates;

use std::process::ExitCode;

use clap::CommandFactory;
use clap_complete::env::{CompleteEnv, Elvish, Fish, Powershell, Shells, Zsh};

use crate::commands::kv;
use crate::terminal::say;
use crate::{Cli, Failure, manual};

/// Environment variable that asks `muster` for completions instead of running a command. The completion script sets it
/// to the shell's name.
const COMPLETION_ENV_VAR: &str = "_MUSTER_COMPLETE";

const SHELLS: Shells<'static> = Shells(&[&bash::BashCompleter, &Elvish, &Fish, &Powershell, &Zsh]);

/// Print a completion script for a shell.
///
/// For bash, for example: muster completion bash > /etc/bash_completion.d/muster
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Unit names, machine names, keys and members are fetched from the cluster as you type."
)]
pub(crate) struct Args {
    /// Shell to print the script for
    shell: clap_complete::Shell,
}

pub(crate) fn run(args: Args) -> Result<(), Failure> {
    let name = args.shell.to_string();
    let shell =
        SHELLS.completer(&name).ok_or_else(|| Failure::usage(format!("unsupported shell: {name}")))?;
    let mut script = Vec::new();
    shell.write_registration(COMPLETION_ENV_VAR, "muster", "muster", "muster", &mut script)?;
    if args.shell == clap_complete::Shell::Zsh {
        // When zsh autoloads the script as `_muster`, a completion is already pending, so run it too (zshcompsys(1)).
        script.extend_from_slice(
            b"[[ ${funcstack[1]} != _muster ]] || _clap_dynamic_completer_muster \"$@\"\n",
        );
    }
    say::verbatim(&String::from_utf8_lossy(&script))?;
    Ok(())
}

/// Handles a shell's completion request. Returns `None` for a normal invocation.
pub(crate) fn handle_completion_request() -> Option<ExitCode> {
    let command = || {
        if kv::v3::native::is_v3_kv_command(std::env::args_os().skip_while(|word| word != "--").skip(1)) {
            return kv::v3::native::clap_command();
        }
        candidates::attach_completers(manual::add_help_topics(Cli::command()))
    };
    let shells = CompleteEnv::with_factory(command).var(COMPLETION_ENV_VAR).shells(SHELLS);
    match shells.try_complete(std::env::args_os(), None) {
        Ok(true) => Some(ExitCode::SUCCESS),
        Ok(false) => None,
        // Print nothing: an error message would appear in the line being typed.
        Err(_) => Some(ExitCode::FAILURE),
    }
}
