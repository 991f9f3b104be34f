//! Passwords, the audit log and the issuing of certificates.

pub(super) mod admission;
pub mod audit;
pub(super) mod passwords;
