//! Records of `muster kv forget`. The command stores a request; each member erases its own files and stores a report.

use serde::{Deserialize, Serialize};

pub const ERASURE_REQUESTS_DIR: &str = "/muster/erasures/requests";
pub const ERASURE_REPORTS_DIR: &str = "/muster/erasures/members";

/// Asks all members to erase the values that a key had before the request was written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasureRequest {
    /// Path with a leading and without a trailing slash; empty for the root.
    pub key: String,
    #[serde(default)]
    pub recursive: bool,
}

impl ErasureRequest {
    pub fn covers(&self, key: &[u8]) -> bool {
        key.strip_prefix(self.key.as_bytes())
            .is_some_and(|rest| rest.is_empty() || self.recursive && rest.starts_with(b"/"))
    }
}

/// Requests, each with the store index at which it was written.
#[derive(Clone, Debug, Default)]
pub struct Erasures(pub Vec<(u64, ErasureRequest)>);

impl Erasures {
    /// Returns whether the change of `key` at store index `index` must lose its values.
    pub fn cover(&self, key: &[u8], index: u64) -> bool {
        self.0.iter().any(|(requested_at, request)| index < *requested_at && request.covers(key))
    }

    pub fn last_index(&self) -> Option<u64> {
        self.0.iter().map(|(index, _)| *index).max()
    }
}

/// One member's progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasureReport {
    /// The member has carried out all requests up to this store index.
    pub index: u64,
    /// Reason why the last attempt at later requests failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl ErasureReport {
    /// Returns the key for a member id in hexadecimal.
    pub fn key(member: &str) -> String {
        format!("{ERASURE_REPORTS_DIR}/{member}")
    }

    /// Parses a report that was written at `modified_index`. An invalid report, or one that was copied from a store with
    /// higher indexes, counts as no progress.
    pub fn parse(json: &[u8], modified_index: u64) -> Self {
        serde_json::from_slice(json).ok().filter(|it: &Self| it.index < modified_index).unwrap_or_default()
    }
}
