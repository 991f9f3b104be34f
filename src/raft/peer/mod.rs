//! The protocol between members.
//!
//! [`wire`] and [`handshake`] define the messages. [`network`] implements openraft's transport on the connections of
//! [`channel`]. [`server`] handles incoming requests; [`bootstrap_server`] does so before Raft starts. [`registry`] and
//! [`identity`] decide which peers are accepted.

pub mod append_entries;
pub mod bootstrap_server;
pub mod channel;
pub mod commit_notify;
pub mod connection_limits;
pub mod dial;
#[cfg(any(test, feature = "test-hooks"))]
pub mod fuzz_test;
pub mod handshake;
pub mod identity;
pub mod listener;
pub mod network;
mod pipeline;
pub mod registry;
pub mod round_trips;
pub mod server;
pub mod snapshot_receiver;
mod snapshot_sender;
pub mod socket;
pub mod wire;
