//! Implements `--dry-run` and `--if-plan`. Applies the requested change to a copy of the cluster state and runs the
//! scheduler's planner on that copy.

use super::change::changed_unit_file;
use super::timer_service::find_unsubmitted_timer_service;
use super::{source, unit_name};
use crate::cli::Failure;
use crate::client::Client;
use crate::ids::UnitName;
use crate::model::records::unit::{DesiredUnitState, UnitRecord};
use crate::model::replicas;
use crate::ops;
use crate::schedule::{ClusterState, PlacementAction};
use crate::status::ClusterView;
use crate::status::job_status::job_state;
use crate::status::preview::{
    PlanPreview, actions_caused_by_change, apply_unit_records, load_cluster, surplus_replicas,
};

/// Exit status of a dry run that finds changes.
const CHANGES_FOUND_EXIT_STATUS: u8 = 2;

/// Options to preview a change, or to apply it only if it matches a preview.
#[derive(clap::Args, Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::cli) struct DryRunArgs {
    /// Print the plan without applying it; status 0: no changes, 2: changes, 1: not possible
    #[arg(long, conflicts_with = "if_plan")]
    pub dry_run: bool,

    /// Proceed only if the plan still has this number, as printed by --dry-run
    #[arg(long, value_name = "NUMBER")]
    pub if_plan: Option<String>,
}

pub(super) struct PlannedStart {
    unit: UnitName,
    record: UnitRecord,
    /// Whether the command also replaces the unit's file in the store.
    replaces_unit_file: bool,
    /// Whether the unit is running. For a scheduled job, whether its schedule is active.
    is_running: bool,
    /// Description of the machine or machines on which the unit is placed, for display. `None` if the scheduler must
    /// still choose a machine.
    location: Option<String>,
}

impl PlannedStart {
    fn new(view: &ClusterView, unit: UnitName, record: UnitRecord) -> Self {
        let replaces_text = view.units.get(&unit).is_some_and(|before| before.hash != record.hash);
        let placed = view.placed_on(&unit).filter(|id| view.machines.contains_key(*id));
        let location = match record.options.global {
            true => Some("every machine that may run it".into()),
            false => placed.map(|id| view.machine_name(id)),
        };
        let is_armed = job_state(view, &unit).map(|job| job.schedule.is_some());
        Self {
            replaces_unit_file: replaces_text,
            is_running: is_armed.unwrap_or(view.machine_running_unit(&unit).is_some()),
            location,
            unit,
            record,
        }
    }

    /// Returns the `--dry-run` line for this unit, such as `web.service: unit file replaced, restarted on MACHINE`.
    /// Returns `None` if there is nothing to report. If `actions` gives the unit a new placement, the line does not
    /// mention the start, because the caller prints `actions` too.
    fn dry_run_line(&self, actions: &[PlacementAction]) -> Option<String> {
        let is_placed = |action: &PlacementAction| matches!(action, PlacementAction::Place { unit, .. } | PlacementAction::Wait { unit, .. } if *unit == self.unit);
        let start = match &self.location {
            Some(location) if !actions.iter().any(is_placed) => {
                match (self.is_running, self.replaces_unit_file) {
                    (is_armed, _) if self.record.options.job.is_scheduled() => {
                        (!is_armed).then(|| format!("scheduled on {location}"))
                    }
                    (false, _) => Some(format!("started on {location}")),
                    (true, true) => Some(format!("restarted on {location}")),
                    (true, false) => None,
                }
            }
            _ => None,
        };
        let text = self.replaces_unit_file.then(|| "unit file replaced".to_string());
        let effects: Vec<String> = text.into_iter().chain(start).collect();
        (!effects.is_empty()).then(|| format!("{}: {}", self.unit, effects.join(", ")))
    }
}

impl DryRunArgs {
    /// Computes the placements that `change` would cause. With `--dry-run`, prints them; with `--if-plan`, compares them
    /// with the expected plan. Returns whether the caller should make the change.
    ///
    /// # Errors
    /// Fails if the store does not respond or the plan has changed. A dry run that finds changes also returns an error,
    /// which carries the exit status.
    pub async fn should_apply_change(
        &self,
        client: &Client,
        change: impl FnOnce(&mut ClusterState),
    ) -> Result<bool, Failure> {
        self.should_apply_plan(client, |cluster| actions_caused_by_change(cluster, change)).await
    }

    /// Handles `--dry-run` and `--if-plan` for `muster unit start`. Returns whether the caller should start the units.
    pub(super) async fn should_start_units(
        &self,
        client: &Client,
        starts: &[PlannedStart],
    ) -> Result<bool, Failure> {
        self.print_or_verify_plan(client, |cluster| {
            let records = starts.iter().map(|start| (start.unit.clone(), start.record.clone()));
            let actions = actions_caused_by_change(cluster, |cluster| apply_unit_records(cluster, records));
            let mut preview = PlanPreview::new(cluster, &actions);
            preview.lines.splice(0..0, starts.iter().filter_map(|start| start.dry_run_line(&actions)));
            preview
        })
        .await
    }

