//! The cluster's certificate authority. It signs requests from machines and users, and chooses the names in their
//! certificates. Works only in memory; callers handle files, HTTP and the store.

mod error;
mod issuer;
mod key;
mod request;
mod subject;
mod trusted_authorities;

pub use error::AuthorityError;
pub use issuer::{CERTIFICATE_LIFETIME, CertificateAuthority, new_admission_id};
pub use key::PrivateKey;
pub use request::SigningRequest;
pub use subject::{CertificateSubject, STORE_DNS_NAME, machine_dns_name};
pub use trusted_authorities::{TrustedAuthorities, is_cluster_ca, issuer_fingerprint, pair_cas_with_keys};

#[cfg(test)]
mod tests;
