//! The agent beats for units: those with `Heartbeat=` that it runs, and those of the host that its settings name.

mod course;
mod ledger;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::time::Duration;

use futures_util::future::select_all;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use crate::chain::chain;
use crate::claim::Standing;
use crate::client::Client;
use crate::clock::wall_time;
use crate::config::AgentSettings;
use crate::heartbeat::probe::{Health, Prober, Thresholds};
use crate::heartbeat::supervise::{self, FAREWELL, Verdict, verdict};
use crate::heartbeat::tally::Tally;
use crate::ids::{MachineId, UnitName};
use crate::model::beat::{Beat, BeatName, Place, Source, heartbeat, machine_beat, parse_heartbeat};
use crate::model::beating::{self, Wish};
use crate::model::failure::OnLost;
use crate::model::options::Options;
use crate::model::unit::UnitState;
use crate::model::{self, Moment};
use crate::schedule::vigil::Vigil;
use crate::systemd::{Bus, Systemd, UnitChange};

use super::driver::Parts;
use super::files::Files;
use super::presence::States;
use super::report;
use course::{Course, Run};
use ledger::{Entry, Ledger};

/// Pause before what failed is tried again.
const RETRY: Duration = Duration::from_millis(250);
/// The longest time between two rounds: a net below what tells of changes.
const ROUND_MAX: Duration = Duration::from_secs(30);

/// Units whose heartbeats are lost and about which something is to be done.
pub type Losses = BTreeMap<UnitName, Loss>;

/// A heartbeat that is lost, as the machine itself sees it: the store may be away.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    /// What is to be done.
    pub on_lost: OnLost,
    /// Since when.
    pub since: Moment,
}

/// Returns when there may be other ones.
pub async fn heard_of(losses: &mut watch::Receiver<Losses>) {
    if losses.changed().await.is_err() {
        // The agent ends.
        std::future::pending::<()>().await;
    }
}

/// What beats for this machine's units.
pub struct Beats {
    client: Client,
    systemd: Systemd,
    me: MachineId,
    presence_ttl: Duration,
    /// Whether the machine's id is its own: only then anything is written.
    standing: Standing,
    /// The states of the units that the agent runs.
    states: watch::Receiver<States>,
    files: Files,
    /// Units of the host for which it beats as well.
    others: Vec<UnitName>,
    /// Where it says whose heartbeat is lost.
    lost: watch::Sender<Losses>,
    /// Who has been silent in which run, and for how long.
    silent: Vigil<(UnitName, Run)>,
    epoch: Instant,
}

/// A unit that beats.
struct Beater {
    wish: Wish,
    on_lost: OnLost,
    /// Nothing else is done once it has failed.
    is_given_up: bool,
    /// What is known of its runs.
    course: Course,
    tally: Tally,
    /// What it last said of itself.
    says: Option<String>,
    health: Option<Health>,
}

impl Beater {
    /// Whether its checks find it well, if it has any.
    fn is_well(&self) -> bool {
        self.health.as_ref().is_none_or(Health::is_well)
    }

    /// For how long it may stay silent as it is, if that is silence at all.
    fn patience(&self, state: &UnitState, presence: Duration) -> Option<Duration> {
        let ttl = self.wish.ttl.map_or(presence, Duration::from_secs);
        match state.active.as_str() {
            // Otherwise that is being dealt with.
            "failed" => self.is_given_up.then_some(ttl),
            "active" | "reloading" if !self.is_well() => self.course.patience(run_of(state), ttl),
            // systemd says how long the rest may take.
            _ => None,
        }
    }
}

fn run_of(state: &UnitState) -> Run {
    (state.main_pid, if state.main_pid.is_some() { 0 } else { state.generation })
}

/// By unit, the hash of the text that was looked at, and what that makes beat.
type Beaters = BTreeMap<UnitName, (String, Option<Beater>)>;

