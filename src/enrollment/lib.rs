//! A machine's cluster identity under `/etc/muster`: certificates, keys and the configuration that `muster init` and
//! `muster join` write.
//!
//! This module also renews the certificates and rotates the CA. Files are replaced atomically, and files written by an
//! operator are never overwritten.

mod access;
pub mod certificates;
mod config;
mod error;
mod files;
mod members;
mod renewal;
mod rotation;
mod sealed;
mod sync;

pub use access::insecure_client_settings;
pub use config::{
    AGENT_PORT, CLIENT_PORT, FirstMemberConfig, GeneratedConfig, JoiningMemberConfig, MachineRole, PEER_PORT,
    STORE_DATA_DIR, has_unedited_config, is_generated_config, is_store_loopback_only,
    write_workstation_config,
};
pub use error::EnrollmentError;
pub use files::{EnrollmentDir, EnrollmentFile};
pub use members::{change_member_host, member_host, update_endpoints};
pub use renewal::{LocalCertificate, renew, renew_with_local_ca};
pub use rotation::{CaRotation, CertificateHolder, RotationProgress, RotationStatus};
pub use sync::{fetch_ca_keys, fingerprint_strings, sync_certificates};
