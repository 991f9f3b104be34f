//! Errors of the reboot coordinator.

use muster_base::util::error_chain::format_error_chain;
use muster_client::{ClientError, RecordError};
use muster_cluster::id_claim::DuplicateMachineId;
use muster_cluster::patch::PatchRecordError;
use muster_model::ParseRecordError;
use muster_model::records::reboot::RebootGroup;
use muster_systemd::BusError;

use super::policy::lifecycle::InvalidTransition;
use super::policy::semaphore::SemaphoreError;

#[derive(Debug, thiserror::Error)]
pub enum RebootError {
    /// A request to the store failed.
    #[error("cannot {doing}: {cause}")]
    Store {
        /// The failed operation, such as `read the reboot lock`.
        doing: &'static str,
        cause: Box<ClientError>,
    },
    #[error(transparent)]
    Semaphore(#[from] SemaphoreError),
    /// Every compare-and-swap attempt on the lock lost a race.
    #[error("cannot update the reboot lock: too many concurrent changes")]
    Contended,
    #[error(
        "reboot group \"{0}\" does not exist; set `group` in a machine's [rebootd] settings, or create the group with \
         `muster reboot set-max`"
    )]
    NoGroup(String),
    /// A record is malformed, possibly after a manual edit.
    #[error("cannot parse the value of {key}: {cause}")]
    Record { key: String, cause: serde_json::Error },
    #[error(transparent)]
    Patch(#[from] PatchRecordError),
    /// A call to systemd or logind failed.
    #[error("{}", format_error_chain(.0))]
    Bus(#[from] BusError),
    /// Local system information could not be read.
    #[error("cannot read {what}: {cause}")]
    Machine { what: &'static str, cause: std::io::Error },
    /// Another machine has the same machine id. This machine must not change the reboot record or the lock held under
    /// that id.
    #[error(transparent)]
    Duplicate(#[from] DuplicateMachineId),
    /// The machine has an unfinished reboot in its former group.
    #[error("this machine has an unfinished reboot in group {0}")]
    Unfinished(RebootGroup),
    /// A bug in the coordinator.
    #[error(transparent)]
    InvalidTransition(#[from] InvalidTransition),
}

impl RebootError {
    /// Returns a closure for `map_err` that wraps a store error. `operation` says what failed, such as `read the reboot
    /// lock`.
    pub fn store(operation: &'static str) -> impl FnOnce(ClientError) -> Self {
        move |cause| Self::Store { doing: operation, cause: Box::new(cause) }
    }
}

impl From<RecordError> for RebootError {
    fn from(error: RecordError) -> Self {
        match error {
            RecordError::Store(cause) => Self::store("change the reboot lock")(cause),
            RecordError::Invalid(ParseRecordError { key, cause }) => Self::Record { key, cause },
            RecordError::Contended(_) => Self::Contended,
        }
    }
}
