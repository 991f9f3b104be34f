//! Users on whose behalf the dashboard acts.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use muster_base::clock::wall_time;
use muster_keyspace::OperationCount;
use muster_keyspace::auth::{AuthState, KeyAccess, PasswordHash, Principal};
use muster_model::builtin_roles::ROOT;
use muster_trust::Certificate;

use crate::Store;
use crate::http::origin::ClientConnectionInfo;

/// The browser that sent a request to the dashboard.
#[derive(Clone)]
pub struct DashboardCaller {
    pub(super) store: Arc<Store>,
    connection: Arc<ClientConnectionInfo>,
    /// Address of the browser if the connection comes from a trusted proxy.
    forwarded_for: Option<IpAddr>,
}

/// A user whose identity the store has verified. It holds no password.
#[derive(Clone)]
pub struct DelegatedUser {
    store: Arc<Store>,
    name: Option<String>,
    proof: IdentityProof,
}

#[derive(Clone)]
enum IdentityProof {
    /// The user gave a password that matched this hash. Valid until the password changes.
    Password(PasswordHash),
    /// The user presented this client certificate. Valid until it expires or is revoked.
    Certificate(Arc<Certificate>),
    /// No credentials were needed. Valid until access control is enabled.
    AccessControlOff,
    /// The store node's own identity, which has root access and is always valid.
    Node,
}

fn auth_state(store: &Store) -> Arc<AuthState> {
    store.auth().borrow().clone()
}

impl DashboardCaller {
    pub(super) fn new(store: Arc<Store>, connection: Arc<ClientConnectionInfo>) -> Self {
        Self { store, connection, forwarded_for: None }
    }

    pub fn with_forwarded_address(self, forwarded_for: Option<IpAddr>) -> Self {
        Self { forwarded_for, ..self }
    }

    /// Returns the browser's address. Behind a trusted proxy, the port is 0.
    pub fn address(&self) -> SocketAddr {
        self.forwarded_for.map_or(self.connection.address, |address| (address, 0).into())
    }

    pub fn is_plain_http_on_loopback(&self) -> bool {
        !self.connection.uses_tls && self.connection.address.ip().to_canonical().is_loopback()
    }

    /// Returns whether the node has caught up since its start, so that it knows the current users and roles.
    pub fn is_node_ready(&self) -> bool {
        self.store.is_member_published()
    }

    /// Signs the caller in without credentials. Returns `None` unless access control is known to be disabled.
    pub fn sign_in_if_auth_disabled(&self) -> Option<DelegatedUser> {
        let certificate = self.connection.certificate.as_deref();
        // A node that has just started may not have applied the entry that enabled access control yet.
        if !self.is_node_ready() || certificate.is_some_and(|it| it.is_expired(wall_time().as_second())) {
            return None;
        }
        self.validated_user(
            certificate.and_then(|it| it.common_name.clone()),
            IdentityProof::AccessControlOff,
        )
    }

    /// Returns the user that the caller's client certificate names, if that user exists.
    pub fn sign_in_with_certificate(&self) -> Option<DelegatedUser> {
        // A proxy's certificate says nothing about the browser behind it.
        let certificate = self.connection.certificate.clone().filter(|_| self.forwarded_for.is_none())?;
        self.validated_user(Some(certificate.common_name.clone()?), IdentityProof::Certificate(certificate))
    }

    pub fn user_exists(&self, name: &str) -> bool {
        auth_state(&self.store).user(name.as_bytes()).is_some()
    }

    pub async fn sign_in_with_password(&self, name: &str, password: &str) -> Option<DelegatedUser> {
        let auth = auth_state(&self.store);
        let hash_of = |name: &str| auth.user(name.as_bytes()).map(|(_, user)| user.hash.clone());
        // For an unknown user, check against root's hash so that timing does not reveal which users exist.
        // `validated_user` then rejects the unknown user.
        let hash = hash_of(name).or_else(|| hash_of(ROOT))?;
        let is_correct = self.store.passwords().verify(&hash, password.as_bytes()).await;
        self.validated_user(Some(name.into()), IdentityProof::Password(hash)).filter(|_| is_correct)
    }

    /// Returns the store node's own identity, which may read everything. The dashboard uses it to load the data that
    /// all pages share, and must check [`DelegatedUser::may_access_key`] before showing that data to a user.
    pub fn node_identity(&self) -> DelegatedUser {
        DelegatedUser { store: self.store.clone(), name: Some(ROOT.into()), proof: IdentityProof::Node }
    }

    fn validated_user(&self, name: Option<String>, proof: IdentityProof) -> Option<DelegatedUser> {
        Some(DelegatedUser { store: self.store.clone(), name, proof }).filter(DelegatedUser::is_valid)
    }
}

impl DelegatedUser {
    /// Returns the user's name; `None` for an anonymous caller while access control is off.
    pub fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    /// Returns whether the sign-in is still valid. It ends if the user is deleted, the password changes, the
    /// certificate expires or is revoked, or access control is enabled after a sign-in without credentials.
    pub fn is_valid(&self) -> bool {
        let auth = auth_state(&self.store);
        let user = self.name().and_then(|name| auth.user(name.as_bytes()));
        match &self.proof {
            IdentityProof::Password(hash) => user.is_some_and(|(_, user)| user.hash == *hash),
            IdentityProof::Certificate(certificate) => {
                user.is_some()
                    && !certificate.is_expired(wall_time().as_second())
                    && !self.store.node().revocations().is_rejected(Some(certificate))
            }
            IdentityProof::AccessControlOff => !auth.is_enabled(),
            IdentityProof::Node => true,
        }
    }

    /// Returns the key patterns that the user's roles may read, apart from the role root.
    pub fn read_patterns(&self) -> Vec<String> {
        self.name().map(|name| auth_state(&self.store).read_patterns(name)).unwrap_or_default()
    }

    /// Returns whether the user may read `key`, or write it if `write` is set. Uses this node's local auth state.
    pub fn may_access_key(&self, key: &str, recursive: bool, write: bool) -> bool {
        let auth = auth_state(&self.store);
        let user = self.name().and_then(|name| auth.user(name.as_bytes()));
        let access = KeyAccess { path: key.as_bytes(), recursive, write };
        !auth.is_enabled()
            || user.is_some_and(|(name, _)| {
                auth.allows(Principal::User(name), access, &mut OperationCount::default())
            })
    }
}
