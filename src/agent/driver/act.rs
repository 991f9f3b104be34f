//! What is to be done, from what is wanted and what is there, and the part of it that is done at once: units' files.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use futures_util::future::join_all;
use tokio::time::Instant;

use crate::agent::files::{Done, OnDisk};
use crate::agent::steps::{Assignment, Observed, Remedy, Step, steps};
use crate::chain::chain;
use crate::ids::UnitName;
use crate::model::failure::OnLost;
use crate::model::trigger::is_trigger;
use crate::systemd::UnitStatus;

use super::jobs::unread;
use super::problems::ProblemKind;
use super::{Driver, RETRY, SAME_TIME_US};

impl Driver {
    pub(super) async fn act(&mut self, desired: &BTreeMap<UnitName, Assignment>) {
        let known = desired.keys().chain(self.managed.keys()).chain(&self.unread);
        let observed = known.map(|unit| (unit.clone(), self.observed(unit)));
        let texts = self.texts.keys().cloned().collect();
        let steps = steps(desired, &observed.collect(), &texts);
        // Files of many units cost systemd no more than those of one.
        let writes = steps.iter().filter_map(|step| match step {
            Step::Write { unit, hash, generation, stop_within } => {
                Some((unit, hash, *generation, *stop_within))
            }
            _ => None,
        });
        let written = self.write(writes.collect()).await;
        self.retry_triggers(&written);
        self.remove(
            steps
                .iter()
                .filter_map(|step| match step {
                    Step::Remove { unit } => Some(unit.clone()),
                    _ => None,
                })
                .collect(),
        )
        .await;
        let deferred = self.services_awaiting_sockets(desired);
        // Retrying a write that keeps failing must not reload systemd each time.
        let has_new_files =
            !written.is_empty() || self.unread.iter().any(|unit| !self.held_up.contains_key(unit));
        for step in steps {
            match step {
                Step::Reload if !has_new_files => {}
                Step::Start { unit, .. } if deferred.contains(&unit) => {}
                step => self.step(step).await,
            }
        }
        // Texts are kept only from their reading to their writing.
        if self.work.is_empty() {
            self.texts.clear();
        }
    }

    pub(super) fn observed(&self, unit: &UnitName) -> Observed {
        let disk = self.managed.get(unit);
        let unread = self.unread.contains(unit);
        Observed {
            file: disk.filter(|disk| disk.generation.is_some()).map(|disk| disk.hash.clone()),
            generation: disk.and_then(|disk| disk.generation),
            half: disk.is_some_and(|disk| disk.generation.is_none()),
            up: self.statuses.get(unit).filter(|_| !self.unasked.contains(unit)).map(UnitStatus::is_up),
            loaded: self.statuses.get(unit).is_none_or(|status| status.load != "not-found"),
            done: disk.and_then(|disk| disk.done.as_ref()).map(|done| done.ticket),
            unread,
            busy: self.bars(unit) || self.work.contains_key(unit) || self.held_up.contains_key(unit),
            at_work: self.work.contains_key(unit),
            starting: self.work.get(unit).is_some_and(|work| work.starts),
            remedy: self.parts.lost.borrow().get(unit).map(|loss| match loss.on_lost {
                OnLost::Exec(_) | OnLost::Reboot => Remedy::Call,
                _ => Remedy::Anew,
            }),
        }
    }

    /// Forgets that units were started which were stopped because their guard has failed: they are started again.
    pub(super) fn forgive(&mut self) {
        let Some(guard) = self.statuses.get(&self.guard).filter(|guard| guard.active == "failed") else {
            return;
        };
        // systemd may have forgotten by now when a unit has ended.
        let fell_with_it = |unit: &UnitName| {
            let status = self.statuses.get(unit).filter(|status| !status.is_up());
            status.is_some_and(|status| {
                status.since_us == 0 || status.since_us + SAME_TIME_US >= guard.since_us
            })
        };
        let is_let_down = |(unit, disk): &(&UnitName, &OnDisk)| {
            disk.stop_within.is_some()
                && disk.done.is_some()
                && !self.work.contains_key(*unit)
                && fell_with_it(unit)
        };
        let let_down: Vec<UnitName> =
            self.managed.iter().filter(is_let_down).map(|(unit, _)| unit.clone()).collect();
        for unit in let_down {
            if let Err(error) = self.parts.files.forget_done(&unit) {
                self.hold_up(unit, chain(&error));
            } else if let Some(disk) = self.managed.get_mut(&unit) {
                disk.done = None;
            }
        }
    }

