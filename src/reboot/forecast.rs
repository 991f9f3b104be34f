//! What a group's reboots will come to, on simulated time: the same queue, slots and windows as the real thing.

use std::time::Duration;

use jiff::Timestamp;

use crate::ids::MachineId;
use crate::model::Moment;
use crate::model::calendar::Calendar;
use crate::model::window::{self, Window};

/// A machine that is to reboot.
#[derive(Clone, Debug, PartialEq)]
pub struct Candidate {
    /// The machine.
    pub id: MachineId,
    /// Since when, or from when on, a reboot is wanted.
    pub since: Moment,
    /// When it may; always if there are none.
    pub windows: Vec<Window>,
    /// Dates on which it must not reboot.
    pub blackouts: Vec<Calendar>,
    /// End of the pause that holds it back, if any.
    pub paused_until: Option<Moment>,
    /// How long it is away.
    pub takes: Duration,
    /// It holds a slot already.
    pub holds: bool,
    /// It runs a node of the store.
    pub stores: bool,
}

impl Candidate {
    /// Returns the first time from `now` on at which the machine may take a slot.
    fn earliest_start(&self, now: Timestamp) -> Option<Timestamp> {
        let wanted = self.paused_until.map_or(self.since, |until| until.max(self.since));
        window::next_allowed(&self.windows, &self.blackouts, now.max(wanted.into()))
    }
}

/// When a machine goes and is back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Turn {
    /// The machine.
    pub id: MachineId,
    /// From when until when it is away; `None` if it does not come to that before the end.
    pub away: Option<(Timestamp, Timestamp)>,
}

/// The turns of all machines, in the order in which they go, if nothing comes in between. `slots` may be away at a time, and `spare` of those
/// that run a node of the store.
pub fn forecast(
    candidates: &[Candidate],
    slots: usize,
    spare: usize,
    now: Timestamp,
    until: Timestamp,
) -> Vec<Turn> {
    let stores = |id: &MachineId| candidates.iter().any(|candidate| candidate.id == *id && candidate.stores);
    let end = |begin: Timestamp, candidate: &Candidate| begin.checked_add(candidate.takes).unwrap_or(until);
    let mut waiting: Vec<&Candidate> = candidates.iter().filter(|candidate| !candidate.holds).collect();
    waiting.sort_by_key(|candidate| (candidate.since, &candidate.id));
    let holders = candidates.iter().filter(|candidate| candidate.holds);
    let mut turns: Vec<(Timestamp, Timestamp, &MachineId)> =
        holders.map(|holder| (now, end(now, holder), &holder.id)).collect();
    let mut time = now;
    while !waiting.is_empty() && time < until {
        let away: Vec<_> = turns.iter().filter(|(_, back, _)| *back > time).collect();
        let is_spared = away.iter().filter(|(_, _, id)| stores(id)).count() < spare;
        let first = waiting.iter().position(|candidate| {
            (is_spared || !candidate.stores) && candidate.earliest_start(time) == Some(time)
        });
        if let Some(first) = first.filter(|_| away.len() < slots) {
            let candidate = waiting.remove(first);
            turns.push((time, end(time, candidate), &candidate.id));
            continue;
        }
        let back = turns.iter().map(|(_, back, _)| *back).filter(|back| *back > time);
        let opens = waiting
            .iter()
            .filter_map(|candidate| candidate.earliest_start(time))
            .filter(|start| *start > time);
        // Without either nothing will ever change.
        let Some(next) = back.chain(opens).min() else { break };
        time = next;
    }
    turns.sort();
    let turns = turns.into_iter().map(|(from, to, id)| Turn { id: id.clone(), away: Some((from, to)) });
    turns.chain(waiting.into_iter().map(|late| Turn { id: late.id.clone(), away: None })).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> Timestamp {
        format!("2026-12-{text}:00Z").parse().unwrap()
    }

    fn candidate(name: &str, minute: u32, window: Option<&str>) -> Candidate {
        let since: Timestamp = format!("2026-12-18T10:{minute:02}:00Z").parse().unwrap();
        let window =
            window.map(|start| Window { start: start.parse().unwrap(), length: Duration::from_secs(3600) });
        Candidate {
            id: name.parse().unwrap(),
            since: Moment::new(since),
            windows: window.into_iter().collect(),
            blackouts: Vec::new(),
            paused_until: None,
            takes: Duration::from_secs(600),
            holds: false,
            stores: false,
        }
    }

    fn told(turns: &[Turn]) -> Vec<String> {
        let time = |time: &Timestamp| time.strftime("%dT%H:%M").to_string();
        let away = |turn: &Turn| turn.away.as_ref().map_or("-".into(), |(from, _)| time(from));
        turns.iter().map(|turn| format!("{} {}", turn.id, away(turn))).collect()
    }

    #[test]
    fn machines_go_in_their_order_as_far_as_slots_and_windows_allow() {
        let all = [
            candidate("a", 3, None),
            candidate("b", 1, Some("Sun 02:00")),
            candidate("c", 2, None),
            candidate("d", 4, Some("Sun 02:00")),
            candidate("e", 5, Some("2020-1-1")),
        ];
        let week = at("27T00:00");
        let turns = forecast(&all, 1, 1, at("18T12:00"), week);
        assert_eq!(told(&turns), ["c 18T12:00", "a 18T12:10", "b 20T02:00", "d 20T02:10", "e -"]);
        let turns = forecast(&all, 2, 1, at("18T12:00"), week);
        assert_eq!(told(&turns), ["a 18T12:00", "c 18T12:00", "b 20T02:00", "d 20T02:00", "e -"]);
        assert_eq!(told(&forecast(&all[1..2], 1, 1, at("18T12:00"), at("19T00:00"))), ["b -"]);
    }

    #[test]
    fn the_store_keeps_its_quorum() {
        let stores = |name, minute| Candidate { stores: true, ..candidate(name, minute, None) };
        let all = [stores("a", 1), stores("b", 2), candidate("c", 3, None), candidate("d", 4, None)];
        let turns = forecast(&all, 2, 1, at("18T12:00"), at("19T00:00"));
        assert_eq!(told(&turns), ["a 18T12:00", "c 18T12:00", "b 18T12:10", "d 18T12:10"]);
    }

    #[test]
    fn one_that_is_to_reboot_later_keeps_nobody_waiting() {
        let later = Candidate { since: Moment::new(at("20T03:00")), ..candidate("b", 1, None) };
        let turns = forecast(&[later.clone(), candidate("a", 3, None)], 1, 1, at("18T12:00"), at("27T00:00"));
        assert_eq!(told(&turns), ["a 18T12:00", "b 20T03:00"]);
        assert_eq!(told(&forecast(&[later], 1, 1, at("18T12:00"), at("19T00:00"))), ["b -"]);
    }

    #[test]
    fn whoever_holds_the_lock_is_waited_for() {
        let holder = Candidate { holds: true, ..candidate("z", 9, None) };
        let turns = forecast(&[candidate("a", 1, None), holder], 1, 1, at("18T12:00"), at("19T00:00"));
        assert_eq!(told(&turns), ["z 18T12:00", "a 18T12:10"]);
    }

    #[test]
    fn a_turn_comes_after_pauses_and_blackout_dates() {
        let all = [
            Candidate { paused_until: Some(Moment::new(at("19T08:00"))), ..candidate("a", 1, None) },
            Candidate { blackouts: vec!["12-18..20".parse().unwrap()], ..candidate("b", 2, None) },
        ];
        assert_eq!(told(&forecast(&all, 1, 1, at("18T12:00"), at("27T00:00"))), ["a 19T08:00", "b 21T00:00"]);
    }
}
