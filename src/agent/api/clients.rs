//! Chooses the identity for store requests, so that API callers get no more rights than the store gives them.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::header::AUTHORIZATION;
use hyper::{Method, Request, StatusCode};
use tokio_util::bytes::Bytes;

use muster_base::ids::UnitName;
use muster_client::{Client, ClientError};
use muster_config::{ClientSettings, Credentials};
use muster_daemon::http::HttpPeer;
use muster_model::builtin_roles::{MACHINE_USER_PREFIX, ROOT, STORE_USER_PREFIX, UnitPermissions};
use muster_ops as ops;
use muster_trust::Certificate;

use super::certificate_check::CertificateChecker;
use super::fleet::AgentApiError;

/// Maximum number of callers whose store clients are cached.
const MAX_CACHED_CLIENTS: usize = 16;

#[derive(Clone, PartialEq, Eq)]
enum CallerIdentity {
    Password(Credentials),
    /// Common name of the caller's client certificate.
    Certificate(String),
}

/// The store clients that serve API requests. There is one client per identity, so that the store applies each caller's
/// own permissions.
pub(super) struct StoreClients {
    pub(super) certificate_checker: Arc<CertificateChecker>,
    /// Store client with this machine's identity. It cannot change units if access control is enabled.
    pub(super) machine_client: Client,
    /// Store client with the credentials that the `muster` CLI uses on this machine.
    pub(super) cli_client: Client,
    settings: ClientSettings,
    /// Cached store clients for API callers that sent a password or a client certificate, newest first.
    caller_clients: Mutex<VecDeque<(CallerIdentity, Client)>>,
}

/// The records from which an answer is made.
#[derive(Clone, Copy)]
pub(super) enum ReadScope<'a> {
    Unit(&'a UnitName),
    Directory(&'a str),
}

/// The units about which a caller may ask who can only read their records.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReaderAccess {
    ClusterUnits,
    AllUnits,
}

impl StoreClients {
    /// Creates the store clients. `ca_file` is the path of the listener's trusted CA file.
    pub(super) fn new(
        machine_client: Client,
        settings: ClientSettings,
        ca_file: Option<PathBuf>,
    ) -> Result<Self, ClientError> {
        let certificate_checker = Arc::new(CertificateChecker::new(machine_client.clone(), ca_file));
        let cli_client = Client::new(&settings)?;
        Ok(Self {
            certificate_checker,
            machine_client,
            cli_client,
            settings,
            caller_clients: Mutex::default(),
        })
    }

    /// Returns the store client for an API request. The client uses the first identity that applies:
    ///
    /// 1. the request's user name and password,
    /// 2. the local `muster` CLI's credentials, for requests over the Unix socket,
    /// 3. the common name in the caller's certificate, for writes,
    /// 4. this machine's own identity; a read then needs [`Self::authorize_read`].
    ///
    /// # Errors
    /// The caller's certificate is no longer valid, or the store is unreachable.
    pub(super) async fn for_request(&self, request: &Request<Bytes>) -> Result<Client, AgentApiError> {
        if let Some(certificate) = client_certificate(request) {
            self.certificate_checker.verify(certificate).await?;
        }
        if let Some(credentials) = parse_basic_credentials(request) {
            return Ok(self.for_caller(CallerIdentity::Password(credentials))?);
        }
        if let Some(HttpPeer::Socket) = request.extensions().get::<HttpPeer>() {
            return Ok(self.cli_client.clone());
        }
        let name = client_certificate(request).and_then(|certificate| certificate.common_name.as_ref());
        let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
        let Some(name) = name.filter(|_| !is_read) else { return Ok(self.machine_client.clone()) };
        // Only Muster's store can act on behalf of another user. etcd would run the request with the agent's own
        // permissions.
        if self.machine_client.member_statuses().await?.is_some() {
            return Ok(self.for_caller(CallerIdentity::Certificate(name.clone()))?);
        }
        Ok(if name == ROOT { self.cli_client.clone() } else { self.machine_client.clone() })
    }

