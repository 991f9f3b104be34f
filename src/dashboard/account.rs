//! A dashboard request's user, that user's rights, and the connection to the store.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use tokio_util::task::AbortOnDropHandle;

use muster_client::Client;
use muster_daemon::dashboard::{DashboardCaller, DelegatedUser};
use muster_model::builtin_roles::UnitPermissions;
use muster_model::records::certificate::{ADMISSIONS_DIR, REVOCATIONS_DIR};
use muster_model::records::reboot::RebootGroup;
use muster_model::{
    ASSIGNMENTS_DIR, HEARTBEATS_DIR, LOCKSMITH_DIR, MACHINE_SETTINGS_DIR, MACHINES_DIR, PLACEMENTS_DIR,
    REBOOT_DIR, REFUSED_MACHINES_DIR, SCHEDULER_LEASE_KEY, UNITS_DIR,
};

use super::error::ApiError;

/// Store directories whose contents the dashboard's event stream shows. A user needs read permission on all of them to
/// open the stream.
const EVENT_STREAM_DIRS: [&str; 10] = [
    HEARTBEATS_DIR,
    UNITS_DIR,
    PLACEMENTS_DIR,
    MACHINES_DIR,
    ASSIGNMENTS_DIR,
    MACHINE_SETTINGS_DIR,
    REFUSED_MACHINES_DIR,
    REBOOT_DIR,
    ADMISSIONS_DIR,
    REVOCATIONS_DIR,
];
/// Timeout for the request with which `muster ui` asks the store for the user's permissions on a key.
const PERMISSION_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// How the dashboard reaches the store.
pub(crate) enum DashboardBackend {
    /// The dashboard runs in a store node.
    Node(Arc<dyn DashboardCaller>),
    /// The dashboard runs in `muster ui`.
    Remote(Client),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum SignInMethod {
    Password,
    Certificate,
    Link,
    /// Access control is off.
    Open,
}

#[derive(Clone)]
pub(crate) enum Account {
    Delegated(Arc<dyn DelegatedUser>, SignInMethod),
    /// An account that uses the client credentials with which `muster ui` was started.
    Configured {
        client: Client,
        user: Option<String>,
    },
}

pub(crate) struct StoreConnection {
    client: Client,
    /// In a store node, the task that serves the client's private port.
    _server: Option<AbortOnDropHandle<()>>,
}

/// A user's rights, used only to choose which controls the page shows. The store still checks each request.
#[derive(Default, Serialize)]
pub(crate) struct UiPermissions {
    read: bool,
    units: bool,
    machines: bool,
    reboots: bool,
}

impl StoreConnection {
    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    fn remote(client: &Client) -> Self {
        Self { client: client.clone(), _server: None }
    }

    async fn local(caller: &dyn DashboardCaller, user: Arc<dyn DelegatedUser>) -> Result<Self, ApiError> {
        let opened = user.open_port(caller.address()).await.and_then(|port| {
            Ok(Self {
                client: Client::new(&port.settings).map_err(io::Error::other)?,
                _server: Some(port.server),
            })
        });
        opened.map_err(|error| {
            ApiError::unavailable(format!("cannot connect to the store over loopback: {error}"))
        })
    }
}

impl DashboardBackend {
    pub(crate) fn is_plain_http_on_loopback(&self) -> bool {
        match self {
            Self::Node(caller) => caller.is_plain_http_on_loopback(),
            Self::Remote(_) => true,
        }
    }

    pub(crate) async fn connect(&self, account: &Account) -> Result<StoreConnection, ApiError> {
        match (self, account) {
            (Self::Node(caller), Account::Delegated(user, _)) => {
                StoreConnection::local(&**caller, user.clone()).await
            }
            (_, Account::Configured { client, .. }) => Ok(StoreConnection::remote(client)),
            (Self::Remote(_), Account::Delegated(..)) => Err(ApiError::unauthorized("sign in first")),
        }
    }

