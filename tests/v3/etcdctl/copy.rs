//! `muster kv copy`, on both APIs.

use std::process::Command;

use serde_json::Value;

use super::moving::text;
use super::native::Background;
use super::{etcdctl, fail, grant_lease, kv, muster, succeed};
use crate::common::etcd::Etcd;
use crate::common::store::Cluster;

fn copy_v2(source: &Cluster, destination: &Cluster) -> Command {
    muster(&destination.nodes[0].url(), &["kv", "copy", "--from", &source.nodes[0].url()])
}

/// Sends a v2 request, and returns the node of the response.
fn v2_node(cluster: &Cluster, method: &str, target: &str) -> Value {
    let response = cluster.nodes[0].request(method, &format!("/v2/keys{target}"), None);
    assert!(response.status < 300, "{}", response.text());
    serde_json::from_str::<Value>(&response.text()).expect("JSON")["node"].take()
}

#[test]
fn each_copy_gives_an_expiring_directory_the_ttl_of_the_source() {
    let [source, destination] = [(); 2].map(|()| Cluster::start(1, &[]));
    for (query, hours) in [
        ("ttl=5000", Some(1)),
        ("prevExist=true&ttl=9000", Some(2)),
        ("prevExist=true", None),
        ("prevExist=true&ttl=5000", None),
    ] {
        v2_node(&source, "PUT", &format!("/d?dir=true&{query}"));
        succeed(copy_v2(&source, &destination));
        assert_eq!(v2_node(&destination, "GET", "/d")["ttl"].as_u64().map(|ttl| ttl / 3600), hours);
    }
}

#[test]
fn a_new_in_order_key_sorts_after_the_copied_ones() {
    let [source, destination] = [(); 2].map(|()| Cluster::start(1, &[]));
    let bump = |cluster: &Cluster, amount: &str| {
        let file = cluster.directory().join(amount);
        cluster.nodes[0].muster(&["backup", text(&file)]);
        cluster.nodes[0].muster(&[
            "restore",
            text(&file),
            "--yes",
            "--bump-revision",
            amount,
            "--mark-compacted",
        ]);
    };
    let post = |cluster: &Cluster| v2_node(cluster, "POST", "/q")["key"].as_str().expect("a key").to_owned();
    v2_node(&source, "PUT", "/ids/10000000000000000000");
    bump(&source, "1000");
    let copied = post(&source);
    // etcd cannot raise its index in one step.
    let Some(etcd) = Etcd::start() else { return };
    let copy_to_etcd = || muster(&etcd.url(), &["kv", "copy", "--from", &source.nodes[0].url()]);
    succeed(copy_to_etcd());
    succeed(muster(&etcd.url(), &["kv", "mk", "--in-order", "/q", "x"]));
    let queue = succeed(muster(&etcd.url(), &["kv", "ls", "--sort", "/q"]));
    assert_eq!(queue.lines().position(|key| key == copied), Some(0), "{queue}");

    bump(&source, "1000000");
    let copied = post(&source);
    assert!(fail(copy_to_etcd(), 1).contains("would sort before them"));
    assert_eq!(fail(copy_v2(&source, &destination), 0), "");
    assert!(post(&destination) > copied);
}

#[test]
fn a_v2_watch_that_resumes_from_the_source_must_read_again() {
    let [source, mut destination] = [(); 2].map(|()| Cluster::start(1, &["--snapshot-count", "5"]));
    // The second copy finds the destination ahead.
    for writes_at_destination in [0, 100] {
        (0..20).for_each(|_| drop(v2_node(&source, "PUT", "/a?value=1")));
        (0..writes_at_destination).for_each(|_| drop(v2_node(&destination, "PUT", "/muster/own?value=1")));
        let seen = v2_node(&source, "GET", "/a")["modifiedIndex"].as_u64().expect("an index");
        succeed(copy_v2(&source, &destination));
        // The journal outlasts a restart, and must not serve the watch either.
        (0..10).for_each(|_| drop(v2_node(&destination, "PUT", "/muster/own?value=1")));
        destination.nodes[0].terminate();
        destination.nodes[0].start();
        let watch = |index: u64| {
            destination.nodes[0]
                .request("GET", &format!("/v2/keys/a?wait=true&waitIndex={index}"), None)
                .json()
        };
        assert_eq!(watch(seen + 1)["errorCode"], 401);
        assert!(watch(seen + 2)["node"]["modifiedIndex"].as_u64() > Some(seen));
    }
}

