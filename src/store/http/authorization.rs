//! Authenticates requests and authorizes them against users and roles.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::alphabet::STANDARD;
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};
use tokio::sync::watch;
use warp::http::HeaderMap;
use warp::http::header::AUTHORIZATION;
use warp::reply::Response;

use muster_base::clock;
use muster_keyspace::OperationCount;
use muster_keyspace::auth::{AuthState, KeyAccess, PasswordHash, Principal};
use muster_model::builtin_roles::ON_BEHALF_OF_HEADER;
use muster_trust::Certificate;

use super::HandlerContext;
use super::head::RequestHead;
use super::origin::ClientConnectionInfo;
use super::response::{KeysApiError, message_response};
use crate::limits::ClientClass;
use crate::{Consistency, Store};

/// Maximum time that this node spends catching up with the leader before it denies a request. Catching up may reveal a
/// new user or role that allows the request.
const AUTH_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// Base64 decoder for Basic credentials. Ignores trailing bits, like Go's decoder.
const BASE64: GeneralPurpose =
    GeneralPurpose::new(&STANDARD, GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true));

/// Requires the v2 root role if v2 auth is enabled. If only v3 auth is enabled, requires the v3 root role instead. The
/// error is a 401 response.
pub(crate) async fn require_root(api: &HandlerContext, head: RequestHead<'_>) -> Result<(), Response> {
    authorize_root(api, head, RequiredAccess::Root).await
}

/// Requires the root role, without counting the user lookup as a read in `/v2/stats/store`. Used for endpoints where
/// etcd does no such lookup, so that the statistics match etcd's.
pub(crate) async fn require_root_skipping_stats(
    api: &HandlerContext,
    head: RequestHead<'_>,
) -> Result<(), Response> {
    authorize_root(api, head, RequiredAccess::Operator).await
}

async fn authorize_root(
    api: &HandlerContext,
    head: RequestHead<'_>,
    required: RequiredAccess,
) -> Result<(), Response> {
    if Authorization::new(&api.store, head, required).await.authorize().await.is_ok() {
        return Ok(());
    }
    Err(message_response(warp::http::StatusCode::UNAUTHORIZED, b"Insufficient credentials"))
}

/// Authorizes access to the key in the request path. A trailing slash counts as part of the key. Fails with etcd error
/// 110 (unauthorized).
pub(crate) async fn authorize_key(
    api: &HandlerContext,
    head: RequestHead<'_>,
    recursive: bool,
    write: bool,
) -> Result<Authorization, KeysApiError> {
    let required = RequiredAccess::Key { path: head.path.to_vec(), recursive, write };
    Authorization::new(&api.store, head, required).await.authorize().await.map_err(KeysApiError::from)
}

/// Verifies a request's credentials, if it has any, and requires no permission. The caller checks each key itself.
pub(crate) async fn authenticate(
    api: &HandlerContext,
    head: RequestHead<'_>,
) -> Result<Authorization, AccessDenied> {
    Authorization::new(&api.store, head, RequiredAccess::Nothing).await.authorize().await
}

/// Authorizes a key write before its parameters are read. Call [`ProvisionalAuthorization::complete`] once they are known.
/// Fails with etcd error 110.
pub(crate) async fn authorize_before_body(
    api: &HandlerContext,
    head: RequestHead<'_>,
) -> Result<ProvisionalAuthorization, KeysApiError> {
    let required = RequiredAccess::Key { path: head.path.to_vec(), recursive: false, write: true };
    let mut authorization = Authorization::new(&api.store, head, required).await;
    if authorization.check_access().await.0 {
        return Ok(ProvisionalAuthorization(authorization));
    }
    authorization.authorize().await.map(ProvisionalAuthorization).map_err(KeysApiError::from)
}

/// Provisional authorization of a write whose parameters are not known yet.
pub(crate) struct ProvisionalAuthorization(Authorization);

