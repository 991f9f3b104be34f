//! The ports that a container or pod publishes on its machine.

use core::net::IpAddr;
use std::ops::RangeInclusive;

use muster_base::ids::UnitName;

use super::local_data::effective_entries;
use crate::unitfile::UnitFileEntry;

/// Limits the cost of comparing two units.
const MAX_COMPARED_PORTS: usize = 100;

/// Returns the values of `PublishPort=`, which may have specifiers.
pub(super) fn published_ports(entries: &[UnitFileEntry]) -> Vec<String> {
    let is_own =
        |entry: &UnitFileEntry, key: &str| matches!(&*entry.section, "Container" | "Pod") && entry.key == key;
    // podman ignores the setting then.
    if effective_entries(entries, |it| is_own(it, "Network")).any(|it| it.value == "host") {
        return Vec::new();
    }
    let ports = effective_entries(entries, |it| is_own(it, "PublishPort") && it.value.contains(':'));
    ports.take(MAX_COMPARED_PORTS).map(|entry| entry.value.trim_matches('"').into()).collect()
}

/// Returns the value of a `PublishPort=` that takes the port of DNS on all addresses.
pub(crate) fn published_dns_port(unit: &UnitName, entries: &[UnitFileEntry]) -> Option<String> {
    let takes_port = |ports: HostPorts| ports.address.is_none() && ports.numbers.contains(&53);
    published_ports(entries).into_iter().find(|value| HostPorts::parse(unit, value).is_some_and(takes_port))
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPorts {
    /// `None` for all addresses.
    address: Option<IpAddr>,
    numbers: RangeInclusive<u16>,
    protocol: String,
}

impl HostPorts {
    /// Parses podman's `[ADDRESS:]HOST_PORTS:PORTS[/PROTOCOL]`. Returns `None` if podman chooses the port, or if only the
    /// machine knows the value, as with a variable.
    pub fn parse(unit: &UnitName, value: &str) -> Option<Self> {
        let value = super::values::expand_specifiers(unit, value);
        let (mapping, protocol) = value.split_once('/').unwrap_or((&value, "tcp"));
        let (host, _) = mapping.rsplit_once(':')?;
        let (address, numbers) = host.rsplit_once(':').unwrap_or(("", host));
        let address: Option<IpAddr> = match address.trim_matches(['[', ']']) {
            "" => None,
            address => Some(address.parse().ok()?),
        };
        let (first, last) = numbers.split_once('-').unwrap_or((numbers, numbers));
        Some(Self {
            address: address.filter(|it| !it.is_unspecified()),
            numbers: first.parse().ok().filter(|number| *number != 0)?..=last.parse().ok()?,
            protocol: protocol.to_ascii_lowercase(),
        })
    }

    /// Returns the lowest port that both need.
    pub fn clash(&self, other: &Self) -> Option<u16> {
        let share_address = self.address.zip(other.address).is_none_or(|(one, other)| one == other);
        let first = *self.numbers.start().max(other.numbers.start());
        let is_shared = self.numbers.contains(&first) && other.numbers.contains(&first);
        (is_shared && share_address && self.protocol == other.protocol).then_some(first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_clash_on_a_common_address_and_protocol() {
        let parse = |value| HostPorts::parse(&"web@3.service".parse().unwrap(), value);
        for (one, other, clash) in [
            ("7800:80", "7800:81/tcp", Some(7800)),
            ("7800:80", "7800:80/udp", None),
            ("780%i:80", "7800-7810:80-90", Some(7803)),
            ("127.0.0.1:80:80", "127.0.0.2:80:80", None),
            ("[::1]:80:80", "0.0.0.0:80:80", Some(80)),
        ] {
            assert_eq!(parse(one).unwrap().clash(&parse(other).unwrap()), clash, "{one} and {other}");
        }
        for unknown in ["80", "127.0.0.1::80", "0:80", "${PORT}:80", "${ADDRESS}:80:80"] {
            assert_eq!(parse(unknown), None, "{unknown}");
        }
    }

    #[test]
    fn the_host_network_publishes_nothing() {
        let ports =
            |lines| published_ports(&crate::unitfile::parse(&format!("[Container]\n{lines}")).unwrap());
        assert_eq!(ports("PublishPort=1:1\nPublishPort=\nPublishPort=2:2\nPublishPort=3"), ["2:2"]);
        assert!(ports("PublishPort=1:1\nNetwork=host").is_empty());
    }
}
