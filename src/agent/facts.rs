//! Collects facts about this machine: ids, host name, addresses and resources.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::time::Duration;

use nix::sys::socket::SockaddrStorage;
use tokio::net::UdpSocket;
use url::Url;

use crate::config::AgentSettings;
use crate::ids::MachineId;
use crate::model::machine::{self, MachineInfo, MachineResources};
use crate::systemd::{self, BOOT_ID_PATH};

const MACHINE_ID_PATH: &str = "/etc/machine-id";
const MEMINFO_PATH: &str = "/proc/meminfo";

/// Timeout for resolving the host names of store members.
const ADDRESS_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
pub enum FactsError {
    #[error("cannot read {path}")]
    Read {
        path: &'static str,
        #[source]
        cause: std::io::Error,
    },
    #[error("{MACHINE_ID_PATH}: {0}")]
    MachineId(#[from] crate::ids::NameError),
}

/// Builds the machine's registration record. `since` is an RFC 3339 timestamp.
///
/// # Errors
/// The machine id or boot id is unavailable.
pub fn gather_machine_info(settings: &AgentSettings, since: String) -> Result<MachineInfo, FactsError> {
    let id = match &settings.machine_id {
        Some(id) => id.clone(),
        None => machine_id()?,
    };
    let hostname = settings.hostname.clone().or_else(|| nix::unistd::gethostname().ok()?.into_string().ok());
    Ok(MachineInfo {
        hostname: hostname.unwrap_or_else(|| id.short().into()),
        id,
        addresses: routable_addresses(),
        metadata: settings.metadata.clone(),
        resources: MachineResources {
            cpus: std::thread::available_parallelism().map_or(0, |count| count.get() as u64),
            memory_bytes: std::fs::read_to_string(MEMINFO_PATH)
                .ok()
                .and_then(|text| total_memory_bytes(&text))
                .unwrap_or(0),
        },
        fleetlock_id: machine_id().ok().as_ref().and_then(machine::zincati_id),
        version: env!("CARGO_PKG_VERSION").into(),
        boot_id: boot_id()?,
        since,
        api_url: None,
        registering: false,
        agent_stopped: false,
        leaving: false,
        can_adopt: true,
    })
}

/// Reads `/etc/machine-id`.
pub fn machine_id() -> Result<MachineId, FactsError> {
    Ok(read_trimmed(MACHINE_ID_PATH)?.parse()?)
}

pub fn boot_id() -> Result<String, FactsError> {
    systemd::boot_id().map_err(|cause| FactsError::Read { path: BOOT_ID_PATH, cause })
}

/// Returns the machine's IP addresses, except loopback and link-local ones.
pub fn routable_addresses() -> Vec<String> {
    let Ok(interfaces) = nix::ifaddrs::getifaddrs() else { return Vec::new() };
    let mut all: Vec<IpAddr> =
        interfaces.filter_map(|interface| to_ip_address(&interface.address?)).filter(is_routable).collect();
    all.sort();
    all.dedup();
    all.iter().map(IpAddr::to_string).collect()
}

/// Returns the URL at which other machines reach the listener `listen`, or `None` if it listens on loopback.
///
/// A wildcard address is replaced by the local address that this machine uses to reach the store. Other local addresses,
/// such as that of a container bridge, may be unreachable from outside.
pub async fn advertised_url(listen: &Url, store: &[Url], addresses: &[String]) -> Option<String> {
    let mut url = listen.clone();
    let host: Option<IpAddr> = url.host_str().and_then(|host| host.trim_matches(['[', ']']).parse().ok());
    match host {
        Some(host) if host.is_loopback() => return None,
        Some(host) if host.is_unspecified() => {
            let address = match tokio::time::timeout(ADDRESS_LOOKUP_TIMEOUT, source_address_for(store)).await
            {
                Ok(Some(address)) => address,
                _ => addresses.first()?.parse().ok()?,
            };
            url.set_ip_host(address).ok()?;
        }
        // A host name or specific address is advertised unchanged.
        _ => {}
    }
    Some(url.as_str().trim_end_matches('/').into())
}

/// Returns the local IP address from which this machine reaches one of `urls`, skipping loopback and link-local
/// addresses. No packets are sent to those hosts.
async fn source_address_for(urls: &[Url]) -> Option<IpAddr> {
    for url in urls {
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']).to_string();
        let found = tokio::net::lookup_host((host, url.port_or_known_default().unwrap_or_default())).await;
        for destination in found.into_iter().flatten() {
            let any = if destination.is_ipv4() {
                IpAddr::V4(Ipv4Addr::UNSPECIFIED)
            } else {
                Ipv6Addr::UNSPECIFIED.into()
            };
            let Ok(socket) = UdpSocket::bind((any, 0)).await else { continue };
            let source = socket.connect(destination).await.and_then(|()| socket.local_addr());
            if let Some(source) = source.ok().map(|source| source.ip()).filter(is_routable) {
                return Some(source);
            }
        }
    }
    None
}

fn to_ip_address(address: &SockaddrStorage) -> Option<IpAddr> {
    let v4 = address.as_sockaddr_in().map(|a| IpAddr::V4(a.ip()));
    v4.or_else(|| address.as_sockaddr_in6().map(|a| IpAddr::V6(a.ip())))
}

fn is_routable(address: &IpAddr) -> bool {
    let link_local = match address {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    !address.is_loopback() && !link_local
}

fn read_trimmed(path: &'static str) -> Result<String, FactsError> {
    let text = std::fs::read_to_string(Path::new(path)).map_err(|cause| FactsError::Read { path, cause })?;
    Ok(text.trim().into())
}

/// Parses `MemTotal:` into bytes; proc(5) gives it in KiB.
fn total_memory_bytes(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    line.split_whitespace().next()?.parse::<u64>().ok()?.checked_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn total_memory_is_parsed_as_bytes() {
        assert_eq!(total_memory_bytes("MemTotal:       16384 kB\nMemFree: 1 kB"), Some(16_777_216));
        assert_eq!(total_memory_bytes("nothing"), None);
    }

    #[tokio::test]
    async fn advertised_url_is_reachable_from_other_machines() {
        let at = async |listen: &str, store: &str, addresses: &[&str]| {
            let addresses: Vec<String> = addresses.iter().map(|address| address.to_string()).collect();
            advertised_url(&listen.parse().unwrap(), &[store.parse().unwrap()], &addresses).await
        };
        let store = "https://127.0.0.1:2379";
        assert_eq!(at("http://127.0.0.1:2390", store, &["10.0.0.1"]).await, None);
        let own = at("https://10.0.0.2:2390", store, &["10.0.0.1"]).await;
        assert_eq!(own.as_deref(), Some("https://10.0.0.2:2390"));
        let every = at("https://[::]:2390", store, &["10.0.0.1"]).await;
        assert_eq!(every.as_deref(), Some("https://10.0.0.1:2390"));
        assert_eq!(
            at("https://0.0.0.0:2390", store, &["fd00::1"]).await.as_deref(),
            Some("https://[fd00::1]:2390")
        );
        assert_eq!(at("https://0.0.0.0:2390", store, &[]).await, None);
        let named = at("https://m1.example.org:2390", store, &[]).await;
        assert_eq!(named.as_deref(), Some("https://m1.example.org:2390"));
    }

    #[test]
    fn loopback_and_link_local_addresses_are_not_routable() {
        for (address, public) in [
            ("127.0.0.1", false),
            ("::1", false),
            ("169.254.1.1", false),
            ("fe80::1", false),
            ("10.0.0.1", true),
        ] {
            assert_eq!(is_routable(&address.parse().unwrap()), public, "{address}");
        }
    }
}
