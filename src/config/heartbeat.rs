//! The `[heartbeat]` section.

use std::time::Duration;

use super::declare::declare_settings;
use super::{ConfigError, ConfigSection, HumanDuration};

const MAX_TTL: Duration = Duration::from_secs(366 * 86_400);

declare_settings! {
    /// Unvalidated `[heartbeat]` settings.
    #[derive(Default)]
    HeartbeatFragment {
        ttl: Option<HumanDuration> = "10s",
            "TTL of a command's or service's [heartbeat](heartbeats.md); whole seconds";
    }
}

impl ConfigSection for HeartbeatFragment {
    const NAME: &'static str = "heartbeat";
}

/// Validated `[heartbeat]` settings.
#[derive(Clone, Debug)]
pub struct HeartbeatSettings {
    /// Seconds without a heartbeat after which a service counts as lost; at least 1.
    pub ttl: u64,
}

impl TryFrom<HeartbeatFragment> for HeartbeatSettings {
    type Error = ConfigError;

    fn try_from(fragment: HeartbeatFragment) -> Result<Self, ConfigError> {
        let ttl = fragment.ttl.map_or(Duration::from_secs(10), |span| span.0);
        if ttl > MAX_TTL {
            return Err(ConfigError::for_key("heartbeat", "ttl", "must be at most one year"));
        }
        if ttl.as_secs() == 0 || ttl.subsec_nanos() != 0 {
            return Err(ConfigError::for_key(
                "heartbeat",
                "ttl",
                "must be whole seconds, at least 1s: the store does not support fractional TTLs",
            ));
        }
        Ok(Self { ttl: ttl.as_secs() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ttl(length: Duration) -> Result<u64, ConfigError> {
        HeartbeatSettings::try_from(HeartbeatFragment { ttl: Some(HumanDuration(length)) }).map(|s| s.ttl)
    }

    #[test]
    fn a_ttl_is_whole_seconds() {
        assert_eq!(ttl(Duration::from_secs(5)).unwrap(), 5);
        assert!(ttl(Duration::from_secs(1 << 40)).is_err());
        for bad in [0, 500, 1500] {
            let error = ttl(Duration::from_millis(bad)).unwrap_err().to_string();
            assert!(error.starts_with("heartbeat.ttl:"), "{error}");
        }
    }
}
