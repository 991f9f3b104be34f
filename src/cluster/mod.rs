//! The cluster's records as the services read them.

mod enrolled;
pub mod id_claim;
mod machine_lookup;
pub mod patch;

pub use enrolled::EnrolledMachines;
pub use machine_lookup::MachineLookup;
