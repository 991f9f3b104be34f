//! A machine's report on its part in a rollout, and its frozen updates.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use muster_base::ids::UnitName;

use super::order::{RolloutOrder, UpdateKind};
use crate::RecordTime;
use crate::bounded::bounded_records;

/// A machine's steps through a rollout, in order. A failed installation returns to `Frozen`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MachinePatchState {
    #[default]
    Freezing,
    Frozen,
    Installing,
    /// The packages are installed. The health checks, and perhaps a reboot, are still to come.
    Installed,
    Patched,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PatchFailure {
    pub attempt: u32,
    pub reason: String,
    /// Last lines of the driver's output.
    pub output: Vec<String>,
}

/// `machines/ID`: a machine's part in the latest rollout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[serde(remote = "Self")]
pub struct PatchReport {
    pub rollout: u64,
    /// Start of the rollout. Numbers repeat after the records were deleted or restored from a backup.
    pub rollout_since: Option<RecordTime>,
    /// Attempt in which the machine last began to freeze or install.
    pub attempt: u32,
    /// Number of times that the machine has repeated a failed freeze by itself.
    pub freeze_retries: u32,
    pub state: MachinePatchState,
    /// Kind of the frozen updates.
    pub updates: UpdateKind,
    /// The frozen packages that are security updates.
    pub security_packages: BTreeSet<String>,
    /// Packages whose update the package manager cannot install. Those that the operator holds are not listed.
    pub kept_back: BTreeSet<String>,
    /// Packages that the operator holds, although they have a security fix.
    pub held_fixes: BTreeSet<String>,
    /// Release and architecture.
    pub platform: String,
    pub is_store_member: bool,
    /// Whether the agent was registered at the freeze. If an update breaks it, the machine counts as lost.
    pub had_agent: bool,
    /// The driver's advice after an interrupted installation. Muster only prints it.
    pub repair: Option<String>,
    /// Units that ran on the machine before its drain.
    pub units: BTreeSet<UnitName>,
    /// Units that had failed before the installation.
    pub failed_before: BTreeSet<String>,
    /// Units that did not pass their health checks before the installation.
    pub unhealthy_before: BTreeSet<String>,
    /// The host's services that ran at the freeze, apart from those that start on demand. They decide on canaries.
    pub services: BTreeSet<String>,
    /// The host's services that ran just before the installation. The enabled ones must run afterwards.
    pub services_before: BTreeSet<String>,
    /// Services that systemd had often restarted before the installation, or before that of an unfinished earlier rollout.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restarting_before: Option<BTreeSet<String>>,
    /// Boot of the installation, and later the boot that last passed the health checks.
    pub boot_id: Option<String>,
    pub needs_reboot: bool,
    /// Boot in which an earlier rollout installed updates or failed to, and then ended before their reboot.
    pub reboot_owed_in: Option<String>,
    /// Why updates that were installed before the freeze, by whoever, are not in effect.
    pub reboot_reason: Option<String>,
    /// Units that broke in an earlier rollout and are still broken. They must recover with this one.
    pub suspect_units: BTreeSet<String>,
    /// Other units that were broken at the freeze. The soak cannot judge them.
    pub broken_units: BTreeSet<String>,
    /// The driver's remarks on the freeze and the installation.
    pub notes: Vec<String>,
    /// Why the rollout must pass this machine over.
    pub unsupported: Option<String>,
    /// The order's option when the machine last began to freeze or install.
    pub remove_old_kernels: bool,
    /// The order's option at the freeze.
    pub allow_removals: bool,
    /// Whether later waves rely on this machine's installation.
    pub is_canary: bool,
    /// Human-readable reason why the soak time does not count at present.
    pub waits_for: Option<String>,
    /// The [`RolloutProgress::soak_id`] that the machine has completed.
    pub soaked: Option<(usize, u32)>,
    pub failure: Option<PatchFailure>,
    /// Attempt whose stop this machine has passed to its `notify_command`.
    pub notified: Option<u32>,
    /// The machine has seen that the rollout is done. Unlike the progress, no other machine can take that back.
    pub is_rollout_done: bool,
}

bounded_records!(PatchReport);

