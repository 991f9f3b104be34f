//! Rewrites settings before podman's generator reads them. The generator sees the files of one unit only, runs in the
//! agent's sandbox, and differs between podman's versions.

use muster_base::ids::UnitName;

use super::bundle::{QuadletFiles, is_relative_volume_source};
use super::data_volumes::data_volume_name;
use super::{CONTAINER_SUFFIX, last_value, pod_of, run_option};
use crate::options::expand_specifiers;
use crate::unitfile::UnitFileEntry;
use core::net::Ipv4Addr;

/// Name of a template's containers in podman 5. podman 4 takes the unit's name, and then refuses the `@` in it.
const INSTANCE_CONTAINER_NAME: &str = "systemd-%p_%i";

/// Environment file in which a starting service lists the optional devices that exist.
const DEVICE_LIST_PATH: &str = "%t/%N.devices";

impl QuadletFiles {
    /// Returns the entries of the `.container` or `.pod` file for the generator.
    pub(super) fn adapted_entries(&self, unit: &UnitName) -> Vec<UnitFileEntry> {
        let (mut entries, mut added, mut devices) = (Vec::new(), Vec::new(), Vec::new());
        for entry in &self.container {
            let value = entry.value.trim_matches('"');
            let with_value = |value: String| UnitFileEntry { value, ..entry.clone() };
            match (&*entry.section, entry.key.as_str()) {
                ("Container" | "Pod", "ServiceName") | ("Container", "Memory") => {}
                ("Container", "Network") if value.ends_with(CONTAINER_SUFFIX) => {
                    let service = super::service_name(value).unwrap_or_default();
                    added.extend(["Requires", "After"].map(|key| new_entry("Unit", key, &service)));
                    let name = self.joined_units.get(value).map_or("", String::as_str);
                    entries.push(with_value(format!("container:{name}")));
                }
                ("Container", "Volume") => entries.push(match value.split_once(':') {
                    Some((source, rest)) if is_relative_volume_source(source) => {
                        with_value(format!("{}:{rest}", data_volume_name(unit, source, &self.container)))
                    }
                    _ => entry.clone(),
                }),
                ("Container", "AddDevice") if value.is_empty() => {
                    devices.clear();
                    entries.push(entry.clone());
                }
                ("Container", "AddDevice") => {
                    for word in entry.value.split_whitespace() {
                        match word.trim_matches('"').strip_prefix('-') {
                            Some(device) => devices.push(device),
                            None => entries.push(with_value(word.into())),
                        }
                    }
                }
                _ => entries.push(entry.clone()),
            }
        }
        let own = |key| last_value(&self.container, self.main_section(), key);
        let mut add = |key, value: &str| added.push(new_entry(self.main_section(), key, value));
        if self.is_pod() {
            // By default a pod stops with its last container, so an update of that container would race with the stop.
            if own("ExitPolicy").is_none() && !self.has_podman_flag(&["--exit-policy"]) {
                add("PodmanArgs", "--exit-policy=continue");
            }
        } else if unit.instance().is_some() && own("ContainerName").is_none() {
            add("ContainerName", INSTANCE_CONTAINER_NAME);
        }
        // The generator knows `Memory=` only since podman 5.5.
        if own("Memory").is_some()
            && let Some(limit) = run_option(&self.container, "Memory", &["--memory", "-m"])
        {
            add("PodmanArgs", &format!("--memory={limit}"));
        }
        [entries, added, optional_device_entries(&devices)].concat()
    }

