//! Limits on the resources that clients share: connections, and memory for large requests and responses.

use std::sync::Arc;
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

/// File descriptors reserved for the Raft log, snapshots, peers and refused connections.
const RESERVED_FILE_DESCRIPTORS: u64 = 512;

/// Lowest open file limit with which a node starts. The traditional default of 1024 is enough and leaves half of the
/// descriptors for clients.
pub(crate) const MIN_OPEN_FILES: u64 = RESERVED_FILE_DESCRIPTORS + MIN_CLIENT_CONNECTIONS;

const MIN_CLIENT_CONNECTIONS: u64 = 64;

/// Memory budget for the large request bodies of one [`ClientClass`].
const MAX_BUFFERED_BODY_BYTES: usize = 64 << 20;

/// Largest request body that is read without reserving memory from the shared budget.
pub(crate) const MAX_SMALL_BODY_BYTES: usize = 16 << 10;

/// Responses up to this size are rendered without reserving memory from the shared budget.
pub(crate) const MAX_SMALL_RESPONSE_BYTES: usize = 64 << 10;

/// Approximate chunk size of a large response.
pub(crate) const RESPONSE_CHUNK_BYTES: usize = 64 << 10;

/// Memory reserved for each large response, enough for one chunk. This is more than [`RESPONSE_CHUNK_BYTES`], because a
/// chunk can exceed its target size, especially after JSON escaping.
const RESERVED_BYTES_PER_LARGE_RESPONSE: u32 = 192 << 10;

/// A large response is aborted once more than this many bytes have been overwritten in the keyspace since it began. The
/// limit bounds memory use, because the response reads from a snapshot that keeps the old values alive.
pub(crate) const MAX_RETAINED_OLD_VALUE_BYTES: u64 = 512 << 20;

/// Memory budget for the chunks of all large responses in flight.
const RESPONSE_BUDGET_BYTES: usize = 96 << 20;

/// Maximum number of excess connections that are kept open at a time to send them a "too many connections" response.
const MAX_CONNECTIONS_BEING_REFUSED: usize = 128;

/// Limit on connections to `listen_metrics_urls`. They are counted apart, so that a node at `max_connections` still
/// passes its liveness probe, and so that these unauthenticated ports cannot lock out clients.
const MAX_METRICS_CONNECTIONS: usize = 64;

/// Divisor of the connection limit that gives the limit for clients without a certificate: 2 allows them half of all
/// connections. Applies only if the cluster has its own CA.
const ANONYMOUS_LIMIT_DIVISOR: usize = 2;

/// Time that a large request or response waits for memory.
pub(crate) const MEMORY_WAIT_TIMEOUT: Duration = Duration::from_secs(7);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the open file limit is {open_files}, but a node needs at least {MIN_OPEN_FILES}: raise LimitNOFILE= or ulimit -n"
)]
pub struct OpenFileLimitTooLow {
    /// The process's open file limit.
    pub open_files: u64,
}

/// Each class has its own memory for request bodies, so that clients cannot block those with more rights.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientClass {
    /// A user with the root role, or any client while auth is disabled.
    Root,
    User,
    /// A client whose identity is not verified before its body is read.
    Anonymous,
}

#[derive(Debug)]
pub struct ClientLimits {
    connection_permits: Arc<Semaphore>,
    max_connections: usize,
    anonymous_connection_permits: Arc<Semaphore>,
    /// Indexed by [`ClientClass`].
    request_body_memory: [Arc<Semaphore>; 3],
    response_memory: Arc<Semaphore>,
    refusal_permits: Arc<Semaphore>,
    metrics_connection_permits: Arc<Semaphore>,
}

/// Permit for a new client connection. The variant says whether the connection is served or refused.
#[derive(Debug)]
pub enum ClientConnectionPermit {
    /// The connection is served.
    Client(ResourcePermit),
    /// The connection only receives a "too many connections" response.
    Refusal(ResourcePermit),
}

/// A share of a limited resource, released on drop.
#[derive(Debug)]
pub struct ResourcePermit(OwnedSemaphorePermit);

impl ResourcePermit {
    pub fn merge(&mut self, other: Self) {
        self.0.merge(other.0);
    }
}

impl ClientLimits {
    /// Raises the process's open file limit as far as possible and derives the limits from it. Call this before opening
    /// many files.
    pub fn from_open_file_limit(connections: usize) -> Result<Self, OpenFileLimitTooLow> {
        Self::new(raise_open_file_limit(), connections)
    }

