//! Runs many requests with bounded concurrency.

use futures_util::{StreamExt, stream};

const MAX_CONCURRENT_REQUESTS: usize = 16;

/// Returns the results in order. The argument is no iterator, because the compiler cannot prove that a stream that holds
/// a closure is `Send`.
pub async fn run_concurrently<F: Future>(requests: Vec<F>) -> Vec<F::Output> {
    stream::iter(requests).buffered(MAX_CONCURRENT_REQUESTS).collect().await
}
