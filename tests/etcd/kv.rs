//! Runs `muster kv` and `muster member` against a real etcd.

use crate::common;

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Output, Stdio};

use common::etcd::Etcd;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// `muster` with the endpoint of `etcd`, ready for more arguments.
fn muster(etcd: &Etcd) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
    command.env("MUSTER_ENDPOINTS", etcd.url()).env_remove("MUSTER_CONFIG");
    command
}

fn run(etcd: &Etcd, arguments: &[&str]) -> Output {
    muster(etcd).args(arguments).stdin(Stdio::null()).output().expect("muster runs")
}

/// Runs a command that must succeed with empty standard error, and returns its standard output.
fn run_ok(etcd: &Etcd, arguments: &[&str]) -> String {
    let output = run(etcd, arguments);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments:?}: {stderr}");
    assert!(stderr.is_empty(), "{arguments:?}: {stderr}");
    String::from_utf8(output.stdout).expect("text")
}

/// Runs a command that must have empty standard output, and returns its exit status and standard error.
fn run_failing(etcd: &Etcd, arguments: &[&str]) -> (i32, String) {
    let output = run(etcd, arguments);
    assert!(output.stdout.is_empty(), "{arguments:?} printed {}", String::from_utf8_lossy(&output.stdout));
    (output.status.code().expect("an exit status"), String::from_utf8(output.stderr).expect("text"))
}

/// Spawns a command and returns it with a reader for its standard output.
fn start(mut command: Command) -> (Child, BufReader<ChildStdout>) {
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().expect("muster runs");
    let lines = BufReader::new(child.stdout.take().expect("piped stdout"));
    (child, lines)
}

fn line(from: &mut BufReader<ChildStdout>) -> String {
    let mut line = String::new();
    from.read_line(&mut line).expect("a line");
    line
}

fn signal(child: &Child, signal: Signal) {
    let id = i32::try_from(child.id()).expect("a process id");
    kill(Pid::from_raw(id), signal).expect("the signal is sent");
}

/// Writes a marker key and returns the resulting store index.
fn current_index(etcd: &Etcd) -> String {
    let text = run_ok(etcd, &["kv", "set", "-o", "extended", "/mark", "x"]);
    let line = text.lines().find_map(|line| line.strip_prefix("Index: ")).expect("an index");
    line.to_string()
}

#[test]
fn commands_print_values_and_exit_4_on_store_error() {
    let Some(etcd) = Etcd::start() else { return };
    assert_eq!(run_ok(&etcd, &["kv", "set", "/a", "1"]), "1\n");
    assert_eq!(run_ok(&etcd, &["kv", "get", "/a"]), "1\n");
    assert_eq!(run_ok(&etcd, &["kv", "update", "/a", "-2", "--ttl", "1m"]), "-2\n");
    assert_eq!(run_ok(&etcd, &["kv", "set", "--swap-with-value", "-2", "/a", "3"]), "3\n");
    assert_eq!(run_ok(&etcd, &["kv", "mkdir", "/d"]), "");
    assert_eq!(run_ok(&etcd, &["kv", "mk", "/d/x", "v"]), "v\n");
    assert_eq!(run_ok(&etcd, &["kv", "updatedir", "/d", "--ttl", "1000"]), "");
    assert_eq!(run_ok(&etcd, &["kv", "setdir", "/d/e"]), "");
    assert_eq!(run_ok(&etcd, &["kv", "ls", "-r", "-p", "--sort"]), "/a\n/d/\n/d/e/\n/d/x\n");
    assert_eq!(run_ok(&etcd, &["kv", "rmdir", "/d/e"]), "");
    assert_eq!(run_ok(&etcd, &["kv", "rm", "/a"]), "PrevNode.Value: 3\n");
    assert_eq!(run_ok(&etcd, &["kv", "rm", "-r", "/d"]), "");

    let (status, error) = run_failing(&etcd, &["kv", "get", "/a"]);
    assert_eq!(status, 4);
    assert!(error.starts_with("Error:  100: Key not found (/a) ["), "{error}");
    run_ok(&etcd, &["kv", "mkdir", "/d"]);
    assert_eq!(run_failing(&etcd, &["kv", "get", "/d"]), (1, "/d: is a directory\n".into()));
    assert_eq!(run_failing(&etcd, &["kv", "set", "/a"]), (1, "Error:  value required\n".into()));
    assert_eq!(run_failing(&etcd, &["kv", "set", "/a", "1", "--ttl", "soon"]).0, 64);
    assert_eq!(run_failing(&etcd, &["kv", "get"]).0, 64);
}

#[test]
fn extended_and_json_formats_show_new_key() {
    let Some(etcd) = Etcd::start() else { return };
    let text = run_ok(&etcd, &["kv", "mk", "-o", "extended", "/a", "1"]);
    let n = text.lines().find_map(|line| line.strip_prefix("Index: ")).expect("an index").to_string();
    assert_eq!(text, format!("Key: /a\nCreated-Index: {n}\nModified-Index: {n}\nTTL: 0\nIndex: {n}\n\n1\n"));
    assert_eq!(
        run_ok(&etcd, &["kv", "get", "-o", "json", "/a"]),
        format!(
            "{{\"action\":\"get\",\"node\":{{\"key\":\"/a\",\"value\":\"1\",\"nodes\":null,\"createdIndex\":{n},\
             \"modifiedIndex\":{n}}},\"prevNode\":null}}\n"
        )
    );
}

