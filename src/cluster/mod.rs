//! The cluster's records as the services read them.

pub mod id_claim;
