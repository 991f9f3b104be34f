//! Runs shell scripts as root on a machine, through the user's ssh(1).

use std::fmt;
use std::io::{self, BufRead, BufReader, Read};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::str::FromStr;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use muster_base::util::text::shell_word;

use super::facts::values;
use crate::{Progress, SetupError, failed};

/// Status with which ssh reports its own errors.
const SSH_ERROR_STATUS: i32 = 255;

/// A step that has lost its connection may still be running. The next step waits for it on this lock.
const STEP_LOCK_FILE: &str = "/run/muster-setup.lock";

const RELAY_DELAY: Duration = Duration::from_secs(1);

/// Number of a failed script's last lines that its error quotes.
const MAX_ERROR_LINES: usize = 8;

/// A destination of ssh(1): `[USER@]HOST` or `ssh://[USER@]HOST[:PORT]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SshDestination(String);

impl FromStr for SshDestination {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let host = text.rsplit('@').next().unwrap_or_default();
        let is_unsafe = |character: char| character.is_whitespace() || character.is_control();
        if host.is_empty() || text.starts_with(['-', '@']) || text.contains(is_unsafe) || host.contains(',') {
            return Err("expected [USER@]HOST or ssh://[USER@]HOST[:PORT]".into());
        }
        if !text.starts_with("ssh://") && host.matches(':').count() == 1 {
            return Err(format!("ssh takes a port only in this form: ssh://{text}"));
        }
        Ok(Self(text.into()))
    }
}

impl fmt::Display for SshDestination {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

/// Root's shell on one machine. All scripts share one ssh connection, so the user is asked for a password only once.
pub(super) struct RootShell {
    /// The destination and the control socket of its connection; `None` for this computer.
    ssh: Option<(SshDestination, PathBuf)>,
    needs_sudo: bool,
    /// The machine's address at which the connection has arrived.
    pub connected_address: Option<IpAddr>,
}

impl RootShell {
    /// Logs in to `destination`, or uses this computer for `None`.
    pub(super) fn open(
        destination: Option<&SshDestination>,
        socket: &Path,
        progress: Progress,
    ) -> Result<Self, SetupError> {
        let ssh = destination.map(|destination| (destination.clone(), socket.into()));
        let mut shell = Self { ssh, needs_sudo: false, connected_address: None };
        // ssh may wait for the user, who has to touch a security key or open a link.
        let relay =
            |line: &str| destination.into_iter().for_each(|host| progress(&format!("{host}: {line}")));
        let script = r#"echo; echo "muster.uid=$(id -u)"; echo "muster.ssh=$SSH_CONNECTION""#;
        let login = shell.run_and_relay(script, io::empty(), relay)?;
        let server_address = values(&login, "ssh").find_map(|fields| fields.split(' ').nth(2)?.parse().ok());
        shell.connected_address = server_address.as_ref().map(IpAddr::to_canonical);
        let uid = values(&login, "uid").next();
        let uid = uid.ok_or_else(|| failed(format!("the login runs no commands: {}", last_lines(&login))))?;
        if uid != "0" {
            shell.needs_sudo = true;
            shell.run("true", io::empty()).map_err(|error| {
                failed(format!("this user needs sudo without a password, or log in as root: {error}"))
            })?;
        }
        Ok(shell)
    }

    /// Runs a script that changes the machine. See [`Self::run`].
    pub(super) fn run_step(&self, script: &str, input: impl Read + Send) -> Result<String, SetupError> {
        self.run(&format!("exec 9>{STEP_LOCK_FILE} && flock 9 && {{ {script}; }}"), input)
    }

    /// Runs a script of one line, and returns its standard output. Secrets belong into `input`, because the script
    /// appears in the process lists of both computers.
    pub(super) fn run(&self, script: &str, input: impl Read + Send) -> Result<String, SetupError> {
        self.run_and_relay(script, input, |_| {})
    }

