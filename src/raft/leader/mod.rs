//! Leadership: elections, heartbeats, hand-over, and the quorum check before a read.
//!
//! Openraft's timeouts are fixed at start and tied to each other: it drops the reply to a heartbeat after one heartbeat
//! interval. Its timers are therefore off. [`election`] runs them instead, with [`timeouts`] that grow with the round trip
//! that [`ping`] measures. No timeout decides about safety: every read is confirmed by a quorum ([`read_index`]).

pub mod election;
mod leadership;
pub mod ping;
pub mod read_index;
pub mod timeouts;