    /// Opens the store connection that reads the cluster state for all open dashboard pages. In a store node, the
    /// connection authenticates as the node, not as a signed-in user.
    pub(crate) async fn open_shared_connection(&self) -> Result<StoreConnection, ApiError> {
        match self {
            Self::Node(caller) => StoreConnection::local(&**caller, caller.node_identity()).await,
            Self::Remote(client) => Ok(StoreConnection::remote(client)),
        }
    }
}

impl Account {
    pub(crate) fn name(&self) -> Option<&str> {
        match self {
            Self::Delegated(user, _) => user.name(),
            Self::Configured { user, .. } => user.as_deref(),
        }
    }

    pub(crate) fn method(&self) -> SignInMethod {
        match self {
            Self::Delegated(_, method) => *method,
            Self::Configured { .. } => SignInMethod::Link,
        }
    }

    pub(crate) fn is_valid(&self) -> bool {
        match self {
            Self::Delegated(user, _) => user.is_valid(),
            Self::Configured { .. } => true,
        }
    }

    /// Returns the user's permissions on `key`. `muster ui` assumes full access if the store does not report the
    /// permissions. This is safe, because the store still checks each request against the user's credentials.
    pub(crate) async fn permissions(&self, key: &str) -> UnitPermissions {
        match self {
            Self::Delegated(user, _) => UnitPermissions {
                read: user.may_access_key(key, false, false),
                write: user.may_access_key(key, false, true),
            },
            Self::Configured { client, .. } => {
                match tokio::time::timeout(PERMISSION_QUERY_TIMEOUT, client.own_permissions(key)).await {
                    Ok(Ok(Some(permissions))) => permissions,
                    _ => UnitPermissions { read: true, write: true },
                }
            }
        }
    }

    /// Returns the key patterns that a user without access to all keys may read. `muster ui` cannot ask for them, and
    /// assumes those of a viewer.
    pub(crate) fn read_patterns(&self) -> Vec<String> {
        match self {
            Self::Delegated(user, _) => user.read_patterns(),
            Self::Configured { .. } => EVENT_STREAM_DIRS.iter().map(|dir| format!("{dir}*")).collect(),
        }
    }

    pub(crate) async fn require_write_access(&self, key: &str) -> Result<(), ApiError> {
        match self.permissions(key).await.write {
            true => Ok(()),
            false => Err(ApiError::forbidden(format!(
                "user {} may not write {key}",
                self.name().unwrap_or("guest")
            ))),
        }
    }

    /// Returns whether the user may read all keys that the dashboard's event stream shows. Sends no request to the
    /// store. `muster ui` cannot know the permissions without a request, so there the result is always `true`.
    pub(crate) fn may_read_event_stream(&self) -> bool {
        let Self::Delegated(user, _) = self else { return true };
        EVENT_STREAM_DIRS.iter().all(|dir| user.may_access_key(dir, true, false))
            && user.may_access_key(&RebootGroup::default().semaphore_key(), false, false)
            && user.may_access_key(&format!("{LOCKSMITH_DIR}/groups/"), true, false)
            && user.may_access_key(SCHEDULER_LEASE_KEY, false, false)
    }

    pub(crate) async fn may_read_cluster(&self) -> bool {
        self.may_read_event_stream() && self.permissions(UNITS_DIR).await.read
    }

    pub(crate) async fn rights(&self) -> UiPermissions {
        let keys = [
            format!("{UNITS_DIR}/-"),
            format!("{MACHINE_SETTINGS_DIR}/-"),
            RebootGroup::default().pause_key(),
        ];
        let (read, units, machines, reboots) = tokio::join!(
            self.may_read_cluster(),
            self.permissions(&keys[0]),
            self.permissions(&keys[1]),
            self.permissions(&keys[2])
        );
        UiPermissions { read, units: units.write, machines: machines.write, reboots: reboots.write }
    }
}
