//! Lists each unit on each machine, with the reason if it is not in its desired state.

use std::collections::BTreeSet;

use serde::Serialize;

use muster_base::clock::wall_time;
use muster_base::ids::{MachineId, UnitName};
use muster_cluster::view::conditions::condition_note;
use muster_cluster::view::job_status::{job_note, job_state, next_run_text};
use muster_cluster::view::placement_notes::copying_note;
use muster_cluster::view::update_status;
use muster_cluster::{ClusterView, Health, StartStage};
use muster_model::ActiveState;
use muster_model::records::adoption::AdoptedUnit;
use muster_model::records::unit::{DesiredUnitState, UnitRecord, UnitState};
use muster_model::records::unit_event::describe_exit;
use muster_model::replicas;

use super::problems::{ProblemKind, adopted_fault, copy_fault, health_note};

/// One row of `muster unit ls`: a unit on one machine, or an unplaced unit.
#[derive(Debug, Serialize)]
pub struct UnitRow {
    pub unit: UnitName,
    /// Desired state; `None` if the unit is adopted, was destroyed, or its record is unreadable.
    pub desired: Option<DesiredUnitState>,
    pub machine: Option<MachineId>,
    pub hostname: Option<String>,
    /// State reported by the machine.
    #[serde(flatten)]
    pub state: Option<UnitState>,
    /// Explains why the unit is not in its desired state.
    pub note: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub adopted: bool,
    #[serde(rename = "problem_kind", skip_serializing_if = "Option::is_none")]
    problem: Option<ProblemKind>,
}

impl UnitRow {
    /// Returns [`Self::note`], but names a failed unit's exit status or signal instead of systemd's `Result`.
    pub fn note_with_exit_status(&self) -> String {
        let replace_result = |state: &UnitState| {
            let rest = self.note.strip_prefix(&result_note(state))?;
            Some(describe_exit(&state.result, state.exit_status?.into())? + rest)
        };
        self.state.as_ref().and_then(replace_result).unwrap_or_else(|| self.note.clone())
    }

    /// Whether the unit is a template or was only submitted, and so does not count as a unit of the cluster.
    pub fn is_only_stored(&self) -> bool {
        self.state.is_none() && (self.unit.is_template() || self.desired == Some(DesiredUnitState::Inactive))
    }

    /// Whether this copy of the unit has a [problem](super::problems).
    pub fn needs_attention(&self, view: &ClusterView) -> bool {
        self.problem.is_some() || self.state.is_none() && view.snapshot.unit_error(&self.unit).is_some()
    }

    /// Returns systemd's state of the copy, unless Muster knows better. Only a healthy copy is `active`.
    pub fn state_word(&self) -> &str {
        match (self.problem, &self.state) {
            (Some(ProblemKind::UnitUnhealthy), _) => "unhealthy",
            (Some(ProblemKind::UnitRestarting), _) => "restarting",
            (_, None) => "pending",
            (_, Some(state)) if Health::of_report(state) == Health::Starting(StartStage::WarmingUp) => {
                "starting"
            }
            (_, Some(state)) => state.active.as_str(),
        }
    }
}

/// Returns the rows of `muster unit ls`, sorted by unit and machine. Templates and units whose desired state is inactive
/// appear only if `all` is set or a machine reports their state.
pub fn unit_rows(view: &ClusterView, all: bool) -> Vec<UnitRow> {
    let adopted = view.adopted.iter().map(|adopted| &adopted.unit);
    let units = view.units.keys().chain(view.reported_by.keys()).chain(&view.unreadable_units).chain(adopted);
    rows_of_units(view, &units.cloned().collect(), all)
}

