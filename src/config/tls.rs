//! TLS settings of listeners and clients. This module only validates them; [`muster_trust`] reads the files.

use std::path::PathBuf;
use std::time::Duration;

use serde::Deserialize;
use url::{Host, Url};

use muster_model::records::certificate::MAX_RENEWAL_GRACE_SECONDS;

use super::declare::declare_settings;
use super::lists::deserialize_string_list;
use super::{ConfigError, HumanDuration, parse_bool};

/// Returns whether `url` uses plain HTTP with a host other than loopback.
pub fn is_remote_plain_http(url: &Url) -> bool {
    let on_this_machine = match url.host() {
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        Some(Host::Domain(name)) => name == "localhost",
        None => true,
    };
    url.scheme() == "http" && !on_this_machine
}

declare_settings! {
    /// Unvalidated TLS settings of a listener; see [`ListenerTls`]. The fields are named after etcd's flags.
    #[derive(Default)]
    ListenerTlsFragment {
        cert_file: Option<PathBuf>, "Server certificate followed by its intermediates, PEM";
        key_file: Option<PathBuf>, "Private key of `cert_file`";
        client_cert_file: Option<PathBuf>,
            "Only in `[store.peer_tls]`: certificate for connections to other members, instead of `cert_file`";
        client_key_file: Option<PathBuf>, "Private key of `client_cert_file`";
        trusted_ca_file: Option<PathBuf>, "CAs that verify clients; setting it makes a client certificate required";
        client_cert_auth: Option<ClientCertAuth> = "false",
            "Require a client certificate and use its common name as the user; `\"optional\"` treats clients without \
             one as guests";
        crl_file: Option<PathBuf>, "Revoked certificates, PEM or DER";
        allowed_cn: Option<String>, "Common name required in client certificates; commas separate alternatives";
        allowed_hostname: Option<String>, "Host name required in client certificates; commas separate alternatives";
        skip_client_san_verification: Option<bool> = "false",
            "Accept a peer certificate from an address that it does not list";
        auto_tls: Option<bool> = "false", "Use a self-signed certificate, which encrypts but does not authenticate";
        self_signed_cert_validity: Option<u32> = "1", "Lifetime of the `auto_tls` certificate, in years";
        #[serde(default, deserialize_with = "deserialize_string_list")]
        cipher_suites: Option<Vec<String>>, "IANA names; all secure suites if unset";
        min_version: Option<String> = "1.2", "Minimum TLS version: `1.2` or `1.3`";
        max_version: Option<String>, "Maximum TLS version; the newest if unset";
        server_name: Option<String>, "Name to verify in peers' certificates, instead of the URL's host";
        renewal_grace: Option<HumanDuration> = "0s",
            "How long after its expiry a certificate is still accepted for its own renewal; at most 60 days";
    }
}

/// Whether clients must present a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "RawClientCertAuth")]
pub enum ClientCertAuth {
    Required,
    /// Clients may present a certificate; its common name is then the user name.
    Optional,
    /// No certificate is requested.
    Off,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum RawClientCertAuth {
    Switch(bool),
    Word(String),
}

impl TryFrom<RawClientCertAuth> for ClientCertAuth {
    type Error = String;

