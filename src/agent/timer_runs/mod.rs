//! Records in the store how the runs of this machine's timers end, those of the cluster and adopted ones.
//!
//! A service's state shows a failed run only until the next one begins, the machine reboots or the timer moves.

mod tracker;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;
use tokio::sync::broadcast::{Receiver, error::RecvError};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use muster_base::clock::wall_time;
use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_client::{Client, Mirror};
use muster_cluster::id_claim::MachineIdClaim;
use muster_model::records::timer_run::{TIMER_RUN_TTL_SECONDS, TimerRun, backup_timer, timer_run_key};
use muster_model::unitfile::trigger::timer_stamp_path;
use muster_systemd::{BusError, Systemd, UnitChange};

use crate::driver::DriverContext;
use crate::heartbeats::adoption_records;
use crate::presence::UnitStates;
use crate::units::state_file;
use tracker::RunTracker;

const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Has the results that hold if the agent never sees more: those that the store lacks, and a failure for each open run.
const FILE_NAME: &str = "timer-runs.json";
/// Time after which an open run is saved. Most runs of frequent timers so cost no flush.
const SAVE_DELAY: Duration = Duration::from_secs(2);
pub(crate) const RUN_ENDED_BY_SHUTDOWN: &str = "the machine went down before its end";

type Timers = BTreeSet<UnitName>;

pub(crate) struct TimerRunRecorder {
    client: Client,
    systemd: Systemd,
    me: MachineId,
    id_claim: MachineIdClaim,
    states: watch::Receiver<UnitStates>,
    adoptions: Mirror,
    state_directory: PathBuf,
    /// The service of each timer, and its runs. A run in progress is followed even if its timer has left.
    trackers: BTreeMap<UnitName, (UnitName, RunTracker)>,
    /// The content of [`FILE_NAME`].
    saved: BTreeMap<UnitName, TimerRun>,
    /// The runs that an earlier agent has saved, until they have been compared with systemd's state.
    inherited: BTreeMap<UnitName, TimerRun>,
    /// The timers and their services.
    observed: BTreeSet<UnitName>,
    /// `None` deletes the record.
    unwritten: BTreeMap<UnitName, Option<TimerRun>>,
}

impl TimerRunRecorder {
    pub(crate) fn new(
        context: &DriverContext,
        state_directory: &Path,
        states: watch::Receiver<UnitStates>,
        adoptions: Mirror,
    ) -> Self {
        let (observed, unwritten) = Default::default();
        let saved: BTreeMap<UnitName, TimerRun> =
            state_file::load(state_directory, FILE_NAME).unwrap_or_default();
        let trackers = saved
            .iter()
            .map(|(timer, run)| (timer.clone(), (run.service.clone(), RunTracker::default())))
            .collect_map();
        Self {
            state_directory: state_directory.into(),
            inherited: saved.clone(),
            saved,
            client: context.client.clone(),
            systemd: context.systemd.clone(),
            me: context.machine_id.clone(),
            id_claim: context.id_claim.clone(),
            states,
            adoptions,
            trackers,
            observed,
            unwritten,
        }
    }

    pub(crate) async fn run(mut self) -> ! {
        loop {
            let (timers, changes) = (self.timers(), self.systemd.subscribe_to_changes());
            let observed = self.observe(&timers).await;
            if let Err(error) = &observed {
                tracing::debug!(%error, "cannot read the runs of timers; retrying");
            }
            self.write_runs().await;
            let retry = (observed.is_err() || !self.unwritten.is_empty()).then_some(RETRY_DELAY);
            let until_overdue = observed
                .ok()
                .flatten()
                .map(|time| time.duration_since(wall_time()).try_into().unwrap_or_default());
            let delay = [retry, until_overdue, self.save_open_runs()].into_iter().flatten().min();
            self.wait_for_changes(&timers, changes, delay.map(|delay| Instant::now() + delay)).await;
        }
    }

    fn timers(&self) -> Timers {
        let is_timer = |unit: &UnitName| unit.suffix() == "timer";
        let adopted = self.adoptions.read(adoption_records).into_iter().flatten();
        let mut timers = Timers::from_iter(adopted.map(|(unit, _)| unit).filter(is_timer));
        let states = self.states.borrow();
        let own = states.iter().filter(|(unit, state)| is_timer(unit) && state.unit_generation > 0);
        timers.extend(own.map(|(unit, _)| unit.clone()));
        timers.extend(Some(backup_timer()).filter(|timer| Path::new(&timer_stamp_path(timer)).exists()));
        timers
    }

