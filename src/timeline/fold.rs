//! Folds the events that repeat, such as those of a crash loop, so that they do not bury the others.

use std::collections::{BTreeMap, BTreeSet};

use jiff::SignedDuration;

use super::event::EventKind::{self, *};
use super::event::{Repeats, TimelineEvent};
use super::explain::is_template_of;

/// Shortest series that is folded.
const MIN_REPEATS: usize = 3;

/// A longer pause between two equal events begins a new series.
const MAX_PAUSE: SignedDuration = SignedDuration::from_hours(2);

/// Any other event of a unit or its template, such as a request or a move, ends the series of that unit.
const REPEATING_KINDS: [EventKind; 20] = [
    UnitStarting,
    UnitStarted,
    UnitStopped,
    UnitFinished,
    UnitFailed,
    UnitReported,
    UnitBlocked,
    UnitUnhealthy,
    UnitHealthy,
    UnitRestarting,
    UnitPending,
    UnitWaiting,
    JobTriggered,
    HeartbeatUp,
    HeartbeatLost,
    HeartbeatStopped,
    MemberDown,
    MemberUp,
    ProblemBegan,
    ProblemEnded,
];

/// Replaces each series of equal events with its newest one. `events` is oldest first.
pub(crate) fn fold_repeats(events: Vec<TimelineEvent>) -> Vec<TimelineEvent> {
    let mut all_series: Vec<Vec<usize>> = Vec::new();
    let mut open_by_unit: BTreeMap<Option<&str>, BTreeMap<_, usize>> = BTreeMap::new();
    for (at, event) in events.iter().enumerate() {
        let unit = event.unit.as_deref();
        if !REPEATING_KINDS.contains(&event.kind) {
            open_by_unit.remove(&unit);
            if let Some(template) = unit.filter(|unit| unit.contains("@.")) {
                open_by_unit.retain(|other, _| !other.is_some_and(|other| is_template_of(template, other)));
            }
            all_series.push(vec![at]);
            continue;
        }
        // The text of an event that was reported late ends with its age.
        let age = event.occurred.and_then(|_| event.text.rsplit_once(" ("));
        let key = (age.map_or(event.text.as_str(), |(text, _)| text), &event.user, event.severity);
        let open = open_by_unit.entry(unit).or_default();
        let is_recent = |series: &usize| {
            all_series[*series]
                .last()
                .is_some_and(|last| event.time.duration_since(events[*last].time) <= MAX_PAUSE)
        };
        if let Some(series) = open.get(&key).copied().filter(is_recent) {
            all_series[series].push(at);
        } else {
            open.insert(key, all_series.len());
            all_series.push(vec![at]);
        }
    }
    // Without their starts, single ends would read as if the unit had stopped twice in a row.
    let copy_at = |at: usize| (&events[at].unit, &events[at].machine);
    let long_series = all_series.iter().filter(|series| series.len() >= MIN_REPEATS).map(|series| series[0]);
    let with_folded_ends: BTreeSet<_> = long_series
        .filter(|at| matches!(events[*at].kind, UnitStopped | UnitFinished | UnitFailed))
        .map(copy_at)
        .collect();
    let may_fold = |at: usize| {
        !matches!(events[at].kind, UnitStarting | UnitStarted) || with_folded_ends.contains(&copy_at(at))
    };
    let mut kept = BTreeMap::new();
    for series in all_series {
        match series[..] {
            [first, .., last] if series.len() >= MIN_REPEATS && may_fold(first) => {
                kept.insert(last, Some(Repeats { count: series.len(), since: events[first].true_time() }));
            }
            _ => kept.extend(series.iter().map(|at| (*at, None))),
        }
    }
    let events = events.into_iter().enumerate();
    events.filter_map(|(at, event)| Some(TimelineEvent { repeats: kept.remove(&at)?, ..event })).collect()
}
