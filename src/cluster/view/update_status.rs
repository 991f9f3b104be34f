//! Describes the latest update of a unit's copies.

use std::fmt;

use serde::Serialize;

use crate::{DownCause, Health, StartStage};
use muster_base::ids::{MachineId, UnitName};
use muster_model::records::unit::{DesiredUnitState, UnitRecord, UnitState};
use muster_model::records::update::{self, RestartProgress, UpdatePhase};
use muster_model::replicas;

use super::ClusterView;
use super::conditions::condition_state;
use super::secrets::restore_command;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum UpdateState {
    Running,
    Paused,
    Canary,
    Done,
    Reverting,
    Reverted,
    Failed,
}

impl fmt::Display for UpdateState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct UpdateStatus {
    pub unit: UnitName,
    /// Identifies the update; equal to [`UpdateRequest::id`](muster_model::records::unit::UpdateRequest::id).
    #[serde(skip)]
    pub id: u64,
    pub state: UpdateState,
    /// The revision that the update installs.
    pub revision: Option<u64>,
    /// The last revision with which all replicas were healthy, if the history still has it.
    pub stable_revision: Option<u64>,
    pub replicas: usize,
    /// Number of replicas that are active with the new unit file.
    pub updated: usize,
    /// Number of replicas without a machine.
    #[serde(skip)]
    pub unplaced: usize,
    /// The result of [`outdated_pending_copy`], once the update is done.
    #[serde(skip)]
    pub outdated_copy: Option<String>,
    /// The update waits at its canary, but no machine reports a copy that is active with the new unit file.
    #[serde(skip)]
    pub is_canary_missing: bool,
    pub waiting_for: String,
    /// The update waits for a condition that will not hold by itself soon.
    #[serde(skip)]
    pub is_blocked: bool,
    pub failure: String,
    /// Describes a copy that does not work with the stable revision either, after a revert.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revert_failure: Option<String>,
    /// The command that undoes a failed update to a new version of a secret, which a rollback cannot.
    #[serde(skip)]
    pub restore_command: Option<String>,
}

/// Returns the number of the unit's latest revision whose file has the given `hash`.
fn revision_of(record: &UnitRecord, hash: &str) -> Option<u64> {
    record.history.iter().rfind(|revision| revision.hash == hash).map(|revision| revision.revision)
}

/// Returns an entry for each copy of `unit` that should be on a machine: `None` if the copy is pending, and else its state.
fn copy_states<'a>(view: &'a ClusterView, unit: &UnitName) -> Vec<Option<Option<&'a UnitState>>> {
    let Some(record) = view.units.get(unit) else { return Vec::new() };
    if record.options.global {
        let machines = view.assigned_machines(unit);
        return machines
            .filter(|id| view.machines.contains_key(*id))
            .map(|id| Some(view.state(unit, id)))
            .collect();
    }
    let names: Vec<UnitName> = match replicas::count(unit, record) {
        Some(count) => replicas::instance_names(unit, count).filter(|it| !view.is_stored(it)).collect(),
        None => vec![unit.clone()],
    };
    let of_copy = |unit: &UnitName| match view.placed_on(unit) {
        Some(id) => Some(view.state(unit, id)),
        None => (record.desired == DesiredUnitState::Inactive).then_some(None),
    };
    names.iter().map(of_copy).collect()
}

/// Describes a started copy of a unit or template that has applied its file and does not work.
fn broken_copy(view: &ClusterView, owner: &UnitName) -> Option<String> {
    let record = view.units.get(owner).filter(|it| it.desired == DesiredUnitState::Launched)?;
    replicas::copies(owner, Some(record), |it| view.is_stored(it)).iter().find_map(|unit| {
        view.states_of(unit).find_map(|(id, state)| {
            let status = view.snapshot.copy_status(unit, id, Some(view.units.get(unit)?));
            let is_waiting = condition_state(view, unit, id).is_some_and(|it| it.stopped);
            let health = match status.health {
                _ if status.lag.any() || is_waiting => return None,
                _ if state.crash_loop.is_some() => Health::Down(DownCause::Restarting),
                Health::Down(DownCause::Stopping)
                | Health::Starting(StartStage::Activating | StartStage::Unchecked) => return None,
                health @ (Health::Down(_) | Health::Starting(StartStage::WarmingUp) | Health::Unhealthy) => {
                    health
                }
                Health::Serving { .. } | Health::Finished | Health::Unknown => return None,
            };
            Some(format!("{unit} {}", health.description()))
        })
    })
}

