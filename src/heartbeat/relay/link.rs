//! The wrapper's end of the socket.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::io::BufReader;
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep};

use super::{Connection, Reply, RunEnd, RunIntroduction, RunMessage, SOCKET_NAME};
use crate::supervise::Pulse;

/// Time for which a result waits for an agent that may be starting.
const AGENT_START_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug, thiserror::Error)]
pub enum RelayError {
    #[error("no agent answers on this machine: {0}")]
    NoAgent(#[from] io::Error),
    #[error("{0}")]
    Refused(String),
}

pub struct AgentLink {
    socket: PathBuf,
    pub introduction: RunIntroduction,
    connection: Option<Connection>,
    /// Whether an agent has ever taken on this run.
    pub was_accepted: bool,
}

impl AgentLink {
    /// Connects on first use.
    pub fn new(run_directory: &Path, introduction: RunIntroduction) -> Self {
        Self { socket: run_directory.join(SOCKET_NAME), introduction, connection: None, was_accepted: false }
    }

    pub async fn send_pulse(&mut self, pulse: Pulse) -> Result<(), RelayError> {
        self.connection = Some(self.send(&RunMessage::Pulse(pulse)).await?);
        Ok(())
    }

    /// Returns once the agent has the result on its disk. Waits for an absent agent if it has known the run, or if the caller
    /// has no other way to the store.
    pub async fn send_end(&mut self, end: RunEnd) -> Result<(), RelayError> {
        let should_wait = (self.was_accepted || self.introduction.endpoints.is_none()) && !end.was_stopped;
        let deadline = Instant::now() + AGENT_START_TIMEOUT;
        loop {
            let sent = async { read_reply(&mut self.send(&RunMessage::End(end)).await?).await };
            match sent.await {
                Err(RelayError::NoAgent(_)) if should_wait && Instant::now() < deadline => {
                    sleep(RETRY_DELAY).await
                }
                outcome => return outcome,
            }
        }
    }

    async fn send(&mut self, message: &RunMessage) -> Result<Connection, RelayError> {
        if let Some(mut connection) = self.connection.take()
            && connection.send(message).await.is_ok()
        {
            return Ok(connection);
        }
        let mut connection = Connection(BufReader::new(UnixStream::connect(&self.socket).await?));
        connection.send(&self.introduction).await?;
        read_reply(&mut connection).await?;
        self.was_accepted = true;
        connection.send(message).await?;
        Ok(connection)
    }
}

async fn read_reply(connection: &mut Connection) -> Result<(), RelayError> {
    connection.receive_soon::<Reply>().await?.map_err(RelayError::Refused)
}
