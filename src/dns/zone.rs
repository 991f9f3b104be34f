//! Maps names to services and machines. Names are case-insensitive; nothing else here depends on the DNS protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use muster_base::ids::MachineId;
use muster_cluster::machine_infos;
use muster_heartbeat::closed_ports::OpenServices;
use muster_heartbeat::silent::SilentCopy;
use muster_model::records::heartbeat::{HeartbeatName, HeartbeatRecord, ServiceInfo, parse_heartbeat_key};
use muster_model::tree::DirectoryTree;

/// Returns whether `name` has the format of machine-id(5).
fn is_machine_id(name: &str) -> bool {
    name.len() == 32 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// One instance of a service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ServiceTarget {
    /// Name of the machine that runs this instance, as used in the DNS name `NAME.machine.DOMAIN`.
    pub machine: String,
    /// The service's own address, or else all addresses of its machine.
    pub addresses: Vec<IpAddr>,
    pub has_own_address: bool,
    pub port: Option<u16>,
    pub tags: Vec<String>,
}

/// Maximum length of a DNS label. A Linux host name may be one byte longer.
const MAX_LABEL_BYTES: usize = 63;

/// Snapshot of all service and machine names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Zone {
    services: BTreeMap<String, BTreeSet<ServiceTarget>>,
    machines: BTreeMap<String, Vec<IpAddr>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ZoneLookupResult<'a> {
    Service(Vec<&'a ServiceTarget>),
    Machine(&'a [IpAddr]),
    /// The queried name has the form `HEX.addr`, where `HEX` is this IP address in hexadecimal.
    Address(IpAddr),
    /// The name has no records, but names exist below it.
    EmptyNonTerminal,
    NxDomain,
}

impl Zone {
    /// Builds the DNS zone from copies of the store's heartbeat keys and machine keys, and from the `silent` copies.
    pub(crate) fn new(heartbeats: &DirectoryTree, machines: &DirectoryTree, silent: &[SilentCopy]) -> Self {
        let mut zone = Self::default();
        let mut hosts: BTreeMap<MachineId, (String, Vec<IpAddr>)> = BTreeMap::new();
        let mut hostname_counts: BTreeMap<String, usize> = BTreeMap::new();
        for (id, info) in machine_infos(&machines.files).all_valid() {
            let announced = if info.announced.is_empty() { &info.addresses } else { &info.announced };
            let addresses = routable(announced);
            let name = info.hostname.to_lowercase();
            let own_id = id.as_str().to_lowercase();
            // A host name must not be able to impersonate a machine id.
            if !is_machine_id(&name) && name != own_id {
                zone.machines.entry(name.clone()).or_default().extend(&addresses);
            }
            zone.machines.entry(own_id).or_default().extend(&addresses);
            *hostname_counts.entry(name.clone()).or_default() += 1;
            hosts.insert(id.clone(), (name, addresses));
        }
        // Use the id as SRV target if the host name is shared or too long (RFC 1035).
        for (id, (name, _)) in &mut hosts {
            let is_long = name.split('.').any(|label| label.len() > MAX_LABEL_BYTES);
            if is_long || hostname_counts.get(name).is_some_and(|count| *count > 1) {
                *name = id.as_str().to_lowercase();
            }
        }
        let live = heartbeats.files.iter().chain(&machines.files).filter_map(|(key, file)| {
            Some((parse_heartbeat_key(key)?, serde_json::from_str::<HeartbeatRecord>(&file.value).ok()))
        });
        let live = Vec::from_iter(live);
        let open =
            OpenServices::new(live.iter().filter_map(|((name, _), beat)| Some((name, beat.as_ref()?))));
        for ((name, id), beat) in live {
            let host = hosts.get(&id).cloned().unwrap_or_else(|| (id.as_str().to_lowercase(), Vec::new()));
            let is_passed_over = beat.as_ref().is_some_and(|beat| open.passes_over(&name, beat));
            zone.add_target(
                &name,
                host,
                &beat.map(|beat| beat.service_info).unwrap_or_default(),
                is_passed_over,
            );
        }
        for copy in silent {
            // Only the id of an absent machine is the SRV target, because a successor may have taken its host name.
            let host = hosts.entry(copy.machine.clone()).or_insert_with(|| {
                let (id, addresses) = (copy.machine.as_str().to_lowercase(), routable(&copy.addresses));
                zone.machines.entry(id.clone()).or_default().extend(&addresses);
                (id, addresses)
            });
            zone.add_target(&copy.name, host.clone(), &copy.service_info, false);
        }
        zone
    }

    /// Adds the instance `name` under all its names. `host` has the DNS name and the addresses of its machine.
    /// One that `is_passed_over` keeps its own name, by which its peers may reach another port.
    fn add_target(
        &mut self,
        name: &HeartbeatName,
        host: (String, Vec<IpAddr>),
        info: &ServiceInfo,
        is_passed_over: bool,
    ) {
        let (machine, addresses) = host;
        let fallback = info.machine_address.as_ref().filter(|_| addresses.is_empty());
        let own_address = info.address.as_ref().or(fallback).and_then(|text| text.parse().ok());
        let addresses = own_address.map_or(addresses, |address| vec![address]);
        if addresses.is_empty() {
            return;
        }
        let target = ServiceTarget {
            machine,
            addresses,
            has_own_address: own_address.is_some(),
            port: info.port,
            tags: info.tags.clone(),
        };
        let short = name.as_str().strip_suffix(".service").unwrap_or(name.as_str());
        let service = info.service_name(name);
        for dns_name in [short, service].into_iter().filter(|it| !is_passed_over || *it != service) {
            self.services.entry(dns_name.to_lowercase()).or_default().insert(target.clone());
        }
    }

    /// Looks up a lower-case name relative to the zone, such as `web.service`, `primary.web.service`,
    /// `_web._tcp.service` or `m1.machine`.
    pub(crate) fn lookup(&self, path: &str) -> ZoneLookupResult<'_> {
        if ["", "service", "machine", "addr"].contains(&path) {
            return ZoneLookupResult::EmptyNonTerminal;
        }
        if let Some(name) = path.strip_suffix(".machine") {
            let found = self.machines.get(name).map(|addresses| ZoneLookupResult::Machine(addresses));
            return found.unwrap_or_else(|| classify_missing_name(self.machines.keys(), name));
        }
        if let Some(digits) = path.strip_suffix(".addr") {
            return parse_address_label(digits).map_or(ZoneLookupResult::NxDomain, ZoneLookupResult::Address);
        }
        let Some(name) = path.strip_suffix(".service") else { return ZoneLookupResult::NxDomain };
        if let Some(targets) = self.services.get(name) {
            return ZoneLookupResult::Service(targets.iter().collect());
        }
        // Try the RFC 2782 form and `TAG.SERVICE`. Tags and service names may contain dots.
        let untagged = name.strip_suffix("._tcp").or_else(|| name.strip_suffix("._udp"));
        let untagged = untagged.and_then(|name| self.services.get(name.strip_prefix('_')?));
        let tagged = name.match_indices('.').flat_map(|(dot, _)| {
            let (tag, service) = (&name[..dot], &name[dot + 1..]);
            let has_tag =
                move |target: &&ServiceTarget| target.tags.iter().any(|own| own.to_lowercase() == tag);
            self.services.get(service).into_iter().flatten().filter(has_tag)
        });
        let targets: Vec<&ServiceTarget> = untagged.into_iter().flatten().chain(tagged).collect();
        match targets.is_empty() {
            true if ["_tcp", "_udp"].contains(&name) && !self.services.is_empty() => {
                ZoneLookupResult::EmptyNonTerminal
            }
            true => classify_missing_name(self.services.keys(), name),
            false => ZoneLookupResult::Service(targets),
        }
    }
}

