//! The two transports of etcd's v3 API: `grpc` over HTTP/2, and the JSON `gateway` over any HTTP version. Both turn a
//! request into a call of [`crate::v3`].

mod call;
pub mod gateway;
pub mod grpc;

pub use call::V3Connection;
