//! Runs a future on a runtime that the caller owns.

use std::pin::Pin;

use tokio::runtime::Runtime;

/// Like [`Runtime::block_on`]. That function holds the scheduler's loop and is generic, so each caller would compile a
/// copy of it, at its own crate's level of optimization.
pub fn block_on<T>(runtime: &Runtime, work: impl Future<Output = T>) -> T {
    let (mut work, mut output) = (Box::pin(work), None);
    run_to_completion(runtime, std::pin::pin!(async { output = Some(work.as_mut().await) }));
    output.expect("the future has completed")
}

#[inline(never)]
fn run_to_completion(runtime: &Runtime, work: Pin<&mut dyn Future<Output = ()>>) {
    runtime.block_on(work);
}
