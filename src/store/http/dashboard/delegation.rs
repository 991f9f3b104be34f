//! Users on whose behalf the dashboard acts.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use futures_util::future::BoxFuture;

use muster_base::clock::wall_time;
use muster_daemon::dashboard::{DashboardCaller, DelegatedUser, PrivatePort};
use muster_keyspace::OperationCount;
use muster_keyspace::auth::{AuthState, KeyAccess, PasswordHash, Principal};
use muster_model::builtin_roles::ROOT;
use muster_trust::Certificate;

use crate::Store;
use crate::http::origin::ClientConnectionInfo;

pub(super) type PortOpener =
    fn(Arc<Store>, Arc<dyn DelegatedUser>, SocketAddr) -> BoxFuture<'static, io::Result<PrivatePort>>;

#[derive(Clone)]
pub(super) struct Browser {
    open_port: PortOpener,
    store: Arc<Store>,
    connection: Arc<ClientConnectionInfo>,
    /// Address of the browser if the connection comes from a trusted proxy.
    forwarded_for: Option<IpAddr>,
}

struct VerifiedUser {
    open_port: PortOpener,
    store: Arc<Store>,
    name: Option<String>,
    proof: IdentityProof,
}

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

impl Browser {
    pub(super) fn new(
        store: Arc<Store>,
        connection: Arc<ClientConnectionInfo>,
        open_port: PortOpener,
    ) -> Self {
        Self { open_port, store, connection, forwarded_for: None }
    }

    fn validated_user(&self, name: Option<String>, proof: IdentityProof) -> Option<Arc<dyn DelegatedUser>> {
        let user = VerifiedUser { open_port: self.open_port, store: self.store.clone(), name, proof };
        if user.is_valid() { Some(Arc::new(user)) } else { None }
    }
}

impl DashboardCaller for Browser {
    fn with_forwarded_address(&self, forwarded_for: Option<IpAddr>) -> Arc<dyn DashboardCaller> {
        Arc::new(Self { forwarded_for, ..self.clone() })
    }

    fn address(&self) -> SocketAddr {
        self.forwarded_for.map_or(self.connection.address, |address| (address, 0).into())
    }

    fn is_plain_http_on_loopback(&self) -> bool {
        !self.connection.uses_tls && self.connection.address.ip().to_canonical().is_loopback()
    }

    fn is_node_ready(&self) -> bool {
        self.store.is_member_published()
    }

    fn sign_in_if_auth_disabled(&self) -> Option<Arc<dyn DelegatedUser>> {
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

    fn sign_in_with_certificate(&self) -> Option<Arc<dyn DelegatedUser>> {
        // A proxy's certificate says nothing about the browser behind it.
        let certificate = self.connection.certificate.clone().filter(|_| self.forwarded_for.is_none())?;
        self.validated_user(Some(certificate.common_name.clone()?), IdentityProof::Certificate(certificate))
    }

    fn user_exists(&self, name: &str) -> bool {
        auth_state(&self.store).user(name.as_bytes()).is_some()
    }

    fn sign_in_with_password<'a>(
        &'a self,
        name: &'a str,
        password: &'a str,
    ) -> BoxFuture<'a, Option<Arc<dyn DelegatedUser>>> {
        Box::pin(async move {
            let auth = auth_state(&self.store);
            let hash_of = |name: &str| auth.user(name.as_bytes()).map(|(_, user)| user.hash.clone());
            // For an unknown user, check against root's hash so that timing does not reveal which users exist.
            // `validated_user` then rejects the unknown user.
            let hash = hash_of(name).or_else(|| hash_of(ROOT))?;
            let is_correct = self.store.passwords().verify(&hash, password.as_bytes()).await;
            self.validated_user(Some(name.into()), IdentityProof::Password(hash)).filter(|_| is_correct)
        })
    }

    fn node_identity(&self) -> Arc<dyn DelegatedUser> {
        Arc::new(VerifiedUser {
            open_port: self.open_port,
            store: self.store.clone(),
            name: Some(ROOT.into()),
            proof: IdentityProof::Node,
        })
    }
}

impl DelegatedUser for VerifiedUser {
    fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    fn is_valid(&self) -> bool {
        let auth = auth_state(&self.store);
        let user = self.name().and_then(|name| auth.user(name.as_bytes()));
        match &self.proof {
            IdentityProof::Password(hash) => user.is_some_and(|(_, user)| user.hash == *hash),
            IdentityProof::Certificate(certificate) => {
                user.is_some()
                    && !certificate.is_expired(wall_time().as_second())
                    && !self.store.node().revocations().is_rejected(Some(certificate))
            }
            IdentityProof::AccessControlOff => !self.store.is_any_auth_enabled(),
            IdentityProof::Node => true,
        }
    }

    fn read_patterns(&self) -> Vec<String> {
        self.name().map(|name| auth_state(&self.store).read_patterns(name)).unwrap_or_default()
    }

    fn may_access_key(&self, key: &str, recursive: bool, write: bool) -> bool {
        let auth = auth_state(&self.store);
        let user = self.name().and_then(|name| auth.user(name.as_bytes()));
        let access = KeyAccess { path: key.as_bytes(), recursive, write };
        !auth.is_enabled()
            || user.is_some_and(|(name, _)| {
                auth.allows(Principal::User(name), access, &mut OperationCount::default())
            })
    }

    fn open_port(self: Arc<Self>, address: SocketAddr) -> BoxFuture<'static, io::Result<PrivatePort>> {
        (self.open_port)(self.store.clone(), self, address)
    }
}