impl ProvisionalAuthorization {
    pub(crate) fn client_class(&self) -> ClientClass {
        self.0.client_class()
    }

    /// Authorizes the write again now that `recursive` is known. Fails with etcd error 110 (unauthorized).
    pub(crate) async fn complete(self, recursive: bool) -> Result<Authorization, KeysApiError> {
        let Self(mut authorization) = self;
        if let RequiredAccess::Key { recursive: required_recursive, .. } = &mut authorization.required_access
        {
            *required_recursive = recursive;
        }
        authorization.authorize().await.map_err(KeysApiError::from)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AccessDenied;

impl From<AccessDenied> for KeysApiError {
    fn from(_: AccessDenied) -> Self {
        Self::new(110, "Insufficient credentials")
    }
}

enum RequiredAccess {
    Key {
        path: Vec<u8>,
        recursive: bool,
        write: bool,
    },
    /// An operation that etcd restricts to root.
    Root,
    /// An operation that only Muster restricts to the root role. etcd either lacks the operation or lets any client use
    /// it.
    Operator,
    /// An operation that needs no permission. Credentials are still verified if the client sends them.
    Nothing,
}

/// Credentials that a client sent with a request. A password in them has not been verified yet.
enum RequestCredentials {
    Guest,
    Malformed,
    /// Name and password.
    Basic(Vec<u8>, Vec<u8>),
    /// Common name of the client certificate.
    Certificate(String),
}

struct Requester {
    credentials: RequestCredentials,
    /// User that the client wants to act as. Only a client with the root role may act as another user.
    on_behalf_of: Option<String>,
    /// The request's headers and certificate, if only v3 auth was enabled when it arrived.
    for_v3: Option<(HeaderMap, Option<Arc<Certificate>>)>,
}

/// Authorization for one operation, which can be rechecked when users or roles change.
pub(crate) struct Authorization {
    store: Arc<Store>,
    auth: watch::Receiver<Arc<AuthState>>,
    required_access: RequiredAccess,
    requester: Box<Requester>,
    /// Whether the client certificate has expired. If so, all access is denied, because such a certificate is good only
    /// for its own renewal.
    certificate_expired: bool,
    /// Stored password hash that the client's password matched. Remembering it avoids verifying the password again on
    /// each access check.
    verified_hash: Option<PasswordHash>,
    auth_enabled: bool,
    /// Class of the verified v2 user.
    class: ClientClass,
}

impl Authorization {
    async fn new(store: &Arc<Store>, head: RequestHead<'_>, required: RequiredAccess) -> Self {
        // A member that is starting may not have learned yet that auth is on.
        if !store.is_member_published() && !store.is_any_auth_enabled() {
            Box::pin(store.wait_for_startup_catch_up()).await;
        }
        let credentials = parse_credentials(head.headers, head.connection);
        let certificate = head.connection.certificate.as_ref();
        let certificate_expired =
            certificate.is_some_and(|certificate| certificate.is_expired(clock::wall_time().as_second()));
        let (store, auth) = (store.clone(), store.auth());
        let has_only_v3_auth = !auth.borrow().is_enabled() && store.is_any_auth_enabled();
        let for_v3 = has_only_v3_auth.then(|| (head.headers.clone(), certificate.cloned()));
        let requester = Box::new(Requester { credentials, on_behalf_of: on_behalf_of(head.headers), for_v3 });
        Self {
            store,
            auth,
            required_access: required,
            requester,
            certificate_expired,
            verified_hash: None,
            auth_enabled: false,
            class: ClientClass::Anonymous,
        }
    }

    /// Checks access. Before denying it, catches up with the leader and checks again, so that a user just added on
    /// another node is accepted.
    async fn authorize(mut self) -> Result<Self, AccessDenied> {
        let (allowed, lookups) = self.check_access().await;
        if !matches!(self.required_access, RequiredAccess::Operator | RequiredAccess::Nothing) {
            self.store.count_gets(lookups);
        }
        if allowed {
            return Ok(self);
        }
        let barrier = self.store.wait_for_consistency(Consistency::Linearizable);
        // If no quorum responds in time, decide with the locally known users and roles.
        let _ = tokio::time::timeout(
            self.store.node().timeouts().add_latency_allowance(AUTH_CATCH_UP_TIMEOUT),
            barrier,
        )
        .await;
        if self.auth.has_changed().unwrap_or(false) && self.check_access().await.0 {
            Ok(self)
        } else {
            Err(AccessDenied)
        }
    }

    pub(crate) fn client_class(&self) -> ClientClass {
        if self.store.is_any_auth_enabled() { self.class } else { ClientClass::Root }
    }

    /// Whether auth was enabled at the last check.
    pub(crate) fn is_auth_enabled(&self) -> bool {
        self.auth_enabled
    }

    /// Checks access again if users or roles have changed since the last check.
    pub(crate) async fn recheck_if_changed(&mut self) -> Result<(), AccessDenied> {
        while self.auth.has_changed().unwrap_or(false) {
            self.recheck().await?;
        }
        Ok(())
    }

    /// Resolves when users or roles change. Call [`Self::recheck`] afterwards.
    pub(crate) async fn wait_auth_changed(&mut self) {
        if self.auth.changed().await.is_err() {
            // The store has stopped, so no change will come. The shutdown ends the calling task.
            std::future::pending().await
        }
    }

    pub(crate) async fn recheck(&mut self) -> Result<(), AccessDenied> {
        if self.check_access().await.0 { Ok(()) } else { Err(AccessDenied) }
    }

    /// Returns whether the locally known users and roles allow the request. Also returns the number of user and role
    /// lookups, which `/v2/stats/store` counts as reads.
    async fn check_access(&mut self) -> (bool, OperationCount) {
        let auth = self.auth.borrow_and_update().clone();
        let mut lookups = OperationCount::default();
        lookups.count(auth.is_initialized());
        self.auth_enabled = auth.is_enabled();
        let allowed = match &self.requester.for_v3 {
            _ if self.certificate_expired => false,
            _ if auth.is_enabled() => self.is_allowed(&auth, &mut lookups).await,
            // With v3 auth alone, the v2 API has no users. Its keys include the units, which run as root.
            Some((headers, certificate)) => {
                Box::pin(self.store.require_v3_root(headers, certificate.as_deref())).await.is_ok()
            }
            None => !self.store.is_any_auth_enabled(),
        };
        (allowed, lookups)
    }

    async fn is_allowed(&mut self, auth: &AuthState, lookups: &mut OperationCount) -> bool {
        let principal = match &self.requester.credentials {
            RequestCredentials::Malformed => return false,
            RequestCredentials::Guest => Principal::Guest,
            RequestCredentials::Certificate(name) => {
                let user = auth.user(name.as_bytes());
                lookups.count(user.is_some());
                // As in etcd, an unknown user is a guest.
                user.map_or(Principal::Guest, |(name, _)| Principal::User(name))
            }
            RequestCredentials::Basic(name, password) => {
                let user = auth.user(name);
                lookups.count(user.is_some());
                let Some((name, user)) = user else { return false };
                if self.verified_hash.as_ref() != Some(&user.hash) {
                    // A password change invalidates an existing authorization.
                    if self.verified_hash.is_some()
                        || !self.store.passwords().verify(&user.hash, password).await
                    {
                        return false;
                    }
                    self.verified_hash = Some(user.hash.clone());
                }
                Principal::User(name)
            }
        };
        let principal = match (&self.requester.on_behalf_of, principal) {
            (None, principal) => principal,
            (Some(name), Principal::User(requester)) if auth.is_root(requester) => {
                auth.user(name.as_bytes()).map_or(Principal::Guest, |(name, _)| Principal::User(name))
            }
            _ => return false,
        };
        self.class = match principal {
            Principal::Guest => ClientClass::Anonymous,
            Principal::User(name) if auth.is_root(name) => ClientClass::Root,
            Principal::User(_) => ClientClass::User,
        };
        match (&self.required_access, principal) {
            (RequiredAccess::Nothing, _) => true,
            (RequiredAccess::Root | RequiredAccess::Operator, Principal::Guest) => false,
            (RequiredAccess::Root | RequiredAccess::Operator, Principal::User(name)) => auth.is_root(name),
            (RequiredAccess::Key { path, recursive, write }, principal) => {
                auth.allows(principal, KeyAccess { path, recursive: *recursive, write: *write }, lookups)
            }
        }
    }
}

/// Returns the user name that a request claims, without verifying it.
pub(crate) fn unverified_user_name(head: RequestHead<'_>) -> Option<String> {
    if let Some(name) = on_behalf_of(head.headers) {
        return Some(name);
    }
    match parse_credentials(head.headers, head.connection) {
        RequestCredentials::Basic(name, _) => Some(String::from_utf8_lossy(&name).into_owned()),
        RequestCredentials::Certificate(name) => Some(name),
        RequestCredentials::Guest | RequestCredentials::Malformed => None,
    }
}

fn on_behalf_of(headers: &HeaderMap) -> Option<String> {
    headers.get(ON_BEHALF_OF_HEADER).map(|name| String::from_utf8_lossy(name.as_bytes()).into_owned())
}

/// Parses the `Authorization` header like Go's `Request.BasicAuth`. If it is missing or empty, uses the client
/// certificate. Unlike in etcd, only the leaf certificate counts.
fn parse_credentials(headers: &HeaderMap, origin: &ClientConnectionInfo) -> RequestCredentials {
    let value = headers.get(AUTHORIZATION).map(|value| value.as_bytes()).unwrap_or_default();
    if value.is_empty() {
        let name = origin.certificate.as_ref().and_then(|certificate| certificate.common_name.clone());
        return name.map_or(RequestCredentials::Guest, RequestCredentials::Certificate);
    }
    let basic = || {
        let (scheme, encoded) = value.split_at_checked(6)?;
        let decoded = scheme.eq_ignore_ascii_case(b"Basic ").then(|| BASE64.decode(encoded).ok())??;
        let colon = decoded.iter().position(|byte| *byte == b':')?;
        Some(RequestCredentials::Basic(decoded[..colon].to_vec(), decoded[colon + 1..].to_vec()))
    };
    basic().unwrap_or(RequestCredentials::Malformed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin() -> ClientConnectionInfo {
        ClientConnectionInfo {
            address: ([127, 0, 0, 1], 1).into(),
            uses_tls: false,
            certificate: None,
            last_ttl_refresh: Default::default(),
        }
    }

    fn parse_header(value: &str) -> RequestCredentials {
        let mut headers = HeaderMap::new();
        headers.insert(AUTHORIZATION, value.parse().unwrap());
        parse_credentials(&headers, &origin())
    }

    #[test]
    fn credentials_are_read_as_in_go() {
        assert!(matches!(parse_credentials(&HeaderMap::new(), &origin()), RequestCredentials::Guest));
        assert!(matches!(parse_header(""), RequestCredentials::Guest));
        for (value, name, password) in [
            ("Basic YTpi", "a", "b"),
            ("basic YTpiOmM=", "a", "b:c"),
            ("BASIC Og==", "", ""),
            ("Basic OjF=", "", "1"),
        ] {
            let RequestCredentials::Basic(n, p) = parse_header(value) else { panic!("{value} is good") };
            assert_eq!((&n[..], &p[..]), (name.as_bytes(), password.as_bytes()), "{value}");
        }
        for value in
            ["Basic", "Basic ", "Basic YQ==", "Basic YTpiOmM", "Basic  YTpi", "Bearer YTpi", "Basic !!!!"]
        {
            assert!(matches!(parse_header(value), RequestCredentials::Malformed), "{value}");
        }
    }
}
