//! Restoring snapshots into a new cluster, and the link `etcdutl`.

use std::process::Command;

use super::{NO_SERVER, fail, link, muster, succeed, v3_link};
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
    let cluster = start_restored(&format!("muster restore --keep-revision {}", file.path().display()));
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

#[test]
fn a_bumped_revision_cancels_the_watches_of_the_old_cluster() {
    let (_cluster, _, file) = start_and_save();
    for restore in ["muster restore", "muster kv --api 3 snapshot restore"] {
        let restored = start_restored(&format!("{restore} {file} --bump-revision 1000 --mark-compacted"));
        let (node, url) = (&restored.nodes[0], restored.nodes[0].url());
        assert!(succeed(v3_link(&url, "put b 1 -w json")).contains(r#""revision":1004,"#));
        assert!(succeed(v3_link(&url, "get a -w json")).contains(r#""mod_revision":3,"#));
        for revision in [3, 10, 1002] {
            assert!(fail(v3_link(&url, &format!("watch a --rev {revision}")), 5).contains("compacted"));
        }
        assert_eq!(node.request("GET", "/v2/keys/a?wait=true&waitIndex=500", None).status, 400);
    }
}

#[test]
fn a_restore_into_another_running_cluster_repeats_no_revision_unnoticed() {
    let (_old, old_url, file) = start_and_save();
    let restore = |url: &str, flags: &str| {
        let output =
            link(url, format!("muster restore {file} --yes --endpoints {url} {flags}").trim_end()).output();
        let output = output.expect("muster runs");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    succeed(v3_link(&old_url, "lease grant 600"));
    let warnings = restore(&old_url, "");
    assert!(warnings.contains("can get a second holder"), "{warnings}");
    let plain = Cluster::start(1, &["--enable-v2=false"]);
    restore(&plain.nodes[0].url(), "");
    assert!(fail(v3_link(&plain.nodes[0].url(), "watch a --rev 4"), 5).contains("compacted"));

    let mut bumped = Cluster::start(1, &["--snapshot-count", "5"]);
    let url = bumped.nodes[0].url();
    restore(&url, "--bump-revision 1000 --mark-compacted");
    for _ in 0..10 {
        succeed(v3_link(&url, "put b 1"));
    }
    bumped.nodes[0].terminate();
    bumped.nodes[0].start();
    let found = succeed(v3_link(&url, "get a -w json"));
    assert!(found.contains(r#""mod_revision":3,"#) && found.contains(r#""revision":1013,"#), "{found}");
    for revision in [3, 10, 1002] {
        assert!(fail(v3_link(&url, &format!("watch a --rev {revision}")), 5).contains("compacted"));
    }
    assert_eq!(bumped.nodes[0].request("GET", "/v2/keys/a?wait=true&waitIndex=500", None).status, 400);
}

#[test]
fn a_bump_needs_both_flags_and_the_same_number_on_all_members() {
    let (_cluster, _, file) = start_and_save();
    let restore =
        |flags: &str| v3_link(NO_SERVER, &format!("snapshot restore {file} --data-dir {file}.d {flags}"));
    for flags in ["--bump-revision=5", "--mark-compacted", "--bump-revision=-5 --mark-compacted"] {
        fail(restore(flags), 128);
        fail(link(NO_SERVER, &format!("muster restore {file} --data-dir {file}.d {flags}")), 64);
    }
    fail(muster(NO_SERVER, &["restore", &file, "--yes", "--bump-revision=5"]), 64);
    for bump in [(1 << 61) - 3, i64::MAX] {
        assert!(fail(restore(&format!("--mark-compacted --bump-revision {bump}")), 1).contains("too large"));
    }
    let [first, same, other] = [5, 5, 6].map(|bump| {
        let output = succeed(restore(&format!("-w json --mark-compacted --bump-revision {bump}")));
        std::fs::remove_dir_all(format!("{file}.d")).expect("the data directory");
        serde_json::from_str::<serde_json::Value>(&output).expect("JSON")["cluster"].take()
    });
    assert!(first == same && first != other);
}

#[test]
fn a_restore_says_which_apis_are_open() {
    let (_cluster, url, file) = start_and_save();
    let run = |line: &str| muster(&url, &line.split(' ').chain(["-u", "root:pw"]).collect::<Vec<_>>());
    let stages: [(&[&str], _); 4] = [
        (&["kv user add root:pw"], Some("v2 and v3 APIs are open")),
        (&["kv --api 3 user add root:pw", "kv --api 3 auth enable"], Some("only the v3 user root")),
        (&["kv auth enable", "kv role grant guest --path /* --readwrite"], Some("role guest")),
        (&["kv role revoke guest --path /* --readwrite"], None),
    ];
    for (stage, (changes, warning)) in stages.into_iter().enumerate() {
        for line in changes.iter().copied().chain([&*format!("backup --force {file}")]) {
            succeed(run(line));
        }
        for line in [
            format!("restore {file} --yes"),
            format!("restore {file} --data-dir {file}.a{stage}"),
            format!("kv --api 3 snapshot restore {file} --data-dir {file}.b{stage}"),
        ] {
            let errors = fail(run(&line), 0);
            assert!(
                warning.map_or(!errors.contains(" open"), |text| errors.contains(text)),
                "{line}: {errors}"
            );
        }
    }
}

#[test]
fn a_terminal_gets_json_without_progress_text() {
    let (_cluster, _, file) = start_and_save();
    for line in ["kv --api 3 snapshot status -w json", "-o json backup --verify"] {
        let line = format!("'{}' --config /dev/null {line} {file}", super::binary());
        let mut terminal = Command::new("script");
        terminal.args(["-qec", &line, "/dev/null"]);
        let output = succeed(terminal);
        assert!(serde_json::from_str::<serde_json::Value>(&output).is_ok(), "{output:?}");
    }
}

#[test]
fn etcdutl_works_on_snapshots_and_stopped_nodes() {
    let (mut cluster, url, file) = start_and_save();
    let etcdutl = |line: &str| link(NO_SERVER, &format!("etcdutl {line}"));
    assert!(succeed(etcdutl(&format!("-w json snap stat {file}"))).contains(r#""revision":3,"totalKey":2,"#));
    let live = succeed(v3_link(&url, "endpoint hashkv --rev 2"));
    let (_, hash) = live.trim().split_once(", ").expect("two columns");
    assert_eq!(succeed(etcdutl(&format!("hashkv {file} --rev 2"))), format!("{hash}, 2, -1\n"));
    let mut restored = start_restored(&format!("etcdutl snapshot restore {file}"));
    assert_eq!(succeed(v3_link(&restored.nodes[0].url(), "get a")), "a\n2\n");

    succeed(muster(&url, &["kv", "set", "/a", "1"]));
    let [with_v2, without_v2] = [&mut cluster, &mut restored].map(|cluster| {
        let flag = format!("--data-dir={}", cluster.nodes[0].data_dir().display());
        fail(etcdutl(&format!("defrag {flag}")), 1);
        cluster.nodes[0].terminate();
        flag
    });
    assert!(fail(etcdutl(&format!("check v2store {with_v2}")), 1).contains("custom content"));
    succeed(etcdutl(&format!("check v2store {without_v2}")));
    succeed(etcdutl(&format!("backup {with_v2} --backup-dir {file}.copy")));
    succeed(etcdutl(&format!("defrag --data-dir {file}.copy")));
    assert!(succeed(etcdutl("completion bash --no-descriptions")).contains("hashkv"));
    for (line, status) in [("snapshot save x", 1), ("put a 1", 1), ("defrag", 1), ("migrate", 4)] {
        fail(etcdutl(line), status);
    }
}
