//! Restores, copies and the enabling of access control lose no key, no watch and no protection.

use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use muster_client::{PutOptions, WriteOp};

use crate::common::machines::client_with;
use crate::common::store::{Cluster, Node};
use crate::common::{TIMEOUT, wait_for};

fn command(node: &Node, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
    command.args(line.split(' ')).env("MUSTER_ENDPOINTS", node.url()).stdin(Stdio::null());
    command
}

#[track_caller]
fn expect(node: &Node, line: &str, succeeds: bool, part: &str) {
    let output = command(node, line).output().expect("muster runs");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() == succeeds && text.contains(part), "{line}: {}: {text}", output.status);
}

#[track_caller]
fn run_all(node: &Node, lines: &[&str]) {
    lines.iter().for_each(|line| expect(node, line, true, ""));
}

fn anonymous_write(node: &Node) -> u16 {
    node.request("PUT", "/v2/keys/muster/units/evil.service", Some("value=1")).status
}

#[track_caller]
fn assert_resumed_watches_fail(node: &Node) {
    expect(node, "kv --api 3 watch --rev 100 /a", false, "compacted");
    assert_eq!(node.request("GET", "/v2/keys/a?wait=true&waitIndex=100", None).status, 400);
}

#[test]
fn a_watch_that_resumes_after_a_recovery_fails() {
    let [mut old, new] = [(); 2].map(|()| Cluster::start(1, &[]));
    let backup = old.directory().join("backup").display().to_string();
    run_all(&old.nodes[0], &["kv set /a 1", "kv --api 3 put /a 1", &format!("backup {backup}")]);
    expect(&new.nodes[0], &format!("restore --yes {backup}"), true, "Restored");
    assert_resumed_watches_fail(&new.nodes[0]);

    let survivor = &mut old.nodes[0];
    survivor.terminate();
    survivor.add_arguments(&["--force-new-cluster"]);
    survivor.start();
    assert_resumed_watches_fail(survivor);
    survivor.terminate();
    survivor.start();
    assert!(survivor.log().contains("--force-new-cluster is ignored"));
}

#[test]
fn enabling_auth_closes_v2_and_a_restore_leaves_it_closed() {
    let scripts = [
        ["user add root:secret", "kv auth enable"],
        ["kv --api 3 user add root:secret", "kv --api 3 auth enable"],
    ];
    for script in scripts {
        let cluster = Cluster::start(1, &[]);
        let (node, backup) = (&cluster.nodes[0], cluster.directory().join("backup").display().to_string());
        run_all(node, &["kv set /a before", &format!("backup {backup}"), "kv set /a after"]);
        run_all(node, &script);
        assert_eq!(anonymous_write(node), 401, "{script:?}");
        expect(node, &format!("-u root:secret restore --yes {backup}"), true, "Restored");
        assert_eq!(anonymous_write(node), 401, "{script:?}");
        expect(node, "kv --api 3 put /a 1", false, "");
        expect(node, "-u root:secret kv get /a", true, "before");
    }
}

#[test]
fn a_prune_refuses_an_empty_source_and_a_prefix_that_covers_its_neighbors() {
    let [source, store] = [(); 2].map(|()| Cluster::start(1, &[]));
    let (node, from) = (&store.nodes[0], source.nodes[0].url());
    run_all(node, &["kv set /app/x 1", "kv --api 3 put /app2/x 1"]);
    for (api, root) in
        [2, 3].into_iter().flat_map(|api| ["", "/", "//", "/.", "/app/.."].map(|root| (api, root)))
    {
        // As a v3 prefix, `//` selects no key of this store.
        expect(
            node,
            &format!("kv --api {api} copy --from {from} --prune {root}"),
            (api, root) == (3, "//"),
            "",
        );
    }
    run_all(&source.nodes[0], &["kv --api 3 put /app/x 1"]);
    expect(node, &format!("kv --api 3 copy --from {from} --prune /app"), false, "pass /app/");
    expect(node, "kv get /app/x", true, "1");
    expect(node, "kv --api 3 get /app2/x", true, "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_prune_has_named_every_key_that_is_gone() {
    const COUNT: usize = 3000;
    let [source, store] = [(); 2].map(|()| Cluster::start(1, &[]));
    let client = client_with(&store.nodes[0].url(), TIMEOUT);
    let put = |number| {
        WriteOp::Put(format!("/app/{number}"), PutOptions { value: Some("1".into()), ..Default::default() })
    };
    assert!(client.write_all(&Vec::from_iter((0..COUNT).map(put))).await.iter().all(Result::is_ok));
    run_all(&source.nodes[0], &["kv set /app/kept 1"]);
    let mut copy =
        command(&store.nodes[0], &format!("kv copy --from {} --prune /app", source.nodes[0].url()));
    let mut copy = copy.stderr(Stdio::piped()).spawn().expect("muster runs");
    let (mut errors, mut text) = (BufReader::new(copy.stderr.take().expect("a pipe")), String::new());
    errors.read_line(&mut text).expect("a line");
    kill(Pid::from_raw(copy.id().cast_signed()), Signal::SIGINT).expect("a signal");
    errors.read_to_string(&mut text).expect("the rest");
    copy.wait().expect("a status");
    let left =
        client.read_tree("/app").await.expect("a read").files.into_keys().filter(|key| key != "/app/kept");
    assert_eq!(text.matches("muster: removed /app/").count() + left.count(), COUNT);
}

#[test]
fn a_prune_spares_a_key_that_is_written_while_it_reads_the_source() {
    let [source, store] = [(); 2].map(|()| Cluster::start(1, &[]));
    let node = &store.nodes[0];
    run_all(&source.nodes[0], &["kv set /app/kept 1"]);
    run_all(node, &["kv set /app/old 1"]);
    let reads = || node.request("GET", "/v2/stats/store", None).json()["getsSuccess"].as_u64();
    let before = reads();
    source.nodes[0].signal(Signal::SIGSTOP);
    let line = format!("--timeout 60s kv copy --from {} --prune /app", source.nodes[0].url());
    let mut copy = command(node, &line).spawn().expect("muster runs");
    wait_for("the listing", TIMEOUT, || reads() > before);
    run_all(node, &["kv set /app/new 1"]);
    source.nodes[0].signal(Signal::SIGCONT);
    assert!(copy.wait().expect("a status").success());
    assert_eq!(node.muster(&["kv", "ls", "--sort", "/app"]).trim(), "/app/kept\n/app/new");
}

#[test]
fn the_deepest_key_that_the_store_accepts_can_be_listed() {
    let [cluster, other] = [(); 2].map(|()| Cluster::start(1, &[]));
    let (node, key) = (&cluster.nodes[0], format!("/muster/heartbeats/m1{}", "/a".repeat(2045)));
    expect(node, &format!("kv set {key}/a 1"), false, "2048 components");
    run_all(node, &[&format!("kv set {key} 1"), "unit ls", "heartbeat ls", "machine ls"]);
    expect(node, "kv ls --recursive /muster", true, &key);
    expect(node, "-o json kv ls --recursive /muster", true, &key);
    expect(&other.nodes[0], &format!("kv copy --from {}", node.url()), true, "1 key");
}
