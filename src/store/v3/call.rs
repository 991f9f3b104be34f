//! One call of a v3 method, and what its handler can do with it.

use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hyper::HeaderMap;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use muster_keyspace::v3::V3View;
use muster_proto::{Code, ResponseHeader, V3Error};
use muster_trust::Certificate;

use super::caller::Caller;
use crate::metrics::v3::V3Metrics;
use crate::{Consistency, Store};

/// Length of the prefix of a gRPC message: a compression flag and the message's length.
pub(super) const GRPC_PREFIX_BYTES: usize = 5;

/// Number of consecutive checks that must find no leader before a long-running call is ended. Applies only if the
/// client sent the `hasleader` metadata. Requiring several checks lets the call survive an ordinary election.
const MAX_FAILED_LEADER_CHECKS: u32 = 3;
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    /// Protobuf messages, used by gRPC.
    Protobuf,
    /// JSON messages, used by the HTTP gateway.
    Json,
}

/// Whether the end of an HTTP/1 client's input cancels its current call. If not, a client may shut down its write side
/// and still get the response.
#[derive(Clone, Default)]
pub(crate) struct DisconnectFlag(pub Arc<AtomicBool>);

#[derive(Clone)]
pub(crate) struct V3Call {
    pub store: Arc<Store>,
    /// gRPC path of the called method. Calls through the JSON gateway use the gRPC path here too.
    pub method: &'static str,
    pub encoding: Encoding,
    /// gRPC metadata, or the HTTP headers of a gateway request.
    pub headers: HeaderMap,
    /// TLS certificate of the client. Set only if the listener uses a certificate's common name as the user name.
    pub certificate: Option<Arc<Certificate>>,
    pub peer: SocketAddr,
    /// Whether the call must fail while this node has no leader. Clients request this with the `hasleader` metadata.
    pub requires_leader: bool,
    /// Deadline of the call, derived from the client's `grpc-timeout` header.
    pub deadline: Option<Instant>,
    /// Cancelled when the connection begins to shut down.
    pub stop: CancellationToken,
    /// `None` for HTTP/2, on which a disconnect cancels every call.
    pub ends_on_disconnect: Option<DisconnectFlag>,
    /// Verified caller, or the reason why its credentials were rejected. Set before the handler runs.
    pub caller: OnceLock<Result<Caller, V3Error>>,
}

impl V3Call {
    pub(crate) fn header(&self, revision: i64) -> Option<ResponseHeader> {
        let node = self.store.node();
        let (identity, (raft_term, _)) = (node.identity(), node.term_and_last_index());
        Some(ResponseHeader { cluster_id: identity.cluster, member_id: identity.member, revision, raft_term })
    }

    /// Fills in the cluster id, member id and Raft term of a response header. The keyspace sets only the revision.
    pub(crate) fn fill_in_header(&self, header: &mut Option<ResponseHeader>) {
        *header = self.header(header.as_ref().map_or(0, |header| header.revision));
    }

    /// Returns a header with this node's current revision.
    pub(crate) fn current_header(&self) -> Option<ResponseHeader> {
        let revision = self.store.node().state().read().keyspace.v3().revision();
        self.header(revision)
    }

    /// Returns the caller, or the reason why its credentials were rejected.
    pub(super) fn caller(&self) -> Result<&Caller, V3Error> {
        self.caller.get().ok_or(V3Error::UserEmpty)?.as_ref().map_err(Clone::clone)
    }

    /// Returns a snapshot of this node's v3 keys and their history.
    pub(crate) fn view(&self) -> V3View {
        self.store.node().state().read().keyspace.v3().view_for_reads()
    }

    pub(crate) async fn wait_for_consistency(&self, consistency: Consistency) -> Result<(), V3Error> {
        Ok(self.store.wait_for_consistency(consistency).await?)
    }

    pub(super) fn metrics(&self) -> &V3Metrics {
        &self.store.metrics().v3
    }

    pub(super) fn max_request_bytes(&self) -> usize {
        self.store.v3_settings().max_request_bytes
    }

    pub(super) async fn run_until_deadline<T>(
        &self,
        work: impl Future<Output = Result<T, V3Error>>,
    ) -> Result<T, V3Error> {
        let exceeded = async {
            match self.deadline {
                Some(deadline) => tokio::time::sleep_until(deadline).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            result = work => result,
            () = exceeded => Err(V3Error::Other(Code::DeadlineExceeded, "context deadline exceeded".into())),
        }
    }

    /// Runs a long-running call until it ends, its deadline passes, the connection shuts down, or a required leader is lost.
    pub(super) async fn run_until_interrupted<T>(
        &self,
        work: impl Future<Output = Result<T, V3Error>>,
    ) -> Result<T, V3Error> {
        tokio::select! {
            biased;
            () = self.stop.cancelled() => Err(V3Error::Stopped),
            () = self.wait_for_leader_loss(), if self.requires_leader => Err(V3Error::NoLeader),
            result = self.run_until_deadline(work) => result,
        }
    }

    async fn wait_for_leader_loss(&self) {
        let mut checks_without_leader = 0;
        while checks_without_leader < MAX_FAILED_LEADER_CHECKS {
            tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
            let has_leader = self.store.node().healthy_leader().is_some();
            checks_without_leader = if has_leader { 0 } else { checks_without_leader + 1 };
        }
    }
}

/// Returns the error for a response whose kind does not match its request.
pub(super) fn unexpected_response() -> V3Error {
    V3Error::Other(Code::Internal, "the keyspace answered a different request".into())
}