    /// Applies `--dry-run` and `--if-plan` to a set of placement changes, which the callback `plan` computes. Returns
    /// `true` if the caller should go on and make the changes.
    pub async fn should_apply_plan(
        &self,
        client: &Client,
        plan: impl FnOnce(&ClusterState) -> Vec<PlacementAction>,
    ) -> Result<bool, Failure> {
        self.print_or_verify_plan(client, |cluster| PlanPreview::new(cluster, &plan(cluster))).await
    }

    async fn print_or_verify_plan(
        &self,
        client: &Client,
        preview: impl FnOnce(&ClusterState) -> PlanPreview,
    ) -> Result<bool, Failure> {
        if !self.dry_run && self.if_plan.is_none() {
            return Ok(true);
        }
        let preview = preview(&load_cluster(client).await?);
        let plan_id = preview.id();
        if let Some(expected) = &self.if_plan {
            return match *expected == plan_id {
                true => Ok(true),
                false => Err(Failure::new(format!(
                    "nothing was changed: plan {expected} is out of date (the current plan is {plan_id}); review it \
                     with --dry-run"
                ))),
            };
        }
        if preview.lines.is_empty() {
            outln!("nothing would change");
            return Ok(false);
        }
        for line in &preview.lines {
            outln!("{line}");
        }
        outln!("plan {plan_id}: use --if-plan {plan_id} to apply exactly these changes");
        Err(Failure::with_code(if preview.has_unplaceable_unit { 1 } else { CHANGES_FOUND_EXIT_STATUS }, ""))
    }
}

/// Describes what `muster unit start` would do to each unit in `arguments`, without changing anything.
pub(super) async fn planned_starts(
    client: &Client,
    arguments: &[String],
    replace: bool,
) -> Result<Vec<PlannedStart>, Failure> {
    let view = ClusterView::load(client).await?;
    super::verify::verify_new_files(arguments, &view, replace).await?;
    let mut starts = Vec::new();
    for argument in arguments {
        let unit = unit_name(argument)?;
        let mut record = match ops::read_record(client, &unit).await? {
            None => source::find_unit_text(client, argument, &unit).await?.record,
            Some(stored) => match changed_unit_file(client, argument, &unit, &stored, replace).await? {
                Some(text) if replace => text.record,
                _ => stored.record,
            },
        };
        record.desired = DesiredUnitState::Launched;
        if let Some((service, text)) = find_unsubmitted_timer_service(client, argument, &record).await? {
            // Insert the timer's service first, so that an explicit argument for the same service overrides it.
            starts
                .insert(0, PlannedStart { location: None, ..PlannedStart::new(&view, service, text.record) });
        }
        let stopped = replicas_to_start(&view, &unit, &record);
        starts.push(PlannedStart::new(&view, unit, record.clone()));
        starts.extend(stopped.into_iter().map(|replica| PlannedStart::new(&view, replica, record.clone())));
    }
    Ok(starts)
}

/// Returns the replicas that start when a stopped `template` is started with the record `next`. Omits replicas that
/// `next` adds. Returns nothing if the template is already started.
fn replicas_to_start(view: &ClusterView, template: &UnitName, next: &UnitRecord) -> Vec<UnitName> {
    let stored = view.units.get(template).filter(|stored| stored.desired != DesiredUnitState::Launched);
    let before = stored.and_then(|stored| replicas::count(template, stored)).unwrap_or_default();
    let after = replicas::count(template, next).unwrap_or_default();
    surplus_replicas(view, template, before.min(after), 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::MachineId;
    use crate::model::options::UnitOptions;
    use crate::schedule::MachineState;

    fn compare(cluster: &ClusterState, change: impl FnOnce(&mut ClusterState)) -> PlanPreview {
        PlanPreview::new(cluster, &actions_caused_by_change(cluster, change))
    }

    fn cluster() -> ClusterState {
        let machine = |name: &str| {
            let machine = MachineState { hostname: name.into(), ..MachineState::default() };
            (name.parse::<MachineId>().unwrap(), machine)
        };
        ClusterState {
            machines: ["m1", "m2"].map(machine).into(),
            may_declare_dead: true,
            ..ClusterState::default()
        }
    }

    fn add(cluster: &mut ClusterState, name: &str, options: UnitOptions) {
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
    fn placed_unit_is_started_or_restarted_in_place() {
        let effects = |replaces_text: bool, runs: bool, actions: &[PlacementAction]| {
            let text = r#"{"hash":"h","options":{},"desired":"launched","generation":1}"#;
            let (unit, record) = ("a.service".parse().unwrap(), serde_json::from_str(text).unwrap());
            PlannedStart {
                unit,
                record,
                replaces_unit_file: replaces_text,
                is_running: runs,
                location: Some("m1".into()),
            }
            .dry_run_line(actions)
        };
        assert_eq!(effects(true, true, &[]).unwrap(), "a.service: unit file replaced, restarted on m1");
        assert_eq!(effects(false, false, &[]).unwrap(), "a.service: started on m1");
        assert_eq!(effects(false, true, &[]), None);
        let moves = PlacementAction::Wait { unit: "a.service".parse().unwrap(), reason: String::new() };
        assert_eq!(effects(true, true, &[moves]).unwrap(), "a.service: unit file replaced");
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
