//! `exec-watch` misses no change, and a signal stops both it and its child.

use std::io::{BufRead, BufReader};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command};

use nix::sys::signal::Signal;

use super::support::{Link, kv, signal, text};
use crate::common::store::Cluster;
use crate::common::{TIMEOUT, wait_for};

/// Builds the command for the link and for `muster kv`, each with its expected status after SIGTERM.
fn link_and_kv_commands(link: &Link, url: &str, args: &[&str]) -> [(Command, i32); 2] {
    let mut through_link = link.command(url);
    through_link.args(args);
    let mut plain = kv(url);
    plain.args(args);
    // The link dies from the signal, like etcdctl. `muster kv` exits with status 0.
    [(through_link, 128 + 15), (plain, 0)]
}

/// Returns the store index after the member has published its name, which advances the index.
fn settled_index(cluster: &Cluster) -> u64 {
    let node = &cluster.nodes[0];
    wait_for("the member to publish its name", TIMEOUT, || {
        !node.request("GET", "/v2/members", None).text().contains("\"name\":\"\"")
    });
    node.request("PUT", "/v2/keys/start", Some("value=")).index()
}

fn wait_for_exit_code(child: &mut Child) -> i32 {
    let status = child.wait().expect("wait for the process");
    status.code().or(status.signal().map(|signal| signal + 128)).expect("the process exited")
}

fn is_running(pid: &str) -> bool {
    Path::new("/proc").join(pid).join("status").exists()
}

#[test]
fn signal_stops_process_group_then_exec_watch() {
    let (link, cluster) = (Link::new(), Cluster::start(1, &[]));
    let url = cluster.nodes[0].url();
    let index = settled_index(&cluster).to_string();
    cluster.nodes[0].request("PUT", "/v2/keys/w", Some("value=1"));
    // The shell waits for its own child, so a signal for the shell alone would not end it soon.
    let script = "sleep 1000 & echo $! $$; wait; echo over";
    for sent in [Signal::SIGINT, Signal::SIGTERM] {
        let args = ["exec-watch", "--recursive", "--after-index", &index, "/w", "--", "bash", "-c", script];
        let words_of_kv = ["exec-watch", "--after-index", &index, "/w", "--", "bash", "-c", script];
        let [(mut through_link, by_term), _] = link_and_kv_commands(&link, &url, &args);
        let [_, (mut plain, by_term_of_kv)] = link_and_kv_commands(&link, &url, &words_of_kv);
        for (command, by_term) in [(&mut through_link, by_term), (&mut plain, by_term_of_kv)] {
            let mut child = command.spawn().expect("spawn the command");
            let mut lines = BufReader::new(child.stdout.take().expect("piped stdout")).lines();
            let pids = lines.next().expect("a line").expect("text");
            // A shell's background jobs ignore SIGINT.
            let (sleeper, shell) = pids.split_once(' ').expect("two numbers");
            signal(&child, sent);
            assert_eq!(
                wait_for_exit_code(&mut child),
                if sent == Signal::SIGTERM { by_term } else { 0 },
                "{sent}"
            );
            assert!(!is_running(shell), "the program was waited for");
            if sent == Signal::SIGTERM {
                wait_for("what the program had started to end", TIMEOUT, || !is_running(sleeper));
            } else {
                let _ = Command::new("kill").arg(sleeper).status();
            }
        }
    }
}

#[test]
fn signal_stops_idle_watch() {
    let (link, cluster) = (Link::new(), Cluster::start(1, &[]));
    let url = cluster.nodes[0].url();
    for (args, of_exec) in [(&["watch", "/w"][..], false), (&["exec-watch", "true", "/w"], true)] {
        for (sent, status) in [(Signal::SIGINT, 0), (Signal::SIGTERM, 128 + 15)] {
            let mut child = link.command(&url).args(args).spawn().expect("spawn the command");
            // The signal handlers are installed before the watch request is sent.
            wait_for("the watch to begin", TIMEOUT, || watchers(&cluster) == 1);
            signal(&child, sent);
            assert_eq!(wait_for_exit_code(&mut child), status, "{args:?} {sent} {of_exec}");
            wait_for("the watch to be gone", TIMEOUT, || watchers(&cluster) == 0);
        }
    }
}

/// Returns the number of open watches on the node.
fn watchers(cluster: &Cluster) -> u64 {
    let page = cluster.nodes[0].request("GET", "/v2/stats/store", None).json();
    page["watchers"].as_u64().expect("a count")
}

#[test]
fn exec_watch_handles_changes_made_while_command_runs() {
    let (link, cluster) = (Link::new(), Cluster::start(1, &[]));
    let node = &cluster.nodes[0];
    let index = settled_index(&cluster);
    let mark = link.directory().join("mark");
    let script = format!(
        "echo $ETCD_WATCH_VALUE $ETCD_WATCH_MODIFIED_INDEX; while ! test -e {}; do sleep 0.01; done",
        mark.display()
    );
    let after = index.to_string();
    let mut child = link
        .command(&node.url())
        .args(["exec-watch", "--recursive", "--after-index", &after, "/w", "--", "sh", "-c", &script])
        .spawn()
        .expect("it runs");
    let mut lines = BufReader::new(child.stdout.take().expect("piped stdout")).lines();
    let mut next = || lines.next().expect("a line").expect("text");
    node.request("PUT", "/v2/keys/w/0", Some("value=0"));
    assert_eq!(next(), format!("0 {}", index + 1));
    // These writes happen while the first command is still running.
    for n in 1..=200 {
        node.request("PUT", &format!("/v2/keys/w/{n}"), Some(&format!("value={n}")));
    }
    std::fs::write(&mark, "").expect("the mark");
    for n in 1..=200 {
        assert_eq!(next(), format!("{n} {}", index + 1 + n));
    }
    signal(&child, Signal::SIGTERM);
    wait_for_exit_code(&mut child);
}

#[test]
fn kv_watch_reports_lost_history_and_continues() {
    let cluster = Cluster::start(1, &["--history-events", "10", "--journal=false"]);
    let node = &cluster.nodes[0];
    for n in 0..30 {
        node.request("PUT", "/v2/keys/filler", Some(&format!("value={n}")));
    }
    let mut child = kv(&node.url())
        .args(["watch", "--forever", "--after-index", "2", "/w"])
        .spawn()
        .expect("spawn the command");
    let mut stderr = BufReader::new(child.stderr.take().expect("piped stderr")).lines();
    let warning = stderr.next().expect("a line").expect("text");
    assert!(warning.contains("401:") && warning.contains("changes between index 2 and"), "{warning}");
    node.request("PUT", "/v2/keys/w", Some("value=heard"));
    let mut lines = BufReader::new(child.stdout.take().expect("piped stdout")).lines();
    assert_eq!(lines.next().expect("a line").expect("text"), "heard");
    signal(&child, Signal::SIGINT);
    assert_eq!(wait_for_exit_code(&mut child), 0);
    // Without `--forever`, lost history is an error.
    let output = super::support::run_kv(&node.url(), &["watch", "--after-index", "2", "/w"]);
    assert_eq!(output.status.code(), Some(4));
    assert!(text(&output.stderr).starts_with("Error:  401: "), "{output:?}");
}