/// Returns those of the [`unit_rows`] that belong to `units`.
pub fn rows_of_units(view: &ClusterView, units: &BTreeSet<UnitName>, all: bool) -> Vec<UnitRow> {
    let mut rows = Vec::new();
    for unit in units {
        let (before, record) = (rows.len(), view.units.get(unit));
        let states = view.states_of(unit);
        rows.extend(states.map(|(id, state)| row_from_unit_state(view, unit, record, id, state)));
        let Some(record) = record else { continue };
        let placed = view.placed_on(unit);
        let is_reported =
            placed.is_some_and(|id| rows[before..].iter().any(|row| row.machine.as_ref() == Some(id)));
        let wanted = record.desired > DesiredUnitState::Inactive && !unit.is_template();
        // Check whether the unit still lacks a row. An unplaced unit already has a row if its previous machine still
        // reports it.
        let unreported = match record.options.global || placed.is_none() {
            true => rows.len() == before,
            false => !is_reported,
        };
        if wanted && unreported || all && rows.len() == before {
            rows.push(row_without_unit_state(view, unit, record));
        }
    }
    for (unit, why) in units.iter().filter_map(|unit| Some((unit, view.snapshot.unit_error(unit)?))) {
        let (unit, note) = (unit.clone(), why.to_string());
        rows.push(UnitRow {
            unit,
            desired: None,
            machine: None,
            hostname: None,
            state: None,
            note,
            adopted: false,
            problem: None,
        });
    }
    rows.extend(view.adopted.iter().filter(|it| units.contains(&it.unit)).map(|adopted| UnitRow {
        unit: adopted.unit.clone(),
        desired: None,
        machine: Some(adopted.machine.clone()),
        hostname: view.machine_info(&adopted.machine).map(|info| info.hostname.clone()),
        state: adopted.report.as_ref().map(|report| report.state.clone()),
        note: adoption_note(view, adopted),
        adopted: true,
        problem: adopted_fault(view, adopted).map(|fault| fault.kind),
    }));
    rows.sort_by(|a, b| (&a.unit, &a.machine).cmp(&(&b.unit, &b.machine)));
    rows
}

/// Builds the table row for a unit whose state was reported by machine `id`.
fn row_from_unit_state(
    view: &ClusterView,
    unit: &UnitName,
    record: Option<&UnitRecord>,
    id: &MachineId,
    state: &UnitState,
) -> UnitRow {
    UnitRow {
        unit: unit.clone(),
        desired: record.map(|record| record.desired),
        machine: Some(id.clone()),
        hostname: view.machine_info(id).map(|info| info.hostname.clone()),
        // systemd forgets a oneshot service that has finished, and the scheduler does not.
        state: Some(UnitState {
            finished: state.finished || state.active.is_inactive() && view.is_finished(unit),
            ..state.clone()
        }),
        note: note_cell(view, unit, record, id, state),
        adopted: false,
        problem: copy_fault(view, unit, Some(id), wall_time()).map(|fault| fault.kind),
    }
}

/// Returns the text of the NOTE column: an explanation of the unit's state, followed by any local modifications on the
/// machine.
fn note_cell(
    view: &ClusterView,
    unit: &UnitName,
    record: Option<&UnitRecord>,
    id: &MachineId,
    state: &UnitState,
) -> String {
    let explanation = explain_unit_state(view, unit, record, id, state);
    let drift = (!state.drift.is_empty()).then(|| format!("drift: {}", state.drift.join(", ")));
    let starting = state.failing_check.as_ref().map(|check| format!("starting: check {}", check.error));
    let health = health_note(view, unit, id, wall_time()).or(starting).unwrap_or_default();
    let notes: Vec<String> =
        [health, explanation].into_iter().filter(|note| !note.is_empty()).chain(drift).collect();
    notes.join("; ")
}

fn explain_unit_state(
    view: &ClusterView,
    unit: &UnitName,
    record: Option<&UnitRecord>,
    id: &MachineId,
    state: &UnitState,
) -> String {
    if !state.error.is_empty() {
        let next_run = job_state(view, unit).map(|_| format!("; {}", next_run_text(view, unit, wall_time())));
        return format!("{}{}", state.error, next_run.unwrap_or_default());
    }
    if let Some(note) = planned_stop_note(view, unit, record, id).filter(|_| state.active.is_running()) {
        return note;
    }
    let Some(record) = record else {
        let is_lost = unit.template().is_some_and(|template| view.snapshot.unit_error(&template).is_some());
        return if is_lost {
            "left unchanged: its template cannot be read"
        } else {
            "destroyed, being removed"
        }
        .into();
    };
    let is_only_loaded = view.placed_on(unit) != Some(id) && (unit.is_template() || !record.options.global);
    if is_only_loaded && !state.active.is_failed() && view.is_loaded_handler(unit) {
        return "handler for OnFailure= or OnSuccess=".into();
    }
    if unit.is_template() {
        return "template for socket connections".into();
    }
    if !record.options.global && view.placed_on(unit) != Some(id) {
        return match view.placed_on(unit) {
            Some(other) => format!("placed on {} now", view.machine_name(other)),
            None if view.machine_running_unit(unit) == Some(id) && view.placements.contains_key(unit) => {
                format!("still running here, cannot be moved: {}", pending_reason(view, unit))
            }
            None => pending_reason(view, unit),
        };
    }
    if let Some(note) =
        copying_note(view, unit).or_else(|| condition_note(view, unit, id)).or_else(|| job_note(view, unit))
    {
        return note;
    }
    if record.desired == DesiredUnitState::Loaded
        && !state.active.is_failed()
        && let Some(timer) = view.timers_by_service.get(unit)
    {
        return format!("triggered by {timer}");
    }
    let is_up_to_date = state.unit_generation >= record.generation;
    match state.active {
        ActiveState::Failed => result_note(state),
        ActiveState::Inactive if state.finished || view.is_finished(unit) => "finished".into(),
        ActiveState::Inactive if record.desired == DesiredUnitState::Launched && is_up_to_date => {
            let is_due = view.has_newer_placement(unit, state);
            if is_due { "about to start" } else { "exited or stopped by hand" }.into()
        }
        _ if state.active.is_running() && record.desired == DesiredUnitState::Loaded && is_up_to_date => {
            running_dependent(view, unit, id)
                .map_or("started by hand".into(), |it| format!("required by {it}"))
        }
        _ if !state.hash.is_empty() && record.versions().all(|it| it.hash != state.hash) => {
            "outdated unit file".into()
        }
        _ => update_status::replica_note(view, unit, id).unwrap_or_default(),
    }
}

