//! `[dns]`.

use std::net::SocketAddr;
use std::time::Duration;

use serde::Deserialize;

use super::several::several;
use super::{ConfigError, Section, Span};

/// What one source says of the DNS server.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DnsFragment {
    /// Where it listens.
    #[serde(default, deserialize_with = "several")]
    pub listen: Option<Vec<String>>,
    /// Below which name services and machines are found.
    pub domain: Option<String>,
    /// How long others may remember an answer.
    pub ttl: Option<Span>,
    /// How old its copy may be while the store is away.
    pub stale: Option<Span>,
    /// Where Prometheus is told of heartbeats.
    pub metrics: Option<String>,
}

impl Section for DnsFragment {
    const NAME: &'static str = "dns";
}

/// Checked settings of the DNS server.
#[derive(Clone, Debug)]
pub struct DnsSettings {
    /// Where it listens.
    pub listen: Vec<SocketAddr>,
    /// Below which name services and machines are found.
    pub domain: String,
    /// How many seconds others may remember an answer.
    pub ttl: u32,
    /// How old its copy may be while the store is away.
    pub stale: Duration,
    /// Where Prometheus is told of heartbeats; nowhere unless somebody says so.
    pub metrics: Option<SocketAddr>,
}

impl TryFrom<DnsFragment> for DnsSettings {
    type Error = ConfigError;

    fn try_from(fragment: DnsFragment) -> Result<Self, ConfigError> {
        let bad = |key: &str, message: String| ConfigError::key("dns", key, message);
        let listen = fragment.listen.unwrap_or_else(|| vec!["127.0.0.1:8600".into()]);
        let address = |key: &str, text: String| {
            let expected = format!("expected ADDRESS:PORT, such as 127.0.0.1:8600, not \"{text}\"");
            text.parse()
                .map_err(|_| bad(key, super::store::urls::missing_brackets(&text).unwrap_or(expected)))
        };
        let domain = fragment.domain.unwrap_or_else(|| "muster".into());
        let is_label = |label: &str| {
            (1..=63).contains(&label.len())
                && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        };
        let domain = domain.trim_end_matches('.').to_string();
        if !domain.split('.').all(is_label) {
            return Err(bad("domain", format!("\"{domain}\" is no domain")));
        }
        let ttl = fragment.ttl.map_or(0, |span| span.0.as_secs());
        Ok(Self {
            listen: listen.into_iter().map(|text| address("listen", text)).collect::<Result<_, _>>()?,
            domain,
            ttl: u32::try_from(ttl).map_err(|_| bad("ttl", "is too long".into()))?,
            metrics: fragment.metrics.map(|text| address("metrics", text)).transpose()?,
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
    fn it_answers_this_machine_alone_unless_told_otherwise() {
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
