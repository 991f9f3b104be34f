//! Determines this machine's ID, host name and advertised address.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs};

use muster_agent::presence::facts;
use muster_base::ids::MachineId;
use muster_trust::token::TokenAddress;

use super::{SetupError, failed, usage};

/// Destination addresses used to look up this machine's default route. They are reserved for documentation (RFC 5737,
/// RFC 3849).
const ROUTE_PROBE_ADDRESSES: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1))];

#[derive(Clone, Debug)]
pub struct LocalMachine {
    pub id: MachineId,
    pub hostname: String,
    /// Addresses at which other machines may reach this one.
    pub addresses: Vec<IpAddr>,
}

impl LocalMachine {
    /// Reads this machine's ID, host name and addresses. Uses the short machine ID if there is no host name. Fails if
    /// the machine ID cannot be read.
    pub fn detect() -> Result<Self, SetupError> {
        let to_error =
            |error: facts::FactsError| failed(muster_base::util::error_chain::format_error_chain(&error));
        let id = facts::machine_id().map_err(to_error)?;
        let name = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
        Ok(Self {
            hostname: name.filter(|name| !name.is_empty()).unwrap_or_else(|| id.short().into()),
            addresses: facts::routable_addresses()
                .iter()
                .filter_map(|address| address.parse().ok())
                .collect(),
            id,
        })
    }

    /// Returns the host to advertise in URLs. Uses `explicit_host` if it is given. Otherwise uses the source address of
    /// the default route, or the machine's only address.
    ///
    /// # Errors
    /// Fails if `explicit_host` is invalid, or if no single address can be chosen.
    pub fn advertised_host(&self, explicit_host: Option<&str>) -> Result<String, SetupError> {
        match explicit_host {
            Some(explicit_host) => url_host(explicit_host),
            None => url_host(&self.default_address()?.to_string()),
        }
    }

    fn default_address(&self) -> Result<IpAddr, SetupError> {
        let route_source = ROUTE_PROBE_ADDRESSES
            .into_iter()
            .find_map(|address| muster_base::process::source_address_for((address, 9).into()))
            .filter(|address| self.addresses.contains(address));
        match (route_source.as_ref(), self.addresses.as_slice()) {
            (Some(address), _) | (None, [address]) => Ok(*address),
            (None, []) => {
                Err(failed("this machine has only loopback addresses: connect it to a network first"))
            }
            (None, candidates) => {
                let candidates: Vec<String> = candidates.iter().map(IpAddr::to_string).collect();
                let candidates = candidates.join(", ");
                Err(usage(format!(
                    "cannot choose among the addresses {candidates}: pass --listen with the one that other machines can reach"
                )))
            }
        }
    }
}

/// Validates an address or host name, and returns it as in a URL.
pub(crate) fn url_host(host: &str) -> Result<String, SetupError> {
    let address = TokenAddress::new(host, 0).map_err(|error| usage(format!("--listen: {error}")))?;
    let formatted = address.to_string();
    Ok(formatted.strip_suffix(":0").unwrap_or(&formatted).into())
}

/// Checks that the advertised host resolves to an address of this machine, because the store must listen there.
///
/// Rejects loopback addresses, because other machines cannot reach them. A host name can resolve to one: Debian's
/// `/etc/hosts` maps it to 127.0.1.1.
pub fn require_local_address(advertised_host: &str) -> Result<(), SetupError> {
    let host = advertised_host.trim_matches(['[', ']']);
    let to_error = |error| usage(format!("--listen: cannot resolve {host}: {error}"));
    let resolved: Vec<SocketAddr> = (host, 0).to_socket_addrs().map_err(to_error)?.collect();
    // Prefer the IPv4 address, as the store does when it resolves a name.
    if let Some(first) =
        resolved.iter().min_by_key(|address| address.is_ipv6()).filter(|a| a.ip().is_loopback())
    {
        let hint = if host.parse::<IpAddr>().is_ok() { "" } else { " (see /etc/hosts)" };
        return Err(usage(format!(
            "--listen: {host} resolves to the loopback address {}{hint}, which other machines cannot reach: use \
             another address",
            first.ip()
        )));
    }
    let is_not_unicast = |ip: IpAddr| ip.is_unspecified() || ip.is_multicast();
    if resolved.iter().any(|address| is_not_unicast(address.ip().to_canonical())) {
        return Err(usage(format!(
            "--listen: {host} is not a unicast address: use the address at which other machines reach this one"
        )));
    }
    let mut resolved = resolved.into_iter();
    // Binding succeeds only for a local address.
    if resolved.any(|address| TcpListener::bind(address).is_ok()) {
        return Ok(());
    }
    Err(usage(format!(
        "--listen: {host} is not an address of this machine: run `ip address` to list its addresses"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(addresses: &[&str]) -> LocalMachine {
        let addresses = addresses.iter().map(|address| address.parse().unwrap()).collect();
        LocalMachine { id: "m1".parse().unwrap(), hostname: "m1".into(), addresses }
    }

    #[test]
    fn advertised_host_is_explicit_or_the_only_address() {
        assert_eq!(host(&["203.0.113.7"]).advertised_host(None).unwrap(), "203.0.113.7");
        assert_eq!(host(&[]).advertised_host(Some("fd00::1")).unwrap(), "[fd00::1]");
        assert_eq!(host(&[]).advertised_host(Some("m1.example")).unwrap(), "m1.example");
        assert!(host(&[]).advertised_host(None).unwrap_err().to_string().contains("only loopback addresses"));
        let candidates = host(&["203.0.113.7", "203.0.113.8"]).advertised_host(None).unwrap_err();
        assert!(
            matches!(candidates, SetupError::Usage(_)) && candidates.to_string().contains("203.0.113.8"),
            "{candidates:?}"
        );
        assert!(host(&[]).advertised_host(Some("a b")).is_err());
    }

    #[test]
    fn only_an_address_of_this_machine_can_be_listened_on() {
        for address in muster_agent::presence::facts::routable_addresses() {
            assert!(require_local_address(&address).is_ok(), "{address}");
        }
        for own in ["127.0.0.1", "[::1]", "localhost"] {
            let error = require_local_address(own).unwrap_err();
            assert!(
                matches!(error, SetupError::Usage(_))
                    && error.to_string().contains("other machines cannot reach"),
                "{error:?}"
            );
        }
        // 192.0.2.7 is reserved for documentation (RFC 5737), so it is not a local address.
        let other = require_local_address("192.0.2.7").unwrap_err();
        assert!(
            matches!(other, SetupError::Usage(_))
                && other.to_string().contains("not an address of this machine"),
            "{other:?}"
        );
    }
}
