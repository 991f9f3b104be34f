//! The times at which a watched job is due, in the notation of systemd.time(7) or of crontab(5).
//!
//! Each notation follows its scheduler when the clocks go forward: systemd omits a run in the skipped hour, and cron starts it
//! right after the change. When the clocks go back, no run is due in the repeated hour.

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};

use super::calendar::CalendarSpec;

/// Limit on an expression, which every reader of its record parses.
const MAX_TEXT_BYTES: usize = 512;
/// Limits on the runs that [`JobCalendar::longest_gap_seconds`] compares.
const MAX_SAMPLED_RUNS: usize = 20_000;
const MAX_SAMPLED_TIME: SignedDuration = SignedDuration::from_hours(2 * 366 * 24);

const CRON_SHORTHANDS: [(&str, &str); 7] = [
    ("@hourly", "0 * * * *"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@weekly", "0 0 * * 0"),
    ("@monthly", "0 0 1 * *"),
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
];
const MONTHS: [&str; 12] =
    ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

#[derive(Clone, Debug)]
pub struct JobCalendar {
    /// The expression, with its time zone as the last word.
    text: String,
    /// A run is due when any of these matches.
    alternatives: Vec<CalendarSpec>,
    /// Whether a run in the hour that a clock change skips is due at the change.
    catches_up: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid calendar {0:?}: expected crontab's \"30 2 * * 1-5\" or systemd's \"Mon..Fri 02:30\", then a time zone that \
     is installed here, such as Europe/Berlin. The zone is optional if /etc/localtime is a link"
)]
pub struct ParseJobCalendarError(String);

impl JobCalendar {
    /// Parses an expression. `default_zone` applies if it names no time zone.
    pub fn parse(text: &str, default_zone: &TimeZone) -> Result<Self, ParseJobCalendarError> {
        let parsed = || {
            let mut words = Vec::from_iter(text.split_whitespace());
            let zone = match words.first()?.strip_prefix("CRON_TZ=") {
                Some(name) => {
                    words.remove(0);
                    TimeZone::get(name).ok()?
                }
                None => match TimeZone::get(words.last()?) {
                    Ok(zone) if zone.iana_name().is_some() => words.pop().map(|_| zone)?,
                    _ => named_zone(default_zone)?,
                },
            };
            let expression = words.join(" ");
            let shorthand = CRON_SHORTHANDS.iter().find(|(name, _)| *name == expression);
            let fields = shorthand.map_or(words, |(_, fields)| fields.split(' ').collect());
            let (translations, catches_up) = match <[&str; 5]>::try_from(fields) {
                // cron(8) makes up only for the runs of a job that has a fixed time.
                Ok(fields) => {
                    (translate_cron(fields)?, !fields[..2].iter().any(|field| field.starts_with('*')))
                }
                Err(_) => (vec![expression.clone()], false),
            };
            let parse = |text: &String| CalendarSpec::parse(text, zone.clone(), |_| None).ok();
            let alternatives = translations.iter().map(parse).collect::<Option<_>>()?;
            Some(Self { text: format!("{expression} {}", zone.iana_name()?), alternatives, catches_up })
        };
        let calendar = (text.len() <= MAX_TEXT_BYTES).then(parsed).flatten();
        calendar
            .filter(|calendar| calendar.text.len() <= MAX_TEXT_BYTES)
            .ok_or_else(|| ParseJobCalendarError(text.into()))
    }

    /// Returns the expression with its time zone, which means the same on every machine.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the first time after `after` at which a run is due.
    pub fn next(&self, after: Timestamp) -> Option<Timestamp> {
        let next = |calendar: &CalendarSpec| {
            let regular = calendar.next(after)?;
            Some(
                self.catches_up
                    .then(|| first_skipped_run(calendar, after, regular))
                    .flatten()
                    .unwrap_or(regular),
            )
        };
        self.alternatives.iter().filter_map(next).min()
    }

