//! The Tokio runtimes of a store node.

use std::io;
use std::num::NonZero;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};

use muster_raft::lower_thread_priority;

/// Maximum number of threads that send events to watchers. More threads would not help, because the network becomes the
/// bottleneck.
const MAX_WATCHER_THREADS: usize = 4;

/// Limit on threads that send large responses. More threads would not speed up a single response.
const MAX_RESPONSE_THREADS: usize = 2;

/// Nice value (setpriority(2)) of the threads that send large responses. On a busy machine, each thread gets about a
/// tenth of a processor.
const RESPONSE_THREAD_NICE: i32 = 10;

/// Maximum number of threads that perform TLS handshakes.
const MAX_HANDSHAKE_THREADS: usize = 2;

/// Nice value of the TLS handshake threads. On a busy machine, each thread gets about a quarter of a processor, which is
/// enough for hundreds of handshakes per second.
const HANDSHAKE_THREAD_NICE: i32 = 5;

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

/// Owns the runtimes behind [`RuntimeHandles`], in the order of its fields.
pub struct NodeRuntimes([Runtime; 4]);

impl NodeRuntimes {
    pub fn start() -> io::Result<Self> {
        let processors = std::thread::available_parallelism().map_or(1, NonZero::get);
        let build = |name: &str, threads: usize, nice: Option<i32>| {
            Builder::new_multi_thread()
                .worker_threads(threads.clamp(1, processors))
                .thread_name(name)
                .on_thread_start(move || nice.into_iter().for_each(lower_thread_priority))
                .enable_all()
                .build()
        };
        Ok(Self([
            // Leave one processor for Raft.
            build("clients", processors - 1, None)?,
            build("handshakes", MAX_HANDSHAKE_THREADS, Some(HANDSHAKE_THREAD_NICE))?,
            build("watchers", MAX_WATCHER_THREADS, None)?,
            build("answers", MAX_RESPONSE_THREADS, Some(RESPONSE_THREAD_NICE))?,
        ]))
    }

    pub fn handles(&self) -> RuntimeHandles {
        let [clients, handshakes, watchers, responses] = self.0.each_ref().map(|it| it.handle().clone());
        RuntimeHandles { clients, handshakes, watchers, responses }
    }

    /// Waits up to `timeout` for each runtime's tasks.
    pub fn shut_down(self, timeout: Duration) {
        self.0.into_iter().for_each(|runtime| runtime.shutdown_timeout(timeout));
    }
}
