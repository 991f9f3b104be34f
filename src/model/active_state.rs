//! systemd's `ActiveState` of a unit, and the definitions of "running" and "stopped".

use std::fmt;

use serde::{Deserialize, Serialize, Serializer};

/// A unit's state as in org.freedesktop.systemd1(5). Its JSON is systemd's word.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(from = "String")]
pub enum ActiveState {
    Active,
    Reloading,
    /// The unit is active, and systemd is changing the mounts in its namespace.
    Refreshing,
    Inactive,
    Failed,
    Activating,
    Deactivating,
    /// Any other word, such as `maintenance`. The unit counts as neither running nor stopped.
    Other(String),
}

impl ActiveState {
    /// Every state except [`Self::Other`].
    pub const NAMED: [Self; 7] = [
        Self::Active,
        Self::Reloading,
        Self::Refreshing,
        Self::Inactive,
        Self::Failed,
        Self::Activating,
        Self::Deactivating,
    ];

    /// Returns the state that an agent reports while systemd does not respond.
    pub fn unknown() -> Self {
        Self::Other("unknown".into())
    }

    pub fn as_str(&self) -> &str {
        match self {
            Self::Active => "active",
            Self::Reloading => "reloading",
            Self::Refreshing => "refreshing",
            Self::Inactive => "inactive",
            Self::Failed => "failed",
            Self::Activating => "activating",
            Self::Deactivating => "deactivating",
            Self::Other(word) => word,
        }
    }

    /// Returns whether the unit has started and is not stopping, as `systemctl is-active` does.
    pub fn is_running(&self) -> bool {
        matches!(self, Self::Active | Self::Reloading | Self::Refreshing)
    }

    /// A `oneshot` service counts as starting until it exits.
    pub fn is_starting(&self) -> bool {
        *self == Self::Activating
    }

    pub fn is_running_or_starting(&self) -> bool {
        self.is_running() || self.is_starting()
    }

    pub fn is_stopping(&self) -> bool {
        *self == Self::Deactivating
    }

    /// Returns whether the unit is inactive or has failed. In any other state it may have processes.
    pub fn is_stopped(&self) -> bool {
        matches!(self, Self::Inactive | Self::Failed)
    }

    pub fn is_inactive(&self) -> bool {
        *self == Self::Inactive
    }

    pub fn is_failed(&self) -> bool {
        *self == Self::Failed
    }
}

impl From<&str> for ActiveState {
    fn from(word: &str) -> Self {
        Self::NAMED
            .into_iter()
            .find(|state| state.as_str() == word)
            .unwrap_or_else(|| Self::Other(word.into()))
    }
}

impl From<String> for ActiveState {
    fn from(word: String) -> Self {
        word.as_str().into()
    }
}

impl fmt::Display for ActiveState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl Serialize for ActiveState {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_word_keeps_its_json_and_has_one_meaning() {
        for (word, is_running, is_stopped) in [
            ("active", true, false),
            ("reloading", true, false),
            ("refreshing", true, false),
            ("inactive", false, true),
            ("failed", false, true),
            ("activating", false, false),
            ("deactivating", false, false),
            ("maintenance", false, false),
            ("", false, false),
        ] {
            let state: ActiveState = serde_json::from_value(word.into()).unwrap();
            assert_eq!(serde_json::to_value(&state).unwrap(), word);
            assert_eq!((state.is_running(), state.is_stopped()), (is_running, is_stopped), "{word}");
        }
    }
}
