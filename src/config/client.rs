//! `[client]`: how helpers and commands reach the store.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;
use url::Url;

use super::several::several;
use super::store::urls::{host_and_port, parse_url, presentable};
use super::{ClientTls, ClientTlsFragment, ConfigError, Section, Span};

/// Where a store listens when nobody says otherwise: with TLS where there are certificates, as any endpoint without a scheme.
const DEFAULT_ENDPOINT: &str = "127.0.0.1:2379";

const DEFAULT_PORT: u16 = 2379;

/// What one source says of the client.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClientFragment {
    /// Client URLs of store nodes.
    #[serde(default, deserialize_with = "several")]
    pub endpoints: Option<Vec<String>>,
    /// Time limit of one request.
    pub request_timeout: Option<Span>,
    /// Whom requests are made by, where the store controls access.
    pub username: Option<String>,
    /// That user's password.
    pub password: Option<String>,
    /// A file with the password in its first line, where none is given.
    pub password_file: Option<PathBuf>,
    /// TLS towards the store.
    pub tls: Option<ClientTlsFragment>,
    /// Endpoints without a scheme are without TLS even where there are certificates.
    pub insecure: Option<bool>,
}

impl Section for ClientFragment {
    const NAME: &'static str = "client";
    const ALIASES: &'static [(&'static str, &'static str)] =
        &[("MUSTER_PASSWORD", "password"), ("MUSTER_PASSWORD_FILE", "password_file")];
    const TABLES: &'static [&'static str] = &["tls"];
}

/// Checked settings of the client.
#[derive(Clone, Debug)]
pub struct ClientSettings {
    /// Client URLs of store nodes; never empty.
    pub endpoints: Vec<Url>,
    /// Time limit of one request to one endpoint.
    pub request_timeout: Duration,
    /// Whom requests are made by; nobody in particular when absent.
    pub credentials: Option<Credentials>,
    /// In whose name somebody asks who may do everything.
    pub on_behalf_of: Option<String>,
    /// How those are called whose URL begins with `https`.
    pub tls: ClientTls,
}

/// A user of a store that controls access.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    /// The user's name; holds no colon.
    pub username: String,
    /// The user's password.
    pub password: String,
}

/// Without the password.
impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials").field("username", &self.username).finish_non_exhaustive()
    }
}

impl TryFrom<ClientFragment> for ClientSettings {
    type Error = ConfigError;

    fn try_from(fragment: ClientFragment) -> Result<Self, ConfigError> {
        // Whoever has named an authority or has a certificate means to be safe.
        let scheme = match (&fragment.tls, fragment.insecure) {
            (Some(_), None | Some(false)) => "https",
            _ => "http",
        };
        let texts = fragment.endpoints.unwrap_or_else(|| vec![DEFAULT_ENDPOINT.into()]);
        let endpoints = texts.iter().map(|text| endpoint(text, scheme)).collect::<Result<Vec<_>, _>>()?;
        if endpoints.is_empty() {
            return Err(ConfigError::key("client", "endpoints", "at least one URL is needed"));
        }
        let request_timeout = fragment.request_timeout.map_or(Duration::from_secs(5), |s| s.0);
        if request_timeout.is_zero() {
            return Err(ConfigError::key("client", "request_timeout", "must be longer than nothing"));
        }
        let credentials = match (fragment.username, fragment.password) {
            (None, _) => None,
            (Some(username), _) if username.is_empty() || username.contains(':') => {
                return Err(ConfigError::key(
                    "client",
                    "username",
                    "must be a name without a colon, at which HTTP would end it: users such as machine:ID come by a certificate",
                ));
            }
            (Some(username), password) => {
                let password = match (password, &fragment.password_file) {
                    (None, Some(file)) => first_line(file)?,
                    (password, _) => password.unwrap_or_default(),
                };
                Some(Credentials { username, password })
            }
        };
        let tls = fragment.tls.unwrap_or_default().try_into()?;
        Ok(Self { endpoints, request_timeout, credentials, on_behalf_of: None, tls })
    }
}

