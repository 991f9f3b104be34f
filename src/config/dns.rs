//! The `[dns]` section.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use super::declare::declare_settings;
use super::lists::deserialize_string_list;
use super::{ConfigError, ConfigSection, HumanDuration};

/// Address whose port 53 serves all names to this machine's programs. resolv.conf(5) cannot name another port.
pub const MACHINE_RESOLVER_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 86);

declare_settings! {
    /// Unvalidated `[dns]` settings.
    #[derive(Default)]
    DnsFragment {
        #[serde(default, deserialize_with = "deserialize_string_list")]
        listen: Option<Vec<String>> = "127.0.0.1:8600",
            "Addresses with ports; on `0.0.0.0` or `[::]`, each reply comes from the address that was queried";
        domain: Option<String> = "muster", "Domain to serve";
        ttl: Option<HumanDuration> = "0s", "TTL of records; negative responses have 1 s";
        stale: Option<HumanDuration> = "1day",
            "Maximum cache age during a store outage; after that, queries get SERVFAIL";
        metrics: Option<String>, "Address and port for heartbeat metrics";
        forwarding: Option<bool> = "false",
            "Also serve 127.0.0.86:53, and pass other names to the servers in `/etc/resolv.conf`; `muster dns enable` \
             sets it if needed";
    }
}

impl ConfigSection for DnsFragment {
    const NAME: &'static str = "dns";
}

/// Validated `[dns]` settings.
#[derive(Clone, Debug)]
pub struct DnsSettings {
    pub listen: Vec<SocketAddr>,
    /// Domain under which services and machines are published.
    pub domain: String,
    /// TTL of DNS records, in seconds.
    pub ttl: u32,
    /// Maximum age of the data served while the store is unavailable.
    pub stale: Duration,
    /// Listen address for Prometheus metrics about heartbeats; `None` disables them.
    pub metrics: Option<SocketAddr>,
    /// Whether [`MACHINE_RESOLVER_ADDRESS`] is served.
    pub forwarding: bool,
}

impl TryFrom<DnsFragment> for DnsSettings {
    type Error = ConfigError;

    fn try_from(fragment: DnsFragment) -> Result<Self, ConfigError> {
        let invalid = |key: &str, message: String| ConfigError::for_key("dns", key, message);
        let listen = fragment.listen.unwrap_or_else(|| vec!["127.0.0.1:8600".into()]);
        let address = |key: &str, text: String| {
            let expected = format!("expected ADDRESS:PORT, such as 127.0.0.1:8600, not \"{text}\"");
            text.parse()
                .map_err(|_| invalid(key, super::store::urls::ipv6_syntax_hint(&text).unwrap_or(expected)))
        };
        let domain = fragment.domain.unwrap_or_else(|| "muster".into());
        let is_label = |label: &str| {
            (1..=63).contains(&label.len())
                && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        };
        let domain = domain.trim_end_matches('.').to_string();
        if !domain.split('.').all(is_label) {
            return Err(invalid("domain", format!("invalid domain \"{domain}\"")));
        }
        let ttl = fragment.ttl.map_or(0, |span| span.0.as_secs());
        Ok(Self {
            listen: listen.into_iter().map(|text| address("listen", text)).collect::<Result<_, _>>()?,
            domain,
            ttl: u32::try_from(ttl).map_err(|_| invalid("ttl", "is too long".into()))?,
            metrics: fragment.metrics.map(|text| address("metrics", text)).transpose()?,
            forwarding: fragment.forwarding.unwrap_or_default(),
            stale: fragment.stale.map_or(Duration::from_secs(24 * 60 * 60), |span| span.0),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(text: &str) -> Result<DnsSettings, ConfigError> {
        toml::from_str::<DnsFragment>(text).unwrap().try_into()
    }

    #[test]
    fn default_listener_is_loopback() {
        let settings = settings("").unwrap();
        assert_eq!(
            (settings.listen, settings.domain.as_str()),
            (vec!["127.0.0.1:8600".parse().unwrap()], "muster")
        );
    }

    #[test]
    fn bad_values_name_their_key() {
        for (text, key) in [
            ("listen = '127.0.0.1'", "listen"),
            ("metrics = '80'", "metrics"),
            ("domain = 'a..b'", "domain"),
            ("domain = ''", "domain"),
        ] {
            let error = settings(text).unwrap_err().to_string();
            assert!(error.starts_with(&format!("dns.{key}: ")), "{text}: {error}");
        }
    }
}
