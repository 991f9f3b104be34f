//! `muster status --watch`.

use std::process::Command;
use std::sync::{Arc, Mutex};

use crate::common::daemon::Daemon;
use crate::common::relay::{Relay, RelayAction};
use crate::common::store::Cluster;

#[test]
fn status_watch_follows_changes_without_listing_the_cluster_again() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    let reads = Arc::new(Mutex::new(Vec::new()));
    let log = reads.clone();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _context = runtime.enter();
    let relay = Relay::start(&node.url(), move |request| {
        if request.contains("/v2/keys/") && !request.contains("wait=true") {
            log.lock().unwrap().push(request.to_string());
        }
        RelayAction::Forward
    });
    // `Daemon` captures only standard error.
    let mut command = Command::new("sh");
    command.args(["-c", r#"exec "$0" "$@" >&2"#, env!("CARGO_BIN_EXE_muster")]);
    command.env("MUSTER_CONFIG", "/dev/null").args(["status", "--watch=50ms", "--endpoints", &relay.url]);
    let mut watch = Daemon::start(&mut command, &cluster.directory().join("status"));
    watch.wait_until("five refreshes that read one key each", || {
        reads.lock().unwrap().iter().rev().take_while(|request| request.contains("/semaphore")).count() > 5
    });

    node.muster(&[
        "kv",
        "set",
        "/muster/machines/m1/info",
        r#"{"id":"m1","hostname":"new-host","boot_id":"b"}"#,
    ]);
    watch.wait_for_log("new-host");
    node.muster(&["kv", "set", "/muster/settings/m1", r#"{"cordon":true}"#]);
    watch.wait_for_log("cordoned");
    node.muster(&["kv", "set", "/muster/heartbeats/new-service/m1", "{}"]);
    watch.wait_for_log("new-service");
    node.muster(&["reboot", "pause", "--reason", "new-pause"]);
    watch.wait_for_log("new-pause");
    node.muster(&["kv", "set", "/muster/budgets/b", "{"]);
    watch.wait_for_log("cannot parse /muster/budgets/b");

    // The error names the endpoint.
    relay.cut();
    watch.wait_for_log(&relay.url);
}
