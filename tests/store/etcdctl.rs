//! Runs Debian's etcdctl (API v2) against Muster and etcd and compares output and exit status.

use crate::common;

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use common::etcd::Etcd;
use common::store::Cluster;
use common::wait_for;
use common::{TIMEOUT, http};

fn etcdctl(url: &str, args: &[&str]) -> Command {
    let mut command = Command::new("etcdctl");
    // The default of 2 s is too short for bcrypt on a busy computer.
    command.args(["--timeout", "20s", "--total-timeout", "20s"]);
    command.env("ETCDCTL_API", "2").env("ETCDCTL_ENDPOINTS", url).args(args).stdin(Stdio::null());
    command
}

struct Servers {
    cluster: Cluster,
    etcd: Etcd,
}

#[derive(Debug, PartialEq, Eq)]
struct CommandResult {
    code: Option<i32>,
    stdout: String,
    stderr: String,
}

impl Servers {
    /// Starts both servers. Returns `None` if etcd or etcdctl is not installed.
    fn start() -> Option<Self> {
        let etcd = Etcd::start()?;
        let has = etcdctl("", &["--version"]).stdout(Stdio::null()).status().is_ok();
        if !has {
            common::skip("no etcdctl on this machine (Debian: apt install etcd-client)");
            return None;
        }
        let servers = Self { cluster: Cluster::start(1, &[]), etcd };
        servers.align_indexes();
        Some(servers)
    }

    fn urls(&self) -> [String; 2] {
        [self.cluster.nodes[0].url(), self.etcd.url()]
    }

    /// Writes a hidden key until both indexes are equal, so that printed indexes match.
    fn align_indexes(&self) {
        let urls = self.urls();
        loop {
            let index = |url: &String| {
                http::request(url, "GET", "/v2/keys/", None).expect("receive a response").index()
            };
            let [ours, theirs] = urls.each_ref().map(index);
            if ours == theirs {
                return;
            }
            let lower = &urls[usize::from(ours > theirs)];
            http::request(lower, "PUT", "/v2/keys/_level", Some("value=")).expect("write succeeds");
        }
    }

    /// Runs a command against both servers and asserts equal output and the exit status `code`.
    fn run(&self, args: &[&str], code: i32) -> String {
        let [ours, theirs] = self.urls().map(|url| {
            let output = etcdctl(&url, args).output().expect("etcdctl runs");
            let text = |bytes: &[u8]| normalize_output(&url, String::from_utf8_lossy(bytes).into_owned());
            CommandResult {
                code: output.status.code(),
                stdout: text(&output.stdout),
                stderr: text(&output.stderr),
            }
        });
        assert_eq!(ours, theirs, "etcdctl {args:?}");
        assert_eq!(theirs.code, Some(code), "etcdctl {args:?}: {theirs:?}");
        theirs.stdout
    }

    /// Starts the same command against both servers. The processes are killed on drop.
    fn spawn(&self, args: &[&str]) -> [ChildGuard; 2] {
        self.urls().map(|url| {
            let mut command = etcdctl(&url, args);
            let child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("etcdctl runs");
            ChildGuard(child)
        })
    }
}

struct ChildGuard(Child);