impl PatchReport {
    /// Returns the first report for `order`, with what this one leaves unresolved. `broken` lists the units that are
    /// failed or unhealthy now.
    pub fn successor(&self, order: &RolloutOrder, boot_id: &str, broken: &BTreeSet<String>) -> Self {
        let is_unfinished = self.state != MachinePatchState::Patched;
        let (suspect_units, broken_units): (BTreeSet<String>, _) = broken.iter().cloned().partition(|unit| {
            self.suspect_units.contains(unit)
                || self.has_gone_wrong()
                    && !self.failed_before.contains(unit)
                    && !self.unhealthy_before.contains(unit)
        });
        // A failed installation has changed an unknown part of the machine, and its repair by hand changes more.
        let has_failed = self.has_begun_installation() && self.state < MachinePatchState::Installed;
        let owed_in = if self.needs_reboot || has_failed { &self.boot_id } else { &self.reboot_owed_in };
        Self {
            rollout: order.number,
            rollout_since: Some(order.since),
            attempt: order.attempt,
            updates: order.options.updates,
            services_before: &self.services_before & &suspect_units,
            restarting_before: self
                .restarting_before
                .clone()
                .filter(|_| is_unfinished || self.has_gone_wrong()),
            remove_old_kernels: order.options.remove_old_kernels,
            allow_removals: order.options.allow_removals,
            reboot_owed_in: owed_in.clone().filter(|owed_in| is_unfinished && owed_in == boot_id),
            suspect_units,
            broken_units,
            ..Self::default()
        }
    }

    /// Returns whether the rollout may have left units broken.
    pub fn has_gone_wrong(&self) -> bool {
        self.has_begun_installation()
            && (self.state != MachinePatchState::Patched
                || self.failure.is_some()
                || self.waits_for.is_some())
    }

    /// Returns whether the machine takes part in the rollout even if it has nothing to install.
    pub fn owes_reboot(&self) -> bool {
        self.reboot_owed_in.is_some() || self.reboot_reason.is_some()
    }

    pub fn belongs_to(&self, order: &RolloutOrder) -> bool {
        (self.rollout, self.rollout_since) == (order.number, Some(order.since))
    }

    /// Returns whether the machine has left `order` behind, so that it can only be a replay.
    pub fn is_past(&self, order: &RolloutOrder) -> bool {
        if self.belongs_to(order) {
            return self.is_rollout_done;
        }
        // An operator's clock may be slow, but the number of a new order is always higher.
        self.rollout_since >= Some(order.since) && (order.scheduled || self.rollout > order.number)
    }

    pub fn failure_in(&self, order: &RolloutOrder) -> Option<&PatchFailure> {
        self.failure.as_ref().filter(|failure| failure.attempt == order.attempt)
    }

    /// Returns whether the rollout may have changed the machine.
    pub fn has_begun_installation(&self) -> bool {
        self.boot_id.is_some()
    }

    pub fn describe_kept_back(&self) -> Option<String> {
        let causes = [
            ("the package manager keeps back", &self.kept_back),
            ("a hold keeps back the security fixes of", &self.held_fixes),
        ];
        let texts =
            Vec::from_iter(causes.iter().filter(|(_, names)| !names.is_empty()).map(|(cause, names)| {
                format!("{cause} {}", Vec::from_iter(names.iter().map(String::as_str)).join(" "))
            }));
        (!texts.is_empty()).then(|| texts.join("; "))
    }

    /// Returns the end of a sentence about an interrupted installation.
    pub fn repair_advice(&self) -> String {
        self.repair.as_ref().map(|command| format!("; run `{command}` there")).unwrap_or_default()
    }
}

/// Stands in [`FrozenPackages`] for the version of a package that the updates remove.
pub const REMOVED_VERSION: &str = "(removed)";

/// `packages/ID`: the version of each package that a machine would install, by name.
pub type FrozenPackages = BTreeMap<String, String>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_rollout_owes_the_reboot_of_an_installation_that_did_not_end_well() {
        use MachinePatchState::*;
        let order = r#"{"number":2,"desired":"running","since":"2030-01-01T00:00:00Z","options":{"waves":[],"soak_seconds":0}}"#;
        let order = serde_json::from_str(order).unwrap();
        for (state, boot_id, needs_reboot, is_owed) in [
            (Frozen, None, false, false),
            (Frozen, Some("now"), false, true),
            (Frozen, Some("earlier"), false, false),
            (Installed, Some("now"), false, false),
            (Installed, Some("now"), true, true),
            (Patched, Some("now"), true, false),
        ] {
            let boot_id = boot_id.map(String::from);
            let report = PatchReport { state, boot_id, needs_reboot, ..PatchReport::default() };
            let next = report.successor(&order, "now", &BTreeSet::new());
            assert_eq!(next.reboot_owed_in.is_some(), is_owed, "{report:?}");
        }
    }
}
