//! Restarts the local store node without endangering the quorum.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use muster_agent::presence::facts;
use muster_base::ids::UnitName;
use muster_base::util::error_chain::format_error_chain;
use muster_client::Client;
use muster_lock::LockSession;
use muster_lock::queue::{LockQueueEntry, LockTicket};
use muster_model::ActiveState;
use muster_reboot::member_probe::probe_members;
use muster_reboot::policy::health::StoreMemberHealth;
use muster_systemd::{Bus, JobResult, systemctl, systemd1};

use super::services::{STORE_UNIT, wait_until_store_ready};
use super::{Progress, SetupError, failed};

/// Name of the cluster lock that serializes node restarts.
const RESTART_LOCK_NAME: &str = "muster-store-restart";

/// TTL of the restart lock. It must exceed the time a node takes to start.
const LOCK_TTL_SECONDS: u64 = 60;

/// Time without a response from the store after which the command suggests `--force`.
const FORCE_HINT_DELAY: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub fn temporary_failure(reason: impl std::fmt::Display) -> SetupError {
    SetupError::Temporary(reason.to_string())
}

/// Fails unless a store node runs on this machine. A restart would otherwise start a node that may be unconfigured, and
/// such a node would bootstrap a separate cluster.
pub async fn require_local_store_node() -> Result<(), SetupError> {
    let properties = systemctl::read_properties(STORE_UNIT, &["ActiveState"]).await;
    match properties.as_ref().and_then(|properties| properties.get("ActiveState")).map(String::as_str) {
        Some(state) if ActiveState::from(state).is_running_or_starting() => Ok(()),
        Some(state) => {
            Err(failed(format!("{STORE_UNIT} is {state}: this machine has no running store node to restart")))
        }
        None => Err(failed("cannot restart the node: systemd is not responding")),
    }
}

/// Restarts the local store node once this machine holds the restart lock and all other members are healthy.
pub struct RollingRestart {
    pub client: Client,
    pub deadline: Option<Instant>,
    pub progress: Progress,
}

impl RollingRestart {
    /// Adds this machine to the queue of the cluster-wide restart lock. Waits while the store is unavailable.
    pub async fn join_lock_queue(&self, ticket: LockTicket) -> Result<LockSession, SetupError> {
        let mut joining = std::pin::pin!(LockSession::enqueue(
            self.client.clone(),
            RESTART_LOCK_NAME,
            ticket,
            LOCK_TTL_SECONDS
        ));
        let timed_out = async {
            match self.deadline {
                Some(deadline) => sleep_until(deadline).await,
                None => std::future::pending().await,
            }
        };
        let print_hint = async {
            sleep(FORCE_HINT_DELAY).await;
            (self.progress)("waiting for the store to respond; pass --force to restart the node anyway");
            std::future::pending::<!>().await
        };
        tokio::select! {
            joined = &mut joining => joined.map_err(failed),
            () = timed_out => Err(temporary_failure("timed out waiting for the store; the node was not restarted")),
            never = print_hint => never,
        }
    }

    /// Acquires the lock and restarts the node while holding it.
    pub async fn acquire_and_restart(&self, session: &mut LockSession) -> Result<(), SetupError> {
        let mut last_reported = String::new();
        let report_holders = |holders: &[LockQueueEntry]| {
            let names: Vec<&str> = holders.iter().map(|entry| entry.ticket.hostname.as_str()).collect();
            let names = names.join(", ");
            if names != last_reported {
                (self.progress)(&format!("waiting for {names} to release the restart lock"));
                last_reported = names;
            }
        };
        session.acquire(self.deadline, report_holders).await.map_err(temporary_failure)?;
        tokio::select! {
            outcome = self.restart_when_others_are_healthy() => outcome,
            // The lock is lost, so another member may be restarting now.
            _ = muster_lock::keep_alive(session, || {}) => Err(temporary_failure("lost the restart lock before the restart was confirmed; run this command again")),
        }
    }

    /// Restarts the node once all other members are healthy, then waits until it is healthy too.
    async fn restart_when_others_are_healthy(&self) -> Result<(), SetupError> {
        self.poll_member_health_until("the other members are healthy", |members| {
            if !members.iter().any(|member| member.is_local) {
                return Err("this machine is not a store member".into());
            }
            require_healthy(members.iter().filter(|member| !member.is_local))
        })
        .await?;
        restart_node().await?;
        self.poll_member_health_until("the node is healthy", |members| {
            require_healthy(members.iter().filter(|member| member.is_local))
        })
        .await
    }

    async fn poll_member_health_until(
        &self,
        description: &str,
        condition: impl Fn(&[StoreMemberHealth]) -> Result<(), String>,
    ) -> Result<(), SetupError> {
        let addresses: BTreeSet<IpAddr> =
            facts::routable_addresses().iter().filter_map(|text| text.parse().ok()).collect();
        let mut last_reported = String::new();
        loop {
            let members = probe_members(&self.client, &addresses).await;
            let reason =
                match members.map_err(|error| error.to_string()).and_then(|members| condition(&members)) {
                    Ok(()) => return Ok(()),
                    Err(reason) => reason,
                };
            if self.deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                return Err(temporary_failure(format!("timed out waiting until {description}: {reason}")));
            }
            if reason != last_reported {
                (self.progress)(&format!("waiting until {description}: {reason}"));
                last_reported = reason;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

fn require_healthy<'a>(members: impl Iterator<Item = &'a StoreMemberHealth>) -> Result<(), String> {
    let unhealthy: Vec<&str> =
        members.filter(|member| !member.healthy).map(|member| member.name.as_str()).collect();
    if unhealthy.is_empty() {
        Ok(())
    } else {
        Err(format!("health check failed for {}", unhealthy.join(", ")))
    }
}

/// Restarts the node through systemd and waits until it serves. A leader transfers leadership as it stops.
pub async fn restart_node() -> Result<(), SetupError> {
    let to_error =
        |error: muster_systemd::BusError| failed(format!("{STORE_UNIT}: {}", format_error_chain(&error)));
    let unit: UnitName = STORE_UNIT.parse().map_err(failed)?;
    let systemd = systemd1::connect(Bus::system()).await.map_err(to_error)?;
    match systemd.restart(&unit, &|| {}).await.map_err(to_error)? {
        JobResult::Done if wait_until_store_ready().await => Ok(()),
        JobResult::Done => Err(failed(format!(
            "{STORE_UNIT} exited after its restart (run `journalctl -u muster-store` for details)"
        ))),
        other => Err(failed(format!(
            "cannot restart {STORE_UNIT}: {} (run `journalctl -u muster-store` for details)",
            other.as_str()
        ))),
    }
}
