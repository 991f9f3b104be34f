//! Applies the planned steps: writes and removes unit files inline, and starts background jobs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use futures_util::future::join_all;
use tokio::time::Instant;

use crate::agent::steps::{ObservedUnit, RecoveryAction, UnitAssignment, UnitStep, plan_steps};
use crate::agent::units::files::{CompletedRequest, ManagedUnit};
use crate::ids::UnitName;
use crate::model::options::failure::OnHeartbeatLost;
use crate::model::unitfile::trigger::is_trigger_unit;
use crate::systemd::UnitStatus;
use crate::util::error_chain::format_error_chain;

use super::jobs::daemon_reload_error;
use super::problems::ProblemKind;
use super::{RETRY_DELAY, UnitDriver};

/// A unit whose file has been written but is not yet linked into systemd's search path.
struct UnitPendingLink<'a> {
    unit: &'a UnitName,
    generation: u64,
    /// Stop timeout of an `OnPartition=stop` unit, in seconds.
    stop_within: Option<u64>,
}

impl UnitDriver {
    pub(super) async fn apply_steps(&mut self, desired: &BTreeMap<UnitName, UnitAssignment>) {
        let known = desired.keys().chain(self.managed.keys()).chain(&self.needs_reload);
        let observed = known.map(|unit| (unit.clone(), self.observe_unit(unit)));
        let texts = self.fetched_unit_files.keys().cloned().collect();
        let steps = plan_steps(desired, &observed.collect(), &texts);
        // Install all unit files in one batch, because systemd takes as long for many files as for one.
        let writes = steps.iter().filter_map(|step| match step {
            UnitStep::Write { unit, hash, generation, stop_within } => {
                Some((unit, hash, *generation, *stop_within))
            }
            _ => None,
        });
        let written = self.install_units(writes.collect()).await;
        self.retry_failed_trigger_units(&written);
        self.retry_unit_starts(self.units_with_resolved_dependency());
        self.remove_units(
            steps
                .iter()
                .filter_map(|step| match step {
                    UnitStep::Remove { unit } => Some(unit.clone()),
                    _ => None,
                })
                .collect(),
        )
        .await;
        let deferred = self.services_awaiting_sockets(desired);
        // Reload systemd only if a file has changed. Otherwise every retry of a failing write would cause a reload.
        let has_new_files =
            !written.is_empty() || self.needs_reload.iter().any(|unit| !self.retry_times.contains_key(unit));
        // Some steps end without an event, so request the round in which their dependents can resume.
        let may_resume_dependents = |step: &UnitStep| match step {
            UnitStep::MarkCompleted { unit, request } => request.launched || written.contains(unit),
            step => matches!(step, UnitStep::Remove { .. }),
        };
        if steps.iter().any(may_resume_dependents) {
            self.stale_statuses.extend(self.stopped_dependents.keys().cloned());
        }
        for step in self.prepare_stops(steps).await {
            match step {
                UnitStep::Reload if !has_new_files => {}
                UnitStep::Start { unit, .. }
                    if deferred.contains(&unit)
                        || self.is_dependency_changing(&unit, desired)
                        || self.must_wait_for_victim(&unit, desired)
                        || self.must_wait_for_dependency(&unit, desired) => {}
                UnitStep::Stop { unit, request } if !desired.contains_key(&unit) => {
                    // The same request can return during the stop, and must then start the unit again.
                    self.forget_start(unit.clone());
                    self.spawn_job(unit, request, false);
                }
                step => self.apply_step(step).await,
            }
        }
        // Fetched unit files are cached only until they are written.
        if self.running_jobs.is_empty() {
            self.fetched_unit_files.clear();
            self.converted_quadlets.clear();
        }
    }

