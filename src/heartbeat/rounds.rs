//! The loop that sends unit heartbeats, shared by the agent and `muster heartbeat --unit`. Each of them has its own way
//! to read unit states and to write the keys.

use futures_util::future::select_all;
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::time::{Instant, sleep_until};

use muster_base::ids::UnitName;
use muster_systemd::{Systemd, UnitChange};

use super::probe::HealthMonitor;

pub trait HeartbeatLoop {
    /// Brings the heartbeat keys up to date. Returns the time by which this method must be called again.
    fn update_heartbeats(&mut self) -> impl Future<Output = Instant>;

    /// Waits until the heartbeat keys may need an update, for example because a health check changed. Implementations
    /// need not watch systemd units, because the caller does. Must be cancel-safe.
    fn changed(&mut self) -> impl Future<Output = ()>;
}

/// Updates the heartbeat keys whenever a refresh is due or one of `units` changes state. Runs until the future is
/// dropped.
pub async fn run_heartbeat_loop(
    heartbeat_loop: &mut impl HeartbeatLoop,
    systemd: &Systemd,
    units: &[UnitName],
) -> ! {
    let mut changes = systemd.subscribe_to_changes();
    loop {
        let due = heartbeat_loop.update_heartbeats().await;
        tokio::select! {
            () = sleep_until(due) => {}
            () = heartbeat_loop.changed() => {}
            () = wait_for_unit_change(&mut changes, units) => {}
        }
    }
}

/// Waits until one of the health monitors reports a change. Waits forever if `monitors` is empty.
pub async fn wait_for_any_health_change(monitors: Vec<&mut HealthMonitor>) {
    if monitors.is_empty() {
        return std::future::pending().await;
    }
    let changes: Vec<_> = monitors.into_iter().map(|monitor| Box::pin(monitor.changed())).collect();
    select_all(changes).await;
}

/// Returns when one of `units` may have changed.
async fn wait_for_unit_change(changes: &mut broadcast::Receiver<UnitChange>, units: &[UnitName]) {
    loop {
        match changes.recv().await {
            Ok(UnitChange::Unit(unit)) if !units.contains(&unit) => {}
            Ok(_) | Err(RecvError::Lagged(_)) => return,
            Err(RecvError::Closed) => std::future::pending().await,
        }
    }
}