    /// Creates limits that allow `connections` client connections. Allows fewer if the open file limit `open_files` is
    /// too low for that many. Fails if `open_files` is below [`MIN_OPEN_FILES`].
    pub fn new(open_files: u64, connections: usize) -> Result<Self, OpenFileLimitTooLow> {
        if open_files < MIN_OPEN_FILES {
            return Err(OpenFileLimitTooLow { open_files });
        }
        let available_files = usize::try_from(open_files - RESERVED_FILE_DESCRIPTORS).unwrap_or(usize::MAX);
        let max_connections = connections.min(available_files).min(Semaphore::MAX_PERMITS);
        if max_connections < connections {
            tracing::warn!(
                open_files,
                allowed_connections = max_connections,
                "open file limit is too low for max_connections; raise LimitNOFILE= or ulimit -n"
            );
        }
        Ok(Self {
            connection_permits: Arc::new(Semaphore::new(max_connections)),
            max_connections,
            anonymous_connection_permits: Arc::new(Semaphore::new(max_connections / ANONYMOUS_LIMIT_DIVISOR)),
            request_body_memory: std::array::from_fn(|_| Arc::new(Semaphore::new(MAX_BUFFERED_BODY_BYTES))),
            response_memory: Arc::new(Semaphore::new(RESPONSE_BUDGET_BYTES)),
            refusal_permits: Arc::new(Semaphore::new(MAX_CONNECTIONS_BEING_REFUSED)),
            metrics_connection_permits: Arc::new(Semaphore::new(MAX_METRICS_CONNECTIONS)),
        })
    }

    /// Acquires a permit to serve a new connection. At the connection limit, acquires a permit to send a refusal
    /// instead. Waits if neither kind is available.
    pub async fn acquire_connection(&self) -> ClientConnectionPermit {
        self.acquire_or_refuse(&self.connection_permits).await
    }

    /// Like [`Self::acquire_connection`], for a connection to one of `listen_metrics_urls`.
    pub async fn acquire_metrics_connection(&self) -> ClientConnectionPermit {
        self.acquire_or_refuse(&self.metrics_connection_permits).await
    }

    async fn acquire_or_refuse(&self, permits: &Arc<Semaphore>) -> ClientConnectionPermit {
        let into_permit = |permit: Result<_, AcquireError>| {
            ResourcePermit(permit.expect("the semaphores are never closed"))
        };
        tokio::select! {
            biased;
            permit = permits.clone().acquire_owned() => ClientConnectionPermit::Client(into_permit(permit)),
            permit = self.refusal_permits.clone().acquire_owned() => ClientConnectionPermit::Refusal(into_permit(permit)),
        }
    }

    /// Acquires a permit for a connection without a client certificate, or returns `None` at the limit. Clusters with
    /// their own CA require this permit in addition to the ordinary connection permit.
    pub fn try_acquire_anonymous_connection(&self) -> Option<ResourcePermit> {
        self.anonymous_connection_permits.clone().try_acquire_owned().ok().map(ResourcePermit)
    }

    /// Returns the number of open connections and their limit.
    pub fn connection_count_and_limit(&self) -> (usize, usize) {
        (self.max_connections - self.connection_permits.available_permits(), self.max_connections)
    }

    /// Reserves `bytes` of memory for the start of a request body. Returns `None` if the memory does not become
    /// available within [`MEMORY_WAIT_TIMEOUT`].
    pub async fn reserve_body_memory(&self, class: ClientClass, bytes: usize) -> Option<ResourcePermit> {
        let bytes = u32::try_from(bytes.min(MAX_BUFFERED_BODY_BYTES)).unwrap_or(u32::MAX);
        wait_for_memory_permit(self.request_body_memory[class as usize].clone().acquire_many_owned(bytes))
            .await
    }

    /// Reserves more memory for a request body without waiting.
    pub fn try_reserve_body_memory(&self, class: ClientClass, bytes: usize) -> Option<ResourcePermit> {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        self.request_body_memory[class as usize]
            .clone()
            .try_acquire_many_owned(bytes)
            .ok()
            .map(ResourcePermit)
    }

    /// Returns the memory currently reserved for request bodies.
    pub fn reserved_body_bytes(&self) -> usize {
        self.request_body_memory
            .iter()
            .map(|memory| MAX_BUFFERED_BODY_BYTES - memory.available_permits())
            .sum()
    }

    /// Reserves memory for a large response without waiting.
    pub fn try_reserve_response_memory(&self) -> Option<ResourcePermit> {
        self.response_memory
            .clone()
            .try_acquire_many_owned(RESERVED_BYTES_PER_LARGE_RESPONSE)
            .ok()
            .map(ResourcePermit)
    }

