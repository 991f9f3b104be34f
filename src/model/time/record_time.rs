//! Timestamps in stored records: RFC 3339 in UTC, in whole seconds.

use std::fmt;

use jiff::Timestamp;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

/// A wall-clock time in whole seconds, mainly for display. Clocks of different machines may disagree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordTime(Timestamp);

impl RecordTime {
    /// Truncates `at` to whole seconds.
    pub fn new(at: Timestamp) -> Self {
        let second = Timestamp::from_second(at.as_second()).unwrap_or(at);
        debug_assert!(
            second.subsec_nanosecond() == 0,
            "{at} was truncated to {second}, which is not a whole second"
        );
        Self(second)
    }

    /// Returns the seconds from this time to `now`, or 0 if clock skew makes `now` earlier.
    pub fn age_seconds(self, now: Timestamp) -> u64 {
        u64::try_from(now.as_second() - self.0.as_second()).unwrap_or(0)
    }
}

impl From<RecordTime> for Timestamp {
    fn from(moment: RecordTime) -> Self {
        moment.0
    }
}

impl fmt::Display for RecordTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Serialize for RecordTime {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for RecordTime {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let at = text
            .parse()
            .map_err(|e| D::Error::custom(format!("expected a time such as 2026-01-31T12:00:00Z: {e}")))?;
        Ok(Self::new(at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> Timestamp {
        text.parse().unwrap()
    }

    #[test]
    fn time_serializes_in_whole_seconds() {
        let moment = RecordTime::new(at("2026-01-31T12:00:00.987Z"));
        assert_eq!(serde_json::to_string(&moment).unwrap(), "\"2026-01-31T12:00:00Z\"");
    }

    #[test]
    fn time_parses_with_a_utc_offset() {
        let moment: RecordTime = serde_json::from_str("\"2026-01-31T13:00:00+01:00\"").unwrap();
        assert_eq!(moment, RecordTime::new(at("2026-01-31T12:00:00Z")));
        assert!(serde_json::from_str::<RecordTime>("\"yesterday\"").is_err());
    }

    #[test]
    fn an_age_is_never_negative() {
        let moment = RecordTime::new(at("2026-01-31T12:00:00Z"));
        assert_eq!(moment.age_seconds(at("2026-01-31T12:01:30Z")), 90);
        assert_eq!(moment.age_seconds(at("2026-01-31T11:00:00Z")), 0);
    }
}