#[test]
fn a_v3_watch_from_the_source_is_cancelled_and_an_open_one_continues() {
    let Some(etcd) = Etcd::start() else { return };
    let mut cluster = Cluster::start(1, &["--snapshot-count", "5"]);
    let (source, url) = (etcd.url(), cluster.nodes[0].url());
    (0..30).for_each(|_| drop(succeed(etcdctl(&source, &["put", "a", "1"]))));
    succeed(kv(&url, &["put", "own", "before"]));
    let open = Background::start(etcdctl(&url, &["watch", "own", "--rev", "1"]));
    open.wait_for_output("before");

    for prefix in ["a", "", "z"] {
        assert!(fail(kv(&url, &["copy", "--from", &source, prefix]), 0).contains("--discard-history"));
        assert!(succeed(kv(&url, &["get", "own", "--rev", "2"])).contains("before"));
    }
    let copy = ["copy", "--from", &source, "--discard-history", "a"];
    assert!(succeed(kv(&url, &copy)).contains("as of revision 31 "));
    succeed(kv(&url, &["put", "own", "after"]));
    open.wait_for_output("after");
    (0..10).for_each(|_| drop(succeed(kv(&url, &["put", "filler", "x"]))));
    cluster.nodes[0].terminate();
    cluster.nodes[0].start();
    assert!(fail(etcdctl(&url, &["watch", "a", "--rev", "32"]), 5).contains("compacted"));
    let copied: Value = serde_json::from_str(&succeed(kv(&url, &["get", "a", "-w", "json"]))).expect("JSON");
    assert!(copied["kvs"][0]["mod_revision"].as_i64() > Some(31), "{copied}");
}

#[test]
fn keys_that_the_source_lacks_are_named_and_pruned() {
    let Some(etcd) = Etcd::start() else { return };
    let cluster = Cluster::start(1, &[]);
    let (source, url) = (etcd.url(), cluster.nodes[0].url());
    let records = ["/muster/flags/x", "/coreos.com/updateengine/rebootlock/semaphore"];
    for (api, write, remove) in [("2", "set", "rm"), ("3", "put", "del")] {
        let run = |url: &str, words: &[&str]| muster(url, &[&["kv", "--api", api], words].concat());
        for key in ["/jobs/1", "/jobs/2"] {
            succeed(run(&source, &[write, key, "value"]));
        }
        for key in records.into_iter().chain(["/other/key"]) {
            succeed(run(&url, &[write, key, "value"]));
        }
        let warnings = || {
            let printed = fail(run(&url, &["copy", "--from", &source, "/jobs"]), 0);
            assert_eq!(printed.contains("--discard-history"), api == "3", "{printed}");
            Vec::from_iter(
                printed.lines().filter(|line| !line.contains("--discard-history")).map(String::from),
            )
        };
        assert_eq!(warnings(), [""; 0]);
        succeed(run(&source, &[remove, "/jobs/1"]));
        let has = |key| run(&url, &["get", key]).output().is_ok_and(|got| got.stdout.ends_with(b"value\n"));
        assert_eq!(warnings(), ["muster: the source lacks /jobs/1; --prune removes it"]);
        assert!(has("/jobs/1"));
        let summary = succeed(run(&url, &["copy", "--from", &source, "--prune", "/jobs/"]));
        assert!(summary.ends_with("removed 1 key that the source lacks\n"), "{summary}");
        assert!(!has("/jobs/1") && has("/jobs/2") && has("/other/key"));
        assert!(fail(run(&url, &["copy", "--from", &source, "--prune"]), 0).contains("removed /other/key\n"));
        assert!(!has("/other/key") && has("/jobs/2") && records.into_iter().all(has));
    }
}

#[test]
fn a_copy_prunes_nothing_if_it_may_have_met_the_wrong_api() {
    let [without_v2, empty, destination] =
        [&["--enable-v2=false"][..], &[], &[]].map(|flags| Cluster::start(1, flags));
    let url = destination.nodes[0].url();
    succeed(kv(&url, &["put", "/apple", "own"]));
    succeed(muster(&url, &["kv", "set", "/apple", "own"]));
    succeed(muster(&empty.nodes[0].url(), &["kv", "mkdir", "/queue"]));
    let roots = ["/", "", "//", "/.", "/a/.."].map(|root| (&empty, root, "would remove every key"));
    for (source, key, advice) in roots.into_iter().chain([(&without_v2, "/app", "pass /app/")]) {
        let copy = muster(&url, &["kv", "copy", "--from", &source.nodes[0].url(), "--prune", key]);
        assert!(fail(copy, 1).contains(advice));
    }
    assert!(succeed(kv(&url, &["get", "/apple"])).contains("own"));
    assert_eq!(succeed(muster(&url, &["kv", "get", "/apple"])), "own\n");
}

