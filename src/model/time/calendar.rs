//! systemd calendar expressions (systemd.time(7)) in any time zone, such as `Mon..Fri 22:00`, `Sat *-*-1..7 02:30` or
//! `daily`. Fractions of a second are rounded down.
//!
//! A local time that a daylight saving change skips never matches. A repeated local time matches only the first time.

use std::fmt;
use std::str::FromStr;

use jiff::Timestamp;
use jiff::civil::{Date, DateTime, Time};
use jiff::tz::{AmbiguousOffset, TimeZone};

/// Latest year that systemd accepts.
const MAX_YEAR: i16 = 2199;
const MICROS_PER_SECOND: i64 = 1_000_000;

#[derive(Clone, Debug, PartialEq)]
pub struct CalendarSpec {
    text: Box<str>,
    /// Bit set of the matching weekdays; bit 0 is Monday.
    weekdays: u8,
    years: YearSet,
    /// Bit N is set if month N matches. Days, hours, minutes and seconds use the same encoding.
    months: u64,
    days: u64,
    /// Whether days of the month are counted backwards, so that day 1 is the last day of the month.
    days_from_month_end: bool,
    hours: u64,
    minutes: u64,
    seconds: u64,
    zone: TimeZone,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid calendar expression \"{0}\": expected systemd.time(7) syntax, such as \"Mon..Fri 22:00\"")]
pub struct ParseCalendarError(String);

#[derive(Clone, Debug, PartialEq, Eq)]
enum YearSet {
    All,
    Listed(Vec<SteppedRange>),
}

/// The values from `first` to `last` inclusive, `step` apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SteppedRange {
    first: i64,
    last: i64,
    step: i64,
}

impl SteppedRange {
    /// Returns the lowest value of this range that is at least `floor`.
    fn first_at_or_after(self, floor: i64) -> Option<i64> {
        let floor = floor.max(self.first);
        Some(floor + (self.first - floor).rem_euclid(self.step)).filter(|value| *value <= self.last)
    }
}

/// A numeric component of an expression.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CalendarField {
    Year,
    Month,
    Day,
    DayFromEnd,
    Hour,
    Minute,
    Microsecond,
}

impl YearSet {
    fn contains(&self, year: i16) -> bool {
        match self {
            Self::All => true,
            Self::Listed(spans) => {
                spans.iter().any(|span| span.first_at_or_after(year.into()) == Some(year.into()))
            }
        }
    }
}

const CALENDAR_SHORTHANDS: [(&str, &str); 13] = [
    ("minutely", "*-*-* *:*:00"),
    ("hourly", "*-*-* *:00:00"),
    ("daily", "*-*-* 00:00:00"),
    ("weekly", "Mon *-*-* 00:00:00"),
    ("monthly", "*-*-01 00:00:00"),
    ("quarterly", "*-01,04,07,10-01 00:00:00"),
    ("semiannually", "*-01,07-01 00:00:00"),
    ("semi-annually", "*-01,07-01 00:00:00"),
    ("biannually", "*-01,07-01 00:00:00"),
    ("bi-annually", "*-01,07-01 00:00:00"),
    ("yearly", "*-01-01 00:00:00"),
    ("annually", "*-01-01 00:00:00"),
    ("anually", "*-01-01 00:00:00"),
];

const WEEKDAY_NAMES: [&str; 7] =
    ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];