    /// Whether a name may be the host's own: then nothing is done about it, and what systemd says of it is not the
    /// cluster's affair.
    pub(super) fn bars(&self, unit: &UnitName) -> bool {
        !self.managed.contains_key(unit) && !self.unread.contains(unit) && self.vetting.bars(unit)
    }

    pub(super) async fn step(&mut self, step: Step) {
        match step {
            Step::Fetch { unit, hash } => self.fetch(unit, hash),
            // Done before the others, all together.
            Step::Write { .. } | Step::Remove { .. } => {}
            Step::Reload => self.reload().await,
            // A unit whose file could not be written a moment ago waits.
            Step::Start { unit, .. } | Step::Note { unit, .. } if self.held_up.contains_key(&unit) => {}
            Step::Start { unit, ticket } if is_trigger(&unit) => self.start_trigger(unit, ticket).await,
            Step::Start { unit, ticket } => self.job(unit, Some(ticket), true),
            Step::Stop { unit, ticket } => self.job(unit, ticket, false),
            Step::Call { unit, ticket } => self.call(unit, ticket),
            Step::Note { unit, ticket } => {
                // What is only loaded is news to systemd, and no job says so.
                if self.statuses.get(&unit).is_none_or(|status| status.load == "not-found") {
                    self.unasked.insert(unit.clone());
                }
                self.done(&unit, Done { ticket, problem: String::new(), failed: false, refused: false });
            }
        }
    }

