//! Windows of time in which something is allowed: each begins by a [`Calendar`] and lasts for a while.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};

use super::calendar::Calendar;

/// Blackout days and window openings that [`next_allowed`] tries before it gives up.
const MAX_SEARCH_STEPS: usize = 2000;

/// One that opens again and again.
#[derive(Clone, Debug, PartialEq)]
pub struct Window {
    /// When it opens.
    pub start: Calendar,
    /// For how long.
    pub length: Duration,
}

impl Window {
    /// Until when it is open at `now`, if it is.
    pub fn open_until(&self, now: Timestamp) -> Option<Timestamp> {
        let length = SignedDuration::try_from(self.length).ok()?;
        let mut until = None;
        let mut start = self.start.next(now.checked_sub(length).ok()?)?;
        // One may open before the last one closes.
        while start <= now {
            until = start.checked_add(length).ok();
            let Some(next) = self.start.next(start) else { break };
            start = next;
        }
        until.filter(|until| *until > now)
    }
}

/// Whether `windows` allow something at `now`: until when, or else when the next one opens, if ever. Without windows it is always
/// allowed.
///
/// # Errors
/// It is not allowed, and when it is.
pub fn allowed(windows: &[Window], now: Timestamp) -> Result<Option<Timestamp>, Option<Timestamp>> {
    if windows.is_empty() {
        return Ok(None);
    }
    match windows.iter().filter_map(|window| window.open_until(now)).max() {
        Some(until) => Ok(Some(until)),
        None => Err(windows.iter().filter_map(|window| window.start.next(now)).min()),
    }
}

/// Returns the first time from `now` on that is in a window and not on a blackout date.
pub fn next_allowed(windows: &[Window], blackouts: &[Calendar], now: Timestamp) -> Option<Timestamp> {
    let mut time = now;
    for _ in 0..MAX_SEARCH_STEPS {
        if let Some(end) = blackouts.iter().find_map(|dates| dates.end_of_matching_day(time)) {
            time = end;
        } else if let Err(opens) = allowed(windows, time) {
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

    fn window(start: &str, hours: u64) -> Window {
        Window { start: start.parse().unwrap(), length: Duration::from_secs(hours * 60 * 60) }
    }

    #[test]
    fn a_window_is_open_from_its_start_for_its_length_also_over_midnight() {
        let night = [window("Mon..Fri 22:00", 4)];
        assert_eq!(allowed(&night, at("2026-12-21T21:59:59Z")), Err(Some(at("2026-12-21T22:00:00Z"))));
        assert_eq!(allowed(&night, at("2026-12-21T22:00:00Z")), Ok(Some(at("2026-12-22T02:00:00Z"))));
        assert_eq!(allowed(&night, at("2026-12-26T01:59:59Z")), Ok(Some(at("2026-12-26T02:00:00Z"))));
        assert_eq!(allowed(&night, at("2026-12-26T02:00:00Z")), Err(Some(at("2026-12-28T22:00:00Z"))));
    }

    #[test]
    fn several_windows_count_together_and_none_allows_all() {
        assert_eq!(allowed(&[], at("2026-12-21T21:59:59Z")), Ok(None));
        let two = [window("1:00", 2), window("2:00", 2)];
        assert_eq!(allowed(&two, at("2026-12-21T02:30:00Z")), Ok(Some(at("2026-12-21T04:00:00Z"))));
        let overlapping = [window("*:00", 2)];
        assert_eq!(allowed(&overlapping, at("2026-12-21T02:30:00Z")), Ok(Some(at("2026-12-21T04:00:00Z"))));
        let once = [window("2026-12-24 22:00", 4)];
        assert_eq!(allowed(&once, at("2026-12-24T23:00:00Z")), Ok(Some(at("2026-12-25T02:00:00Z"))));
        assert_eq!(allowed(&once, at("2026-12-25T02:00:00Z")), Err(None));
        let never = [window("2020-1-1", 1)];
        assert_eq!(allowed(&never, at("2026-12-21T02:30:00Z")), Err(None));
    }

    #[test]
    fn blackout_dates_close_windows_for_whole_local_days() {
        let zone = jiff::tz::TimeZone::fixed(jiff::tz::offset(1));
        let holidays = [Calendar::parse("12-24..26", zone, |_| None).unwrap()];
        for (windows, now, next) in [
            (vec![], "2026-12-23T22:59:59Z", "2026-12-23T22:59:59Z"),
            (vec![], "2026-12-23T23:00:00Z", "2026-12-26T23:00:00Z"),
            (vec![window("22:00", 4)], "2026-12-23T23:30:00Z", "2026-12-26T23:00:00Z"),
            (vec![window("Fri 3:00", 1)], "2026-12-20T00:00:00Z", "2027-01-01T03:00:00Z"),
        ] {
            assert_eq!(next_allowed(&windows, &holidays, at(now)), Some(at(next)), "{now}");
        }
        assert_eq!(next_allowed(&[], &["*-*-*".parse().unwrap()], at("2026-12-20T00:00:00Z")), None);
    }
}
