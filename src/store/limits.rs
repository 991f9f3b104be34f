//! Limits on the resources that clients share: connections, and memory for large requests and responses.

use std::sync::Arc;
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

/// File descriptors reserved for the Raft log, snapshots, peers and refused connections.
const RESERVED_FILES: u64 = 512;

/// Lowest open file limit with which a node starts. The traditional default of 1024 is enough and leaves half of the
/// descriptors for clients.
pub const MIN_OPEN_FILES: u64 = RESERVED_FILES + MIN_CLIENT_CONNECTIONS;

const MIN_CLIENT_CONNECTIONS: u64 = 64;

/// Memory budget for all large request bodies together.
const MAX_BUFFERED_BODY_BYTES: usize = 64 << 20;

/// Largest request body that is read without reserving memory from the shared budget.
pub const SMALL_BODY_BYTES: usize = 16 << 10;

/// Largest response that is rendered at once, without reserving memory from the shared budget.
pub const SMALL_RESPONSE_BYTES: usize = 64 << 10;

/// Approximate chunk size of a large response.
pub const RESPONSE_CHUNK_BYTES: usize = 64 << 10;

/// Memory reserved for each large response. It is larger than [`RESPONSE_CHUNK_BYTES`], because a chunk can run over by
/// one node or value segment, and JSON escaping can expand that part sixfold.
const RESPONSE_PERMIT_BYTES: u32 = 192 << 10;

/// Limit on the overwritten data that all responses in flight may pin. Beyond it the oldest responses are aborted.
pub const MAX_RETAINED_BYTES: u64 = 512 << 20;

/// Memory budget for the chunks of all large responses in flight.
const RESPONSE_BUDGET_BYTES: usize = 96 << 20;

/// Limit on connections that are concurrently sent a "too many connections" response.
const MAX_REFUSED_CONNECTIONS: usize = 128;

/// Restricts clients without a certificate to `1 / ANONYMOUS_DIVISOR` of all connections. Applies only if the cluster
/// issues certificates.
const ANONYMOUS_DIVISOR: usize = 2;

/// Time that a large request or response waits for memory.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(7);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the open file limit is {open_files}, but a node needs at least {MIN_OPEN_FILES}: raise LimitNOFILE= or ulimit -n"
)]
pub struct TooFewFiles {
    /// The process's open file limit.
    pub open_files: u64,
}

#[derive(Debug)]
pub struct ClientLimits {
    connections: Arc<Semaphore>,
    max_connections: usize,
    anonymous: Arc<Semaphore>,
    bodies: Arc<Semaphore>,
    large_responses: Arc<Semaphore>,
    refusals: Arc<Semaphore>,
}

/// Decides whether a new connection is served or refused.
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
    pub fn for_process(connections: usize) -> Result<Self, TooFewFiles> {
        Self::new(raise_open_files(), connections)
    }

    /// Creates limits for up to `connections` clients, or fewer if `open_files` is too low. Fails below
    /// [`MIN_OPEN_FILES`].
    pub fn new(open_files: u64, connections: usize) -> Result<Self, TooFewFiles> {
        if open_files < MIN_OPEN_FILES {
            return Err(TooFewFiles { open_files });
        }
        let available_files = usize::try_from(open_files - RESERVED_FILES).unwrap_or(usize::MAX);
        let max_connections = connections.min(available_files).min(Semaphore::MAX_PERMITS);
        if max_connections < connections {
            tracing::warn!(
                open_files,
                connections = max_connections,
                "open file limit is too low for max_connections; raise LimitNOFILE= or ulimit -n"
            );
        }
        Ok(Self {
            connections: Arc::new(Semaphore::new(max_connections)),
            max_connections,
            anonymous: Arc::new(Semaphore::new(max_connections / ANONYMOUS_DIVISOR)),
            bodies: Arc::new(Semaphore::new(MAX_BUFFERED_BODY_BYTES)),
            large_responses: Arc::new(Semaphore::new(RESPONSE_BUDGET_BYTES)),
            refusals: Arc::new(Semaphore::new(MAX_REFUSED_CONNECTIONS)),
        })
    }

    /// Acquires a permit to serve a new connection. At the connection limit, acquires a permit to send a refusal
    /// instead. Waits if neither kind is available.
    pub async fn acquire_connection(&self) -> ClientConnectionPermit {
        let into_permit = |permit: Result<_, AcquireError>| {
            ResourcePermit(permit.expect("the semaphores are never closed"))
        };
        tokio::select! {
            biased;
            permit = self.connections.clone().acquire_owned() => ClientConnectionPermit::Client(into_permit(permit)),
            permit = self.refusals.clone().acquire_owned() => ClientConnectionPermit::Refusal(into_permit(permit)),
        }
    }

    /// Acquires the extra permit that a client without a certificate needs if the cluster issues certificates.
    pub fn try_acquire_anonymous(&self) -> Option<ResourcePermit> {
        self.anonymous.clone().try_acquire_owned().ok().map(ResourcePermit)
    }

    /// Returns the number of open connections and their limit.
    pub fn connections(&self) -> (usize, usize) {
        (self.max_connections - self.connections.available_permits(), self.max_connections)
    }

    /// Reserves the first `bytes` of a request body; `None` after [`PERMIT_TIMEOUT`].
    pub async fn acquire_body(&self, bytes: usize) -> Option<ResourcePermit> {
        let bytes = u32::try_from(bytes.min(MAX_BUFFERED_BODY_BYTES)).unwrap_or(u32::MAX);
        with_timeout(self.bodies.clone().acquire_many_owned(bytes)).await
    }

    /// Reserves more memory for a request body without waiting.
    pub fn try_acquire_body(&self, bytes: usize) -> Option<ResourcePermit> {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        self.bodies.clone().try_acquire_many_owned(bytes).ok().map(ResourcePermit)
    }

    /// Returns the memory currently reserved for request bodies.
    pub fn reserved_body_bytes(&self) -> usize {
        MAX_BUFFERED_BODY_BYTES - self.bodies.available_permits()
    }

    /// Reserves memory for a large response without waiting.
    pub fn try_acquire_response(&self) -> Option<ResourcePermit> {
        self.large_responses.clone().try_acquire_many_owned(RESPONSE_PERMIT_BYTES).ok().map(ResourcePermit)
    }

    /// Reserves memory for a large response; `None` after [`PERMIT_TIMEOUT`].
    pub async fn acquire_response(&self) -> Option<ResourcePermit> {
        with_timeout(self.large_responses.clone().acquire_many_owned(RESPONSE_PERMIT_BYTES)).await
    }

    /// Returns the number of large responses in flight.
    pub fn large_responses(&self) -> usize {
        (RESPONSE_BUDGET_BYTES - self.large_responses.available_permits()) / RESPONSE_PERMIT_BYTES as usize
    }
}