#[test]
fn a_copy_from_a_protected_store_into_an_open_one_needs_consent() {
    let Some(etcd) = Etcd::start() else { return };
    let cluster = Cluster::start(1, &["--enable-v2=false"]);
    let (source, url) = (etcd.url(), cluster.nodes[0].url());
    for line in ["put a 1", "user add root:r", "auth enable"] {
        succeed(etcdctl(&source, &Vec::from_iter(line.split(' '))));
    }
    let copy = ["copy", "--from", &source, "--from-user", "root:r", "-u", "root:other"];
    assert!(fail(kv(&url, &copy), 1).contains("users and roles are not copied"));
    succeed(kv(&url, &[&copy[..], &["--yes"]].concat()));
    for line in ["user add root:other", "auth enable"] {
        succeed(kv(&url, &Vec::from_iter(line.split(' '))));
    }
    assert_eq!(fail(kv(&url, &copy), 0), "");
    succeed(kv(&url, &["copy", "--from", &source.replace("://", "://root:%72@"), "-u", "root:other"]));
    assert!(fail(kv(&url, &["get", "a", "--rev", "2", "-u", "root:other"]), 1).contains("compacted"));
}

#[test]
fn a_copy_that_reads_nothing_gives_advice_that_works() {
    let [source, destination] = [(); 2].map(|()| Cluster::start(1, &[]));
    assert!(fail(copy_v2(&source, &destination), 1).contains("--api 3"));
    succeed(muster(&source.nodes[0].url(), &["kv", "set", "/a", "1"]));
    for line in ["user add root:r", "auth enable", "-u root:r role remove guest"] {
        let mut command = super::link(&source.nodes[0].url(), &format!("etcdctl {line}"));
        command.env("ETCDCTL_API", "2");
        succeed(command);
    }
    assert!(fail(copy_v2(&source, &destination), 4).contains("USER:PASSWORD@"));
    let from = source.nodes[0].url().replace("://", "://root:r@");
    let warnings = fail(muster(&destination.nodes[0].url(), &["kv", "copy", "--from", &from]), 1);
    assert!(warnings.contains("users and roles are not copied"), "{warnings}");
}

#[test]
fn each_copy_keeps_the_order_of_a_locks_queue() {
    let [source, destination] = [(); 2].map(|()| Cluster::start(1, &[]));
    let (source, url) = (source.nodes[0].url(), destination.nodes[0].url());
    let leases = [(); 3].map(|()| grant_lease(&source, "900"));
    let queue =
        |url: &str| succeed(kv(url, &["get", "l/", "--prefix", "--sort-by=CREATE", "--order=ASCEND"]));
    // Not every library ends its keys with the lease's id.
    for (order, suffix) in [([2, 0, 1], "-x"), ([2, 0, 1], ""), ([0, 1, 2], ""), ([2, 1, 0], "")] {
        succeed(kv(&source, &["del", "l/", "--prefix"]));
        for lease in order.map(|position| leases[position].trim_start_matches('0')) {
            succeed(kv(&source, &["put", &format!("l/{lease}{suffix}"), "x", "--lease", lease]));
        }
        succeed(kv(&url, &["copy", "--from", &source, "--prune"]));
        assert_eq!(queue(&url), queue(&source));
    }
    let released = format!("l/{}", leases[2].trim_start_matches('0'));
    succeed(kv(&source, &["del", &released]));
    let warnings = fail(kv(&url, &["copy", "--from", &source]), 0);
    assert!(warnings.matches("the source lacks").count() == 1 && warnings.contains(&released), "{warnings}");

    for line in [
        "user add root:r",
        "user add w:w",
        "role add w",
        "role grant-permission w write l/ --prefix",
        "user grant-role w w",
        "auth enable",
    ] {
        succeed(kv(&url, &Vec::from_iter(line.split(' '))));
    }
    let copy = ["copy", "--from", &source, "l/", "-u", "w:w"];
    assert!(succeed(kv(&url, &copy)).contains("2 keys"));
    assert!(fail(kv(&url, &[&copy[..], &["--prune"]].concat()), 1).contains("cannot list the keys"));
    (0..80).for_each(|_| drop(succeed(kv(&source, &["put", "other", "x"]))));
    assert!(fail(kv(&url, &copy), 0).contains("that needs the role root"));
}
