//! Runs the scheduler on its own thread, so that parsing and planning never delay the presence or the lease.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::client::{Client, ClientError};

const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Consecutive checks without progress after which the thread counts as hung; 30 s, like the agent's `WatchdogSec=`.
/// Checks are counted instead of time, so that a suspended process does not look hung.
const MAX_STALLED_CHECKS: u32 = 6;

#[derive(Debug, thiserror::Error)]
pub(super) enum ThreadError {
    #[error("cannot create a thread or its runtime: {0}")]
    Runtime(#[from] std::io::Error),
    #[error(transparent)]
    Client(#[from] ClientError),
}

/// Runs `work` on another thread with its own runtime. Dropping the future cancels `work` at its next await point, and a
/// panic in `work` continues in the caller.
///
/// `work` gets a client with separate connections. A connection is driven by the runtime that opened it, so a shared
/// pool would make the caller's requests wait for `work`.
///
/// # Panics
/// If `work` blocks its thread for too long. The caller would otherwise keep the lease and ping systemd's watchdog while
/// no machine schedules.
pub(super) async fn run_on_own_thread(
    client: &Client,
    work: impl AsyncFnOnce(Client) + Send + 'static,
) -> Result<(), ThreadError> {
    run_supervised(client, STALL_CHECK_INTERVAL, work).await
}

async fn run_supervised(
    client: &Client,
    check_interval: Duration,
    work: impl AsyncFnOnce(Client) + Send + 'static,
) -> Result<(), ThreadError> {
    let (client, cancelled) = (client.clone(), CancellationToken::new());
    let _cancel_on_drop = cancelled.clone().drop_guard();
    let stalled_checks = Arc::new(AtomicU32::new(0));
    let progress = report_progress(stalled_checks.clone(), check_interval);
    let (running, mut ended) = oneshot::channel::<()>();
    // A hung `spawn_blocking` task would keep the process from exiting.
    let thread = std::thread::Builder::new().name("scheduler".into()).spawn(move || {
        let _running = running;
        let client = client.with_separate_connections()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.spawn(progress);
        runtime.block_on(cancelled.run_until_cancelled(work(client)));
        // Do not wait for pending name lookups.
        runtime.shutdown_background();
        Ok::<(), ThreadError>(())
    })?;
    while tokio::time::timeout(check_interval, &mut ended).await.is_err() {
        let stalled = stalled_checks.fetch_add(1, Ordering::Relaxed);
        assert!(stalled < MAX_STALLED_CHECKS, "the scheduler thread hangs");
    }
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

async fn report_progress(stalled_checks: Arc<AtomicU32>, interval: Duration) {
    loop {
        stalled_checks.store(0, Ordering::Relaxed);
        sleep(interval).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ClientSettings;

    #[tokio::test]
    #[should_panic(expected = "the scheduler thread hangs")]
    async fn a_hung_thread_ends_its_caller() {
        let listener = std::net::TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let settings = ClientSettings {
            endpoints: vec![format!("http://{}", listener.local_addr().unwrap()).parse().unwrap()],
            request_timeout: Duration::from_secs(1),
            credentials: None,
            on_behalf_of: None,
            tls: Default::default(),
        };
        let (_unblock, unblocked) = std::sync::mpsc::channel::<()>();
        let hang = async move |_: Client| unblocked.recv_timeout(Duration::from_secs(60)).unwrap_or_default();
        run_supervised(&Client::new(&settings).unwrap(), Duration::from_millis(1), hang).await.unwrap();
    }
}
