//! Verifies the credentials of a request: a token, a name and password, or a client certificate.

use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use tokio::sync::watch;
use tonic::codegen::http::HeaderMap;

use muster_base::clock::wall_time;
use muster_keyspace::auth::AuthState;
use muster_keyspace::v3::auth::{Account, ClientIdentity, CombinedAuthState, V3AuthState, V3Principal};
use muster_model::builtin_roles::ON_BEHALF_OF_HEADER;
use muster_proto::{Code, V3Error};
use muster_trust::Certificate;

use crate::{Consistency, Store};

/// Maximum time that a member spends catching up with the leader before it denies a request.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The sender of a request, with verified credentials.
#[derive(Clone, Debug, Default)]
pub(crate) struct Caller {
    pub identity: ClientIdentity,
    on_behalf_of: Option<String>,
}

impl Caller {
    pub(crate) fn principal(&self, auth: &CombinedAuthState) -> Result<V3Principal, V3Error> {
        auth.principal(&self.identity, self.on_behalf_of.as_deref())
    }

    /// Returns the user whose rights the request uses.
    pub(crate) fn user_name(&self) -> Option<&str> {
        self.on_behalf_of.as_deref().or(self.identity.name())
    }
}

/// Notifies of changes to the users and roles of either API.
pub(crate) struct AuthChangeWatcher {
    v2: watch::Receiver<Arc<AuthState>>,
    v3: watch::Receiver<Arc<V3AuthState>>,
    seen: CombinedAuthState,
}

impl AuthChangeWatcher {
    pub(crate) fn subscribe(store: &Store) -> Self {
        let (v2, v3) = (store.feed.auth.subscribe(), store.feed.v3_auth.subscribe());
        Self { v2, v3, seen: store.auth_states() }
    }

    /// Returns whether users or roles have changed since the last call.
    ///
    /// Reads the state machine instead of relying on the change notification. The notification can arrive late, and a
    /// watch would meanwhile send events that its user may no longer read.
    pub(crate) fn changed_since_last_check(&mut self, store: &Store) -> bool {
        let previous = std::mem::replace(&mut self.seen, store.auth_states());
        !Arc::ptr_eq(&previous.v2, &self.seen.v2) || !Arc::ptr_eq(&previous.v3, &self.seen.v3)
    }

    /// Waits for the next change. It is cancel-safe.
    pub(crate) async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.v2.changed() => {}
            Ok(()) = self.v3.changed() => {}
            else => std::future::pending().await,
        }
    }
}

/// Fails if `certificate` has expired, even while auth is disabled. An expired certificate may be used only to request
/// its renewal.
pub(crate) fn reject_expired(certificate: Option<&Certificate>) -> Result<(), V3Error> {
    let is_expired = certificate.is_some_and(|certificate| certificate.is_expired(wall_time().as_second()));
    if is_expired { Err(V3Error::PermissionDenied) } else { Ok(()) }
}

impl Store {
    /// Whether either API has auth enabled. Does not take the state lock.
    pub fn is_any_auth_enabled(&self) -> bool {
        self.feed.auth.borrow().is_enabled() || self.feed.v3_auth.borrow().is_enabled()
    }

    /// Returns the v2 and v3 users and roles. Reads them under the state machine's lock, so they are at least as new as
    /// any keys that the caller has already read.
    pub(super) fn auth_states(&self) -> CombinedAuthState {
        let replica = self.node.state().read();
        CombinedAuthState { v2: replica.keyspace.auth().clone(), v3: replica.keyspace.v3().auth().clone() }
    }

    /// Waits briefly until this member has caught up with the leader. Called before denying a request, because the
    /// permission may just have been granted through another member.
    pub(super) async fn catch_up_before_denial(&self) {
        let barrier = Box::pin(self.wait_for_consistency(Consistency::Linearizable));
        // If no quorum responds in time, the locally known users and roles decide.
        let _ =
            tokio::time::timeout(self.node.timeouts().add_latency_allowance(CATCH_UP_TIMEOUT), barrier).await;
    }

    /// Verifies the credentials of a request. A token or password takes precedence over the certificate.
    pub(super) async fn identify_caller(
        &self,
        headers: &HeaderMap,
        certificate: Option<&Certificate>,
    ) -> Result<Caller, V3Error> {
        let text = |name: &str| Some(String::from_utf8_lossy(headers.get(name)?.as_bytes()));
        let secret = ["token", "authorization"].into_iter().filter_map(text).find(|value| !value.is_empty());
        let account = match secret {
            Some(secret) => Box::pin(self.verify_credentials(&secret)).await?,
            None => None,
        };
        let from_certificate = || certificate?.common_name.clone().map(ClientIdentity::Certificate);
        let identity = account.map(ClientIdentity::Account).or_else(from_certificate).unwrap_or_default();
        Ok(Caller { identity, on_behalf_of: text(ON_BEHALF_OF_HEADER).map(Into::into) })
    }

    /// Verifies a token or Basic credentials and returns the account. While auth is disabled, an invalid secret gives
    /// `None` instead of an error, so that a client with an old token keeps working.
    async fn verify_credentials(&self, secret: &str) -> Result<Option<Account>, V3Error> {
        if let Ok(account) = self.verify_credentials_locally(secret).await {
            return Ok(Some(account));
        }
        self.catch_up_before_denial().await;
        if !self.auth_states().is_enforced() {
            return Ok(None);
        }
        self.verify_credentials_locally(secret).await.map(Some)
    }

    async fn verify_credentials_locally(&self, secret: &str) -> Result<Account, V3Error> {
        let auth = self.auth_states();
        let token = match secret.split_once(' ') {
            Some((scheme, encoded)) if scheme.eq_ignore_ascii_case("basic") => {
                let decoded = BASE64_STANDARD.decode(encoded).map_err(|_| V3Error::AuthFailed)?;
                let colon = decoded.iter().position(|byte| *byte == b':').ok_or(V3Error::AuthFailed)?;
                let name = String::from_utf8_lossy(&decoded[..colon]);
                return self.verify_password(&auth, &name, &decoded[colon + 1..]).await;
            }
            Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => token,
            _ => secret,
        };
        self.tokens.verify(&auth, token, self.node.read_clock()).ok_or(V3Error::InvalidAuthToken)
    }

    /// Returns the v2 or v3 account that matches `name` and `password`.
    pub(super) async fn verify_password(
        &self,
        auth: &CombinedAuthState,
        name: &str,
        password: &[u8],
    ) -> Result<Account, V3Error> {
        let mut has_password = None;
        for account in auth.accounts(name) {
            *has_password.get_or_insert(false) |= account.hash.is_some();
            if let Some(hash) = &account.hash
                && self.passwords.verify(hash, password).await
            {
                return Ok(account);
            }
        }
        if has_password == Some(false) {
            let text = "auth: authentication failed, password was given for no password user";
            return Err(V3Error::Other(Code::Unknown, text.into()));
        }
        Err(V3Error::AuthFailed)
    }

    /// Requires the v3 root role. The v2 admin endpoints call this while v2 auth is disabled. Without the check, any
    /// client could export or replace the v3 data. It could also create a v2 root user and so gain all v3 permissions.
    pub async fn require_v3_root(
        &self,
        headers: &HeaderMap,
        certificate: Option<&Certificate>,
    ) -> Result<(), V3Error> {
        self.wait_for_startup_catch_up().await;
        if !self.is_any_auth_enabled() {
            return Ok(());
        }
        let caller = self.identify_caller(headers, certificate).await?;
        let auth = self.auth_states();
        auth.require_cluster_admin(&caller.principal(&auth)?)
    }
}
