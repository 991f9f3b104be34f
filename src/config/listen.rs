//! Where a helper listens, as text: a URL, or an address and a port.

use std::path::PathBuf;

use url::Url;

use super::store::urls::parse_url;
use super::{ConfigError, Listener, ListenerTls, ListenerTlsFragment, is_open};

/// A place to listen, and how TLS is spoken there if it is.
pub type Place = (Url, Option<ListenerTls>);

/// Reads the setting `listen` of the listener's section; nothing is said by an empty one. Without a scheme it is without TLS, and on this
/// machine alone: nobody opens a door to the network by leaving something out. `usual` is the port that is told where none is named.
///
/// # Errors
/// It is no such place, or needs certificates.
pub fn listen(
    text: Option<&str>,
    tls: Option<ListenerTlsFragment>,
    listener: Listener,
    usual: u16,
) -> Result<Option<Place>, ConfigError> {
    let section = listener.section();
    let bad = |why: String| ConfigError::key(section, "listen", why);
    let Some(text) = text.filter(|text| !text.is_empty()) else { return Ok(None) };
    let whole = if text.contains("://") { text.to_string() } else { format!("http://{text}") };
    let url = parse_url(&whole).map_err(|error| bad(format!("{text}: {error}")))?;
    let tls = tls.unwrap_or_default().check(listener, PathBuf::from(format!("/run/muster/{section}-tls")))?;
    match url.scheme() {
        "https" if tls.is_none() => Err(bad(format!("{text} needs {section}.tls.cert_file and key_file"))),
        "http" if is_open(&url) && !text.contains("://") => {
            Err(bad(format!("{text} is open to the network: say http:// if it is to be, or https://")))
        }
        "http" | "https" if url.port().is_some() => Ok(Some((url, tls))),
        "http" | "https" => Err(bad(format!("{text} names no port: {usual} is usual"))),
        _ => Err(bad(format!("{text}: the scheme must be http or https"))),
    }
}
