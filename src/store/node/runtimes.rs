//! The Tokio runtimes of a store node.

use tokio::runtime::Handle;

/// Runtimes for all tasks except Raft's.
#[derive(Clone, Debug)]
pub struct RuntimeHandles {
    /// Runtime for client connections.
    pub clients: Handle,
    /// Runtime for the TLS handshakes of clients. One handshake costs as much as many requests, so these threads should
    /// have low priority.
    pub handshakes: Handle,
    /// Runtime for open watches. It is separate so that notifying thousands of watchers does not delay other responses.
    pub watchers: Handle,
    /// Runtime that renders large responses, so that they do not delay other requests. Its threads should have low
    /// priority.
    pub responses: Handle,
}
