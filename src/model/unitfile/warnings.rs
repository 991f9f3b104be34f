//! Finds the settings of a new unit file that act differently in a cluster than their author expects.

use muster_base::ids::UnitName;

use super::quadlet::{self, QuadletFiles};
use super::{UnitFileEntry, parse_bool};
use crate::options::credentials::CredentialOptions;
use crate::options::ports::published_dns_port;
use crate::options::{UnitOptions, resources};
use crate::unitfile;

pub fn setting_warnings(unit: &UnitName, text: &str) -> Vec<String> {
    let entries = unitfile::parse(text).unwrap_or_default();
    let mut warnings: Vec<String> = resources::unclaimed_weight_warning(&entries).into_iter().collect();
    warnings.extend(missing_watchdog_warning(&entries));
    warnings.extend(only_copy_warning(unit, text));
    let Ok(Some(files)) = QuadletFiles::parse(text) else { return warnings };
    if let Some((key, sign)) =
        files.entries().find_map(|(_, entry)| Some((&entry.key, rootless_sign(entry)?)))
    {
        warnings.push(format!(
            "{sign} in {key}= suggests rootless podman, but containers run as root here: %h is /root, %U is 0, and \
             keep-id maps root; User= in [Container] sets the container's user"
        ));
    }
    for (file, entry) in files.entries() {
        let is_off = parse_bool(&entry.value) == Some(false);
        match (file, entry.key.as_str()) {
            (Some(_), "NetworkDeleteOnStop") if is_off => {}
            (Some(file), key) if quadlet::is_ignored_companion_setting(entry) => warnings
                .push(format!("{file}: {key}= is ignored, because the file has no service of its own")),
            (None, "ServiceName") if entry.value.trim_matches('"') != unit.stem() => warnings
                .push(format!("ServiceName= is ignored: the unit is {unit}; use that name in dependencies")),
            _ => {}
        }
    }
    let credentials = CredentialOptions::of_unit_file(text).unwrap_or_default();
    warnings.extend(credentials.data_directories.iter().map(|path| {
        let volume = quadlet::data_volume_name(unit, path, &entries);
        if unit.instance().is_some() && !quadlet::has_replica_volumes(&entries) {
            return format!(
                "./{path} becomes the podman volume {volume}, which all instances on one machine share; set \
                 MaxPerMachine=1, or copy their data to volumes with %i in their names"
            );
        }
        format!("./{path} becomes the podman volume {volume} on the unit's machine")
    }));
    warnings.extend(published_dns_port(unit, &entries).map(|value| {
        format!(
            "PublishPort={value} takes port 53 on all addresses, and cannot start on a machine with container_dns; \
             name an address, as in PublishPort=192.0.2.1:53:53"
        )
    }));
    warnings.extend(credentials.implied_read_only.iter().map(|path| {
        format!(
            "./{path} is mounted read-only, because each machine gets a copy; add the option ro to confirm"
        )
    }));
    warnings
}

/// Warns that a restart for a key may replace the only copy of a service with one that refuses clients.
fn only_copy_warning(unit: &UnitName, text: &str) -> Option<String> {
    let options = UnitOptions::parse(unit, text).ok()?;
    let has_port =
        unitfile::parse(text).ok()?.iter().any(|it| &*it.section == "X-Muster" && it.key == "Port");
    let is_single = !options.global && options.replicas.map_or(unit.instance().is_none(), |count| count == 1);
    (has_port && is_single && !options.conditions?.restart_on.is_empty()).then(|| {
        "RestartOn= restarts the only copy, and nothing undoes that if it then refuses clients; run two replicas".into()
    })
}

/// Warns about a command of Muster that retries for ever, and shows that only through systemd's watchdog.
fn missing_watchdog_warning(entries: &[UnitFileEntry]) -> Option<String> {
    let value = |key: &str| {
        Some(&entries.iter().rfind(|entry| &*entry.section == "Service" && entry.key == key)?.value)
    };
    let line = value("ExecStart").filter(|line| {
        line.contains("--exec") && !line.contains("--once") && value("WatchdogSec").is_none()
    })?;
    let command = ["muster heartbeat render", "muster notify watch"]
        .into_iter()
        .find(|command| line.contains(command))?;
    Some(format!(
        "`{command}` retries a failing --exec for ever, and only its log says so; set WatchdogSec=90s and Restart=always"
    ))
}

/// Returns whether a container's file was probably written for rootless podman.
pub fn suggests_rootless(text: &str) -> bool {
    let files = QuadletFiles::parse(text).ok().flatten();
    files.is_some_and(|files| files.entries().any(|(_, entry)| rootless_sign(entry).is_some()))
}

/// Returns the part of a value that depends on the user who runs podman.
fn rootless_sign(entry: &UnitFileEntry) -> Option<&'static str> {
    let signs: &[&str] = match entry.key.as_str() {
        "UserNS" | "RemapUsers" | "PodmanArgs" => &["keep-id", "%h", "%U"],
        "Volume" | "Mount" | "EnvironmentFile" | "Rootfs" | "Device" | "User" => &["%h", "%U", "/run/user/"],
        _ => &[],
    };
    signs.iter().copied().find(|sign| entry.value.split("%%").any(|part| part.contains(sign)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_with_another_service_name_is_accepted_with_a_warning() {
        let (unit, text) = ("app-pod.service".parse().unwrap(), "[Pod]\nServiceName=app");
        assert_eq!(quadlet::check(&unit, text), Ok(()));
        assert!(setting_warnings(&unit, text)[0].contains("the unit is app-pod.service"));
    }

    #[test]
    fn surprising_settings_get_one_warning_each() {
        let warnings = |lines: &str| {
            setting_warnings(&"web.service".parse().unwrap(), &format!("[Container]\nImage=i\n{lines}"))
        };
        for (lines, expected) in [
            ("Volume=%h/a:/a\nUserNS=keep-id", "containers run as root"),
            ("UserNS=keep-id:uid=1000", "containers run as root"),
            ("Volume=./data:/data:Z", "./data becomes the podman volume muster-web_data"),
            ("Volume=./a:/a\n[X-Muster-File a]\nLine=\"\"", "./a is mounted read-only"),
            ("[n.network/Service]\nRestart=always", "n.network: Restart= is ignored"),
            ("[Service]\nCPUWeight=10000", "reserves no CPU"),
            ("[X-Muster]\nHeartbeat=yes\nPort=80\nProbePort=no\nRestartOn=key:/a", "the only copy"),
        ] {
            assert!(
                matches!(&warnings(lines)[..], [only] if only.contains(expected)),
                "{:?}",
                warnings(lines)
            );
        }
        assert!(warnings("Volume=/a/%%h:/a\nPull=IfNotPresent\nUserNS=auto").is_empty());
    }

    #[test]
    fn a_command_that_retries_for_ever_needs_a_watchdog() {
        for (rest, count) in [
            ("heartbeat render a --exec b", 1),
            ("notify watch --exec b", 1),
            ("heartbeat render a --exec b --once", 0),
            ("notify watch --exec b\nWatchdogSec=90", 0),
        ] {
            let text = format!("[Service]\nExecStart=/usr/bin/muster {rest}");
            assert_eq!(setting_warnings(&"a.service".parse().unwrap(), &text).len(), count, "{rest}");
        }
    }
}
