//! Everything that the driver knows about each unit.

use std::collections::BTreeMap;
use std::ops::Index;

use tokio::task::AbortHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use muster_base::clock::wall_time;
use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;
use muster_base::util::error_chain::format_error_chain;
use muster_model::ActiveState;
use muster_model::records::unit::UnitJobType;
use muster_systemd::journal::LoggedEvent;
use muster_systemd::{Systemd, UnitStatus};

use super::RETRY_DELAY;
use super::problems::{ProblemKind, UnitProblems};
use crate::steps::{ObservedUnit, UnitAssignment, UnitRequest};
use crate::units::crash_loop::CrashLoopDetector;
use crate::units::files::{AgentFileError, AgentFiles, CompletedRequest, ManagedUnit};
use crate::units::name_check::UnitNameChecker;

/// The driver's state of one unit. A new field must also count in [`Self::is_empty`], unless only managed units need it.
#[derive(Default)]
pub(super) struct UnitSlot {
    /// The unit's files and completed request, as they are on disk.
    pub managed: Option<ManagedUnit>,
    pub status: Option<UnitStatus>,
    /// Whether the status must be read from systemd again.
    pub is_status_stale: bool,
    /// Descriptions of local changes to the unit.
    pub drift: Vec<String>,
    pub converted: Option<ConvertedUnit>,
    /// Hash of the text that the last fetch was for.
    pub fetched_hash: Option<String>,
    /// Whether the last fetch has failed for lack of the store.
    pub has_store_error: bool,
    pub prefetch: Option<UnitPrefetchHandle>,
    pub job: Option<RunningJob>,
    /// Whether the unit's files were changed or removed since the last daemon-reload.
    pub needs_reload: bool,
    /// Time of the next attempt, if the last one failed.
    pub retry_at: Option<Instant>,
    /// The [`Self::last_exit_id`] and the last journal lines of that exit. The lines are `None` while they are being read.
    pub exit_output: Option<(u64, Option<Vec<String>>)>,
    /// Whether the unit's `OnHeartbeatLost=` program is running.
    pub is_recovering: bool,
    pub restarts: CrashLoopDetector,
    pub examined_ends: ExaminedEnds,
    /// Whether a start may have reached systemd although no reply is recorded.
    pub is_start_interrupted: bool,
}

/// The background task in progress for a unit.
#[derive(Debug)]
pub(super) struct RunningJob {
    /// Sequence number of the job, used to recognize the result of a superseded job.
    pub number: u64,
    pub is_start: bool,
    /// If the job starts a timer, path or socket whose target unit is not installed, the name of that target unit.
    pub missing_target: Option<UnitName>,
    /// Handle that aborts the task that waits for the systemd job. The job itself keeps running.
    pub task: AbortHandle,
}

/// A Quadlet, or a text with files or secrets, that has been converted to a service for one specific unit.
pub(super) struct ConvertedUnit {
    /// Hash of the original text, which is in `source`.
    pub hash: String,
    pub source: String,
    pub service: String,
}

/// Handle for cancelling the download of a running unit's next version. The download may include an image pull, which
/// can take minutes.
pub(super) struct UnitPrefetchHandle {
    pub hash: String,
    pub cancel: CancellationToken,
}

/// The agent's conclusions about the ends of one unit.
#[derive(Default)]
pub(super) struct ExaminedEnds {
    /// Timestamps of the unit and of the guard when the journal was last read.
    pub timestamps: Option<(u64, u64)>,
    /// The journal entry that has caused the last new start.
    pub repeated_for: Option<LoggedEvent>,
    /// The request whose start job the agent has seen succeed.
    pub done: Option<UnitRequest>,
}

impl UnitSlot {
    pub(crate) fn completed(&self) -> Option<&CompletedRequest> {
        self.managed.as_ref()?.completed.as_ref()
    }

    /// Returns whether the unit is installed with `OnPartition=stop`.
    pub(crate) fn is_guarded(&self) -> bool {
        self.managed.as_ref().is_some_and(|installed| installed.stop_within.is_some())
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.completed().is_some_and(|it| it.request.conditions.is_waiting)
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.status.as_ref().is_some_and(UnitStatus::is_alive)
    }

    pub(crate) fn may_be_running(&self) -> bool {
        self.is_alive() || self.is_starting()
    }

    pub(crate) fn is_starting(&self) -> bool {
        self.job.as_ref().is_some_and(|job| job.is_start)
    }