    pub(super) fn observe_unit(&self, unit: &UnitName) -> ObservedUnit {
        let installed = self.managed.get(unit);
        let needs_reload = self.needs_reload.contains(unit);
        ObservedUnit {
            file_hash: installed
                .filter(|installed| installed.generation.is_some())
                .map(|installed| installed.hash.clone()),
            generation: installed.and_then(|installed| installed.generation),
            is_partly_installed: installed.is_some_and(|installed| installed.generation.is_none()),
            is_running: self
                .statuses
                .get(unit)
                .filter(|_| !self.stale_statuses.contains(unit))
                .map(UnitStatus::is_running),
            is_stopping: self.statuses.get(unit).is_some_and(|status| status.active.is_stopping()),
            loaded: self.statuses.get(unit).is_none_or(|status| status.load != "not-found"),
            completed: installed
                .and_then(|installed| installed.completed.as_ref())
                .map(|completed| completed.request),
            needs_reload,
            converted_hash: self.converted_quadlets.get(unit).map(|converted| converted.hash.clone()),
            busy: self.may_have_name_conflict(unit)
                || self.running_jobs.contains_key(unit)
                || self.retry_times.contains_key(unit),
            has_job: self.running_jobs.contains_key(unit),
            starting: self.running_jobs.get(unit).is_some_and(|job| job.is_start),
            recovery: self.context.lost_heartbeats.borrow().get(unit).map(|loss| match loss.on_lost {
                OnHeartbeatLost::Exec(_) | OnHeartbeatLost::Reboot => RecoveryAction::RunProgram,
                _ => RecoveryAction::Restart,
            }),
        }
    }

    /// Returns whether a local, non-cluster unit may already have this name. If so, the agent must not act on the unit
    /// or report its systemd state.
    pub(super) fn may_have_name_conflict(&self, unit: &UnitName) -> bool {
        !self.managed.contains_key(unit)
            && !self.needs_reload.contains(unit)
            && self.name_checker.is_blocked(unit)
    }

    pub(super) async fn apply_step(&mut self, step: UnitStep) {
        if let UnitStep::Start { unit, .. } = &step {
            self.forget_stopped_dependent(unit);
        }
        match step {
            UnitStep::Fetch { unit, hash } => self.spawn_fetch(unit, hash),
            // `apply_steps` has already run these as a batch.
            UnitStep::Write { .. } | UnitStep::Remove { .. } => {}
            UnitStep::Reload => self.daemon_reload().await,
            // Skip a unit whose file write has just failed.
            UnitStep::Start { unit, .. } | UnitStep::MarkCompleted { unit, .. }
                if self.retry_times.contains_key(&unit) => {}
            UnitStep::Start { unit, request } if is_trigger_unit(&unit) => {
                self.start_trigger_unit(unit, request).await
            }
            UnitStep::Start { unit, request } => self.spawn_job(unit, Some(request), true),
            UnitStep::Stop { unit, request } => self.spawn_job(unit, request, false),
            UnitStep::RunRecoveryProgram { unit, request } => self.run_recovery_program(unit, request),
            UnitStep::MarkCompleted { unit, request } => {
                // Request a status refresh. The end of a systemd job normally does so, but this step runs no job.
                if self.statuses.get(&unit).is_none_or(|status| status.load == "not-found") {
                    self.stale_statuses.insert(unit.clone());
                }
                self.mark_completed(&unit, request.into());
            }
        }
    }

    /// Writes unit files and links them into systemd. Returns the units that were installed completely.
    ///
    /// Each entry of `units` is `(name, unit file hash, placement generation, stop timeout in seconds)`. Only
    /// `OnPartition=stop` units have a stop timeout.
    async fn install_units(
        &mut self,
        units: Vec<(&UnitName, &String, u64, Option<u64>)>,
    ) -> BTreeSet<UnitName> {
        if units.is_empty() {
            return BTreeSet::new();
        }
        let (mut written, mut to_enable) = (Vec::new(), BTreeSet::new());
        // The store's endpoints may have changed.
        self.context.files.set_unit_environment(&self.context.machine_id, &self.context.client.endpoints());
        for (unit, hash, generation, stop_within) in units {
            let quadlet = self.converted_quadlets.remove(unit).filter(|quadlet| quadlet.hash == *hash);
            let service = quadlet.as_ref().map(|quadlet| &quadlet.service);
            let Some(text) = service.or(self.fetched_unit_files.get(hash)) else { continue };
            match self.should_enable_unit(unit, text).await {
                Ok(needs_enable) => to_enable.extend(needs_enable.then_some(unit)),
                Err((kind, problem)) => {
                    self.retry_later(unit.clone(), kind, problem);
                    continue;
                }
            }
            if self.would_change_enabled_unit(unit, text) {
                // Mark the old version as incompletely installed, because its links are about to be removed.
                self.managed.entry(unit.clone()).and_modify(|disk| disk.generation = None);
                if let Err(error) = self.context.systemd.unlink(std::slice::from_ref(unit)).await {
                    let kind = ProblemKind::from_bus_error(&error);
                    self.retry_later(unit.clone(), kind, format_error_chain(&error));
                    continue;
                }
            }
            let result = match &quadlet {
                Some(quadlet) => self.context.files.write_quadlet_service(unit, &quadlet.source, text),
                None => self.context.files.write_unit(unit, text),
            };
            if let Err(error) = result {
                self.retry_later(unit.clone(), ProblemKind::MachineFault, format_error_chain(&error));
                continue;
            }
            let completed = self.managed.remove(unit).and_then(|disk| disk.completed);
            self.managed.insert(
                unit.clone(),
                ManagedUnit { hash: hash.into(), generation: None, completed, stop_within },
            );
            written.push(UnitPendingLink { unit, generation, stop_within });
        }
        self.complete_installation(written, to_enable).await
    }

