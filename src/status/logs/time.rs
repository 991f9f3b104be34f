//! Parses the values of `--since` and `--until`.

use std::time::Duration;

use jiff::civil::{DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan};

/// Parses a point in time. Accepts an age (`2h`, `2h ago`), the words `now`, `today` and `yesterday`, a time of day, a
/// date with optional time, or an RFC 3339 timestamp. `zone` applies if the text has no UTC offset.
pub fn parse_time(text: &str, now: Timestamp, zone: &TimeZone) -> Result<Timestamp, String> {
    let text = text.trim();
    let bad = || {
        format!(
            "invalid time \"{text}\": expected a duration such as 2h, or a time such as today, 14:30 or '2026-12-24 \
             18:00'"
        )
    };
    let ago = text.strip_suffix("ago").unwrap_or(text).trim_start_matches('-').trim();
    if let Ok(time) = humantime::parse_duration(ago) {
        return subtract_duration(now, time).ok_or_else(bad);
    }
    let today = now.to_zoned_datetime(zone.clone()).date();
    let at = |date: DateTime| {
        date.to_zoned_datetime(zone.clone()).map(|zoned| zoned.timestamp()).map_err(|_| bad())
    };
    match text {
        "now" => return Ok(now),
        "today" => return at(today.into()),
        "yesterday" => return at(today.saturating_sub(1.day()).into()),
        _ => {}
    }
    if let Ok(stamp) = text.parse::<Timestamp>() {
        return Ok(stamp);
    }
    if let Ok(date) = text.parse::<DateTime>() {
        return at(date);
    }
    text.parse::<Time>().map_err(|_| bad()).and_then(|time| at(today.to_datetime(time)))
}

fn subtract_duration(now: Timestamp, time: Duration) -> Option<Timestamp> {
    now.checked_sub(time).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absolute_and_relative_times_are_parsed() {
        let now: Timestamp = "2026-12-24T18:30:00Z".parse().unwrap();
        let zone = TimeZone::fixed(jiff::tz::offset(1));
        for (text, moment) in [
            ("2h", "2026-12-24T16:30:00Z"),
            ("-90s", "2026-12-24T18:28:30Z"),
            ("1h 30m ago", "2026-12-24T17:00:00Z"),
            ("now", "2026-12-24T18:30:00Z"),
            ("today", "2026-12-23T23:00:00Z"),
            ("yesterday", "2026-12-22T23:00:00Z"),
            ("14:30", "2026-12-24T13:30:00Z"),
            ("2026-12-01", "2026-11-30T23:00:00Z"),
            ("2026-12-01 10:00", "2026-12-01T09:00:00Z"),
            ("2026-12-01T10:00:00Z", "2026-12-01T10:00:00Z"),
        ] {
            assert_eq!(
                super::parse_time(text, now, &zone).map(|to_timestamp| to_timestamp.to_string()),
                Ok(moment.into()),
                "{text}"
            );
        }
        for invalid_time in ["", "soon", "25:00", "2026-13-01"] {
            assert!(super::parse_time(invalid_time, now, &zone).is_err(), "{invalid_time}");
        }
    }
}