    /// Reserves memory for a large response; `None` after [`MEMORY_WAIT_TIMEOUT`].
    pub async fn reserve_response_memory(&self) -> Option<ResourcePermit> {
        wait_for_memory_permit(
            self.response_memory.clone().acquire_many_owned(RESERVED_BYTES_PER_LARGE_RESPONSE),
        )
        .await
    }

    /// Returns the number of large responses in flight.
    pub fn large_response_count(&self) -> usize {
        (RESPONSE_BUDGET_BYTES - self.response_memory.available_permits())
            / RESERVED_BYTES_PER_LARGE_RESPONSE as usize
    }
}

async fn wait_for_memory_permit<E>(
    acquired: impl Future<Output = Result<OwnedSemaphorePermit, E>>,
) -> Option<ResourcePermit> {
    tokio::time::timeout(MEMORY_WAIT_TIMEOUT, acquired).await.ok()?.ok().map(ResourcePermit)
}

/// Raises the soft open file limit to the hard limit and returns the limit in effect.
fn raise_open_file_limit() -> u64 {
    match getrlimit(Resource::RLIMIT_NOFILE) {
        Ok((soft, hard)) if soft < hard => match setrlimit(Resource::RLIMIT_NOFILE, hard, hard) {
            Ok(()) => hard,
            Err(error) => {
                tracing::warn!(%error, open_files = soft, "cannot raise the open file limit; keeping the current limit");
                soft
            }
        },
        Ok((soft, _)) => soft,
        Err(error) => {
            tracing::warn!(%error, "cannot read the open file limit; assuming the minimum");
            MIN_OPEN_FILES
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn connections_are_limited_by_setting_and_open_file_limit() {
        assert_eq!(ClientLimits::new(1000, 5000).unwrap().connection_count_and_limit(), (0, 488));
        let limits = ClientLimits::new(100_000, 2).unwrap();
        let permits: Vec<ClientConnectionPermit> = (0..2 + MAX_CONNECTIONS_BEING_REFUSED)
            .filter_map(|_| limits.acquire_connection().now_or_never())
            .collect();
        let clients =
            permits.iter().filter(|permit| matches!(permit, ClientConnectionPermit::Client(_))).count();
        assert_eq!((clients, permits.len()), (2, 2 + MAX_CONNECTIONS_BEING_REFUSED));
        assert_eq!(limits.connection_count_and_limit(), (2, 2));
        let anonymous = limits.try_acquire_anonymous_connection();
        assert!(
            anonymous.is_some() && limits.try_acquire_anonymous_connection().is_none(),
            "anonymous clients get half of the permits"
        );
        assert!(limits.acquire_connection().now_or_never().is_none(), "it waits, and is not just closed");
        drop(permits);
        std::assert_matches!(
            limits.acquire_connection().now_or_never(),
            Some(ClientConnectionPermit::Client(_))
        );
    }

    #[test]
    fn too_low_open_file_limit_is_rejected() {
        assert_eq!(
            ClientLimits::new(MIN_OPEN_FILES - 1, 1).unwrap_err(),
            OpenFileLimitTooLow { open_files: 575 }
        );
        assert_eq!(ClientLimits::new(MIN_OPEN_FILES, 5000).unwrap().connection_count_and_limit(), (0, 64));
    }

    #[tokio::test]
    async fn body_waits_for_memory_budget() {
        let limits = ClientLimits::new(10_000, 10).unwrap();
        let all = limits.reserve_body_memory(ClientClass::Root, usize::MAX).await;
        assert!(all.is_some() && limits.reserve_body_memory(ClientClass::Root, 1).now_or_never().is_none());
        drop(all);
        assert!(limits.reserve_body_memory(ClientClass::Root, 1).await.is_some());
    }

    #[tokio::test]
    async fn large_responses_are_limited_by_memory_budget() {
        let limits = ClientLimits::new(10_000, 10).unwrap();
        let max_connections = RESPONSE_BUDGET_BYTES / RESERVED_BYTES_PER_LARGE_RESPONSE as usize;
        let mut all: Vec<_> = std::iter::from_fn(|| limits.try_reserve_response_memory()).collect();
        assert_eq!((all.len(), limits.large_response_count()), (max_connections, max_connections));
        assert!(limits.reserve_response_memory().now_or_never().is_none());
        all.pop();
        assert!(limits.reserve_response_memory().await.is_some());
        assert_eq!(limits.large_response_count(), max_connections - 1);
    }
}
