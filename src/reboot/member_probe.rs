//! Probes the health and index of each store member.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::net::TcpStream;
use url::{Host, Url};

use muster_client::{Client, ClientError, GetOptions, MemberInfo};
use muster_model::records::reboot::RebootGroup;

use super::policy::health::StoreMemberHealth;

/// Timeout for probing one store member. A slower member counts as unhealthy. A probe over a new TLS connection needs
/// five round trips, which take 2 s at the highest supported latency.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

/// Probes the health and index of every store member. A member counts as local if one of its client URLs points to
/// loopback or to one of `addresses`.
///
/// The local member is probed last. Otherwise writes between the probes would make it appear to lag.
///
/// # Errors
/// The member list cannot be read. An unreachable member is not an error.
pub async fn probe_members(
    client: &Client,
    addresses: &BTreeSet<IpAddr>,
) -> Result<Vec<StoreMemberHealth>, ClientError> {
    Ok(probe_all(client, &client.members().await?, addresses).await)
}

/// Like [`probe_members`], but only for the members that count toward the quorum.
pub async fn probe_voters(
    client: &Client,
    addresses: &BTreeSet<IpAddr>,
) -> Result<Vec<StoreMemberHealth>, ClientError> {
    Ok(probe_all(client, &client.voters().await?, addresses).await)
}

/// Returns the id of the store member on this machine. If the machine runs several, a read replica comes last.
pub async fn local_member_id(
    client: &Client,
    addresses: &BTreeSet<IpAddr>,
) -> Result<Option<String>, ClientError> {
    let members = client.members().await?;
    let localities = join_all(members.iter().map(|member| is_local_member(member, addresses))).await;
    let local = members.into_iter().zip(localities).filter(|(_, locality)| *locality == Some(true));
    Ok(local.min_by_key(|(member, _)| member.is_learner).map(|(member, _)| member.id))
}

async fn probe_all(
    client: &Client,
    members: &[MemberInfo],
    addresses: &BTreeSet<IpAddr>,
) -> Vec<StoreMemberHealth> {
    let localities = join_all(members.iter().map(|member| is_local_member(member, addresses))).await;
    let probe_group = |local: bool| {
        let chosen =
            members.iter().zip(&localities).filter(move |(_, locality)| (**locality == Some(true)) == local);
        join_all(chosen.map(move |(member, locality)| probe_member(client, member, *locality)))
    };
    let mut probed = probe_group(false).await;
    probed.extend(probe_group(true).await);
    probed.sort_by(|a, b| a.name.cmp(&b.name).then_with(|| a.id.cmp(&b.id)));
    probed
}

/// Returns the ids of the store members that may run at one of `addresses`. A member whose host name does not resolve is
/// included, to be safe.
pub async fn member_ids_at_addresses(
    members: &[MemberInfo],
    addresses: &BTreeSet<IpAddr>,
) -> BTreeSet<String> {
    let localities = join_all(members.iter().map(|member| resolves_to_any_of(member, addresses))).await;
    members
        .iter()
        .zip(localities)
        .filter(|(_, is_at)| is_at.unwrap_or(!addresses.is_empty()))
        .map(|(member, _)| member.id.clone())
        .collect()
}

async fn probe_member(client: &Client, member: &MemberInfo, locality: Option<bool>) -> StoreMemberHealth {
    let (is_local, unresolved) = (locality == Some(true), locality.is_none());
    let mut probed = StoreMemberHealth {
        id: member.id.clone(),
        name: member.name.clone(),
        is_local,
        is_host_unresolved: unresolved,
        healthy: false,
        index: None,
    };
    for endpoint in member.client_urls.iter().filter_map(|text| Url::parse(text).ok()) {
        (probed.healthy, probed.index) =
            tokio::join!(is_healthy(client, &endpoint), fetch_member_store_index(client, &endpoint));
        if probed.healthy {
            break;
        }
    }
    probed
}

async fn is_healthy(client: &Client, endpoint: &Url) -> bool {
    tokio::time::timeout(REQUEST_TIMEOUT, client.is_member_healthy(endpoint)).await.unwrap_or(false)
}

