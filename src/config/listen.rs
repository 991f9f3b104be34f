//! The `listen` setting of the agent and rebootd: a URL or `host:port`.

use std::path::PathBuf;

use url::Url;

use super::store::urls::parse_url;
use super::{ConfigError, ListenerKind, ListenerTls, ListenerTlsFragment, is_remote_plain_http};

/// A listen URL and its TLS settings.
pub type ListenUrlWithTls = (Url, Option<ListenerTls>);

/// Parses a `listen` setting. Returns `None` if the value is missing or empty.
///
/// A value without a scheme selects plain HTTP and must be a loopback address. This prevents a forgotten `https://` from
/// exposing the listener. If the port is missing, the error message suggests `suggested_port`.
pub(crate) fn parse_listen(
    text: Option<&str>,
    tls: Option<ListenerTlsFragment>,
    listener: ListenerKind,
    suggested_port: u16,
) -> Result<Option<ListenUrlWithTls>, ConfigError> {
    let section = listener.section();
    let invalid = |reason: String| ConfigError::for_key(section, "listen", reason);
    let Some(text) = text.filter(|text| !text.is_empty()) else { return Ok(None) };
    let with_scheme = if text.contains("://") { text.to_string() } else { format!("http://{text}") };
    let url = parse_url(&with_scheme).map_err(|error| invalid(format!("{text}: {error}")))?;
    let tls =
        tls.unwrap_or_default().validate(listener, PathBuf::from(format!("/run/muster/{section}-tls")))?;
    match url.scheme() {
        "https" if tls.is_none() => {
            Err(invalid(format!("{text} needs {section}.tls.cert_file and key_file")))
        }
        "http" if is_remote_plain_http(&url) && !text.contains("://") => Err(invalid(format!(
            "{text} is reachable from the network and needs a scheme: https://, or http:// to serve without TLS"
        ))),
        "http" | "https" if url.port().is_some() => Ok(Some((url, tls))),
        "http" | "https" => {
            Err(invalid(format!("missing port in {text}; the usual port is {suggested_port}")))
        }
        _ => Err(invalid(format!("{text}: the scheme must be http or https"))),
    }
}
