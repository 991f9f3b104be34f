//! Client connections: handshake, request loop, and streaming of watches and large responses.

pub(crate) mod authority;
pub(crate) mod connection;
pub(crate) mod framing;
pub(crate) mod http2;
pub(crate) mod open;
pub(crate) mod refusals;
pub(crate) mod response_stream;
pub(crate) mod service;
pub(crate) mod socket;
mod streams;
pub(crate) mod target;
pub(crate) mod watch_stream;
