//! Who may compact the history, and its size limit.

use serde_json::json;

use crate::common::store::Cluster;
use crate::common::{TIMEOUT, wait_for};
use crate::v3::gateway::{Gateway, base64};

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

#[test]
fn history_limit_compacts_and_warns_only_if_it_overrides_the_retention() {
    for (mode, retention, should_warn) in
        [("periodic", "1", true), ("revision", "100", true), ("revision", "1", false)]
    {
        let flags = [
            "--v3-history-bytes=1048576",
            "--auto-compaction-mode",
            mode,
            "--auto-compaction-retention",
            retention,
        ];
        let mut cluster = Cluster::start(1, &flags);
        let node = &mut cluster.nodes[0];
        let put = json!({"key": base64("a"), "value": base64(&"x".repeat(200_000))}).to_string();
        (0..12).for_each(|_| assert_eq!(node.request("POST", "/v3/kv/put", Some(&put)).status, 200));
        let gateway = Gateway::new(node.url());
        let read =
            |revision: i64| gateway.error("kv/range", json!({"key": base64("b"), "revision": revision}));
        wait_for("a compaction", TIMEOUT, || read(5).contains("compacted"));
        assert_eq!(read(12), "");
        let warning = "raise v3_history_bytes";
        wait_for("the warning", TIMEOUT, || !should_warn || node.log().contains(warning));
        node.terminate();
        assert_eq!(node.log().matches(warning).count(), usize::from(should_warn), "{mode} {retention}");
    }
}
