//! Chooses the address at which this machine and its services are announced.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use url::Url;

use muster_base::process::source_address_for;
use muster_base::util::log_throttle::LogThrottle;
use muster_client::Client;
use muster_config::{AddressSelector, AgentSettings, is_routable};
use muster_model::records::machine::MachineInfo;

use crate::presence::facts;

/// Timeout for listing the store's members, and for resolving their host names.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
const LOOKUP_INTERVAL: Duration = Duration::from_secs(300);
const LOOKUP_RETRY_DELAY: Duration = Duration::from_secs(15);
/// The path `/proc/net` does not exist under `ProcSubset=pid`.
const ROUTE_TABLE_PATH: &str = "/proc/self/net/route";

/// Keeps the addresses in this machine's info record current.
pub(super) struct AddressAnnouncer {
    selector: Option<AddressSelector>,
    listen: Option<Url>,
    endpoints: Vec<SocketAddr>,
    /// Client addresses of the store's members, then their peer addresses. They show the cluster's network to a machine
    /// whose endpoint is on loopback.
    members: Vec<SocketAddr>,
    next_lookup_at: Instant,
    /// The addresses that were last chosen with a route to the store.
    previous: Vec<IpAddr>,
    mismatch_log: LogThrottle,
}

impl AddressAnnouncer {
    pub(crate) fn new(settings: &AgentSettings, endpoints: &[Url]) -> Self {
        Self {
            selector: settings.address.clone(),
            listen: settings.listen.as_ref().map(|(url, _)| url.clone()),
            ..Self::without_settings(endpoints)
        }
    }

    fn without_settings(endpoints: &[Url]) -> Self {
        let literal =
            |url: &Url| Some(SocketAddr::new(host(url).parse().ok()?, url.port_or_known_default()?));
        Self {
            selector: None,
            listen: None,
            endpoints: endpoints.iter().filter_map(literal).collect(),
            members: Vec::new(),
            next_lookup_at: Instant::now(),
            previous: Vec::new(),
            mismatch_log: LogThrottle::log_once_until_reset(),
        }
    }

    /// Looks up the store's addresses if that is due. Keeps the known ones if the lookup fails.
    pub(crate) async fn look_up_store(&mut self, client: &Client) {
        if Instant::now() < self.next_lookup_at {
            return;
        }
        let members =
            timeout(LOOKUP_TIMEOUT, client.members()).await.ok().and_then(Result::ok).unwrap_or_default();
        let client_urls = members.iter().flat_map(|member| &member.client_urls);
        let urls = client_urls.chain(members.iter().flat_map(|member| &member.peer_urls));
        let urls: Vec<Url> = urls.filter_map(|url| url.parse().ok()).collect();
        let (endpoints, members) = tokio::join!(resolve(client.endpoints()), resolve(urls));
        let has_failed = endpoints.is_empty() || members.is_empty();
        self.next_lookup_at = Instant::now() + if has_failed { LOOKUP_RETRY_DELAY } else { LOOKUP_INTERVAL };
        for (known, found) in [(&mut self.endpoints, endpoints), (&mut self.members, members)] {
            if !found.is_empty() {
                *known = found;
            }
        }
    }

    /// Writes the machine's current addresses and the URL of the agent's listener into `info`.
    pub(crate) fn update_info(&mut self, info: &mut MachineInfo) {
        let network = self.read_network();
        let mut address = network.choose_address(self.selector.as_ref());
        if address.is_none() && self.selector.is_some() {
            if self.mismatch_log.should_log_now() {
                tracing::warn!(
                    "no address matches agent.address; announcing the default address until one does"
                );
            }
            address = network.choose_address(None);
        } else {
            self.mismatch_log.reset();
        }
        let companion = address.and_then(|address| network.address_of_other_version(address));
        let announced: Vec<IpAddr> = address.into_iter().chain(companion).collect();
        let local = network.local.iter().map(|(_, address)| address);
        let others: BTreeSet<&IpAddr> = local.filter(|address| !announced.contains(address)).collect();
        info.addresses = announced.iter().chain(others).map(IpAddr::to_string).collect();
        info.announced = announced.iter().map(IpAddr::to_string).collect();
        info.api_url = self.listen.as_ref().and_then(|listen| advertised_url(listen, &announced));
        if network.store_source.is_some() {
            self.previous = announced;
        }
    }

