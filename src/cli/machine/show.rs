//! `muster machine status`.

use super::{
    absent_machine_json, format_duplicate_id_note, machines_with_duplicate_id, present_machine_json,
    resolve_machines,
};
use crate::cli::terminal::say::strip_controls;
use crate::cli::unit::{ClusterView, table, unit_rows};
use crate::cli::{Failure, Format};
use crate::client::Client;
use crate::ids::MachineId;
use crate::model::machine;

pub(super) async fn print_machine_status(
    client: &Client,
    names: &[String],
    format: Format,
) -> Result<(), Failure> {
    let machines = resolve_machines(client, names).await?;
    let view = ClusterView::load(client).await?;
    if format == Format::Json {
        let all: Vec<_> = machines
            .iter()
            .map(|(id, _)| match view.machines.get(id) {
                Some(info) => present_machine_json(&view, id, info),
                None => absent_machine_json(&view, id),
            })
            .collect();
        jsonln!(serde_json::to_string_pretty(&all)?);
        return Ok(());
    }
    let blocks: Vec<String> = machines.iter().map(|(id, name)| format_status(&view, id, name)).collect();
    out!("{}", blocks.join("\n"));
    Ok(())
}

fn format_status(view: &ClusterView, id: &MachineId, name: &str) -> String {
    let mut lines = vec![name.to_string()];
    let mut add_line =
        |label: &str, text: String| lines.push(format!("  {label:<11}{}", strip_controls(&text)));
    add_line("Machine-id:", format!(" {id}"));
    let settings = view.settings.get(id).cloned().unwrap_or_default();
    let accepts = match (settings.drain, settings.cordon) {
        (true, _) => "no units (drained, existing units move away); run `muster machine undrain` to undo",
        (false, true) => "no new units (cordoned); run `muster machine uncordon` to undo",
        (false, false) => "new units",
    };
    match view.machines.get(id) {
        None => add_line("State:", " absent".into()),
        Some(info) => {
            let state = match (info.leaving, info.agent_stopped, info.registering) {
                (true, ..) => "leaving the cluster, present",
                (_, true, _) => "agent stopped, present",
                (.., true) => "agent starting, present",
                _ => "present",
            };
            add_line("State:", format!(" {state} since {}", info.since));
            add_line("Accepts:", format!(" {accepts}"));
            add_line("Addresses:", format!(" {}", info.addresses.join(", ")));
            let metadata = machine::effective_metadata(info, &settings);
            let metadata: Vec<String> =
                metadata.iter().map(|(key, value)| format!("{key}={value}")).collect();
            if !metadata.is_empty() {
                add_line("Metadata:", format!(" {}", metadata.join(", ")));
            }
            let (cpus, memory) = (info.resources.cpus, info.resources.memory_bytes >> 20);
            add_line("Resources:", format!(" {cpus} CPUs, {memory} MiB"));
            add_line("Muster:", format!(" {}", info.version));
            add_line("Boot:", format!(" {}", info.boot_id));
        }
    }
    for other in machines_with_duplicate_id(view, id) {
        add_line("Refused:", format!(" {}", format_duplicate_id_note(other)));
    }
    let here: Vec<_> =
        unit_rows(view, true).into_iter().filter(|row| row.machine.as_ref() == Some(id)).collect();
    if !here.is_empty() {
        lines.push(String::new());
        lines.extend(table(view, &here).lines().map(|line| format!("  {line}")));
    }
    lines.push(String::new());
    lines.join("\n")
}