/// Describes a copy of a unit or template that runs on with a replaced file, because the unit has no machine.
pub fn outdated_pending_copy(view: &ClusterView, owner: &UnitName) -> Option<String> {
    let record = view.units.get(owner).filter(|record| record.desired == DesiredUnitState::Launched)?;
    replicas::copies(owner, Some(record), |unit| view.is_stored(unit)).iter().find_map(|unit| {
        let pending = view.placements.get(unit).filter(|placement| placement.machine.is_none())?;
        let wanted = &view.units.get(unit)?.hash;
        let (id, state) =
            view.states_of(unit).find(|(_, state)| state.active.is_running() && state.hash != *wanted)?;
        let (old, machine) =
            (revision_name(revision_of(record.latest(), &state.hash)), view.machine_name(id));
        Some(format!("{unit} still runs {old} on {machine}, because it is pending: {}", pending.reason))
    })
}

fn revision_name(revision: Option<u64>) -> String {
    revision.map_or_else(|| "an earlier revision".into(), |number| format!("revision {number}"))
}

impl UpdateStatus {
    /// Returns the status of the latest rolling update of a unit or template. Returns `None` if its current unit file was
    /// installed without a rolling update.
    pub fn latest(view: &ClusterView, template: &UnitName) -> Option<Self> {
        let record =
            view.units.get(template).filter(|it| !update::is_updated_replica(template, it))?.latest();
        let request = record.update.as_ref().filter(|it| it.id > 0)?;
        let stable = update::stable_version(request, view.updates.get(template));
        let stable = request.previous.iter().find(|version| version.id == stable);
        let progress = view.updates.get(template).filter(|progress| progress.target == request.id);
        let waiting_for = progress.map_or("the scheduler", |progress| &progress.waiting_for);
        let state = match progress.map_or(UpdatePhase::Running, |progress| progress.phase) {
            UpdatePhase::Canary if !request.promoted => UpdateState::Canary,
            UpdatePhase::Done if waiting_for.is_empty() => UpdateState::Done,
            UpdatePhase::Running | UpdatePhase::Canary | UpdatePhase::Done if request.paused => {
                UpdateState::Paused
            }
            UpdatePhase::Running | UpdatePhase::Canary | UpdatePhase::Done => UpdateState::Running,
            UpdatePhase::Reverting => UpdateState::Reverting,
            UpdatePhase::Reverted => UpdateState::Reverted,
            UpdatePhase::Failed => UpdateState::Failed,
        };
        let copies = copy_states(view, template);
        let is_updated = |state: &UnitState| {
            let health = Health::of_report(state);
            state.hash == record.hash && (health.is_active() || health == Health::Finished)
        };
        Some(Self {
            unit: template.clone(),
            id: request.id,
            state,
            revision: revision_of(record, &record.hash),
            stable_revision: revision_of(record, stable.map_or(&record.hash, |version| &version.hash)),
            replicas: copies.len(),
            updated: copies.iter().flatten().flatten().filter(|state| is_updated(state)).count(),
            unplaced: copies.iter().filter(|it| it.is_none()).count(),
            is_canary_missing: state == UpdateState::Canary
                && !view
                    .snapshot
                    .states
                    .all_valid()
                    .any(|((unit, _), state)| unit.prefix() == template.prefix() && is_updated(state)),
            outdated_copy: (state == UpdateState::Done)
                .then(|| outdated_pending_copy(view, template))
                .flatten(),
            waiting_for: waiting_for.into(),
            is_blocked: progress.is_some_and(|progress| progress.blocked),
            failure: progress.map(|progress| progress.failure.clone()).unwrap_or_default(),
            revert_failure: (state == UpdateState::Reverted).then(|| broken_copy(view, template)).flatten(),
            restore_command: restore_command(view, template),
        })
    }

    pub fn has_ended(&self) -> bool {
        matches!(self.state, UpdateState::Done | UpdateState::Reverted | UpdateState::Failed)
    }

    pub fn is_finished_or_awaits_user(&self) -> bool {
        self.is_blocked || !matches!(self.state, UpdateState::Running | UpdateState::Reverting)
    }

    /// Describes a failed update, without advice.
    pub fn failure_summary(&self) -> String {
        let (new, old) = (revision_name(self.revision), revision_name(self.stable_revision));
        if let Some(cause) = &self.revert_failure {
            return format!(
                "update to {new} failed: {}; the revert to {old} failed too: {cause}",
                self.failure
            );
        }
        let revert = match self.state {
            UpdateState::Reverting => format!(" and is being reverted to {old}"),
            UpdateState::Reverted => format!(" and was reverted to {old}"),
            _ => String::new(),
        };
        format!("update to {new} failed{revert}: {}", self.failure)
    }

