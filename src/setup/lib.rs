//! Procedures that set up this machine: `install`, `init`, `join` and `leave`, its certificates, and restarts of its
//! store node. [`remote`] runs them on other machines. [`restore`] fills a cluster from a backup, and [`demo`] simulates one.
//!
//! These procedures combine the files of `enrollment` with the store and Muster's own services. Each can be repeated after a
//! failure, and reports its steps through a [`Progress`] function.

pub mod address;
pub mod certificates;
pub mod demo;
pub mod host;
pub mod init;
pub mod install;
pub mod join;
pub mod leave;
pub mod machine_id;
mod promotion;
pub mod remote;
pub mod resolver;
pub mod restart;
pub mod restore;
pub mod services;
pub mod store_node;
pub mod tokens;

use std::fmt::Display;

use url::Url;

use muster_agent::units::files::AgentFileError;
use muster_client::{ClientError, RecordError};
use muster_config::ConfigError;
use muster_enrollment::{EnrollmentDir, EnrollmentError};
use muster_trust::authority::AuthorityError;
use muster_trust::token::TokenError;

use host::LocalMachine;

/// Receives one line for the operator about a step or a wait.
pub type Progress = fn(&str);

#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// An argument is invalid, or the procedure does not apply to this user or machine.
    #[error("{0}")]
    Usage(String),
    /// A wait has timed out or was interrupted.
    #[error("{0}")]
    Temporary(String),
    /// A step has failed; the text says what to do.
    #[error("{0}")]
    Failed(String),
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Store(#[from] ClientError),
    #[error(transparent)]
    Enrollment(#[from] EnrollmentError),
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error(transparent)]
    AgentFile(#[from] AgentFileError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Update(#[from] RecordError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

fn failed(reason: impl Display) -> SetupError {
    SetupError::Failed(reason.to_string())
}

fn usage(reason: impl Display) -> SetupError {
    SetupError::Usage(reason.to_string())
}

/// A machine that is about to create or join a cluster.
pub struct MachineSetup {
    pub directory: EnrollmentDir,
    pub host: LocalMachine,
    /// Host in the URLs at which other machines reach this one.
    pub advertised_host: String,
    pub progress: Progress,
}

pub fn require_root() -> Result<(), SetupError> {
    if nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    Err(usage("run this command as root: it writes to /etc/muster and starts units"))
}

fn parse_urls(texts: &[String]) -> Result<Vec<Url>, SetupError> {
    texts.iter().map(|text| Url::parse(text).map_err(|e| failed(format!("{text}: {e}")))).collect()
}
