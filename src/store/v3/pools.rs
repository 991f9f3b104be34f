//! Threads and memory that the v3 calls of a node share.

use std::sync::Arc;

use tokio::sync::Semaphore;

use muster_keyspace::v3::{RequestCost, WriteCost};

/// Calls up to this cost have a pool of their own, so that they never wait for expensive calls.
const MAX_ORDINARY_COST: RequestCost =
    RequestCost { visited_keys: 200_000, compared_bytes: 64 << 20, held_bytes: 16 << 20, scratch_bytes: 0 };

const ORDINARY_RESULT_BUDGET_BYTES: u64 = 256 << 20;
const THREADS_PER_POOL: usize = 2;

pub(crate) const MAX_APPLY_PERMITS: u64 = RequestCost::MAX_APPLY.visited_keys;

/// Once this much was overwritten since a response began, the response must reserve the size of its keys and values
/// from a budget of the same size. All responses together therefore pin at most twice this much old data.
pub(crate) const PINNED_BUDGET_BYTES: u64 = 256 << 20;

/// Size of each budget of [`StreamChunkMemory`].
const STREAM_CHUNK_BUDGET_BYTES: usize = 256 << 20;

/// Bytes for the large encoded chunks of watch streams. Each stream has its own copy of the events in them.
pub(crate) struct StreamChunkMemory {
    /// For chunks that the transport gets whole. A stalled client can keep them until it disconnects.
    pub whole: Arc<Semaphore>,
    /// For chunks that are sent in parts and within a timeout, because `whole` is exhausted.
    pub split: Semaphore,
}

impl StreamChunkMemory {
    pub(crate) fn new(bytes_each: usize) -> Self {
        Self { whole: Arc::new(Semaphore::new(bytes_each)), split: Semaphore::new(bytes_each) }
    }
}

pub(crate) struct ReadPool {
    pub threads: Arc<Semaphore>,
    /// Bytes for results, from before they are built until they are sent.
    pub memory: Arc<Semaphore>,
    pub is_for_expensive_calls: bool,
}

pub(crate) struct ResourcePools {
    ordinary: ReadPool,
    expensive: ReadPool,
    /// Limits the work of this node's writes that are proposed but not applied, and so the work in one log entry.
    pub apply_work: Arc<Semaphore>,
    pub pinned_memory: Semaphore,
    pub stream_chunks: StreamChunkMemory,
}

impl Default for ResourcePools {
    fn default() -> Self {
        let pool = |bytes: u64, is_for_expensive_calls| ReadPool {
            threads: Arc::new(Semaphore::new(THREADS_PER_POOL)),
            memory: Arc::new(Semaphore::new(bytes as usize)),
            is_for_expensive_calls,
        };
        Self {
            ordinary: pool(ORDINARY_RESULT_BUDGET_BYTES, false),
            expensive: pool(RequestCost::MAX_READ.held_bytes, true),
            apply_work: Arc::new(Semaphore::new(MAX_APPLY_PERMITS as usize)),
            pinned_memory: Semaphore::new(PINNED_BUDGET_BYTES as usize),
            stream_chunks: StreamChunkMemory::new(STREAM_CHUNK_BUDGET_BYTES),
        }
    }
}

impl ResourcePools {
    #[cfg(test)]
    pub(super) fn reserved_bytes(&self) -> usize {
        let free = |pools: &Self| {
            let all = [&pools.ordinary.memory, &pools.expensive.memory, &pools.stream_chunks.whole];
            all.map(|pool| pool.available_permits()).iter().sum::<usize>()
        };
        free(&Self::default()) - free(self)
    }

    pub(crate) fn for_cost(&self, cost: RequestCost) -> &ReadPool {
        if cost.is_within(MAX_ORDINARY_COST) { &self.ordinary } else { &self.expensive }
    }
}

/// Returns a write's share of [`ResourcePools::apply_work`]. A cheap write needs none.
pub(crate) fn apply_permits(write: WriteCost) -> u64 {
    let cost = write.apply;
    let bytes_per_key = RequestCost::MAX_APPLY.compared_bytes / RequestCost::MAX_APPLY.visited_keys;
    if write.compares_range_values {
        MAX_APPLY_PERMITS
    } else if cost.is_within(RequestCost::MAX_INLINE) {
        0
    } else {
        cost.visited_keys.max(cost.compared_bytes / bytes_per_key).min(MAX_APPLY_PERMITS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_writes_share_the_limit_of_one() {
        let total = ResourcePools::default().apply_work.available_permits() as u64;
        let concurrent_writes = |visited_keys, compared_bytes| {
            let apply = RequestCost { visited_keys, compared_bytes, held_bytes: 0, scratch_bytes: 0 };
            total.checked_div(apply_permits(WriteCost { apply, ..WriteCost::default() }))
        };
        assert_eq!(concurrent_writes(256, 256 << 10), None);
        assert_eq!([500_000, 500_001, 2_000_000].map(|keys| concurrent_writes(keys, 0)), [2, 1, 1].map(Some));
        assert_eq!([127, 129, 256].map(|mib| concurrent_writes(1, mib << 20)), [2, 1, 1].map(Some));
    }
}
