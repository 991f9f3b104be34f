//! Records in the store, each with its keys.

pub mod adoption;
pub mod budget;
pub mod certificate;
pub mod conditions;
pub mod expectation;
pub mod health;
pub mod heartbeat;
pub mod host;
pub mod host_containers;
pub mod job;
pub(super) mod key;
pub mod machine;
pub mod notify;
pub mod parse;
pub mod patch;
pub mod reboot;
pub mod run;
pub mod secret;
pub mod serving;
pub mod store_nodes;
pub mod timer_run;
pub mod token;
pub mod unit;
pub mod unit_event;
pub mod update;