    /// Passes the lines of standard error to `relay`, if the script goes on for [`RELAY_DELAY`] after them.
    fn run_and_relay(
        &self,
        script: &str,
        mut input: impl Read + Send,
        relay: impl Fn(&str),
    ) -> Result<String, SetupError> {
        let mut command = self.command(script);
        let program = command.get_program().display().to_string();
        let cannot_run = |error| failed(format!("cannot run {program}: {error}"));
        let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = piped.spawn().map_err(cannot_run)?;
        let mut stdin = child.stdin.take().expect("standard input is piped");
        let errors = BufReader::new(child.stderr.take().expect("standard error is piped"));
        let (sender, receiver) = mpsc::channel();
        let (mut lines, mut relayed) = (Vec::<String>::new(), 0);
        let output = std::thread::scope(|scope| {
            // A script that misses a part of its input fails, and says why.
            scope.spawn(move || io::copy(&mut input, &mut stdin));
            scope.spawn(move || {
                errors.split(b'\n').map_while(Result::ok).try_for_each(|line| sender.send(line))
            });
            let output = scope.spawn(|| child.wait_with_output());
            loop {
                match receiver.recv_timeout(RELAY_DELAY) {
                    Ok(line) => lines.push(String::from_utf8_lossy(&line).trim_end().into()),
                    Err(RecvTimeoutError::Timeout) => {
                        lines[std::mem::replace(&mut relayed, lines.len())..]
                            .iter()
                            .for_each(|line| relay(line));
                    }
                    Err(RecvTimeoutError::Disconnected) => break,
                }
            }
            output.join().expect("waiting does not panic").map_err(cannot_run)
        })?;
        let message = last_lines(&lines.join("\n"));
        match output.status.code() {
            Some(0) => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            Some(SSH_ERROR_STATUS) if message.is_empty() => Err(failed("the ssh connection was lost")),
            _ if message.is_empty() => Err(failed(output.status)),
            _ => Err(failed(message)),
        }
    }

    fn command(&self, script: &str) -> Command {
        let sudo = if self.needs_sudo { "sudo -n " } else { "" };
        let line = format!("{sudo}sh -c {}", shell_word(script));
        let mut command = Command::new(if self.ssh.is_some() { "ssh" } else { "sh" });
        match &self.ssh {
            Some((destination, socket)) => {
                // The user's configuration may ask for a terminal or a command, which would mangle input and output.
                command.args(["-T", "-o", "RemoteCommand=none", "-o", "ControlMaster=auto"]);
                command.args(["-o", "ServerAliveInterval=30"]);
                command.args(["-o", "ControlPersist=60", "-S"]).arg(socket).args([
                    "--",
                    &destination.0,
                    &line,
                ])
            }
            None => command.args(["-c", &line]),
        };
        command
    }
}

impl Drop for RootShell {
    fn drop(&mut self) {
        if let Some((destination, socket)) = self.ssh.as_ref().filter(|(_, socket)| socket.exists()) {
            // If this fails, the idle connection ends by itself.
            let _ = Command::new("ssh")
                .args(["-O", "exit", "-S"])
                .arg(socket)
                .args(["--", &destination.0])
                .output();
        }
    }
}

/// Returns Muster's last error without the progress before it, or else the last lines.
fn last_lines(text: &str) -> String {
    let text = format!("\n{text}");
    let error = text.rsplit("\nmuster: ").next().unwrap_or_default();
    let lines = Vec::from_iter(error.lines().map(str::trim).filter(|line| !line.is_empty()));
    lines[lines.len().saturating_sub(MAX_ERROR_LINES)..].join("\n    ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_destination_is_no_option_and_no_list() {
        for valid in ["m1", "root@m1", "ann@example.org@10.0.0.1", "root@fd00::1", "ssh://root@m1:2222"] {
            assert_eq!(valid.parse::<SshDestination>().unwrap().to_string(), valid);
        }
        for invalid in ["", "-oProxyCommand=id", "root@", "@m1", "m1 m2", "m1,m2", "m1\n"] {
            assert!(invalid.parse::<SshDestination>().is_err(), "{invalid}");
        }
        assert!("root@m1:2222".parse::<SshDestination>().unwrap_err().ends_with("ssh://root@m1:2222"));
    }
}
