//! The `store.audit` setting.

use serde::Deserialize;

/// Selects which requests are written to the audit log while access control is enabled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AuditScope {
    Off,
    /// All writes except TTL refreshes.
    #[default]
    Changes,
    /// All writes, including TTL refreshes.
    All,
}
