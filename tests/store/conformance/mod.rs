//! Sends the same requests to a Muster node ("ours") and to Debian's etcd ("theirs") and compares the responses.
//! `known_differences` lists the intentional differences.

mod auth;
mod compare;
mod expiry;
mod forms;
mod identity;
mod known_differences;
mod members;
mod mix;
mod operations;
mod pair;
mod paths;
mod removals;
mod routes;
mod statistics;
mod values;
mod watches;
mod wire;

pub use compare::difference;
pub use pair::ServerPair;