    fn try_from(raw: RawClientCertAuth) -> Result<Self, String> {
        match raw {
            RawClientCertAuth::Switch(true) => Ok(Self::Required),
            RawClientCertAuth::Switch(false) => Ok(Self::Off),
            RawClientCertAuth::Word(word) if word == "optional" => Ok(Self::Optional),
            RawClientCertAuth::Word(word) => match parse_bool(&word) {
                Ok(true) => Ok(Self::Required),
                Ok(false) => Ok(Self::Off),
                Err(_) => Err(format!("\"{word}\" must be true, false or \"optional\"")),
            },
        }
    }
}

impl std::str::FromStr for ClientCertAuth {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        RawClientCertAuth::Word(text.into()).try_into()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CertificateSource {
    Files(KeyPairFiles),
    /// A self-signed certificate that this process generates and keeps on disk.
    SelfSigned {
        /// Directory for the certificate and key; created if missing.
        dir: PathBuf,
        /// Validity of a newly generated certificate.
        years: u32,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyPairFiles {
    pub cert: PathBuf,
    pub key: PathBuf,
}

/// Name that a peer's certificate must have, in addition to being valid. Commas separate alternatives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AllowedCertificateName {
    CommonName(String),
    Hostname(String),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsVersion {
    #[default]
    Tls12,
    Tls13,
}

/// Validated TLS settings of a listener.
#[derive(Clone, Debug)]
pub struct ListenerTls {
    pub identity: CertificateSource,
    /// Certificate for outgoing peer connections, if it differs from `identity`.
    pub client_identity: Option<KeyPairFiles>,
    /// CAs for client certificates; defaults to the system's trust store.
    pub trusted_ca_file: Option<PathBuf>,
    pub auth: ClientCertAuth,
    /// Whether clients are authenticated as the user named by their certificate's common name. Setting `trusted_ca_file`
    /// alone requires client certificates but does not enable this.
    pub common_name_is_user: bool,
    pub crl_file: Option<PathBuf>,
    pub allowed_name: Option<AllowedCertificateName>,
    /// Accept client certificates that do not list the client's address.
    pub skip_address_check: bool,
    /// IANA names of the allowed cipher suites. An empty list allows all supported suites.
    pub cipher_suites: Vec<String>,
    pub min_version: TlsVersion,
    pub max_version: Option<TlsVersion>,
    /// Name expected in a peer's certificate on outgoing connections, instead of the URL's host.
    pub server_name: Option<String>,
    /// Grace period during which a client can still use an expired certificate to request a renewal.
    pub renewal_grace: Duration,
}

/// Identifies a listener and its TLS table, for error messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenerKind {
    /// The store's client listener, configured in `[store.tls]`.
    Clients,
    /// The store's peer listener, configured in `[store.peer_tls]`.
    Peers,
    /// rebootd's FleetLock listener, configured in `[rebootd.tls]`.
    FleetLock,
    /// The agent's API listener, configured in `[agent.tls]`.
    Agent,
}

impl ListenerKind {
    fn setting_error(self, key: &str, message: &str) -> ConfigError {
        ConfigError::for_key(self.section(), &format!("{}.{key}", self.table()), message)
    }

    /// Returns the configuration section that contains the listener's TLS table.
    pub fn section(self) -> &'static str {
        match self {
            Self::Clients | Self::Peers => "store",
            Self::FleetLock => "rebootd",
            Self::Agent => "agent",
        }
    }

    /// Returns the name of the TOML table with this listener's TLS settings, such as `peer_tls` for `[store.peer_tls]`.
    pub fn table(self) -> &'static str {
        match self {
            Self::Clients | Self::FleetLock | Self::Agent => "tls",
            Self::Peers => "peer_tls",
        }
    }
}

impl ListenerTlsFragment {
    /// Returns whether a certificate is configured or will be generated.
    pub fn has_certificate(&self) -> bool {
        self.cert_file.is_some() || self.key_file.is_some() || self.auto_tls == Some(true)
    }

    /// Returns the oldest and the newest allowed TLS version.
    fn versions(&self, listener: ListenerKind) -> Result<(TlsVersion, Option<TlsVersion>), ConfigError> {
        let parse = |key, text: &Option<String>| match text.as_deref() {
            None => Ok(None),
            Some("1.2" | "TLS1.2") => Ok(Some(TlsVersion::Tls12)),
            Some("1.3" | "TLS1.3") => Ok(Some(TlsVersion::Tls13)),
            Some(_) => Err(listener.setting_error(key, "must be \"1.2\" or \"1.3\"")),
        };
        let min = parse("min_version", &self.min_version)?.unwrap_or_default();
        match parse("max_version", &self.max_version)? {
            Some(max) if max < min => {
                Err(listener.setting_error("max_version", "must not be below min_version"))
            }
            max => Ok((min, max)),
        }
    }