impl CalendarSpec {
    /// Parses a calendar expression. `default_zone` applies if the expression names no time zone. `find_zone` resolves
    /// a zone name such as `Europe/Berlin`.
    pub fn parse(
        text: &str,
        default_zone: TimeZone,
        find_zone: impl Fn(&str) -> Option<TimeZone>,
    ) -> Result<Self, ParseCalendarError> {
        let parsed = || {
            let mut words: Vec<&str> = text.split_whitespace().collect();
            let last = *words.last()?;
            let named_zone = if last.eq_ignore_ascii_case("UTC") {
                Some(TimeZone::UTC)
            } else {
                zone_name(last).and_then(&find_zone)
            };
            if named_zone.is_some() {
                words.pop();
            }
            if let Some(seconds) = words.last()?.strip_prefix('@') {
                let at = TimeZone::UTC.to_datetime(Timestamp::from_second(seconds.parse().ok()?).ok()?);
                let (date, time) = (at.date().to_string(), at.time().to_string());
                let words = [&words[..words.len() - 1], &[date.as_str(), time.as_str()]].concat();
                return parse_calendar_words(text, &words, TimeZone::UTC);
            }
            let expand_shorthand = |word: &str| {
                CALENDAR_SHORTHANDS
                    .iter()
                    .find(|(name, _)| name.eq_ignore_ascii_case(word))
                    .map(|(_, meaning)| *meaning)
            };
            let words = match words.as_slice() {
                [word] if expand_shorthand(word).is_some() => expand_shorthand(word)?.split(' ').collect(),
                _ => words,
            };
            parse_calendar_words(text, &words, named_zone.unwrap_or(default_zone))
        };
        parsed().ok_or_else(|| ParseCalendarError(text.into()))
    }

    pub fn zone(&self) -> &TimeZone {
        &self.zone
    }

    pub(super) fn in_zone(&self, zone: TimeZone) -> Self {
        Self { zone, ..self.clone() }
    }

    /// Returns the expression with an explicit time zone, so that it means the same on other machines.
    pub fn to_zoned_string(&self) -> String {
        let zone = self.zone.iana_name().unwrap_or("UTC");
        let has_zone = self.text.split_whitespace().any(|word| word.eq_ignore_ascii_case(zone));
        if has_zone { self.to_string() } else { format!("{self} {zone}") }
    }

    /// Returns the first matching time after `after`, or `None` if there is none through the year 2199.
    pub fn next(&self, after: Timestamp) -> Option<Timestamp> {
        let begin = self.zone.to_datetime(after);
        let mut date = begin.date();
        let mut from = Time::constant(begin.hour(), begin.minute(), begin.second(), 0);
        while date.year() <= MAX_YEAR {
            if self.matches_date(date) {
                let found = self.times_of_day(from).find_map(|time| {
                    let local_time = date.to_datetime(time);
                    self.resolve_local_time(local_time).filter(|at| *at > after)
                });
                if found.is_some() {
                    return found;
                }
            }
            date = date.tomorrow().ok()?;
            from = Time::midnight();
        }
        None
    }

    /// Returns whether the expression matches only at midnight. This is the case if it has no time of day.
    pub fn is_date_only(&self) -> bool {
        (self.hours, self.minutes, self.seconds) == (1, 1, 1)
    }

    /// Returns the next midnight if today's date matches this calendar expression, and otherwise `None`.
    pub fn end_of_matching_day(&self, now: Timestamp) -> Option<Timestamp> {
        let today = Some(self.zone.to_datetime(now).date()).filter(|date| self.matches_date(*date))?;
        self.zone.to_timestamp(today.tomorrow().ok()?.at(0, 0, 0, 0)).ok()
    }

    /// Converts a local time to a timestamp; `None` if a clock change skips it.
    fn resolve_local_time(&self, local_time: DateTime) -> Option<Timestamp> {
        let offset = match self.zone.to_ambiguous_timestamp(local_time).offset() {
            AmbiguousOffset::Unambiguous { offset } => offset,
            AmbiguousOffset::Fold { before, .. } => before,
            AmbiguousOffset::Gap { .. } => return None,
        };
        offset.to_timestamp(local_time).ok()
    }

    fn matches_date(&self, date: Date) -> bool {
        let day = if self.days_from_month_end { date.days_in_month() - date.day() + 1 } else { date.day() };
        let weekday = date.weekday().to_monday_zero_offset();
        has_bit(self.months, date.month())
            && has_bit(self.days, day)
            && has_bit(u64::from(self.weekdays), weekday)
            && self.years.contains(date.year())
    }

