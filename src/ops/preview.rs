//! Dry runs: applies a change to a copy of the cluster state and runs the scheduler's planner on that copy.

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::ClusterView;
use muster_model::unitfile;
use muster_schedule::{PlacementAction, forecast};

const PLAN_ID_DIGITS: usize = 8;

/// The changes that a command would make, as lines of text for `--dry-run`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlanPreview {
    pub lines: Vec<String>,
    /// Lines that may change while the plan keeps its number, such as sizes.
    pub details: Vec<String>,
    /// At least one unit cannot be placed.
    pub has_unplaceable_unit: bool,
    /// Hashes of the new unit files and of those that they replace. The lines do not show their content.
    pub file_hashes: Vec<String>,
}

impl PlanPreview {
    pub fn new(cluster: &ClusterView, actions: &[PlacementAction]) -> Self {
        let name = |id: &MachineId| match cluster.machines.get(id) {
            Some(machine) => format!("{}/{}", machine.hostname, id.short()),
            None => id.short().into(),
        };
        let line = |action: &PlacementAction| match action {
            PlacementAction::Place { unit, machine, reason, .. }
            | PlacementAction::Retry { unit, machine, reason, .. } => {
                format!("{unit}: to {} ({reason})", name(machine))
            }
            PlacementAction::Wait { unit, reason, .. } => format!("{unit}: pending ({reason})"),
            PlacementAction::Preempt { unit, reason, .. } => format!("{unit}: stopped ({reason})"),
            PlacementAction::Resize { unit, claim } => format!("{unit}: now claims {claim}"),
            PlacementAction::Restart { unit, .. } => format!("{unit}: restarted"),
            PlacementAction::Forget { unit } => format!("{unit}: placement removed"),
            PlacementAction::Finish { unit } => format!("{unit}: finished"),
            PlacementAction::EndTrial { unit } => format!("{unit}: move completed"),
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
            ..Self::default()
        }
    }

    /// Returns a short hash that identifies this plan. `--dry-run` prints it, and the user can pass it to `--if-plan`.
    pub fn id(&self) -> String {
        plan_id(&(self.lines.join("\n") + &self.file_hashes.concat()))
    }
}

/// Returns the scheduler actions that would result from applying `change` to the cluster state. Omits actions that the
/// scheduler would take without the change.
pub fn actions_caused_by_change(
    cluster: &ClusterView,
    change: impl FnOnce(&mut ClusterView),
) -> Vec<PlacementAction> {
    let baseline = forecast(cluster);
    let mut cluster = cluster.clone();
    change(&mut cluster);
    forecast(&cluster).into_iter().filter(|action| !baseline.contains(action)).collect()
}

/// Returns the ID of the plan that `description` identifies.
pub fn plan_id(description: &str) -> String {
    unitfile::hash(description).chars().take(PLAN_ID_DIGITS).collect()
}

#[cfg(test)]
mod tests {
    use muster_cluster::MachineState;
    use muster_model::options::UnitOptions;
    use muster_model::records::unit::UnitRecord;

    use super::*;

    fn compare(cluster: &ClusterView, change: impl FnOnce(&mut ClusterView)) -> PlanPreview {
        PlanPreview::new(cluster, &actions_caused_by_change(cluster, change))
    }

    fn cluster() -> ClusterView {
        let machine = |name: &str| {
            let machine = MachineState { hostname: name.into(), ..MachineState::default() };
            (name.parse::<MachineId>().unwrap(), machine)
        };
        ClusterView {
            machines: ["m1", "m2"].map(machine).into(),
            may_declare_dead: true,
            ..ClusterView::default()
        }
    }

    fn add(cluster: &mut ClusterView, name: &str, options: UnitOptions) {
        let text = r#"{"hash":"h","options":{},"desired":"launched","generation":1}"#;
        let record: UnitRecord = serde_json::from_str(text).unwrap();
        cluster.units.insert(name.parse().unwrap(), UnitRecord { options, ..record });
    }

    #[test]
    fn preview_lists_only_new_effects_and_has_a_plan_id() {
        let mut before = cluster();
        add(&mut before, "old.service", UnitOptions::default());
        let effects = compare(&before, |cluster| add(cluster, "web.service", UnitOptions::default()));
        assert_eq!(effects.lines, ["web.service: to m2/m2 (least loaded (0))"]);
        assert!(!effects.has_unplaceable_unit);
        let other = compare(&before, |cluster| add(cluster, "db.service", UnitOptions::default()));
        assert!(effects.id().len() == 8 && effects.id() != other.id());
        assert_eq!(compare(&before, |_| {}).lines, Vec::<String>::new());
    }

    #[test]
    fn unplaceable_unit_makes_the_plan_impossible() {
        let nowhere = UnitOptions { machine_id: Some("m9".into()), ..UnitOptions::default() };
        let effects = compare(&cluster(), |cluster| add(cluster, "web.service", nowhere));
        assert!(
            effects.has_unplaceable_unit && effects.lines[0].starts_with("web.service: pending"),
            "{effects:?}"
        );
    }
}