/// Returns the result for a name without records: an empty non-terminal if other names exist below it, otherwise
/// NXDOMAIN (RFC 8020).
fn classify_missing_name<'a>(
    mut names: impl Iterator<Item = &'a String>,
    name: &str,
) -> ZoneLookupResult<'a> {
    let is_below = |known: &String| known.strip_suffix(name).is_some_and(|rest| rest.ends_with('.'));
    if names.any(is_below) { ZoneLookupResult::EmptyNonTerminal } else { ZoneLookupResult::NxDomain }
}

/// Encodes an IP address as a hexadecimal DNS label, for use in the `addr` subdomain.
pub(crate) fn address_to_dns_label(address: &IpAddr) -> String {
    match address {
        IpAddr::V4(address) => format!("{:08x}", address.to_bits()),
        IpAddr::V6(address) => format!("{:032x}", address.to_bits()),
    }
}

fn parse_address_label(digits: &str) -> Option<IpAddr> {
    let found = match digits.len() {
        8 => IpAddr::V4(u32::from_str_radix(digits, 16).ok()?.into()),
        32 => IpAddr::V6(u128::from_str_radix(digits, 16).ok()?.into()),
        _ => return None,
    };
    (address_to_dns_label(&found) == digits).then_some(found)
}

/// Parses the addresses that other machines can reach.
fn routable(addresses: &[String]) -> Vec<IpAddr> {
    let parsed = addresses.iter().filter_map(|text| text.parse().ok());
    parsed.filter(|address| !is_loopback_or_link_local(address)).collect()
}