    /// Returns the matching times of day at or after `from`, in order.
    fn times_of_day(&self, from: Time) -> impl Iterator<Item = Time> {
        let hours = indexes_of_set_bits(self.hours).filter(move |hour| *hour >= from.hour());
        let all = hours.flat_map(move |hour| {
            let minutes = indexes_of_set_bits(self.minutes);
            minutes.flat_map(move |minute| {
                indexes_of_set_bits(self.seconds).map(move |second| Time::constant(hour, minute, second, 0))
            })
        });
        all.filter(move |time| *time >= from)
    }
}

/// Prints the original text.
impl fmt::Display for CalendarSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.text)
    }
}

/// Parses the expression in UTC; other time zones are not supported.
impl FromStr for CalendarSpec {
    type Err = ParseCalendarError;

    fn from_str(text: &str) -> Result<Self, ParseCalendarError> {
        Self::parse(text, TimeZone::UTC, |_| None)
    }
}

fn has_bit(set: u64, value: i8) -> bool {
    set & (1 << value) != 0
}

fn indexes_of_set_bits(set: u64) -> impl Iterator<Item = i8> {
    (0..64).filter(move |value| has_bit(set, *value))
}

/// Returns `word` if it could be a time zone name and not a date, time or weekday.
fn zone_name(word: &str) -> Option<&str> {
    let is_name = word.starts_with(|first: char| first.is_ascii_alphabetic()) && !word.contains([',', ':']);
    (is_name && parse_weekday(word).is_none() && !word.contains("..")).then_some(word)
}

fn parse_calendar_words(text: &str, words: &[&str], zone: TimeZone) -> Option<CalendarSpec> {
    let (mut rest, mut weekdays) = (words, 0b111_1111);
    if let Some((first, tail)) = rest.split_first()
        && first.starts_with(|first: char| first.is_ascii_alphabetic())
    {
        (weekdays, rest) = (self::parse_weekdays(first)?, tail);
    }
    let (date, time) = match rest {
        [] if words.is_empty() => return None,
        [] => (None, None),
        [one] if one.contains(':') => (None, Some(*one)),
        [one] => (Some(*one), None),
        [date, time] if time.contains(':') => (Some(*date), Some(*time)),
        _ => return None,
    };
    let DateFields { years, months, days, days_from_month_end } = parse_date(date.unwrap_or("*-*-*"))?;
    let TimeFields { hours, minutes, seconds } = parse_time(time.unwrap_or("00:00"))?;
    let text = text.into();
    Some(CalendarSpec {
        text,
        weekdays,
        years,
        months,
        days,
        days_from_month_end,
        hours,
        minutes,
        seconds,
        zone,
    })
}

/// The date fields of a [`CalendarSpec`].
struct DateFields {
    years: YearSet,
    months: u64,
    days: u64,
    days_from_month_end: bool,
}

/// The time fields of a [`CalendarSpec`].
struct TimeFields {
    hours: u64,
    minutes: u64,
    seconds: u64,
}

fn parse_date(text: &str) -> Option<DateFields> {
    let (before, day, days_from_month_end) = match text.split_once('~') {
        Some((before, day)) => (before, day, true),
        None => {
            let (before, day) = text.rsplit_once('-')?;
            (before, day, false)
        }
    };
    let (year, month) = before.split_once('-').map_or(("*", before), |(year, month)| (year, month));
    let years =
        if year == "*" { YearSet::All } else { YearSet::Listed(CalendarField::Year.parse_list(year)?) };
    let days = if days_from_month_end { CalendarField::DayFromEnd } else { CalendarField::Day };
    Some(DateFields {
        years,
        months: CalendarField::Month.parse_bit_set(month)?,
        days: days.parse_bit_set(day)?,
        days_from_month_end,
    })
}

