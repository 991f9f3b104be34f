//! What Muster's etcdctl has beyond the output of etcdctl 3.4, which `comparison` checks.

use std::process::Stdio;

use serde_json::Value;

use super::{fail, run_with_input, succeed, v3_link};
use crate::common::daemon::Daemon;
use crate::common::store::Cluster;
use crate::common::{TIMEOUT, wait_for};

fn parse(text: impl AsRef<[u8]>) -> Value {
    serde_json::from_slice(text.as_ref()).expect("JSON")
}

#[test]
fn the_key_and_member_flags_of_newer_versions_work() {
    let cluster = Cluster::start(1, &[]);
    let command = |line: &str| v3_link(&cluster.nodes[0].url(), line);
    for line in ["put a old", "put b B", "put a A"] {
        succeed(command(line));
    }
    for (flag, value) in
        [("min-create-rev=3", "B"), ("max-create-rev=2", "A"), ("min-mod-rev=4", "A"), ("max-mod-rev=3", "B")]
    {
        assert_eq!(succeed(command(&format!("get a z --print-value-only --{flag}"))).trim(), value);
    }
    succeed(command("put c 1 --max-request-bytes 6"));
    assert!(fail(command("put c 12 --max-request-bytes 6"), 1).contains("(7 vs. 6)"));
    assert!(fail(command("get a --max-recv-bytes 6"), 1).contains("received message larger"));
    let txn = parse(run_with_input(command("txn -w json"), b"\nget a\nput d 1\ndel c\n\n\n").stdout);
    for (index, (old, new)) in
        [("Range", "range"), ("Put", "put"), ("DeleteRange", "delete_range")].iter().enumerate()
    {
        let result = &txn["responses"][index]["Response"];
        let [old, new] = [format!("Response{old}"), format!("response_{new}")].map(|name| &result[name]);
        assert!(old == new && new["header"]["revision"].is_number(), "{txn}");
    }
    assert_eq!(succeed(command("del a c --range")), "2\n");
    let members = parse(succeed(command("member list --consistency l -w json --hex")));
    assert_eq!(members["members"][0]["ID"].as_str(), succeed(command("member list")).split(',').next());
    assert!(fail(command("downgrade validate 3.4"), 1).contains("cannot be downgraded"));
    assert!(fail(command("downgrade cancel"), 1).contains("no inflight"));
}

#[test]
fn an_endpoint_with_an_alarm_is_unhealthy() {
    let cluster = Cluster::start(1, &[]);
    let health = || v3_link(&cluster.nodes[0].url(), "endpoint health");
    assert!(succeed(health()).contains("is healthy"));
    let alarm = r#"{"action":"ACTIVATE","memberID":1,"alarm":"NOSPACE"}"#;
    cluster.nodes[0].request("POST", "/v3/maintenance/alarm", Some(alarm));
    assert!(fail(health(), 1).contains("Active Alarm(s): NOSPACE"));
}

#[test]
fn the_auth_and_mirror_flags_of_newer_versions_work() {
    let cluster = Cluster::start(1, &[]);
    let url = cluster.nodes[0].url();
    let command = |line: &str| v3_link(&url, line);
    let log_in = |body| cluster.nodes[0].request("POST", "/v3/auth/authenticate", Some(body));
    assert!(succeed(command("auth status")).starts_with("Authentication Status: false\nAuthRevision: "));
    assert!(run_with_input(command("user add ann --interactive=false"), b"\n").status.success());
    for line in ["put k/1 old", "put k/2 new", "user add root:pw", "user add bob:pw", "auth enable"] {
        succeed(command(line));
    }
    assert!(succeed(command("endpoint health --user bob:pw")).contains("is healthy"));
    assert_ne!(log_in(r#"{"name":"ann","password":""}"#).status, 200);
    let login = parse(log_in(r#"{"name":"root","password":"pw"}"#).body);
    let as_root = |line: &str| {
        command(&format!("{line} --auth-jwt-token {}", login["token"].as_str().expect("a token")))
    };
    assert_eq!(parse(succeed(as_root("auth status -w json")))["enabled"], true);
    assert!(fail(command("get a --auth-jwt-token wrong"), 1).contains("invalid auth token"));

    assert!(run_with_input(as_root("txn"), b"\nput k/3 x\nput k/4 x\n\n\n").status.success());
    let flags = "--prefix k/ --dest-prefix m/ --rev 3 --max-txn-ops 1 --dest-user root --dest-password pw";
    let mut mirror = as_root(&format!("make-mirror {url} {flags}"));
    let _mirror = Daemon::start(mirror.stdin(Stdio::null()), &cluster.directory().join("mirror.log"));
    wait_for("the mirror", TIMEOUT, || !succeed(as_root("get m/4")).is_empty());
    let mirrored = parse(succeed(as_root("get m/ --prefix -w json")));
    assert!(mirrored["count"] == 3 && mirrored["header"]["revision"] == 7, "{mirrored}");
}
