//! The local socket over which `muster heartbeat` reports through its machine's agent.
//!
//! The kernel tells the agent the caller's user, so a job needs no certificate and no configuration. The agent keeps each result
//! on disk until the store has it.
//!
//! A connection serves one run, in lines of JSON: the wrapper sends a [`RunIntroduction`] and gets a [`Reply`], sends a
//! [`Pulse`] at each heartbeat interval, and ends with a [`RunEnd`], which gets another reply. If the agent restarts, the
//! wrapper connects again.

mod link;
mod server;

use std::io;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

use muster_base::clock::wall_time;
use muster_base::ids::MachineId;
use muster_model::records::expectation::{Interruption, Receipt};
use muster_model::records::heartbeat::{HeartbeatName, HeartbeatSource, ServiceInfo};
use muster_model::watched_jobs::JobResult;

use crate::supervise::{LoggingHeartbeatSender, Pulse};

pub use link::{AgentLink, RelayError};
pub use server::RelayServer;

/// Name of the socket in the agent's run directory. tmpfiles.d removes it at boot, so an agent that finds none knows that the
/// jobs in its file belong to an earlier boot.
const SOCKET_NAME: &str = "jobs.sock";
const MAX_LINE_BYTES: u64 = 16 << 10;
/// Time for which the agent lets a wrapper wait for the store.
const STORE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which each side waits for a line that is due.
const LINE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RunIntroduction {
    pub name: HeartbeatName,
    pub source: HeartbeatSource,
    /// Seconds.
    pub ttl: u64,
    pub pid: Option<u32>,
    pub service_info: ServiceInfo,
    /// The machine that the command line names.
    pub machine: Option<MachineId>,
    /// The store that the caller can report to by itself, if any.
    pub endpoints: Option<Vec<String>>,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct RunEnd {
    /// Exit status, as a shell reports it.
    pub status: u8,
    /// The command was told to stop.
    pub was_stopped: bool,
    pub is_shutting_down: bool,
    pub duration_seconds: Option<u32>,
    /// Whether health checks decide on the heartbeat.
    pub has_checks: bool,
}

impl RunEnd {
    /// Returns the result of a run that has just ended. A job that was told to stop has not done its work, even if it has
    /// exited with 0.
    pub fn to_result(self) -> JobResult {
        const TERMINATED: u8 = 128 + Signal::SIGTERM as u8;
        let receipt = Receipt {
            is_retried: true,
            duration_seconds: self.duration_seconds,
            interruption: self.is_shutting_down.then_some(Interruption::Reboot),
            ..Receipt::new(
                wall_time(),
                if self.was_stopped && self.status == 0 { TERMINATED } else { self.status },
            )
        };
        JobResult { receipt, was_stopped: self.was_stopped, is_inferred: false }
    }

    pub(crate) fn is_success(self) -> bool {
        self.status == 0 && !self.was_stopped
    }

    /// Deletes the heartbeat's key after an intended exit. After a failure, lets it expire, so that watchers see `lost`.
    pub(crate) async fn finish_heartbeat(self, sender: &mut LoggingHeartbeatSender) {
        if self.status == 0 || self.was_stopped {
            sender.stop().await;
        } else {
            sender.expire(!self.has_checks).await;
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum RunMessage {
    Pulse(Pulse),
    End(RunEnd),
}

/// An error is the reason for a refusal, as a sentence for the user.
type Reply = Result<(), String>;

struct Connection(BufReader<UnixStream>);

impl Connection {
    async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let line = serde_json::to_string(message)? + "\n";
        tokio::time::timeout(LINE_TIMEOUT, self.0.write_all(line.as_bytes())).await?
    }

    async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let mut line = Vec::new();
        (&mut self.0).take(MAX_LINE_BYTES).read_until(b'\n', &mut line).await?;
        Ok(serde_json::from_slice(&line)?)
    }

    async fn receive_soon<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        tokio::time::timeout(LINE_TIMEOUT, self.receive()).await?
    }
}
