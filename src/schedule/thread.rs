//! Runs the scheduler on its own thread, so that parsing and planning never delay the presence or the lease.

use tokio_util::sync::CancellationToken;

use crate::client::{Client, ClientError};

#[derive(Debug, thiserror::Error)]
pub(super) enum ThreadError {
    #[error("cannot create a runtime: {0}")]
    Runtime(#[from] std::io::Error),
    #[error(transparent)]
    Client(#[from] ClientError),
}

/// Runs `work` on another thread with its own runtime. Dropping the future cancels `work` at its next await point, and a
/// panic in `work` continues in the caller.
///
/// `work` gets a client with separate connections. A connection is driven by the runtime that opened it, so a shared
/// pool would make the caller's requests wait for `work`.
pub(super) async fn run_on_own_thread(
    client: &Client,
    work: impl AsyncFnOnce(Client) + Send + 'static,
) -> Result<(), ThreadError> {
    let (client, cancelled) = (client.clone(), CancellationToken::new());
    let _cancel_on_drop = cancelled.clone().drop_guard();
    let thread = tokio::task::spawn_blocking(move || {
        let client = client.with_separate_connections()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(cancelled.run_until_cancelled(work(client)));
        // Do not wait for pending name lookups.
        runtime.shutdown_background();
        Ok(())
    });
    thread.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}
