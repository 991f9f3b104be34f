//! Brings this machine's units to where the cluster wants them: hears of changes, asks [`steps`] what to do, does it.
//!
//! Jobs of systemd run side by side, each unit for itself. What a round cannot do is tried again later, and shown.

mod act;
mod help;
mod install;
mod jobs;
mod memory;
mod problems;
mod tell;
mod triggers;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, broadcast, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::chain::chain;
use crate::claim::Standing;
use crate::client::{Client, Mirror};
use crate::ids::{MachineId, UnitName};
use crate::model::guard;
use crate::model::tree::Tree;
use crate::systemd::{Systemd, UnitChange, UnitStatus};

use crate::agent::beats::{Losses, heard_of};
use crate::agent::desired;
use crate::agent::drift::drift;
use crate::agent::files::{FileError, Files, OnDisk};
use crate::agent::handover::Handovers;
use crate::agent::memory::Memory;
use crate::agent::metrics::Metrics;
use crate::agent::presence::States;
use crate::agent::steps::Assignment;
use crate::agent::vet::Vetting;

use jobs::{Outcome, Work};
use problems::Problems;

/// Pause between two rounds: the first change after it is acted on at once, and those that come meanwhile together.
const PAUSE: Duration = Duration::from_millis(5);
/// Pause before something that failed is tried again.
const RETRY: Duration = Duration::from_secs(2);

/// How many units' last words are read at a time.
const READERS: usize = 4;

/// Two units that changed within so many microseconds did so for the same reason.
const SAME_TIME_US: u64 = 2_000_000;

/// What a driver works with.
pub struct Parts {
    /// The store.
    pub client: Client,
    /// The service manager.
    pub systemd: Systemd,
    /// The folders.
    pub files: Files,
    /// This machine.
    pub me: MachineId,
    /// A copy of what it is to do.
    pub assignments: Mirror,
    /// What is remembered over a boot.
    pub memory: watch::Sender<Memory>,
    /// Where the units' states go.
    pub states: watch::Sender<States>,
    /// Whether the machine's id is its own: only then anything is done for it.
    pub standing: Standing,
    /// Units whose heartbeats are lost.
    pub lost: watch::Receiver<Losses>,
    /// What Prometheus is told.
    pub metrics: Arc<Metrics>,
}

/// The driver of one machine's units.
pub struct Driver {
    parts: Parts,
    changes: broadcast::Receiver<UnitChange>,
    managed: BTreeMap<UnitName, OnDisk>,
    statuses: BTreeMap<UnitName, UnitStatus>,
    /// What the machine has of units that it was not given.
    drifts: BTreeMap<UnitName, Vec<String>>,
    /// Where systemd looks for units' files; empty while it has not said.
    folders: Vec<PathBuf>,
    /// Units to ask systemd about.
    unasked: BTreeSet<UnitName>,
    texts: BTreeMap<String, String>,
    work: BTreeMap<UnitName, Work>,
    /// How many jobs there have been.
    jobs_begun: u64,
    /// Whose names are free on this machine.
    vetting: Vetting,
    /// Units whose files have changed since systemd has read them, those that have gone among them.
    unread: BTreeSet<UnitName>,
    /// Time of the next retry for each unit whose last attempt failed.
    held_up: BTreeMap<UnitName, Instant>,
    problems: Problems,
    handovers: Handovers,
    /// The last words of units that have failed, by when they did; none while they are being read.
    last_words: BTreeMap<UnitName, (u64, Option<Vec<String>>)>,
    /// So many of those are read at a time.
    readers: Arc<Semaphore>,
    jobs: JoinSet<Outcome>,
    /// Units for which a program runs that is to help them.
    helping: BTreeSet<UnitName>,
    /// What guards units that must not run twice.
    guard: UnitName,
    /// The store is away, and cannot be asked whether a unit is to start.
    goes_by_memory: bool,
}