impl ChildGuard {
    /// Waits for the process and returns its exit code and output lines.
    fn wait_for_output(mut self) -> (Option<i32>, Vec<String>) {
        wait_for("the watch to end", TIMEOUT, || self.0.try_wait().expect("poll the process").is_some());
        let lines = BufReader::new(self.0.stdout.take().expect("its output")).lines();
        (self.0.wait().expect("its end").code(), lines.map(|line| line.expect("a line")).collect())
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Replaces server-specific names, IDs, URLs and times in the output.
fn normalize_output(url: &str, mut text: String) -> String {
    let members = http::request(url, "GET", "/v2/members", None).expect("receive a response").json();
    for member in members["members"].as_array().expect("members") {
        for list in ["clientURLs", "peerURLs"] {
            for url in member[list].as_array().expect("URLs") {
                text = text.replace(url.as_str().expect("a URL"), list);
            }
        }
        text = text.replace(member["id"].as_str().expect("an id"), "ID");
        text = text.replace(&format!("name={}", member["name"].as_str().expect("a name")), "name=NAME");
    }
    // A few seconds may pass between the write of a TTL of 100 s and its read.
    for left in 95..100 {
        for label in ["\"ttl\":", "TTL: "] {
            text = text.replace(&format!("{label}{left}"), &format!("{label}100"));
        }
    }
    match text.split_once("\"expiration\":\"") {
        Some((before, after)) => {
            let after = after.split_once('"').map_or("", |(_, rest)| rest);
            format!("{before}{after}")
        }
        None => text,
    }
}

#[test]
fn keys_are_written_read_listed_and_removed() {
    let Some(servers) = Servers::start() else { return };
    let table: [(&[&str], i32); 52] = [
        (&["set", "/a", "1"], 0),
        (&["get", "/a"], 0),
        (&["--output", "extended", "get", "/a"], 0),
        (&["--output", "json", "get", "/a"], 0),
        (&["set", "/a", "2 <&> ä"], 0),
        (&["-o", "json", "set", "/a", "3"], 0),
        (&["set", "/a", "4", "--swap-with-value", "3"], 0),
        (&["set", "/a", "5", "--swap-with-value", "3"], 4),
        (&["set", "/a", "5", "--swap-with-index", "1"], 4),
        (&["set", "/a/b", "5"], 4),
        (&["get", "/none"], 4),
        (&["mk", "/m", "1"], 0),
        (&["mk", "/m", "2"], 4),
        (&["mk", "--ttl", "100", "/t", "1"], 0),
        (&["-o", "extended", "get", "/t"], 0),
        (&["-o", "json", "get", "/t"], 0),
        (&["mk", "--in-order", "/q", "first"], 0),
        (&["-o", "json", "mk", "--in-order", "/q", "second"], 0),
        (&["update", "/m", "3"], 0),
        (&["update", "/m", "4", "--ttl", "200"], 0),
        (&["update", "/none", "4"], 4),
        (&["mkdir", "/d"], 0),
        (&["mkdir", "/d"], 4),
        (&["mkdir", "/dt", "--ttl", "100"], 0),
        (&["setdir", "/sd"], 0),
        (&["setdir", "/sd"], 4),
        (&["updatedir", "/d", "--ttl", "100"], 0),
        (&["updatedir", "/none"], 4),
        (&["set", "/d/x", "1"], 0),
        (&["set", "/d/y/z", "2"], 0),
        (&["set", "/d/_h", "2"], 0),
        (&["get", "/d"], 1),
        (&["ls", "--sort"], 0),
        (&["ls", "--sort", "/d"], 0),
        (&["ls", "--sort", "--recursive"], 0),
        (&["ls", "--sort", "--recursive", "/d"], 0),
        (&["ls", "--sort", "-p", "-r", "/"], 0),
        (&["ls", "--quorum", "/d/x"], 0),
        (&["ls", "/none"], 4),
        (&["-o", "json", "ls", "--sort", "--recursive", "/q"], 0),
        (&["rm", "/m"], 0),
        (&["rm", "/m"], 4),
        (&["rm", "/d"], 4),
        (&["rm", "--dir", "/d"], 4),
        (&["rmdir", "/d"], 4),
        (&["rmdir", "/sd"], 0),
        (&["rm", "--with-value", "no", "/a"], 4),
        (&["rm", "--with-value", "4", "/a"], 0),
        (&["rm", "-r", "/d"], 0),
        (&["rm", "--recursive", "/q"], 0),
        (&["ls", "--sort", "--recursive"], 0),
        (&["get", "--quorum", "/t"], 0),
    ];
    for (args, code) in table {
        servers.run(args, code);
    }
}

#[test]
fn the_cluster_is_healthy_and_its_members_are_listed() {
    let Some(servers) = Servers::start() else { return };
    let members = servers.run(&["member", "list"], 0);
    assert_eq!(members, "ID: name=NAME peerURLs=peerURLs clientURLs=clientURLs isLeader=true\n");
    let health = servers.run(&["cluster-health"], 0);
    assert_eq!(health, "member ID is healthy: got healthy result from clientURLs\ncluster is healthy\n");
    servers.run(&["--no-sync", "set", "/a", "1"], 0);
    servers.run(&["--no-sync", "get", "/a"], 0);
    servers.run(&["ls", "/a"], 0);
}

#[test]
fn watch_output_matches_etcd() {
    let Some(servers) = Servers::start() else { return };
    // Watches that start in the history cannot race with the writes.
    servers.run(&["set", "/w/a", "1"], 0);
    let index =
        http::request(&servers.etcd.url(), "GET", "/v2/keys/", None).expect("receive a response").index();
    servers.run(&["set", "/w/b", "2"], 0);
    servers.run(&["rm", "/w/a"], 0);
    let after = index.to_string();
    let before = (index - 1).to_string();
    for args in [
        &["watch", "/w/b", "--after-index", &after][..],
        &["watch", "/w/a", "--after-index", &after],
        &["watch", "/w/a", "--after-index", &before],
        &["watch", "--recursive", "--after-index", &after, "/w"],
        &["-o", "json", "watch", "--recursive", "--after-index", &before, "/w"],
        &["-o", "extended", "watch", "/w/b", "--after-index", &before],
    ] {
        servers.run(args, 0);
    }
    watch_live(&servers, &["watch", "/live"], "/live");
    watch_live(&servers, &["watch", "--recursive", "/tree"], "/tree/deep");
}

/// Starts a watch and writes `key` until the watch exits on its first event.
fn watch_live(servers: &Servers, args: &[&str], key: &str) {
    let mut running = servers.spawn(args);
    for (running, url) in running.iter_mut().zip(servers.urls()) {
        wait_for("the watch to hear of a write", TIMEOUT, || {
            http::request(&url, "PUT", &format!("/v2/keys{key}"), Some("value=heard"))
                .expect("write succeeds");
            running.0.try_wait().expect("poll the process").is_some()
        });
    }
    let [ours, theirs] = running.map(ChildGuard::wait_for_output);
    assert_eq!(ours, theirs, "etcdctl {args:?}");
    assert_eq!((theirs.0, theirs.1.last().map(String::as_str)), (Some(0), Some("heard")));
}

#[test]
fn user_role_and_auth_commands_match_etcd() {
    let Some(servers) = Servers::start() else { return };
    let root: &[&str] = &["-u", "root:r"];
    let user: &[&str] = &["-u", "u:p"];
    let table: [(&[&str], &[&str], i32); 46] = [
        (&[], &["user", "list"], 0),
        (&[], &["role", "list"], 0),
        (&[], &["auth", "enable"], 1),
        (&[], &["auth", "disable"], 1),
        (&[], &["user", "add", "root:r"], 0),
        (&[], &["user", "get", "root"], 0),
        (&[], &["auth", "enable"], 0),
        (&[], &["auth", "enable"], 1),
        (&[], &["user", "list"], 1),
        (root, &["role", "add", "r"], 0),
        (root, &["role", "add", "r"], 1),
        (root, &["role", "get", "r"], 0),
        (root, &["role", "grant", "r", "--path", "/x/*", "--readwrite"], 0),
        (root, &["role", "grant", "r", "--path", "/x/*", "--read"], 1),
        (root, &["role", "grant", "r", "--path", "/y", "--read"], 0),
        (root, &["role", "grant", "r", "--path", "y", "--read"], 1),
        (root, &["role", "revoke", "r", "--path", "/y", "--read"], 0),
        (root, &["role", "revoke", "r", "--path", "/never", "--read"], 1),
        (root, &["role", "get", "r"], 0),
        (root, &["role", "get", "none"], 1),
        (root, &["role", "list"], 0),
        (root, &["user", "add", "u:p"], 0),
        (root, &["user", "add", "u:p"], 0),
        (root, &["user", "grant", "u", "--roles", "r"], 0),
        (root, &["user", "grant", "u", "--roles", "r"], 1),
        (root, &["user", "get", "u"], 0),
        (root, &["user", "get", "none"], 1),
        (root, &["user", "list"], 0),
        (root, &["role", "revoke", "guest", "--path", "/*", "--readwrite"], 0),
        (&[], &["set", "/x/a", "1"], 4),
        (&[], &["get", "/x/a"], 4),
        (user, &["set", "/x/a", "1"], 0),
        (user, &["get", "/x/a"], 0),
        (user, &["ls", "/x/"], 0),
        (user, &["set", "/z", "1"], 4),
        (user, &["user", "list"], 1),
        (&["-u", "u:wrong"], &["get", "/x/a"], 4),
        (user, &["member", "list"], 0),
        (root, &["user", "revoke", "u", "--roles", "r"], 0),
        (user, &["get", "/x/a"], 4),
        (root, &["user", "remove", "u"], 0),
        (root, &["user", "remove", "u"], 1),
        (root, &["role", "remove", "r"], 0),
        (root, &["role", "remove", "r"], 1),
        (root, &["user", "remove", "root"], 1),
        (root, &["auth", "disable"], 0),
    ];
    for (credentials, args, code) in table {
        servers.run(&[credentials, args].concat(), code);
    }
}
