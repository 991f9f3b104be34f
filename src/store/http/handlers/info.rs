//! Status endpoints: machines, statistics, version and health.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;
use tokio_util::bytes::Bytes;
use warp::http::StatusCode;
use warp::reply::Response;

use muster_base::util::collect::CollectMap;
use muster_keyspace::OperationCount;
use muster_raft::FollowerLatency;

use crate::http::response::{json, with_content_type};
use crate::{Consistency, Store};

/// How long `/health` waits for the quorum.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);

/// `GET /v2/machines`.
pub(crate) async fn serve_client_urls(store: &Store) -> Response {
    let mut urls: Vec<String> =
        store.members_after_catch_up().await.into_iter().flat_map(|member| member.client_urls).collect();
    urls.sort();
    with_content_type(StatusCode::OK, "text/plain; charset=utf-8", urls.join(", ").into())
}

/// `GET /v2/stats/self`.
pub(crate) fn serve_node_stats(store: &Store) -> Response {
    #[derive(Serialize)]
    #[serde(rename_all = "camelCase")]
    struct StatsResponseBody {
        name: String,
        id: String,
        state: &'static str,
        start_time: String,
        leader_info: LeaderInfo,
        recv_append_request_cnt: u64,
        #[serde(skip_serializing_if = "Option::is_none")]
        recv_pkg_rate: Option<f64>,
        #[serde(skip_serializing_if = "Option::is_none")]
        recv_bandwidth_rate: Option<f64>,
        send_append_request_cnt: u64,
        #[serde(skip_serializing_if = "Option::is_none")]
        send_pkg_rate: Option<f64>,
        #[serde(skip_serializing_if = "Option::is_none")]
        send_bandwidth_rate: Option<f64>,
    }
    #[derive(Serialize)]
    #[serde(rename_all = "camelCase")]
    struct LeaderInfo {
        leader: String,
        uptime: String,
        start_time: String,
    }
    let node = store.node();
    let (started, _) = store.started_at();
    let (leading_since, uptime) = node.statistics().last_leader_change();
    let (sent, received) = node.statistics().append_counts();
    let [sending, receiving] = node.statistics().append_rates();
    let page = StatsResponseBody {
        name: store.name().into(),
        id: format!("{:x}", node.identity().member),
        state: if node.is_leader() { "StateLeader" } else { "StateFollower" },
        start_time: started.to_string(),
        leader_info: LeaderInfo {
            leader: node.leader().map_or_else(String::new, |id| format!("{id:x}")),
            uptime: format!("{:.9}s", uptime.as_secs_f64()),
            start_time: leading_since.to_string(),
        },
        recv_append_request_cnt: received,
        recv_pkg_rate: receiving.map(|(messages, _)| messages),
        recv_bandwidth_rate: receiving.map(|(_, bytes)| bytes),
        send_append_request_cnt: sent,
        send_pkg_rate: sending.map(|(messages, _)| messages),
        send_bandwidth_rate: sending.map(|(_, bytes)| bytes),
    };
    json(StatusCode::OK, to_json(&page))
}

/// Serves `GET /v2/stats/leader`: follower latencies in milliseconds. Fails on a follower.
pub(crate) fn serve_leader_stats(store: &Store) -> Response {
    #[derive(Serialize)]
    struct StatsResponseBody {
        leader: String,
        followers: BTreeMap<String, FollowerStats>,
    }
    #[derive(Serialize)]
    struct FollowerStats {
        latency: LatencyMillis,
        counts: FollowerRequestCounts,
    }
    #[derive(Serialize)]
    #[serde(rename_all = "camelCase")]
    struct LatencyMillis {
        current: f64,
        average: f64,
        standard_deviation: f64,
        minimum: f64,
        maximum: f64,
    }
    #[derive(Serialize)]
    struct FollowerRequestCounts {
        fail: u64,
        success: u64,
    }
    let node = store.node();
    if !node.is_leader() {
        return json(StatusCode::FORBIDDEN, Bytes::from_static(b"{\"message\":\"not current leader\"}"));
    }
    let members = node.members();
    let followers =
        node.statistics().follower_latencies().into_iter().filter(|(id, _)| members.contains_key(id));
    let follower = |(id, latency): (u64, FollowerLatency)| {
        let FollowerLatency {
            current,
            average,
            minimum,
            maximum,
            failure_count: fail,
            success_count: success,
            ..
        } = latency;
        let standard_deviation = latency.standard_deviation();
        let latency = LatencyMillis { current, average, standard_deviation, minimum, maximum };
        (format!("{id:x}"), FollowerStats { latency, counts: FollowerRequestCounts { fail, success } })
    };
    let leader = format!("{:x}", node.identity().member);
    json(
        StatusCode::OK,
        to_json(&StatsResponseBody { leader, followers: followers.map(follower).collect_map() }),
    )
}

/// `GET /version`.
pub(crate) fn serve_version(store: &Store) -> Response {
    let version = store.v3_settings().etcd_version;
    let body = format!(r#"{{"etcdserver":"{version}","etcdcluster":"{}"}}"#, version.first_of_series());
    json(StatusCode::OK, body.into())
}

/// Returns whether all of these hold:
///
/// - A linearizable read succeeds.
/// - The node has published its name and client URLs to the cluster.
/// - None of its background tasks has panicked.
pub(crate) async fn is_serving(store: &Store) -> bool {
    let node = store.node();
    let read = tokio::time::timeout(
        node.timeouts().add_latency_allowance(HEALTH_TIMEOUT),
        store.wait_for_consistency(Consistency::Linearizable),
    );
    matches!(read.await, Ok(Ok(())))
        && store.is_member_published()
        && !node.state().panic_signal().is_raised()
}

/// `GET /health`.
pub(crate) async fn serve_health(store: &Store) -> Response {
    let is_healthy = is_serving(store).await;
    store.metrics().health_checks.count(is_healthy);
    if !is_healthy {
        let body = Bytes::from_static(b"{\"health\":\"false\"}\n");
        return with_content_type(StatusCode::SERVICE_UNAVAILABLE, "text/plain; charset=utf-8", body);
    }
    // Count one read in the store statistics, because etcd's health check reads the root key.
    store.count_gets(OperationCount { success: 1, fail: 0 });
    with_content_type(
        StatusCode::OK,
        "text/plain; charset=utf-8",
        Bytes::from_static(b"{\"health\":\"true\"}"),
    )
}

fn to_json(body: &impl Serialize) -> Bytes {
    // Serializing structs of strings and numbers cannot fail.
    serde_json::to_vec(body).unwrap_or_default().into()
}
