//! The cluster's desired state: unit files, unit records and machine settings. All commands and APIs change them through
//! this module.

mod adoption;
mod change;
mod folder;
mod history;
mod settings;
mod submit;
mod text;
mod update;

pub use adoption::{release_adopted_units, require_not_adopted};
pub use change::{
    delete_unit_records, require_record, set_replica_count, update_record_from_cached, update_unit_record,
    update_unit_records,
};
pub use folder::set_unit_source_folder;
pub use history::{current_user_at_host, parse_unit_for_rollback, read_revision, revisions};
pub use settings::update_machine_settings;
pub use submit::{
    create_unit, delete_unused_unit_files, replace_unit_file, replace_unit_file_with_author,
    retire_replaced_versions, retry_rolling_update,
};
pub use text::{
    ParsedUnit, StoredUnit, find_record, parse_unit, read_raw_record, read_record, read_stored_unit_file,
};
pub use update::modify_update_request;

use crate::client::ClientError;
use crate::ids::UnitName;

#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    #[error(transparent)]
    Store(#[from] ClientError),
    #[error("unit {0} not found; run `muster unit ls -a` to list all units")]
    UnknownUnit(UnitName),
    /// Every compare-and-swap attempt lost to a concurrent change.
    #[error("cannot update {0}: too many concurrent changes; nothing was changed")]
    Conflict(String),
    /// The unit or the change failed validation.
    #[error("{0}")]
    Refused(String),
    /// Stored data is missing or cannot be parsed.
    #[error("{0}")]
    Corrupt(String),
}

impl RegistryError {
    fn refused(unit: &UnitName, reason: impl std::fmt::Display) -> Self {
        Self::Refused(format!("{unit}: {reason}"))
    }
}
