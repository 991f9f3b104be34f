//! Opens an incident when a problem has lasted long enough, and ends it when the problem has stayed away.

use std::collections::{BTreeMap, BTreeSet};

use muster_model::RecordTime;
use muster_status::problems::{Problem, ProblemKind, ProblemSubject};

use super::ledger::{Incident, Ledger, Topic};
use super::pacing::{Timing, has_elapsed};

/// Limit on the ledger, which must fit in one key. Further problems wait for room, the worst first.
pub(super) const MAX_INCIDENTS: usize = 1500;
const MAX_TEXT_BYTES: usize = 400;
/// Limit on the time that one observation accounts for, in case the clock jumps or the process was frozen.
const MAX_STEP_SECONDS: u64 = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    Present,
    /// Neither opens nor ends an incident: a problem during planned work, or a rollout that waits.
    Suspended,
    Gone,
}

#[derive(Clone, Debug)]
pub(crate) struct Sighting {
    pub id: String,
    pub topic: Topic,
    pub presence: Presence,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Observation {
    pub sightings: Vec<Sighting>,
    /// Everything was read, so that a problem that is not listed is gone.
    pub is_complete: bool,
}

impl Observation {
    pub(crate) fn of_problems(problems: Vec<Problem>) -> Self {
        let is_complete =
            !problems.iter().any(|it| matches!(it.kind, ProblemKind::NoQuorum | ProblemKind::ReadFailed));
        let sighting = |mut problem: Problem| {
            if problem.text.len() > MAX_TEXT_BYTES {
                problem.text.replace_range(problem.text.floor_char_boundary(MAX_TEXT_BYTES).., "…");
            }
            let presence = if problem.is_planned() { Presence::Suspended } else { Presence::Present };
            Sighting { id: problem.id.clone(), topic: Topic::Problem(problem), presence }
        };
        Self { sightings: problems.into_iter().map(sighting).collect(), is_complete }
    }
}

fn report_delay(topic: &Topic, timing: &Timing) -> u64 {
    use ProblemKind::*;
    match topic.problem().map(|problem| problem.kind) {
        None
        | Some(
            JobFailed | UpdateFailed | RebootStuck | PatchStopped | CertificateOverdue | HeartbeatOverdue
            | HeartbeatFailed | ChannelFailing,
        ) => 0,
        Some(_) => timing.delay,
    }
}

/// A problem that has not lasted long enough yet.
#[derive(Debug)]
struct Candidate {
    first_seen: RecordTime,
    last_seen: RecordTime,
    /// Total over all appearances, so that a flapping problem is reported too.
    present_seconds: u64,
}

/// The timers of one sender. A new sender starts them again.
#[derive(Debug, Default)]
pub(crate) struct Tracker {
    candidates: BTreeMap<String, Candidate>,
    /// Open incidents whose problem is gone, each with the time at which it was first missing.
    gone_since: BTreeMap<String, RecordTime>,
    /// Open incidents whose problem has changed its kind, each with the time of the change.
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
        let step = self.observed_at.replace(now).map_or(0, |before| before.age_seconds(now.into()));
        let unsent = unsent_machine_causes(ledger);
        let changed_before = std::mem::take(&mut self.changed_since);
        for Sighting { id, topic, presence } in &observation.sightings {
            match ledger.incidents.get_mut(id).filter(|incident| incident.ended.is_none()) {
                Some(incident) if *presence != Presence::Suspended => {
                    incident.is_current = true;
                    // A recovering unit passes through other states, but the end must name what was reported.
                    let since = changed_before.get(id).copied().unwrap_or(now);
                    let [old, new] =
                        [&incident.topic, topic].map(|it| it.problem().map(|problem| problem.kind));
                    if old == new || has_elapsed(since, timing.delay, now) {
                        incident.topic = topic.clone();
                    } else {
                        self.changed_since.insert(id.clone(), since);
                    }
                }
                None if *presence == Presence::Present => {
                    let first = Candidate { first_seen: now, last_seen: now, present_seconds: 0 };
                    let known = self.candidates.entry(id.clone());
                    let candidate = known
                        .and_modify(|it| it.present_seconds += step.min(MAX_STEP_SECONDS))
                        .or_insert(first);
                    candidate.last_seen = now;
                    let is_due = candidate.present_seconds >= report_delay(topic, timing)
                        || topic.problem().is_some_and(|problem| unsent.contains(problem.first_cause()));
                    if is_due && open_incident(ledger, id, topic, candidate.first_seen) {
                        self.candidates.remove(id);
                    }
                }
                _ => {}
            }
        }
        self.candidates.retain(|_, candidate| !has_elapsed(candidate.last_seen, timing.recovery, now));
        match observation.is_complete {
            true => self.end_incidents(ledger, observation, now, timing),
            false => self.gone_since.clear(),
        }
    }

    fn end_incidents(
        &mut self,
        ledger: &mut Ledger,
        observation: &Observation,
        now: RecordTime,
        timing: &Timing,
    ) {
        let lasting: BTreeSet<_> = observation
            .sightings
            .iter()
            .filter(|it| it.presence != Presence::Gone)
            .map(|it| &it.id)
            .collect();
        let gone = ledger
            .incidents
            .iter()
            .filter(|(id, incident)| incident.ended.is_none() && !lasting.contains(id));
        self.gone_since =
            gone.map(|(id, _)| (id.clone(), self.gone_since.get(id).copied().unwrap_or(now))).collect();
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

/// Returns the machines about which a first message is being collected. Their further effects join it without a delay.
fn unsent_machine_causes(ledger: &Ledger) -> BTreeSet<ProblemSubject> {
    let is_unsent = |it: &&Incident| {
        it.ended.is_none() && !it.reported.is_empty() && it.reported.values().all(Option::is_none)
    };
    let causes =
        ledger.incidents.values().filter(is_unsent).filter_map(|it| Some(it.topic.problem()?.first_cause()));
    causes.filter(|cause| matches!(cause, ProblemSubject::Machine(_))).cloned().collect()
}

/// Returns false if the ledger is full. An incident whose end some channel has not heard of simply continues.
fn open_incident(ledger: &mut Ledger, id: &str, topic: &Topic, first_seen: RecordTime) -> bool {
    let (first_seen, reported) = ledger
        .incidents
        .remove(id)
        .map_or((first_seen, BTreeMap::new()), |earlier| (earlier.since, earlier.reported));
    if ledger.incidents.len() >= MAX_INCIDENTS {
        // The backlog of a dead receiver must not keep new problems from the others.
        let ended = ledger.incidents.iter().filter_map(|(id, incident)| Some((incident.ended?, id))).min();
        let Some(oldest) = ended.map(|(_, id)| id.clone()) else { return false };
        ledger.incidents.remove(&oldest);
    }
    let since = topic.problem().and_then(|problem| problem.since).unwrap_or(first_seen).min(first_seen);
    ledger
        .incidents
        .insert(id.into(), Incident { topic: topic.clone(), since, ended: None, is_current: true, reported });
    true
}
