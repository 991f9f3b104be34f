//! The `[client]` section: how daemons and commands connect to the store.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;
use url::Url;

use muster_base::util::limited_read::{self, MAX_SMALL_FILE_BYTES};
use muster_base::util::text::percent_decode;

use super::declare::declare_settings;
use super::lists::deserialize_string_list;
use super::store::urls::{host_and_port, parse_url, redact_userinfo};
use super::{ClientTls, ClientTlsFragment, ConfigError, ConfigSection, HumanDuration};

/// Store endpoint that is used if none is configured. The scheme is left out on purpose: it becomes `https` if TLS is
/// configured, and `http` otherwise.
const DEFAULT_ENDPOINT: &str = "127.0.0.1:2379";

const DEFAULT_PORT: u16 = 2379;

/// Version of etcd's API through which a client reads and writes keys. The two versions have separate keyspaces.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientApi {
    #[default]
    V2,
    V3,
}

/// Deserializes the API version from a number, or from a string if it comes from an environment variable.
fn deserialize_api_version<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<ClientApi>, D::Error> {
    let value = toml::Value::deserialize(deserializer)?;
    match value.as_integer().or_else(|| value.as_str()?.parse().ok()) {
        Some(2) => Ok(Some(ClientApi::V2)),
        Some(3) => Ok(Some(ClientApi::V3)),
        _ => Err(serde::de::Error::custom("expected 2 or 3")),
    }
}

declare_settings! {
    /// Unvalidated `[client]` settings.
    #[derive(Default)]
    ClientFragment {
        #[serde(default, deserialize_with = "deserialize_string_list")]
        endpoints: Option<Vec<String>> = "127.0.0.1:2379",
            "Client URLs or addresses of [the store nodes](details/settings.md#endpoints)";
        #[serde(default, deserialize_with = "deserialize_api_version")]
        api: Option<ClientApi> = "2",
            "Version of etcd's API that holds Muster's records: `2`, or `3` for an etcd without the v2 API. All \
             machines need the same value";
        #[serde(default, deserialize_with = "deserialize_api_version")]
        etcdctl_api: Option<ClientApi> = "2",
            "API that [Muster's etcdctl](etcdctl.md#choosing-the-api) uses if `ETCDCTL_API` is unset: `2` or `3`";
        request_timeout: Option<HumanDuration> = "5s", "Total timeout of one request, over all endpoints";
        username: Option<String>, "User for requests, if no certificate identifies one";
        password: Option<String>, "Password of `username`";
        password_file: Option<PathBuf>, "File with the password on its first line; used if `password` is unset";
        tls: Option<ClientTlsFragment>, "TLS for `endpoints`";
        insecure: Option<bool> = "false", "Use no TLS for endpoints without a scheme, even with `[client.tls]`";
    }
}

impl ConfigSection for ClientFragment {
    const NAME: &'static str = "client";
    const ALIASES: &'static [(&'static str, &'static str)] =
        &[("MUSTER_PASSWORD", "password"), ("MUSTER_PASSWORD_FILE", "password_file")];
    const NESTED_TABLES: &'static [&'static str] = &["tls"];
}

/// Validated `[client]` settings.
#[derive(Clone, Debug)]
pub struct ClientSettings {
    /// Client URLs of store nodes; never empty.
    pub endpoints: Vec<Url>,
    pub api: ClientApi,
    /// Total timeout of a request across all endpoints.
    pub request_timeout: Duration,
    pub credentials: Option<Credentials>,
    /// User to impersonate. The client itself must have the root role.
    pub on_behalf_of: Option<String>,
    /// TLS settings for `https` endpoints.
    pub tls: ClientTls,
    /// A `socks5h` URL through which all connections go. It is no setting: a workstation's commands start the proxy.
    pub proxy: Option<Url>,
}

/// Credentials for HTTP basic authentication.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    /// User name. It must not contain a colon, which separates it from the password in HTTP.
    pub username: String,
    pub password: String,
}

