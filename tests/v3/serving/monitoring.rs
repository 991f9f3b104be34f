//! The reported version, probes and metrics of current etcd releases.

use serde_json::json;

use super::{call, put};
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
