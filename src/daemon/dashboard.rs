//! The interface between a store node and the dashboard that it serves, so that neither crate uses the other.
//!
//! The dashboard is a client of the store's API. It signs users in through [`DashboardCaller`], and sends its requests
//! as a [`DelegatedUser`] to a [`PrivatePort`]. The store authorizes and audits them like all others.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use hyper::{Request, Response};
use tokio_util::bytes::Bytes;
use tokio_util::task::AbortOnDropHandle;

use muster_config::ClientSettings;

use crate::http::HttpBody;

pub trait DashboardHandler: Send + Sync {
    fn handle(
        self: Arc<Self>,
        request: Request<Bytes>,
        caller: Arc<dyn DashboardCaller>,
    ) -> BoxFuture<'static, Response<HttpBody>>;
}

/// The browser that sent a request to the dashboard.
pub trait DashboardCaller: Send + Sync {
    /// Returns the caller with the address that a trusted proxy has reported.
    fn with_forwarded_address(&self, forwarded_for: Option<IpAddr>) -> Arc<dyn DashboardCaller>;

    /// Returns the browser's address. Behind a trusted proxy, the port is 0.
    fn address(&self) -> SocketAddr;

    fn is_plain_http_on_loopback(&self) -> bool;

    /// Returns whether the node has caught up since its start, so that it knows the current users and roles.
    fn is_node_ready(&self) -> bool;

    /// Signs the caller in without credentials. Returns `None` unless access control is known to be disabled.
    fn sign_in_if_auth_disabled(&self) -> Option<Arc<dyn DelegatedUser>>;

    /// Returns the user that the caller's client certificate names, if that user exists.
    fn sign_in_with_certificate(&self) -> Option<Arc<dyn DelegatedUser>>;

    fn user_exists(&self, name: &str) -> bool;

    fn sign_in_with_password<'a>(
        &'a self,
        name: &'a str,
        password: &'a str,
    ) -> BoxFuture<'a, Option<Arc<dyn DelegatedUser>>>;

    /// Returns the store node's own identity, which may read everything. The dashboard uses it to load the data that
    /// all pages share, and must check [`DelegatedUser::may_access_key`] before showing that data to a user.
    fn node_identity(&self) -> Arc<dyn DelegatedUser>;
}

/// A user whose identity the store has verified. It holds no password.
pub trait DelegatedUser: Send + Sync {
    /// Returns the user's name; `None` for an anonymous caller while access control is off.
    fn name(&self) -> Option<&str>;

    /// Returns whether the sign-in is still valid. It ends if the user is deleted, the password changes, the
    /// certificate expires or is revoked, or access control is enabled after a sign-in without credentials.
    fn is_valid(&self) -> bool;

    /// Returns the key patterns that the user's roles may read, apart from the role root.
    fn read_patterns(&self) -> Vec<String>;

    /// Returns whether the user may read `key`, or write it if `write` is set. Uses this node's local auth state.
    fn may_access_key(&self, key: &str, recursive: bool, write: bool) -> bool;

    /// Opens a port that acts as this user. The audit log attributes its requests to the user and to `address`.
    fn open_port(self: Arc<Self>, address: SocketAddr) -> BoxFuture<'static, io::Result<PrivatePort>>;
}

/// A loopback port of the store's API that acts as one user.
pub struct PrivatePort {
    /// The port's address, and the secret that admits a client.
    pub settings: ClientSettings,
    /// Dropping this task closes the port and its connections.
    pub server: AbortOnDropHandle<()>,
}
