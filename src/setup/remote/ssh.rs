//! Runs scripts on a machine through the user's ssh(1), over one connection that stays open between them.

use std::fmt;
use std::fs::File;
use std::io::{self, BufRead, BufReader, PipeReader, PipeWriter, Read};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::str::FromStr;
use std::sync::LazyLock;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use muster_base::util::limited_read::{self, MAX_SMALL_FILE_BYTES};

use crate::{SetupError, failed};

/// Status with which ssh reports its own errors.
const SSH_ERROR_STATUS: i32 = 255;

const RELAY_DELAY: Duration = Duration::from_secs(1);

/// Number of a failed script's last lines that its error quotes.
const MAX_ERROR_LINES: usize = 8;

/// The user's configuration may ask for a terminal, a command or ports, which would mangle input and output, or keep the
/// ports from the user's own logins.
const COMMON_OPTIONS: [&str; 4] =
    ["RequestTTY=no", "RemoteCommand=none", "ClearAllForwardings=yes", "ControlMaster=auto"];

/// A connection for the steps of one command, which may keep a machine too busy to answer.
const PRIVATE_OPTIONS: &[&str] = &["ControlPersist=no", "ServerAliveInterval=30"];

/// A connection that later commands reuse. It notices a dead machine within five seconds, as a direct watch does.
const SHARED_OPTIONS: &[&str] = &["ControlPersist=10m", "ServerAliveInterval=1", "ServerAliveCountMax=4"];

/// Name of the program beside the control socket that takes the prompts of a connection that must show none.
pub(super) const ASKPASS_FILE: &str = "askpass";

/// Passes on a notice, as to touch a security key. At a question it leaves a note and ends ssh, which would otherwise send
/// empty passwords and so could lock the account.
pub(super) const ASKPASS_SCRIPT: &str = r#"#!/bin/sh
if [ "$SSH_ASKPASS_PROMPT" = none ]; then echo "$1" >&2; else touch "$PROMPT_NOTE_FILE"; kill "$PPID"; fi
"#;

/// Parts of ssh's errors for a login that a password or a confirmation could mend.
const PROMPT_ERRORS: [&str; 2] = ["Permission denied", "Host key verification failed"];

const SOCKET_POLL_INTERVAL: Duration = Duration::from_millis(10);

const LOGIN_SCRIPT: &str = r#"echo; echo "muster.uid=$(id -u)"; echo "muster.ssh=$SSH_CONNECTION""#;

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

/// A machine that was set up from this computer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RememberedMachine {
    pub id: String,
    pub destination: SshDestination,
    /// Address or host name at which the cluster reaches the machine.
    pub host: Option<String>,
}

impl RememberedMachine {
    /// Returns whether `name` is the machine's id, its address, or the host of its ssh destination with or without its domain.
    pub fn is_named(&self, name: &str) -> bool {
        let host = self.destination.0.trim_start_matches("ssh://").rsplit('@').next().unwrap_or_default();
        let is_host =
            host.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with([':', '.']));
        is_host || self.id == name || self.host.as_deref() == Some(name)
    }

    /// Returns whether this is the same machine as `old`, or has taken its place.
    pub(super) fn replaces(&self, old: &Self) -> bool {
        self.id == old.id
            || self.destination == old.destination
            || self.host.is_some() && self.host == old.host
    }
}

