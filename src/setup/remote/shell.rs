//! Runs shell scripts as root on a machine.

use std::io::{self, IsTerminal, Read};
use std::net::IpAddr;
use std::process::Command;
use std::sync::Mutex;

use muster_base::util::text::shell_word;

use super::facts::values;
use super::ssh::{SshConnection, capture, successful_output};
use crate::{Progress, SetupError, failed};

/// A step that has lost its connection may still be running. The next step waits for it on this lock.
const STEP_LOCK_FILE: &str = "/run/muster-setup.lock";

/// Separates a script's output from whatever a login shell prints before it.
const OUTPUT_MARK: &str = "muster.output";

/// Parts of the errors with which sudo and sudo-rs ask for a password.
const PASSWORD_ERRORS: [&str; 2] = ["password is required", "authentication is required"];
const MAX_PASSWORD_PROMPTS: usize = 3;

/// The password that sudo has last accepted. The machines of a cluster usually share it.
static KNOWN_PASSWORD: Mutex<Option<String>> = Mutex::new(None);

#[derive(Clone)]
enum Elevation {
    None,
    Sudo,
    SudoWithPassword(String),
}

/// Root's shell on one machine. All scripts share one ssh connection, so the user is asked for a password only once.
#[derive(Clone)]
pub(super) struct RootShell {
    /// `None` for this computer.
    ssh: Option<SshConnection>,
    elevation: Elevation,
    /// The machine's address at which the connection has arrived.
    pub connected_address: Option<IpAddr>,
}

impl RootShell {
    /// Logs in through `ssh`, or uses this computer for `None`.
    pub(super) fn open(ssh: Option<SshConnection>, progress: Progress) -> Result<Self, SetupError> {
        let mut shell = Self { ssh, elevation: Elevation::None, connected_address: None };
        let needs_sudo = match &shell.ssh {
            Some(ssh) => {
                let login = ssh.log_in(|line| progress(&format!("{}: {line}", ssh.destination)))?;
                let server_address =
                    values(&login, "ssh").find_map(|fields| fields.split(' ').nth(2)?.parse().ok());
                shell.connected_address = server_address.as_ref().map(IpAddr::to_canonical);
                values(&login, "uid").next() != Some("0")
            }
            None => !nix::unistd::geteuid().is_root(),
        };
        if needs_sudo {
            shell.elevate(progress)?;
        }
        Ok(shell)
    }

    fn elevate(&mut self, progress: Progress) -> Result<(), SetupError> {
        let Err(error) = self.try_elevation(Elevation::Sudo) else { return Ok(()) };
        if !PASSWORD_ERRORS.iter().any(|part| error.to_string().contains(part)) {
            return Err(failed(format!("this user needs sudo, or log in as root: {error}")));
        } else if !io::stderr().is_terminal() {
            return Err(failed(
                "sudo needs a password, and there is no terminal to ask on; use one, a user with sudo without a password, or root",
            ));
        }
        let place = self.ssh.as_ref().map(|ssh| format!("{}: ", ssh.destination)).unwrap_or_default();
        let mut known = KNOWN_PASSWORD.lock().expect("no holder panics");
        let typed = (0..MAX_PASSWORD_PROMPTS)
            .map(|_| rpassword::prompt_password(format!("{place}password for sudo: ")));
        for password in known.clone().map(Ok).into_iter().chain(typed) {
            let password =
                password.map_err(|error| failed(format!("cannot read the password for sudo: {error}")))?;
            match self.try_elevation(Elevation::SudoWithPassword(password.clone())) {
                Ok(()) => {
                    *known = Some(password);
                    return Ok(());
                }
                Err(error) => progress(&format!(
                    "{place}{}",
                    error.to_string().lines().last().unwrap_or_default().trim()
                )),
            }
        }
        Err(failed("sudo does not admit this user with that password"))
    }

    fn try_elevation(&mut self, elevation: Elevation) -> Result<(), SetupError> {
        self.elevation = elevation;
        self.run("true", io::empty()).map(drop)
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
        // With -k, sudo always reads the password's line, so that the script never gets it.
        let (sudo, password) = match &self.elevation {
            Elevation::None => ("", String::new()),
            Elevation::Sudo => ("env LC_ALL=C sudo -n ", String::new()),
            Elevation::SudoWithPassword(password) => ("sudo -k -S -p '' ", format!("{password}\n")),
        };
        let line = format!("echo {OUTPUT_MARK}; exec {sudo}sh -c {}", shell_word(script));
        let command = self.ssh.as_ref().map(|ssh| ssh.command(&line)).unwrap_or_else(|| {
            let mut local = Command::new("sh");
            local.args(["-c", &line]);
            local
        });
        let output = successful_output(capture(command, password.as_bytes().chain(input), relay)?)?;
        Ok(output.split_once(&format!("{OUTPUT_MARK}\n")).unwrap_or_default().1.into())
    }

    /// Runs `muster ARGUMENTS` with `input`. The arguments must be quoted.
    pub(super) fn muster(&self, arguments: &str, input: &str) -> Result<String, SetupError> {
        self.run_step(&format!("/usr/bin/muster {arguments}"), input.as_bytes())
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
            r#"trap '' PIPE; /usr/bin/muster {arguments} & while kill -0 $! 2>/dev/null; do echo || kill $!; sleep 1; done; wait $!"#
        );
        let output = self.run_and_relay(&script, io::empty(), relay)?;
        Ok(output.lines().filter(|line| !line.is_empty()).map(|line| format!("{line}\n")).collect())
    }
}
