//! Notices problems that keep coming back, although each time they end before they would be reported.

use std::collections::{BTreeMap, BTreeSet};

use muster_model::RecordTime;
use muster_status::problems::{Problem, ProblemKind};

use super::ledger::Topic;
use super::observation::{Presence, Sighting};
use super::pacing::{Timing, has_elapsed};

/// Number of appearances within [`Timing::flapping`] from which a problem flaps.
const MIN_APPEARANCES: usize = 3;

#[derive(Debug)]
struct AppearanceHistory {
    problem: Problem,
    /// The latest appearances, oldest first.
    appearances: Vec<RecordTime>,
    gone_since: Option<RecordTime>,
    longest_pause_seconds: u64,
    longest_appearance_seconds: u64,
}

impl AppearanceHistory {
    fn is_flapping(&self) -> bool {
        self.appearances.len() >= MIN_APPEARANCES
    }
}

#[derive(Debug, Default)]
pub(super) struct FlapDetector(BTreeMap<String, AppearanceHistory>);

impl FlapDetector {
    /// Replaces the sightings of flapping problems by ones that last through the pauses. `sightings` must be complete.
    pub(super) fn observe(&mut self, sightings: &mut Vec<Sighting>, now: RecordTime, timing: &Timing) {
        let mut present = BTreeSet::new();
        for Sighting { id, topic, presence } in sightings.iter() {
            let Some(problem) =
                topic.problem().filter(|_| *presence == Presence::Present && topic.is_delayed())
            else {
                continue;
            };
            present.insert(id.clone());
            let history = self.0.entry(id.clone()).or_insert_with(|| AppearanceHistory {
                problem: problem.clone(),
                appearances: Vec::new(),
                gone_since: Some(now),
                longest_pause_seconds: 0,
                longest_appearance_seconds: 0,
            });
            history.problem.clone_from(problem);
            history.appearances.retain(|at| !has_elapsed(*at, timing.flapping, now));
            if let Some(since) = history.gone_since.take() {
                history.longest_pause_seconds =
                    history.longest_pause_seconds.max(since.age_seconds(now.into()));
                let lasted = history.appearances.last().map_or(0, |began| began.age_seconds(since.into()));
                history.longest_appearance_seconds = history.longest_appearance_seconds.max(lasted);
                history.appearances.push(now);
            }
            // A problem that stays clearly longer than before no longer flaps.
            let limit = timing.interval.max(2 * history.longest_appearance_seconds);
            if history.is_flapping()
                && let Some(&began) = history.appearances.last()
                && has_elapsed(began, limit, now)
            {
                history.appearances = vec![began];
            }
        }
        self.0.retain(|id, history| {
            // Flapping is over after a pause that is clearly longer than the earlier ones.
            let memory =
                if history.is_flapping() { 2 * history.longest_pause_seconds } else { timing.flapping };
            present.contains(id) || !has_elapsed(*history.gone_since.get_or_insert(now), memory, now)
        });
        sightings.retain(|sighting| !self.0.get(&sighting.id).is_some_and(AppearanceHistory::is_flapping));
        sightings.extend(self.0.iter().filter(|(_, it)| it.is_flapping()).map(|(id, history)| {
            let problem = Problem {
                kind: ProblemKind::Flapping,
                escalation: 0,
                text: format!("this keeps coming back: {}", history.problem.text),
                since: history.appearances.first().copied(),
                ..history.problem.clone()
            };
            Sighting { id: id.clone(), topic: Topic::Problem(problem), presence: Presence::Present }
        }));
    }
}
