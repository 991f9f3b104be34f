//! Moving data from etcd: snapshots, `make-mirror`, and members that meet etcd's.

use std::path::Path;
use std::process::Stdio;

use serde_json::Value;

use super::{etcdctl, fail, grant_lease, kv, muster, run_with_input, succeed};
use crate::common::daemon::Daemon;
use crate::common::etcd::Etcd;
use crate::common::ports::free_ports;
use crate::common::store::Cluster;
use crate::common::{TIMEOUT, wait_for};

const ROOT: &str = "--user=root:secret";

/// Writes enough for a tree with branch and overflow pages, with a history and a lease. Returns the lease's id.
fn fill(url: &str) -> String {
    let run = |line: &str| succeed(etcdctl(url, &line.split(' ').collect::<Vec<_>>()));
    for batch in 0..5 {
        let puts: String = (0..120).map(|key| format!("put k/{batch}/{key} \"\\xff{key:0100}\"\n")).collect();
        assert!(run_with_input(etcdctl(url, &["txn"]), format!("\n{puts}\n\n").as_bytes()).status.success());
    }
    assert!(run_with_input(etcdctl(url, &["put", "large"]), &[7; 300_000]).status.success());
    let lease = grant_lease(url, "900");
    for line in ["put a 1", "put a 2", "del k/1/ --prefix", "compaction 9 --physical", "put a 3", "del k/2/5"]
    {
        run(line);
    }
    run(&format!("put leased x --lease {lease}"));
    lease
}

/// Returns all keys with their revisions and leases.
fn dump(url: &str, flags: &[&str]) -> Value {
    let text = succeed(etcdctl(url, &[&["get", "", "--prefix", "-w", "json"], flags].concat()));
    serde_json::from_str::<Value>(&text).expect("JSON")["kvs"].take()
}

pub(super) fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

/// Starts a cluster whose members each restore `snapshot`.
fn start_from(snapshot: &str, members: usize) -> Cluster {
    Cluster::start_prepared(members, &[], |arguments| {
        let names = ["--name", "--data-dir", "--initial-cluster", "--initial-advertise-peer-urls"];
        let mut restore = muster("127.0.0.1:1", &["restore", "--keep-revision", snapshot]);
        restore.args(arguments.chunks(2).filter(|pair| names.contains(&pair[0].as_str())).flatten());
        succeed(restore);
    })
}

#[test]
fn a_snapshot_of_etcd_is_restored_whole() {
    let Some(etcd) = Etcd::start() else { return };
    let (source, directory) = (etcd.url(), tempfile::tempdir().expect("a directory"));
    let lease = fill(&source);
    for line in [
        "role add reader",
        "role grant-permission reader read k/ --prefix",
        "user add ann:pw",
        "user add certified --no-password",
        "user grant-role ann reader",
        "user add root:secret",
        "auth enable",
    ] {
        succeed(etcdctl(&source, &line.split(' ').collect::<Vec<_>>()));
    }
    let file = directory.path().join("etcd.db");
    let file = text(&file);
    succeed(kv(&source, &["snapshot", "save", file, ROOT]));
    let status = ["snapshot", "status", file, "-w", "json"];
    assert_eq!(succeed(kv(&source, &status)), succeed(etcdctl(&source, &status)));

    let (restored, running) = (start_from(file, 2), Cluster::start(1, &[]));
    succeed(muster(&running.nodes[0].url(), &["restore", "--yes", "--keep-revision", file]));
    for url in [restored.nodes[1].url(), running.nodes[0].url()] {
        for revision in ["--rev=0", "--rev=9", "--rev=11"] {
            assert!(dump(&url, &[ROOT, revision]) == dump(&source, &[ROOT, revision]), "{revision}");
        }
        assert!(fail(kv(&url, &["get", "a", "--rev=8", ROOT]), 1).contains("compacted"));
        for line in ["user list", "user get ann --detail", "lease list"] {
            let words: Vec<&str> = line.split(' ').chain([ROOT]).collect();
            assert_eq!(succeed(etcdctl(&url, &words)), succeed(etcdctl(&source, &words)));
        }
        succeed(kv(&url, &["get", "k/0/0", "-u", "ann:pw"]));
        assert!(fail(kv(&url, &["get", "a", "-u", "ann:pw"]), 1).contains("permission denied"));
        succeed(kv(&url, &["lease", "revoke", &lease, ROOT]));
        assert_eq!(succeed(kv(&url, &["get", "leased", ROOT])), "");
    }
}

