//! The reasons for which a change is refused or fails. Front ends map the variants to their statuses.

use muster_base::ids::UnitName;
use muster_client::{ClientError, RecordError};
use muster_model::ParseRecordError;
use muster_model::unitfile::UnitFileError;
use muster_schedule::disruption::BudgetError;

#[derive(Debug, thiserror::Error)]
pub enum OpsError {
    #[error(transparent)]
    Store(#[from] ClientError),
    #[error("unit {0} not found; run `muster unit ls -a` to list all units; a template ends in @")]
    UnknownUnit(UnitName),
    #[error("{0}")]
    UnknownRevision(String),
    /// The store hides keys that start with `_` from listings, so no agent would see the unit.
    #[error("unit name \"{0}\" must not begin with '_'")]
    HiddenName(UnitName),
    #[error("unit name {unit} is reserved: {reason}")]
    ReservedName { unit: UnitName, reason: String },
    #[error("{0} is a template: specify an instance, such as {example}, or add Replicas= to the unit file", example = .0.as_str().replace('@', "@1"))]
    TemplateWithoutReplicas(UnitName),
    #[error("{unit}: {cause}")]
    InvalidFile { unit: UnitName, cause: Box<UnitFileError> },
    /// A disruption budget has no room. The caller may override this.
    #[error("nothing was changed: {0}")]
    OverBudget(String),
    /// The plan has questions that the user has not answered.
    #[error("nothing was changed, because this needs an answer: {}", .0.join(" "))]
    Unconfirmed(Vec<String>),
    /// Another client has changed what the user saw.
    #[error("nothing was changed: another client has changed {0} in the meantime")]
    Stale(String),
    /// Every compare-and-swap attempt lost to a concurrent change.
    #[error("cannot update {0}: too many concurrent changes; nothing was changed")]
    Conflict(String),
    /// The request is invalid in any cluster.
    #[error("{0}")]
    Usage(String),
    /// The unit or the change failed validation.
    #[error("{0}")]
    Refused(String),
    /// Stored data is missing or cannot be parsed.
    #[error("{0}")]
    Corrupt(String),
}

impl OpsError {
    pub(super) fn refused(unit: &UnitName, reason: impl std::fmt::Display) -> Self {
        Self::Refused(format!("{unit}: {reason}"))
    }

    pub fn is_usage(&self) -> bool {
        matches!(self, Self::Usage(_) | Self::HiddenName(_) | Self::TemplateWithoutReplicas(_))
    }
}

impl From<ParseRecordError> for OpsError {
    fn from(error: ParseRecordError) -> Self {
        Self::Corrupt(error.to_string())
    }
}

impl From<RecordError> for OpsError {
    fn from(error: RecordError) -> Self {
        match error {
            RecordError::Store(cause) => cause.into(),
            RecordError::Invalid(cause) => cause.into(),
            RecordError::Contended(key) => Self::Conflict(key),
        }
    }
}

impl From<BudgetError> for OpsError {
    fn from(error: BudgetError) -> Self {
        match error {
            BudgetError::Store(cause) => cause.into(),
            BudgetError::Exhausted { .. } => Self::OverBudget(error.to_string()),
            BudgetError::Unreadable { .. } => Self::Corrupt(error.to_string()),
            BudgetError::Update(cause) => cause.into(),
        }
    }
}