    fn read_network(&self) -> MachineNetwork {
        let local = candidate_addresses();
        let is_local = |address: &IpAddr| local.iter().any(|(_, own)| own == address);
        // Routes to other machines count first, because an endpoint on this machine may be a floating address.
        let store = self.endpoints.iter().chain(&self.members).filter(|it| is_routable(&it.ip()));
        let (own, remote): (Vec<SocketAddr>, Vec<SocketAddr>) = store.partition(|it| is_local(&it.ip()));
        let sources = remote.into_iter().filter_map(source_address_for);
        let store_source = sources.chain(own.iter().map(SocketAddr::ip)).find(is_local);
        let routes = store_source.is_none().then(|| std::fs::read_to_string(ROUTE_TABLE_PATH).ok()).flatten();
        MachineNetwork {
            store_source,
            default_interface: routes.as_deref().and_then(default_route_interface).map(Into::into),
            preferred: self.members.iter().map(SocketAddr::ip).chain(self.previous.clone()).collect(),
            local,
        }
    }
}

/// Sends the address that an agent would announce to `address`, and again after each `interval`. Never returns.
pub async fn track_address(
    client: Client,
    selector: Option<AddressSelector>,
    interval: Duration,
    address: watch::Sender<Option<IpAddr>>,
) {
    let mut announcer = AddressAnnouncer::without_settings(&client.endpoints());
    loop {
        // Avoid the lookup if possible, because the first heartbeat waits for it.
        if announcer.read_network().store_source.is_none() {
            announcer.look_up_store(&client).await;
        }
        let network = announcer.read_network();
        let chosen = network.choose_address(selector.as_ref()).or_else(|| network.choose_address(None));
        if network.store_source.is_some() {
            announcer.previous = chosen.into_iter().collect();
        }
        address.send_replace(chosen);
        sleep(interval).await;
    }
}

/// Returns the local addresses that may be announced, with their interfaces.
pub fn candidate_addresses() -> Vec<(String, IpAddr)> {
    let mut local = facts::interface_addresses();
    local.retain(|(interface, _)| !is_podman_bridge(interface));
    local
}

/// The facts from which the announced address is chosen.
struct MachineNetwork {
    /// This machine's addresses with their interfaces, in the kernel's order.
    local: Vec<(String, IpAddr)>,
    /// The local address that reaches the store; `None` if the store is known only on loopback.
    store_source: Option<IpAddr>,
    default_interface: Option<String>,
    /// Addresses that win over others on the same interface, best first. The kernel's source address alone is not
    /// stable: it can change to a floating or temporary IPv6 address.
    preferred: Vec<IpAddr>,
}

impl MachineNetwork {
    fn choose_address(&self, selector: Option<&AddressSelector>) -> Option<IpAddr> {
        match selector {
            Some(AddressSelector::Address(address)) => Some(*address),
            Some(selector) => self.best_address(|interface, address| selector.matches(interface, address)),
            None => self.best_address(|_, _| true),
        }
    }

    /// Returns the IPv6 address that shares an interface with the IPv4 address `first`, or the reverse.
    fn address_of_other_version(&self, first: IpAddr) -> Option<IpAddr> {
        let shared = self.interface_of(first)?;
        self.best_address(|interface, address| interface == shared && address.is_ipv4() != first.is_ipv4())
    }

    fn best_address(&self, is_candidate: impl Fn(&str, IpAddr) -> bool) -> Option<IpAddr> {
        let store_interface = self.store_source.and_then(|source| self.interface_of(source));
        let main_interface = store_interface.or(self.default_interface.as_deref());
        let rank = |(interface, address): &&(String, IpAddr)| {
            (
                Some(interface.as_str()) != main_interface,
                address.is_ipv4() != self.store_source.is_none_or(|source| source.is_ipv4()),
                self.preferred
                    .iter()
                    .chain(&self.store_source)
                    .position(|it| it == address)
                    .unwrap_or(usize::MAX),
            )
        };
        let candidates = self.local.iter().filter(|(interface, address)| is_candidate(interface, *address));
        candidates.min_by_key(rank).map(|(_, address)| *address)
    }

    fn interface_of(&self, address: IpAddr) -> Option<&str> {
        self.local.iter().find(|(_, own)| *own == address).map(|(interface, _)| interface.as_str())
    }
}

/// Returns whether `interface` is a default bridge of podman's network backends, netavark and CNI. These have the same
/// address on every machine.
fn is_podman_bridge(interface: &str) -> bool {
    let number = interface.trim_start_matches("cni-").strip_prefix("podman");
    number.is_some_and(|number| number.parse::<u32>().is_ok())
}

/// Parses [`ROUTE_TABLE_PATH`], which lists routes to one destination by ascending metric.
fn default_route_interface(routes: &str) -> Option<&str> {
    routes.lines().find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [interface, "00000000", _, _, _, _, _, "00000000", ..] => Some(interface),
        _ => None,
    })
}

