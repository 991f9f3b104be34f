//! Selects the units whose conditions a change can affect. Testing a unit costs far less than planning it.

use std::collections::BTreeSet;

use muster_base::ids::UnitName;
use muster_cluster::ClusterView;
use muster_model::options::conditions::{ConditionOptions, CopySpecifiers};
use muster_model::records::unit::UnitRecord;
use muster_model::tree::is_at_or_below;

use super::copy::restart_group;
use super::gate::has_blocked_step;

/// Number of changed keys above which comparing them with each unit does not pay.
const MAX_COMPARED_KEYS: usize = 16;

/// The changes since the last plan.
#[derive(Default)]
pub struct ConditionChanges {
    pub units: BTreeSet<UnitName>,
    /// The global units for which the last plan had restarts.
    pub restarting: BTreeSet<UnitName>,
    pub keys: BTreeSet<String>,
    /// Some unit or heartbeat has changed.
    pub has_reports: bool,
}

impl ConditionChanges {
    /// Returns a test for the units to plan. It accepts all jobs and restarting groups, so that every plan has the complete
    /// `blocked_starts` and `restarts`.
    pub(super) fn selector<'a>(
        &'a self,
        cluster: &'a ClusterView,
    ) -> impl Fn(&UnitName, &UnitRecord) -> bool {
        let pending = cluster.placements.iter().filter(|(_, placement)| {
            has_blocked_step(placement)
                || placement.conditions.as_ref().is_some_and(|state| state.restart_pending)
        });
        let restarting: BTreeSet<&str> =
            pending.map(|(unit, _)| unit).chain(&self.restarting).map(restart_group).collect();
        move |unit, UnitRecord { options, .. }| {
            self.units.contains(unit)
                || options.job.is_scheduled()
                || !restarting.is_empty() && restarting.contains(restart_group(unit))
                || options
                    .conditions
                    .as_ref()
                    .is_some_and(|it| options.global && !it.restart_on.is_empty() || self.affects(unit, it))
        }
    }

    fn affects(&self, unit: &UnitName, options: &ConditionOptions) -> bool {
        let is_changed = |path: &str| {
            let path = CopySpecifiers::without_machine(unit).expand(path);
            self.keys.iter().any(|key| match path.split_once('%') {
                Some((before_machine, _)) => key.starts_with(before_machine),
                None => is_at_or_below(key, &path),
            })
        };
        self.has_reports && options.start_conditions().any(|it| it.key_path().is_none())
            || self.keys.len() > MAX_COMPARED_KEYS
            || !self.keys.is_empty() && options.key_paths().any(is_changed)
    }
}