    /// Returns the longest time between two of the runs that follow `now`, or `None` if the runs come to an end.
    pub fn longest_gap_seconds(&self, now: Timestamp) -> Option<u64> {
        let (mut run, mut longest) = (self.next(now)?, 0);
        for _ in 0..MAX_SAMPLED_RUNS {
            let next = self.next(run)?;
            (run, longest) = (next, longest.max(next.as_second().abs_diff(run.as_second())));
            if run.duration_since(now) > MAX_SAMPLED_TIME {
                break;
            }
        }
        Some(longest)
    }
}

/// Returns `zone` if other machines can find it by name. One that is read from a copy in `/etc/localtime` has none.
fn named_zone(zone: &TimeZone) -> Option<TimeZone> {
    let is_utc =
        || zone.to_offset(Timestamp::MAX).is_zero() && zone.preceding(Timestamp::MAX).next().is_none();
    zone.iana_name().map(|_| zone.clone()).or_else(|| is_utc().then_some(TimeZone::UTC))
}

/// Returns the first clock change between `after` and `before` that skips a time of `calendar`.
fn first_skipped_run(calendar: &CalendarSpec, after: Timestamp, before: Timestamp) -> Option<Timestamp> {
    let zone = calendar.zone();
    let changes = zone.following(after).map(|change| change.timestamp());
    changes.take_while(|change| *change < before).find(|change| {
        let Ok(just_before) = change.checked_sub(SignedDuration::from_secs(1)) else { return false };
        let (old, new) = (zone.to_offset(just_before), zone.to_offset(*change));
        let without_change = calendar.in_zone(TimeZone::fixed(old)).next(just_before);
        without_change.is_some_and(|run| run.duration_since(*change) < new.duration_since(old))
    })
}

/// Translates the five fields of a crontab line into systemd's notation. If both the day of the month and the weekday are
/// restricted, cron runs the job on either, which takes two expressions.
fn translate_cron([minute, hour, day, month, weekday]: [&str; 5]) -> Option<Vec<String>> {
    let list = |field, first, last, names| {
        Some(
            Vec::from_iter(parse_cron_field(field, first, last, names)?.iter().map(usize::to_string))
                .join(","),
        )
    };
    let time = format!("{}:{}", list(hour, 0, 23, &[])?, list(minute, 0, 59, &[])?);
    let (days, months) = (list(day, 1, 31, &[])?, list(month, 1, 12, &MONTHS)?);
    // Both 0 and 7 are Sunday.
    let weekdays = parse_cron_field(weekday, 0, 7, &WEEKDAYS)?.into_iter().map(|number| WEEKDAYS[number % 7]);
    let weekdays = Vec::from_iter(weekdays).join(",");
    Some(match day.starts_with('*') || weekday.starts_with('*') {
        true => vec![format!("{weekdays} *-{months}-{days} {time}")],
        false => vec![format!("{weekdays} *-{months}-* {time}"), format!("*-{months}-{days} {time}")],
    })
}