    fn client_identity(&self, listener: ListenerKind) -> Result<Option<KeyPairFiles>, ConfigError> {
        let message = match (self.client_cert_file.clone(), self.client_key_file.clone()) {
            (None, None) => return Ok(None),
            _ if listener != ListenerKind::Peers => "applies only to [store.peer_tls]; see [client.tls]",
            _ if !self.has_certificate() => "requires cert_file and key_file",
            (Some(cert), Some(key)) => return Ok(Some(KeyPairFiles { cert, key })),
            _ => "must be set together with client_key_file",
        };
        Err(listener.setting_error("client_cert_file", message))
    }

    /// Validates a listener's TLS settings. Returns `None` if no certificate is configured. If a self-signed certificate
    /// is requested, it will be kept in `directory`.
    pub fn validate(
        self,
        listener: ListenerKind,
        directory: PathBuf,
    ) -> Result<Option<ListenerTls>, ConfigError> {
        let reject = |key: &str, message: &str| Err(listener.setting_error(key, message));
        let (versions, client_identity) = (self.versions(listener), self.client_identity(listener)?);
        let years = self.self_signed_cert_validity.unwrap_or(1);
        let identity = match (self.cert_file, self.key_file, self.auto_tls.unwrap_or_default()) {
            (Some(cert), Some(key), _) => CertificateSource::Files(KeyPairFiles { cert, key }),
            (Some(_), None, _) => return reject("key_file", "is required if cert_file is set"),
            (None, Some(_), _) => return reject("cert_file", "is required if key_file is set"),
            (None, None, true) => CertificateSource::SelfSigned { dir: directory, years },
            (None, None, false) => return Ok(None),
        };
        if self.self_signed_cert_validity == Some(0) {
            return reject("self_signed_cert_validity", "must be at least a year");
        }
        let allowed = match (self.allowed_cn, self.allowed_hostname) {
            (Some(_), Some(_)) => {
                let message = "cannot be combined with allowed_hostname; set only one of them";
                return reject("allowed_cn", message);
            }
            (Some(name), None) => Some(AllowedCertificateName::CommonName(name)),
            (None, Some(name)) => Some(AllowedCertificateName::Hostname(name)),
            (None, None) => None,
        };
        let (min_version, max_version) = versions?;
        let renewal_grace = self.renewal_grace.map_or(Duration::ZERO, |span| span.0);
        if renewal_grace > Duration::from_secs(MAX_RENEWAL_GRACE_SECONDS) {
            let message = "must be at most 60 days, because a revocation is kept for only \
                           60 days after the certificate expires";
            return reject("renewal_grace", message);
        }
        let common_name_is_user =
            matches!(self.client_cert_auth, Some(ClientCertAuth::Required | ClientCertAuth::Optional));
        if !renewal_grace.is_zero() && !common_name_is_user {
            let message =
                "requires client_cert_auth, because a client must present its certificate to renew it";
            return reject("renewal_grace", message);
        }
        let auth = match self.client_cert_auth {
            Some(ClientCertAuth::Off) | None if self.trusted_ca_file.is_some() => ClientCertAuth::Required,
            auth => auth.unwrap_or(ClientCertAuth::Off),
        };
        Ok(Some(ListenerTls {
            identity,
            common_name_is_user,
            trusted_ca_file: self.trusted_ca_file,
            auth,
            crl_file: self.crl_file,
            allowed_name: allowed,
            skip_address_check: self.skip_client_san_verification.unwrap_or_default(),
            cipher_suites: self.cipher_suites.unwrap_or_default(),
            min_version,
            max_version,
            client_identity,
            server_name: self.server_name,
            renewal_grace,
        }))
    }
}

declare_settings! {
    /// Unvalidated `[client.tls]` settings; see [`ClientTls`]. All files are PEM.
    #[derive(Default)]
    ClientTlsFragment {
        trusted_ca_file: Option<PathBuf>, "CAs that verify the store, PEM; the system's if unset";
        cert_file: Option<PathBuf>, "Client certificate for commands";
        key_file: Option<PathBuf>, "Private key of `cert_file`";
        server_name: Option<String>, "Name to verify in the store's certificate, instead of the URL's host";
        machine_cert_file: Option<PathBuf>,
            "Certificate that the agent, rebootd and heartbeats use instead of `cert_file`";
        machine_key_file: Option<PathBuf>, "Private key of `machine_cert_file`";
    }
}

/// Validated TLS settings of a client.
#[derive(Clone, Debug, Default)]
pub struct ClientTls {
    /// CAs for the server's certificate; defaults to the system's trust store.
    pub trusted_ca_file: Option<PathBuf>,
    /// Client certificate and key.
    pub identity: Option<KeyPairFiles>,
    /// Name expected in the server's certificate, instead of the URL's host.
    pub server_name: Option<String>,
    /// Accept any server certificate, as etcd does between members with self-signed certificates.
    pub skip_verification: bool,
    pub min_version: TlsVersion,
    pub max_version: Option<TlsVersion>,
    /// IANA names of the allowed cipher suites. An empty list allows all supported suites.
    pub cipher_suites: Vec<String>,
    pub crl_file: Option<PathBuf>,
    /// Name that the server's certificate must contain. It is checked in addition to the normal certificate
    /// verification.
    pub allowed_name: Option<AllowedCertificateName>,
}

impl ListenerTls {
    /// Returns client TLS settings for outgoing peer connections, with the same certificate files and CAs as this
    /// listener.
    pub fn client_tls(&self) -> ClientTls {
        let (identity, skip_verification) = match &self.identity {
            CertificateSource::Files(files) => (Some(files.clone()), false),
            CertificateSource::SelfSigned { .. } => (None, true),
        };
        ClientTls {
            trusted_ca_file: self.trusted_ca_file.clone(),
            identity: self.client_identity.clone().or(identity),
            server_name: self.server_name.clone(),
            skip_verification,
            min_version: self.min_version,
            max_version: self.max_version,
            cipher_suites: self.cipher_suites.clone(),
            crl_file: self.crl_file.clone(),
            allowed_name: self.allowed_name.clone(),
        }
    }
}

impl TryFrom<ClientTlsFragment> for ClientTls {
    type Error = ConfigError;

