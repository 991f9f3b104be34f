//! State shared by all v3 calls on one node.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use muster_proto::{Code, V3Error};

use super::pools::ResourcePools;
use super::watch::WatchHub;

/// Memory budget for large results whose size is not estimated in advance, such as lists of users.
const RESULT_MEMORY_BUDGET_BYTES: u32 = 512 << 20;

pub(crate) struct V3NodeState {
    /// Maximum number of v3 watches. Long-running calls have a separate limit of the same size.
    pub(super) max_watchers: u64,
    pub(super) hub: WatchHub,
    pub(super) pools: ResourcePools,
    result_memory: Arc<Semaphore>,
}

impl V3NodeState {
    pub(crate) fn new(max_watchers: u64) -> Self {
        let result_memory = Arc::new(Semaphore::new(RESULT_MEMORY_BUDGET_BYTES as usize));
        Self { max_watchers, hub: WatchHub::default(), pools: ResourcePools::default(), result_memory }
    }

    #[cfg(test)]
    pub(super) fn reserved_bytes(&self) -> usize {
        RESULT_MEMORY_BUDGET_BYTES as usize - self.result_memory.available_permits()
            + self.pools.reserved_bytes()
    }

    /// Reserves `bytes` from the memory budget for large results. Fails at once if the budget is exhausted. Waiting
    /// would save no memory, because the result is already allocated.
    pub(super) fn reserve_result_memory(&self, bytes: usize) -> Result<OwnedSemaphorePermit, V3Error> {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(RESULT_MEMORY_BUDGET_BYTES);
        self.result_memory.clone().try_acquire_many_owned(bytes).map_err(|_| too_many_large_responses_error())
    }
}

pub(super) fn too_many_large_responses_error() -> V3Error {
    let text = "the request was executed, but too many large responses are in progress to send its result";
    V3Error::Other(Code::ResourceExhausted, text.into())
}
