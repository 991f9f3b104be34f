//! What a restore does to v3 users and roles.

use serde_json::json;

use crate::common::store::Cluster;
use crate::v3::gateway::{Gateway, base64};

#[test]
fn a_cluster_with_its_own_ca_keeps_newer_v3_users_and_roles() {
    let cluster = Cluster::start(1, &[]);
    let (node, server) = (&cluster.nodes[0], Gateway::new(cluster.nodes[0].url()));
    let file = |name: &str| cluster.directory().join(name).display().to_string();
    let restore = |name: &str| node.muster(&["--timeout", "60s", "restore", &file(name), "--yes"]);
    let users = || server.ok("auth/user/list", json!({}))["users"].clone();
    node.muster(&["backup", &file("without-v3")]);
    server.ok("auth/user/add", json!({"name": "old", "password": "o"}));
    node.muster(&["backup", &file("with-v3")]);
    restore("without-v3");
    assert!(users().is_null(), "without a CA, the backup's users replace the live ones");

    node.request("PUT", "/v2/keys/muster/certificates/authority", Some("value={}"));
    server.add_users();
    for name in ["with-v3", "without-v3"] {
        node.request("PUT", "/v2/keys/newer", Some("value=1"));
        let printed = restore(name);
        assert_eq!(node.request("GET", "/v2/keys/newer", None).status, 404, "{printed}");
        assert_eq!(users(), json!(["ann", "old", "root"]), "{name}");
    }
    server.ok("auth/enable", json!({}));
    server.login("ann", "a").ok("kv/put", json!({"key": base64("a")}));
}
