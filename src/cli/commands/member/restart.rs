//! `muster member restart`: rolling restart of store nodes, for example after an upgrade.

use std::time::Duration;

use tokio::time::Instant;

use muster_client::Client;
use muster_daemon::signals::ShutdownSignals;
use muster_setup::restart::{RollingRestart, require_local_store_node, restart_node, temporary_failure};

use crate::Failure;
use crate::commands::lock;
use crate::terminal::say::print_notice;

/// Restart this machine's store node once all other members are healthy
///
/// A cluster lock ensures that members restart one at a time. A leader transfers leadership first. The lock is released
/// when the node serves again. Package upgrades run this command through muster-store-restart.service.
#[derive(clap::Args, Debug)]
pub(crate) struct RestartMemberArgs {
    /// Time to wait for the other members [default: no limit]
    #[arg(long, value_parser = humantime::parse_duration, value_name = "TIME")]
    wait: Option<Duration>,

    /// Restart immediately, even if other members are unavailable
    #[arg(long, conflicts_with = "wait")]
    force: bool,
}

impl RestartMemberArgs {
    pub(crate) async fn run(self, client: Client) -> Result<String, Failure> {
        let done = Ok("The node was restarted and is serving requests\n".to_string());
        require_local_store_node().await?;
        if self.force {
            restart_node().await?;
            return done;
        }
        let mut signals = ShutdownSignals::listen_with_hup_and_quit()?;
        let waiter = RollingRestart {
            client,
            deadline: self.wait.map(|wait| Instant::now() + wait),
            progress: print_notice,
        };
        let ticket = lock::new_lock_ticket(1, None)?;
        let mut session = tokio::select! {
            joined = waiter.join_lock_queue(ticket) => joined?,
            _ = signals.recv() => return Err(temporary_failure("interrupted; the node was not restarted").into()),
        };
        let outcome = tokio::select! {
            outcome = waiter.acquire_and_restart(&mut session) => outcome,
            // Catch signals in order to release the lock, which would otherwise block the other members.
            _ = signals.recv() => Err(temporary_failure("interrupted; the node may or may not have been restarted")),
        };
        lock::release_lock(session).await;
        outcome?;
        done
    }
}