/// Returns a command line that runs `script` with sh, whichever login shell parses it.
///
/// Inside single quotes, fish interprets backslashes, and csh `!` and line feeds. Those characters therefore travel as
/// octal escapes, which all shells leave alone.
pub fn login_shell_line(script: &str) -> String {
    let escape = |character: char| match character {
        '\'' | '\\' | '!' | '\0'..='\x1f' => format!("\\0{:03o}", u32::from(character)),
        _ => character.into(),
    };
    format!(r#"sh -c 'eval "$(printf %b "$1")"' sh '{}'"#, String::from_iter(script.chars().map(escape)))
}

/// An ssh connection with its control socket (`ControlMaster` in ssh_config(5)).
#[derive(Clone)]
pub(super) struct SshConnection {
    pub destination: SshDestination,
    pub socket: PathBuf,
    /// Whether the connection outlasts this process.
    pub is_shared: bool,
    /// Whether ssh may ask for a password or about a host key.
    pub may_prompt: bool,
    /// Whether another machine will do, so that ssh gives up soon on one that does not answer.
    pub has_alternative: bool,
}

impl SshConnection {
    pub(super) fn private(destination: &SshDestination, socket: &Path) -> Self {
        Self {
            destination: destination.clone(),
            socket: socket.into(),
            is_shared: false,
            may_prompt: true,
            has_alternative: false,
        }
    }

    pub(super) fn command(&self, script: &str) -> Command {
        let mut command = Command::new("ssh");
        let lifetime = if self.is_shared { SHARED_OPTIONS } else { PRIVATE_OPTIONS };
        command.args([&COMMON_OPTIONS, lifetime].concat().into_iter().flat_map(|option| ["-o", option]));
        if self.has_alternative {
            command.args(["-o", "ConnectTimeout=10"]);
        }
        if !self.may_prompt {
            command.args(["-o", "BatchMode=yes", "-o", "ConnectTimeout=5"]);
            // The ssh for a jump host gets no options. It must neither ask nor end with this command's Ctrl-C.
            command
                .env("SSH_ASKPASS_REQUIRE", "force")
                .env("PROMPT_NOTE_FILE", self.prompt_note_file())
                .env("SSH_ASKPASS", self.socket.with_file_name(ASKPASS_FILE))
                .process_group(0);
        }
        command.arg("-S").arg(&self.socket).args(["--", &self.destination.0, &login_shell_line(script)]);
        command
    }

    /// Returns whether the last login without prompts has failed for want of one, in this command or an earlier one.
    pub(super) fn needs_prompt(&self) -> bool {
        self.prompt_note_file().exists()
    }

    fn prompt_note_file(&self) -> PathBuf {
        self.socket.with_extension("prompt")
    }

    /// Opens the connection, and returns the facts `uid` and `ssh`. An error has the words of the server or jump host.
    /// `relay` gets what ssh says while it waits for the user, who has to touch a security key or open a link.
    pub(super) fn log_in(&self, relay: impl Fn(&str)) -> Result<String, SetupError> {
        if !self.is_shared {
            self.start_master(&relay)?;
        }
        let is_silent_login = !self.may_prompt && UnixStream::connect(&self.socket).is_err();
        if is_silent_login {
            // Usually there is no note.
            let _ = std::fs::remove_file(self.prompt_note_file());
        }
        let mut output = capture(self.command(LOGIN_SCRIPT), io::empty(), relay)?;
        if is_silent_login
            && !output.status.success()
            && PROMPT_ERRORS.iter().any(|part| text(&output.stderr).contains(part))
        {
            File::create(self.prompt_note_file())?;
        }
        // A forced command, as cloud images have for root, explains itself on standard output.
        let mut words = output.stdout.clone();
        if !output.status.success() {
            output.stderr.append(&mut words);
        }
        let facts = successful_output(output)?;
        match facts.contains("\nmuster.uid=") {
            true => Ok(facts),
            false => Err(failed(format!("the login runs no commands: {}", last_lines(&facts)))),
        }
    }

    /// Opens a connection that ends with this process. `ControlPersist` would discard what a jump host says.
    fn start_master(&self, relay: &impl Fn(&str)) -> Result<(), SetupError> {
        static PROCESS_LIFETIME: LazyLock<io::Result<(PipeReader, PipeWriter)>> = LazyLock::new(io::pipe);
        let (input, log) =
            (PROCESS_LIFETIME.as_ref().map_err(failed)?.0.try_clone()?, self.socket.with_extension("log"));
        let master =
            self.command("exec cat").stdin(input).stdout(Stdio::null()).stderr(File::create(&log)?).spawn();
        let mut master = master.map_err(|error| failed(format!("cannot run ssh: {error}")))?;
        let (started, mut relayed) = (Instant::now(), 0);
        // ssh creates the socket once it has logged in.
        while !self.socket.exists() {
            let (status, stderr) = (master.try_wait()?, limited_read::file(&log, MAX_SMALL_FILE_BYTES)?);
            match status {
                Some(status) if status.code() == Some(SSH_ERROR_STATUS) => {
                    return successful_output(Output { status, stdout: Vec::new(), stderr }).map(drop);
                }
                // The server has ended the session, and will tell the next one why.
                Some(_) => break,
                None if started.elapsed() > RELAY_DELAY => {
                    for line in text(&stderr).lines().skip(relayed) {
                        relay(line);
                        relayed += 1;
                    }
                }
                None => {}
            }
            std::thread::sleep(SOCKET_POLL_INTERVAL);
        }
        Ok(())
    }
}

/// Runs `command` with `input`. Passes the lines of standard error to `relay`, if the command goes on for [`RELAY_DELAY`]
/// after them.
pub(super) fn capture(
    mut command: Command,
    mut input: impl Read + Send,
    relay: impl Fn(&str),
) -> Result<Output, SetupError> {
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
        scope.spawn(move || errors.split(b'\n').map_while(Result::ok).try_for_each(|line| sender.send(line)));
        let output = scope.spawn(|| child.wait_with_output());
        loop {
            match receiver.recv_timeout(RELAY_DELAY) {
                Ok(line) => lines.push(text(&line).trim_end().into()),
                Err(RecvTimeoutError::Timeout) => {
                    let first = std::mem::replace(&mut relayed, lines.len());
                    lines[first..]
                        .iter()
                        .filter(|line| !is_about_multiplexing(line))
                        .for_each(|line| relay(line));
                }
                Err(RecvTimeoutError::Disconnected) => break,
            }
        }
        output.join().expect("waiting does not panic").map_err(cannot_run)
    })?;
    Ok(Output { stderr: (lines.join("\n") + "\n").into(), ..output })
}

