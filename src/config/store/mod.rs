//! `[store]`: one node of the replicated store.

mod audit;
mod auth_token;
mod authority;
mod bootstrap;
mod client_api;
mod declare;
mod etcd_version;
mod fragment;
mod join;
mod journal;
mod legacy;
mod retention;
mod settings;
pub(crate) mod urls;
mod v3;

pub use audit::AuditScope;
pub use auth_token::{AuthTokenSettings, JwtSettings};
pub use authority::AuthorityFiles;
pub(crate) use authority::AuthorityFragment;
pub use bootstrap::{BootstrapMethod, DiscoveryFallback, SrvDiscovery};
pub use client_api::{ClientApiSettings, MAX_HTTP2_STREAMS};
pub use etcd_version::EtcdVersion;
pub use fragment::{STORE_SETTINGS, StoreFragment, StoreTlsFlags};
pub use journal::JournalLimits;
pub use settings::StoreSettings;
pub use v3::{AutoCompaction, V3Settings};