    /// Returns whether the agent's files of the unit are on disk, or still loaded in systemd.
    pub(crate) fn has_files(&self) -> bool {
        self.managed.is_some() || self.needs_reload
    }

    /// Returns whether the driver follows systemd's changes of the unit.
    pub(crate) fn is_watched(&self) -> bool {
        self.managed.is_some() || self.status.is_some()
    }

    /// Returns an id for the latest exit of the unit, used to read the output of each exit only once. For a failed unit,
    /// the id is the time of the failure. For a unit that was started and is now inactive, it is the placement
    /// generation. Returns `None` in all other states.
    pub(crate) fn last_exit_id(&self) -> Option<u64> {
        let (status, installed) = (self.status.as_ref()?, self.managed.as_ref()?);
        let started =
            installed.completed.as_ref().map(|completed| completed.request).filter(|it| it.launched);
        match status.active {
            ActiveState::Failed => Some(status.since_us),
            ActiveState::Inactive if !self.is_status_stale => started.map(|request| request.generation),
            _ => None,
        }
    }

    fn is_empty(&self) -> bool {
        let has_work =
            self.job.is_some() || self.retry_at.is_some() || self.is_recovering || self.is_start_interrupted;
        let has_next_version = self.converted.is_some() || self.prefetch.is_some();
        !(self.has_files() || self.is_watched() || self.is_status_stale || has_work || has_next_version)
    }
}

/// The slots of all units. Indexing by an unknown name gives an empty slot.
pub(super) struct UnitTable {
    slots: BTreeMap<UnitName, UnitSlot>,
    empty: UnitSlot,
    files: AgentFiles,
    pub problems: UnitProblems,
    pub name_checker: UnitNameChecker,
}

impl Index<&UnitName> for UnitTable {
    type Output = UnitSlot;

    fn index(&self, unit: &UnitName) -> &UnitSlot {
        self.slots.get(unit).unwrap_or(&self.empty)
    }
}

impl UnitTable {
    /// Takes over the units that an earlier agent process installed.
    pub(crate) fn load(files: AgentFiles) -> Result<Self, AgentFileError> {
        let slot = |managed| UnitSlot {
            managed: Some(managed),
            is_status_stale: true,
            is_start_interrupted: true,
            ..UnitSlot::default()
        };
        Ok(Self {
            slots: files.scan_units()?.into_iter().map(|(unit, managed)| (unit, slot(managed))).collect_map(),
            empty: UnitSlot::default(),
            files,
            problems: UnitProblems::default(),
            name_checker: UnitNameChecker::default(),
        })
    }

    /// Returns the unit's slot, which is created if necessary.
    pub(crate) fn slot(&mut self, unit: &UnitName) -> &mut UnitSlot {
        self.slots.entry(unit.clone()).or_default()
    }

    pub(crate) fn remove_empty_slots(&mut self) {
        self.slots.retain(|_, slot| !slot.is_empty());
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&UnitName, &UnitSlot)> {
        self.slots.iter()
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (&UnitName, &mut UnitSlot)> {
        self.slots.iter_mut()
    }

    pub(crate) fn any(&self, condition: impl Fn(&UnitSlot) -> bool) -> bool {
        self.slots.values().any(condition)
    }

    pub(crate) fn names_where(&self, condition: impl Fn(&UnitSlot) -> bool) -> Vec<UnitName> {
        self.iter().filter(|(_, slot)| condition(slot)).map(|(unit, _)| unit.clone()).collect()
    }

    pub(crate) fn managed(&self) -> impl Iterator<Item = (&UnitName, &ManagedUnit)> {
        self.iter().filter_map(|(unit, slot)| Some((unit, slot.managed.as_ref()?)))
    }

    /// Returns the hashes of the texts that are installed or being prepared.
    pub(crate) fn versions_in_use(&self) -> impl Iterator<Item = (&UnitName, &String)> {
        self.iter().flat_map(|(unit, slot)| {
            let next = slot.fetched_hash.as_ref().filter(|_| slot.job.is_some() || slot.converted.is_some());
            slot.managed.iter().map(|installed| &installed.hash).chain(next).map(move |hash| (unit, hash))
        })
    }

    pub(crate) fn managed_names(&self) -> impl Iterator<Item = &UnitName> {
        self.managed().map(|(unit, _)| unit)
    }

    pub(crate) fn mark_stale<'a>(&mut self, names: impl Iterator<Item = &'a UnitName>) {
        names.for_each(|unit| self.slot(unit).is_status_stale = true);
    }

