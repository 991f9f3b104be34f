//! `[store]`: one node of the replicated store.

mod audit;
mod authority;
mod bootstrap;
mod fragment;
mod join;
mod legacy;
mod settings;
pub mod urls;

pub use audit::AuditScope;
pub use authority::{AuthorityFiles, AuthorityFragment};
pub use bootstrap::{BootstrapMethod, DiscoveryFallback, SrvDiscovery, UrlDiscovery};
pub use fragment::StoreFragment;
pub use settings::StoreSettings;
