//! Who may compact the history, and its size limit.

use serde_json::json;

use crate::common::store::Cluster;
use crate::gateway::{Gateway, base64};

#[test]
fn only_root_may_compact() {
    let cluster = Cluster::start(1, &[]);
    let anonymous = Gateway::new(cluster.nodes[0].url());
    anonymous.ok("kv/put", json!({"key": base64("a")}));
    anonymous.add_users();
    anonymous.ok("auth/enable", json!({}));
    let compact = |client: &Gateway| client.error("kv/compaction", json!({"revision": 2}));
    assert_eq!(compact(&anonymous), "etcdserver: user name is empty");
    assert_eq!(compact(&anonymous.login("ann", "a")), "etcdserver: permission denied");
    assert_eq!(compact(&anonymous.login("root", "r")), "");
}