    pub(crate) fn require_reload(&mut self, names: &[UnitName]) {
        names.iter().for_each(|unit| self.slot(unit).needs_reload = true);
    }

    /// Returns the input for planning the unit's steps, without the recovery action.
    pub(crate) fn observe(&self, unit: &UnitName) -> ObservedUnit {
        let slot = &self[unit];
        let (installed, status) = (slot.managed.as_ref(), slot.status.as_ref());
        ObservedUnit {
            file_hash: installed.filter(|it| it.generation.is_some()).map(|it| it.hash.clone()),
            generation: installed.and_then(|it| it.generation),
            is_partly_installed: installed.is_some_and(|it| it.generation.is_none()),
            is_running: status.filter(|_| !slot.is_status_stale).map(UnitStatus::is_alive),
            is_activating: status.is_some_and(|status| status.active.is_starting()),
            is_stopping: status.is_some_and(|status| status.active.is_stopping()),
            loaded: status.is_none_or(|status| status.load != "not-found"),
            completed: self.completed_request(unit),
            needs_reload: slot.needs_reload,
            converted_hash: slot.converted.as_ref().map(|converted| converted.hash.clone()),
            busy: self.may_have_name_conflict(unit) || slot.job.is_some() || slot.retry_at.is_some(),
            has_job: slot.job.is_some(),
            starting: slot.is_starting(),
            recovery: None,
        }
    }

    /// Checks that no new unit has the name of a local unit.
    pub(crate) async fn check_names(
        &mut self,
        desired: &BTreeMap<UnitName, UnitAssignment>,
        systemd: &Systemd,
    ) {
        let is_managed = |unit: &UnitName| self.slots.get(unit).is_some_and(|slot| slot.managed.is_some());
        let checked = self.name_checker.check_names(desired, is_managed, systemd, &self.files).await;
        if let Err((names, problem)) = checked {
            names.into_iter().for_each(|unit| self.retry_after_transient_error(unit, problem.clone()));
        }
    }

    /// Returns the earliest time at which a crash loop may be over.
    pub(crate) fn detect_crash_loops(&mut self) -> Option<Instant> {
        let (now, wall_time) = (Instant::now(), wall_time());
        self.slots
            .values_mut()
            .filter_map(|slot| slot.restarts.observe(slot.status.as_ref()?, now, wall_time))
            .min()
    }

    pub(crate) fn expire_retry_delays(&mut self, now: Instant) {
        for slot in self.slots.values_mut() {
            slot.retry_at.take_if(|due| *due <= now);
        }
    }

    /// Ends the retry delay of units whose assignment has changed, or that are neither assigned nor installed here.
    pub(crate) fn cancel_obsolete_retries(&mut self, desired: &BTreeMap<UnitName, UnitAssignment>) {
        for (unit, slot) in self.slots.iter_mut().filter(|(_, slot)| slot.retry_at.is_some()) {
            let is_relevant = desired.contains_key(unit) || slot.has_files();
            if !is_relevant || self.problems.has_assignment_changed(unit, desired.get(unit)) {
                slot.retry_at = None;
            }
        }
    }

    /// Forgets the errors of units that are no longer retried.
    pub(crate) fn update_problems(&mut self, desired: &BTreeMap<UnitName, UnitAssignment>) {
        // A start that systemd has begun is past the error, which must not be published with the result of the run.
        let has_begun = |slot: &UnitSlot| {
            slot.is_starting()
                && slot.status.as_ref().is_some_and(|status| status.active == ActiveState::Activating)
        };
        let is_retried = |slot: &UnitSlot| slot.retry_at.is_some() || slot.job.is_some() && !has_begun(slot);
        self.problems.update(desired, |unit| self.slots.get(unit).is_some_and(is_retried));
    }

    pub(crate) fn job_type_for(&self, unit: &UnitName, request: UnitRequest) -> UnitJobType {
        request.job_type_after(self.completed_request(unit), self[unit].is_alive())
    }

    /// Clears the failures of units that wait for a condition, such as an unclean exit at their stop. They would keep the
    /// system `degraded`, which blocks reboots.
    pub(crate) async fn reset_failed_waiting_units(&mut self, systemd: &Systemd) {
        let has_failed =
            |slot: &UnitSlot| slot.status.as_ref().is_some_and(|status| status.active.is_failed());
        for unit in self.names_where(|slot| {
            slot.is_waiting() && has_failed(slot) && slot.job.is_none() && slot.retry_at.is_none()
        }) {
            match systemd.reset_failed(&unit).await {
                Ok(()) => self.slot(&unit).is_status_stale = true,
                Err(error) => self.retry_after_transient_error(unit, format_error_chain(&error)),
            }
        }
    }

