//! Pings systemd's watchdog (`WatchdogSec=`), so that a hung daemon is restarted.
//!
//! A ping proves only that the runtimes still run new tasks. A slow disk, a store outage or a lost quorum does not stop
//! the pings, because a restart would not help.

use tokio::runtime::Handle;

use super::notify;

/// Pings systemd's watchdog as long as the current tokio runtime and all `other_runtimes` still run new tasks. Never
/// returns; does nothing if the watchdog is disabled.
pub async fn keep_alive(other_runtimes: Vec<Handle>) {
    let Some(period) = notify::watchdog_period() else { return std::future::pending().await };
    #[cfg(feature = "test-hooks")]
    faults::simulate_hang_on_signal(&other_runtimes);
    loop {
        for runtime in &other_runtimes {
            // The empty task completes once the other runtime has a free thread. An error means a shutdown, not a hang.
            let _ = runtime.spawn(std::future::ready(())).await;
        }
        notify::ping_watchdog();
        tokio::time::sleep(period).await;
    }
}

/// Fault injection for tests.
#[cfg(feature = "test-hooks")]
mod faults {
    use std::time::Duration;

    use tokio::runtime::Handle;
    use tokio::signal::unix::{SignalKind, signal};

    /// Simulates a hang if `MUSTER_TEST_HANG` is set. SIGUSR1 then blocks the current runtime forever, and SIGUSR2
    /// blocks the first runtime in `other_runtimes`.
    pub(crate) fn simulate_hang_on_signal(other_runtimes: &[Handle]) {
        if std::env::var_os("MUSTER_TEST_HANG").is_none() {
            return;
        }
        let this = Handle::current();
        let victims = std::iter::once(&this).chain(other_runtimes).cloned();
        for (kind, victim) in
            [SignalKind::user_defined1(), SignalKind::user_defined2()].into_iter().zip(victims)
        {
            let Ok(mut signals) = signal(kind) else { continue };
            tokio::spawn(async move {
                signals.recv().await;
                for _ in 0..victim.metrics().num_workers() {
                    victim.spawn(async {
                        loop {
                            std::thread::sleep(Duration::from_secs(1));
                        }
                    });
                }
            });
        }
    }
}
