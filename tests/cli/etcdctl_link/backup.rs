//! `etcdctl backup` copies a stopped node's data to seed a new cluster.

use std::process::{Command, Stdio};

use super::support::{Link, run_kv, text};
use crate::common::ports::free_ports;
use crate::common::store::Cluster;
use crate::common::{TIMEOUT, http, wait_for};

#[test]
fn new_cluster_starts_from_backup_of_stopped_node() {
    let (link, mut cluster) = (Link::new(), Cluster::start(3, &["--snapshot-count", "20"]));
    for n in 0..50 {
        cluster.nodes[0].request("PUT", &format!("/v2/keys/d/{n}"), Some(&format!("value={n}")));
    }
    cluster.nodes[0].request("PUT", "/v2/keys/t", Some("value=1&ttl=1000"));
    let listing = |url: &str| link.run_ok(url, &["--no-sync", "ls", "--sort", "-r"]);
    let keys = listing(&cluster.nodes[0].url());
    let data = cluster.directory().join("n0").display().to_string();
    let copy = link.directory().join("copy").display().to_string();

    let output = link.run("", &["backup", "--data-dir", &data, "--backup-dir", &copy]);
    assert_eq!(output.status.code(), Some(1), "a node is using it: {output:?}");
    assert!(!output.stderr.is_empty());
    cluster.nodes.iter_mut().for_each(|node| node.terminate());
    let output = link.run("", &["backup", "--data-dir", &data, "--backup-dir", &copy]);
    assert!(output.status.success() && output.stdout.is_empty(), "{output:?}");

    let ports = free_ports(2);
    let (client, peer) = (format!("http://127.0.0.1:{}", ports[0]), format!("http://127.0.0.1:{}", ports[1]));
    let mut node = Command::new(env!("CARGO_BIN_EXE_muster"))
        .args(["store", "--name", "alone", "--force-new-cluster", "--data-dir", &copy])
        .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
        .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
        .args(["--initial-cluster", &format!("alone={peer}")])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("the node starts");
    let seen = std::panic::catch_unwind(|| {
        wait_for("the copy to serve", TIMEOUT, || {
            http::request(&client, "GET", "/health", None).is_ok_and(|response| response.status == 200)
        });
        let members = link.run_ok(&client, &["--no-sync", "member", "list"]);
        (listing(&client), members, link.run_ok(&client, &["set", "/new", "1"]))
    });
    node.kill().expect("kill the process");
    node.wait().expect("the process exited");
    let (kept, members, written) = seen.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    assert_eq!(kept, keys);
    assert_eq!(members.lines().count(), 1, "{members}");
    assert!(
        members.contains(&format!("name=alone peerURLs={peer} clientURLs={client} isLeader=true")),
        "{members}"
    );
    assert_eq!(written, "1\n");
}

#[test]
fn invalid_backup_is_rejected_with_reason() {
    let link = Link::new();
    let directory = |name: &str| link.directory().join(name).display().to_string();
    let refused = |args: &[&str]| {
        let output = link.run("", &[&["backup"], args].concat());
        assert_eq!(output.status.code(), Some(1), "{args:?}");
        text(&output.stderr)
    };
    assert!(refused(&[]).contains("--data-dir"));
    let none = refused(&["--data-dir", "/no/such/folder", "--backup-dir", &directory("a")]);
    assert!(none.contains("/no/such/folder"), "{none}");
    std::fs::create_dir_all(link.directory().join("etcd/member/wal")).expect("create a directory");
    let foreign = refused(&["--data-dir", &directory("etcd"), "--backup-dir", &directory("a")]);
    assert!(foreign.contains("etcd's own etcdctl"), "{foreign}");
    let apart =
        refused(&["--data-dir", &directory("etcd"), "--backup-dir", &directory("a"), "--wal-dir", "/x"]);
    assert!(apart.contains("--wal-dir"), "{apart}");
    let output = run_kv(
        "http://127.0.0.1:1",
        &["backup", "--data-dir", &directory("etcd"), "--backup-dir", &directory("a")],
    );
    assert_eq!(output.status.code(), Some(1));
}
