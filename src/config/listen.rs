//! The `listen` setting of the agent and rebootd: a URL or `host:port`.

use std::path::PathBuf;

use url::Url;

use super::store::urls::parse_url;
use super::{ConfigError, ListenerKind, ListenerTls, ListenerTlsFragment, is_plaintext_remote};

/// A listen URL and its TLS settings.
pub type ListenAddress = (Url, Option<ListenerTls>);

/// Parses a `listen` setting; an empty value counts as unset. A value without a scheme means plain HTTP and must be a
/// loopback address, so that an omission cannot expose the listener. `usual` is the port that the error suggests if the
/// port is missing.
pub fn parse_listen(
    text: Option<&str>,
    tls: Option<ListenerTlsFragment>,
    listener: ListenerKind,
    usual: u16,
) -> Result<Option<ListenAddress>, ConfigError> {
    let section = listener.section();
    let bad = |why: String| ConfigError::key(section, "listen", why);
    let Some(text) = text.filter(|text| !text.is_empty()) else { return Ok(None) };
    let whole = if text.contains("://") { text.to_string() } else { format!("http://{text}") };
    let url = parse_url(&whole).map_err(|error| bad(format!("{text}: {error}")))?;
    let tls = tls.unwrap_or_default().check(listener, PathBuf::from(format!("/run/muster/{section}-tls")))?;
    match url.scheme() {
        "https" if tls.is_none() => Err(bad(format!("{text} needs {section}.tls.cert_file and key_file"))),
        "http" if is_plaintext_remote(&url) && !text.contains("://") => {
            Err(bad(format!("{text} is open to the network: say http:// if it is to be, or https://")))
        }
        "http" | "https" if url.port().is_some() => Ok(Some((url, tls))),
        "http" | "https" => Err(bad(format!("{text} names no port: {usual} is usual"))),
        _ => Err(bad(format!("{text}: the scheme must be http or https"))),
    }
}
