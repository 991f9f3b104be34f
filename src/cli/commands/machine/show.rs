//! `muster machine status`.

use std::collections::BTreeMap;

use serde_json::json;

use muster_base::ids::MachineId;
use muster_client::Client;
use muster_cluster::{ClusterView, Scope};
use muster_config::ClientSettings;
use muster_model::options::resources::ResourceAmounts;
use muster_model::records::machine;
use muster_status::invalid_records::describe_invalid_record;
use muster_status::machines::{MachineNote, claimed_amounts, machines_with_duplicate_id};
use muster_status::report::{absent_machine_json, present_machine_json};
use muster_status::unit_rows;

use super::resolve_machines;
use super::resources::{MachineUsage, fetch_usage, format_amounts};
use crate::commands::unit::table;
use crate::terminal::say::strip_controls;
use crate::{Failure, Format};

pub(super) async fn print_machine_status(
    client: &Client,
    settings: &ClientSettings,
    names: &[String],
    format: Format,
) -> Result<(), Failure> {
    let machines = resolve_machines(client, names).await?;
    let scope = Scope::machines(machines.iter().map(|(id, _)| id)).with_global_units();
    let view = ClusterView::load_copies(client, scope).await?;
    let claimed = claimed_amounts(&view);
    let usage = fetch_usage(settings, &view, machines.iter().map(|(id, _)| id)).await;
    if format == Format::Json {
        let all: Vec<_> = machines
            .iter()
            .map(|(id, _)| match view.machine_info(id) {
                Some(info) => {
                    let mut document = present_machine_json(&view, id, info, &claimed);
                    document["used"] = json!(usage.get(id).and_then(|usage| usage.as_ref().ok()));
                    document
                }
                None => absent_machine_json(&view, id),
            })
            .collect();
        jsonln!(serde_json::to_string_pretty(&all)?);
        return Ok(());
    }
    let blocks: Vec<String> =
        machines.iter().map(|(id, name)| format_status(&view, id, name, &claimed, &usage)).collect();
    out!("{}", blocks.join("\n"));
    Ok(())
}

fn accepted_units(view: &ClusterView, id: &MachineId) -> &'static str {
    match view.settings.get(id).map(|it| (it.drain, it.cordon)).unwrap_or_default() {
        _ if view.snapshot.settings.invalid(id).is_some() => "no new units (cordoned, invalid settings)",
        (true, _) => "no units (drained, existing units move away); run `muster machine undrain` to undo",
        (false, true) => "no new units (cordoned); run `muster machine uncordon` to undo",
        (false, false) => "new units",
    }
}

fn format_status(
    view: &ClusterView,
    id: &MachineId,
    name: &str,
    claimed: &BTreeMap<MachineId, ResourceAmounts>,
    usage: &MachineUsage,
) -> String {
    let mut lines = vec![name.to_string()];
    let mut add_line =
        |label: &str, text: String| lines.push(format!("  {label:<11}{}", strip_controls(&text)));
    add_line("Machine-id:", format!(" {id}"));
    let settings = view.settings.get(id).cloned().unwrap_or_default();
    match view.machine_info(id) {
        None => add_line("State:", " unreachable".into()),
        Some(info) => {
            let state = match (info.leaving, info.agent_stopped, info.registering) {
                (true, ..) => "leaving the cluster, present",
                (_, true, _) => "agent stopped, present",
                (.., true) => "agent starting, present",
                _ => "present",
            };
            add_line("State:", format!(" {state} since {}", info.since));
            add_line("Accepts:", format!(" {}", accepted_units(view, id)));
            add_line("Addresses:", format!(" {}", info.addresses.join(", ")));
            let metadata = machine::effective_metadata(info, &settings);
            let metadata: Vec<String> =
                metadata.iter().map(|(key, value)| format!("{key}={value}")).collect();
            if !metadata.is_empty() {
                add_line("Metadata:", format!(" {}", metadata.join(", ")));
            }
            let (cpus, memory) = (info.resources.cpus, info.resources.memory_bytes >> 20);
            add_line("Resources:", format!(" {cpus} CPUs, {memory} MiB"));
            let capacity = info.resources.allocatable.as_ref();
            let is_overcommitted =
                claimed.get(id).zip(capacity).is_some_and(|(claimed, all)| claimed.exceeds(all));
            let note = if is_overcommitted { " (more than the capacity)" } else { "" };
            add_line("Capacity:", format!(" {}", format_amounts(capacity)));
            add_line("Claimed:", format!(" {}{note}", format_amounts(claimed.get(id))));
            match usage.get(id) {
                Some(Ok(used)) => add_line("Used:", format!(" {used}")),
                Some(Err(error)) => add_line("Used:", format!(" unknown: {error}")),
                None => {}
            }
            if let Some(version) = &info.podman {
                add_line("Podman:", format!(" {version}"));
            }
            add_line("Muster:", format!(" {}", info.version));
            add_line("Boot:", format!(" {}", info.boot_id));
        }
    }
    for invalid in view.snapshot.machines.invalid(id).into_iter().chain(view.snapshot.settings.invalid(id)) {
        add_line("Problem:", format!(" {}", describe_invalid_record(invalid, view.snapshot.api)));
    }
    for other in machines_with_duplicate_id(view, id) {
        add_line("Refused:", format!(" {}", MachineNote::DuplicateId(other)));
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
