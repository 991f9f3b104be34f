//! The two transports of etcd's v3 API: `grpc` over HTTP/2, and the JSON `gateway` over any HTTP version. Both turn a
//! request into a call of [`crate::v3`].

mod call;
pub(crate) mod gateway;
pub(crate) mod grpc;

pub(crate) use call::V3Connection;
