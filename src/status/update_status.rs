//! Describes the latest update of a template's replicas.

use std::fmt;

use serde::Serialize;

use super::view::ClusterView;
use crate::ids::UnitName;
use crate::model::records::unit::UnitRecord;
use crate::model::records::update::{self, UpdatePhase};
use crate::model::replicas;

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
    /// Identifies the update; equal to [`UpdateRequest::id`](crate::model::records::unit::UpdateRequest::id).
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
    pub waiting_for: String,
    /// The update waits for a condition that will not hold by itself soon.
    #[serde(skip)]
    pub is_blocked: bool,
    pub failure: String,
}

/// Returns the number of the unit's latest revision whose file has the given `hash`.
fn revision_of(record: &UnitRecord, hash: &str) -> Option<u64> {
    record.history.iter().rfind(|revision| revision.hash == hash).map(|revision| revision.revision)
}

fn revision_name(revision: Option<u64>) -> String {
    revision.map_or_else(|| "an earlier revision".into(), |number| format!("revision {number}"))
}

impl UpdateStatus {
    /// Returns the status of the template's latest rolling update. Returns `None` if its current unit file was
    /// installed without a rolling update.
    pub fn latest_for_template(view: &ClusterView, template: &UnitName) -> Option<Self> {
        let record = view.units.get(template)?;
        let (request, count) = (record.update.as_ref()?, replicas::count(template, record)?);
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
        let is_replica = |unit: &UnitName| view.units.get(unit).is_some_and(|own| own.update.is_some());
        let names: Vec<UnitName> = replicas::instance_names(template, count).filter(is_replica).collect();
        let is_updated = |unit: &&UnitName| {
            let state = view.placed_on(unit).and_then(|id| view.states.get(*unit)?.get(id));
            state.is_some_and(|state| {
                state.hash == record.hash && (state.active.is_running() || state.finished)
            })
        };
        Some(Self {
            unit: template.clone(),
            id: request.id,
            state,
            revision: revision_of(record, &record.hash),
            stable_revision: revision_of(record, stable.map_or(&record.hash, |version| &version.hash)),
            replicas: names.len(),
            updated: names.iter().filter(is_updated).count(),
            waiting_for: waiting_for.into(),
            is_blocked: progress.is_some_and(|progress| progress.blocked),
            failure: progress.map(|progress| progress.failure.clone()).unwrap_or_default(),
        })
    }

    pub fn is_finished_or_awaits_user(&self) -> bool {
        self.is_blocked || !matches!(self.state, UpdateState::Running | UpdateState::Reverting)
    }

    /// Describes a failed update, without advice.
    pub fn failure_summary(&self) -> String {
        let (new, old) = (revision_name(self.revision), revision_name(self.stable_revision));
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
        let count = format!("{updated} of {replicas} replicas updated");
        let resume = format!(
            "run `muster unit resume {unit}` to continue or `muster unit rollback {unit}` to go back"
        );
        match self.state {
            UpdateState::Running => format!("updating to {new}: {count}; waiting for {waiting_for}"),
            UpdateState::Paused => format!("update to {new} paused: {count}; {resume}"),
            UpdateState::Canary => format!("the canary of {new} is healthy; {resume}"),
            UpdateState::Done => format!("updated to {new}"),
            UpdateState::Reverting => {
                format!("reverting to {old}, because {failure}; waiting for {waiting_for}")
            }
            UpdateState::Reverted => self.failure_summary(),
            UpdateState::Failed => format!("{}; {count}; {resume}", self.failure_summary()),
        }
    }
}

/// Returns the NOTE cell of `muster unit ls` for a replica whose rolling update is pending or has failed.
pub fn replica_note(view: &ClusterView, unit: &UnitName) -> Option<String> {
    let (replica, template) = (view.units.get(unit).filter(|it| it.update.is_some())?, unit.template()?);
    let withdrawn =
        view.placements.get(unit).and_then(|placement| update::replaced_file_hash(replica, placement));
    if withdrawn == Some(&replica.hash) {
        return Some("leaving service discovery for an update".into());
    }
    let record = view.units.get(&template)?;
    let progress =
        view.updates.get(&template).filter(|progress| Some(progress.target) == record.version_id());
    let (own, new) = (revision_of(record, &replica.hash), revision_of(record, &record.hash));
    let (own, new) = (revision_name(own), revision_name(new));
    Some(match progress.filter(|progress| progress.phase.has_failed()) {
        Some(progress) => format!("runs {own}; the update to {new} failed: {}", progress.failure),
        None if record.hash == replica.hash => return None,
        None => format!("runs {own}; waiting for the update to {new}"),
    })
}

/// Returns the revision that a rollback restores by default. Normally this is the revision before `current`. If the
/// latest rolling update is unfinished or has failed, it is the last revision with which all replicas were healthy.
pub fn rollback_revision(view: &ClusterView, unit: &UnitName, current: u64) -> u64 {
    let unfinished =
        UpdateStatus::latest_for_template(view, unit).filter(|status| status.state != UpdateState::Done);
    unfinished.and_then(|status| status.stable_revision).unwrap_or(current.saturating_sub(1))
}