impl Driver {
    /// Finds out what an earlier agent left here, and publishes the state of it.
    ///
    /// # Errors
    /// The agent's folders cannot be read.
    pub async fn new(parts: Parts) -> Result<Self, FileError> {
        let managed = parts.files.scan()?;
        let mut driver = Self {
            changes: parts.systemd.changes(),
            unasked: managed.keys().cloned().collect(),
            managed,
            statuses: BTreeMap::new(),
            drifts: BTreeMap::new(),
            folders: Vec::new(),
            texts: BTreeMap::new(),
            work: BTreeMap::new(),
            jobs_begun: 0,
            helping: BTreeSet::new(),
            vetting: Vetting::default(),
            unread: BTreeSet::new(),
            held_up: BTreeMap::new(),
            problems: Problems::default(),
            handovers: Handovers::new(parts.client.clone()),
            last_words: BTreeMap::new(),
            readers: Arc::new(Semaphore::new(READERS)),
            jobs: JoinSet::new(),
            guard: guard::SERVICE.parse().expect("the name of a unit"),
            goes_by_memory: false,
            parts,
        };
        driver.ask(None).await;
        // An earlier agent may have ended between writing and reading.
        let units: Vec<UnitName> = driver.managed.keys().cloned().collect();
        match driver.parts.systemd.unread(&units).await {
            Ok(unread) => driver.unread.extend(unread),
            Err(error) => {
                tracing::warn!(error = %chain(&error), "systemd does not tell what it has not read");
                driver.unread.extend(units);
            }
        }
        driver.publish();
        Ok(driver)
    }

