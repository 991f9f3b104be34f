//! A link named `etcd` takes etcd's own command line.

use crate::common;

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use common::daemon::Daemon;
use common::etcd::Etcd;
use common::ports::free_ports;
use common::store::Cluster;
use common::wait_for;
use common::{TIMEOUT, http};
use tempfile::TempDir;

/// Creates a temporary directory with an `etcd` symlink to Muster.
fn create_link() -> (TempDir, PathBuf) {
    let directory = TempDir::new().expect("create a directory");
    let link = directory.path().join("etcd");
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_muster"), &link).expect("a link");
    (directory, link)
}

fn run(program: &Path, arguments: &[&str]) -> Output {
    Command::new(program).args(arguments).env_clear().output().expect("run the command")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[test]
fn cluster_starts_with_etcd_flags_and_logs_like_etcd() {
    let (directory, link) = create_link();
    let ports = free_ports(6);
    let url = |port: u16| format!("http://127.0.0.1:{port}");
    let list: Vec<String> = (0..3).map(|i| format!("m{i}={}", url(ports[3 + i]))).collect();
    let start = |i: usize| {
        let mut command = Command::new(&link);
        // Mix the styles found in etcd scripts: one or two dashes, space or `=`, and flags that only etcd 3 has.
        command
            .current_dir(directory.path())
            .args(["-name", &format!("m{i}"), &format!("--listen-client-urls={}", url(ports[i]))])
            .args(["--advertise-client-urls", &url(ports[i]), "--listen-peer-urls", &url(ports[3 + i])])
            .args(["--initial-advertise-peer-urls", &url(ports[3 + i]), "--initial-cluster-state", "new"])
            .args(["--initial-cluster", &list.join(","), "--initial-cluster-token", "t", "--enable-v2"])
            .args(["--logger=zap", "--log-outputs=stderr", "--force-new-cluster=false", "--pre-vote"])
            .env("ETCD_SNAPSHOT_COUNT", "1000");
        Daemon::start(&mut command, &directory.path().join(format!("said{i}")))
    };
    let mut nodes: Vec<Daemon> = (0..3).map(start).collect();
    for (i, node) in nodes.iter_mut().enumerate() {
        node.wait_for_log(&format!("published {{Name:m{i} ClientURLs:[{}]}} to cluster ", url(ports[i])));
        node.wait_for_log("enabled capabilities for version 3.5");
        node.wait_for_log("ready to serve client requests");
        node.wait_for_http_ok(&url(ports[i]), "/health");
        let stderr = node.log();
        assert!(stderr.contains("--logger is ignored"), "{stderr}");
        assert!(!stderr.contains('\u{1b}'), "no colours in a file: {stderr}");
        assert!(directory.path().join(format!("m{i}.etcd")).is_dir());
    }
    let put = http::request(&url(ports[0]), "PUT", "/v2/keys/a", Some("value=x")).expect("a response");
    let id = put.header("x-etcd-cluster-id").expect("a cluster id").to_string();
    assert!(nodes[0].log().contains(&format!("to cluster {id}")));
    assert!(nodes[0].terminate().success());
}

#[test]
fn a_removed_member_exits_with_0_like_etcd() {
    let (_directory, link) = create_link();
    let mut cluster = Cluster::prepare(2, &[]);
    cluster.nodes[1].program = [link.into(), "--enable-v2".into()];
    cluster.start_all();
    let [staying, removed] = &mut cluster.nodes[..] else { unreachable!() };
    staying.muster(&["--timeout", "60s", "member", "remove", removed.name()]);
    assert_eq!(removed.wait_for_exit(TIMEOUT).code(), Some(0), "{}", removed.log());
    removed.launch();
    assert_eq!(removed.wait_for_exit(TIMEOUT).code(), Some(0), "{}", removed.log());
    assert_eq!(removed.log().matches("etcd: member").count(), 2, "{}", removed.log());
}

#[test]
fn invalid_arguments_fail_like_etcd() {
    let (_folder, link) = create_link();
    for line in [
        &["--nosuch"][..],
        &["--snapshot-count", "x"],
        &["--initial-cluster-state", "old"],
        &["--force-new-cluster=x"],
        // The last value wins, but every value must be valid.
        &["--snapshot-count", "x", "--snapshot-count", "5"],
        &["--force-new-cluster=x", "--force-new-cluster"],
        &["--name"],
        &["extra"],
        &["--election-timeout", "200"],
        &["--listen-client-urls", "http://127.0.0.1:1"],
    ] {
        let ours = run(&link, line);
        assert!(!ours.stderr.is_empty() && ours.stdout.is_empty(), "{line:?}");
        if Etcd::is_installed() {
            let theirs = run(Path::new("/usr/bin/env"), &[&["PATH=/usr/bin:/bin", "etcd"], line].concat());
            assert_eq!(ours.status.code(), theirs.status.code(), "{line:?}: {}", text(&ours.stderr));
            if ours.status.code() == Some(2) {
                let first = |output: &Output| text(&output.stderr).lines().next().map(str::to_string);
                assert_eq!(first(&ours), first(&theirs), "{line:?}");
            }
        }
    }
    let tls = run(&link, &["--cert-file", "/x.pem"]);
    assert!(tls.status.code() == Some(1) && text(&tls.stderr).contains("key_file"), "{}", text(&tls.stderr));
}

#[test]
fn last_value_of_repeated_flag_wins() {
    let (directory, link) = create_link();
    let ports = free_ports(6);
    let url = |port: usize| format!("http://127.0.0.1:{}", ports[port]);
    let (first, last) = (directory.path().join("first"), directory.path().join("last"));
    // Test harnesses often append their own flags to a default set.
    let start = |program: &Path, data: &Path, client: usize, peer: usize| {
        let mut command = Command::new(program);
        command
            .current_dir(directory.path())
            .args(["-name", "one", "-name", "two", "--data-dir"])
            .arg(&first)
            .arg("--data-dir")
            .arg(data)
            .args(["-listen-client-urls", "http://127.0.0.1:1,http://127.0.0.1:2"])
            .args([
                "-advertise-client-urls",
                "http://127.0.0.1:1",
                "-initial-cluster",
                "one=http://127.0.0.1:3",
            ])
            .args([
                "-initial-advertise-peer-urls",
                "http://127.0.0.1:3",
                "-listen-peer-urls=http://127.0.0.1:3",
            ])
            .args(["-initial-cluster", &format!("other={},two={}", url(peer), url(peer))])
            .args([&format!("-initial-cluster=two={}", url(peer)), "-initial-cluster-state", "existing"])
            .args(["-listen-client-urls", &url(client), "-advertise-client-urls", &url(client)])
            .args(["-listen-peer-urls", &url(peer), "-initial-advertise-peer-urls", &url(peer)])
            .args(["-initial-cluster-state=new", "-snapshot-count", "7", "-snapshot-count=10000"])
            .args(["-election-timeout", "10", "-election-timeout", "1000", "-heartbeat-interval=1"])
            .args([
                "-heartbeat-interval",
                "100",
                "-initial-cluster-token",
                "a",
                "-initial-cluster-token",
                "b",
            ])
            .args(["-force-new-cluster", "-force-new-cluster=false", "-enable-v2=false", "-enable-v2"])
            .args(["-proxy", "on", "-proxy", "off", "-cert-file", "/no/such/file", "-cert-file="]);
        Daemon::start(&mut command, &data.with_extension("said"))
    };
    let mut list = vec![(link, last.clone(), 0, 1)];
    if Etcd::is_installed() {
        list.push((PathBuf::from("etcd"), directory.path().join("etcds"), 2, 3));
    }
    for (program, data, client, peer) in list {
        let mut node = start(&program, &data, client, peer);
        node.wait_for_http_ok(&url(client), "/health");
        wait_for("the member to publish its name", TIMEOUT, || {
            let members = http::request(&url(client), "GET", "/v2/members", None).expect("a response").json();
            let member = &members["members"][0];
            members["members"].as_array().map(Vec::len) == Some(1)
                && (&member["name"], &member["peerURLs"][0]) == (&"two".into(), &url(peer).into())
                && member["clientURLs"][0] == url(client)
        });
        let put = http::request(&url(client), "PUT", "/v2/keys/a", Some("value=x")).expect("a response");
        assert_eq!(put.status, 201, "{}", program.display());
        assert!(data.is_dir() && !first.exists(), "{}", program.display());
    }
}

#[test]
fn version_and_help_are_printed() {
    let (_folder, link) = create_link();
    let version = run(&link, &["--version"]);
    assert!(version.status.success() && text(&version.stdout).starts_with("etcd Version: 3.5."));
    assert!(text(&version.stdout).contains("Muster Version: "));
    let help = run(&link, &["--help"]);
    let help_text = text(&help.stdout);
    assert!(
        help.status.success()
            && help_text.contains("--initial-cluster ")
            && help_text.contains("Clustering:")
    );
}

#[test]
fn every_flag_of_the_installed_etcd_is_known() {
    if !Etcd::is_installed() {
        return;
    }
    let (_folder, link) = create_link();
    let theirs = text(&Command::new("etcd").arg("--help").output().expect("etcd runs").stdout);
    let ours = text(&run(&link, &["--help"]).stdout);
    let flags: Vec<&str> = theirs
        .lines()
        .filter_map(|line| line.trim().strip_prefix("--"))
        .filter_map(|l| l.split(' ').next())
        .collect();
    assert!(flags.len() > 70, "{flags:?}");
    for flag in flags {
        assert!(ours.contains(&format!("--{flag} ")), "--{flag} is not known");
    }
}

#[test]
fn etcd_data_directory_is_rejected_and_untouched() {
    let (directory, link) = create_link();
    std::fs::create_dir_all(directory.path().join("default.etcd/member/wal")).expect("create a directory");
    let ports = free_ports(2);
    let url = |port: u16| format!("http://127.0.0.1:{port}");
    let mut command = Command::new(&link);
    command
        .current_dir(directory.path())
        .args(["--listen-client-urls", &url(ports[0]), "--advertise-client-urls", &url(ports[0])])
        .args(["--listen-peer-urls", &url(ports[1]), "--initial-advertise-peer-urls", &url(ports[1])]);
    let output = command.output().expect("run the command");
    let stderr = text(&output.stderr);
    assert!(output.status.code() == Some(1) && stderr.contains("contains etcd data"), "{stderr}");
    assert!(!directory.path().join("default.etcd/log").exists());
}
