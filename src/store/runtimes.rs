//! The Tokio runtimes of a store node.

use tokio::runtime::Handle;

/// Runtimes for all tasks except Raft's.
#[derive(Clone, Debug)]
pub struct RuntimeHandles {
    /// Client connections.
    pub clients: Handle,
    /// TLS handshakes of clients, each as costly as many requests. Should have low priority.
    pub handshakes: Handle,
    /// Open watches, isolated so that notifying thousands of them does not delay other responses.
    pub watchers: Handle,
    /// Large responses, isolated so that rendering them does not delay other requests. Should have low priority.
    pub responses: Handle,
}
