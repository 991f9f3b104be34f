//! `muster kv --api 3`: how it is selected, its errors, failover, and locks that it shares with etcdctl.

use std::fs::File;
use std::process::{Child, Command};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{endpoints, etcdctl, fail, kv, muster, run_with_input, succeed};
use crate::common::etcd::Etcd;
use crate::common::store::Cluster;
use crate::common::wait_for;

const WAIT_LIMIT: Duration = Duration::from_secs(60);

/// A command whose standard output goes to a file. Killed on drop.
pub(super) struct Background(Child, tempfile::NamedTempFile);

impl Background {
    pub(super) fn start(mut command: Command) -> Self {
        let file = tempfile::NamedTempFile::new().expect("a file");
        Self(command.stdout(File::create(&file).expect("a file")).spawn().expect("the command starts"), file)
    }

    fn output(&self) -> String {
        std::fs::read_to_string(&self.1).expect("the output")
    }

    pub(super) fn wait_for_output(&self, text: &str) {
        wait_for(text, WAIT_LIMIT, || self.output().contains(text));
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[test]
fn the_flag_or_the_setting_selects_the_api() {
    let cluster = Cluster::start(1, &[]);
    let url = cluster.nodes[0].url();
    let configured = |words: &[&str]| {
        let mut command = muster(&url, words);
        command.env("MUSTER_CLIENT_API", "3");
        command
    };
    assert_eq!(succeed(configured(&["kv", "put", "/a", "three"])), "OK\n");
    assert_eq!(succeed(configured(&["kv", "--api", "2", "set", "/a", "two"])), "two\n");
    assert_eq!(succeed(muster(&url, &["kv", "get", "/a"])), "two\n");
    assert_eq!(succeed(muster(&url, &["kv", "get", "/a", "--api=3"])), "/a\nthree\n");
    let document: serde_json::Value =
        serde_json::from_str(&succeed(kv(&url, &["compaction", "2", "-o", "json"]))).expect("JSON");
    assert_eq!(document["header"]["revision"], 2);

    assert!(fail(muster(&url, &["kv", "put", "/a", "b"]), 64).contains("muster kv --api 3 put"));
    assert!(fail(kv(&url, &["put", "/a", "b", "c"]), 64).contains("too many arguments"));
    assert!(fail(kv(&url, &["put", "/a", "b", "-w", "table"]), 4).contains("table not supported"));
    assert!(fail(kv("127.0.0.1:1", &["put", "/a", "b"]), 1).contains("no store endpoint is available"));
    assert_eq!(succeed(kv(&url, &["get", "/a", "--print-value-only"])), "three\n");
}

#[test]
fn a_watch_moves_to_another_member_without_a_gap_or_a_repeat() {
    let mut cluster = Cluster::start(3, &[]);
    let all = endpoints(&cluster.nodes);
    succeed(kv(&all, &["put", "k", "1"]));
    let watch = Background::start(kv(&all, &["watch", "k", "--rev", "1"]));
    watch.wait_for_output("1\n");
    cluster.nodes[0].kill();
    // A write that reaches a member during the election may have an unknown outcome, so a read waits for the leader.
    wait_for("a leader", WAIT_LIMIT, || {
        kv(&all, &["get", "k"]).output().is_ok_and(|read| read.status.success())
    });
    for value in ["2", "3"] {
        succeed(kv(&all, &["put", "k", value]));
    }
    watch.wait_for_output("3\n");
    assert_eq!(watch.output(), "PUT\nk\n1\nPUT\nk\n2\nPUT\nk\n3\n");
}

#[test]
fn a_lock_excludes_etcdctl_and_stops_its_command_when_it_is_lost() {
    if !Etcd::is_installed() {
        return;
    }
    let cluster = Cluster::start(1, &[]);
    let url = cluster.nodes[0].url();
    let script = "echo $ETCD_LOCK_KEY; exec sleep 600";
    let mut holder = Background::start(kv(&url, &["lock", "l", "--ttl", "15", "--", "sh", "-c", script]));
    holder.wait_for_output("\n");
    let waiter = Background::start(etcdctl(&url, &["lock", "l", "echo", "next"]));
    wait_for("the waiter's key", WAIT_LIMIT, || {
        succeed(kv(&url, &["get", "l/", "--prefix", "--count-only"])) == "2\n"
    });
    assert_eq!(waiter.output(), "");
    succeed(kv(&url, &["lease", "revoke", holder.output().trim().trim_start_matches("l/")]));
    waiter.wait_for_output("next");
    wait_for("the holder's exit", WAIT_LIMIT, || holder.0.try_wait().is_ok_and(|status| status.is_some()));
    assert_eq!(holder.0.wait().expect("a status").code(), Some(1));
}

#[test]
fn a_rejected_token_is_replaced() {
    let cluster = Cluster::start(1, &[]);
    let url = cluster.nodes[0].url();
    let as_root = |words: &[&str]| kv(&url, &[words, &["-u", "root:secret"]].concat());
    for words in [&["user", "add", "root:secret"][..], &["auth", "enable"], &["put", "e/1", "first"]] {
        succeed(as_root(words));
    }
    let observer = Background::start(as_root(&["elect", "--listen", "e"]));
    observer.wait_for_output("first");
    // Setting the password ends all tokens of the user.
    let passwd = as_root(&["user", "passwd", "root", "--interactive=false"]);
    assert!(run_with_input(passwd, b"secret\n").status.success());
    succeed(as_root(&["put", "e/1", "second"]));
    observer.wait_for_output("second");
}

#[test]
fn a_lock_that_ends_early_stops_and_awaits_the_children_of_its_command() {
    let cluster = Cluster::start(1, &[]);
    let url = cluster.nodes[0].url();
    let script =
        "(trap 'sleep 0.3; echo stopped; exit' TERM; sleep 100 & echo $ETCD_LOCK_KEY; wait); echo continued";
    for cause in ["revoke", "del", "signal"] {
        let mut holder =
            Background::start(kv(&url, &["lock", "l", "--ttl", "600", "--", "sh", "-c", script]));
        holder.wait_for_output("\n");
        let key = holder.output();
        match cause {
            "revoke" => drop(succeed(kv(&url, &["lease", "revoke", key.trim().trim_start_matches("l/")]))),
            "del" => drop(succeed(kv(&url, &["del", key.trim()]))),
            _ => kill(Pid::from_raw(holder.0.id() as i32), Signal::SIGTERM).expect("a signal"),
        }
        wait_for("the holder's exit", WAIT_LIMIT, || {
            holder.0.try_wait().is_ok_and(|status| status.is_some())
        });
        // A lock that is lost may have its next holder, so SIGKILL follows at once.
        assert_eq!(
            holder.output(),
            format!("{key}{}", if cause == "signal" { "stopped\n" } else { "" }),
            "{cause}"
        );
    }
}

#[test]
fn a_command_that_ignores_the_loss_of_its_lock_is_killed() {
    let cluster = Cluster::start(1, &[]);
    let url = cluster.nodes[0].url();
    let script = "trap '' TERM; sleep 600 & echo $ETCD_LOCK_KEY; wait";
    let mut holder = Background::start(kv(&url, &["lock", "l", "--ttl", "9", "--", "sh", "-c", script]));
    holder.wait_for_output("\n");
    succeed(kv(&url, &["del", holder.output().trim()]));
    wait_for("the holder's failure", WAIT_LIMIT, || {
        holder.0.try_wait().is_ok_and(|status| status.is_some_and(|status| status.code() == Some(1)))
    });
}

#[test]
fn a_watch_with_credentials_continues_when_auth_is_enabled() {
    let cluster = Cluster::start(1, &[]);
    let url = cluster.nodes[0].url();
    let as_root = |words: &[&str]| kv(&url, &[words, &["-u", "root:secret"]].concat());
    succeed(as_root(&["put", "k", "first"]));
    let watch = Background::start(as_root(&["watch", "k", "--rev", "1"]));
    watch.wait_for_output("first");
    for words in [&["user", "add", "root:secret"][..], &["auth", "enable"], &["put", "k", "second"]] {
        succeed(as_root(words));
    }
    watch.wait_for_output("second");
}
