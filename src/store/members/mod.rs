//! Member listing, membership changes and the cluster version.

pub mod change;
pub mod list;
pub mod peer_urls;
pub mod version;