fn parse_time(text: &str) -> Option<TimeFields> {
    let mut parts = text.split(':');
    let (hours, minutes) = (
        CalendarField::Hour.parse_bit_set(parts.next()?)?,
        CalendarField::Minute.parse_bit_set(parts.next()?)?,
    );
    let seconds =
        parts.next().map_or(Some(1), |seconds| CalendarField::Microsecond.parse_bit_set(seconds))?;
    parts.next().is_none().then_some(TimeFields { hours, minutes, seconds })
}

impl CalendarField {
    /// Returns the lowest and the highest valid value of this field.
    fn bounds(self) -> (i64, i64) {
        match self {
            Self::Year => (1970, MAX_YEAR.into()),
            Self::Month => (1, 12),
            Self::Day | Self::DayFromEnd => (1, 31),
            Self::Hour => (0, 23),
            Self::Minute => (0, 59),
            Self::Microsecond => (0, 60 * MICROS_PER_SECOND - 1),
        }
    }

    /// Returns the factor that converts a number in a calendar expression to its internal unit. Seconds are stored as
    /// microseconds, so their factor is 1,000,000. All other fields have the factor 1.
    fn scale_factor(self) -> i64 {
        if self == Self::Microsecond { MICROS_PER_SECOND } else { 1 }
    }

    /// Parses a list such as `1,4..8` into a bit set in which bit N is set if the value N matches. Fractions of a second
    /// are dropped.
    fn parse_bit_set(self, text: &str) -> Option<u64> {
        let (list, scale) = (self.parse_list(text)?, self.scale_factor());
        let is_listed = |bit: &i64| {
            list.iter()
                .filter_map(|item| item.first_at_or_after(bit * scale))
                .any(|value| value / scale == *bit)
        };
        Some((0..64).filter(is_listed).fold(0, |set, bit| set | 1 << bit))
    }

    /// Parses `*` or a list such as `1,4..8/2,20/5`.
    fn parse_list(self, text: &str) -> Option<Vec<SteppedRange>> {
        if text == "*" {
            let (first, last) = self.bounds();
            return Some(vec![SteppedRange { first, last, step: self.scale_factor() }]);
        }
        text.split(',').map(|item| self.parse_stepped_range(item)).collect()
    }

    fn parse_stepped_range(self, text: &str) -> Option<SteppedRange> {
        let (min, max) = self.bounds();
        let (range, repeat) = match text.split_once('/') {
            Some((range, step)) => (range, Some(self.parse_number(step).filter(|step| *step > 0)?)),
            None => (text, None),
        };
        let step = repeat.unwrap_or(self.scale_factor());
        let (first, last) = match (range.split_once(".."), repeat) {
            (Some((first, last)), _) => (self.parse_value(first)?, self.parse_value(last)?),
            (None, None) => (self.parse_value(range)?, self.parse_value(range)?),
            (None, Some(_)) if step > max => return None,
            // Repetition runs forward in time, so `~7/2` is the 7th, 5th, 3rd and 1st day from the end.
            (None, Some(_)) if self == Self::DayFromEnd => {
                let start = self.parse_value(range)?;
                ((start - 1) % step + 1, start)
            }
            (None, Some(_)) => (self.parse_value(range)?, max),
        };
        // systemd validates the last value that the steps reach, so `0..24/5` (ending at 20) is a valid hour range.
        let last = last - (last - first).rem_euclid(step);
        (min <= first && first <= last && last <= max).then_some(SteppedRange { first, last, step })
    }

    /// Parses a number and expands a two-digit year.
    fn parse_value(self, text: &str) -> Option<i64> {
        Some(match (self, self.parse_number(text)?) {
            (Self::Year, year @ 0..70) => year + 2000,
            (Self::Year, year @ 70..100) => year + 1900,
            (_, value) => value,
        })
    }

