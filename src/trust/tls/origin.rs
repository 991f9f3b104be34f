//! Checks a peer's source address against its certificate, as etcd does (`client/pkg/transport/listener_tls.go`).

use std::net::{IpAddr, ToSocketAddrs};

use crate::Certificate;

/// Returns whether `certificate` is valid for a peer that connects from the IP address `from`. The address must be
/// listed in the certificate, or match one of its DNS names by forward or reverse lookup. A certificate without any IP
/// addresses or DNS names matches every address. The DNS lookups block.
pub(crate) fn is_valid_for_address(certificate: &Certificate, from: IpAddr) -> bool {
    let Certificate { dns_names, addresses, .. } = certificate;
    if dns_names.is_empty() && addresses.is_empty() || addresses.contains(&from.to_canonical()) {
        return true;
    }
    let reverse = || {
        let host = dns_lookup::lookup_addr(&from.to_canonical()).ok();
        host.is_some_and(|host| certificate.is_for_host(&host))
    };
    let resolves_to_peer = |name: &String| {
        let found = (name.as_str(), 0).to_socket_addrs();
        found.is_ok_and(|mut found| found.any(|address| address.ip().to_canonical() == from.to_canonical()))
    };
    !dns_names.is_empty() && (dns_names.iter().any(resolves_to_peer) || reverse())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_matches_by_ip_or_resolved_name() {
        let is = |names: &[&str], addresses: &[&str]| {
            let certificate = Certificate {
                common_name: None,
                organizational_unit: None,
                issuer: None,
                key_id: String::new(),
                serial: "01".into(),
                dns_names: names.iter().map(|name| name.to_string()).collect(),
                addresses: addresses.iter().map(|address| address.parse().unwrap()).collect(),
                not_before: 0,
                not_after: 0,
            };
            is_valid_for_address(&certificate, IpAddr::from([127, 0, 0, 1]))
        };
        assert!(is(&[], &[]));
        assert!(is(&[], &["10.0.0.1", "127.0.0.1"]));
        assert!(!is(&[], &["10.0.0.1"]));
        assert!(is(&["localhost"], &["10.0.0.1"]));
        assert!(!is(&["nowhere.invalid"], &["10.0.0.1"]));
    }
}