impl Beats {
    /// Beats for the units that a driver with these `parts` runs, whose states are `published`.
    pub fn new(
        parts: &Parts,
        settings: &AgentSettings,
        published: watch::Receiver<States>,
        lost: watch::Sender<Losses>,
    ) -> Self {
        Self {
            client: parts.client.clone(),
            systemd: parts.systemd.clone(),
            me: parts.me.clone(),
            presence_ttl: settings.presence_ttl,
            standing: parts.standing.clone(),
            states: published,
            files: parts.files.clone(),
            others: settings.beats.clone(),
            lost,
            silent: Vigil::default(),
            epoch: Instant::now(),
        }
    }

    /// Beats until `other` has ended. The keys live on as long as the machine's presence does, and an agent started anew takes them over;
    /// while the machine shuts down they are deleted, for its units end with it.
    pub async fn beside<T>(mut self, other: impl Future<Output = T>) -> T {
        let mut ledger = Ledger::default();
        let ended = tokio::select! {
            ended = other => ended,
            never = self.run(&mut ledger) => match never {},
        };
        let farewell = async {
            if self.standing.holds() && self.systemd.is_shutting_down().await {
                self.write(&mut ledger, &BTreeMap::new()).await;
            }
        };
        // If nobody hears it, they expire.
        let _ = timeout(FAREWELL, farewell).await;
        ended
    }

    async fn run(&mut self, ledger: &mut Ledger) -> Infallible {
        let mut beaters = Beaters::new();
        let mut changes = self.systemd.changes();
        let mut others = States::new();
        // An earlier agent may have left keys that only their unit's end removes.
        let mut is_known = false;
        loop {
            let states = self.states.borrow_and_update().clone();
            let is_complete = self.read_wishes(&states, &mut beaters).await;
            others = self.others_states(others).await;
            let known = states.iter().chain(&others);
            let mut wanted = BTreeMap::new();
            let mut next = if is_complete { ROUND_MAX } else { self.presence_ttl / 3 };
            for (unit, state) in known {
                let Some((_, Some(beater))) = beaters.get_mut(unit) else { continue };
                let time = self.epoch.elapsed();
                if beater.tally.is_due(time) {
                    beater.says = supervise::says(&self.systemd, unit).await;
                }
                let Some((key, entry)) = self.entry(unit, state, beater, time).await else { continue };
                if entry.is_mortal {
                    next = next.min(Duration::from_secs(entry.ttl) / 3);
                }
                wanted.insert(key, entry);
            }
            next = next.min(self.look_for_losses(&states, &mut beaters));
            // Fixed before the writes, so that their latency is not added to the interval.
            let mut next = Instant::now() + next;
            if self.standing.holds() {
                is_known = is_known || self.adopt(ledger).await;
                if !is_known || !self.write(ledger, &wanted).await {
                    next = Instant::now() + RETRY;
                }
            }
            let health = beaters.values_mut().filter_map(|(_, beater)| beater.as_mut()?.health.as_mut());
            let health: Vec<_> = health.map(|health| Box::pin(health.changed())).collect();
            let health = async {
                match health.is_empty() {
                    true => std::future::pending().await,
                    false => drop(select_all(health).await),
                }
            };
            tokio::select! {
                () = sleep_until(next) => {}
                () = health => {}
                () = self.standing.changed() => is_known = false,
                changed = self.states.changed() => if changed.is_err() {
                    // The agent ends.
                    std::future::pending::<()>().await;
                },
                () = change_of(&mut changes, &self.others) => {}
            }
        }
    }

    /// Tells who has been silent for as long as it may be. Says when to look again.
    fn look_for_losses(&mut self, states: &States, beaters: &mut Beaters) -> Duration {
        let patience = |(unit, state): (&UnitName, &UnitState)| {
            let beater = beaters.get(unit)?.1.as_ref().filter(|one| !one.on_lost.is_nothing())?;
            let patience = beater.patience(state, self.presence_ttl)?;
            Some(((unit.clone(), run_of(state)), patience))
        };
        let patience: BTreeMap<(UnitName, Run), Duration> = states.iter().filter_map(patience).collect();
        let silent = self.silent.look(patience.keys().cloned().collect(), self.epoch.elapsed());
        let (mut losses, mut next) = (Losses::new(), ROUND_MAX);
        for (who, time) in silent {
            let left = patience.get(&who).map_or(ROUND_MAX, |patience| patience.saturating_sub(time));
            let (unit, _) = who;
            let Some((_, Some(beater))) = beaters.get_mut(&unit) else { continue };
            if left.is_zero() {
                beater.course.was_lost();
                let began = Moment::new(wall_time().checked_sub(time).unwrap_or_else(|_| wall_time()));
                let since = self.lost.borrow().get(&unit).map_or(began, |loss| loss.since);
                losses.insert(unit, Loss { on_lost: beater.on_lost.clone(), since });
            } else {
                next = next.min(left);
            }
        }
        self.lost.send_if_modified(|known| {
            let differs = *known != losses;
            *known = losses;
            differs
        });
        next
    }