#[test]
fn value_from_stdin_keeps_trailing_newline() {
    let Some(etcd) = Etcd::start() else { return };
    let mut child = muster(&etcd)
        .args(["kv", "set", "/a"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .expect("muster runs");
    child.stdin.take().expect("piped stdin").write_all("two\nlines\n".as_bytes()).expect("write to stdin");
    assert!(child.wait().expect("wait for the process").success());
    assert_eq!(run_ok(&etcd, &["kv", "get", "/a"]), "two\nlines\n\n");
}

#[test]
fn command_exits_4_only_if_all_endpoints_are_dead() {
    let Some(etcd) = Etcd::start() else { return };
    let both = format!("127.0.0.1:1,{}", etcd.url());
    assert_eq!(run_ok(&etcd, &["--endpoints", &both, "kv", "set", "/a", "1"]), "1\n");
    for verb in [["kv", "get", "/a"], ["kv", "watch", "/a"]] {
        let (status, error) = run_failing(&etcd, &[&["--endpoints", "127.0.0.1:1"], &verb[..]].concat());
        assert_eq!(status, 4);
        assert!(error.starts_with("Error:  no store endpoint is available: http://127.0.0.1:1"), "{error}");
    }
}

#[test]
fn watch_prints_changes_until_it_is_interrupted() {
    let Some(etcd) = Etcd::start() else { return };
    let start_index = current_index(&etcd);
    let mut command = muster(&etcd);
    command.args(["kv", "watch", "-r", "-f", "--after-index", &start_index, "/w"]);
    let (mut child, mut lines) = start(command);
    run_ok(&etcd, &["kv", "set", "/w/a", "1"]);
    run_ok(&etcd, &["kv", "mkdir", "/w/d"]);
    run_ok(&etcd, &["kv", "rm", "/w/a"]);
    for expected in ["[set] /w/a\n", "1\n", "[delete] /w/a\n", "PrevNode.Value: 1\n"] {
        assert_eq!(line(&mut lines), expected);
    }
    signal(&child, Signal::SIGINT);
    assert_eq!(child.wait().expect("wait for the process").code(), Some(0));
}

#[test]
fn exec_watch_runs_command_for_every_change() {
    let Some(etcd) = Etcd::start() else { return };
    let start_index = current_index(&etcd);
    for n in 1..=5 {
        run_ok(&etcd, &["kv", "set", "/w", &n.to_string()]);
    }
    let mut command = muster(&etcd);
    command.args(["kv", "exec-watch", "--after-index", &start_index, "/w", "--", "sh", "-c"]).arg(
        "echo \"$ETCD_WATCH_ACTION $ETCD_WATCH_KEY $ETCD_WATCH_VALUE $ETCD_WATCH_MODIFIED_INDEX\"; sleep 0.05; exit 3",
    );
    let (mut child, mut lines) = start(command);
    let first: u64 = start_index.parse().expect("a number");
    for n in 1..=5 {
        assert_eq!(line(&mut lines), format!("set /w {n} {}\n", first + n));
    }
    signal(&child, Signal::SIGTERM);
    assert_eq!(child.wait().expect("wait for the process").code(), Some(0));
}

#[test]
fn exec_watch_forwards_signals_and_exits() {
    let Some(etcd) = Etcd::start() else { return };
    let start_index = current_index(&etcd);
    run_ok(&etcd, &["kv", "set", "/w", "1"]);
    let mut command = muster(&etcd);
    command.args(["kv", "exec-watch", "--after-index", &start_index, "/w", "--", "sh", "-c"]);
    command.arg("trap 'echo told; exit 0' TERM; echo ready; while :; do sleep 0.05; done");
    let (mut child, mut lines) = start(command);
    assert_eq!(line(&mut lines), "ready\n");
    signal(&child, Signal::SIGTERM);
    assert_eq!(line(&mut lines), "told\n");
    assert_eq!(child.wait().expect("wait for the process").code(), Some(0));
}

#[test]
fn exec_watch_exits_1_if_command_cannot_start() {
    let Some(etcd) = Etcd::start() else { return };
    let start_index = current_index(&etcd);
    run_ok(&etcd, &["kv", "set", "/w", "1"]);
    let arguments = ["kv", "exec-watch", "--after-index", &start_index, "/w", "--", "/no/such/program"];
    let (status, error) = run_failing(&etcd, &arguments);
    assert_eq!(status, 1);
    assert!(error.contains("/no/such/program"), "{error}");
}

#[test]
fn member_list_marks_leader() {
    let Some(etcd) = Etcd::start() else { return };
    let table = run_ok(&etcd, &["member", "ls"]);
    let rows: Vec<&str> = table.lines().collect();
    assert_eq!(rows.len(), 2, "{table}");
    assert!(rows[0].starts_with("ID "), "{table}");
    assert!(
        rows[1].contains("default") && rows[1].contains(&etcd.url()) && rows[1].contains("  leader  "),
        "{table}"
    );
    let json: serde_json::Value =
        serde_json::from_str(&run_ok(&etcd, &["member", "ls", "-o", "json"])).expect("JSON");
    assert_eq!(json[0]["leader"], true);
    assert_eq!(json[0]["clientURLs"][0], etcd.url());
}
