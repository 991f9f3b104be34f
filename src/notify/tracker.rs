//! Opens an incident when a problem has lasted long enough, and ends it when the problem has stayed away.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;

use muster_base::ids::MachineId;
use muster_base::util::collect::CollectMap;
use muster_model::RecordTime;
use muster_status::problems::{Problem, ProblemKind, ProblemSubject};

use super::flapping::FlapDetector;
use super::ledger::{Incident, Ledger, Topic};
use super::observation::{Observation, Presence, Sighting};
use super::pacing::{Timing, has_elapsed};

/// Limits on the open incidents, which must fit in one key. Those on a machine and on a kind keep room for the others.
/// The problems beyond a limit share one incident per kind.
pub(super) const MAX_INCIDENTS: usize = 1500;
const MAX_INCIDENTS_PER_KIND: usize = 1000;
const MAX_INCIDENTS_PER_MACHINE: usize = 100;
/// Limit on [`Ledger::delayed`]. A new sender starts the delay of further problems again.
const MAX_STORED_DELAYS: usize = 100;
/// Start of the id of a shared incident.
const SHARED_PREFIX: &str = "more/";
/// Limit on the time that one observation accounts for, in case the clock jumps or the process was frozen.
const MAX_STEP_SECONDS: u64 = 20;

/// A problem that has no incident of its own yet.
#[derive(Debug)]
struct Candidate {
    first_seen: RecordTime,
    last_seen: RecordTime,
    /// Total over all appearances.
    present_seconds: u64,
}

/// The numbers of open incidents.
#[derive(Default)]
struct Occupancy {
    total: usize,
    by_kind: BTreeMap<ProblemKind, usize>,
    by_machine: BTreeMap<Option<MachineId>, usize>,
}

impl Occupancy {
    fn add(&mut self, problem: &Problem) {
        self.total += 1;
        *self.by_kind.entry(problem.kind).or_default() += 1;
        *self.by_machine.entry(problem.machine.clone()).or_default() += 1;
    }

    /// Returns the id of the incident that `problem` must share, if there is no room for its own.
    fn shared_id(&self, problem: &Problem) -> Option<String> {
        let on_machine = self.by_machine.get(&problem.machine).copied().unwrap_or(0);
        let of_kind = self.by_kind.get(&problem.kind).copied().unwrap_or(0);
        match &problem.machine {
            Some(id) if on_machine >= MAX_INCIDENTS_PER_MACHINE => {
                Some(format!("{SHARED_PREFIX}{}/{id}", problem.kind.name()))
            }
            _ => (of_kind >= MAX_INCIDENTS_PER_KIND || self.total >= MAX_INCIDENTS)
                .then(|| format!("{SHARED_PREFIX}{}", problem.kind.name())),
        }
    }
}

/// The timers of one sender. A new sender starts them again, except those in [`Ledger::delayed`].
#[derive(Debug, Default)]
pub(crate) struct Tracker {
    candidates: BTreeMap<String, Candidate>,
    flapping: FlapDetector,
    /// Shared incidents, each with the time at which its newest problem was first seen.
    shared: BTreeMap<String, RecordTime>,
    /// Open incidents whose problem is gone, each with the time at which it was first missing.
    gone_since: BTreeMap<String, RecordTime>,
    /// Open incidents whose problem has changed its kind or escalated, each with the time of the change.
    changed_since: BTreeMap<String, RecordTime>,
    observed_at: Option<RecordTime>,
}