    /// Writes units' files and makes them known to systemd: by name, text, generation, and within how many seconds they stop, if they
    /// are bound to the guard. Returns the units that were installed completely.
    async fn write(&mut self, units: Vec<(&UnitName, &String, u64, Option<u64>)>) -> BTreeSet<UnitName> {
        let (mut installed, mut to_enable) = (BTreeSet::new(), BTreeSet::new());
        if units.is_empty() {
            return installed;
        }
        let mut written = Vec::new();
        // Members come and go.
        self.parts.files.tell(&self.parts.me, &self.parts.client.endpoints());
        for (unit, hash, generation, stop_within) in units {
            let Some(text) = self.texts.get(hash) else { continue };
            match self.check_install(unit, text).await {
                Ok(needs_enable) => to_enable.extend(needs_enable.then_some(unit)),
                Err((kind, problem)) => {
                    self.retry_later(unit.clone(), kind, problem);
                    continue;
                }
            }
            if let Err(error) = self.parts.files.write_unit(unit, text) {
                self.retry_later(unit.clone(), ProblemKind::MachineFault, chain(&error));
                continue;
            }
            let done = self.managed.remove(unit).and_then(|disk| disk.done);
            self.managed
                .insert(unit.clone(), OnDisk { hash: hash.into(), generation: None, done, stop_within });
            written.push((unit, generation, stop_within));
        }
        for (unit, generation, stop_within) in self.link(written).await {
            if to_enable.contains(unit)
                && let Err(error) = self.parts.systemd.enable(&[self.parts.files.unit(unit)]).await
            {
                self.retry_later(unit.clone(), ProblemKind::of(&error), chain(&error));
                continue;
            }
            let hash = self.managed.get(unit).map_or("", |disk| &disk.hash);
            if let Err(error) = self.parts.files.write_drop_in(unit, hash, generation, stop_within) {
                self.retry_later(unit.clone(), ProblemKind::MachineFault, chain(&error));
                continue;
            }
            if self.statuses.get(unit).is_none_or(|status| status.load != "not-found") {
                self.unread.insert(unit.clone());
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

    /// After a unit is enabled, recent systemd reports all units as "changed on disk" until it reloads.
    async fn reload_after_enable(&mut self, enabled: Vec<UnitName>) {
        let Some(sample) = enabled.get(..1) else { return };
        if !self.parts.systemd.unread(sample).await.is_ok_and(|unread| unread.is_empty()) {
            self.unread.extend(enabled);
            self.reload().await;
        }
    }

    /// Links written files into systemd; gives back those units for which that was done.
    async fn link<'a>(
        &mut self,
        written: Vec<(&'a UnitName, u64, Option<u64>)>,
    ) -> Vec<(&'a UnitName, u64, Option<u64>)> {
        let place = |unit: &UnitName| self.parts.files.unit(unit);
        let all: Vec<PathBuf> = written.iter().map(|(unit, ..)| place(unit)).collect();
        if all.is_empty() || self.parts.systemd.link(&all).await.is_ok() {
            return written;
        }
        // One of them is refused, and the others need not wait for that.
        let mut linked = Vec::new();
        for (unit, generation, stop_within) in written {
            match self.parts.systemd.link(&[self.parts.files.unit(unit)]).await {
                Ok(()) => linked.push((unit, generation, stop_within)),
                Err(error) => self.retry_later(unit.clone(), ProblemKind::of(&error), chain(&error)),
            }
        }
        linked
    }

    /// Lets systemd read its files. If it does not, that is a failure of the units whose files have changed.
    async fn reload(&mut self) {
        match self.parts.systemd.reload().await {
            Ok(()) => {
                for unit in std::mem::take(&mut self.unread) {
                    if !self.managed.contains_key(&unit) {
                        self.forget(&unit);
                    }
                }
            }
            Err(error) => {
                let problem = unread(&error);
                for unit in self.unread.clone() {
                    self.retry_later(unit, ProblemKind::MachineFault, problem.clone());
                }
            }
        }
    }

    /// Takes away the files of units that have ended.
    async fn remove(&mut self, units: Vec<UnitName>) {
        if units.is_empty() {
            return;
        }
        let units = self.unlink(units).await;
        // systemd remembers those that have failed, and forgets the others by itself.
        let statuses = &self.statuses;
        let has_failed = |unit: &UnitName| statuses.get(unit).is_none_or(|status| status.active == "failed");
        let systemd = &self.parts.systemd;
        let forgotten = units.iter().map(|unit| async move {
            if has_failed(unit) { systemd.reset_failed(unit).await } else { Ok(()) }
        });
        let mut removed = Vec::new();
        for (unit, forgotten) in units.iter().zip(join_all(forgotten).await) {
            let outcome = match forgotten {
                Ok(()) => self.parts.files.remove(unit).map_err(|error| chain(&error)),
                Err(error) => Err(chain(&error)),
            };
            if let Err(problem) = outcome {
                self.hold_up(unit.clone(), problem);
                continue;
            }
            tracing::info!("{unit} is removed");
            self.managed.remove(unit);
            removed.push(unit.clone());
        }
        // systemd forgets by itself what has ended, unless something else names it: reading all files again would take much longer.
        let kept = self.parts.systemd.unread(&removed).await.unwrap_or_else(|error| {
            tracing::debug!(error = %chain(&error), "systemd does not tell what it has forgotten");
            removed.clone()
        });
        for unit in removed {
            if kept.contains(&unit) {
                self.unread.insert(unit);
            } else {
                self.forget(&unit);
            }
        }
    }

    /// Has systemd forget where units' files are; gives back those of which that is done.
    async fn unlink(&mut self, units: Vec<UnitName>) -> Vec<UnitName> {
        if self.parts.systemd.unlink(&units).await.is_ok() {
            return units;
        }
        // One of them is refused, and the others need not wait for that.
        let mut gone = Vec::new();
        for unit in units {
            match self.parts.systemd.unlink(std::slice::from_ref(&unit)).await {
                Err(error) if !error.is_no_such_unit() => self.hold_up(unit, chain(&error)),
                // Somebody has disabled it before.
                _ => gone.push(unit),
            }
        }
        gone
    }

    /// Forgets what systemd has said of a unit that has gone.
    fn forget(&mut self, unit: &UnitName) {
        self.unread.remove(unit);
        self.statuses.remove(unit);
        self.unasked.remove(unit);
    }

    pub(super) fn done(&mut self, unit: &UnitName, done: Done) {
        if let Err(error) = self.parts.files.write_done(unit, &done) {
            tracing::error!(error = %chain(&error), "what was done is forgotten at the next start of the agent");
        }
        if let Some(disk) = self.managed.get_mut(unit) {
            disk.done = Some(done);
        }
    }

    pub(super) fn hold_up(&mut self, unit: UnitName, problem: String) {
        self.retry_later(unit, ProblemKind::Transient, problem);
    }

    pub(super) fn retry_later(&mut self, unit: UnitName, kind: ProblemKind, problem: String) {
        if self.problems.record(&unit, kind, &problem, Instant::now()) {
            tracing::warn!(%unit, error = %problem, "cannot apply the unit's desired state; retrying");
        }
        self.held_up.insert(unit, Instant::now() + RETRY);
    }
}
