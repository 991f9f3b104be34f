//! Member listing, membership changes and the cluster version.

pub(crate) mod change;
pub(crate) mod list;
pub(crate) mod peer_urls;
pub(crate) mod version;