/// Returns whether the address is loopback or link-local.
fn is_loopback_or_link_local(address: &IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_loopback() || address.is_link_local(),
        IpAddr::V6(address) => address.is_loopback() || address.is_unicast_link_local(),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use muster_model::tree::VersionedValue;

    use super::*;

    fn tree(files: &[(&str, &str)]) -> DirectoryTree {
        let file = |(key, value): &(&str, &str)| {
            (key.to_string(), VersionedValue { value: value.to_string(), modified_index: 1 })
        };
        DirectoryTree { exists: true, files: files.iter().map(file).collect(), index: 1 }
    }

    /// A zone with two machines and their heartbeats.
    pub(in super::super) fn zone() -> Zone {
        let info = |id: &str, name: &str, address: &str| {
            format!(
                r#"{{"id":"{id}","hostname":"{name}","boot_id":"b","addresses":["127.0.0.1","{address}","fe80::1"]}}"#
            )
        };
        let beat =
            |place: &str| format!(r#"{{"since":"2026-01-31T12:00:00Z","ttl":5,"source":"agent"{place}}}"#);
        Zone::new(
            &tree(&[("/muster/heartbeats/backup/i2", &beat(r#","address":"10.9.9.9""#))]),
            &tree(&[
                ("/muster/machines/i1/info", &info("i1", "M1", "10.0.0.1")),
                ("/muster/machines/i2/info", &info("i2", "m2.example.org", "fd00::2")),
                ("/muster/machines/i1/beats/web@1.service", &beat(r#","port":80,"tags":["Primary","v1.2"]"#)),
                ("/muster/machines/i2/beats/web@2.service", &beat(r#","port":80"#)),
                ("/muster/machines/i1/beats/many@1.service", &beat(r#","port":81"#)),
                ("/muster/machines/i1/beats/many@2.service", &beat(r#","port":82"#)),
                ("/muster/machines/i2/beats/db.service", &beat(r#","service":"sql""#)),
            ]),
            &[],
        )
    }

    /// Returns the machines or addresses that a name resolves to.
    fn resolve_name(path: &str) -> Vec<String> {
        match zone().lookup(path) {
            ZoneLookupResult::Service(targets) => {
                targets.iter().map(|target| target.machine.clone()).collect()
            }
            ZoneLookupResult::Machine(addresses) => addresses.iter().map(ToString::to_string).collect(),
            ZoneLookupResult::Address(address) => vec![address.to_string()],
            ZoneLookupResult::EmptyNonTerminal => vec!["folder".into()],
            ZoneLookupResult::NxDomain => Vec::new(),
        }
    }

    #[test]
    fn services_are_found_by_all_their_names() {
        assert_eq!(resolve_name("web.service"), ["m1", "m2.example.org"]);
        assert_eq!(
            (resolve_name("web@2.service"), resolve_name("primary.web.service")),
            (vec!["m2.example.org".to_string()], vec!["m1".to_string()])
        );
        assert_eq!((resolve_name("_web._tcp.service").len(), resolve_name("v1.2.web.service").len()), (2, 1));
        assert_eq!(
            (resolve_name("db.service"), resolve_name("sql.service")),
            (vec!["m2.example.org".to_string()], vec!["m2.example.org".to_string()])
        );
        assert!(
            matches!(zone().lookup("backup.service"), ZoneLookupResult::Service(all) if all[0].addresses == ["10.9.9.9".parse::<IpAddr>().unwrap()])
        );
        for unknown in ["we.service", "secondary.web.service", "web", "web.machine", "_x._tcp.service"] {
            assert_eq!(resolve_name(unknown), Vec::<String>::new(), "{unknown}");
        }
    }

    #[test]
    fn machine_name_and_id_resolve_to_routable_addresses() {
        assert_eq!(
            (resolve_name("m1.machine"), resolve_name("i1.machine")),
            (vec!["10.0.0.1".to_string()], vec!["10.0.0.1".to_string()])
        );
        assert_eq!(resolve_name("m2.example.org.machine"), ["fd00::2"]);
        for directory in ["service", "_tcp.service", "example.org.machine"] {
            assert_eq!(resolve_name(directory), ["folder"], "{directory}");
        }
        for text in ["10.9.9.9", "fd00::2"] {
            assert_eq!(
                resolve_name(&format!("{}.addr", address_to_dns_label(&text.parse().unwrap()))),
                [text]
            );
        }
        assert!(resolve_name("+a090909.addr").is_empty() && resolve_name("x.addr").is_empty());
    }

    #[test]
    fn a_silent_copy_resolves_with_a_target_that_resolves_too() {
        let copy = SilentCopy {
            name: "db.service".parse().unwrap(),
            machine: "i1".parse().unwrap(),
            hostname: "m1".into(),
            addresses: vec!["10.0.0.1".into(), "fd00::1".into()],
            service_info: ServiceInfo {
                port: Some(5432),
                tags: vec!["primary".into()],
                ..Default::default()
            },
        };
        let (addresses, zone) = (routable(&copy.addresses), Zone::new(&tree(&[]), &tree(&[]), &[copy]));
        let ZoneLookupResult::Service(targets) = zone.lookup("primary.db.service") else {
            panic!("no service")
        };
        assert_eq!((targets[0].machine.as_str(), targets[0].port), ("i1", Some(5432)));
        assert_eq!((addresses.len(), &targets[0].addresses), (2, &addresses));
        assert_eq!(zone.lookup("i1.machine"), ZoneLookupResult::Machine(&addresses));
        assert_eq!(zone.lookup("m1.machine"), ZoneLookupResult::NxDomain);
    }

    #[test]
    fn only_announced_addresses_are_served() {
        let info = r#"{"id":"i1","hostname":"m1","boot_id":"b","addresses":["10.7.0.1","10.0.3.1"],"announced":["10.7.0.1"]}"#;
        let zone = Zone::new(
            &tree(&[("/muster/heartbeats/web/i1", "")]),
            &tree(&[("/muster/machines/i1/info", info)]),
            &[],
        );
        let announced: [IpAddr; 1] = ["10.7.0.1".parse().unwrap()];
        assert_eq!(zone.lookup("m1.machine"), ZoneLookupResult::Machine(&announced));
        assert!(
            matches!(zone.lookup("web.service"), ZoneLookupResult::Service(all) if all[0].addresses == announced)
        );
    }
}
