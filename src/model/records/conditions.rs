//! The scheduler's decisions about a unit that follows keys, heartbeats or other units. They are part of the unit's
//! placement, or of each assignment of a global unit.

use std::fmt;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::RecordTime;
use crate::options::conditions::Condition;
use crate::tree::DirectoryTree;

/// A sum of digests of this length is an exact number in every JSON reader.
const DIGEST_BYTES: usize = 5;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConditionState {
    /// The last start that the conditions have allowed. Any other start needs a new permit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub permit: Option<StartPermit>,
    /// The unit is only loaded until its conditions hold. Its next start has exactly the next generation, which the agent
    /// installs in advance, so that the start needs no daemon-reload.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    /// Set without `stopped` if an earlier copy keeps running, or if the unit is a scheduled job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waits_for: Option<ConditionWait>,
    /// A key of `RestartOn=` has changed, and the unit has not restarted yet.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub restart_pending: bool,
    /// Why a started copy cannot follow its keys: a missing right, or the condition that its restart waits for.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub obstacle: String,
    /// Human-readable change that has caused the last start, restart or reload.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cause: String,
    /// The user who changed the key in `waits_for` or `cause`, if the store's journal knows.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub changed_by: Option<String>,
    #[serde(skip_serializing_if = "KeyDigests::is_empty")]
    pub digests: KeyDigests,
}

impl ConditionState {
    /// Returns why the unit waits, with the user who changed the key.
    pub fn wait_reason(&self) -> Option<String> {
        self.waits_for.as_ref().map(|wait| self.with_author(&wait.reason))
    }

    pub fn with_author(&self, text: &str) -> String {
        self.changed_by.as_ref().map_or(text.into(), |user| format!("{text} (changed by {user})"))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartPermit {
    pub generation: u64,
    #[serde(rename = "request")]
    pub unit_generation: u64,
    pub hash: String,
    /// The agent process that may make the start. After a boot, the conditions are therefore checked again.
    pub agent_session: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConditionWait {
    /// The first unmet condition, with its specifiers expanded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<String>,
    /// Human-readable state of the condition. It never has a key's actual value.
    pub reason: String,
    pub kind: WaitKind,
    pub since: RecordTime,
    /// Generation of the unit record that the decision is based on.
    #[serde(rename = "request")]
    pub unit_generation: u64,
}

impl ConditionWait {
    pub fn parse_condition(&self) -> Option<Condition> {
        self.condition.as_ref()?.parse().ok()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WaitKind {
    /// The wait is a normal state, as that of a standby or a unit behind a flag.
    Idle,
    /// The wait should end by itself soon.
    Transient,
    /// A heartbeat or unit is missing.
    Dependency,
    /// An operator must grant a right or correct a value.
    Error,
}

/// Digests of the keys that a copy has last acted on; 0 if the option names no key. Comparing them replaces watching for
/// changes, so a missed change counts once, and a rewritten value not at all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyDigests {
    pub restart: u64,
    pub reload: u64,
    pub environment: u64,
}

impl KeyDigests {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Returns a digest of the names and values at and below `path`. An option's digest is the sum over its paths.
pub fn key_digest(tree: &DirectoryTree, path: &str) -> u64 {
    let mut digest = Sha256::new();
    let texts = tree.files_at(path).flat_map(|(key, file)| [key.as_str(), &file.value]);
    for text in std::iter::once(path).chain(texts) {
        digest.update((text.len() as u64).to_le_bytes());
        digest.update(text);
    }
    digest.finalize()[..DIGEST_BYTES].iter().fold(0, |sum, byte| (sum << 8) | u64::from(*byte))
}

impl fmt::Display for ConditionState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.wait_reason() {
            Some(reason) => write!(f, "waiting: {reason}"),
            None if self.restart_pending && self.obstacle.is_empty() => {
                write!(f, "restart pending until other copies are healthy and budgets allow: {}", self.cause)
            }
            None if self.restart_pending => write!(f, "restart pending: {}", self.obstacle),
            None if !self.obstacle.is_empty() => write!(f, "not following its keys: {}", self.obstacle),
            None if self.cause.is_empty() => f.write_str("no condition is unmet"),
            None => f.write_str(&self.with_author(&self.cause)),
        }
    }
}
