//! Limits of the v3 keyspace, and its automatic compaction.

use std::time::Duration;

use super::fragment::setting_default;
use super::retention::RawCompactionRetention;
use super::urls::setting_error;
use super::{EtcdVersion, MAX_HTTP2_STREAMS, StoreFragment};
use crate::{ConfigError, MillisDuration};

/// Upper bound for the `max_request_bytes` setting. A larger v3 request would not fit in a log entry, a snapshot or a
/// backup.
const MAX_V3_REQUEST_BYTES: u64 = 10 << 20;

const MIN_HISTORY_BYTES: u64 = 1 << 20;

const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;

/// Lower bound of `watch_progress_interval`, as in etcd. A smaller value is raised to it.
const MIN_WATCH_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
const MAX_WATCH_PROGRESS_INTERVAL: Duration = Duration::from_hours(24);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct V3Settings {
    /// Size of the v3 keys, history and leases at which the NOSPACE alarm is raised.
    pub quota_bytes: u64,
    pub max_request_bytes: usize,
    pub max_txn_ops: usize,
    pub watch_progress_interval: Duration,
    pub auto_compaction: Option<AutoCompaction>,
    pub history_bytes: u64,
    pub etcd_version: EtcdVersion,
    /// Whether `MemberList`, `Status` and `Alarm` accept anonymous clients while only v3 auth is enabled.
    pub anonymous_status: bool,
}

/// How much history the automatic compaction keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    Periodic(Duration),
    Revisions(i64),
}

impl V3Settings {
    pub(super) fn parse(fragment: &StoreFragment) -> Result<Self, ConfigError> {
        let nonzero = |given: Option<u64>| given.filter(|number| *number > 0);
        let limit = |key, given| nonzero(given).unwrap_or_else(|| setting_default(key));
        let max_request_bytes = limit("max_request_bytes", fragment.max_request_bytes);
        let progress_interval = fragment.watch_progress_interval.filter(|interval| !interval.0.is_zero());
        let MillisDuration(progress_interval) =
            progress_interval.unwrap_or_else(|| setting_default("watch_progress_interval"));
        let history_bytes = fragment.v3_history_bytes.unwrap_or_else(|| setting_default("v3_history_bytes"));
        if history_bytes < MIN_HISTORY_BYTES {
            return Err(setting_error(
                "v3_history_bytes",
                format!("must be at least {MIN_HISTORY_BYTES} (1 MiB)"),
            ));
        }
        Ok(Self {
            quota_bytes: nonzero(fragment.quota_backend_bytes).unwrap_or(DEFAULT_QUOTA_BYTES),
            max_request_bytes: max_request_bytes.min(MAX_V3_REQUEST_BYTES) as usize,
            max_txn_ops: limit("max_txn_ops", fragment.max_txn_ops).try_into().unwrap_or(usize::MAX),
            watch_progress_interval: progress_interval
                .clamp(MIN_WATCH_PROGRESS_INTERVAL, MAX_WATCH_PROGRESS_INTERVAL),
            auto_compaction: parse_auto_compaction(fragment)?,
            history_bytes,
            etcd_version: EtcdVersion::from_settings(fragment)?,
            anonymous_status: fragment
                .anonymous_status
                .unwrap_or_else(|| setting_default("anonymous_status")),
        })
    }
}

/// Returns the settings that exceed a limit, each with the value that applies instead. They are not errors, because a
/// configuration that etcd accepts must still start.
pub(super) fn capped_settings(f: &StoreFragment) -> Vec<(&'static str, String)> {
    let numbers = [
        ("max_request_bytes", f.max_request_bytes, MAX_V3_REQUEST_BYTES),
        ("max_concurrent_streams", f.max_concurrent_streams, MAX_HTTP2_STREAMS.into()),
    ];
    let numbers = numbers.into_iter().filter(|(_, given, max)| *given > Some(*max));
    let interval = f.watch_progress_interval.filter(|given| given.0 > MAX_WATCH_PROGRESS_INTERVAL);
    let interval = interval.map(|_| ("watch_progress_interval", format!("{MAX_WATCH_PROGRESS_INTERVAL:?}")));
    numbers.map(|(key, _, max)| (key, max.to_string())).chain(interval).collect()
}

