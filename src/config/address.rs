//! The setting `agent.address`.

use std::net::IpAddr;
use std::str::FromStr;

/// `IFNAMSIZ` without the terminating zero (netdevice(7)).
const MAX_INTERFACE_NAME_BYTES: usize = 15;

/// Selects the address that a machine announces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddressSelector {
    /// This address, even if no interface has it, as behind NAT.
    Address(IpAddr),
    Interface(String),
    Subnet {
        network: IpAddr,
        prefix_bits: u32,
    },
}

impl AddressSelector {
    pub fn matches(&self, interface: &str, address: IpAddr) -> bool {
        match self {
            Self::Address(selected) => *selected == address,
            Self::Interface(name) => name == interface,
            Self::Subnet { network, prefix_bits } => match (network, address) {
                (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros() >= *prefix_bits,
                (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros() >= *prefix_bits,
                _ => false,
            },
        }
    }
}

impl FromStr for AddressSelector {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || {
            format!(
                "invalid value \"{text}\": expected an IP address, an interface, or a subnet such as 10.0.0.0/24"
            )
        };
        if let Some((network, bits)) = text.split_once('/') {
            let network: IpAddr = network.parse().map_err(|_| invalid())?;
            let max_bits = if network.is_ipv4() { 32 } else { 128 };
            let prefix_bits = bits.parse().ok().filter(|bits| *bits <= max_bits).ok_or_else(invalid)?;
            return Ok(Self::Subnet { network, prefix_bits });
        }
        let is_interface = text.len() <= MAX_INTERFACE_NAME_BYTES
            && text.bytes().all(|byte| byte.is_ascii_graphic())
            && text.bytes().any(|byte| byte.is_ascii_alphabetic())
            && !text.contains("::");
        match text.parse() {
            Ok(address) if is_routable(&address) => Ok(Self::Address(address)),
            Ok(_) => Err(format!("other machines cannot reach this machine at {text}")),
            Err(_) if is_interface => Ok(Self::Interface(text.into())),
            Err(_) => Err(invalid()),
        }
    }
}

/// Returns whether `address` can identify a machine to other machines.
pub fn is_routable(address: &IpAddr) -> bool {
    let is_link_local = match address {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    !(is_link_local || address.is_loopback() || address.is_unspecified() || address.is_multicast())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_and_unroutable_selectors_are_rejected() {
        let malformed = ["", "10.0.0.300", "10.0.0.1:80", "10.0.0.0/33", "eth0/8", "a b", "[fd00::1]"];
        let unroutable = ["127.0.0.1", "::1", "169.254.1.1", "fe80::1", "0.0.0.0", "224.0.0.1"];
        for text in malformed.into_iter().chain(unroutable) {
            assert!(text.parse::<AddressSelector>().is_err(), "{text}");
        }
    }
}