/// Returns the latest store index that the member at `endpoint` has applied.
async fn fetch_member_store_index(client: &Client, endpoint: &Url) -> Option<u64> {
    let client = client.with_endpoint(endpoint.clone());
    let local_read = GetOptions { quorum: Some(false), ..GetOptions::default() };
    // Read the default lock, which every rebootd may access. A not-found error also carries the store index.
    match tokio::time::timeout(
        REQUEST_TIMEOUT,
        client.get(&RebootGroup::default().semaphore_key(), &local_read),
    )
    .await
    .ok()?
    {
        Ok(response) => Some(response.index),
        Err(error) => error.etcd_error().map(|api| api.index).filter(|index| *index > 0),
    }
}

/// Returns whether a store member's client URL points to this machine, that is, to loopback or to one of `addresses`.
///
/// If the URL's host name does not resolve, tries the member's ports on this machine. Returns `Some(false)` if they are
/// all closed, and otherwise `None` (unknown).
async fn is_local_member(member: &MemberInfo, addresses: &BTreeSet<IpAddr>) -> Option<bool> {
    match any_resolved_address_matches(&member.client_urls, |address| {
        address.is_loopback() || addresses.contains(address)
    })
    .await
    {
        None if !addresses.is_empty() && !may_be_listening_on(member, addresses).await => Some(false),
        found => found,
    }
}

/// Tries to connect to the store member's ports at each of `addresses`. Returns true if any attempt succeeds or times
/// out.
async fn may_be_listening_on(member: &MemberInfo, addresses: &BTreeSet<IpAddr>) -> bool {
    let mut attempts = Vec::new();
    for text in member.client_urls.iter().chain(&member.peer_urls) {
        let Some(port) = Url::parse(text).ok().and_then(|url| url.port_or_known_default()) else { continue };
        for address in addresses {
            attempts.push(tokio::time::timeout(REQUEST_TIMEOUT, TcpStream::connect((*address, port))));
        }
    }
    join_all(attempts).await.iter().any(|outcome| !matches!(outcome, Ok(Err(_))))
}

async fn resolves_to_any_of(member: &MemberInfo, addresses: &BTreeSet<IpAddr>) -> Option<bool> {
    any_resolved_address_matches(&member.client_urls, |address| {
        !address.is_loopback() && addresses.contains(address)
    })
    .await
}

/// Returns whether any of `urls` resolves to an address that satisfies `predicate`. Returns `None` if no match was found
/// but a DNS lookup failed.
async fn any_resolved_address_matches(urls: &[String], predicate: impl Fn(&IpAddr) -> bool) -> Option<bool> {
    let mut all_resolved = true;
    for url in urls.iter().filter_map(|text| Url::parse(text).ok()) {
        let found: Vec<IpAddr> = match url.host() {
            Some(Host::Ipv4(address)) => vec![address.into()],
            Some(Host::Ipv6(address)) => vec![address.into()],
            Some(Host::Domain(name)) => match tokio::net::lookup_host((name, 0)).await {
                Ok(found) => found.map(|address| address.ip()).collect(),
                Err(_) => {
                    all_resolved = false;
                    continue;
                }
            },
            None => Vec::new(),
        };
        if found.iter().any(&predicate) {
            return Some(true);
        }
    }
    all_resolved.then_some(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_failed_lookup_does_not_place_a_member_elsewhere() {
        // The label is too long for DNS, so the lookup fails without a query.
        let urls = [format!("http://{}.invalid:2379", "x".repeat(64)), "http://127.0.0.1:2379".into()];
        assert_eq!(any_resolved_address_matches(&urls[..1], IpAddr::is_loopback).await, None);
        assert_eq!(any_resolved_address_matches(&urls, IpAddr::is_loopback).await, Some(true));
        assert_eq!(any_resolved_address_matches(&urls[1..], IpAddr::is_multicast).await, Some(false));
    }

    #[tokio::test]
    async fn an_unresolved_member_may_be_local_only_if_its_port_is_open() {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = socket.local_addr().unwrap();
        let client_urls = vec![format!("http://{}.invalid:{}", "x".repeat(64), address.port())];
        let member = MemberInfo {
            id: "1".into(),
            name: "m1".into(),
            peer_urls: vec![],
            client_urls,
            is_learner: false,
        };
        let addresses = BTreeSet::from([address.ip()]);
        assert_eq!(is_local_member(&member, &addresses).await, Some(false));
        let _listener = socket.listen(1).unwrap();
        assert_eq!(is_local_member(&member, &addresses).await, None);
    }
}
