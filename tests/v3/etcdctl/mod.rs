//! Tests of the link `etcdctl` with `ETCDCTL_API=3` and of `muster kv --api 3`.

mod comparison;
mod copy;
mod current;
mod moving;
mod native;
mod snapshots;

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::{Command, Output, Stdio};

use crate::common::lab::binary;
use crate::common::store::Node;

/// Endpoint for commands that must not need a server.
const NO_SERVER: &str = "127.0.0.1:1";

/// Returns a command for `muster kv --api 3` with `words`. Its timeout is long enough for a busy machine.
fn kv(url: &str, words: &[&str]) -> Command {
    let mut command = muster(url, &["kv", "--api", "3"]);
    command.args(words);
    command
}

fn muster(url: &str, words: &[&str]) -> Command {
    let mut command = Command::new(binary());
    command.args(["--config", "/dev/null", "--timeout", "30s", "--endpoints", url]).args(words);
    command
}

/// Returns a command that starts Muster under the first word of `line`, with no API selected.
fn link(url: &str, line: &str) -> Command {
    let (mut command, mut words) = (Command::new(binary()), line.split(' '));
    command.arg0(words.next().expect("a program")).args(words).env_remove("ETCDCTL_API");
    command.env("MUSTER_CONFIG", "/dev/null").env("ETCDCTL_ENDPOINTS", url);
    command.env("ETCDCTL_COMMAND_TIMEOUT", "60s").env("ETCDCTL_DIAL_TIMEOUT", "60s");
    command
}

/// Returns a command for Muster's etcdctl with `ETCDCTL_API=3`.
fn v3_link(url: &str, line: &str) -> Command {
    let mut command = link(url, &format!("etcdctl {line}"));
    command.env("ETCDCTL_API", "3");
    command
}

/// Returns a command for Debian's etcdctl.
fn etcdctl(url: &str, words: &[&str]) -> Command {
    let mut command = Command::new("etcdctl");
    command.env("ETCDCTL_API", "3");
    command.args(["--command-timeout=30s", "--dial-timeout=30s", "--endpoints", url]).args(words);
    command
}

fn run_with_input(mut command: Command, input: &[u8]) -> Output {
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = piped.spawn().expect("the command starts");
    child.stdin.take().expect("a pipe").write_all(input).expect("the command reads its input");
    child.wait_with_output().expect("the command ends")
}

/// Runs a command that must succeed, and returns its standard output.
fn succeed(command: Command) -> String {
    let description = format!("{command:?}");
    let output = run_with_input(command, b"");
    assert!(output.status.success(), "{description}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Runs a command that must exit with `status`, and returns its error output.
fn fail(command: Command, status: i32) -> String {
    let output = run_with_input(command, b"");
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(status), "{errors}");
    errors
}

/// Returns the id from the output of `lease grant`.
fn grant_lease(url: &str, seconds: &str) -> String {
    succeed(kv(url, &["lease", "grant", seconds])).split(' ').nth(1).expect("an id").into()
}

fn endpoints(nodes: &[Node]) -> String {
    nodes.iter().map(Node::url).collect::<Vec<_>>().join(",")
}