    /// Runs file I/O on a thread for blocking work: this task also renews the scheduler's lease.
    async fn with_files<T: Send + 'static>(
        &self,
        unit: &UnitName,
        access: impl FnOnce(&Files, &UnitName) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (files, unit) = (self.files.clone(), unit.clone());
        tokio::task::spawn_blocking(move || access(&files, &unit)).await?
    }

    /// Finds out which units beat, by their texts. Returns false if a text could not be read.
    async fn read_wishes(&self, states: &States, beaters: &mut Beaters) -> bool {
        let mut is_complete = true;
        let others: BTreeSet<&UnitName> = self.others.iter().collect();
        beaters.retain(|unit, _| states.contains_key(unit) || others.contains(unit));
        for (unit, state) in states {
            let is_known = beaters.get(unit).is_some_and(|(hash, _)| *hash == state.hash);
            if is_known || state.hash.is_empty() || state.refused {
                continue;
            }
            let read = self.with_files(unit, |files, unit| {
                Ok((std::fs::read_to_string(files.unit(unit))?, files.beats(unit)))
            });
            let (text, course) = match read.await {
                Ok(texts) => texts,
                Err(error) => {
                    // The driver may have removed the unit meanwhile.
                    if self.states.borrow().contains_key(unit) {
                        tracing::warn!(%unit, %error, "cannot read the unit's heartbeat options; retrying");
                    }
                    is_complete = false;
                    continue;
                }
            };
            // It was looked at when it was submitted.
            let wish = beating::wish(unit, &text).ok().flatten();
            let options = Options::read(unit, &text).unwrap_or_default();
            let beater = wish.map(|wish| Beater {
                on_lost: options.on_lost,
                is_given_up: options.on_failure.is_give_up(),
                course: serde_json::from_str(&course).unwrap_or_default(),
                ..self.beater(unit, wish)
            });
            beaters.insert(unit.clone(), (state.hash.clone(), beater));
        }
        for unit in others {
            beaters
                .entry(unit.clone())
                .or_insert_with(|| (String::new(), Some(self.beater(unit, Wish::default()))));
        }
        is_complete
    }

    fn beater(&self, unit: &UnitName, wish: Wish) -> Beater {
        let ttl = wish.ttl.map_or(self.presence_ttl, Duration::from_secs);
        let prober = (!wish.checks.is_empty()).then(|| Prober {
            systemd: Some((self.systemd.clone(), unit.clone())),
            bus: Some(Bus::system()),
            checks: wish.checks.clone(),
            every: ttl / 3,
            thresholds: Thresholds::default(),
        });
        let (on_lost, is_given_up, course, tally, says) = Default::default();
        Beater { wish, on_lost, is_given_up, course, tally, says, health: prober.map(Health::watch_over) }
    }

    /// How the host's own units are, beside those that the agent runs, and were `before`.
    async fn others_states(&self, before: States) -> States {
        if self.others.is_empty() {
            return States::new();
        }
        match self.systemd.status(&self.others).await {
            Ok(statuses) => {
                let state = |status: crate::systemd::UnitStatus| {
                    (status.name.clone(), report::state(&status, None, None, ""))
                };
                statuses.into_iter().map(state).collect()
            }
            Err(error) => {
                tracing::warn!("systemd does not tell how units are that beat: {error}");
                // They may run out, and have not ended.
                let unknown = |(unit, state)| (unit, UnitState { active: String::new(), ..state });
                let all = self.others.iter().map(|unit| (unit.clone(), report::unknown("")));
                all.chain(before.into_iter().map(unknown)).collect()
            }
        }
    }

    /// The key of a unit's heartbeat, and what it is to be; `None` for one that has no name there.
    async fn entry(
        &self,
        unit: &UnitName,
        state: &UnitState,
        beater: &mut Beater,
        now: Duration,
    ) -> Option<(String, Entry)> {
        let name: BeatName = unit.as_str().parse().ok()?;
        let presence = self.presence_ttl.as_secs();
        let ttl = beater.wish.ttl.unwrap_or(presence);
        let is_well = beater.is_well();
        let by_systemd = verdict(&state.active);
        if by_systemd == Verdict::Beat && beater.course.saw(run_of(state), is_well, now) {
            self.remember(unit, beater).await;
        }
        let verdict = if by_systemd == Verdict::Beat && !is_well { Verdict::Wait } else { by_systemd };
        beater.tally.saw(verdict == Verdict::Beat, state.main_pid, Duration::from_secs(ttl), now);
        let (counts, status) = beater.tally.tell(beater.says.clone(), now);
        let beat = Beat {
            since: state.since.parse().map_or_else(|_| Moment::new(wall_time()), Moment::new),
            ttl,
            source: Source::Agent,
            pid: state.main_pid,
            place: Place { status, ..beater.wish.place.clone() },
            counts,
        };
        // With its machine's directory it would be gone too early.
        let key = if ttl > presence { heartbeat(&name, &self.me) } else { machine_beat(&self.me, &name) };
        let silent = match &beater.health {
            // Of one that has ended systemd has said when that was.
            Some(health) if !is_well && by_systemd == Verdict::Beat => health.silent_for().as_secs(),
            _ => 0,
        };
        let entry = Entry {
            silent,
            verdict,
            value: serde_json::to_string(&beat).ok()?,
            ttl,
            is_mortal: ttl != presence,
        };
        Some((key, entry))
    }

    /// Has the next agent know of a unit's runs, if anything is to be done about a loss.
    async fn remember(&self, unit: &UnitName, beater: &Beater) {
        if beater.on_lost.is_nothing() {
            return;
        }
        let known = serde_json::to_string(&beater.course).unwrap_or_default();
        let write = self
            .with_files(unit, move |files, unit| files.write_beats(unit, &known).map_err(io::Error::other));
        if let Err(error) = write.await {
            tracing::warn!(error = %chain(&error), "{unit}: a new agent will not know that it was well");
        }
    }

    /// Takes over what the store has of this machine's beats. False: it does not say.
    async fn adopt(&self, ledger: &mut Ledger) -> bool {
        match self.client.tree(&model::machine_dir(&self.me)).await {
            Ok(tree) => {
                let own = tree.files.into_iter().filter(|(key, _)| parse_heartbeat(key).is_some());
                ledger.adopt(own.map(|(key, file)| (key, file.value)));
                true
            }
            Err(error) => {
                tracing::debug!(%error, "it is not known yet which heartbeats there are");
                false
            }
        }
    }

    /// Whether everything was written.
    async fn write(&self, ledger: &mut Ledger, wanted: &BTreeMap<String, Entry>) -> bool {
        let writes = ledger.step(wanted);
        if writes.is_empty() {
            return true;
        }
        let mut all = true;
        for (write, outcome) in writes.iter().zip(self.client.write_all(&writes).await) {
            match outcome {
                Ok(_) => ledger.wrote(write),
                Err(error) if error.is_not_found() => {
                    ledger.missed(write);
                    all = false;
                }
                Err(error) => {
                    tracing::debug!(%error, "a heartbeat cannot be written yet");
                    all = false;
                }
            }
        }
        all
    }
}

/// Returns when one of `units` may have changed.
async fn change_of(changes: &mut tokio::sync::broadcast::Receiver<UnitChange>, units: &[UnitName]) {
    loop {
        match changes.recv().await {
            Ok(UnitChange::Unit(unit)) if !units.contains(&unit) => {}
            Ok(_) | Err(RecvError::Lagged(_)) => return,
            Err(RecvError::Closed) => std::future::pending().await,
        }
    }
}