    /// Makes the container or pod send its DNS queries to `muster-dns.service` at `address`, unless it has name servers
    /// of its own or cannot reach the machine's addresses.
    pub fn use_cluster_dns(&mut self, address: Ipv4Addr) {
        let has_other_dns = |entry: &UnitFileEntry| {
            let value = entry.value.trim_matches('"');
            match (&*entry.section, entry.key.as_str()) {
                _ if value.is_empty() => false,
                ("Container" | "Pod" | "Network", "DNS") => true,
                ("Container" | "Pod", "Network") => {
                    let mode = value.split(':').next().unwrap_or_default();
                    mode.ends_with(CONTAINER_SUFFIX) || ["none", "container", "ns"].contains(&mode)
                }
                ("Network", "Driver") => value != "bridge",
                _ => false,
            }
        };
        if pod_of(&self.container).is_some()
            || self.has_podman_flag(&["--dns", "--net", "--network", "--pod", "--infra", "--share"])
            || self.entries().any(|(_, entry)| has_other_dns(entry))
        {
            return;
        }
        let lines = [
            (self.main_section(), "PodmanArgs", format!("--dns={address}")),
            ("Unit", "Wants", "muster-dns.service".into()),
            ("Unit", "After", "muster-dns.service".into()),
            // Neither the agent nor the DNS server has the capability to add an address.
            ("Service", "ExecStartPre", format!("+ip address replace {address}/32 dev lo scope link")),
        ];
        self.container.extend(lines.map(|(section, key, value)| new_entry(section, key, &value)));
    }

    /// Returns `container NAME` or `pod NAME`, with podman's name. Starting a unit removes whatever has that name.
    pub fn podman_name(&self, unit: &UnitName) -> String {
        let (kind, name, default) = if self.is_pod() {
            let default = format!("systemd-{}", unit.stem().strip_suffix("-pod").unwrap_or_default());
            ("pod", last_value(&self.container, "Pod", "PodName"), default)
        } else {
            let default = if unit.instance().is_some() { INSTANCE_CONTAINER_NAME } else { "systemd-%N" };
            ("container", run_option(&self.container, "ContainerName", &["--name"]), default.into())
        };
        format!("{kind} {}", expand_specifiers(unit, name.unwrap_or(&default).trim_matches('"')))
    }

    fn has_podman_flag(&self, flags: &[&str]) -> bool {
        let arguments = self.container.iter().filter(|entry| entry.key == "PodmanArgs");
        let mut words = arguments.flat_map(|entry| entry.value.split_whitespace());
        words.any(|word| flags.contains(&word.split('=').next().unwrap_or_default()))
    }
}

/// Returns whether a setting of a companion file only concerns the service that Quadlet would make of the file.
pub(crate) fn is_ignored_companion_setting(entry: &UnitFileEntry) -> bool {
    let keys: &[&str] = match &*entry.section {
        "Unit" => &[
            "Before",
            "BindsTo",
            "DefaultDependencies",
            "PartOf",
            "StartLimitBurst",
            "StartLimitIntervalSec",
            "StopWhenUnneeded",
        ],
        "Service" => &[
            "RemainAfterExit",
            "Restart",
            "RestartSec",
            "SyslogIdentifier",
            "TimeoutSec",
            "TimeoutStartSec",
            "TimeoutStopSec",
            "Type",
        ],
        _ => &["NetworkDeleteOnStop", "ServiceName"],
    };
    keys.contains(&entry.key.as_str())
}

/// Returns the entries that pass those of `devices` that exist when the service starts. The generator would look for
/// them in the agent's private `/dev`.
fn optional_device_entries(devices: &[&str]) -> Vec<UnitFileEntry> {
    if devices.is_empty() {
        return Vec::new();
    }
    let script =
        r#"for d; do test -e "$${d%%%%:*}" && l="$$l --device=$$d"; done; echo "MUSTER_DEVICES=$$l" >"$$0""#;
    let list = format!("+/bin/sh -c '{script}' {DEVICE_LIST_PATH} {}", devices.join(" "));
    vec![
        new_entry("Container", "PodmanArgs", "$MUSTER_DEVICES"),
        new_entry("Service", "ExecStartPre", &list),
        // systemd reads an environment file anew for each command.
        new_entry("Service", "EnvironmentFile", &format!("-{DEVICE_LIST_PATH}")),
        new_entry("Service", "ExecStartPost", &format!("+rm -f {DEVICE_LIST_PATH}")),
    ]
}

