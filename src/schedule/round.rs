//! The scheduler's findings that no record holds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::CopyKey;
use muster_model::records::conditions::WaitKind;

use crate::conditions::ConditionStep;

/// The results that one stage of a scheduling round leaves for the later ones.
#[derive(Clone, Debug, Default)]
pub(crate) struct Round {
    /// Scheduled jobs that may not run, and replicas that may not be updated, because of a condition; with the reason.
    pub blocked_starts: BTreeMap<UnitName, (WaitKind, String)>,
    /// The restarts of global copies that `RestartOn=` asks for now.
    pub global_restarts: Vec<ConditionStep>,
    /// The copies among `global_restarts` that the budgets have not admitted.
    pub held_copies: BTreeSet<CopyKey>,
    /// For each revoked assignment of an `OnPartition=stop` unit, the time for which its machine has had no lease.
    pub lease_missing_for: BTreeMap<(MachineId, UnitName), Duration>,
    /// Machines that hold a reboot lock; `None` until the locks and reboot records have loaded.
    pub reboot_lock_holders: Option<BTreeSet<MachineId>>,
}
