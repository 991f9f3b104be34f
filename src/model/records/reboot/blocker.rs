//! The conditions that can block a reboot.

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BlockerKind {
    Quorum,
    Budget,
    /// The machine has the last serving copy of a service whose other copies are broken.
    LastCopy,
    /// Only an operator can end the wait, because the reboot would lose a service or the store.
    Lasting,
    #[serde(other)]
    Other,
}

impl BlockerKind {
    /// Returns whether the wait may end when another machine finishes its reboot.
    pub fn ends_with_other_reboots(self) -> bool {
        matches!(self, Self::Quorum | Self::Budget)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RebootBlocker {
    pub kind: BlockerKind,
    /// Human-readable description.
    pub text: String,
}

impl<T: Into<String>> From<T> for RebootBlocker {
    fn from(text: T) -> Self {
        Self { kind: BlockerKind::Other, text: text.into() }
    }
}
