//! Durations in configuration values.

use std::time::Duration;

use serde::{Deserialize, Deserializer, de::Error};

/// A duration written as `10s`, `1m 30s` or `250ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HumanDuration(pub Duration);

impl<'de> Deserialize<'de> for HumanDuration {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        humantime::parse_duration(&text)
            .map(HumanDuration)
            .map_err(|e| D::Error::custom(format!("expected a duration such as 10s or 1m30s: {e}")))
    }
}

/// A duration written as plain milliseconds, as in etcd, or with a unit such as `100ms` or `1s`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MillisDuration(pub Duration);

impl std::str::FromStr for MillisDuration {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.parse() {
            Ok(number) => Ok(Self(Duration::from_millis(number))),
            Err(_) => humantime::parse_duration(text)
                .map(Self)
                .map_err(|e| format!("expected milliseconds or a duration such as 100ms: {e}")),
        }
    }
}

impl<'de> Deserialize<'de> for MillisDuration {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct MillisVisitor;

        impl serde::de::Visitor<'_> for MillisVisitor {
            type Value = MillisDuration;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("milliseconds or a duration such as 100ms")
            }

            fn visit_u64<E: Error>(self, number: u64) -> Result<MillisDuration, E> {
                Ok(MillisDuration(Duration::from_millis(number)))
            }

            fn visit_i64<E: Error>(self, number: i64) -> Result<MillisDuration, E> {
                u64::try_from(number).map_err(E::custom).and_then(|n| self.visit_u64(n))
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<MillisDuration, E> {
                text.parse().map_err(E::custom)
            }
        }

        deserializer.deserialize_any(MillisVisitor)
    }
}
