//! Failing checks and lost heartbeats, which the heartbeat sender reports to the unit driver.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use tokio::sync::watch;

use muster_base::ids::UnitName;
use muster_model::RecordTime;
use muster_model::options::failure::OnHeartbeatLost;
use muster_model::records::health::FailingCheck;

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct HealthReports {
    /// Units that have lost their heartbeat and have an `OnHeartbeatLost=` action.
    pub lost: BTreeMap<UnitName, LostHeartbeat>,
    pub failing_checks: BTreeMap<UnitName, Box<FailingCheck>>,
    pub refusing_addresses: BTreeMap<UnitName, SocketAddr>,
}

/// Describes the loss of a unit's heartbeat. The agent detects the loss locally, even while the store is unreachable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LostHeartbeat {
    pub on_lost: OnHeartbeatLost,
    /// Time at which the unit became unhealthy.
    pub since: RecordTime,
}

pub(crate) async fn wait_for_health_reports(reports: &mut watch::Receiver<HealthReports>) {
    if reports.changed().await.is_err() {
        // The sender is gone: the agent is shutting down.
        std::future::pending::<()>().await;
    }
}