/// Formats the credentials without the password.
impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials").field("username", &self.username).finish_non_exhaustive()
    }
}

impl TryFrom<ClientFragment> for ClientSettings {
    type Error = ConfigError;

    fn try_from(fragment: ClientFragment) -> Result<Self, ConfigError> {
        // Any TLS setting makes `https` the default scheme.
        let scheme = match (&fragment.tls, fragment.insecure) {
            (Some(_), None | Some(false)) => "https",
            _ => "http",
        };
        let texts = fragment.endpoints.unwrap_or_else(|| vec![DEFAULT_ENDPOINT.into()]);
        let endpoints =
            texts.iter().map(|text| parse_endpoint(text, scheme)).collect::<Result<Vec<_>, _>>()?;
        if endpoints.is_empty() {
            return Err(ConfigError::for_key("client", "endpoints", "at least one URL is needed"));
        }
        let request_timeout = fragment.request_timeout.map_or(Duration::from_secs(5), |s| s.0);
        if request_timeout.is_zero() {
            return Err(ConfigError::for_key("client", "request_timeout", "must be greater than zero"));
        }
        let credentials = match (fragment.username, fragment.password) {
            (None, _) => None,
            (Some(username), _) if username.is_empty() || username.contains(':') => {
                return Err(ConfigError::for_key(
                    "client",
                    "username",
                    "must not be empty or contain a colon (the HTTP Basic separator); users such as machine:ID \
                     authenticate with a certificate",
                ));
            }
            (Some(username), password) => {
                let password = match (password, &fragment.password_file) {
                    (None, Some(file)) => read_password_file(file)?,
                    (password, _) => password.unwrap_or_default(),
                };
                Some(Credentials { username, password })
            }
        };
        for (text, url) in texts.iter().zip(&endpoints).filter(|_| fragment.insecure != Some(true)) {
            if credentials.is_some() || url.password().is_some() {
                require_safe_password_transport(text, url)?;
            }
        }
        let tls = fragment.tls.unwrap_or_default().try_into()?;
        let api = fragment.api.unwrap_or_default();
        Ok(Self { endpoints, api, request_timeout, credentials, on_behalf_of: None, tls, proxy: None })
    }
}

impl ClientSettings {
    /// Moves the user and password of the endpoints' URLs into `credentials`, unless that is set. gRPC takes none from a URL.
    pub fn with_user_from_urls(mut self) -> Self {
        for url in self.endpoints.iter_mut().filter(|url| !url.username().is_empty()) {
            let [username, password] =
                [url.username(), url.password().unwrap_or_default()].map(percent_decode);
            self.credentials.get_or_insert(Credentials { username, password });
            // Only a URL without a host refuses this.
            let _ = url.set_password(None).and_then(|()| url.set_username(""));
        }
        self
    }
}

/// Fails if a password would leave this computer in clear, although the user has not written `http://` in `text`.
pub fn require_safe_password_transport(text: &str, endpoint: &Url) -> Result<(), ConfigError> {
    let is_loopback = match endpoint.host() {
        Some(url::Host::Ipv4(address)) => address.is_loopback(),
        Some(url::Host::Ipv6(address)) => address.is_loopback(),
        host => host == Some(url::Host::Domain("localhost")),
    };
    if text.contains("://") || endpoint.scheme() == "https" || is_loopback {
        return Ok(());
    }
    let address = host_and_port(text.trim());
    let problem = format!(
        "the password would travel to {address} in clear; write https://{address}, or http://{address} to accept that"
    );
    Err(ConfigError::for_key("client", "endpoints", problem))
}

fn read_password_file(file: &Path) -> Result<String, ConfigError> {
    let text = limited_read::text_file(file, MAX_SMALL_FILE_BYTES).map_err(|error| {
        ConfigError::for_key("client", "password_file", format!("cannot read {}: {error}", file.display()))
    })?;
    Ok(text.lines().next().unwrap_or_default().into())
}

