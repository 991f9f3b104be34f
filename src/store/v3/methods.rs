//! The table of all v3 methods: gRPC path, gateway routes and handler.

use futures_util::future::BoxFuture;

use muster_proto::{self as proto, Rpc, V3Error};

use super::call::V3Call;
use super::reply::{Reply, ResponseSender};
use super::requests::{RequestReader, RequestStream};
use super::services::{auth, cluster, concurrency, health, kv, lease, maintenance};
use super::{pieces, watch};
use crate::metrics::v3::CallLimitCategory;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MethodKind {
    Unary,
    ServerStream,
    BidiStream,
}

pub(crate) struct Method {
    /// gRPC path, such as `/etcdserverpb.KV/Put`.
    pub path: &'static str,
    /// Paths of the JSON gateway, below `/v3/`.
    pub routes: &'static [&'static str],
    pub kind: MethodKind,
    pub(super) run: for<'a> fn(&'a V3Call, &'a mut RequestReader) -> BoxFuture<'a, Result<Reply, V3Error>>,
}

/// Declares a unary method. The gRPC path is derived from the handler's request type. With `in_pieces`, the handler
/// returns a result with reserved memory, which is encoded while it is sent.
macro_rules! unary {
    (in_pieces $handler:path $(, $route:literal)*) => {
        unary!(@ $handler, pieces::reply $(, $route)*)
    };
    (@ $handler:path, $reply:path $(, $route:literal)*) => {
        Method {
            path: request_path(&$handler),
            routes: &[$($route),*],
            kind: MethodKind::Unary,
            run: |call, reader| Box::pin(async move {
                let request = reader.read_unary(call).await?;
                $reply(call, $handler(call, request).await?).await
            }),
        }
    };
    ($handler:path $(, $route:literal)*) => {
        unary!(@ $handler, pieces::reply_unchunked $(, $route)*)
    };
}

/// Declares a method that takes one request and streams its responses.
macro_rules! server_stream {
    ($path:expr, $handler:path $(, $route:literal)*) => {
        Method {
            path: $path,
            routes: &[$($route),*],
            kind: MethodKind::ServerStream,
            run: |call, reader| Box::pin(async move {
                let request = reader.read_unary(call).await?;
                Ok(spawn_stream!(call, $handler, request))
            }),
        }
    };
}

/// Declares a method whose requests and responses are both streams.
macro_rules! bidi_stream {
    ($path:expr, $handler:path $(, $route:literal)*) => {
        Method {
            path: $path,
            routes: &[$($route),*],
            kind: MethodKind::BidiStream,
            run: |call, reader| Box::pin(async move {
                let requests = RequestStream::new(std::mem::take(reader));
                Ok(spawn_stream!(call, $handler, requests))
            }),
        }
    };
}

/// Runs a streaming handler on the watchers' runtime.
macro_rules! spawn_stream {
    ($call:ident, $handler:path, $input:ident) => {{
        let call = $call.clone();
        Reply::spawn(&$call.store.runtimes().watchers, |pieces| async move {
            let out = ResponseSender::new(pieces, call.encoding);
            call.run_until_interrupted(Box::pin($handler(&call, $input, &out))).await
        })
    }};
}

