//! `muster heartbeat -- COMMAND` and `muster heartbeat beat`, which any user's job may call.

use std::ffi::OsStr;
use std::path::Path;
use std::time::Duration;

use nix::unistd::geteuid;

use muster_base::clock::wall_time;
use muster_base::process;
use muster_config::HeartbeatFragment;
use muster_daemon::logging;
use muster_heartbeat::courier::Courier;
use muster_heartbeat::relay::{AgentLink, RelayError, RunEnd, RunIntroduction};
use muster_heartbeat::sender::{HeartbeatOutcome, HeartbeatSender};
use muster_heartbeat::supervise::Pulse;
use muster_heartbeat::wrapper::{self, Reporter};
use muster_model::records::expectation::Receipt;
use muster_model::records::heartbeat::{HeartbeatName, HeartbeatSource};
use muster_model::watched_jobs::JobResult;

use super::{Args, HeartbeatArgs, HeartbeatSubcommand};
use crate::context::agent_directories;
use crate::failure::propagate_exit_status;
use crate::terminal::say::{print_notice, print_text};
use crate::{Context, Failure, block_on};

/// Runs a command line for which [`Args::reports_a_job`] holds. Only an error in the command line keeps a command from running.
pub(crate) fn run_job(args: Args, context: Result<&Context, &Failure>) -> Result<(), Failure> {
    args.checking.validate()?;
    if let Some(HeartbeatSubcommand::Beat { name, beat }) = args.action {
        return send_single_beat(&name, &beat, context);
    }
    let name = match args.name {
        Some(name) => name,
        None => default_heartbeat_name(&args.command[0])?,
    };
    let mut agent = link_to_agent(&name, &args.beat, HeartbeatSource::Command, context.ok())?;
    let direct = context
        .map_err(Failure::clone)
        .and_then(|context| args.beat.to_sender(&name, HeartbeatSource::Command, context));
    if let Some(result) = args.result {
        return block_on(run_courier(&direct?.0, result));
    }
    if let Err(error) = logging::init() {
        print_notice(&error.to_string());
    }
    block_on(async {
        let sender = direct.map_err(|failure| failure.message).map(|(sender, address_tracker)| {
            process::spawn(address_tracker);
            sender
        });
        agent.introduction.endpoints = sender.as_ref().ok().map(HeartbeatSender::endpoints);
        let interval = Duration::from_secs(agent.introduction.ttl) / 3;
        let monitor = || args.checking.spawn_health_monitor(None, interval);
        propagate_exit_status(
            wrapper::run(&args.command, Reporter { agent, sender, notice: print_notice }, monitor).await?,
        )
    })
}

/// Fails only for an invalid `--ttl`. An invalid setting gives way to its default.
fn link_to_agent(
    name: &HeartbeatName,
    beat: &HeartbeatArgs,
    source: HeartbeatSource,
    context: Option<&Context>,
) -> Result<AgentLink, Failure> {
    let configured = context.and_then(|context| context.section::<HeartbeatFragment>().ok()?.ttl);
    let introduction = RunIntroduction {
        name: name.clone(),
        source,
        ttl: beat.ttl(configured).or_else(|_| beat.ttl(None))?,
        pid: None,
        service_info: beat.service_info(),
        machine: beat.machine.clone(),
        endpoints: None,
    };
    Ok(AgentLink::new(&agent_directories(context).run, introduction))
}

/// Writes to the store itself if it can, so that a script learns of a failure. Only a user other than root, who lacks the
/// certificate, hands the beat to the agent.
fn send_single_beat(
    name: &HeartbeatName,
    beat: &HeartbeatArgs,
    context: Result<&Context, &Failure>,
) -> Result<(), Failure> {
    // Report the parent's PID, because the parent is the service or the script that runs `muster heartbeat beat`.
    let caller = Some(std::os::unix::process::parent_id());
    let direct = context
        .map_err(Failure::clone)
        .and_then(|context| beat.to_sender(name, HeartbeatSource::Beat, context));
    let (sender, address_tracker) = match direct {
        Ok((sender, address_tracker)) => (sender.with_pid(caller), address_tracker),
        Err(failure) if geteuid().is_root() => return Err(failure),
        Err(failure) => {
            let mut agent = link_to_agent(name, beat, HeartbeatSource::Beat, context.ok())?;
            agent.introduction.pid = caller;
            return block_on(async {
                let relayed = async {
                    agent.send_pulse(Pulse::Healthy).await?;
                    agent.send_end(RunEnd::default()).await
                };
                relayed.await.map_err(|error| match error {
                    RelayError::NoAgent(_) => failure,
                    RelayError::Refused(reason) => Failure::new(reason),
                })
            });
        }
    };
    block_on(async {
        process::spawn(address_tracker);
        let outcome = sender.beat().await?;
        let receipt = Receipt::new(wall_time(), 0);
        sender.report_result(JobResult { receipt, was_stopped: false, is_inferred: false }).await?;
        if outcome == HeartbeatOutcome::Created && !sender.has_address().await {
            errln!(
                "muster: heartbeat {name} has no address because this machine has no routable one; use --address"
            );
        }
        Ok(())
    })
}

/// Holds a result in place of the wrapper, which waits for the first byte of output.
async fn run_courier(sender: &HeartbeatSender, result: JobResult) -> Result<(), Failure> {
    // The result matters even if the wrapper has been killed meanwhile.
    let _ = print_text(format_args!("\n"));
    Ok(Courier { sender, notice: print_notice }.keep_trying(result).await?)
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
