//! Which APIs a node offers to clients, and its listeners for single protocols.

use url::Url;

use super::StoreFragment;
use super::urls::{parse_urls, setting_error};
use crate::{ConfigError, ListenerTlsFragment};

/// Upper bound of `max_concurrent_streams`. Some clients open a stream for each watch.
pub const MAX_HTTP2_STREAMS: u32 = 16_384;

#[derive(Clone, Debug)]
pub struct ClientApiSettings {
    pub listen_http_urls: Vec<Url>,
    pub listen_metrics_urls: Vec<Url>,
    pub is_v2_enabled: bool,
    pub is_gateway_enabled: bool,
    pub max_streams: u32,
}

impl ClientApiSettings {
    pub(super) fn parse(f: &StoreFragment) -> Result<Self, ConfigError> {
        let has_certificate = f.tls.as_ref().is_some_and(ListenerTlsFragment::has_certificate);
        let urls = |key, purpose: &str, given: &Option<Vec<String>>| {
            let given = given.clone().filter(|urls| urls.iter().any(|url| !url.is_empty()));
            let urls = given.map(|urls| parse_urls(key, urls)).transpose()?.unwrap_or_default();
            if !has_certificate && urls.iter().any(|url| url.scheme() == "https") {
                // etcd's wording.
                let missing = "client TLS key/cert (--cert-file, --key-file)";
                return Err(setting_error(
                    key,
                    format!("{missing} must be provided for {purpose} secure url"),
                ));
            }
            Ok(urls)
        };
        // As in etcd, 0 sets no limit.
        let max_streams = f.max_concurrent_streams.and_then(|count| u32::try_from(count).ok());
        Ok(Self {
            listen_http_urls: urls("listen_client_http_urls", "HTTP", &f.listen_client_http_urls)?,
            listen_metrics_urls: urls("listen_metrics_urls", "metrics", &f.listen_metrics_urls)?,
            is_v2_enabled: f.enable_v2.unwrap_or(true),
            is_gateway_enabled: f.enable_grpc_gateway.unwrap_or(true),
            max_streams: max_streams
                .filter(|count| (1..MAX_HTTP2_STREAMS).contains(count))
                .unwrap_or(MAX_HTTP2_STREAMS),
        })
    }
}
