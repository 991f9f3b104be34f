//! Checks a v3 call's limits and credentials, then runs its handler. All gRPC and JSON gateway calls pass through here.

use muster_format::VERSION_0_2;
use muster_proto::{Code, V3Error};

use super::call::V3Call;
use super::methods::Method;
use super::reply::Reply;
use super::requests::RequestReader;
use crate::metrics::v3::CallLimitCategory;

/// Maximum number of short v3 calls (not streams, `Lock` or `Campaign`) in progress on one node. Health checks and
/// logins have a separate limit of the same size.
const MAX_CONCURRENT_SHORT_CALLS: u64 = 16_384;

/// Runs one v3 call. The gRPC or gateway handler must hold a [`super::CallMetricsGuard`] during the call, so that the call
/// counts toward the concurrency limits.
pub(crate) async fn dispatch(
    method: &Method,
    call: V3Call,
    reader: &mut RequestReader,
) -> Result<Reply, V3Error> {
    let running = async {
        check_call_limit(method, &call)?;
        if !method.is_health_check() {
            admit_call(&call).await?;
        }
        (method.run)(&call, reader).await
    };
    if method.is_long_running() {
        Box::pin(call.run_until_interrupted(running)).await
    } else {
        call.run_until_deadline(running).await
    }
}

async fn admit_call(call: &V3Call) -> Result<(), V3Error> {
    if call.requires_leader && Box::pin(call.store.node().healthy_leader_after_election()).await.is_none() {
        return Err(V3Error::NoLeader);
    }
    if call.store.node().state().cluster_version().current() < VERSION_0_2 {
        Box::pin(wait_for_cluster_version(call)).await?;
    }
    call.store.wait_for_startup_catch_up().await;
    let admitted = call.admit_caller().await;
    if let Err(error) = &admitted {
        Box::pin(call.audit_denial(error)).await;
    }
    admitted
}

fn check_call_limit(method: &Method, call: &V3Call) -> Result<(), V3Error> {
    let class = method.class();
    let limit = if class == CallLimitCategory::LongRunning {
        call.store.v3.max_watchers
    } else {
        MAX_CONCURRENT_SHORT_CALLS
    };
    if call.metrics().calls_in_progress(class).get().unsigned_abs() > limit {
        call.store.metrics().http.overload_rejections.inc();
        return Err(V3Error::TooManyRequests);
    }
    Ok(())
}

/// Waits briefly until the cluster version supports the v3 API.
///
/// # Errors
/// `Unavailable`, which clients retry, if the wait times out.
async fn wait_for_cluster_version(call: &V3Call) -> Result<(), V3Error> {
    if call.store.wait_for_cluster_version(VERSION_0_2).await.is_ok() {
        return Ok(());
    }
    if call.store.node().healthy_leader().is_none() {
        return Err(V3Error::NoLeader);
    }
    let reason = match call.store.member_below_version(VERSION_0_2) {
        _ if !call.store.is_member_published() => "this member is catching up with the cluster".into(),
        Some(name) => format!("member {name} has never started with this release; start or remove it"),
        None => "the leader has not raised the cluster version yet".into(),
    };
    Err(V3Error::Other(Code::Unavailable, format!("the v3 API is not available yet: {reason}")))
}
