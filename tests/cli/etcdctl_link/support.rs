//! Helpers that run Muster as `etcdctl` or as `muster kv`.

use std::io::Write;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

/// An `etcdctl` symlink to Muster in a temporary directory.
pub struct Link {
    path: PathBuf,
    directory: TempDir,
}

impl Link {
    pub fn new() -> Self {
        let directory = TempDir::new().expect("create a temporary directory");
        let path = directory.path().join("etcdctl");
        symlink(env!("CARGO_BIN_EXE_muster"), &path).expect("a link");
        Self { path, directory }
    }

    pub fn directory(&self) -> &std::path::Path {
        self.directory.path()
    }

    /// `etcdctl` with an endpoint, ready for more arguments.
    pub fn command(&self, url: &str) -> Command {
        let mut command = Command::new(&self.path);
        command.env("ETCDCTL_ENDPOINTS", url).env_remove("ETCDCTL_USERNAME");
        piped(command)
    }

    pub fn run(&self, url: &str, args: &[&str]) -> Output {
        finish(self.command(url).args(args).spawn().expect("spawn the command"), "")
    }

    /// Runs a command that must succeed and returns its standard output.
    #[track_caller]
    pub fn run_ok(&self, url: &str, args: &[&str]) -> String {
        let output = self.run(url, args);
        assert!(output.status.success(), "{args:?}: {output:?}");
        text(&output.stdout)
    }
}

/// `muster kv` with an endpoint, ready for more arguments.
pub fn kv(url: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
    command.env("MUSTER_ENDPOINTS", url).env_remove("MUSTER_CONFIG").env_remove("MUSTER_USERNAME").arg("kv");
    piped(command)
}

pub fn run_kv(url: &str, args: &[&str]) -> Output {
    finish(kv(url).args(args).spawn().expect("spawn the command"), "")
}

fn piped(mut command: Command) -> Command {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Writes `input` to the child and waits for it to exit.
pub fn finish(mut child: Child, input: &str) -> Output {
    let mut stdin = child.stdin.take().expect("piped stdin");
    // A command that reads no input may have exited already.
    let _ = stdin.write_all(input.as_bytes());
    drop(stdin);
    child.wait_with_output().expect("run the command")
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("text")
}

pub fn signal(child: &Child, signal: Signal) {
    kill(Pid::from_raw(i32::try_from(child.id()).expect("a process id")), signal).expect("signalled");
}
