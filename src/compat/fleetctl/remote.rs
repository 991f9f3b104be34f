//! fleetctl's `status`, `journal` and `ssh` commands. `status` and `journal` query the agent on the unit's machine. If
//! that fails, they run systemctl or journalctl on that machine. Like fleetctl, they reach a remote machine with ssh(1).

use std::process::Stdio;

use serde::Deserialize;
use tokio::process::Command;

use muster_base::ids::UnitName;
use muster_cli::Failure;
use muster_cli::commands::ssh::is_safe_ssh_host;
use muster_cli::failure::propagate_exit_status;
use muster_cli::terminal::say::strip_controls;
use muster_cli::terminal::this_machine;
use muster_client::ResponseLineReader;
use muster_loader::unit_name;

use super::args::FleetctlArgs;
use super::fleet::{FleetClient, ListedMachine};

async fn machine_of_unit(fleet: &FleetClient, name: &UnitName) -> Result<ListedMachine, Failure> {
    let unit =
        fleet.fetch_unit(name).await?.ok_or_else(|| Failure::new(format!("Unit {name} does not exist.")))?;
    let state = fleet.fetch_unit_state(name).await?;
    let id = state.map(|state| state.machine).or(unit.machine_id.map(|id| id.to_string()));
    let id = id.ok_or_else(|| Failure::new(format!("Unit {name} does not appear to be loaded.")))?;
    let machines = fleet.fetch_machines().await?;
    machines
        .into_iter()
        .find(|machine| machine.id == id)
        .ok_or_else(|| Failure::new(format!("Unit {name} is on machine {id}, which is unreachable")))
}

/// Sends a GET request to a machine's agent. Returns `None` if the agent has no address or the request fails.
async fn query_agent(
    fleet: &FleetClient,
    machine: &ListedMachine,
    route: &str,
    parameters: &[(&str, String)],
) -> Option<ResponseLineReader> {
    let (agents, id) = (fleet.agent_client().await?, machine.id.parse().ok()?);
    if !agents.has_address(&id) {
        return None;
    }
    match agents.get(&id, route, parameters).await {
        Ok(lines) => Some(lines),
        Err(reason) => {
            errln!("cannot query the agent on {}: {reason}", machine.id);
            None
        }
    }
}

/// Response of an agent's `status` route.
#[derive(Deserialize)]
struct AgentStatusResponse {
    #[serde(rename = "code")]
    exit_code: u8,
    text: String,
}

/// Runs a command on a machine and propagates its exit status.
async fn run_on_machine(
    machine: &ListedMachine,
    words: &[String],
    args: &FleetctlArgs,
) -> Result<(), Failure> {
    let mut command = match is_local(machine) && !words.is_empty() {
        true => {
            let mut command = Command::new(&words[0]);
            command.args(&words[1..]);
            command
        }
        false => ssh_command(machine, words, args)?,
    };
    let status = command.stdin(Stdio::inherit()).status().await;
    propagate_exit_status(
        status.map_err(|error| {
            Failure::new(format!("cannot run {:?}: {error}", command.as_std().get_program()))
        })?,
    )
}

fn is_local(machine: &ListedMachine) -> bool {
    this_machine::machine_id_or_local(None).is_ok_and(|id| id.as_str() == machine.id)
}

fn ssh_command(machine: &ListedMachine, words: &[String], args: &FleetctlArgs) -> Result<Command, Failure> {
    if !is_safe_ssh_host(&machine.address) {
        return Err(Failure::new(format!("machine {} has no address", machine.id)));
    }
    let user = args.flag("ssh-username").unwrap_or_else(|| "core".into());
    let mut command = Command::new("ssh");
    command.arg("-p").arg(args.number_flag("ssh-port", 22)?.to_string());
    command.arg("-o").arg(format!("ConnectTimeout={}", args.number_flag("ssh-timeout", 10)?));
    if args.is_flag_set("forward-agent") {
        command.arg("-A");
    }
    if args.flag("strict-host-key-checking").is_some_and(|value| value == "false") {
        command.args(["-o", "StrictHostKeyChecking=no"]);
    }
    command.arg(format!("{user}@{}", machine.address)).arg("--").args(words);
    Ok(command)
}

