//! Podman's Quadlet files (podman-systemd.unit(5)).
//!
//! `web.container` is the unit `web.service`, and `app.pod` is `app-pod.service`. The `.volume`, `.network` and `.image`
//! files that one of them names are its *companion files*. The pod or container whose namespaces a container joins is a
//! *joined unit*.
//!
//! - `bundle` stores the file and its companion files as one text.
//! - `check` refuses what cannot work in a cluster.
//! - `dependencies` translates file names such as `db.container` in dependencies.
//! - `adapt` rewrites the settings that podman's generator would get wrong on a cluster's machine.
//! - `service` turns the output of podman's generator into the service that the agent installs.

mod adapt;
mod bundle;
mod check;
mod data_volumes;
mod dependencies;
mod service;

pub(crate) use adapt::is_ignored_companion_setting;
pub(crate) use bundle::is_relative_volume_source;
pub use bundle::{QuadletFiles, bundle, is_companion_file, to_systemd_analyze_input};
pub use check::check;
pub(crate) use data_volumes::{REPLICA_VOLUMES_SECTION, has_replica_volumes};
pub use data_volumes::{data_volume_name, data_volume_prefix, with_replica_volumes};
pub use dependencies::translate_dependencies;
pub(crate) use service::GENERATED_STOP_COMMAND_COUNT;
pub use service::{ContainerService, PULL_TIMEOUT, UPDATE_FAILED_MESSAGE_SUFFIX};

use muster_base::ids::UnitName;

use super::UnitFileEntry;

pub const CONTAINER_SUFFIX: &str = ".container";
pub const POD_SUFFIX: &str = ".pod";

/// Returns whether a unit file describes a container or a pod.
pub fn is_quadlet(entries: &[UnitFileEntry]) -> bool {
    entries.iter().any(|entry| matches!(&*entry.section, "Container" | "Pod"))
}

pub fn is_container(entries: &[UnitFileEntry]) -> bool {
    entries.iter().any(|entry| &*entry.section == "Container")
}

/// Returns the name of the Quadlet file for a service: `web.container` for `web.service`.
pub fn file_name(unit: &UnitName) -> String {
    format!("{}{CONTAINER_SUFFIX}", unit.stem())
}

/// Returns `app.pod` for `app-pod.service`.
pub fn pod_file_name(unit: &UnitName) -> Option<String> {
    unit.as_str().strip_suffix("-pod.service").map(|stem| format!("{stem}{POD_SUFFIX}"))
}

/// Returns the name of the unit that a `.container` or `.pod` file defines.
pub fn service_name(file: &str) -> Option<String> {
    let container = file.strip_suffix(CONTAINER_SUFFIX).map(|stem| format!("{stem}.service"));
    container.or_else(|| file.strip_suffix(POD_SUFFIX).map(|stem| format!("{stem}-pod.service")))
}

/// Returns the file that a container's `Pod=` names.
pub fn pod_of(entries: &[UnitFileEntry]) -> Option<&str> {
    last_value(entries, "Container", "Pod").map(|value| value.trim_matches('"'))
}

/// Returns false for a container that its pod does not start.
pub fn starts_with_pod(entries: &[UnitFileEntry]) -> bool {
    last_value(entries, "Container", "StartWithPod").and_then(super::parse_bool) != Some(false)
}

/// Returns the last value of a container's `podman run` option, which one of `flags` in `PodmanArgs=` sets, or else `key`.
pub fn run_option<'a>(entries: &'a [UnitFileEntry], key: &str, flags: &[&str]) -> Option<&'a str> {
    let arguments = entries.iter().filter(|it| &*it.section == "Container" && it.key == "PodmanArgs");
    let mut words = arguments.flat_map(|entry| entry.value.split_whitespace());
    let mut value = last_value(entries, "Container", key);
    while let Some(word) = words.next() {
        match word.split_once('=') {
            Some((flag, text)) if flags.contains(&flag) => value = Some(text),
            None if flags.contains(&word) => value = words.next(),
            _ => {}
        }
    }
    value.map(|value| value.trim_matches(['"', '\'']))
}

/// Returns a container's pull policy as `always`, `missing`, `never` or `newer`, or `None` if podman does not know it.
/// podman also accepts the spellings of Kubernetes.
pub fn pull_policy(entries: &[UnitFileEntry]) -> Option<&'static str> {
    match run_option(entries, "Pull", &["--pull"]).unwrap_or_default().to_ascii_lowercase().as_str() {
        "always" => Some("always"),
        "" | "missing" | "ifnotpresent" => Some("missing"),
        "never" => Some("never"),
        "newer" | "ifnewer" => Some("newer"),
        _ => None,
    }
}

/// Returns the last value assigned to a key, unless it is empty.
fn last_value<'a>(entries: &'a [UnitFileEntry], section: &str, key: &str) -> Option<&'a str> {
    let entry = entries.iter().rfind(|entry| &*entry.section == section && entry.key == key)?;
    Some(entry.value.as_str()).filter(|value| !value.is_empty())
}
