//! The error type of commands, and their exit statuses.

use std::any::Any;
use std::fmt::Display;
use std::io::ErrorKind;
use std::process::ExitStatus;

use muster_base::util::exit_status::{CANNOT_RUN_STATUS, shell_status};
use muster_client::{BackupTransferError, ClientError, JournalError, RecordError, StoreFault};
use muster_config::ConfigError;
use muster_daemon::logging::LogFilterError;
use muster_enrollment::EnrollmentError;
use muster_heartbeat::HeartbeatError;
use muster_heartbeat::wrapper::WrapperError;
use muster_lock::{LockSessionError, RunError};
use muster_ops::OpsError;
use muster_reboot::RebootError;
use muster_schedule::disruption::BudgetError;
use muster_setup::SetupError;
use muster_store::backup::file::BackupFileError;

/// Exit status for invalid usage or configuration (sysexits.h).
pub(crate) const EX_USAGE: u8 = 64;

/// Exit status for a temporary failure (sysexits.h): a timeout, an interruption or the loss of the restart lock.
const EX_TEMPFAIL: u8 = 75;

/// A command's failure: one line for standard error and the exit status.
#[derive(Clone, Debug)]
pub struct Failure {
    pub code: u8,
    /// Error message for the user, including what to do next. If it is empty, the command fails without printing a
    /// message.
    pub message: String,
    /// Selects a hint about the client's settings. Only `From` finds it in an error.
    pub fault: Option<StoreFault>,
}

impl Failure {
    /// Creates a runtime failure with status 1.
    pub fn new(message: impl Display) -> Self {
        Self::with_code(1, message)
    }

    /// Creates a usage or configuration failure with status 64.
    pub fn usage(message: impl Display) -> Self {
        Self::with_code(EX_USAGE, message)
    }

    pub fn with_code(code: u8, message: impl Display) -> Self {
        Self { code, message: message.to_string(), fault: None }
    }
}

/// Converts a child process's exit status into a result that makes `muster` exit silently with the same status.
pub fn propagate_exit_status(status: ExitStatus) -> Result<(), Failure> {
    match shell_status(status) {
        0 => Ok(()),
        code => Err(Failure::with_code(code, "")),
    }
}

/// Lets `?` convert any error. The status is 64 for invalid usage or configuration, 75 for a temporary failure, 127 for
/// a program that cannot be run, and else 1.
impl<E: Display + Any> From<E> for Failure {
    fn from(error: E) -> Self {
        let any: &dyn Any = &error;
        let is_usage = any.is::<ConfigError>()
            || any.is::<LogFilterError>()
            || any.downcast_ref().is_some_and(OpsError::is_usage)
            || matches!(any.downcast_ref(), Some(RunError::NoSystemd))
            || matches!(any.downcast_ref(), Some(BackupFileError::NotAFile(_)));
        let cannot_run = matches!(any.downcast_ref(), Some(RunError::Spawn(..)))
            || matches!(any.downcast_ref(), Some(WrapperError::Spawn(..)));
        match any.downcast_ref() {
            Some(SetupError::Temporary(_)) => Self::with_code(EX_TEMPFAIL, error),
            Some(SetupError::Usage(_) | SetupError::Config(_)) => Self::usage(error),
            _ if matches!(any.downcast_ref(), Some(OpsError::OverBudget(_))) => {
                Self::new(format!("{error}; use --force to override"))
            }
            _ if cannot_run => Self::with_code(CANNOT_RUN_STATUS, error),
            _ if is_usage => Self::usage(error),
            _ => Self { fault: find_store_fault(any), ..Self::new(&error) },
        }
    }
}

/// Returns the fault of the client error that `error` is or wraps.
fn find_store_fault(error: &dyn Any) -> Option<StoreFault> {
    macro_rules! look_into {
        ($cause:ident: $($wrapper:pat),+) => {
            $(if let Some($wrapper) = error.downcast_ref() { return $cause.fault(); })+
        };
    }
    look_into!(cause:
        BackupTransferError::Client(cause),
        BudgetError::Store(cause) | BudgetError::Update(RecordError::Store(cause)),
        EnrollmentError::Store(cause) | EnrollmentError::Renewal { cause, .. },
        HeartbeatError::Store { cause, .. },
        JournalError::Client(cause),
        LockSessionError::Store(cause),
        OpsError::Store(cause),
        RebootError::Store { cause, .. },
        RecordError::Store(cause),
        SetupError::Store(cause) | SetupError::Update(RecordError::Store(cause))
    );
    error.downcast_ref().and_then(ClientError::fault)
}

/// Returns the failure to listen with `message`. If the address is in use, adds that `service` may already be running.
pub(super) fn listen_failure(service: &str, kind: ErrorKind, message: impl Display) -> Failure {
    match kind {
        ErrorKind::AddrInUse => Failure::new(format!(
            "{message}; {service} or another program is already running there (run `ss -tulpn` to see which)"
        )),
        _ => Failure::new(message),
    }
}
