//! `muster lock` and `muster elect`.

mod holder;
mod observe;

use std::ffi::OsString;
use std::time::Duration;

use clap::Subcommand;

use muster_lock::transient_unit;

use crate::failure::propagate_exit_status;
use crate::terminal::say::print_notice;
use crate::{Context, Failure, block_on};

pub(crate) use holder::{new_lock_ticket, release_lock};

/// Exit status if the lock was not acquired in time or was lost (sysexits.h: `EX_TEMPFAIL`).
const LOCK_NOT_HELD_EXIT_STATUS: u8 = 75;
/// Smallest allowed `--ttl` of a lock. Two timeouts are fractions of the TTL: the refresh timeout must outlast a Raft
/// election, and the stop timeout must give systemd time to stop the command.
const MIN_TTL: Duration = Duration::from_secs(15);

/// Run a command while holding a lock in the store.
///
/// The lock is exclusive by default and granted in request order. If this machine cannot reach the store, the command is
/// terminated before the lock passes to the next waiter.
#[derive(clap::Args, Debug)]
#[command(
    args_conflicts_with_subcommands = true,
    arg_required_else_help = false,
    after_help = "The command's environment contains MUSTER_LOCK and MUSTER_FENCING_TOKEN, a number that increases with each new \
     holder. The exit status is the command's, or 75 if the lock was lost or not acquired in time.\n\n\
     The command runs in its own systemd unit, so it is terminated even if the process that holds the lock hangs."
)]
pub(crate) struct Args {
    /// The lock's name
    name: Option<String>,

    /// Number of commands that may hold the lock at once; all users of the lock must agree
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    slots: u32,

    #[command(flatten)]
    holding: CommonLockArgs,

    #[command(subcommand)]
    action: Option<LockSubcommand>,
}

#[derive(Subcommand, Debug)]
enum LockSubcommand {
    /// List lock holders and waiters
    Ls {
        /// Only this lock
        name: Option<String>,
    },
}

/// Run a command on one elected machine at a time, and publish the leader.
///
/// The command starts when this machine is elected and is terminated when it loses leadership.
#[derive(clap::Args, Debug)]
#[command(args_conflicts_with_subcommands = true, arg_required_else_help = false)]
pub(crate) struct ElectArgs {
    /// The election's name
    name: Option<String>,

    /// Value to publish as leader, such as an address [default: the host name]
    #[arg(long, value_name = "TEXT")]
    value: Option<String>,

    #[command(flatten)]
    holding: CommonLockArgs,

    #[command(subcommand)]
    action: Option<ElectCommand>,
}

#[derive(Subcommand, Debug)]
enum ElectCommand {
    /// Print the current leader and every change
    Observe {
        /// The election's name
        name: String,
        /// Print the leader and exit; status 1 if there is none
        #[arg(long)]
        once: bool,
    },
}

/// Options shared by `muster lock` and `muster elect`.
#[derive(clap::Args, Debug)]
struct CommonLockArgs {
    /// Time after the last refresh at which the lock expires; the command is terminated within two thirds of it
    #[arg(long, value_parser = humantime::parse_duration, value_name = "TIME", default_value = "30s")]
    ttl: Duration,

    /// How long to wait for the lock [default: forever]
    #[arg(long, value_parser = humantime::parse_duration, value_name = "TIME")]
    wait: Option<Duration>,

    /// Run without systemd; if this process is stopped or killed, the command may continue without the lock
    #[arg(long)]
    unguarded: bool,

    /// Internal: this process already runs in the transient unit
    #[arg(long, hide = true)]
    inside: bool,

    /// Command to run
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

#[derive(Debug)]
struct LockRequest {
    name: String,
    slots: u32,
    value: Option<String>,
    options: CommonLockArgs,
}

pub(crate) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    if let Some(LockSubcommand::Ls { name }) = args.action {
        return observe::list_locks(name, context);
    }
    let name =
        require_name_and_command(args.name, &args.holding, "muster lock NAME -- COMMAND, or muster lock ls")?;
    run_with_lock(LockRequest { name, slots: args.slots, value: None, options: args.holding }, context)
}

pub(crate) fn run_election(args: ElectArgs, context: &Context) -> Result<(), Failure> {
    if let Some(ElectCommand::Observe { name, once }) = args.action {
        return observe::observe_leader(&name, once, context);
    }
    let hostname = || nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
    let value = args.value.or_else(hostname);
    let name = require_name_and_command(
        args.name,
        &args.holding,
        "muster elect NAME -- COMMAND, or muster elect observe NAME",
    )?;
    run_with_lock(LockRequest { name, slots: 1, value, options: args.holding }, context)
}

fn require_name_and_command(
    name: Option<String>,
    options: &CommonLockArgs,
    usage: &str,
) -> Result<String, Failure> {
    match name {
        Some(name) if !options.command.is_empty() => Ok(name),
        Some(name) => Err(Failure::usage(format!("{name}: missing command; usage: {usage}"))),
        None => Err(Failure::usage(format!("missing name; usage: {usage}"))),
    }
}

fn run_with_lock(request: LockRequest, context: &Context) -> Result<(), Failure> {
    validate_name(&request.name)?;
    let CommonLockArgs { ttl, unguarded, inside, .. } = &request.options;
    if *ttl < MIN_TTL || ttl.subsec_nanos() > 0 {
        return Err(Failure::usage(format!("--ttl: expected whole seconds, at least {}", MIN_TTL.as_secs())));
    }
    if *inside || *unguarded {
        return holder::run(request, context);
    }
    block_on(async {
        propagate_exit_status(transient_unit::run(&request.name, *ttl, &[], print_notice).await?)
    })
}

/// Checks that a lock name is valid as one path component of a store key.
fn validate_name(name: &str) -> Result<(), Failure> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:@".contains(&byte);
    if (1..=128).contains(&name.len()) && name.bytes().all(is_allowed) && !name.starts_with(['.', '_']) {
        return Ok(());
    }
    Err(Failure::usage(format!(
        "invalid lock name \"{name}\": expected 1 to 128 letters, digits or -_.:@, not starting with . or _"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_name_must_be_one_key_component() {
        assert!(validate_name("db-backup").is_ok());
        for bad in ["", "a/b", "..", "_x", "a b"] {
            assert_eq!(validate_name(bad).unwrap_err().code, crate::failure::EX_USAGE, "{bad}");
        }
    }
}
