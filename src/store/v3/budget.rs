//! Shares threads and memory among the v3 calls of a node, according to each call's estimated cost.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use muster_keyspace::v3::{CancelFlag, RequestCost, V3Command, V3Request, V3Response, WriteCost};
use muster_proto::{Code, V3Error};

use super::call::V3Call;
use super::pools::{MAX_APPLY_PERMITS, PINNED_BUDGET_BYTES, apply_permits};
use crate::Consistency;
use crate::limits::MEMORY_WAIT_TIMEOUT;

const PINNED_BYTES_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Size to pass to [`V3Call::limit_pinned_bytes`] for work that may refer to any key.
pub(crate) const UNKNOWN_PINNED_BYTES: u64 = u64::MAX;

/// A call's result with the memory that was reserved before it was built.
pub(crate) struct ReservedResult<T> {
    pub value: T,
    /// `None` if the result is small.
    pub memory: Option<OwnedSemaphorePermit>,
}

impl<T> ReservedResult<T> {
    pub(crate) fn small(value: T) -> Self {
        Self { value, memory: None }
    }

    pub(crate) fn map<U>(self, convert: impl FnOnce(T) -> U) -> ReservedResult<U> {
        ReservedResult { value: convert(self.value), memory: self.memory }
    }
}

struct CancelOnDrop(Arc<CancelFlag>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

impl V3Call {
    /// Runs a read of the given cost: at once if it is cheap, and otherwise on a low-priority thread.
    pub(super) async fn run_read<T: Send + 'static>(
        &self,
        cost: RequestCost,
        work: impl FnOnce(&CancelFlag) -> Result<T, V3Error> + Send + 'static,
    ) -> Result<ReservedResult<T>, V3Error> {
        if cost.is_within(RequestCost::MAX_INLINE) {
            return work(&CancelFlag::default()).map(ReservedResult::small);
        }
        Box::pin(self.run_in_background(cost, None, work)).await
    }

    /// Checks the cost of a write, reserves memory for its result, and waits until it is applied.
    pub(super) async fn propose_within_budget(
        &self,
        command: V3Command,
        permission_cost: RequestCost,
    ) -> Result<ReservedResult<V3Response>, V3Error> {
        let cost = self.store.check_v3_write(&command.request)?;
        let cost = WriteCost { apply: cost.apply + permission_cost, ..cost };
        if !cost.compares_range_values && (cost.apply + cost.result).is_within(RequestCost::MAX_INLINE) {
            return self.store.propose_v3(command).await.map(ReservedResult::small);
        }
        Box::pin(async move {
            let memory = Some(self.reserve_memory(cost.result).await?);
            let apply = self.reserve_apply_work(&command.request, cost).await?;
            let store = self.store.clone();
            // A proposed write is applied even if its client leaves, so a task of its own holds the permits.
            let proposing = tokio::spawn(async move {
                let _apply = apply;
                store.propose_v3(command).await.map(|value| ReservedResult { value, memory })
            });
            proposing.await.map_err(|_| V3Error::Stopped)?
        })
        .await
    }

    /// Waits for the write's share of Raft's thread. Then checks its cost again, because the keys may have changed, and
    /// the limits no longer apply once it is proposed.
    async fn reserve_apply_work(
        &self,
        request: &V3Request,
        cost: WriteCost,
    ) -> Result<OwnedSemaphorePermit, V3Error> {
        let mut permits = apply_permits(cost);
        loop {
            let reserved = acquire(&self.store.v3.pools.apply_work, permits).await?;
            if cost.compares_range_values {
                self.wait_for_consistency(Consistency::Linearizable).await?;
            }
            if apply_permits(self.store.check_v3_write(request)?) <= permits {
                return Ok(reserved);
            }
            permits = MAX_APPLY_PERMITS;
        }
    }

    /// Builds the key lists that the response of an applied write lacks.
    pub(super) async fn finish_response(
        &self,
        applied: ReservedResult<V3Response>,
    ) -> Result<ReservedResult<V3Response>, V3Error> {
        let V3Response::Unfinished(response) = applied.value else { return Ok(applied) };
        let cost = response.cost();
        // The keys may have changed since the estimate.
        let memory = applied.memory.filter(|memory| memory.num_permits() as u64 >= cost.held_bytes);
        let finishing = self.run_in_background(cost, memory, move |cancel| response.finish(cancel));
        Box::pin(finishing).await.map_err(|error| {
            let text = format!("the request was executed, but its result is not available: {error}");
            V3Error::Other(Code::ResourceExhausted, text)
        })
    }

    async fn reserve_memory(&self, cost: RequestCost) -> Result<OwnedSemaphorePermit, V3Error> {
        acquire(&self.store.v3.pools.for_cost(cost).memory, cost.held_bytes).await
    }

    /// Runs `work` on a thread that sends no responses. Dropping the future cancels the work.
    async fn run_in_background<T: Send + 'static>(
        &self,
        cost: RequestCost,
        memory: Option<OwnedSemaphorePermit>,
        work: impl FnOnce(&CancelFlag) -> Result<T, V3Error> + Send + 'static,
    ) -> Result<ReservedResult<T>, V3Error> {
        cost.check_read()?;
        let pool = self.store.v3.pools.for_cost(cost);
        if let Some(flag) = self.ends_on_disconnect.as_ref().filter(|_| pool.is_for_expensive_calls) {
            flag.0.store(true, Ordering::Relaxed);
        }
        let running = async {
            let memory = match memory {
                Some(memory) => memory,
                None => self.reserve_memory(cost).await?,
            };
            let thread = pool.threads.clone().acquire_owned().await.map_err(|_| V3Error::Stopped)?;
            let cancel = Arc::new(CancelFlag::default());
            let _guard = CancelOnDrop(cancel.clone());
            let task = self.store.runtimes().responses.spawn_blocking(move || {
                let _thread = thread;
                work(&cancel).map(|value| ReservedResult { value, memory: Some(memory) })
            });
            task.await.map_err(|error| {
                V3Error::Other(Code::Internal, format!("a background task failed: {error}"))
            })?
        };
        self.limit_pinned_bytes(UNKNOWN_PINNED_BYTES, running).await
    }

    /// Runs `work`, which refers to `pinned_bytes` of keys and values. Ends it if it may keep too much overwritten data
    /// in memory; see [`PINNED_BUDGET_BYTES`].
    pub(super) async fn limit_pinned_bytes<T>(
        &self,
        pinned_bytes: u64,
        work: impl Future<Output = Result<T, V3Error>>,
    ) -> Result<T, V3Error> {
        let overwritten = || self.store.node().state().read().keyspace.v3().current().overwritten_bytes();
        let start = overwritten();
        let exceeded = async {
            // The count falls if a snapshot or a restore replaces all keys.
            while (start..=start + PINNED_BUDGET_BYTES).contains(&overwritten()) {
                tokio::time::sleep(PINNED_BYTES_CHECK_INTERVAL).await;
            }
            let bytes = u32::try_from(pinned_bytes).unwrap_or(u32::MAX);
            if let Ok(_reserved) = self.store.v3.pools.pinned_memory.try_acquire_many(bytes) {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            result = work => result,
            () = exceeded => {
                self.store.metrics().http.slow_reader_disconnects.inc();
                let text = format!("more than {} MiB were overwritten while the response was in progress", PINNED_BUDGET_BYTES >> 20);
                Err(V3Error::Other(Code::Unavailable, text))
            }
        }
    }
}

async fn acquire(semaphore: &Arc<Semaphore>, permits: u64) -> Result<OwnedSemaphorePermit, V3Error> {
    let acquiring = semaphore.clone().acquire_many_owned(u32::try_from(permits).unwrap_or(u32::MAX));
    let acquired = tokio::time::timeout(MEMORY_WAIT_TIMEOUT, acquiring).await;
    acquired.ok().and_then(Result::ok).ok_or(V3Error::TooManyRequests)
}
