//! The result of the latest run that a timer has started on a machine. systemd forgets it at the next start or boot.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use muster_base::ids::{MachineId, UnitName};

use crate::Key;
use crate::bounded::bounded_records;
use crate::homes::transfer::REPORTS_DIR;
use crate::time::rfc3339;

/// Outlasts the period of a yearly timer, and then cleans up after one that is gone.
pub const TIMER_RUN_TTL_SECONDS: u64 = 400 * 24 * 60 * 60;

/// Returns the timer of the daily backups, whose runs are recorded without an adoption.
pub fn backup_timer() -> UnitName {
    "muster-backup.timer".parse().expect("the name is valid")
}

/// `/muster/balance/reports/ID/runs/TIMER`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct TimerRun {
    pub service: UnitName,
    /// Time on the machine's clock.
    #[serde(with = "rfc3339")]
    pub ended: Timestamp,
    /// `None` if the run has succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

bounded_records!(TimerRun);

pub fn timer_run_key(id: &MachineId, timer: &UnitName) -> Key<TimerRun> {
    Key::new(format!("{REPORTS_DIR}/{id}/runs/{timer}"))
}

pub fn parse_timer_run_key(key: &str) -> Option<(UnitName, MachineId)> {
    let (id, timer) = key.strip_prefix(REPORTS_DIR)?.strip_prefix('/')?.split_once("/runs/")?;
    Some((timer.parse().ok()?, id.parse().ok()?))
}
