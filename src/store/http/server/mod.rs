//! Client connections: handshake, request loop, and streaming of watches and large responses.

mod authority;
pub mod connection;
pub mod framing;
pub mod http2;
pub mod open;
pub mod refusals;
pub mod response_stream;
pub mod service;
pub mod socket;
mod streams;
pub mod target;
pub mod watch_stream;
