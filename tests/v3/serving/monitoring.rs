//! The reported version, probes and metrics of current etcd releases.

use serde_json::json;

use super::{TIMEOUT, call, metric, put, wait_for};
use crate::common::store::Cluster;

#[test]
fn reported_version_follows_the_setting() {
    for (flags, version, series) in
        [(&[][..], "3.5.30", "3.5"), (&["--etcd-version=3.4.23"], "3.4.23", "3.4")]
    {
        let cluster = Cluster::start(1, flags);
        let (node, first) = (&cluster.nodes[0], format!("{series}.0"));
        assert_eq!(
            node.request("GET", "/version", None).json(),
            json!({"etcdserver": version, "etcdcluster": first})
        );
        let status = call(&node.url(), "maintenance/status", &json!({}));
        let fields = ["version", "storageVersion", "dbSizeQuota", "downgradeInfo"].map(|name| &status[name]);
        assert_eq!(json!(fields), json!([version, first, "2147483648", {}]));
        assert_eq!(metric(node, &format!("etcd_server_version{{server_version=\"{version}\"}}")), 1);
        assert_eq!(metric(node, &format!("etcd_cluster_version{{cluster_version=\"{series}\"}}")), 1);
    }
}

#[test]
fn hash_names_its_revision() {
    let cluster = Cluster::start(1, &[]);
    let url = cluster.nodes[0].url();
    assert_eq!([put(&url, "a", "1"), put(&url, "a", "2")], [2, 3]);
    let hashed = |revision: i64| {
        call(&url, "maintenance/hashkv", &json!({"revision": revision}))["hash_revision"].take()
    };
    assert_eq!([hashed(0), hashed(2)], ["3", "2"]);
}

#[test]
fn node_with_an_alarm_or_without_a_quorum_is_live_but_not_ready() {
    let mut cluster = Cluster::start(2, &[]);
    let [node, other] = &mut cluster.nodes[..] else { unreachable!() };
    let get = |path: &str| {
        let response = node.request("GET", path, None);
        format!("{} {}", response.status, response.text())
    };
    wait_for("readiness", TIMEOUT, || get("/readyz") == "200 ok\n");
    assert!(get("/livez/non_learner").starts_with("404 "));
    assert_eq!(node.request("POST", "/livez", None).status, 405);

    call(&node.url(), "maintenance/alarm", &json!({"action": "ACTIVATE", "memberID": 1, "alarm": "CORRUPT"}));
    assert!(get("/readyz").starts_with("503 [-]data_corruption failed: alarm activated: CORRUPT\n[+]"));
    other.kill();
    wait_for("the quorum to be lost", TIMEOUT, || get("/readyz/linearizable_read").starts_with("503 [-]"));
    assert_eq!(get("/readyz?exclude=data_corruption&exclude=linearizable_read"), "200 ok\n");
    assert_eq!(get("/livez?verbose"), "200 [+]serializable_read ok\nok\n");
}

#[test]
fn a_write_shows_in_the_metrics_of_etcds_dashboard() {
    let cluster = Cluster::start(2, &[]);
    let id = |index: usize| cluster.nodes[index].request("GET", "/v2/stats/self", None).json()["id"].take();
    let (sender, receiver) = (&cluster.nodes[0], &cluster.nodes[1]);
    put(&sender.url(), "a", &"x".repeat(100_000));
    assert!(metric(sender, &format!("etcd_network_peer_sent_bytes_total{{To={}}}", id(1))) > 100_000);
    assert!(metric(receiver, &format!("etcd_network_peer_received_bytes_total{{From={}}}", id(0))) > 100_000);
    assert!(metric(sender, "etcd_disk_backend_commit_duration_seconds_count") > 0);
    let labels = r#"{grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}"#;
    assert_eq!(metric(sender, &format!("grpc_server_handling_seconds_count{labels}")), 1);
}