fn parse_auto_compaction(fragment: &StoreFragment) -> Result<Option<AutoCompaction>, ConfigError> {
    let retention = match &fragment.auto_compaction_retention {
        Some(RawCompactionRetention::Number(number)) => number.to_string(),
        Some(RawCompactionRetention::Text(text)) if !text.is_empty() => text.clone(),
        Some(RawCompactionRetention::Text(_)) | None => "0".into(),
    };
    let invalid =
        |expected| setting_error("auto_compaction_retention", format!("\"{retention}\" is not {expected}"));
    match fragment.auto_compaction_mode.as_deref().unwrap_or("periodic") {
        "periodic" => {
            let hours = retention.parse().map(|hours: u32| Duration::from_hours(hours.into()));
            let period = hours.or_else(|_| humantime::parse_duration(&retention));
            let period = period.map_err(|_| invalid("a number of hours or a duration such as 30m"))?;
            Ok((!period.is_zero()).then_some(AutoCompaction::Periodic(period)))
        }
        "revision" => {
            // etcd also accepts a duration here, and takes its nanoseconds as the number of revisions.
            let nanos = || humantime::parse_duration(&retention).ok()?.as_nanos().try_into().ok();
            let count = retention.parse().ok().filter(|count: &i64| *count >= 0).or_else(nanos);
            let count = count.ok_or_else(|| invalid("a number of revisions"))?;
            Ok((count > 0).then_some(AutoCompaction::Revisions(count)))
        }
        other => Err(setting_error(
            "auto_compaction_mode",
            format!("\"{other}\" is not \"periodic\" or \"revision\""),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<V3Settings, String> {
        let fragment = toml::from_str(text).map_err(|error| error.to_string())?;
        V3Settings::parse(&fragment).map_err(|error| error.to_string())
    }

    #[test]
    fn defaults_are_those_of_etcd_and_zero_selects_them() {
        let expected = V3Settings {
            quota_bytes: 2 << 30,
            max_request_bytes: 1_572_864,
            max_txn_ops: 128,
            watch_progress_interval: Duration::from_mins(10),
            auto_compaction: None,
            history_bytes: 128 << 20,
            etcd_version: parse("etcd_version = '3.5.30'").unwrap().etcd_version,
            anonymous_status: true,
        };
        assert_eq!(parse(""), Ok(expected));
        assert_eq!(
            parse("quota_backend_bytes = 0\nmax_txn_ops = 0\nauto_compaction_retention = 0"),
            Ok(expected)
        );
        assert_eq!(parse("max_request_bytes = 33554432").unwrap().max_request_bytes, 10 << 20);
    }

    #[test]
    fn retention_is_read_according_to_the_mode() {
        let read = |mode: &str, retention: &str| {
            parse(&format!("auto_compaction_mode = '{mode}'\nauto_compaction_retention = {retention}"))
                .map(|settings| settings.auto_compaction)
        };
        assert_eq!(read("periodic", "2"), Ok(Some(AutoCompaction::Periodic(Duration::from_hours(2)))));
        assert_eq!(read("periodic", "'1h30m'"), Ok(Some(AutoCompaction::Periodic(Duration::from_mins(90)))));
        assert_eq!(read("revision", "'1000'"), Ok(Some(AutoCompaction::Revisions(1000))));
        assert!(read("periodic", "'soon'").unwrap_err().contains("auto_compaction_retention"));
        assert!(read("revision", "'-1'").unwrap_err().contains("number of revisions"));
        assert!(read("daily", "1").unwrap_err().contains("auto_compaction_mode"));
    }
}
