//! Which unit runs on which machine.
//!
//! [`plan()`] decides and never acts: the store, the bus and the clock are out of its reach. The [`engine`] holds a
//! lease so that one machine decides at a time, watches, asks the plan, writes what it says, and tells each machine what
//! follows for it (`assign`).

mod assign;
pub mod balance;
pub mod budget;
pub mod calm;
pub mod cluster;
pub mod contact;
mod copies;
pub mod engine;
mod family;
mod finished;
pub mod fit;
#[cfg(any(test, fuzzing))]
pub mod fuzz_test;
mod lease;
mod ledger;
mod metrics;
mod placing;
pub mod plan;
mod proof;
mod reason;
pub mod renew;
mod retry;
mod runs;
mod survey;
pub mod vigil;
mod writer;

pub use cluster::{Cluster, Machine};
pub use contact::Contact;
pub use engine::Engine;
pub use metrics::Metrics;
pub use plan::{Action, plan};
