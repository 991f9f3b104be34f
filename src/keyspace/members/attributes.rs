//! Attributes that members publish about themselves. Membership itself is defined by the member list.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use muster_format::Version;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct MemberAttributes {
    pub name: String,
    pub client_urls: Vec<String>,
    /// Highest version that the member supports.
    pub version: Version,
    /// Dummy field that upgrade tests use to simulate a newer Muster version.
    #[cfg(feature = "test-hooks")]
    #[serde(default, skip_serializing_if = "muster_format::is_encoding_before_next_version")]
    pub remark: Option<String>,
}

muster_format::extendable!(MemberAttributes);

/// Published attributes by member id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberAttributeMap(BTreeMap<u64, MemberAttributes>);

impl MemberAttributeMap {
    pub fn get(&self, id: u64) -> Option<&MemberAttributes> {
        self.0.get(&id)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn publish(&mut self, id: u64, attributes: MemberAttributes) {
        self.0.insert(id, attributes);
    }

    /// Sets the dummy field that upgrade tests use to simulate a newer Muster version.
    #[cfg(feature = "test-hooks")]
    pub(crate) fn set_upgrade_test_field(&mut self, id: u64, text: &str) {
        if let Some(attributes) = self.0.get_mut(&id) {
            attributes.remark = Some(text.into());
        }
    }

    pub(crate) fn remove(&mut self, id: u64) {
        self.0.remove(&id);
    }
}
