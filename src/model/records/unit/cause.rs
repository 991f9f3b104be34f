//! The cause of a placement, for programs. People read the placement's `reason`.

use serde::{Deserialize, Serialize};

/// The event that has made the scheduler take a unit off its machine, or start it again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PlacementCause {
    MachineLost,
    HeartbeatLost,
    /// The unit has failed, or its machine has refused it.
    UnitFailed,
    Reboot,
    Drain,
    /// The machine leaves the cluster, or no longer has the metadata or the podman that the unit needs.
    MachineChanged,
    /// A request, a rule between units, or a cause of a later release.
    #[serde(other)]
    Other,
}