impl Tracker {
    pub(crate) fn observe(
        &mut self,
        ledger: &mut Ledger,
        observation: &Observation,
        now: RecordTime,
        timing: &Timing,
    ) {
        if !std::mem::replace(&mut ledger.is_observed, true) {
            // What the last sender was about to report lasts until a complete reading says otherwise.
            for incident in ledger.incidents.values_mut() {
                incident.is_current |= incident.reported.values().any(Option::is_none);
            }
        }
        let mut sightings = observation.sightings.clone();
        if observation.is_complete {
            self.flapping.observe(&mut sightings, now, timing);
            sightings.extend(take_past_failures(ledger, observation));
        }
        let due = self.update_incidents(ledger, &sightings, now, timing);
        let shared = self.open_incidents(ledger, due);
        self.candidates.retain(|_, candidate| !has_elapsed(candidate.last_seen, timing.recovery, now));
        if observation.is_complete {
            let lasting = sightings.iter().filter(|it| it.presence != Presence::Gone).map(|it| &it.id);
            let unknown = unobservable_incidents(ledger, &sightings);
            let lasting = lasting.chain(&shared).chain(&unknown).chain(&observation.undecided);
            self.end_incidents(ledger, &lasting.collect(), now, timing);
            ledger.delayed.clear();
        } else {
            self.gone_since.clear();
        }
        self.store_delays(ledger, now, timing);
    }

    /// Adds the present candidates to [`Ledger::delayed`]. A start stays the same while its problem lasts, which saves writes.
    fn store_delays(&self, ledger: &mut Ledger, now: RecordTime, timing: &Timing) {
        let waiting =
            self.candidates.iter().filter(|(_, it)| it.last_seen == now && it.present_seconds < timing.delay);
        for (id, candidate) in waiting.take(MAX_STORED_DELAYS.saturating_sub(ledger.delayed.len())) {
            let start = Timestamp::from(now) - Duration::from_secs(candidate.present_seconds);
            ledger.delayed.insert(id.clone(), RecordTime::new(start));
        }
    }

