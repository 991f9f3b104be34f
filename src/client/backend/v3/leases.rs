//! Implements v2 TTLs with v3 leases. Each file or directory with a TTL has its own lease.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};

use muster_base::clock::wall_time;
use muster_proto::{
    Bytes, DeleteRangeRequest, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest,
    LeaseRevokeRequest, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, V3Error,
};

use super::V3Backend;
use super::state::PathSnapshot;
use crate::grpc::V3ClientError;
use crate::response::KeyNode;

const MAX_CONCURRENT_LEASE_REQUESTS: usize = 32;
/// Timeout for the cleanup after a write, which removes unused leases and the key that marks a deletion (tombstone).
/// Anything left over expires with its TTL.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaseRenewalOutcome {
    /// The lease was renewed for this many seconds.
    Renewed(i64),
    /// The lease's TTL differs from the requested one. A lease's TTL cannot be changed, so the key needs a new lease.
    OtherTtl,
    /// The caller must read the key again. Either the key's lease no longer exists, or the renewal is unreliable
    /// because a deposed leader may have answered it.
    ReadAgain,
}

pub(super) fn set_remaining_ttl(node: &mut KeyNode, seconds: i64) {
    let expires_at = wall_time().checked_add(jiff::SignedDuration::from_secs(seconds));
    node.expiration = Some(format!("{:.0}", expires_at.unwrap_or(jiff::Timestamp::MAX)));
    node.ttl = Some(seconds);
}

/// Returns a lease's remaining TTL in seconds, rounded up as in the v2 API, or 0 if the lease has expired. The v3 value
/// in `lease` is rounded down.
pub(super) fn remaining_seconds(lease: &LeaseTimeToLiveResponse) -> i64 {
    lease.ttl.saturating_add(1).min(lease.granted_ttl).max(0)
}

fn lease_ttl_seconds(ttl: u64) -> i64 {
    ttl.try_into().unwrap_or(i64::MAX).max(1)
}

impl V3Backend {
    pub(super) async fn grant_lease(&self, ttl: u64) -> Result<LeaseGrantResponse, V3ClientError> {
        let granted = self.calls.call(LeaseGrantRequest { ttl: lease_ttl_seconds(ttl), id: 0 }).await?;
        if granted.ttl > lease_ttl_seconds(ttl) {
            self.min_lease_seconds.store(granted.ttl, Ordering::Relaxed);
        }
        Ok(granted)
    }

    /// Renews the lease `id`. `state` comes from a linearizable read of the key that has this lease.
    ///
    /// A leader renews a lease without asking a quorum, so a deposed leader could falsely report success. The reply is
    /// therefore trusted only if its Raft term is at least the term in `state`. A leader that is elected after that
    /// read resets every lease to its full TTL, so the lease cannot expire early.
    pub(super) async fn renew_lease(
        &self,
        id: i64,
        ttl: u64,
        state: &PathSnapshot,
    ) -> Result<LeaseRenewalOutcome, V3ClientError> {
        let renewed = match self.calls.call(LeaseKeepAliveRequest { id }).await {
            Err(error) if error.is(&V3Error::LeaseNotFound) => return Ok(LeaseRenewalOutcome::ReadAgain),
            outcome => outcome?,
        };
        let term = renewed.header.map_or(0, |header| header.raft_term);
        Ok(if renewed.ttl <= 0 || term < state.header.raft_term {
            LeaseRenewalOutcome::ReadAgain
        } else if renewed.ttl == lease_ttl_seconds(ttl).max(self.min_lease_seconds.load(Ordering::Relaxed)) {
            LeaseRenewalOutcome::Renewed(renewed.ttl)
        } else {
            LeaseRenewalOutcome::OtherTtl
        })
    }

    pub(super) async fn fetch_lease_ttls(
        &self,
        ids: BTreeSet<i64>,
    ) -> Result<BTreeMap<i64, LeaseTimeToLiveResponse>, V3ClientError> {
        let describe =
            |id| async move { Ok((id, self.calls.call(LeaseTimeToLiveRequest { id, keys: false }).await?)) };
        stream::iter(ids).map(describe).buffer_unordered(MAX_CONCURRENT_LEASE_REQUESTS).try_collect().await
    }

    /// Deletes the `tombstone` key, and revokes each of `leases` that has no keys left. A lease that belongs to another
    /// program may still have keys, and is kept.
    pub(super) async fn clean_up_tombstone_and_leases(
        &self,
        tombstone: Option<Bytes>,
        leases: BTreeSet<i64>,
    ) {
        let revoke_if_unused = |id| async move {
            let lease = self.calls.call(LeaseTimeToLiveRequest { id, keys: true }).await?;
            if lease.keys.is_empty() && lease.ttl >= 0 {
                self.calls.call(LeaseRevokeRequest { id }).await?;
            }
            Ok::<(), V3ClientError>(())
        };
        let cleanup = async {
            if let Some(key) = tombstone {
                self.calls.call(DeleteRangeRequest { key, ..Default::default() }).await?;
            }
            stream::iter(leases)
                .map(Ok)
                .try_for_each_concurrent(MAX_CONCURRENT_LEASE_REQUESTS, revoke_if_unused)
                .await
        };
        let outcome = tokio::time::timeout(CLEANUP_TIMEOUT, cleanup).await;
        if !matches!(outcome, Ok(Ok(()))) {
            tracing::debug!(?outcome, "cannot revoke an unused lease; it will expire");
        }
    }
}