    fn parse_number(self, text: &str) -> Option<i64> {
        let is_digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        let (whole, fraction) =
            text.split_once('.').filter(|_| self == Self::Microsecond).unwrap_or((text, "0"));
        if !is_digits(whole) || !is_digits(fraction) {
            return None;
        }
        // Keep seven decimal places, and use the last one to round to microseconds.
        let micros = (format!("{fraction:0<7.7}").parse::<i64>().ok()? + 5) / 10;
        Some(i64::from(whole.parse::<i32>().ok()?) * self.scale_factor() + micros)
    }
}

fn parse_weekday(name: &str) -> Option<usize> {
    let name = name.to_ascii_lowercase();
    WEEKDAY_NAMES.iter().position(|day| *day == name || day[..3] == name)
}

fn parse_weekdays(text: &str) -> Option<u8> {
    let mut set = 0;
    for part in text.trim_end_matches(',').split(',') {
        let range = part.split_once("..").or_else(|| part.split_once('-'));
        let (from, to) = range.unwrap_or((part, part));
        let (from, to) = (parse_weekday(from)?, parse_weekday(to)?);
        if from > to {
            return None;
        }
        (from..=to).for_each(|day| set |= 1 << day);
    }
    Some(set)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> Timestamp {
        text.parse().unwrap()
    }

    #[test]
    fn next_occurrence_matches_systemd() {
        // Expected values from `systemd-analyze calendar`, with the base time Sunday 2026-12-20 12:00:00 UTC.
        for (text, next) in [
            ("0/2:00", "2026-12-20T14:00:00Z"),
            ("Mon..Fri 22:00", "2026-12-21T22:00:00Z"),
            ("Mon-Fri 22:00", "2026-12-21T22:00:00Z"),
            ("Sat,sunday 2:30", "2026-12-26T02:30:00Z"),
            ("Mon", "2026-12-21T00:00:00Z"),
            ("05-03", "2027-05-03T00:00:00Z"),
            ("*-05~03", "2027-05-29T00:00:00Z"),
            ("*-2~1..3/2", "2027-02-26T00:00:00Z"),
            ("Sun *-*-1..7/2 3:5/10", "2027-01-03T03:05:00Z"),
            ("*-2-29", "2028-02-29T00:00:00Z"),
            ("3,1:00 UTC", "2026-12-21T01:00:00Z"),
            ("*:*:*", "2026-12-20T12:00:01Z"),
            ("Sun *-*~07/1", "2026-12-27T00:00:00Z"),
            ("*-*~8/3", "2026-12-24T00:00:00Z"),
            ("biannually utc", "2027-01-01T00:00:00Z"),
            ("@1800000000", "2027-01-15T08:00:00Z"),
            ("0..24/5:00:23.42", "2026-12-20T15:00:23Z"),
            ("quarterly", "2027-01-01T00:00:00Z"),
            ("2028..2030-1-1 4:00", "2028-01-01T04:00:00Z"),
        ] {
            let calendar: CalendarSpec = text.parse().unwrap();
            assert_eq!(calendar.next(at("2026-12-20T12:00:00Z")), Some(at(next)), "{text}");
        }
        assert_eq!("26-1-1".parse::<CalendarSpec>().unwrap().next(at("2026-12-20T12:00:00Z")), None);
    }

    #[test]
    fn invalid_expressions_are_rejected() {
        for bad in [
            "",
            "2026",
            "*-*-* */2:00:00",
            "Fri..Mon 1:00",
            "23..2:00",
            "Mon, Tue 1:00",
            "10:00 PST",
            "24:00",
            "Mon *",
            "*-*-* 1",
            "1:",
            "00:00:00/1800",
            "0/90:00",
            "1:00:00:00",
            "+1:00",
            "*-13-1",
        ] {
            assert!(bad.parse::<CalendarSpec>().is_err(), "{bad} was accepted");
        }
    }
}