    /// Updates the open incidents and the candidates. Returns the candidates that are due, with their first sighting.
    fn update_incidents<'a>(
        &mut self,
        ledger: &mut Ledger,
        sightings: &'a [Sighting],
        now: RecordTime,
        timing: &Timing,
    ) -> Vec<(&'a Sighting, RecordTime)> {
        let step = self.observed_at.replace(now).map_or(0, |before| before.age_seconds(now.into()));
        let (unsent, mut due) = (unsent_machine_causes(ledger), Vec::new());
        let changed_before = std::mem::take(&mut self.changed_since);
        for sighting @ Sighting { id, topic, presence } in sightings {
            match ledger.incidents.get_mut(id).filter(|incident| incident.ended.is_none()) {
                Some(incident) if *presence != Presence::Suspended => {
                    incident.is_current = true;
                    // A recovering unit passes through other states, but the end must name what was reported.
                    let since = changed_before.get(id).copied().unwrap_or(now);
                    let [old, new] =
                        [&incident.topic, topic].map(|it| it.problem().map(|problem| problem.kind));
                    let applies_at_once =
                        if incident.is_escalated_by(topic) { !topic.is_delayed() } else { old == new };
                    if applies_at_once || has_elapsed(since, timing.delay, now) {
                        incident.set_topic(topic.clone());
                    } else {
                        self.changed_since.insert(id.clone(), since);
                    }
                }
                None if *presence == Presence::Present => {
                    let first_seen = ledger.delayed.remove(id).unwrap_or(now).min(now);
                    let present_seconds = first_seen.age_seconds(now.into());
                    let first = Candidate { first_seen, last_seen: now, present_seconds };
                    let known = self.candidates.entry(id.clone());
                    let candidate = known
                        .and_modify(|it| it.present_seconds += step.min(MAX_STEP_SECONDS))
                        .or_insert(first);
                    candidate.last_seen = now;
                    if !topic.is_delayed()
                        || candidate.present_seconds >= timing.delay
                        || topic.problem().is_some_and(|problem| unsent.contains(problem.first_cause()))
                    {
                        due.push((sighting, candidate.first_seen));
                    }
                }
                _ => {}
            }
        }
        due
    }

    /// Returns the ids of the shared incidents that last.
    fn open_incidents(&mut self, ledger: &mut Ledger, due: Vec<(&Sighting, RecordTime)>) -> Vec<String> {
        let (mut occupancy, mut crowds) = (Occupancy::default(), BTreeMap::<_, Vec<_>>::new());
        let own =
            ledger.incidents.iter().filter(|(id, it)| it.ended.is_none() && !id.starts_with(SHARED_PREFIX));
        own.filter_map(|(_, incident)| incident.topic.problem()).for_each(|problem| occupancy.add(problem));
        for (Sighting { id, topic, .. }, first_seen) in due {
            if let Some(problem) = topic.problem() {
                if let Some(shared_id) = occupancy.shared_id(problem) {
                    crowds.entry(shared_id).or_default().push((problem, first_seen));
                    continue;
                }
                occupancy.add(problem);
            }
            open_incident(ledger, id, topic.clone(), first_seen);
            self.candidates.remove(id);
        }
        self.shared.retain(|id, _| ledger.incidents.contains_key(id));
        for (id, crowd) in &crowds {
            let Some(&(newest, first_seen)) = crowd.iter().max_by_key(|(_, first_seen)| *first_seen) else {
                continue;
            };
            let others = if crowd.len() > 1 {
                format!(", and {} more like it", crowd.len() - 1)
            } else {
                String::new()
            };
            let problem =
                Problem { id: id.clone(), text: format!("{}{others}", newest.text), ..newest.clone() };
            let incident = open_incident(ledger, id, Topic::Problem(problem), first_seen);
            let known = self.shared.entry(id.clone()).or_insert(first_seen);
            // A problem that joins the incident makes it news again.
            if first_seen > *known {
                *known = first_seen;
                incident.reported.values_mut().for_each(|reported_at| *reported_at = None);
            }
        }
        crowds.into_keys().collect()
    }

    fn end_incidents(
        &mut self,
        ledger: &mut Ledger,
        lasting: &BTreeSet<&String>,
        now: RecordTime,
        timing: &Timing,
    ) {
        let gone = ledger
            .incidents
            .iter()
            .filter(|(id, incident)| incident.ended.is_none() && !lasting.contains(id));
        self.gone_since =
            gone.map(|(id, _)| (id.clone(), self.gone_since.get(id).copied().unwrap_or(now))).collect_map();
        let cause =
            |incident: &Incident| incident.topic.problem().map(|problem| problem.first_cause().clone());
        // Problems with one cause end together, unless one of them keeps coming back.
        let recent = self.gone_since.iter().filter(|(_, since)| !has_elapsed(**since, timing.recovery, now));
        let recovering: BTreeSet<_> = recent.filter_map(|(id, _)| cause(&ledger.incidents[id])).collect();
        for (id, incident) in &mut ledger.incidents {
            incident.is_current = !self.gone_since.contains_key(id);
            let Some(since) = self.gone_since.get(id) else { continue };
            let is_held = cause(incident).is_some_and(|cause| recovering.contains(&cause));
            if has_elapsed(*since, timing.recovery * if is_held { 2 } else { 1 }, now) {
                incident.ended = Some(*since);
            }
        }
    }
}

/// Returns the incidents whose problems cannot be listed at present, and so may not be over. A problem about a machine or a store
/// member ends only when that has been seen to be fine, so it lasts while its subject is away, whatever its kind.
fn unobservable_incidents(ledger: &Ledger, sightings: &[Sighting]) -> Vec<String> {
    use ProblemKind::*;
    let problems = sightings.iter().filter_map(|sighting| sighting.topic.problem());
    let hiding = problems
        .filter(|problem| matches!(problem.kind, MachineUnreachable | MachineRebooting | MemberUnreachable));
    let away = BTreeSet::from_iter(hiding.map(|problem| &problem.subject));
    let is_unknown = |problem: &Problem| {
        // A problem that stays with its machine has the machine in its id. That of a unit which can move does not.
        let machine =
            problem.machine.as_ref().filter(|id| problem.id.split('/').any(|part| part == id.as_str()));
        away.contains(&problem.subject)
            || machine.is_some_and(|id| away.contains(&ProblemSubject::Machine(id.clone())))
    };
    let unknown =
        ledger.incidents.iter().filter(|(_, incident)| incident.topic.problem().is_some_and(is_unknown));
    unknown.map(|(id, _)| id.clone()).collect()
}