    /// Works until `stop`. Ends without stopping anything: systemd's jobs and units go on by themselves.
    pub async fn run(mut self, stop: CancellationToken) {
        self.goes_by_memory = false;
        loop {
            let wake = self.round().await;
            let rested = Instant::now() + PAUSE;
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.parts.assignments.changed() => {}
                () = self.handovers.done() => {}
                () = self.parts.standing.changed() => {}
                () = heard_of(&mut self.parts.lost) => {}
                change = self.changes.recv() => self.heard(change),
                Some(outcome) = self.jobs.join_next(), if !self.jobs.is_empty() => self.ended(outcome),
                () = sleep_until(wake.unwrap_or_else(Instant::now)), if wake.is_some() => {}
            }
            sleep_until(rested).await;
            loop {
                match self.changes.try_recv() {
                    Ok(change) => self.heard(Ok(change)),
                    Err(broadcast::error::TryRecvError::Lagged(_)) => self.heard(Ok(UnitChange::Everything)),
                    Err(_) => break,
                }
            }
            while let Some(outcome) = self.jobs.try_join_next() {
                self.ended(outcome);
            }
        }
    }

    /// Looks at everything once and does what is to be done. Says when to look again if nothing is heard.
    async fn round(&mut self) -> Option<Instant> {
        let now = Instant::now();
        self.held_up.retain(|_, until| *until > now);
        let desired = self.desired();
        if !self.statuses.contains_key(&self.guard)
            && self.managed.values().any(|disk| disk.stop_within.is_some())
        {
            self.unasked.insert(self.guard.clone());
        }
        for unit in desired.iter().flat_map(BTreeMap::keys) {
            if !self.statuses.contains_key(unit) && !self.managed.contains_key(unit) {
                self.unasked.insert(unit.clone());
            }
        }
        let mut again = self.ask(desired.as_ref()).await;
        let ours = self.parts.standing.holds();
        self.parts.metrics.registered(ours);
        if !ours {
            again = again.or(Some(now + RETRY));
        }
        if let Some(desired) = desired.filter(|_| ours) {
            // Nobody needs to hear of trouble with a unit that is not wanted here any more, and of which nothing is here.
            let concerns = |unit: &UnitName| {
                desired.contains_key(unit) || self.managed.contains_key(unit) || self.unread.contains(unit)
            };
            self.held_up
                .retain(|unit, _| concerns(unit) && !self.problems.is_outdated(unit, desired.get(unit)));
            self.forgive();
            self.pursue(&desired).await;
            self.problems
                .update(&desired, |unit| self.held_up.contains_key(unit) || self.work.contains_key(unit));
            self.remember();
            let of_interest = |unit: &UnitName| {
                *unit == self.guard && self.managed.values().any(|disk| disk.stop_within.is_some())
                    || self.managed.contains_key(unit)
                    || desired.contains_key(unit)
                    || self.unread.contains(unit)
            };
            let gone: Vec<_> = self.statuses.keys().filter(|unit| !of_interest(unit)).cloned().collect();
            for unit in gone {
                self.statuses.remove(&unit);
            }
        }
        self.read_last_words();
        self.publish();
        again = again.or_else(|| (!self.unasked.is_empty()).then_some(now));
        self.held_up.values().copied().chain(again).min()
    }

    /// Does what is to be done for what is wanted, once it is known whose the names are.
    async fn pursue(&mut self, desired: &BTreeMap<UnitName, Assignment>) {
        let (managed, parts) = (|unit: &UnitName| self.managed.contains_key(unit), &self.parts);
        let looked = self.vetting.look(desired, managed, &parts.systemd, &parts.files).await;
        if let Err((units, problem)) = looked {
            units.into_iter().for_each(|unit| self.hold_up(unit, problem.clone()));
        }
        self.act(desired).await;
    }

    /// What is wanted; `None` while the store has not been read.
    fn desired(&mut self) -> Option<BTreeMap<UnitName, Assignment>> {
        let assignments = self.parts.assignments.read(Tree::clone)?;
        let managed = self.managed.keys().cloned().collect();
        let mut desired = desired::read(&assignments, &managed);
        // The old copy goes only once the new one runs.
        let up = |unit: &UnitName| self.statuses.get(unit).is_none_or(UnitStatus::is_up);
        desired.handed_over.retain(|unit, _| up(unit));
        for unit in self.handovers.waiting(&desired.handed_over) {
            desired.units.insert(unit, Assignment::Leave);
        }
        Some(desired.units)
    }

    /// Asks systemd about the units whose state may have changed. Says when to ask again if that failed.
    async fn ask(&mut self, desired: Option<&BTreeMap<UnitName, Assignment>>) -> Option<Instant> {
        if self.unasked.is_empty() {
            return None;
        }
        // Of those that are to go it matters only whether they run.
        let goes = |unit: &UnitName| {
            self.managed.contains_key(unit) && desired.is_some_and(|desired| !desired.contains_key(unit))
        };
        let (going, staying): (Vec<UnitName>, Vec<UnitName>) = self.unasked.iter().cloned().partition(goes);
        let systemd = &self.parts.systemd;
        if self.folders.is_empty() {
            // Should it not say, neither does it answer what follows.
            self.folders = systemd.unit_path().await.unwrap_or_default();
        }
        let told = tokio::try_join!(systemd.status(&staying), systemd.brief_status(&going));
        match told {
            Ok((staying, going)) => {
                self.unasked.clear();
                self.look_for_drift(&staying);
                let statuses = staying.into_iter().chain(going);
                self.statuses.extend(statuses.map(|status| (status.name.clone(), status)));
                None
            }
            Err(error) => {
                tracing::warn!(error = %chain(&error), "systemd does not tell the state of units");
                Some(Instant::now() + RETRY)
            }
        }
    }

    fn look_for_drift(&mut self, statuses: &[UnitStatus]) {
        for status in statuses {
            let unit = &status.name;
            let (files, folders) = (&self.parts.files, &self.folders);
            let found = self.managed.get(unit).map(|disk| drift(files, folders, unit, &disk.hash, status));
            match found.filter(|found| !found.is_empty()) {
                Some(found) => drop(self.drifts.insert(unit.clone(), found)),
                None => drop(self.drifts.remove(unit)),
            }
        }
    }

    fn heard(&mut self, change: Result<UnitChange, broadcast::error::RecvError>) {
        match change {
            Ok(UnitChange::Unit(unit)) => {
                if self.statuses.contains_key(&unit) || self.managed.contains_key(&unit) {
                    self.unasked.insert(unit);
                }
            }
            Ok(UnitChange::Everything) | Err(_) => {
                self.unasked.extend(self.managed.keys().chain(self.statuses.keys()).cloned());
                self.vetting.forget();
            }
        }
    }
}
