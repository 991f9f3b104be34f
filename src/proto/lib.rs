//! The messages and errors of etcd's v3 API, shared by the keyspace, the server and the client.
//!
//! Messages have etcd's names and field numbers. Fields are in snake case; `as "NAME"` gives etcd's spelling if it
//! differs. Each message has a protobuf form, derived by prost, and a JSON form ([`JsonMessage`]).
//!
//! A decoded `Bytes` field shares the buffer of the whole message. Copy it before keeping it for long.

#[macro_use]
mod declare;

mod auth;
mod cluster;
mod concurrency;
mod error;
mod health;
mod heap_size;
mod json;
mod kv;
mod lease;
mod maintenance;
mod watch;

pub use auth::*;
pub use cluster::*;
pub use concurrency::*;
pub use error::V3Error;
pub use health::*;
pub use heap_size::HeapSize;
pub use json::{JsonError, JsonMessage, JsonStyle};
pub use kv::*;
pub use lease::*;
pub use maintenance::*;
pub use prost::Message;
pub use prost::bytes::Bytes;
pub use tonic::Code;
pub use watch::*;

/// A request message of one gRPC method.
pub trait Rpc: Message + JsonMessage + Clone + Default + 'static {
    type Response: Message + JsonMessage + Clone + Default + 'static;
    /// Path of the method, such as `/etcdserverpb.KV/Put`.
    const PATH: &'static str;
}

/// Returns the `range_end` that selects all keys with `prefix`.
pub fn prefix_range_end(prefix: &[u8]) -> Bytes {
    match prefix.iter().rposition(|byte| *byte < 0xff) {
        Some(last) => [&prefix[..last], &[prefix[last] + 1]].concat().into(),
        // A single zero byte means "no upper bound".
        None => Bytes::from_static(b"\0"),
    }
}

#[cfg(test)]
mod tests;