    /// Returns the earliest time at which a run becomes overdue.
    async fn observe(&mut self, timers: &Timers) -> Result<Option<Timestamp>, BusError> {
        self.trackers.retain(|timer, (_, tracker)| {
            timers.contains(timer) || tracker.running_since.is_some() || self.inherited.contains_key(timer)
        });
        self.observed = timers.iter().chain(self.trackers.keys()).cloned().collect();
        if self.observed.is_empty() {
            return Ok(None);
        }
        let mut overdue_times = Vec::new();
        for timer in self.systemd.status(&Vec::from_iter(self.observed.iter().cloned())).await? {
            let followed = || Some(self.trackers.get(&timer.name)?.0.clone());
            let Some(service) = timer.triggered_unit.clone().or_else(followed) else { continue };
            self.observed.insert(service.clone());
            let Some(status) = self.systemd.status(std::slice::from_ref(&service)).await?.pop() else {
                continue;
            };
            let (followed, tracker) = self
                .trackers
                .entry(timer.name.clone())
                .or_insert_with(|| (service.clone(), RunTracker::default()));
            followed.clone_from(&service);
            // systemd knows better, unless it has forgotten the run, as after a boot.
            if let Some(run) = self.inherited.remove(&timer.name)
                && status.invocation.as_ref().is_some_and(|run| run.id.is_empty())
            {
                self.unwritten.insert(timer.name.clone(), Some(run));
            }
            // The operator has given up the backups, which ends their failure.
            if timer.name == backup_timer()
                && timer.active.is_inactive()
                && !self.systemd.is_shutting_down().await
            {
                self.unwritten.extend(tracker.observe_retirement().then_some((timer.name, None)));
                continue;
            }
            let run = tracker.observe(&status, wall_time());
            let run = tracker.observe_refused_start(timer.elapsed_us, &status).or(run);
            if let Some((ended, outcome)) = tracker.observe_overdue(&timer, wall_time()).or(run) {
                self.unwritten
                    .insert(timer.name.clone(), Some(TimerRun { service, ended, failure: outcome.err() }));
            }
            overdue_times.extend(tracker.overdue_at(&timer));
        }
        Ok(overdue_times.into_iter().min())
    }

    /// Updates [`FILE_NAME`]. Returns the time after which another run may be due for it.
    fn save_open_runs(&mut self) -> Option<Duration> {
        let (mut runs, mut delay) = (self.inherited.clone(), None);
        runs.extend(self.unwritten.iter().filter_map(|(timer, run)| Some((timer.clone(), run.clone()?))));
        for (timer, (service, tracker)) in &self.trackers {
            let Some(began) = tracker.running_since else { continue };
            if wall_time().duration_since(began).unsigned_abs() < SAVE_DELAY {
                delay = Some(SAVE_DELAY);
                continue;
            }
            let failure = Some(RUN_ENDED_BY_SHUTDOWN.into());
            runs.insert(timer.clone(), TimerRun { service: service.clone(), ended: began, failure });
        }
        if runs != self.saved
            && let Err(error) = state_file::save(&self.state_directory, FILE_NAME, &runs)
        {
            tracing::warn!(%error, "cannot save the open runs of timers; one that a reboot ends would be no problem");
        }
        self.saved = runs;
        delay
    }

    async fn write_runs(&mut self) {
        while let Some(entry) = self.unwritten.first_entry().filter(|_| self.id_claim.is_valid()) {
            let key = timer_run_key(&self.me, entry.key());
            let written = match entry.get() {
                Some(run) => self.client.put_record(&key, run, Some(TIMER_RUN_TTL_SECONDS)).await,
                None => self.client.delete_if_present(key.path(), false).await.map(drop),
            };
            match written {
                Ok(()) => {}
                Err(error) if error.is_denied() => {
                    tracing::warn!(timer = %entry.key(), %error, "cannot record a timer's run; run `muster role setup`");
                }
                Err(error) => return tracing::debug!(%error, "cannot record a timer's run; retrying"),
            }
            entry.remove();
        }
    }

    async fn wait_for_changes(
        &mut self,
        timers: &Timers,
        mut changes: Receiver<UnitChange>,
        retry_at: Option<Instant>,
    ) {
        while self.timers() == *timers {
            tokio::select! {
                Ok(()) = self.states.changed() => {}
                () = self.adoptions.changed() => {}
                () = sleep_until(retry_at.unwrap_or_else(Instant::now)), if retry_at.is_some() => return,
                () = wait_for_unit(&mut changes, &self.observed) => return,
            }
        }
    }
}

/// Waits until one of `units` or the timer of the backups may have changed.
async fn wait_for_unit(changes: &mut Receiver<UnitChange>, units: &BTreeSet<UnitName>) {
    let backup = backup_timer();
    loop {
        match changes.recv().await {
            Ok(UnitChange::Unit(unit)) if !units.contains(&unit) && unit != backup => {}
            Ok(_) | Err(RecvError::Lagged(_)) => return,
            Err(RecvError::Closed) => std::future::pending().await,
        }
    }
}
