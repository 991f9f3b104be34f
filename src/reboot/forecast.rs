//! Simulates a group's reboots with the same queue, slots and windows as the coordinator.

use std::time::Duration;

use jiff::Timestamp;

use muster_base::ids::MachineId;
use muster_model::RecordTime;
use muster_model::time::calendar::CalendarSpec;
use muster_model::time::window::{self, TimeWindow};

#[derive(Clone, Debug, PartialEq)]
pub struct RebootCandidate {
    pub id: MachineId,
    /// Time at which the reboot was requested or is scheduled.
    pub since: RecordTime,
    /// Reboot windows; empty means any time.
    pub windows: Vec<TimeWindow>,
    /// Dates on which the machine must not reboot.
    pub blackouts: Vec<CalendarSpec>,
    /// Time until which reboots of this machine are paused, if they are.
    pub paused_until: Option<RecordTime>,
    /// Expected duration of the reboot.
    pub duration: Duration,
    pub holds_slot: bool,
    pub runs_store_member: bool,
}

impl RebootCandidate {
    /// Returns the earliest time, not before `now`, at which the machine is allowed to start its reboot.
    fn earliest_start(&self, now: Timestamp) -> Option<Timestamp> {
        let not_before = self.paused_until.map_or(self.since, |until| until.max(self.since));
        window::next_allowed_time(&self.windows, &self.blackouts, now.max(not_before.into()))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedReboot {
    pub id: MachineId,
    /// Expected start and end of the reboot. `None` if the reboot does not start within the forecast period.
    pub downtime: Option<(Timestamp, Timestamp)>,
}

/// Predicts when each candidate will reboot, and returns the reboots ordered by start time. At most `slots` machines
/// reboot at once. At most `max_members_down` of those may be store members.
pub(crate) fn forecast(
    candidates: &[RebootCandidate],
    slots: usize,
    max_members_down: usize,
    now: Timestamp,
    until: Timestamp,
) -> Vec<PlannedReboot> {
    let runs_store_member = |id: &MachineId| {
        candidates.iter().any(|candidate| candidate.id == *id && candidate.runs_store_member)
    };
    let end = |begin: Timestamp, candidate: &RebootCandidate| {
        begin.checked_add(candidate.duration).unwrap_or(until)
    };
    let mut waiting: Vec<&RebootCandidate> =
        candidates.iter().filter(|candidate| !candidate.holds_slot).collect();
    waiting.sort_by_key(|candidate| (candidate.since, &candidate.id));
    let holders = candidates.iter().filter(|candidate| candidate.holds_slot);
    let mut reboots: Vec<(Timestamp, Timestamp, &MachineId)> =
        holders.map(|holder| (now, end(now, holder), &holder.id)).collect();
    let mut time = now;
    while !waiting.is_empty() && time < until {
        let down: Vec<_> = reboots.iter().filter(|(_, ends_at, _)| *ends_at > time).collect();
        let has_quorum_headroom =
            down.iter().filter(|(_, _, id)| runs_store_member(id)).count() < max_members_down;
        // Evaluate the windows only if a slot is free. Otherwise each reboot would cost a pass over the whole queue.
        let contenders = if down.len() < slots { waiting.as_slice() } else { &[] };
        let first = contenders.iter().position(|candidate| {
            (has_quorum_headroom || !candidate.runs_store_member)
                && candidate.earliest_start(time) == Some(time)
        });
        if let Some(first) = first {
            let candidate = waiting.remove(first);
            reboots.push((time, end(time, candidate), &candidate.id));
            continue;
        }
        let ends_at = reboots.iter().map(|(_, ends_at, _)| *ends_at).filter(|ends_at| *ends_at > time);
        let opens = contenders
            .iter()
            .filter_map(|candidate| candidate.earliest_start(time))
            .filter(|start| *start > time);
        // Stop if no reboot will end and no window will open.
        let Some(next) = ends_at.chain(opens).min() else { break };
        time = next;
    }
    reboots.sort();
    let reboots = reboots
        .into_iter()
        .map(|(from, to, id)| PlannedReboot { id: id.clone(), downtime: Some((from, to)) });
    reboots
        .chain(
            waiting
                .into_iter()
                .map(|unscheduled| PlannedReboot { id: unscheduled.id.clone(), downtime: None }),
        )
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> Timestamp {
        format!("2026-12-{text}:00Z").parse().unwrap()
    }

    fn candidate(name: &str, minute: u32, window: Option<&str>) -> RebootCandidate {
        let since: Timestamp = format!("2026-12-18T10:{minute:02}:00Z").parse().unwrap();
        let window = window
            .map(|start| TimeWindow { start: start.parse().unwrap(), length: Duration::from_secs(3600) });
        RebootCandidate {
            id: name.parse().unwrap(),
            since: RecordTime::new(since),
            windows: window.into_iter().collect(),
            blackouts: Vec::new(),
            paused_until: None,
            duration: Duration::from_secs(600),
            holds_slot: false,
            runs_store_member: false,
        }
    }

    fn start_times(reboots: &[PlannedReboot]) -> Vec<String> {
        let time = |time: &Timestamp| time.strftime("%dT%H:%M").to_string();
        let down = |turn: &PlannedReboot| turn.downtime.as_ref().map_or("-".into(), |(from, _)| time(from));
        reboots.iter().map(|turn| format!("{} {}", turn.id, down(turn))).collect()
    }

    #[test]
    fn forecast_respects_queue_order_slots_and_windows() {
        let all = [
            candidate("a", 3, None),
            candidate("b", 1, Some("Sun 02:00")),
            candidate("c", 2, None),
            candidate("d", 4, Some("Sun 02:00")),
            candidate("e", 5, Some("2020-1-1")),
        ];
        let week = at("27T00:00");
        let reboots = forecast(&all, 1, 1, at("18T12:00"), week);
        assert_eq!(start_times(&reboots), ["c 18T12:00", "a 18T12:10", "b 20T02:00", "d 20T02:10", "e -"]);
        let reboots = forecast(&all, 2, 1, at("18T12:00"), week);
        assert_eq!(start_times(&reboots), ["a 18T12:00", "c 18T12:00", "b 20T02:00", "d 20T02:00", "e -"]);
        assert_eq!(start_times(&forecast(&all[1..2], 1, 1, at("18T12:00"), at("19T00:00"))), ["b -"]);
    }

    #[test]
    fn the_store_keeps_its_quorum() {
        let runs_store_member =
            |name, minute| RebootCandidate { runs_store_member: true, ..candidate(name, minute, None) };
        let all = [
            runs_store_member("a", 1),
            runs_store_member("b", 2),
            candidate("c", 3, None),
            candidate("d", 4, None),
        ];
        let reboots = forecast(&all, 2, 1, at("18T12:00"), at("19T00:00"));
        assert_eq!(start_times(&reboots), ["a 18T12:00", "c 18T12:00", "b 18T12:10", "d 18T12:10"]);
    }

    #[test]
    fn future_request_does_not_block_others() {
        let later = RebootCandidate { since: RecordTime::new(at("20T03:00")), ..candidate("b", 1, None) };
        let reboots =
            forecast(&[later.clone(), candidate("a", 3, None)], 1, 1, at("18T12:00"), at("27T00:00"));
        assert_eq!(start_times(&reboots), ["a 18T12:00", "b 20T03:00"]);
        assert_eq!(start_times(&forecast(&[later], 1, 1, at("18T12:00"), at("19T00:00"))), ["b -"]);
    }

    #[test]
    fn lock_holder_reboots_first() {
        let holder = RebootCandidate { holds_slot: true, ..candidate("z", 9, None) };
        let reboots = forecast(&[candidate("a", 1, None), holder], 1, 1, at("18T12:00"), at("19T00:00"));
        assert_eq!(start_times(&reboots), ["z 18T12:00", "a 18T12:10"]);
    }

    #[test]
    fn forecast_respects_pauses_and_blackout_dates() {
        let all = [
            RebootCandidate {
                paused_until: Some(RecordTime::new(at("19T08:00"))),
                ..candidate("a", 1, None)
            },
            RebootCandidate { blackouts: vec!["12-18..20".parse().unwrap()], ..candidate("b", 2, None) },
        ];
        assert_eq!(
            start_times(&forecast(&all, 1, 1, at("18T12:00"), at("27T00:00"))),
            ["a 19T08:00", "b 21T00:00"]
        );
    }
}