/// Returns one sighting for each job with a failure that was over before any reading saw it as a problem.
fn take_past_failures(ledger: &mut Ledger, observation: &Observation) -> Vec<Sighting> {
    let problems = observation.sightings.iter().filter_map(|sighting| sighting.topic.problem());
    let is_failure = |problem: &Problem| problem.kind == ProblemKind::HeartbeatFailed;
    let mut failing: BTreeSet<&String> =
        problems.filter(|problem| is_failure(problem)).map(|problem| &problem.id).collect();
    // An incident for being overdue takes on a failure only once that has lasted, so it remains to be seen what reports it.
    let is_undecided = |problem: &Problem| {
        let open = ledger.incidents.get(&problem.id).filter(|incident| incident.ended.is_none());
        failing.contains(&problem.id)
            && open.and_then(|incident| incident.topic.problem()).is_some_and(|told| !is_failure(told))
    };
    let decided = observation
        .failed_runs
        .iter()
        .filter(|(_, problem)| !is_undecided(problem))
        .map(|(id, _)| id.clone())
        .collect();
    let known = std::mem::replace(&mut ledger.failed_runs, decided);
    let past = observation
        .failed_runs
        .iter()
        .filter(|(id, problem)| !known.contains(*id) && failing.insert(&problem.id));
    let sighting = |(_, problem): (_, &Problem)| {
        // The heartbeat may have another incident, for being overdue.
        let id = format!("failed-run/{}", problem.id);
        Sighting {
            topic: Topic::Problem(Problem { id: id.clone(), ..problem.clone() }),
            id,
            presence: Presence::Present,
        }
    };
    past.map(sighting).collect()
}

/// Returns the machines about which a first message is being collected. Their further effects join it without a delay.
fn unsent_machine_causes(ledger: &Ledger) -> BTreeSet<ProblemSubject> {
    let is_unsent = |it: &&Incident| {
        it.ended.is_none() && !it.reported.is_empty() && it.reported.values().all(Option::is_none)
    };
    let causes =
        ledger.incidents.values().filter(is_unsent).filter_map(|it| Some(it.topic.problem()?.first_cause()));
    causes.filter(|cause| matches!(cause, ProblemSubject::Machine(_))).cloned().collect()
}

/// An incident that is open, or whose end some channel has not heard of, simply continues.
fn open_incident<'a>(
    ledger: &'a mut Ledger,
    id: &str,
    topic: Topic,
    first_seen: RecordTime,
) -> &'a mut Incident {
    let mut incident = match ledger.incidents.remove(id) {
        Some(earlier) => Incident { ended: None, is_current: true, ..earlier },
        None => Incident {
            topic: topic.clone(),
            since: topic.problem().and_then(|problem| problem.since).unwrap_or(first_seen).min(first_seen),
            ended: None,
            is_current: true,
            reported: BTreeMap::new(),
            escalation: None,
        },
    };
    incident.set_topic(topic);
    if ledger.incidents.len() >= MAX_INCIDENTS {
        // The backlog of a dead receiver must not keep new problems from the others.
        let ended = ledger.incidents.iter().filter_map(|(id, incident)| Some((incident.ended?, id))).min();
        if let Some(oldest) = ended.map(|(_, id)| id.clone()) {
            ledger.incidents.remove(&oldest);
        }
    }
    ledger.incidents.entry(id.into()).or_insert(incident)
}
