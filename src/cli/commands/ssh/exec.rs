//! `muster unit exec`.

use std::io::IsTerminal;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::text::abridged_list;
use muster_client::Client;
use muster_cluster::ClusterView;
use muster_loader::unit_name;

use super::{LoginArgs, quoted_line};
use crate::{Context, Failure};

const EXEC_SCRIPT: &str = include_str!("exec.sh");
const AS_ROOT_SCRIPT: &str = r#"[ "$(id -u)" = 0 ] || set -- sudo "$@"; exec "$@""#;
const DEFAULT_COMMAND: [&str; 3] =
    ["sh", "-c", "if command -v bash >/dev/null; then exec bash; else exec sh; fi"];

/// Open a shell or run a command in a unit's container, or with its user and directory
///
/// Logs in to the unit's machine like `muster ssh`, as root or as a user with sudo. Exits with the command's status.
#[derive(clap::Args, Debug)]
pub(crate) struct ExecArgs {
    /// Name of a unit, or of one replica
    #[arg(value_name = "UNIT")]
    unit: String,

    /// Machine whose copy of a global unit is meant
    #[arg(short, long, value_name = "MACHINE")]
    machine: Option<String>,

    #[command(flatten)]
    login: LoginArgs,

    /// Command to run instead of a shell
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

impl ExecArgs {
    pub(crate) async fn run(self, client: &Client, context: &Context) -> Result<(), Failure> {
        let (unit, view) = (unit_name(&self.unit)?, ClusterView::load(client).await?);
        let machine = self.find_machine(&view, &unit)?;
        let command =
            if self.command.is_empty() { DEFAULT_COMMAND.map(Into::into).to_vec() } else { self.command };
        let words = ["sh", "-c", AS_ROOT_SCRIPT, "sh", "sh", "-c", EXEC_SCRIPT, "sh", unit.as_str()];
        let line = quoted_line(words.into_iter().chain(command.iter().map(String::as_str)));
        let has_terminal = std::io::stdin().is_terminal() && std::io::stdout().is_terminal();
        self.login.run_ssh(
            context,
            &view,
            &machine,
            &["-o", "RemoteCommand=none", if has_terminal { "-t" } else { "-T" }],
            Some(line),
        )
    }

    fn find_machine(&self, view: &ClusterView, unit: &UnitName) -> Result<MachineId, Failure> {
        if !view.units.contains_key(unit) {
            return Err(Failure::new(format!("{unit} is not in the cluster; run `muster unit ls`")));
        }
        if unit.is_template() {
            let replicas =
                view.reported_by.keys().filter(|replica| replica.template().as_ref() == Some(unit));
            return Err(Failure::usage(format!(
                "name one replica of {unit}: {}",
                abridged_list(replicas.map(UnitName::as_str))
            )));
        }
        let copies = Vec::from_iter(view.states_of(unit).map(|(id, _)| id));
        let machine = match &self.machine {
            Some(name) => Some(view.find_machine(name).map_err(Failure::new)?),
            None if view.units[unit].options.global && copies.len() > 1 => {
                return Err(Failure::usage(format!(
                    "{unit} runs on {} machines; choose one with --machine",
                    copies.len()
                )));
            }
            None => view.machine_running_unit(unit).or(copies.first().copied()).cloned(),
        };
        machine.filter(|machine| copies.contains(&machine)).ok_or_else(|| {
            Failure::new(format!(
                "{unit} is not loaded on {}",
                self.machine.as_deref().unwrap_or("any machine")
            ))
        })
    }
}