/// Returns whether ssh says that a shared connection is gone or contested, as after a reboot. It then connects by itself, so
/// the user need not know.
fn is_about_multiplexing(line: &str) -> bool {
    line.starts_with("mux_client_") || line.starts_with("ControlSocket ")
}

/// Returns the standard output of a command that has succeeded. An error quotes only standard error, because the output
/// may hold a key.
pub(super) fn successful_output(output: Output) -> Result<String, SetupError> {
    let message = last_lines(&text(&output.stderr));
    match output.status.code() {
        Some(0) => Ok(text(&output.stdout)),
        Some(SSH_ERROR_STATUS) if message.is_empty() => Err(failed("the ssh connection was lost")),
        _ if message.is_empty() => Err(failed(output.status)),
        _ => Err(failed(message)),
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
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
    use muster_base::util::text::shell_word;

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

    /// The lab tries fish and tcsh; this test holds the rule on which they depend.
    #[test]
    fn a_script_passes_the_login_shell_without_a_character_that_shells_disagree_about() {
        let word = String::from_iter((1..=127).map(char::from)) + "\\\\ \\' \\0101 \\c %s \u{e4}\n\\";
        let line = login_shell_line(&format!("printf %s {}", shell_word(&word)));
        let script = line.rsplit('\'').nth(1).unwrap();
        assert!(!line.contains(['!', '\n']) && line.matches('\'').count() == 4, "{line}");
        assert!(script.split('\\').skip(1).all(|rest| rest.starts_with('0')), "{script}");
        for shell in ["sh", "bash"] {
            assert_eq!(text(&Command::new(shell).args(["-c", &line]).output().unwrap().stdout), word);
        }
    }

    #[test]
    fn remarks_on_a_lost_shared_connection_are_not_relayed() {
        let directory = tempfile::tempdir().unwrap();
        let script = "exec >&2; echo 'mux_client_request_session: read from master failed: Broken pipe'
            echo 'ControlSocket /s already exists, disabling multiplexing'; echo 'Touch your key'
            until [ -e relayed ]; do sleep 0.1; done";
        let mut command = Command::new("sh");
        command.args(["-c", script]).current_dir(directory.path());
        let relayed = std::cell::RefCell::new(Vec::new());
        let relay = |line: &str| {
            relayed.borrow_mut().push(line.to_string());
            File::create(directory.path().join("relayed")).unwrap();
        };
        capture(command, io::empty(), relay).unwrap();
        assert_eq!(relayed.into_inner(), ["Touch your key"]);
    }
}
