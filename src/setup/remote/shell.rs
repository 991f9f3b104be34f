//! Runs shell scripts as root on a machine.

use std::io::{self, Read};
use std::net::IpAddr;
use std::process::Command;

use muster_base::util::text::shell_word;

use super::facts::values;
use super::ssh::{SshConnection, capture, successful_output};
use crate::{Progress, SetupError, failed};

/// A step that has lost its connection may still be running. The next step waits for it on this lock.
const STEP_LOCK_FILE: &str = "/run/muster-setup.lock";

/// Root's shell on one machine. All scripts share one ssh connection, so the user is asked for a password only once.
#[derive(Clone)]
pub(super) struct RootShell {
    /// `None` for this computer.
    ssh: Option<SshConnection>,
    needs_sudo: bool,
    /// The machine's address at which the connection has arrived.
    pub connected_address: Option<IpAddr>,
}

impl RootShell {
    /// Logs in through `ssh`, or uses this computer for `None`.
    pub(super) fn open(ssh: Option<SshConnection>, progress: Progress) -> Result<Self, SetupError> {
        let mut shell = Self { ssh, needs_sudo: false, connected_address: None };
        shell.needs_sudo = match &shell.ssh {
            Some(ssh) => {
                let login = ssh.log_in(|line| progress(&format!("{}: {line}", ssh.destination)))?;
                let server_address =
                    values(&login, "ssh").find_map(|fields| fields.split(' ').nth(2)?.parse().ok());
                shell.connected_address = server_address.as_ref().map(IpAddr::to_canonical);
                values(&login, "uid").next() != Some("0")
            }
            None => !nix::unistd::geteuid().is_root(),
        };
        if shell.needs_sudo {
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

    /// Runs a script, and returns its standard output. Secrets belong into `input`, because the script appears in the
    /// process lists of both computers.
    pub(super) fn run(&self, script: &str, input: impl Read + Send) -> Result<String, SetupError> {
        self.run_and_relay(script, input, |_| {})
    }

    /// Passes the lines of standard error to `relay` whenever the script pauses.
    fn run_and_relay(
        &self,
        script: &str,
        input: impl Read + Send,
        relay: impl Fn(&str),
    ) -> Result<String, SetupError> {
        let sudo = if self.needs_sudo { "sudo -n " } else { "" };
        let line = format!("exec {sudo}sh -c {}", shell_word(script));
        let command = self.ssh.as_ref().map(|ssh| ssh.command(&line)).unwrap_or_else(|| {
            let mut local = Command::new("sh");
            local.args(["-c", &line]);
            local
        });
        successful_output(capture(command, input, relay)?)
    }

    /// Runs `muster ARGUMENTS` with `input`. The arguments must be quoted.
    pub(super) fn muster(&self, arguments: &str, input: &str) -> Result<String, SetupError> {
        self.run_step(&muster_script(arguments), input.as_bytes()).map(|output| muster_output(&output))
    }

    pub(super) fn muster_json<T: serde::de::DeserializeOwned>(
        &self,
        arguments: &str,
    ) -> Result<T, SetupError> {
        serde_json::from_str(&self.muster(&format!("-o json {arguments}"), "")?)
            .map_err(|error| failed(format!("cannot parse the output of `muster {arguments}`: {error}")))
    }

    /// Runs `muster ARGUMENTS` beside other steps, and passes its progress to `relay`.
    pub(super) fn follow_muster(&self, arguments: &str, relay: impl Fn(&str)) -> Result<String, SetupError> {
        // Without a terminal, only a failed write tells that the user has interrupted this command.
        let script = format!(
            r#"trap '' PIPE; {} & while kill -0 $! 2>/dev/null; do echo || kill $!; sleep 1; done; wait $!"#,
            muster_script(arguments)
        );
        let output = muster_output(&self.run_and_relay(&script, io::empty(), relay)?);
        Ok(output.lines().filter(|line| !line.is_empty()).map(|line| format!("{line}\n")).collect())
    }
}

/// The mark separates the output from whatever a login shell prints.
fn muster_script(arguments: &str) -> String {
    format!("echo muster.output; /usr/bin/muster {arguments}")
}

fn muster_output(output: &str) -> String {
    output.split_once("muster.output\n").unwrap_or_default().1.into()
}
