//! The etcd release that a node reports. Clients choose their behavior by it.

use std::fmt;

use super::StoreFragment;
use super::fragment::setting_default;
use super::urls::setting_error;
use crate::ConfigError;

/// Major, minor and patch number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EtcdVersion([u16; 3]);

impl EtcdVersion {
    pub fn from_settings(fragment: &StoreFragment) -> Result<Self, ConfigError> {
        let text = fragment.etcd_version.clone().unwrap_or_else(|| setting_default("etcd_version"));
        let numbers: Option<Vec<u16>> = text.split('.').map(|number| number.parse().ok()).collect();
        let version = numbers.and_then(|numbers| numbers.try_into().ok()).map(Self);
        version.ok_or_else(|| {
            setting_error("etcd_version", format!("\"{text}\" is not a version such as 3.4.23"))
        })
    }

    /// Returns `major.minor`.
    pub fn series(self) -> String {
        format!("{}.{}", self.0[0], self.0[1])
    }

    /// Returns `major.minor.0`, which etcd reports as the version of the cluster and of its storage.
    pub fn first_of_series(self) -> String {
        format!("{}.0", self.series())
    }
}

impl fmt::Display for EtcdVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.series(), self.0[2])
    }
}