    /// Checks that the store would let the caller read what an answer is made from. The store itself checks a password, and
    /// the socket is root's.
    pub(super) async fn authorize_read(
        &self,
        request: &Request<Bytes>,
        scope: ReadScope<'_>,
    ) -> Result<(), AgentApiError> {
        let Some(HttpPeer::Network(certificate)) = request.extensions().get::<HttpPeer>() else {
            return Ok(());
        };
        let name = certificate.as_ref().and_then(|it| it.common_name.as_deref()).unwrap_or("nobody");
        let (client, name) = match parse_basic_credentials(request) {
            Some(credentials) => {
                (self.for_caller(CallerIdentity::Password(credentials.clone()))?, credentials.username)
            }
            None => (self.machine_client.clone(), name.into()),
        };
        let rights = match scope {
            ReadScope::Unit(unit) => client.user_permissions_on_unit(&name, unit).await?,
            ReadScope::Directory(directory) => client.user_permissions_below(&name, directory).await?,
        };
        let is_allowed = match &rights {
            Some(rights) => rights.read,
            // etcd cannot report a user's rights.
            None => {
                parse_basic_credentials(request).is_some()
                    || name == ROOT
                    || !self.machine_client.is_auth_enabled().await?
            }
        };
        let remedy = if rights.is_some() {
            "the role viewer allows it"
        } else {
            "etcd needs a password, or root's certificate"
        };
        let reason = || format!("{name} may not read this; {remedy}");
        if is_allowed { Ok(()) } else { Err(AgentApiError::new(StatusCode::FORBIDDEN, reason())) }
    }

    /// Checks that the API caller may read the logs of `units`. A caller with write permission may read the logs of both
    /// cluster units and local units. A caller with only read permission is limited to cluster units.
    ///
    /// # Errors
    /// Access is denied, or the store is unreachable.
    pub(super) async fn authorize_logs(
        &self,
        request: &Request<Bytes>,
        units: &[UnitName],
    ) -> Result<(), AgentApiError> {
        self.authorize(request, units, ReaderAccess::ClusterUnits).await
    }

    async fn authorize(
        &self,
        request: &Request<Bytes>,
        units: &[UnitName],
        readers: ReaderAccess,
    ) -> Result<(), AgentApiError> {
        if let Some(certificate) = client_certificate(request) {
            self.certificate_checker.verify(certificate).await?;
        }
        let credentials = parse_basic_credentials(request);
        let has_password = credentials.is_some();
        let (caller, name) = match (credentials, request.extensions().get::<HttpPeer>()) {
            // The store verifies the password.
            (Some(credentials), _) => {
                let name = credentials.username.clone();
                (self.for_caller(CallerIdentity::Password(credentials))?, name)
            }
            (None, Some(HttpPeer::Socket)) => return Ok(()),
            (None, Some(HttpPeer::Network(Some(certificate)))) => (
                self.machine_client.clone(),
                certificate.common_name.clone().unwrap_or_else(|| "nobody".into()),
            ),
            (None, Some(HttpPeer::Network(None)) | None) => {
                let reason = "reading unit logs requires a client certificate or a connection through /run/muster/fleet.sock";
                return Err(AgentApiError::new(StatusCode::FORBIDDEN, reason));
            }
        };
        // Machines and store nodes may read all unit records but are denied the logs, which no daemon needs.
        let is_machine =
            [MACHINE_USER_PREFIX, STORE_USER_PREFIX].iter().any(|prefix| name.starts_with(prefix));
        for unit in units {
            let rights = match caller.user_permissions_on_unit(&name, unit).await? {
                Some(rights) => rights,
                // etcd cannot report a user's rights, so test them by reading the unit record with the caller's
                // password.
                None if has_password => UnitPermissions { read: true, write: false },
                None => {
                    let is_allowed = name == ROOT || !self.machine_client.is_auth_enabled().await?;
                    UnitPermissions { read: is_allowed, write: is_allowed }
                }
            };
            match rights {
                UnitPermissions { write: true, .. } => {}
                UnitPermissions { read: true, .. } if !is_machine => {
                    if !ops::is_cluster_unit(&caller, unit).await? && readers == ReaderAccess::ClusterUnits {
                        let reason = format!(
                            "{unit} is not a cluster unit: reading the logs of local units requires permission to change units"
                        );
                        return Err(AgentApiError::new(StatusCode::FORBIDDEN, reason));
                    }
                }
                _ => {
                    let reason = format!("{name} may not read {unit}");
                    return Err(AgentApiError::new(StatusCode::FORBIDDEN, reason));
                }
            }
        }
        Ok(())
    }