    fn try_from(f: ClientTlsFragment) -> Result<Self, ConfigError> {
        let pair = |cert: Option<PathBuf>, key: Option<PathBuf>, prefix: &str| match (cert, key) {
            (Some(cert), Some(key)) => Ok(Some(KeyPairFiles { cert, key })),
            (None, None) => Ok(None),
            (Some(_), None) => {
                let message = format!("is required if {prefix}cert_file is set");
                Err(ConfigError::for_key("client", &format!("tls.{prefix}key_file"), message))
            }
            (None, Some(_)) => {
                let message = format!("is required if {prefix}key_file is set");
                Err(ConfigError::for_key("client", &format!("tls.{prefix}cert_file"), message))
            }
        };
        // Validate the machine certificate settings even if they are unused, so that mistakes show early.
        pair(f.machine_cert_file, f.machine_key_file, "machine_")?;
        let identity = pair(f.cert_file, f.key_file, "")?;
        Ok(Self {
            trusted_ca_file: f.trusted_ca_file,
            identity,
            server_name: f.server_name,
            ..Self::default()
        })
    }
}

impl ClientTlsFragment {
    /// Selects the machine certificate, if one is configured. Used by the agent, rebootd and heartbeat senders.
    pub fn with_machine_certificate(self) -> Self {
        match (&self.machine_cert_file, &self.machine_key_file) {
            (None, None) => self,
            _ => Self {
                cert_file: self.machine_cert_file.clone(),
                key_file: self.machine_key_file.clone(),
                ..self
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(toml: &str) -> Result<Option<ListenerTls>, String> {
        let fragment: ListenerTlsFragment = toml::from_str(toml).map_err(|e| e.to_string())?;
        fragment.validate(ListenerKind::Clients, "/own".into()).map_err(|e| e.to_string())
    }

    const PAIR: &str = "cert_file = \"/c\"\nkey_file = \"/k\"\n";

    #[test]
    fn remote_plaintext_urls_are_detected() {
        for (url, open) in [
            ("http://10.0.0.1:2379", true),
            ("http://0.0.0.0:2379", true),
            ("http://[fd00::1]:2379", true),
            ("http://m1:2379", true),
            ("https://10.0.0.1:2379", false),
            ("http://127.0.0.1:2379", false),
            ("http://[::1]:2379", false),
            ("http://localhost:2379", false),
        ] {
            assert_eq!(is_remote_plain_http(&url.parse().unwrap()), open, "{url}");
        }
    }

    #[test]
    fn without_a_certificate_there_is_no_tls() {
        assert!(check("trusted_ca_file = \"/ca\"").unwrap().is_none());
        let own = check("auto_tls = true").unwrap().unwrap();
        assert_eq!(own.identity, CertificateSource::SelfSigned { dir: "/own".into(), years: 1 });
        assert!(own.client_tls().skip_verification);
    }

    #[test]
    fn trusted_ca_alone_requires_certificates_but_maps_no_users() {
        let tls = check(&format!("{PAIR}trusted_ca_file = \"/ca\"")).unwrap().unwrap();
        assert_eq!((tls.auth, tls.common_name_is_user), (ClientCertAuth::Required, false));
        let tls =
            check(&format!("{PAIR}trusted_ca_file = \"/ca\"\nclient_cert_auth = true")).unwrap().unwrap();
        assert_eq!((tls.auth, tls.common_name_is_user), (ClientCertAuth::Required, true));
        let tls = check(&format!("{PAIR}client_cert_auth = \"optional\"")).unwrap().unwrap();
        assert_eq!((tls.auth, tls.common_name_is_user), (ClientCertAuth::Optional, true));
        assert_eq!(check(PAIR).unwrap().unwrap().auth, ClientCertAuth::Off);
    }

    #[test]
    fn incomplete_or_conflicting_settings_are_rejected() {
        for (toml, words) in [
            ("cert_file = \"/c\"", "store.tls.key_file"),
            ("key_file = \"/k\"", "store.tls.cert_file"),
            (&format!("{PAIR}allowed_cn = \"a\"\nallowed_hostname = \"b\""), "cannot be combined"),
            (&format!("{PAIR}min_version = \"1.1\""), "1.3"),
            (&format!("{PAIR}client_cert_auth = \"maybe\""), "optional"),
            (&format!("{PAIR}min_version = '1.3'\nmax_version = '1.2'"), "below min_version"),
            (&format!("{PAIR}client_cert_file = '/c'"), "peer_tls"),
            ("auto_tls = true\nself_signed_cert_validity = 0", "at least a year"),
        ] {
            let error = check(toml).unwrap_err();
            assert!(error.contains(words), "{toml}: {error}");
        }
    }

    #[test]
    fn machine_certificate_can_replace_the_client_identity() {
        let text =
            "cert_file = \"/r\"\nkey_file = \"/rk\"\nmachine_cert_file = \"/m\"\nmachine_key_file = \"/mk\"";
        let fragment: ClientTlsFragment = toml::from_str(text).unwrap();
        let shown = |f: ClientTlsFragment| ClientTls::try_from(f).unwrap().identity.unwrap().cert;
        assert_eq!(shown(fragment.clone()), PathBuf::from("/r"));
        assert_eq!(shown(fragment.clone().with_machine_certificate()), PathBuf::from("/m"));
        let half = ClientTlsFragment { machine_key_file: None, ..fragment };
        assert!(ClientTls::try_from(half).unwrap_err().to_string().contains("tls.machine_key_file"));
    }
}
