//! Recurring time windows, each defined by a calendar expression and a length.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};

use super::calendar::CalendarSpec;

/// Maximum number of blackout days and window openings that [`next_allowed_time`] examines before it gives up.
const MAX_SEARCH_STEPS: usize = 2000;

#[derive(Clone, Debug, PartialEq)]
pub struct TimeWindow {
    pub start: CalendarSpec,
    pub length: Duration,
}

impl TimeWindow {
    /// Returns the closing time if the window is open at `now`.
    pub fn closing_time(&self, now: Timestamp) -> Option<Timestamp> {
        let length = SignedDuration::try_from(self.length).ok()?;
        let mut until = None;
        let mut start = self.start.next(now.checked_sub(length).ok()?)?;
        // Occurrences can overlap, so find the latest one that has started.
        while start <= now {
            until = start.checked_add(length).ok();
            let Some(next) = self.start.next(start) else { break };
            start = next;
        }
        until.filter(|until| *until > now)
    }
}

/// Checks that one of `windows` is open at `now`, and returns its closing time. An empty list imposes no restriction and
/// gives `Ok(None)`.
///
/// # Errors
/// All windows are closed. The error holds the next opening time, if there is one.
pub fn require_open_window(
    windows: &[TimeWindow],
    now: Timestamp,
) -> Result<Option<Timestamp>, Option<Timestamp>> {
    if windows.is_empty() {
        return Ok(None);
    }
    match windows.iter().filter_map(|window| window.closing_time(now)).max() {
        Some(until) => Ok(Some(until)),
        None => Err(windows.iter().filter_map(|window| window.start.next(now)).min()),
    }
}

/// Returns the first time from `now` on that is in a window and not on a blackout date.
pub fn next_allowed_time(
    windows: &[TimeWindow],
    blackouts: &[CalendarSpec],
    now: Timestamp,
) -> Option<Timestamp> {
    let mut time = now;
    for _ in 0..MAX_SEARCH_STEPS {
        if let Some(end) = blackouts.iter().find_map(|dates| dates.end_of_matching_day(time)) {
            time = end;
        } else if let Err(opens) = require_open_window(windows, time) {
            time = opens?;
        } else {
            return Some(time);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> Timestamp {
        text.parse().unwrap()
    }

    fn window(start: &str, hours: u64) -> TimeWindow {
        TimeWindow { start: start.parse().unwrap(), length: Duration::from_secs(hours * 60 * 60) }
    }

    #[test]
    fn window_can_span_midnight() {
        let night = [window("Mon..Fri 22:00", 4)];
        assert_eq!(
            require_open_window(&night, at("2026-12-21T21:59:59Z")),
            Err(Some(at("2026-12-21T22:00:00Z")))
        );
        assert_eq!(
            require_open_window(&night, at("2026-12-21T22:00:00Z")),
            Ok(Some(at("2026-12-22T02:00:00Z")))
        );
        assert_eq!(
            require_open_window(&night, at("2026-12-26T01:59:59Z")),
            Ok(Some(at("2026-12-26T02:00:00Z")))
        );
        assert_eq!(
            require_open_window(&night, at("2026-12-26T02:00:00Z")),
            Err(Some(at("2026-12-28T22:00:00Z")))
        );
    }

    #[test]
    fn windows_combine_and_an_empty_list_is_always_open() {
        assert_eq!(require_open_window(&[], at("2026-12-21T21:59:59Z")), Ok(None));
        let two = [window("1:00", 2), window("2:00", 2)];
        assert_eq!(
            require_open_window(&two, at("2026-12-21T02:30:00Z")),
            Ok(Some(at("2026-12-21T04:00:00Z")))
        );
        let overlapping = [window("*:00", 2)];
        assert_eq!(
            require_open_window(&overlapping, at("2026-12-21T02:30:00Z")),
            Ok(Some(at("2026-12-21T04:00:00Z")))
        );
        let once = [window("2026-12-24 22:00", 4)];
        assert_eq!(
            require_open_window(&once, at("2026-12-24T23:00:00Z")),
            Ok(Some(at("2026-12-25T02:00:00Z")))
        );
        assert_eq!(require_open_window(&once, at("2026-12-25T02:00:00Z")), Err(None));
        let never = [window("2020-1-1", 1)];
        assert_eq!(require_open_window(&never, at("2026-12-21T02:30:00Z")), Err(None));
    }

    #[test]
    fn blackout_dates_close_windows_for_whole_local_days() {
        let zone = jiff::tz::TimeZone::fixed(jiff::tz::offset(1));
        let holidays = [CalendarSpec::parse("12-24..26", zone, |_| None).unwrap()];
        for (windows, now, next) in [
            (vec![], "2026-12-23T22:59:59Z", "2026-12-23T22:59:59Z"),
            (vec![], "2026-12-23T23:00:00Z", "2026-12-26T23:00:00Z"),
            (vec![window("22:00", 4)], "2026-12-23T23:30:00Z", "2026-12-26T23:00:00Z"),
            (vec![window("Fri 3:00", 1)], "2026-12-20T00:00:00Z", "2027-01-01T03:00:00Z"),
        ] {
            assert_eq!(next_allowed_time(&windows, &holidays, at(now)), Some(at(next)), "{now}");
        }
        assert_eq!(next_allowed_time(&[], &["*-*-*".parse().unwrap()], at("2026-12-20T00:00:00Z")), None);
    }
}