    /// Links and enables units whose files were just written, and adds their drop-ins. Returns the units for which all
    /// of that succeeded.
    async fn complete_installation(
        &mut self,
        written: Vec<UnitPendingLink<'_>>,
        to_enable: BTreeSet<&UnitName>,
    ) -> BTreeSet<UnitName> {
        let mut installed = BTreeSet::new();
        for UnitPendingLink { unit, generation, stop_within } in self.link_units(written).await {
            if to_enable.contains(unit)
                && let Err(error) = self.context.systemd.enable(&[self.context.files.unit_path(unit)]).await
            {
                let kind = ProblemKind::from_bus_error(&error);
                self.retry_later(unit.clone(), kind, format_error_chain(&error));
                continue;
            }
            let hash = self.managed.get(unit).map_or("", |disk| &disk.hash);
            if let Err(error) = self.context.files.write_drop_in(unit, hash, generation, stop_within) {
                self.retry_later(unit.clone(), ProblemKind::MachineFault, format_error_chain(&error));
                continue;
            }
            if self.statuses.get(unit).is_none_or(|status| status.load != "not-found") {
                self.needs_reload.insert(unit.clone());
            }
            if let Some(disk) = self.managed.get_mut(unit) {
                disk.generation = Some(generation);
            }
            installed.insert(unit.clone());
        }
        let enabled = to_enable.into_iter().filter(|unit| installed.contains(*unit)).cloned().collect();
        self.reload_after_enable(enabled).await;
        installed
    }

    /// Runs a daemon-reload if enabling units has made one necessary. After a unit is enabled, recent systemd versions
    /// report all units as "changed on disk" until they reload.
    async fn reload_after_enable(&mut self, enabled: Vec<UnitName>) {
        let Some(sample) = enabled.get(..1) else { return };
        if !self
            .context
            .systemd
            .units_needing_reload(sample)
            .await
            .is_ok_and(|needs_reload| needs_reload.is_empty())
        {
            self.needs_reload.extend(enabled);
            self.daemon_reload().await;
        }
    }