/// Parses one endpoint. If `text` has no scheme, `scheme` is added and the port defaults to [`DEFAULT_PORT`].
fn parse_endpoint(text: &str, scheme: &str) -> Result<Url, ConfigError> {
    let invalid = |reason: &dyn std::fmt::Display| {
        ConfigError::for_key(
            "client",
            "endpoints",
            format!(
                "invalid endpoint \"{}\": {reason} (example: http://{DEFAULT_ENDPOINT})",
                redact_userinfo(text)
            ),
        )
    };
    let full = if text.contains("://") { text.to_string() } else { format!("{scheme}://{text}") };
    let mut url = parse_url(&full).map_err(|e| invalid(&e))?;
    if !matches!(url.scheme(), "http" | "https") {
        return Err(invalid(&"the scheme must be http or https"));
    }
    if url.host().is_none() {
        return Err(invalid(&"missing host"));
    }
    let has_port =
        host_and_port(text.trim()).rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    if !has_port && !text.contains("://") {
        url.set_port(Some(DEFAULT_PORT)).map_err(|()| invalid(&"it cannot have a port"))?;
    }
    Ok(url)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_api_version_is_2_or_3() {
        let api = |text: &str| toml::from_str::<ClientFragment>(text).map(|fragment| fragment.api);
        assert_eq!(api("api = 3"), Ok(Some(ClientApi::V3)));
        assert_eq!(api("api = '2'"), Ok(Some(ClientApi::V2)));
        assert_eq!(api(""), Ok(None));
        assert_eq!(api("api = 4").unwrap_err().message(), "expected 2 or 3");
    }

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
            assert_eq!(parse_endpoint(text, "https").unwrap().as_str(), url);
        }
    }

    #[test]
    fn an_ipv6_address_without_brackets_is_rejected_with_the_correct_spelling() {
        for (text, advice) in [
            ("::1", "brackets, as in [::1]:PORT"),
            ("fd00::1:2379", "brackets, as in [fd00::1]:2379 or [fd00::1:2379]:PORT"),
            ("http://ann:secret@fd00::1:32379/", "brackets, as in [fd00::1]:32379"),
            ("fe80::1%host0", "not link-local"),
            ("[fe80::1%host0]:2379", "not link-local"),
            ("store:x", "invalid port number"),
        ] {
            let error = parse_endpoint(text, "https").unwrap_err().to_string();
            let ending = format!("{advice} (example: http://{DEFAULT_ENDPOINT})");
            assert!(error.ends_with(&ending) && !error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn default_scheme_is_https_if_tls_is_configured() {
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
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("password");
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
        assert!(missing.starts_with("client.password_file:") && missing.contains("cannot read"), "{missing}");
        std::fs::write(&file, "from a file\nand more\n").unwrap();
        let password = |given| settings(given).unwrap().credentials.unwrap().password;
        assert_eq!((password(None), password(Some("given"))), ("from a file".into(), "given".into()));
    }

    #[test]
    fn a_password_leaves_the_computer_in_clear_only_for_a_written_scheme() {
        let is_accepted = |endpoint: &str, username: Option<&str>| {
            let (endpoints, username) = (Some(vec![endpoint.into()]), username.map(String::from));
            ClientSettings::try_from(ClientFragment { endpoints, username, ..Default::default() }).is_ok()
        };
        for endpoint in ["127.0.0.2:1", "[::1]:1", "localhost", "http://192.0.2.1:1", "https://store"] {
            assert!(is_accepted(endpoint, Some("ann")), "{endpoint}");
        }
        for endpoint in ["192.0.2.1:1", "store", "[2001:db8::1]:1"] {
            assert!(!is_accepted(endpoint, Some("ann")) && is_accepted(endpoint, None), "{endpoint}");
        }
        assert!(!is_accepted("ann:secret@192.0.2.1:1", None));
    }
}
