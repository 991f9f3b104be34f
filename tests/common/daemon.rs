//! Runs a background process for a test and captures its standard error in a file.

use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::http;

pub const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A background process that is killed on drop.
pub struct Daemon {
    child: Child,
    log: PathBuf,
}

impl Daemon {
    /// Starts `command` and appends its standard error to the given file.
    #[track_caller]
    pub fn start(command: &mut Command, log: &Path) -> Self {
        let file =
            std::fs::OpenOptions::new().create(true).append(true).open(log).expect("a file for the log");
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(file).spawn();
        Self { child: child.expect("the program starts"), log: log.to_path_buf() }
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns the standard error of the process so far.
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits until a request for `target` at `url` is answered with status 200.
    #[track_caller]
    pub fn wait_for_http_ok(&mut self, url: &str, target: &str) {
        self.wait_until(&format!("{url}{target} to answer"), || {
            http::request(url, "GET", target, None).is_ok_and(|response| response.status == 200)
        });
    }

    #[track_caller]
    pub fn wait_for_log(&mut self, expected: &str) {
        let log = self.log.clone();
        self.wait_until(&format!("\"{expected}\""), || {
            std::fs::read_to_string(&log).is_ok_and(|text| text.contains(expected))
        });
    }

    /// Waits until `condition` holds. Panics if the process exits first.
    #[track_caller]
    pub fn wait_until(&mut self, what: &str, condition: impl Fn() -> bool) {
        let deadline = Instant::now() + START_TIMEOUT;
        while !condition() {
            let ended = self.child.try_wait().expect("the program's state");
            assert!(ended.is_none(), "the process exited ({ended:?}) before {what}:\n{}", self.log());
            assert!(Instant::now() < deadline, "timed out waiting for {what}:\n{}", self.log());
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    #[track_caller]
    pub fn wait_for_exit(&mut self) -> ExitStatus {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            if let Some(status) = self.child.try_wait().expect("the program's state") {
                return status;
            }
            assert!(Instant::now() < deadline, "the process did not exit:\n{}", self.log());
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Sends SIGTERM and waits for the process to exit.
    #[track_caller]
    pub fn terminate(&mut self) -> ExitStatus {
        let pid = Pid::from_raw(i32::try_from(self.child.id()).expect("a process id"));
        kill(pid, Signal::SIGTERM).expect("send the signal");
        self.wait_for_exit()
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            let log = self.log();
            let tail: Vec<&str> = log.lines().rev().take(15).collect();
            eprintln!("---- {}:", self.log.display());
            tail.iter().rev().for_each(|line| eprintln!("{line}"));
        }
    }
}

pub fn is_listening(address: &str) -> bool {
    let address: SocketAddr = address.parse().expect("an address");
    TcpStream::connect_timeout(&address, Duration::from_secs(1)).is_ok()
}
