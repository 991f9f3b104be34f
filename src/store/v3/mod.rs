//! The services of etcd's v3 API, independent of the transport. `http::v3` serves them as gRPC and as JSON.
//!
//! - `methods` lists every method with its gRPC path, its gateway routes and its handler.
//! - `dispatch` admits a call and runs its handler, which gets a [`V3Call`].
//! - `requests` decodes request messages within the size limits; `reply`, `pieces` and `writer` encode the responses.
//! - `budget` runs the work whose cost a client chooses, with threads and memory from `pools`.
//! - `caller` and `tokens` verify credentials, `access` checks rights, and `audit` logs changes.
//! - `services` and `watch` are the handlers.
//!
//! A unary handler is `async fn(&V3Call, Request) -> Result<Response, V3Error>`. A streaming handler writes to
//! `&ResponseSender<Response>` instead, and reads `RequestStream<Request>` if the client streams too. A handler is dropped when
//! its client goes away or the call's deadline passes.

mod access;
mod audit;
mod budget;
mod call;
mod caller;
pub(super) mod compaction;
mod dispatch;
mod methods;
mod pieces;
mod pools;
mod reply;
mod requests;
mod services;
mod state;
mod tokens;
mod watch;
pub(super) mod write;
mod writer;

pub(crate) use call::{DisconnectFlag, Encoding, V3Call};
pub(crate) use dispatch::dispatch;
pub use methods::method_paths;
pub(crate) use methods::{Method, MethodKind};
pub(crate) use reply::{Reply, ReplyStream};
pub(crate) use requests::RequestReader;
pub(crate) use state::V3NodeState;
pub(crate) use tokens::TokenProvider;

#[cfg(test)]
mod tests;
