//! Describes what a plan of unit changes would do.

use muster_base::ids::UnitName;
use muster_cluster::ClusterView;
use muster_cluster::view::job_status::job_state;
use muster_cluster::view::placement_notes::placement_notes;
use muster_model::records::unit::UnitRecord;
use muster_schedule::PlacementAction;

use super::change::{UnitCommand, UnitEffect, simulate_effects};
use super::plan::Plan;
use crate::preview::{PlanPreview, actions_caused_by_change};

impl Plan {
    /// Makes the changes in a copy of the cluster state.
    pub fn simulate(&self, cluster: &mut ClusterView) {
        simulate_effects(&self.effects, cluster);
    }

    /// Returns the units that would start in place, and the placements that would change.
    /// `notes` come from [`Self::condition_notes`].
    pub fn preview(&self, cluster: &ClusterView, notes: &[(UnitName, String)]) -> PlanPreview {
        let mut notes = notes.to_vec();
        let actions = actions_caused_by_change(cluster, |cluster| {
            self.simulate(cluster);
            for unit in self.effects.iter().map(|it| &it.change.unit) {
                notes.extend(
                    placement_notes(&cluster.units, &cluster.homes, unit)
                        .into_iter()
                        .map(|note| (unit.clone(), note)),
                );
            }
        });
        let mut lines = Vec::new();
        for effect in self.effects.iter().filter(|it| it.change.request == UnitCommand::Start) {
            let (unit, Some(record)) = (&effect.change.unit, &effect.after) else { continue };
            let is_started_too =
                |it: &&UnitName| *it != unit && !effect.was_started() && !effect.surplus.contains(it);
            let units = [unit].into_iter().chain(effect.copies.iter().filter(is_started_too));
            lines.extend(units.filter_map(|unit| start_line(cluster, unit, record, &actions)));
        }
        let mut preview = PlanPreview::new(cluster, &actions);
        preview.lines.splice(0..0, lines);
        for effect in self.effects.iter().filter(|it| it.new_file().is_some()) {
            preview.file_hashes.extend(effect.before.iter().chain(&effect.after).map(|it| it.hash.clone()));
        }
        if !preview.lines.is_empty() {
            preview.lines.extend(notes.iter().map(|(unit, note)| format!("{unit}: {note}")));
        }
        preview
    }
}

impl UnitEffect {
    /// Returns a line such as `UNIT: stopped on MACHINE` for each running copy that the change takes down.
    pub fn describe_running_copies(&self, view: &ClusterView) -> Vec<String> {
        let (units, fate): (&[UnitName], _) = match self.change.request {
            UnitCommand::Scale(_) => return Vec::new(),
            UnitCommand::RestartInSteps => (&self.copies, "restarted in its turn"),
            _ if self.drops_replicas() => (&self.copies, "removed"),
            _ if self.starts_rolling_update() => (&self.copies, "updated in its turn"),
            _ if self.replaces_file() => (&self.copies, "restarted"),
            request => (self.stopped_copies().0, request.words().1),
        };
        let mut lines = Vec::new();
        for unit in units {
            let running = view.states_of(unit).filter(|(_, state)| !state.active.is_stopped());
            lines.extend(running.map(|(id, _)| format!("{unit}: {fate} on {}", view.machine_name(id))));
        }
        lines
    }

    /// Returns whether the new unit file restarts several running copies at once.
    pub fn restarts_several_copies(&self, view: &ClusterView) -> bool {
        !self.interrupted_copies().is_empty()
            && !self.drops_replicas()
            && self.describe_running_copies(view).len() > 1
    }
}

/// Returns a line such as `web.service: unit file replaced, restarted on MACHINE`, or `None` if there is nothing to
/// report. The line does not mention the start if `actions` gives the unit a new placement.
fn start_line(
    view: &ClusterView,
    unit: &UnitName,
    record: &UnitRecord,
    actions: &[PlacementAction],
) -> Option<String> {
    let replaces_file = view.units.get(unit).is_some_and(|before| before.latest().hash != record.hash);
    let is_armed = job_state(view, unit).map(|job| job.schedule.is_some());
    let is_running = is_armed.unwrap_or(view.machine_running_unit(unit).is_some());
    let verb = match (is_running, record.options.job.is_scheduled()) {
        (false, true) => Some("scheduled"),
        (false, false) => Some("started"),
        (true, is_job) => (replaces_file && !is_job).then_some("restarted"),
    };
    let is_placed = actions.iter().any(|action| match action {
        PlacementAction::Place { unit: other, .. } | PlacementAction::Wait { unit: other, .. } => {
            other == unit
        }
        _ => false,
    });
    let location = match record.options.global {
        _ if is_placed => None,
        true => Some("every machine that may run it".into()),
        false => {
            view.placed_on(unit).filter(|id| view.machines.contains_key(*id)).map(|id| view.machine_name(id))
        }
    };
    let start = verb.zip(location).map(|(verb, location)| format!("{verb} on {location}"));
    let effects: Vec<String> =
        replaces_file.then(|| "unit file replaced".into()).into_iter().chain(start).collect();
    (!effects.is_empty()).then(|| format!("{unit}: {}", effects.join(", ")))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn placed_unit_is_started_or_restarted_in_place() {
        let unit: UnitName = "a.service".parse().unwrap();
        let record = |hash| json!({"hash": hash, "options": {}, "desired": "launched", "generation": 1});
        let line = |hash, active, actions: &[PlacementAction]| {
            let state = json!({"load": "loaded", "active": active, "sub": "", "generation": 1});
            let placement = json!({"machine": "m1", "generation": 1, "reason": "", "since": ""});
            let mut view = ClusterView::default();
            view.write("machines/m1/info", json!({"id": "m1", "hostname": "one", "boot_id": "b"}));
            view.write("units/a.service", record("old"));
            view.write("schedule/a.service", placement);
            view.write("machines/m1/units/a.service", state);
            start_line(&view, &unit, &from_value(record(hash)).unwrap(), actions)
        };
        assert_eq!(line("new", "active", &[]).unwrap(), "a.service: unit file replaced, restarted on one/m1");
        assert_eq!(line("old", "inactive", &[]).unwrap(), "a.service: started on one/m1");
        assert_eq!(line("old", "active", &[]), None);
        let moves = PlacementAction::Wait {
            unit: unit.clone(),
            reason: String::new(),
            cause: muster_model::records::unit::PlacementCause::Other,
            cordoned: Vec::new(),
        };
        assert_eq!(line("new", "active", &[moves]).unwrap(), "a.service: unit file replaced");
    }
}