/// Returns the URL at which other machines reach the listener `listen`, or `None` if they cannot.
fn advertised_url(listen: &Url, announced: &[IpAddr]) -> Option<String> {
    let mut url = listen.clone();
    match host(listen).parse::<IpAddr>() {
        Ok(host) if host.is_loopback() => return None,
        Ok(host) if host.is_unspecified() => {
            let accepted = announced.iter().find(|address| host.is_ipv6() || address.is_ipv4());
            url.set_ip_host(*accepted.or(announced.first())?).ok()?;
        }
        // A host name or specific address is advertised unchanged.
        _ => {}
    }
    Some(url.as_str().trim_end_matches('/').into())
}

fn host(url: &Url) -> &str {
    url.host_str().unwrap_or_default().trim_matches(['[', ']'])
}

/// Returns the addresses of the `urls` that resolve in time.
async fn resolve(urls: Vec<Url>) -> Vec<SocketAddr> {
    let lookups = urls.into_iter().map(|url| {
        let target = (host(&url).to_string(), url.port_or_known_default().unwrap_or_default());
        timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host(target))
    });
    join_all(lookups).await.into_iter().filter_map(|found| found.ok()?.ok()).flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn network(store_source: Option<&str>, preferred: &[&str]) -> MachineNetwork {
        let local = [
            ("br0", "10.0.3.1"),
            ("eth0", "10.77.0.11"),
            ("eth0", "10.77.0.5"),
            ("eth1", "192.168.1.7"),
            ("eth0", "fd00::5"),
            ("eth0", "fd00::11"),
        ];
        MachineNetwork {
            local: local.map(|(interface, address)| (interface.into(), ip(address))).into(),
            store_source: store_source.map(ip),
            default_interface: Some("eth1".into()),
            preferred: preferred.iter().copied().map(ip).collect(),
        }
    }

    #[test]
    fn bridges_and_floating_addresses_are_not_announced() {
        let chosen = |source, preferred: &[&str]| network(source, preferred).choose_address(None).unwrap();
        assert_eq!(chosen(Some("10.77.0.11"), &["10.0.3.1", "fd00::11"]), ip("10.77.0.11"));
        assert_eq!(chosen(Some("fd00::5"), &["fd00::11"]), ip("fd00::11"));
        assert_eq!(chosen(None, &[]), ip("192.168.1.7"));
    }

    #[test]
    fn the_setting_selects_an_address_interface_or_subnet() {
        for (selector, expected) in [
            ("203.0.113.9", Some("203.0.113.9")),
            ("br0", Some("10.0.3.1")),
            ("eth0", Some("10.77.0.11")),
            ("10.0.0.0/8", Some("10.77.0.11")),
            ("10.77.0.0/29", Some("10.77.0.5")),
            ("::/0", Some("fd00::5")),
            ("eth7", None),
        ] {
            let chosen = network(Some("10.77.0.11"), &[]).choose_address(Some(&selector.parse().unwrap()));
            assert_eq!(chosen, expected.map(ip), "{selector}");
        }
    }

    #[test]
    fn the_other_ip_version_comes_from_the_same_interface() {
        let network = network(Some("10.77.0.11"), &["fd00::11"]);
        assert_eq!(network.address_of_other_version(ip("10.77.0.11")), Some(ip("fd00::11")));
        assert_eq!(network.address_of_other_version(ip("10.0.3.1")), None);
    }

    #[test]
    fn the_default_route_has_an_empty_mask() {
        let routes =
            "tun0 00000000 0100080A 0003 0 0 0 00000080 0\neth0 00000000 01004D0A 0003 0 0 0 00000000 0";
        assert_eq!(default_route_interface(routes), Some("eth0"));
    }

    #[test]
    fn podman_bridges_are_recognized_by_name() {
        assert!(["podman0", "podman12", "cni-podman0"].into_iter().all(is_podman_bridge));
        assert!(!["eth0", "br0", "podman", "podman-uplink"].into_iter().any(is_podman_bridge));
    }

    #[test]
    fn advertised_url_is_reachable_from_other_machines() {
        for (listen, expected) in [
            ("http://127.0.0.1:2390", None),
            ("https://10.0.0.2:2390", Some("https://10.0.0.2:2390")),
            ("https://m1.example.org:2390", Some("https://m1.example.org:2390")),
            ("https://[::]:2390", Some("https://[fd00::1]:2390")),
            ("https://0.0.0.0:2390", Some("https://10.0.0.1:2390")),
        ] {
            let url = advertised_url(&listen.parse().unwrap(), &[ip("fd00::1"), ip("10.0.0.1")]);
            assert_eq!(url.as_deref(), expected);
        }
        assert_eq!(advertised_url(&"https://[::]:2390".parse().unwrap(), &[]), None);
    }
}