pub(super) async fn print_unit_status(
    fleet: &FleetClient,
    names: &[String],
    line: &FleetctlArgs,
) -> Result<(), Failure> {
    for (index, name) in names.iter().enumerate() {
        if index > 0 {
            outln!();
        }
        let name = unit_name(name).map_err(Failure::new)?;
        let machine = machine_of_unit(fleet, &name).await?;
        if let Some(response) = query_agent(fleet, &machine, "status", &[("unit", name.to_string())]).await {
            let response = response.read_to_end().await?;
            let AgentStatusResponse { exit_code: code, text } = serde_json::from_str(&response)?;
            for line in text.lines() {
                outln!("{}", strip_controls(line));
            }
            if code != 0 {
                return Err(Failure::with_code(code, ""));
            }
            continue;
        }
        let words = ["systemctl", "status", "--no-pager", "-l", name.as_str()].map(str::to_string);
        run_on_machine(&machine, &words, line).await?;
    }
    Ok(())
}

pub(super) async fn print_journal(
    fleet: &FleetClient,
    names: &[String],
    args: &FleetctlArgs,
) -> Result<(), Failure> {
    let [name] = names else { return Err(Failure::new("One unit file must be provided.")) };
    let name = unit_name(name).map_err(Failure::new)?;
    let machine = machine_of_unit(fleet, &name).await?;
    let (lines, output_format) =
        (args.number_flag("lines", 10)?, args.flag("output").unwrap_or_else(|| "short".into()));
    let parameters = [
        ("unit", name.to_string()),
        ("lines", lines.to_string()),
        ("output", output_format.clone()),
        ("follow", args.is_flag_set("follow").to_string()),
    ];
    if let Some(mut response) = query_agent(fleet, &machine, "journal", &parameters).await {
        while let Some(text) = response.next().await? {
            // Empty lines are keepalives.
            if !text.is_empty() {
                outln!("{}", strip_controls(&String::from_utf8_lossy(&text)));
            }
        }
        return Ok(());
    }
    let mut words = Vec::new();
    if args.is_flag_set("sudo") {
        words.push("sudo".to_string());
    }
    words.extend(["journalctl", "--no-pager", "--unit", name.as_str()].map(str::to_string));
    words.extend([format!("--lines={lines}"), format!("--output={output_format}")]);
    if args.is_flag_set("follow") {
        words.push("--follow".into());
    }
    run_on_machine(&machine, &words, args).await
}

/// `ssh`: runs a shell or command on the named machine, or on the named unit's machine.
pub(super) async fn run_ssh(
    fleet: &FleetClient,
    words: &[String],
    args: &FleetctlArgs,
) -> Result<(), Failure> {
    let (target, command) = match (args.flag("machine"), args.flag("unit")) {
        (Some(_), Some(_)) => {
            return Err(Failure::new("Both machine and unit flags provided, please specify only one."));
        }
        (Some(machine), None) => (machine, words),
        (None, Some(unit)) => (unit, words),
        (None, None) => match words.split_first() {
            Some((target, command)) => (target.clone(), command),
            None => return Err(Failure::new("Provide one machine or unit.")),
        },
    };
    let command = command.strip_prefix(&["--".to_string()][..]).unwrap_or(command);
    let machines = fleet.fetch_machines().await?;
    let found: Vec<&ListedMachine> =
        machines.iter().filter(|machine| machine.id.starts_with(&target)).collect();
    let by_unit = args.flag("unit").is_some();
    let machine = match found.as_slice() {
        [machine] if !by_unit => (*machine).clone(),
        [_, _, ..] if !by_unit => {
            return Err(Failure::new(format!("Found more than one machine whose id begins with {target}")));
        }
        _ if args.flag("machine").is_some() => {
            return Err(Failure::new(format!("Machine {target} does not exist")));
        }
        _ => {
            let name = unit_name(&target).map_err(Failure::new)?;
            machine_of_unit(fleet, &name).await?
        }
    };
    // Run a local command through a shell too, as ssh(1) would.
    if is_local(&machine) && !command.is_empty() {
        return run_on_machine(&machine, &["sh".into(), "-c".into(), command.join(" ")], args).await;
    }
    run_on_machine(&machine, command, args).await
}
