//! `muster ssh`, and `muster unit exec`, which builds on it.

pub(super) mod exec;

use std::net::IpAddr;
use std::process::{Command, Stdio};

use url::Url;

use muster_base::ids::MachineId;
use muster_base::util::text::shell_word;
use muster_client::Client;
use muster_cluster::ClusterView;
use muster_loader::unit_name;
use muster_setup::remote::access::AccessDirectory;
use muster_setup::remote::{RememberedMachine, login_shell_line};

use crate::failure::propagate_exit_status;
use crate::{Context, Failure, block_on};

/// Log in with ssh(1) to a machine, or to the machine that runs a unit
///
/// Connects as `muster init` did from this computer, or else to the machine's address, using your ssh configuration.
/// Exits with the status of ssh.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Machine (host name, machine ID or a prefix of either) or unit
    #[arg(value_name = "MACHINE|UNIT")]
    target: String,

    #[command(flatten)]
    login: LoginArgs,

    /// Pass the command's arguments as typed, so that no shell splits or expands them
    #[arg(long, requires = "command")]
    literal: bool,

    /// Command to run instead of a shell. As with ssh, its words form one line for the login shell
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "COMMAND")]
    command: Vec<String>,
}

#[derive(clap::Args, Debug)]
struct LoginArgs {
    /// User to log in as
    #[arg(short, long, value_name = "USER")]
    login: Option<String>,

    /// Port to connect to instead of 22
    #[arg(short, long)]
    port: Option<u16>,
}

pub(crate) fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let client = Client::new(&context.client_settings()?)?;
    let line = match args.command.as_slice() {
        [] => None,
        words if args.literal || is_plain_sudo_command(words) => {
            Some(quoted_line(words.iter().map(String::as_str)))
        }
        words => Some(words.join(" ")),
    };
    let view = match block_on(async { Ok(ClusterView::load(&client).await?) }) {
        Ok(view) => view,
        // The recovery of a quorum consists of commands on machines.
        Err(failure) => {
            match Vec::from_iter(remembered(context).filter(|known| known.is_named(&args.target))).as_slice()
            {
                [known] => {
                    return args.login.connect(Command::new("ssh"), known.destination.to_string(), &[], line);
                }
                _ => return Err(failure),
            }
        }
    };
    args.login.run_ssh(context, &view, &resolve_target(&view, &args.target)?, &[], line)
}

fn remembered(context: &Context) -> impl Iterator<Item = RememberedMachine> {
    context.access_directory.clone().into_iter().flat_map(|directory| AccessDirectory(directory).machines())
}

/// Returns whether `words` begin with sudo, and mean the same quoted as they do to a shell.
fn is_plain_sudo_command(words: &[String]) -> bool {
    words[0] == "sudo" && words.iter().all(|word| shell_word(word) == **word)
}

/// Returns the line that makes any login shell run the command `words`. ssh passes on only a line.
fn quoted_line<'a>(words: impl Iterator<Item = &'a str>) -> String {
    // Muster's advice names sudo, which a machine that has only root may lack.
    const SUDO_FOR_ROOT: &str = r#"command -v sudo >/dev/null || [ "$(id -u)" != 0 ] || sudo() { "$@"; }"#;
    login_shell_line(&format!("{SUDO_FOR_ROOT}; {}", Vec::from_iter(words.map(shell_word)).join(" ")))
}

impl LoginArgs {
    /// Runs the command `line` on `machine`, or else a shell. Fails silently with the status of ssh.
    fn run_ssh(
        &self,
        context: &Context,
        view: &ClusterView,
        machine: &MachineId,
        flags: &[&str],
        line: Option<String>,
    ) -> Result<(), Failure> {
        let mut ssh = Command::new("ssh");
        let address = match remembered(context).find(|known| known.id == machine.as_str()) {
            Some(known) => known.destination.to_string(),
            None => {
                // The machine's address is as private as those of the members.
                let jump_host = context.cluster_access()?.and_then(|access| access.jump_host());
                ssh.args(jump_host.iter().flat_map(|host| ["-J".into(), host.to_string()]));
                ssh_address(view, machine).ok_or_else(|| {
                    Failure::new(format!("{} reports no valid address", view.machine_name(machine)))
                })?
            }
        };
        self.connect(ssh, address, flags, line)
    }

    fn connect(
        &self,
        mut ssh: Command,
        address: String,
        flags: &[&str],
        line: Option<String>,
    ) -> Result<(), Failure> {
        ssh.args(flags).args(self.login.iter().flat_map(|user| ["-l", user.as_str()]));
        ssh.args(self.port.iter().flat_map(|port| ["-p".to_string(), port.to_string()]));
        // `--` keeps ssh from parsing the address as an option. The address is untrusted, because the remote machine reports
        // it.
        ssh.arg("--").arg(address).args(line);
        let status = ssh.stdin(Stdio::inherit()).status();
        propagate_exit_status(status.map_err(|error| Failure::new(format!("cannot run ssh: {error}")))?)
    }
}

/// Returns the machine named `target`. If there is none, treats `target` as a unit name and returns that unit's machine.
fn resolve_target(view: &ClusterView, target: &str) -> Result<MachineId, Failure> {
    let lookup_error = match view.find_machine(target) {
        Ok(machine) => return Ok(machine),
        Err(lookup_error) => Failure::new(lookup_error),
    };
    let Ok(unit) = unit_name(target) else { return Err(lookup_error) };
    if !view.units.contains_key(&unit) {
        return Err(lookup_error);
    }
    let unit_machine = view.machine_running_unit(&unit).or_else(|| view.placed_on(&unit)).cloned();
    unit_machine.ok_or_else(|| Failure::new(format!("{unit} is not placed on any machine")))
}

/// Returns the host of the machine's agent API, or else its first address.
fn ssh_address(view: &ClusterView, machine: &MachineId) -> Option<String> {
    let info = view.machine_info(machine)?;
    let api = info.api_url.as_deref().and_then(|text| Url::parse(text).ok());
    let host = api.and_then(|url| Some(url.host_str()?.trim_matches(['[', ']']).to_string()));
    host.or_else(|| info.addresses.first().cloned()).filter(|host| is_safe_ssh_host(host))
}

/// Returns whether `word` is a plain IP address or host name, and so is safe to pass to ssh. Addresses reported by
/// machines are untrusted, and ssh interprets special characters in a destination.
pub fn is_safe_ssh_host(word: &str) -> bool {
    let is_name = |word: &str| {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        !word.is_empty() && !word.starts_with('-') && word.chars().all(is_allowed)
    };
    word.parse::<IpAddr>().is_ok() || is_name(word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_cannot_inject_ssh_options() {
        for is_allowed in ["10.0.0.1", "fd00::1", "m1", "m1.example.com", "web_1"] {
            assert!(is_safe_ssh_host(is_allowed), "{is_allowed}");
        }
        for bad in ["", "-oProxyCommand=id", "-oProxyCommand=sh -c id", "a b", "root@m1", "m1;id", "ssh://m1"]
        {
            assert!(!is_safe_ssh_host(bad), "{bad}");
        }
    }
}
