//! Asks agents about one location of a move with data, and judges their answers.

use std::collections::BTreeSet;

use serde::de::DeserializeOwned;

use muster_base::ids::{MachineId, UnitName};
use muster_client::AgentClient;
use muster_model::homes::transfer::{DataUsage, USAGE_ROUTE};
use muster_model::options::local_data::DataLocation;

use crate::OpsError;

/// Gets a JSON answer from the agent of machine `id`.
pub(super) async fn get_from_agent<T: DeserializeOwned>(
    agents: &AgentClient,
    id: &MachineId,
    route: &str,
    parameters: &[(&str, String)],
) -> Result<T, String> {
    let text = agents.get(id, route, parameters).await?.read_to_end().await?;
    serde_json::from_str(&text).map_err(|error| error.to_string())
}

pub(super) async fn ask_usage(
    agents: &AgentClient,
    id: &MachineId,
    name: &str,
    location: &DataLocation,
    is_source: bool,
) -> Result<DataUsage, OpsError> {
    let parameters =
        [("location", serde_json::json!(location).to_string()), ("source", is_source.to_string())];
    let usage = get_from_agent(agents, id, USAGE_ROUTE, &parameters).await;
    usage.map_err(|error| OpsError::Refused(format!("cannot measure {location} on {name}: {error}")))
}

/// Fails if the directory on the target `to` is unfit for the copy.
pub(super) fn check_target(
    location: &DataLocation,
    [source, target]: [&DataUsage; 2],
    to: &str,
    force: bool,
    neighbors: &[(UnitName, DataLocation)],
) -> Result<(), String> {
    // A neighbor has named its own locations.
    let is_unknown = |service: &&String| !neighbors.iter().any(|(other, _)| other.as_str() == *service);
    if let Some(writer) = &target.writer {
        return Err(format!("{writer} uses {location} on {to}; stop it first"));
    } else if !force && let Some(service) = target.possible_writers.iter().find(is_unknown) {
        return Err(format!("{service} may use {location} on {to}; stop it, or use --force"));
    }
    // Whether systemd follows such a link depends on its version and on the unit's options.
    if target.is_link && !source.is_link {
        return Err(format!(
            "{location} is a symbolic link on {to}, which systemd may refuse as a StateDirectory=; use a bind mount"
        ));
    }
    Ok(())
}

/// Names what the copy of a location leaves out.
pub(super) fn exclusions(location: &DataLocation, source: &DataUsage, target: &DataUsage) -> Vec<String> {
    let mount = |point: &String| {
        let remark = if target.mounts.contains(point) { "" } else { ", and the target lacks it" };
        format!("{location}/{point} is a mount point{remark}; its content is neither copied nor changed")
    };
    let mut lines = Vec::from_iter(
        BTreeSet::from_iter(source.mounts.iter().chain(&target.mounts)).into_iter().map(mount),
    );
    let (links, count) = &source.outward_links;
    if *count > 0 {
        let more = if *count > links.len() as u64 { ", …" } else { "" };
        lines.push(format!(
            "{count} link(s) lead out of {location}, and what they point to is not copied: {}{more}",
            links.join(", ")
        ));
    }
    lines
}