fn new_entry(section: &str, key: &str, value: &str) -> UnitFileEntry {
    UnitFileEntry { section: section.into(), key: key.into(), value: value.into(), line: 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(text: &str) -> QuadletFiles {
        QuadletFiles::parse(text).unwrap().unwrap()
    }

    fn adapted(unit: &str, text: &str) -> String {
        let entries = files(text).adapted_entries(&unit.parse().unwrap());
        entries.iter().map(|it| format!("{}={}", it.key, it.value)).collect::<Vec<_>>().join("\n")
    }

    #[test]
    fn settings_are_rewritten_for_every_podman_version() {
        for (unit, lines, expected) in [
            ("a.service", "Memory=1g\nMemory=2g", "PodmanArgs=--memory=2g"),
            ("a@1.service", "Image=i", "Image=i\nContainerName=systemd-%p_%i"),
            ("a@1.service", "ContainerName=b%i", "ContainerName=b%i"),
            ("a.service", "Volume=./var/db/:/d:Z\nVolume=v:/v", "Volume=muster-a_var_db:/d:Z\nVolume=v:/v"),
            ("a.service", "AddDevice=-/dev/a\nAddDevice=\nAddDevice=/dev/b", "AddDevice=\nAddDevice=/dev/b"),
            (
                "a.service",
                "Network=vpn.container\n[vpn.container/Container]\nContainerName=tunnel",
                "Network=container:tunnel\nRequires=vpn.service\nAfter=vpn.service",
            ),
        ] {
            assert_eq!(adapted(unit, &format!("[Container]\n{lines}")), expected);
        }
    }

    #[test]
    fn optional_device_is_left_to_the_service() {
        let text = adapted("a.service", "[Container]\nAddDevice=/dev/a -/dev/dri:/dev/gpu");
        assert!(text.starts_with("AddDevice=/dev/a\nPodmanArgs=$MUSTER_DEVICES\n"), "{text}");
        assert!(text.contains("' %t/%N.devices /dev/dri:/dev/gpu\n"), "{text}");
    }

    #[test]
    fn pod_outlives_its_containers_unless_it_says_otherwise() {
        assert!(adapted("a-pod.service", "[Pod]\nPodName=a").ends_with("--exit-policy=continue"));
        assert_eq!(adapted("a-pod.service", "[Pod]\nExitPolicy=stop"), "ExitPolicy=stop");
    }

    #[test]
    fn cluster_dns_goes_only_to_the_owner_of_a_network_namespace() {
        for (text, is_used) in [
            ("[Container]\nNetwork=host", true),
            ("[Container]\nNetwork=n.network\n[n.network/Network]\nDriver=bridge", true),
            ("[Pod]\nPodName=a", true),
            ("[Container]\nPod=a.pod", false),
            ("[Container]\nDNS=192.0.2.1", false),
            ("[Container]\nNetwork=none", false),
            ("[Container]\nNetwork=vpn.container", false),
            ("[Container]\nPodmanArgs=--network=container:vpn", false),
            ("[Container]\nNetwork=n.network\n[n.network/Network]\nDriver=macvlan", false),
        ] {
            let mut files = files(text);
            files.use_cluster_dns(Ipv4Addr::LOCALHOST);
            assert_eq!(files.has_podman_flag(&["--dns"]), is_used, "{text}");
        }
    }

    #[test]
    fn podman_name_has_defaults_and_specifiers() {
        for (unit, text, expected) in [
            ("a.service", "[Container]\nImage=i", "container systemd-a"),
            ("a@1.service", "[Container]\nImage=i", "container systemd-a_1"),
            ("a@1.service", "[Container]\nContainerName=\"b%i\"", "container b1"),
            ("a.service", "[Container]\nContainerName=b\nPodmanArgs=--name c", "container c"),
            ("a-pod.service", "[Pod]\nPublishPort=80", "pod systemd-a"),
        ] {
            assert_eq!(files(text).podman_name(&unit.parse().unwrap()), expected);
        }
    }
}
