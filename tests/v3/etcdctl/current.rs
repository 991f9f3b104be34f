//! What Muster's etcdctl has beyond the output of etcdctl 3.4, which `comparison` checks.

use std::process::Stdio;

use serde_json::Value;

use super::{NO_SERVER, fail, kv, link, run_with_input, succeed, v3_link};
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

#[test]
fn a_unique_abbreviation_runs_its_command() {
    let cluster = Cluster::start(1, &[]);
    let url = cluster.nodes[0].url();
    for (line, output) in [
        ("user a bob:pw", "User bob created\n"),
        ("user del bob", "User bob deleted\n"),
        ("u l", ""),
        ("p get 1", "OK\n"),
        ("--consistency s -w simple g get", "get\n1\n"),
        ("compact 2", "compacted revision 2\n"),
    ] {
        assert_eq!(succeed(v3_link(&url, line)), output, "{line}");
    }
    assert_eq!(succeed(kv(&url, &["lea", "l"])), "found 0 leases\n");
}

#[test]
fn an_unknown_or_ambiguous_subcommand_fails() {
    let groups = "alarm auth check downgrade endpoint lease member role snapshot user help".split(' ');
    let others = ["user g bob", "de a", "user -- delete bob", "-- put a 1", "", "lease ", "help user nope"];
    for line in groups.map(|group| format!("{group} nope")).chain(others.map(String::from)) {
        assert!(fail(v3_link(NO_SERVER, &line), 1).contains("unknown command"), "{line}");
    }
    fail(link(NO_SERVER, "etcdctl user nope"), 3);
    fail(link(NO_SERVER, "etcdctl lease nope"), 1);
    assert!(succeed(v3_link(NO_SERVER, "user")).contains("grant-role"));
}

#[test]
fn the_api_follows_the_variable_the_command_line_and_the_setting() {
    let cluster = Cluster::start(1, &[]);
    let command = |line: &str| link(&cluster.nodes[0].url(), &format!("etcdctl {line}"));
    let v2 = |line: &str| command(&format!("--timeout 60s --total-timeout 60s {line}"));
    assert_eq!(succeed(command("put a three")), "OK\n");
    succeed(v2("set a two"));
    assert_eq!(succeed(v2("get a")), "two\n");
    for line in ["get a --prefix", "get --prefix a", "-w simple get a"] {
        assert_eq!(succeed(command(line)), "a\nthree\n", "{line}");
    }
    // Only the help of v2 has this heading.
    let is_v2 = |command| succeed(command).contains("USAGE:");
    for line in ["get", "user grant", "role revoke", "member list", "-u put get", "--debug watch", "auth"] {
        assert!(is_v2(command(&format!("{line} -h"))), "{line}");
    }
    for line in ["user del -h", "auth status -h", "help put", "--cacert f member list -h", "snapshot"] {
        assert!(!is_v2(command(line)), "{line}");
    }
    let file = cluster.directory().join("client.toml");
    for (setting, variable, expects_v2) in [(3, "", false), (3, "2", true), (2, "3", false), (4, "", true)] {
        std::fs::write(&file, format!("[client]\netcdctl_api = {setting}")).expect("a file");
        let mut get = command("get -h");
        get.env("MUSTER_CONFIG", &file).env("ETCDCTL_API", variable);
        assert_eq!(is_v2(get), expects_v2, "{setting} {variable}");
    }
}
