//! The engine: holds the lease, watches, plans, and writes what the plan says.
//!
//! Every write carries the index that the plan saw, so that of two engines the one that was deposed loses.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::claim::Standing;
use crate::client::Client;
use crate::clock::wall_time;
use crate::ids::{MachineId, UnitName};
use crate::model::Moment;
use crate::model::budget::{self, Budget, Cause, Slot};
use crate::model::unit::ScheduleRecord;
use crate::model::{self, BALANCE_REQUEST};

use super::Contact;
use super::assign::{self, Change, Changes};
use super::balance;
use super::calm::Calm;
use super::cluster::{Cluster, Failure};
use super::copies::{BudgetSnapshot, Copies};
use super::lease::{self, Held};
use super::ledger;
use super::metrics::Metrics;
use super::placing::{announce, placement};
use super::plan::{Action, plan};
use super::proof;
use super::renew::Touched;
use super::retry;
use super::runs::{Place, Step};
use super::survey::{Scope, Survey};
use super::vigil::Vigil;
use super::writer::{ReadIndexes, Writer};

/// Least and longest pause between two rounds. The first change after a pause is acted on at once, and those that come
/// meanwhile together.
const PAUSE: Duration = Duration::from_millis(5);
const PAUSE_MOST: Duration = Duration::from_millis(100);
/// Pause before planning again after a write that failed.
const RETRY: Duration = Duration::from_millis(500);
/// How often the store is asked for its members while somebody has to know them.
const MEMBERS: Duration = Duration::from_secs(5);
/// How long changes of few units are followed before all is looked at again.
const CHECK: Duration = Duration::from_secs(30);

/// What the engine works with.
pub struct Engine {
    /// The store.
    pub client: Client,
    /// The machine it runs on.
    pub me: MachineId,
    /// How long the lease lasts without renewal.
    pub lease_ttl: Duration,
    /// Pause between two moves that even out how many units machines have; `None`: only when somebody asks for that.
    pub rebalance: Option<Duration>,
    /// How well the store could be reached.
    pub contact: Arc<Mutex<Contact>>,
    /// The moment that times in `contact` count from.
    pub epoch: Instant,
    /// Whether the machine's id is its own: the lease is held in that name.
    pub standing: Standing,
    /// What Prometheus is told.
    pub metrics: Arc<Metrics>,
}

impl Engine {
    /// Runs until `stop`; then gives the lease back.
    pub async fn run(self, stop: CancellationToken) {
        let (sender, mut held) = watch::channel(None);
        let lease = lease::keep(self.client.clone(), self.me.clone(), self.lease_ttl, sender, stop.clone());
        let decide = async {
            loop {
                let Ok(Some(tenure)) = held.wait_for(Option::is_some).await.map(|tenure| *tenure) else {
                    return;
                };
                self.metrics.begins();
                Leader::new(&self, held.clone(), tenure.term).lead().await;
                self.metrics.ends();
            }
        };
        tokio::select! {
            () = lease => {}
            () = decide => {}
        }
    }
}

/// An engine that holds the lease.
struct Leader<'a> {
    engine: &'a Engine,
    writer: Writer,
    /// What there is to be known of the cluster. Whoever does not decide reads none of it.
    copies: Copies,
    /// The cluster as they show it.
    survey: Survey,
    /// What follows from a change of few units; nothing while more is to be done.
    calm: Option<Calm>,
    /// When all is looked at again after changes of few units.
    check: Option<Instant>,
    /// Units already complained of, so that the log tells each once.
    unreadable: BTreeSet<UnitName>,
    /// Who has been without a guard for how long.
    vigil: Vigil<MachineId>,
    /// Which units have failed by which placement, and for how long that is known.
    failures: Vigil<(UnitName, u64)>,
    /// Slots of budgets, and for how long they are known.
    slots: Vigil<(String, Slot)>,
    /// When a unit was moved last without need.
    moved: Option<Instant>,
    /// Units that wait for the end of another machine's copy, so that the log tells each once.
    held_back: BTreeSet<UnitName>,
    /// The last error about unreadable budgets that was logged.
    budget_error: Option<String>,
}

impl<'a> Leader<'a> {
    fn new(engine: &'a Engine, held: Held, term: u64) -> Self {
        let copies = Copies::open(&engine.client);
        Self {
            engine,
            writer: Writer {
                client: engine.client.clone(),
                standing: engine.standing.clone(),
                metrics: engine.metrics.clone(),
                held,
                term,
                floor: 0,
            },
            survey: Survey::new(&copies),
            copies,
            calm: None,
            check: None,
            unreadable: BTreeSet::new(),
            vigil: Vigil::default(),
            failures: Vigil::default(),
            slots: Vigil::default(),
            moved: None,
            held_back: BTreeSet::new(),
            budget_error: None,
        }
    }