    pub fn summary(&self) -> String {
        let Self { unit, replicas, updated, waiting_for, failure, .. } = self;
        let (new, old) = (revision_name(self.revision), revision_name(self.stable_revision));
        let count = match replicas {
            1 => String::new(),
            _ => format!("{updated} of {replicas} replicas updated; "),
        };
        let resume = format!(
            "run `muster unit resume {unit}` to continue or `muster unit rollback {unit}` to go back"
        );
        match self.state {
            UpdateState::Running => format!("updating to {new}: {count}waiting for {waiting_for}"),
            UpdateState::Paused => format!("update to {new} paused: {count}{resume}"),
            UpdateState::Canary if self.is_canary_missing => {
                format!("the canary of {new} is down or unreachable; {resume}")
            }
            UpdateState::Canary => format!("the canary of {new} is healthy; {resume}"),
            UpdateState::Done if self.unplaced > 0 => {
                format!("updated to {new}; {} pending replica(s) get it when they are placed", self.unplaced)
            }
            UpdateState::Done => format!("updated to {new}"),
            UpdateState::Reverting => {
                format!("reverting to {old}, because {failure}; waiting for {waiting_for}")
            }
            UpdateState::Reverted => self.failure_summary(),
            UpdateState::Failed if self.revision == self.stable_revision => format!(
                "{}; {count}submit a corrected file, or run `muster unit resume {unit}` to continue",
                self.failure_summary()
            ),
            UpdateState::Failed => format!(
                "{}; {count}run `{}` to go back, or `muster unit resume {unit}` to try again",
                self.failure_summary(),
                self.restore_command.clone().unwrap_or(format!("muster unit rollback {unit}"))
            ),
        }
    }
}

/// Returns the NOTE cell of `muster unit ls` for the copy on machine `id`, if its update is pending or has failed.
pub fn replica_note(view: &ClusterView, unit: &UnitName, id: &MachineId) -> Option<String> {
    let own = view.units.get(unit).filter(|it| it.update.is_some())?;
    let owner = if update::is_updated_replica(unit, own) { unit.template()? } else { unit.clone() };
    let hash = match own.options.global {
        true => &view.snapshot.assignments.valid(&(unit.clone(), id.clone()))?.hash,
        false => &own.hash,
    };
    let record = view.units.get(&owner)?.latest();
    let progress = view.updates.get(&owner).filter(|progress| Some(progress.target) == record.version_id());
    let status = view.snapshot.copy_status(unit, id, Some(own));
    let restarts =
        progress.zip(record.update.as_deref()).is_some_and(|(it, request)| it.has_pending_restart(request));
    let is_in_step = view.placed_on(unit).is_none_or(|placed| placed == id) && (status.lag.file || restarts);
    if status.is_withdrawn && status.health.is_active() && is_in_step {
        return Some(format!(
            "leaving service discovery for {}",
            if restarts { "a restart" } else { "an update" }
        ));
    }
    let (own, new) =
        (revision_name(revision_of(record, hash)), revision_name(revision_of(record, &record.hash)));
    Some(match progress.filter(|progress| progress.phase.has_failed()) {
        Some(progress) => format!("runs {own}; the update to {new} failed: {}", progress.failure),
        None if record.hash == *hash => return None,
        None => format!("runs {own}; waiting for the update to {new}"),
    })
}

/// Returns the progress of the latest restart in steps of a unit or template.
pub fn restart_progress(view: &ClusterView, unit: &UnitName) -> Option<RestartProgress> {
    let record = view.units.get(unit).filter(|it| !update::is_updated_replica(unit, it))?;
    let id = record.update.as_ref().map(|it| it.restart).filter(|id| *id > 0)?;
    let stored = view.updates.get(unit).and_then(|it| it.restart.clone()).filter(|it| it.id == id);
    Some(stored.unwrap_or(RestartProgress { id, waiting_for: "the scheduler".into(), ..Default::default() }))
}

pub fn restart_summary(progress: &RestartProgress) -> String {
    let RestartProgress { copies, restarted, waiting_for, failure, .. } = progress;
    let count = format!("{restarted} of {copies} restarted");
    match (waiting_for.as_str(), failure.as_str()) {
        ("", "") if restarted == copies => format!("{copies} restarted"),
        ("", "") => format!("{count}; the others have no machine or wait for a condition"),
        (_, "") if *copies == 0 => format!("restarting in steps; waiting for {waiting_for}"),
        (_, "") => format!("restarting in steps: {count}; waiting for {waiting_for}"),
        _ => format!("the restart ended early: {failure}; {count}"),
    }
}

/// Returns the lines of `muster unit status` about the latest update, and about a restart that has not succeeded.
pub fn status_lines(view: &ClusterView, unit: &UnitName) -> Vec<(&'static str, String)> {
    let update = UpdateStatus::latest(view, unit).map(|it| ("Update:", it.summary()));
    let restart =
        restart_progress(view, unit).filter(|it| !it.waiting_for.is_empty() || !it.failure.is_empty());
    update.into_iter().chain(restart.map(|it| ("Restart:", restart_summary(&it)))).collect()
}