    /// Links unit files into systemd. Returns the units for which that succeeded.
    async fn link_units<'a>(&mut self, written: Vec<UnitPendingLink<'a>>) -> Vec<UnitPendingLink<'a>> {
        let path_of = |unit: &UnitName| self.context.files.unit_path(unit);
        let all: Vec<PathBuf> = written.iter().map(|written| path_of(written.unit)).collect();
        if all.is_empty() || self.context.systemd.link(&all).await.is_ok() {
            return written;
        }
        // Retry one by one, so that one failure does not block the other units.
        let mut linked = Vec::new();
        for UnitPendingLink { unit, generation, stop_within } in written {
            match self.context.systemd.link(&[self.context.files.unit_path(unit)]).await {
                Ok(()) => linked.push(UnitPendingLink { unit, generation, stop_within }),
                Err(error) => self.retry_later(
                    unit.clone(),
                    ProblemKind::from_bus_error(&error),
                    format_error_chain(&error),
                ),
            }
        }
        linked
    }

    /// Runs a daemon-reload. If the reload fails, schedules a retry for every unit whose files have changed.
    async fn daemon_reload(&mut self) {
        match self.context.systemd.reload().await {
            Ok(()) => {
                for unit in std::mem::take(&mut self.needs_reload) {
                    if !self.managed.contains_key(&unit) {
                        self.remove_cached_status(&unit);
                    }
                }
            }
            Err(error) => {
                let problem = daemon_reload_error(&error);
                for unit in self.needs_reload.clone() {
                    self.retry_later(unit, ProblemKind::MachineFault, problem.clone());
                }
            }
        }
    }

    /// Filters `units` down to the units that are still stopped, whose files can safely be deleted.
    ///
    /// A timer, path or socket may have just started an `OnPartition=stop` unit, so systemd is queried again for these
    /// units. No later start is possible: such a unit starts only while the store assigns it to this machine.
    async fn filter_still_stopped(&mut self, units: Vec<UnitName>) -> Vec<UnitName> {
        let is_guarded =
            |unit: &UnitName| self.managed.get(unit).is_some_and(|installed| installed.stop_within.is_some());
        let (guarded, mut stopped): (Vec<_>, Vec<_>) = units.into_iter().partition(is_guarded);
        if guarded.is_empty() {
            return stopped;
        }
        match self.context.systemd.brief_status(&guarded).await {
            Ok(statuses) => {
                for status in statuses {
                    if status.is_running() {
                        self.stale_statuses.insert(status.name);
                    } else {
                        stopped.push(status.name);
                    }
                }
            }
            Err(error) => guarded
                .into_iter()
                .for_each(|unit| self.retry_after_transient_error(unit, format_error_chain(&error))),
        }
        stopped
    }

    /// Removes the files of stopped units.
    async fn remove_units(&mut self, units: Vec<UnitName>) {
        let units = self.filter_still_stopped(units).await;
        if units.is_empty() {
            return;
        }
        let units = self.unlink_units(units).await;
        // systemd keeps failed units loaded until they are reset.
        let statuses = &self.statuses;
        let has_failed = |unit: &UnitName| statuses.get(unit).is_none_or(|status| status.active.is_failed());
        let systemd = &self.context.systemd;
        let reset = units.iter().map(|unit| async move {
            if has_failed(unit) { systemd.reset_failed(unit).await } else { Ok(()) }
        });
        let mut removed = Vec::new();
        for (unit, reset) in units.iter().zip(join_all(reset).await) {
            let outcome = match reset {
                Ok(()) => self.context.files.remove_unit(unit).map_err(|error| format_error_chain(&error)),
                Err(error) => Err(format_error_chain(&error)),
            };
            if let Err(problem) = outcome {
                self.retry_after_transient_error(unit.clone(), problem);
                continue;
            }
            tracing::info!(%unit, "removed the unit's files");
            self.managed.remove(unit);
            removed.push(unit.clone());
        }
        // systemd unloads stopped units unless another unit refers to them. Only those still loaded need a slow
        // daemon-reload.
        let still_loaded = self.context.systemd.units_needing_reload(&removed).await.unwrap_or_else(|error| {
            tracing::debug!(error = %format_error_chain(&error), "cannot check whether removed units are still loaded; reloading systemd");
            removed.clone()
        });
        for unit in removed {
            if still_loaded.contains(&unit) {
                self.needs_reload.insert(unit);
            } else {
                self.remove_cached_status(&unit);
            }
        }
    }

    /// Unlinks unit files from systemd. Returns the units for which that succeeded.
    async fn unlink_units(&mut self, units: Vec<UnitName>) -> Vec<UnitName> {
        if self.context.systemd.unlink(&units).await.is_ok() {
            return units;
        }
        // Retry one by one, so that one failure does not block the other units.
        let mut unlinked = Vec::new();
        for unit in units {
            match self.context.systemd.unlink(std::slice::from_ref(&unit)).await {
                Err(error) if !error.is_no_such_unit() => {
                    self.retry_after_transient_error(unit, format_error_chain(&error))
                }
                // Either the unlink succeeded, or systemd does not know the unit.
                _ => unlinked.push(unit),
            }
        }
        unlinked
    }

    /// Drops the cached systemd state of a removed unit.
    fn remove_cached_status(&mut self, unit: &UnitName) {
        self.needs_reload.remove(unit);
        self.statuses.remove(unit);
        self.stale_statuses.remove(unit);
    }

    pub(super) fn mark_completed(&mut self, unit: &UnitName, completed: CompletedRequest) {
        if let Err(error) = self.context.files.write_completed_request(unit, &completed) {
            tracing::error!(
                error = %format_error_chain(&error), %unit,
                "cannot record on disk that a request for the unit is complete; a restarted agent may repeat the request"
            );
        }
        if let Some(installed) = self.managed.get_mut(unit) {
            installed.completed = Some(completed);
        }
    }

    pub(super) fn retry_after_transient_error(&mut self, unit: UnitName, problem: String) {
        self.retry_later(unit, ProblemKind::Transient, problem);
    }

    pub(super) fn retry_later(&mut self, unit: UnitName, kind: ProblemKind, problem: String) {
        if self.problems.record(&unit, kind, &problem, Instant::now()) {
            tracing::warn!(%unit, error = %problem, "cannot apply the unit's desired state; retrying");
        }
        self.retry_times.insert(unit, Instant::now() + RETRY_DELAY);
    }
}