/// Returns the values of a field such as `1,10-20/5`. `names` stand for the values from `first` on.
fn parse_cron_field(field: &str, first: usize, last: usize, names: &[&str]) -> Option<Vec<usize>> {
    let value = |text: &str| {
        let named = names.iter().position(|name| name.eq_ignore_ascii_case(text)).map(|index| first + index);
        named.or_else(|| text.parse().ok()).filter(|value| (first..=last).contains(value))
    };
    let mut values = Vec::new();
    for item in field.split(',') {
        let (range, step) = item.split_once('/').unwrap_or((item, "1"));
        let (from, to) = match range.split_once('-') {
            Some((from, to)) => (value(from)?, value(to)?),
            None if range == "*" => (first, last),
            // Only a range may have a step.
            None => value(item).map(|value| (value, value))?,
        };
        let step = step.parse().ok().filter(|step| *step > 0 && from <= to)?;
        values.extend((from..=to).step_by(step));
    }
    values.sort_unstable();
    values.dedup();
    Some(values)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the next `count` runs as `MM-DD HH:MM` in UTC.
    fn runs(text: &str, after: &str, count: usize) -> String {
        let calendar = JobCalendar::parse(text, &TimeZone::UTC).unwrap();
        let runs = std::iter::successors(after.parse().ok(), |run| calendar.next(*run)).skip(1).take(count);
        Vec::from_iter(runs.map(|run| run.strftime("%m-%d %H:%M").to_string())).join(", ")
    }

    #[test]
    fn both_notations_give_the_runs_of_their_schedulers() {
        for (text, expected) in [
            ("30 2 * * 1-5", "01-11 02:30, 01-12 02:30"),
            ("30 02 * * MON-fri", "01-11 02:30, 01-12 02:30"),
            ("Mon..Fri 02:30", "01-11 02:30, 01-12 02:30"),
            ("*/20 9-17/4 * * *", "01-08 13:00, 01-08 13:20"),
            ("0 0 * * 6-7", "01-09 00:00, 01-10 00:00"),
            ("0 0 12 * 0", "01-10 00:00, 01-12 00:00"),
            ("0 0 */2 * 0", "01-17 00:00, 01-31 00:00"),
            ("0 0 1 feb,4 *", "02-01 00:00, 04-01 00:00"),
            ("@weekly", "01-10 00:00, 01-17 00:00"),
            ("weekly", "01-11 00:00, 01-18 00:00"),
            ("@daily Asia/Tokyo", "01-08 15:00, 01-09 15:00"),
            ("CRON_TZ=America/New_York 0\t9 * * *", "01-08 14:00, 01-09 14:00"),
        ] {
            // The 8th is a Friday.
            assert_eq!(runs(text, "2027-01-08T12:00:00Z", 2), expected, "{text}");
        }
    }

    #[test]
    fn a_skipped_time_is_due_only_under_cron_and_a_repeated_one_once() {
        // Berlin's clocks go from 02:00 to 03:00 on 28 March, and from 03:00 to 02:00 on 31 October, each at 01:00 UTC.
        let (spring, autumn) = ("2027-03-27T12:00:00Z", "2027-10-30T12:00:00Z");
        for (text, after, expected) in [
            ("30 2 * * *", spring, "03-28 01:00, 03-29 00:30"),
            ("02:30", spring, "03-29 00:30, 03-30 00:30"),
            ("*/30 2 * * *", spring, "03-29 00:00, 03-29 00:30"),
            ("30 2 * * 1-5", spring, "03-29 00:30, 03-30 00:30"),
            ("30 3 * * *", spring, "03-28 01:30, 03-29 01:30"),
            ("30 2 * * *", autumn, "10-31 00:30, 11-01 01:30"),
            ("02:30", autumn, "10-31 00:30, 11-01 01:30"),
            ("0 4 * * *", autumn, "10-31 03:00, 11-01 03:00"),
        ] {
            assert_eq!(runs(&format!("{text} Europe/Berlin"), after, 2), expected, "{text} after {after}");
        }
    }

    #[test]
    fn the_text_names_the_zone_and_the_longest_gap_includes_a_clock_change() {
        let (berlin, now) =
            (TimeZone::get("Europe/Berlin").unwrap(), "2027-01-08T12:00:00Z".parse().unwrap());
        let calendar = JobCalendar::parse(" 0 4  * * 1-5", &berlin).unwrap();
        assert_eq!(calendar.as_str(), "0 4 * * 1-5 Europe/Berlin");
        assert_eq!(calendar.longest_gap_seconds(now), Some(73 * 3600));
        assert_eq!(JobCalendar::parse("daily", &TimeZone::unknown()).unwrap().as_str(), "daily UTC");
        assert!(JobCalendar::parse("daily", &TimeZone::posix("GMT0BST,M3.5.0/1,M10.5.0").unwrap()).is_err());
        for ending in ["2027-02-01", "0 0 30 2 *"] {
            assert_eq!(JobCalendar::parse(ending, &berlin).unwrap().longest_gap_seconds(now), None);
        }
    }

    #[test]
    fn invalid_expressions_are_rejected() {
        let texts = "|UTC|@reboot|30 2 * *|30 2 * * * /bin/dump|60 2 * * *|0 0 0 * *|0 5-2 * * *|*/0 * * * *|5/10 * * * *|0 0 * * 8";
        for text in texts.split('|').chain(["0 2 * * * Europe/Nowhere", "02:30 Europe/Nowhere"]) {
            assert!(JobCalendar::parse(text, &TimeZone::UTC).is_err(), "{text}");
        }
    }
}
