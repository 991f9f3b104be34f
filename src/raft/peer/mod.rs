//! The protocol between members.
//!
//! [`wire`] and [`handshake`] define the messages. [`network`] implements openraft's transport on the connections of
//! [`channel`]. [`server`] handles incoming requests; [`bootstrap_server`] does so before Raft starts. [`registry`] and
//! [`identity`] decide which peers are accepted.

pub(crate) mod append_entries;
pub(crate) mod bootstrap_server;
pub(crate) mod channel;
pub(crate) mod commit_notify;
pub(crate) mod connection_limits;
pub(crate) mod dial;
#[cfg(any(test, feature = "test-hooks"))]
pub(crate) mod fuzz;
pub(crate) mod handshake;
pub(crate) mod identity;
pub(crate) mod listener;
pub(crate) mod network;
mod pipeline;
pub(crate) mod registry;
pub(crate) mod round_trips;
pub(crate) mod server;
pub(crate) mod snapshot_receiver;
mod snapshot_sender;
pub(crate) mod socket;
pub(crate) mod wire;