    /// Checks that the API caller may change units, which is the permission for the agent's own log.
    pub(super) async fn authorize_operator(
        &self,
        request: &Request<Bytes>,
        action: &str,
    ) -> Result<(), AgentApiError> {
        self.authorize_for_machine(request, ReaderAccess::ClusterUnits, action, "change").await
    }

    /// Checks that the API caller is a user who may read units, and no machine.
    pub(super) async fn authorize_viewer(
        &self,
        request: &Request<Bytes>,
        action: &str,
    ) -> Result<(), AgentApiError> {
        self.authorize_for_machine(request, ReaderAccess::AllUnits, action, "read").await
    }

    async fn authorize_for_machine(
        &self,
        request: &Request<Bytes>,
        readers: ReaderAccess,
        action: &str,
        verb: &str,
    ) -> Result<(), AgentApiError> {
        let agent = "muster-agent.service"
            .parse::<UnitName>()
            .map_err(|error| AgentApiError::internal(error.to_string()))?;
        self.authorize(request, &[agent], readers).await.map_err(|error| match error.status {
            StatusCode::FORBIDDEN => AgentApiError::new(
                error.status,
                format!("{action} requires a valid certificate that may {verb} units"),
            ),
            _ => error,
        })
    }

    fn for_caller(&self, caller: CallerIdentity) -> Result<Client, ClientError> {
        let mut cache = self.caller_clients.lock().expect("client cache lock poisoned");
        if let Some((_, client)) = cache.iter().find(|(cached, _)| *cached == caller) {
            return Ok(client.clone());
        }
        let settings = self.settings.clone();
        let client = Client::new(&match caller.clone() {
            CallerIdentity::Password(credentials) => {
                ClientSettings { credentials: Some(credentials), ..settings }
            }
            // Authenticate with this machine's configured credentials and impersonate the caller. The store allows that
            // only for root.
            CallerIdentity::Certificate(name) => ClientSettings { on_behalf_of: Some(name), ..settings },
        })?;
        cache.push_front((caller, client.clone()));
        cache.truncate(MAX_CACHED_CLIENTS);
        Ok(client)
    }
}

pub(super) fn client_certificate(request: &Request<Bytes>) -> Option<&Arc<Certificate>> {
    match request.extensions().get::<HttpPeer>()? {
        HttpPeer::Network(certificate) => certificate.as_ref(),
        HttpPeer::Socket => None,
    }
}

/// Parses HTTP Basic credentials (RFC 7617).
fn parse_basic_credentials(request: &Request<Bytes>) -> Option<Credentials> {
    let value = request.headers().get(AUTHORIZATION)?.to_str().ok()?;
    let (scheme, encoded) = value.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let text = String::from_utf8(STANDARD.decode(encoded.trim()).ok()?).ok()?;
    let (username, password) = text.split_once(':')?;
    Some(Credentials { username: username.into(), password: password.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn basic_credentials_are_parsed() {
        let of = |value: &str| {
            let request = Request::builder().header(AUTHORIZATION, value).body(Bytes::new()).unwrap();
            parse_basic_credentials(&request).map(|found| (found.username, found.password))
        };
        assert_eq!(of("Basic YTpiOmM="), Some(("a".into(), "b:c".into())));
        for other in ["Bearer YTpi", "Basic YQ==", "Basic !", "Basic"] {
            assert_eq!(of(other), None, "{other}");
        }
    }
}
