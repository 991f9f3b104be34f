//! Restoring snapshots into a new cluster, and the link `etcdutl`.

use std::process::Command;

use super::{NO_SERVER, fail, link, succeed, v3_link};
use crate::common::store::Cluster;

/// Starts a node whose data directory the command line `restore` creates.
fn start_restored(restore: &str) -> Cluster {
    Cluster::start_prepared(1, &[], |arguments| {
        let names = ["--name", "--data-dir", "--initial-cluster", "--initial-advertise-peer-urls"];
        let mut restore = link(NO_SERVER, restore);
        restore.args(arguments.chunks(2).filter(|pair| names.contains(&pair[0].as_str())).flatten());
        succeed(restore);
    })
}

/// Starts a node at revision 3, and returns it with its URL and the path of its snapshot.
fn start_and_save() -> (Cluster, String, String) {
    let cluster = Cluster::start(1, &[]);
    let (url, file) = (cluster.nodes[0].url(), format!("{}/snapshot", cluster.directory().display()));
    for line in ["put a 1", "put a 2", &format!("snapshot save {file}")] {
        succeed(v3_link(&url, line));
    }
    (cluster, url, file)
}

#[test]
fn a_snapshot_of_an_etcd_with_a_bumped_revision_is_restored() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    let sample = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/etcd-3.6-after-bump-revision.db.gz");
    std::fs::write(&file, Command::new("zcat").arg(sample).output().expect("zcat runs").stdout)
        .expect("a file");
    let cluster = start_restored(&format!("muster restore {}", file.path().display()));
    let keys = succeed(v3_link(&cluster.nodes[0].url(), "get  --prefix -w json"));
    assert!(keys.contains(r#""revision":1004,"#) && keys.contains(r#""count":2"#), "{keys}");
}

#[test]
fn a_snapshot_without_its_start_is_called_damaged() {
    let (_cluster, _, file) = start_and_save();
    let mut bytes = std::fs::read(&file).expect("the snapshot");
    bytes[..512].fill(0);
    std::fs::write(&file, bytes).expect("a file");
    assert!(fail(v3_link(NO_SERVER, &format!("snapshot status {file}")), 1).contains("expected sha256"));
}
