//! Leadership: elections, heartbeats, leadership transfer, and the quorum check before a read.
//!
//! Openraft's timers are disabled, because its timeouts are fixed at startup and depend on each other. For example, it
//! drops a heartbeat reply that takes longer than one heartbeat interval. Instead, [`election`] runs the timers, with
//! [`timeouts`] that grow with the round-trip time that [`ping`] measures. Safety never depends on a timeout: a quorum
//! confirms every read ([`read_index`]). So [`crash`] can cut the wait short. A leader that cannot serve a majority
//! steps down ([`check_quorum`]).

mod check_quorum;
pub(crate) mod crash;
pub(crate) mod election;
mod leadership;
pub(crate) mod ping;
pub(crate) mod propose;
pub(crate) mod read_index;
pub(crate) mod refresh_window;
pub(crate) mod ticker;
pub(crate) mod timeouts;
