//! CA rotation without downtime.
//!
//! Machines first trust the new CA alongside the old one, then get certificates from it, and finally drop the old CA.
//! Progress is kept in the store, so any store member can resume after the driver crashes.

mod driver;
mod status;

pub use driver::CaRotation;
pub use status::{CertificateHolder, RotationProgress, RotationStatus};