async fn with_timeout<E>(
    acquired: impl Future<Output = Result<OwnedSemaphorePermit, E>>,
) -> Option<ResourcePermit> {
    tokio::time::timeout(PERMIT_TIMEOUT, acquired).await.ok()?.ok().map(ResourcePermit)
}

/// Raises the soft open file limit to the hard limit and returns the limit in effect.
fn raise_open_files() -> u64 {
    match getrlimit(Resource::RLIMIT_NOFILE) {
        Ok((soft, hard)) if soft < hard => match setrlimit(Resource::RLIMIT_NOFILE, hard, hard) {
            Ok(()) => hard,
            Err(error) => {
                tracing::warn!(%error, open_files = soft, "cannot raise the limit of open files");
                soft
            }
        },
        Ok((soft, _)) => soft,
        Err(error) => {
            tracing::warn!(%error, "cannot read the limit of open files");
            MIN_OPEN_FILES
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn places_for_connections_are_limited_by_the_setting_and_by_open_files() {
        assert_eq!(ClientLimits::new(1000, 5000).unwrap().connections(), (0, 488));
        let limits = ClientLimits::new(100_000, 2).unwrap();
        let places: Vec<ClientConnectionPermit> = (0..2 + MAX_REFUSED_CONNECTIONS)
            .filter_map(|_| limits.acquire_connection().now_or_never())
            .collect();
        let clients =
            places.iter().filter(|place| matches!(place, ClientConnectionPermit::Client(_))).count();
        assert_eq!((clients, places.len()), (2, 2 + MAX_REFUSED_CONNECTIONS));
        assert_eq!(limits.connections(), (2, 2));
        let stranger = limits.try_acquire_anonymous();
        assert!(stranger.is_some() && limits.try_acquire_anonymous().is_none(), "half of the places");
        assert!(limits.acquire_connection().now_or_never().is_none(), "it waits, and is not just closed");
        drop(places);
        assert!(matches!(
            limits.acquire_connection().now_or_never(),
            Some(ClientConnectionPermit::Client(_))
        ));
    }

    #[test]
    fn a_node_needs_some_open_files() {
        assert_eq!(ClientLimits::new(MIN_OPEN_FILES - 1, 1).unwrap_err(), TooFewFiles { open_files: 575 });
        assert_eq!(ClientLimits::new(MIN_OPEN_FILES, 5000).unwrap().connections(), (0, 64));
    }

    #[tokio::test]
    async fn a_body_waits_for_room() {
        let limits = ClientLimits::new(10_000, 10).unwrap();
        let all = limits.acquire_body(usize::MAX).await;
        assert!(all.is_some() && limits.acquire_body(1).now_or_never().is_none());
        drop(all);
        assert!(limits.acquire_body(1).await.is_some());
    }

    #[tokio::test]
    async fn large_answers_are_limited_by_what_they_may_take() {
        let limits = ClientLimits::new(10_000, 10).unwrap();
        let max_connections = RESPONSE_BUDGET_BYTES / RESPONSE_PERMIT_BYTES as usize;
        let mut all: Vec<_> = std::iter::from_fn(|| limits.try_acquire_response()).collect();
        assert_eq!((all.len(), limits.large_responses()), (max_connections, max_connections));
        assert!(limits.acquire_response().now_or_never().is_none());
        all.pop();
        assert!(limits.acquire_response().await.is_some());
        assert_eq!(limits.large_responses(), max_connections - 1);
    }
}