    pub(crate) fn completed_request(&self, unit: &UnitName) -> Option<UnitRequest> {
        Some(self[unit].managed.as_ref()?.completed.as_ref()?.request)
    }

    /// Records `job` as the background task in progress for `unit`. Aborts the unit's previous task, if any.
    pub(crate) fn track_job(&mut self, unit: UnitName, job: RunningJob) {
        if let Some(before) = self.slot(&unit).job.replace(job) {
            before.task.abort();
        }
    }

    /// Marks a start request as not completed on disk, so that the start is retried.
    ///
    /// The agent records a start as completed on disk as soon as systemd queues the job. This function overwrites that
    /// record with the previous one, which is still in memory.
    pub(crate) fn mark_request_incomplete(&mut self, unit: &UnitName) {
        let completed = self[unit].completed();
        let result = match completed {
            Some(completed) => self.files.write_completed_request(unit, completed),
            None => self.files.remove_completed_request(unit),
        };
        if let Err(error) = result {
            tracing::error!(
                error = %format_error_chain(&error), %unit,
                "cannot record that the unit still needs to start; a restarted agent may not start it"
            );
        }
    }

    pub(crate) fn forget_start(&mut self, unit: UnitName) {
        if let Err(error) = self.files.remove_completed_request(&unit) {
            self.retry_after_transient_error(unit, format_error_chain(&error));
        } else if let Some(installed) = &mut self.slot(&unit).managed {
            installed.completed = None;
        }
    }

    /// Like [`Self::forget_start`], for a unit that still runs. If its stop is called off, a change of its `RestartOn=` keys
    /// must still restart it, so their digest stays, under a generation that no request has.
    pub(crate) fn void_start(&mut self, unit: UnitName) {
        match self.completed_request(&unit).filter(|request| request.conditions.restart_digest != 0) {
            Some(request) => self.mark_completed(&unit, UnitRequest { generation: 0, ..request }.into()),
            None => self.forget_start(unit),
        }
    }

    pub(crate) fn is_installed(&self, unit: &UnitName) -> bool {
        self[unit].managed.as_ref().is_some_and(|installed| installed.generation.is_some())
    }

    /// Schedules a daemon-reload and another start attempt for `names`. To do so, marks each unit's start request as not
    /// yet handled.
    pub(crate) fn retry_unit_starts(&mut self, names: Vec<UnitName>) {
        for unit in names {
            if let Err(error) = self.files.remove_completed_request(&unit) {
                self.retry_after_transient_error(unit, format_error_chain(&error));
            } else if let Some(installed) = &mut self.slot(&unit).managed {
                installed.completed = None;
                self.slot(&unit).needs_reload = true;
                self.slot(&unit).is_status_stale = true;
            }
        }
    }

    /// Returns whether a local, non-cluster unit may already have this name. If so, the agent must not act on the unit
    /// or report its systemd state.
    pub(crate) fn may_have_name_conflict(&self, unit: &UnitName) -> bool {
        !self[unit].has_files() && self.name_checker.is_blocked(unit)
    }

    /// Drops the cached systemd state of a removed unit.
    pub(crate) fn remove_cached_status(&mut self, unit: &UnitName) {
        let slot = self.slot(unit);
        (slot.needs_reload, slot.status, slot.is_status_stale) = (false, None, false);
    }

    pub(crate) fn mark_completed(&mut self, unit: &UnitName, completed: CompletedRequest) {
        if let Err(error) = self.files.write_completed_request(unit, &completed) {
            tracing::error!(
                error = %format_error_chain(&error), %unit,
                "cannot record on disk that a request for the unit is complete; a restarted agent may repeat the request"
            );
        }
        if let Some(installed) = &mut self.slot(unit).managed {
            installed.completed = Some(completed);
        }
    }

    pub(crate) fn retry_after_transient_error(&mut self, unit: UnitName, problem: String) {
        self.retry_later(unit, ProblemKind::Transient, problem);
    }

    pub(crate) fn retry_later(&mut self, unit: UnitName, kind: ProblemKind, problem: String) {
        if self.problems.record(&unit, kind, &problem, Instant::now()) {
            tracing::warn!(%unit, error = %problem, "cannot apply the unit's desired state; retrying");
        }
        self.slot(&unit).retry_at = Some(Instant::now() + RETRY_DELAY);
    }
}
