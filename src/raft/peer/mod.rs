//! Connections between members.

pub mod appends;
pub mod callers;
pub mod card;
pub mod channel;
pub mod dial;
#[cfg(any(test, fuzzing))]
pub mod fuzz_test;
pub mod gate;
pub mod hello;
pub mod incoming;
pub mod listener;
pub mod lobby;
pub mod network;
mod outgoing;
mod pipeline;
pub mod round_trips;
pub mod serve;
pub mod socket;
pub mod tidings;
pub mod wire;