/// The first line of a file that holds a password.
fn first_line(file: &Path) -> Result<String, ConfigError> {
    let text = std::fs::read_to_string(file).map_err(|error| {
        ConfigError::key("client", "password_file", format!("{} cannot be read: {error}", file.display()))
    })?;
    Ok(text.lines().next().unwrap_or_default().into())
}

/// Parses one endpoint; without a scheme it gets `scheme`, and [`DEFAULT_PORT`] if it has no port either.
fn endpoint(text: &str, scheme: &str) -> Result<Url, ConfigError> {
    let bad = |why: &dyn std::fmt::Display| {
        ConfigError::key(
            "client",
            "endpoints",
            format!("\"{}\" is not an endpoint such as http://{DEFAULT_ENDPOINT}: {why}", presentable(text)),
        )
    };
    let full = if text.contains("://") { text.to_string() } else { format!("{scheme}://{text}") };
    let mut url = parse_url(&full).map_err(|e| bad(&e))?;
    if !matches!(url.scheme(), "http" | "https") {
        return Err(bad(&"the scheme must be http or https"));
    }
    if url.host().is_none() {
        return Err(bad(&"it names no host"));
    }
    let has_port =
        host_and_port(text.trim()).rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    if !has_port && !text.contains("://") {
        url.set_port(Some(DEFAULT_PORT)).map_err(|()| bad(&"it cannot have a port"))?;
    }
    Ok(url)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_host_gets_the_client_port() {
        for (text, url) in [
            ("10.0.0.1", "https://10.0.0.1:2379/"),
            ("store/", "https://store:2379/"),
            ("[fd00::1]", "https://[fd00::1]:2379/"),
            ("ann:1@store", "https://ann:1@store:2379/"),
            ("[fd00::1]:4001", "https://[fd00::1]:4001/"),
            ("store:443", "https://store/"),
            ("https://store", "https://store/"),
        ] {
            assert_eq!(endpoint(text, "https").unwrap().as_str(), url);
        }
    }

    #[test]
    fn an_ipv6_address_without_brackets_is_rejected_with_the_correct_spelling() {
        for (text, advice) in [
            ("::1", "brackets, as in [::1]:PORT"),
            ("fd00::1:2379", "brackets, as in [fd00::1]:2379 or [fd00::1:2379]:PORT"),
            ("http://ann:secret@fd00::1:32379/", "brackets, as in [fd00::1]:32379"),
            ("store:x", "invalid port number"),
        ] {
            let error = endpoint(text, "https").unwrap_err().to_string();
            assert!(error.ends_with(advice) && !error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn endpoints_without_a_scheme_and_the_default_speak_tls_where_there_are_certificates() {
        let endpoints = |endpoints: Option<&str>, tls: bool, insecure| {
            let fragment = ClientFragment {
                endpoints: endpoints.map(|url| vec![url.into()]),
                tls: tls.then(ClientTlsFragment::default),
                insecure,
                ..ClientFragment::default()
            };
            ClientSettings::try_from(fragment).unwrap().endpoints[0].to_string()
        };
        assert_eq!(endpoints(None, false, None), "http://127.0.0.1:2379/");
        assert_eq!(endpoints(None, true, None), "https://127.0.0.1:2379/");
        assert_eq!(endpoints(None, true, Some(true)), "http://127.0.0.1:2379/");
        assert_eq!(endpoints(Some("a:1"), true, None), "https://a:1/");
        assert_eq!(endpoints(Some("http://a:1"), true, None), "http://a:1/");
    }

    #[test]
    fn a_password_is_the_first_line_of_a_file_unless_it_is_given() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("password");
        let settings = |password: Option<&str>| {
            let (username, password) = (Some("ann".into()), password.map(Into::into));
            let password_file = Some(file.clone());
            ClientSettings::try_from(ClientFragment {
                username,
                password,
                password_file,
                ..ClientFragment::default()
            })
        };
        let missing = settings(None).unwrap_err().to_string();
        assert!(
            missing.starts_with("client.password_file:") && missing.contains("cannot be read"),
            "{missing}"
        );
        std::fs::write(&file, "from a file\nand more\n").unwrap();
        let password = |given| settings(given).unwrap().credentials.unwrap().password;
        assert_eq!((password(None), password(Some("given"))), ("from a file".into(), "given".into()));
    }
}
