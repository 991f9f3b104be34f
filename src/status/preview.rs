//! Dry runs: applies a change to a copy of the cluster state and runs the scheduler's planner on that copy.

use super::view::ClusterView;
use crate::client::{Client, ClientError};
use crate::ids::{MachineId, UnitName};
use crate::model::records::unit::UnitRecord;
use crate::model::{replicas, timer_services, unitfile};
use crate::schedule::budget;
use crate::schedule::{ClusterState, PlacementAction, forecast};

const PLAN_ID_DIGITS: usize = 8;

/// The changes that a command would make, as lines of text for `--dry-run`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlanPreview {
    pub lines: Vec<String>,
    /// At least one unit cannot be placed.
    pub has_unplaceable_unit: bool,
}

impl PlanPreview {
    pub fn new(cluster: &ClusterState, actions: &[PlacementAction]) -> Self {
        let name = |id: &MachineId| match cluster.machines.get(id) {
            Some(machine) => format!("{}/{}", machine.hostname, id.short()),
            None => id.short().into(),
        };
        let line = |action: &PlacementAction| match action {
            PlacementAction::Place { unit, machine, reason }
            | PlacementAction::Retry { unit, machine, reason, .. } => {
                format!("{unit}: to {} ({reason})", name(machine))
            }
            PlacementAction::Wait { unit, reason } => format!("{unit}: pending ({reason})"),
            PlacementAction::Preempt { unit, reason, .. } => format!("{unit}: stopped ({reason})"),
            PlacementAction::Resize { unit, claim } => format!("{unit}: now claims {claim}"),
            PlacementAction::Forget { unit } => format!("{unit}: placement removed"),
            PlacementAction::Finish { unit } => format!("{unit}: finished"),
            PlacementAction::Update { unit, step } => format!("{unit}: {step}"),
            PlacementAction::Job { unit, step } => format!("{unit}: {step}"),
        };
        // Do not count a preempted unit as unplaceable, because making it wait is the purpose of preemption.
        let is_preempted = |unit: &UnitName| {
            actions
                .iter()
                .any(|action| matches!(action, PlacementAction::Preempt { unit: other, .. } if other == unit))
        };
        let is_unplaceable = |action: &PlacementAction| matches!(action, PlacementAction::Wait { unit, .. } if !is_preempted(unit));
        Self {
            lines: actions.iter().map(line).collect(),
            has_unplaceable_unit: actions.iter().any(is_unplaceable),
        }
    }

    /// Returns a short hash that identifies this plan. `--dry-run` prints it, and the user can pass it to `--if-plan`.
    pub fn id(&self) -> String {
        unitfile::hash(&self.lines.join("\n")).chars().take(PLAN_ID_DIGITS).collect()
    }
}

/// Loads the cluster state that the scheduler plans with.
pub async fn load_cluster(client: &Client) -> Result<ClusterState, ClientError> {
    let cluster = budget::read_cluster_for_forecast(client).await?;
    Ok(ClusterState { may_declare_dead: true, ..cluster })
}

/// Returns the scheduler actions that would result from applying `change` to the cluster state. Omits actions that the
/// scheduler would take without the change.
pub fn actions_caused_by_change(
    cluster: &ClusterState,
    change: impl FnOnce(&mut ClusterState),
) -> Vec<PlacementAction> {
    let baseline = forecast(cluster);
    let mut cluster = cluster.clone();
    change(&mut cluster);
    forecast(&cluster).into_iter().filter(|action| !baseline.contains(action)).collect()
}

/// Returns the replicas that are removed when `template` is scaled from `before` to `count`. Omits instances that a
/// user started individually, because those have their own records and keep running.
pub fn surplus_replicas(view: &ClusterView, template: &UnitName, before: u32, count: u32) -> Vec<UnitName> {
    let surplus = replicas::instance_names(template, before).skip(count as usize);
    surplus.filter(|unit| !view.unit_modified_indexes.contains_key(unit)).collect()
}

/// Scales `template` in a copy of the cluster state.
pub fn apply_scale(cluster: &mut ClusterState, template: &UnitName, count: u32, surplus: &[UnitName]) {
    for unit in surplus {
        cluster.units.remove(unit);
    }
    if let Some(record) = cluster.units.get_mut(template) {
        record.replicas_override = Some(count);
    }
    replicas::expand_templates(&mut cluster.units);
}

/// Adds or replaces unit records in a copy of the cluster state.
pub fn apply_unit_records(
    cluster: &mut ClusterState,
    records: impl IntoIterator<Item = (UnitName, UnitRecord)>,
) {
    cluster.units.extend(records);
    replicas::expand_templates(&mut cluster.units);
    timer_services::colocate_with_timers(&mut cluster.units);
}