#[test]
fn a_damaged_snapshot_is_rejected_without_a_crash() {
    let Some(etcd) = Etcd::start() else { return };
    let directory = tempfile::tempdir().expect("a directory");
    let (file, data_dir) = (directory.path().join("etcd.db"), directory.path().join("data"));
    fill(&etcd.url());
    succeed(etcdctl(&etcd.url(), &["snapshot", "save", text(&file)]));
    let whole = std::fs::read(&file).expect("the snapshot");
    let restore = |bytes: &[u8], flags: &[&str]| {
        std::fs::write(&file, bytes).expect("a file");
        kv(
            "127.0.0.1:1",
            &[&["snapshot", "restore", text(&file), "--data-dir", text(&data_dir)], flags].concat(),
        )
    };
    let (database, skip) = (&whole[..whole.len() - 32], ["--skip-hash-check"]);
    let mut flipped = whole.clone();
    flipped[whole.len() / 2] ^= 1;
    assert!(fail(restore(&flipped, &skip), 1).contains("SHA-256 does not match"));
    assert!(fail(restore(database, &[]), 1).contains("missing hash"));
    assert!(fail(restore(&database[..8192], &skip), 1).contains("cut off"));
    // Each offset is in one field of a page's header or of its first element.
    let page_bytes = u32::from_le_bytes(*database[24..].first_chunk().expect("a page size")) as usize;
    for offset in [0, 8, 11, 15, 23, 27, 31] {
        let mut damaged = database.to_vec();
        damaged.chunks_mut(page_bytes).skip(2).for_each(|page| page[offset] ^= 0x7f);
        assert!(fail(restore(&damaged, &skip), 1).contains("is damaged"), "offset {offset}");
    }
    assert!(!data_dir.exists());
    succeed(restore(database, &skip));
}

#[test]
fn a_snapshot_of_muster_holds_both_keyspaces() {
    let cluster = Cluster::start(1, &[]);
    let (url, file) = (cluster.nodes[0].url(), cluster.directory().join("muster.db"));
    succeed(kv(&url, &["put", "a", "three"]));
    succeed(muster(&url, &["kv", "set", "/a", "two"]));
    succeed(kv(&url, &["snapshot", "save", text(&file)]));
    assert!(succeed(kv(&url, &["snapshot", "status", text(&file)])).contains(", 2, 2, "));
    let restored = start_from(text(&file), 1);
    assert_eq!(succeed(kv(&restored.nodes[0].url(), &["get", "a"])), "a\nthree\n");
    assert_eq!(succeed(muster(&restored.nodes[0].url(), &["kv", "get", "/a"])), "two\n");
}

#[test]
fn copy_and_mirror_move_the_keys_of_a_running_etcd() {
    let Some(etcd) = Etcd::start() else { return };
    let cluster = Cluster::start(1, &[]);
    let (source, url) = (etcd.url(), cluster.nodes[0].url());
    let lease = fill(&source);
    let summary = succeed(kv(&url, &["copy", "--from", &source]));
    assert_eq!(summary, "copied 482 keys and 1 lease, as of revision 13 of the source store\n");
    let values =
        |url: &str, prefix| succeed(kv(url, &["get", "--prefix", prefix, "--hex", "--print-value-only"]));
    assert!(values(&url, "") == values(&source, ""));
    let time_to_live = succeed(kv(&url, &["lease", "timetolive", &lease, "--keys"]));
    assert!(time_to_live.contains("TTL(900s)") && time_to_live.contains("[leased]"), "{time_to_live}");

    let mut mirror = kv(&source, &["make-mirror", &url, "--prefix", "k/", "--dest-prefix", "m/"]);
    let log = cluster.directory().join("mirror.log");
    let _mirror = Daemon::start(mirror.stdin(Stdio::null()), &log);
    for change in [&["put", "other", "x"][..], &["put", "k/new", "x"], &["del", "k/", "--prefix"]] {
        succeed(kv(&source, change));
        wait_for("the mirror", TIMEOUT, || values(&url, "m/") == values(&source, "k/"));
    }
    let mentions_snapshot = || std::fs::read_to_string(&log).is_ok_and(|log| log.contains("with a snapshot"));
    assert!(!mentions_snapshot());
    succeed(kv(&source, &["put", &format!("k/lock/{lease}"), "", "--lease", &lease]));
    wait_for("the warning about locks", TIMEOUT, mentions_snapshot);
}

#[test]
fn a_member_whose_peer_is_etcd_says_so_and_does_not_start() {
    let Some(etcd) = Etcd::start() else { return };
    for state in ["new", "existing"] {
        let directory = tempfile::tempdir().expect("a directory");
        let [clients, peers, absent] = [0, 1, 2].map(|_| format!("http://127.0.0.1:{}", free_ports(1)[0]));
        let members = format!("a={peers},default={},c={absent}", etcd.peer_url());
        let mut store = muster(&clients, &["store", "--name", "a", "--data-dir", text(directory.path())]);
        store.args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients]);
        store.args(["--listen-peer-urls", &peers, "--initial-advertise-peer-urls", &peers]);
        store.args(["--initial-cluster", &members, "--initial-cluster-state", state]);
        let log = fail(store, 1);
        assert!(log.contains("the peer is etcd") && log.contains("muster help moving"), "{log}");
    }
}