    /// Decides until the lease is lost.
    async fn lead(&mut self) {
        let mut news = self.copies.clone();
        let mut held = self.writer.held.clone();
        let mut due = Some(Instant::now());
        let mut rested = Instant::now();
        loop {
            tokio::select! {
                () = news.changed() => {}
                () = lost(&mut held, self.writer.term) => return,
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                    let began = Instant::now();
                    due = self.round().await;
                    rested = Instant::now() + (began.elapsed() / 2).clamp(PAUSE, PAUSE_MOST);
                    continue;
                }
            }
            due = Some(due.map_or(rested, |due| due.min(rested)));
        }
    }

    /// Plans and writes once. Says when to do it again without having heard of any change.
    async fn round(&mut self) -> Option<Instant> {
        let began = Instant::now();
        let (may_bury, again) = self.may_bury();
        let calm = self.calm.take().filter(|_| may_bury);
        let is_due = self.check.is_some_and(|check| check <= began);
        let Some((scope, index)) = self.survey.look(&self.copies, is_due || calm.is_none()) else {
            return again;
        };
        let mut cluster = Cluster { may_bury, ..std::mem::take(&mut self.survey.cluster) };
        let done = match (scope, calm) {
            (Scope::Units(touched), Some(calm)) => self.follow(calm, &touched, &mut cluster, index).await,
            _ => false,
        };
        let next = if done { self.check } else { self.whole_round(&mut cluster, index, again).await };
        self.survey.cluster = cluster;
        next
    }

    /// Does what follows from a change of few units. False: more may follow.
    async fn follow(&mut self, mut calm: Calm, touched: &Touched, cluster: &mut Cluster, index: u64) -> bool {
        let began = Instant::now();
        let Some(actions) = calm.follow(cluster, touched.keys()) else { return false };
        self.engine.metrics.planned(began.elapsed());
        let placed = self.place(actions, cluster, index).await;
        let Some(changes) = assign::changes_of(cluster, touched.keys()) else { return false };
        let (told, next) = self.tell(changes).await;
        if !placed || !told || next.is_some() {
            // `cluster` lacks the assignments just written: read it again before planning more.
            self.check = Some(Instant::now());
            return true;
        }
        self.calm = Some(calm);
        self.check.get_or_insert_with(|| Instant::now() + CHECK);
        true
    }

    /// Looks at everything. `again` is when to do so for other reasons.
    async fn whole_round(
        &mut self,
        cluster: &mut Cluster,
        index: u64,
        again: Option<Instant>,
    ) -> Option<Instant> {
        let (began, metrics) = (Instant::now(), &self.engine.metrics);
        self.check = None;
        if !self.complete(cluster) {
            return again;
        }
        metrics.surveyed(cluster);
        let (even, later) = self.even_out(cluster).await;
        let actions: Vec<Action> = plan(cluster).into_iter().chain(even).collect();
        metrics.planned(began.elapsed());
        let mut snapshot = self.budget_snapshot().await;
        let wants_balance = self.engine.rebalance.is_some() || self.copies.balance_request().is_some();
        let is_calm = actions.is_empty() && !wants_balance && snapshot.runs.are_over();
        let (actions, steps, slots) = self.within_budgets(actions, &mut snapshot, cluster).await;
        let placed = self.place(actions, cluster, index).await;
        let changes = assign::changes(cluster);
        let is_calm =
            is_calm && changes.now.is_empty() && steps.is_empty() && !self.copies.are_budgets_used();
        let (told, next) = self.tell(changes).await;
        let conducted = self.conduct(steps, &mut snapshot.indexes).await;
        let retry = (!placed || !told || !conducted).then(|| Instant::now() + RETRY);
        let wait = retry::retries(cluster).map(|retry| retry.wait.max(PAUSE)).min();
        let next = next.into_iter().chain(wait.map(|wait| Instant::now() + wait)).min();
        // No watch tells of the store's members.
        let members = snapshot.runs.are_careful().then(|| Instant::now() + MEMBERS);
        let next = [again, retry, next, later, slots, members].into_iter().flatten().min();
        self.calm = Calm::new(cluster).filter(|_| is_calm && next.is_none());
        next
    }

    /// The next move that evens out how many units machines have, if anybody wants that and everything else is at rest. Says when to
    /// look again without having heard of any change.
    async fn even_out(&mut self, cluster: &Cluster) -> (Option<Action>, Option<Instant>) {
        let request = self.copies.balance_request();
        let pause = if request.is_some() { Some(Duration::ZERO) } else { self.engine.rebalance };
        let Some(pause) = pause.filter(|_| cluster.may_bury && balance::unrest(cluster).is_empty()) else {
            return (None, None);
        };
        let Some(action) = balance::next_move(cluster) else {
            if let Some(index) = request {
                // Whoever asked waits for that.
                let mut seen = ReadIndexes::from([(BALANCE_REQUEST.into(), index)]);
                let delete = vec![(BALANCE_REQUEST.into(), None)];
                let written = self.writer.write(&self.copies.balance, &mut seen, delete).await;
                return (None, written.contains(&false).then(|| Instant::now() + RETRY));
            }
            return (None, None);
        };
        let due = self.moved.map(|moved| moved + pause).filter(|due| *due > Instant::now());
        if due.is_some() {
            return (None, due);
        }
        self.moved = Some(Instant::now());
        (Some(action), None)
    }

    /// Reads budgets and runs, and the store's members if a run needs them.
    async fn budget_snapshot(&self) -> BudgetSnapshot {
        let mut snapshot = self.copies.budget_snapshot();
        if snapshot.runs.are_careful() {
            match self.engine.client.members().await {
                Ok(members) => {
                    let voters = members.into_iter().filter(|member| !member.is_learner);
                    snapshot.runs.members = Some(voters.map(|member| member.client_urls).collect());
                }
                Err(error) => tracing::debug!(%error, "nobody knows where the store's members are"),
            }
        }
        snapshot
    }

    /// Tells machines whose turn it is with such a command. False: not all that was to be done is.
    async fn conduct(&mut self, steps: Vec<Step>, seen: &mut ReadIndexes) -> bool {
        let now = Moment::new(wall_time());
        let (mut calls, mut notes, mut budgets) = (Vec::new(), Vec::new(), Vec::new());
        for step in steps {
            let (place, key, value) = step.into_write(now);
            match place {
                Place::Calls => calls.push((key, value)),
                Place::Notes => notes.push((key, value)),
                Place::Budgets => budgets.push((key, value)),
            }
        }
        let Copies { runs, assignments, budgets: books, .. } = &self.copies;
        let mut written = self.writer.write(assignments, seen, calls).await;
        written.extend(self.writer.write(runs, seen, notes).await);
        written.extend(self.writer.write(books, seen, budgets).await);
        written.into_iter().all(|written| written)
    }

    /// Those of the actions that the budgets allow, once that is written into them. Says when slots may have served without any change.
    async fn within_budgets(
        &mut self,
        actions: Vec<Action>,
        snapshot: &mut BudgetSnapshot,
        cluster: &Cluster,
    ) -> (Vec<Action>, Vec<Step>, Option<Instant>) {
        let BudgetSnapshot { budgets, runs, error, indexes } = snapshot;
        self.budget_error.take_if(|logged| error.as_ref() != Some(&*logged));
        if error.is_none() && budgets.is_empty() && runs.all.is_empty() && runs.calls.is_empty() {
            return (actions, Vec::new(), None);
        }
        let named = |(name, budget): (&String, &Budget)| {
            budget.holders.iter().map(|slot| (name.clone(), slot.clone())).collect::<Vec<_>>()
        };
        let held = self.slots.look(budgets.iter().flat_map(named).collect(), self.engine.epoch.elapsed());
        let now = Moment::new(wall_time());
        let planned = actions.len();
        let books = ledger::keep(cluster, budgets, error.as_deref(), actions, runs, &held, now);
        if books.actions.len() < planned && self.budget_error != *error {
            tracing::warn!(error = error.as_deref(), "cannot read the budgets; running units are not moved");
            self.budget_error.clone_from(error);
        }
        let write =
            |(name, budget): (&String, &Budget)| (budget::budget(name), serde_json::to_string(budget).ok());
        let written =
            self.writer.write(&self.copies.budgets, indexes, books.budgets.iter().map(write).collect()).await;
        let retry = written.contains(&false).then(|| Instant::now() + RETRY);
        let names = books.budgets.keys().zip(written).filter(|(_, written)| *written);
        let names: BTreeSet<&String> = names.map(|(name, _)| name).collect();
        let is_paid = |needed: &BTreeSet<String>| needed.iter().all(|name| names.contains(name));
        let actions = books.actions.into_iter().filter(|(_, needed)| is_paid(needed));
        let stops = held.iter().filter(|((_, slot), _)| slot.by == Cause::Stop);
        let left = stops.map(|(_, time)| ledger::GRACE.saturating_sub(*time)).filter(|left| !left.is_zero());
        let again = left.min().map(|left| Instant::now() + left).into_iter().chain(retry).min();
        let steps = books.steps.into_iter().filter(|(_, needed)| is_paid(needed));
        (actions.map(|(action, _)| action).collect(), steps.map(|(step, _)| step).collect(), again)
    }

    /// Writes where units are from now on, into the store and into `cluster`. False: not all of it.
    async fn place(&mut self, actions: Vec<Action>, cluster: &mut Cluster, index: u64) -> bool {
        let tenure = self.writer.held.borrow().map_or(0, |tenure| tenure.index);
        let generation = index.max(self.writer.floor).max(tenure);
        let since = format!("{:.0}", wall_time());
        actions.iter().for_each(|action| self.engine.metrics.decided(cluster, action));
        let records = actions.into_iter().map(|action| placement(action, cluster, generation, &since));
        let records: Vec<(UnitName, Option<ScheduleRecord>)> = records.collect();
        let write = |(unit, record): &(UnitName, Option<ScheduleRecord>)| {
            (model::schedule(unit), record.as_ref().and_then(|record| serde_json::to_string(record).ok()))
        };
        let writes = records.iter().map(write).collect();
        let written = self.writer.write(&self.copies.schedule, &mut self.survey.indexes, writes).await;
        let all = written.iter().all(|written| *written);
        for ((unit, record), _) in records.into_iter().zip(written).filter(|(_, written)| *written) {
            announce(&unit, cluster.schedule.get(&unit), record.as_ref());
            match record {
                Some(record) => drop(cluster.schedule.insert(unit, record)),
                None => drop(cluster.schedule.remove(&unit)),
            }
        }
        all
    }

    /// Tells machines what they have to do. False: not all of them. Says when there will be more to tell without any change.
    async fn tell(&mut self, changes: Changes) -> (bool, Option<Instant>) {
        let Changes { now, held } = changes;
        for (unit, (machine, time)) in held.iter().filter(|(unit, _)| !self.held_back.contains(*unit)) {
            let limit = time.map_or(String::new(), |time| format!(", {} s at most", time.as_secs()));
            tracing::info!("{unit} waits until {machine} has stopped it for certain{limit}");
        }
        let next = held.values().filter_map(|(_, time)| *time).min().map(|time| Instant::now() + time);
        self.held_back = held.into_keys().collect();
        let planned = now.len();
        let proven = proof::proven(&self.engine.client, now).await;
        let all = proven.len() == planned;
        let mut writes = Vec::new();
        for Change { machine, unit, record, .. } in proven {
            let value = record.and_then(|record| serde_json::to_string(&record).ok());
            writes.push((model::assignment(&machine, &unit), value));
        }
        // A machine hears of a socket before it hears that the service behind it is to start: the other way round systemd refuses it.
        let (sockets, rest) = writes.into_iter().partition(|(key, _)| key.ends_with(".socket"));
        let (copy, seen) = (&self.copies.assignments, &mut self.survey.indexes);
        let mut written = self.writer.write(copy, seen, sockets).await;
        written.extend(self.writer.write(copy, seen, rest).await);
        (all && written.into_iter().all(|written| written), next)
    }

    /// Whether absent machines count as dead; if not, when to look again.
    fn may_bury(&self) -> (bool, Option<Instant>) {
        let from = {
            let contact = self.engine.contact.lock().expect("contact lock poisoned");
            contact.may_bury_from()
        };
        match from.map(|from| self.engine.epoch + from) {
            Some(from) if from <= Instant::now() => (true, None),
            Some(from) => (false, Some(from)),
            None => (false, Some(Instant::now() + RETRY)),
        }
    }

    /// Adds to the cluster what depends on time, and on more than units and machines. False: not all of that is known.
    fn complete(&mut self, cluster: &mut Cluster) -> bool {
        for (unit, complaint) in &self.survey.complaints {
            if !self.unreadable.contains(unit) {
                tracing::error!("{complaint}; {unit} is left as it is");
            }
        }
        self.unreadable = self.survey.complaints.keys().cloned().collect();
        let Some(guarded) = self.copies.guarded() else { return false };
        let now = self.engine.epoch.elapsed();
        let without = cluster.assignments.keys().filter(|id| !guarded.contains(*id));
        cluster.unguarded = self.vigil.look(without.cloned().collect(), now);
        let failed = cluster.failed.iter().map(|(unit, failure)| (unit.clone(), failure.generation));
        let failed = self.failures.look(failed.collect(), now);
        for ((unit, _), known) in failed {
            cluster.failed.entry(unit).and_modify(|failure: &mut Failure| failure.known = known);
        }
        cluster.locked = self.copies.locked();
        true
    }
}

/// Waits until the lease term ends, even if the next one has begun already.
async fn lost(held: &mut Held, term: u64) {
    // An error means that nobody keeps the lease any more.
    let _ = held.wait_for(|tenure| tenure.is_none_or(|tenure| tenure.term != term)).await;
}