/// All v3 methods. Lookups are linear, so the most frequently called come first.
pub(crate) static METHODS: &[Method] = &[
    unary!(in_pieces kv::range, "kv/range"),
    unary!(kv::put, "kv/put"),
    unary!(in_pieces kv::txn, "kv/txn"),
    unary!(in_pieces kv::delete_range, "kv/deleterange"),
    unary!(kv::compact, "kv/compaction"),
    bidi_stream!(proto::WatchRequest::PATH, watch::serve, "watch"),
    bidi_stream!(proto::LeaseKeepAliveRequest::PATH, lease::keep_alive, "lease/keepalive"),
    unary!(lease::grant, "lease/grant"),
    unary!(lease::revoke, "lease/revoke", "kv/lease/revoke"),
    unary!(in_pieces lease::time_to_live, "lease/timetolive", "kv/lease/timetolive"),
    unary!(in_pieces lease::leases, "lease/leases", "kv/lease/leases"),
    unary!(auth::authenticate, "auth/authenticate"),
    unary!(auth::enable, "auth/enable"),
    unary!(auth::disable, "auth/disable"),
    unary!(auth::status, "auth/status"),
    unary!(auth::add_user, "auth/user/add"),
    unary!(auth::get_user, "auth/user/get"),
    unary!(auth::list_users, "auth/user/list"),
    unary!(auth::delete_user, "auth/user/delete"),
    unary!(auth::change_password, "auth/user/changepw"),
    unary!(auth::grant_role, "auth/user/grant"),
    unary!(auth::revoke_role, "auth/user/revoke"),
    unary!(auth::add_role, "auth/role/add"),
    unary!(auth::get_role, "auth/role/get"),
    unary!(auth::list_roles, "auth/role/list"),
    unary!(auth::delete_role, "auth/role/delete"),
    unary!(auth::grant_permission, "auth/role/grant"),
    unary!(auth::revoke_permission, "auth/role/revoke"),
    unary!(cluster::list, "cluster/member/list"),
    unary!(cluster::add, "cluster/member/add"),
    unary!(cluster::remove, "cluster/member/remove"),
    unary!(cluster::update, "cluster/member/update"),
    unary!(cluster::promote, "cluster/member/promote"),
    unary!(maintenance::status, "maintenance/status"),
    unary!(maintenance::alarm, "maintenance/alarm"),
    unary!(maintenance::defragment, "maintenance/defragment"),
    unary!(maintenance::hash, "maintenance/hash"),
    unary!(maintenance::hash_kv, "maintenance/hashkv"),
    unary!(maintenance::move_leader, "maintenance/transfer-leadership"),
    unary!(maintenance::downgrade, "maintenance/downgrade"),
    server_stream!(proto::SnapshotRequest::PATH, maintenance::snapshot, "maintenance/snapshot"),
    unary!(concurrency::lock, "lock/lock"),
    unary!(concurrency::unlock, "lock/unlock"),
    unary!(concurrency::campaign, "election/campaign"),
    unary!(concurrency::proclaim, "election/proclaim"),
    unary!(concurrency::leader, "election/leader"),
    unary!(concurrency::resign, "election/resign"),
    server_stream!(proto::OBSERVE_PATH, concurrency::observe, "election/observe"),
    unary!(health::check),
    server_stream!(proto::HEALTH_WATCH_PATH, health::watch),
];

const fn request_path<Request: Rpc, Output>(
    _handler: &impl AsyncFn(&V3Call, Request) -> Output,
) -> &'static str {
    Request::PATH
}

/// Returns the gRPC path and the gateway routes of every method.
pub fn method_paths() -> impl Iterator<Item = (&'static str, &'static [&'static str])> {
    METHODS.iter().map(|method| (method.path, method.routes))
}

impl Method {
    pub(crate) fn from_grpc_path(path: &str) -> Option<&'static Self> {
        METHODS.iter().find(|method| method.path == path)
    }

    /// Finds the method for a gateway path without its `/v3/`.
    pub(crate) fn from_gateway_route(route: &str) -> Option<&'static Self> {
        METHODS.iter().find(|method| method.routes.contains(&route))
    }

    /// Whether a call of this method may last indefinitely. Shutdown cancels such calls and lets all others finish.
    pub(crate) fn is_long_running(&self) -> bool {
        self.kind != MethodKind::Unary
            || [proto::LockRequest::PATH, proto::CampaignRequest::PATH].contains(&self.path)
    }

    pub(crate) fn class(&self) -> CallLimitCategory {
        if self.is_health_check() || self.path == proto::AuthenticateRequest::PATH {
            CallLimitCategory::Anonymous
        } else if self.is_long_running() {
            CallLimitCategory::LongRunning
        } else {
            CallLimitCategory::Short
        }
    }

    pub(super) fn is_health_check(&self) -> bool {
        self.path.starts_with("/grpc.health.")
    }

    /// Returns the labels of the method's metrics: type, service and method.
    pub(crate) fn labels(&self) -> [&'static str; 3] {
        let kind = match self.kind {
            MethodKind::Unary => "unary",
            MethodKind::ServerStream => "server_stream",
            MethodKind::BidiStream => "bidi_stream",
        };
        let (service, name) = self.path[1..].split_once('/').unwrap_or_default();
        [kind, service, name]
    }
}