/// Returns the note of a copy that drains, or that waits to stop.
fn planned_stop_note(
    view: &ClusterView,
    unit: &UnitName,
    record: Option<&UnitRecord>,
    id: &MachineId,
) -> Option<String> {
    if view.snapshot.copy_status(unit, id, record).is_withdrawn {
        let of_update = update_status::replica_note(view, unit, id);
        return of_update.or_else(|| Some("leaving service discovery for a planned stop".into()));
    }
    let asks = view.snapshot.stop_requests.valid(&(unit.clone(), id.clone())).is_some();
    let wait = view.snapshot.last_copy_waits.valid(unit).filter(|_| asks)?;
    Some(format!("its stop waits for {} {}", wait.awaited, wait.state))
}

/// Returns a unit that runs on the machine and requires `unit`, so that systemd has started both.
fn running_dependent<'a>(view: &'a ClusterView, unit: &UnitName, id: &MachineId) -> Option<&'a UnitName> {
    let runs = |name: &&UnitName| view.state(name, id).is_some_and(|it| it.active.is_running_or_starting());
    view.units
        .iter()
        .filter(|(_, it)| it.options.ties.requires.contains(unit))
        .map(|(name, _)| name)
        .find(runs)
}

fn result_note(state: &UnitState) -> String {
    format!("result: {}", state.result)
}

/// Builds the table row for a unit without a reported state. Either the unit has no machine, or its machine has not
/// reported it yet.
fn row_without_unit_state(view: &ClusterView, unit: &UnitName, record: &UnitRecord) -> UnitRow {
    let machine = view.placed_on(unit).cloned();
    let note = match &machine {
        _ if record.desired == DesiredUnitState::Inactive => "not started".into(),
        _ if unit.is_template() => {
            let count = replicas::count(unit, record).unwrap_or_default();
            format!("{count} {}", if count == 1 { "replica" } else { "replicas" })
        }
        _ if view.is_finished(unit) => "finished".into(),
        Some(id) if !view.machines.contains_key(id) => "its machine is unreachable".into(),
        Some(id) => match view.machine_blocking_start(unit, id) {
            Some(other) => {
                format!("pending until it is known to have stopped on {}", view.machine_name(other))
            }
            None => {
                copying_note(view, unit).or_else(|| condition_note(view, unit, id)).unwrap_or_else(|| {
                    match record.options.quadlet {
                        true => "not reported yet: its machine is pulling the image".into(),
                        false => "not reported by the machine yet".into(),
                    }
                })
            }
        },
        None => pending_reason(view, unit),
    };
    let problem = copy_fault(view, unit, machine.as_ref(), wall_time()).map(|fault| fault.kind);
    let hostname = machine.as_ref().and_then(|id| view.machine_info(id)).map(|info| info.hostname.clone());
    UnitRow {
        unit: unit.clone(),
        desired: Some(record.desired),
        machine,
        hostname,
        state: None,
        note,
        adopted: false,
        problem,
    }
}

fn pending_reason(view: &ClusterView, unit: &UnitName) -> String {
    match view.placements.get(unit) {
        Some(record) if !record.reason.is_empty() => record.reason.clone(),
        _ if view.machines.is_empty() => "no machine is present".into(),
        _ => "not placed yet".into(),
    }
}

/// Returns the NOTE cell of `muster unit ls` for an adopted unit.
pub(crate) fn adoption_note(view: &ClusterView, adopted: &AdoptedUnit) -> String {
    match (view.machine_info(&adopted.machine), adopted.unhealthy_reason()) {
        (_, None) => "adopted".into(),
        (None, _) => "adopted; its machine is unreachable".into(),
        (_, Some(problem)) => format!("adopted; {problem}"),
    }
}
