//! Asks each member of the store itself how it is.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::join_all;
use url::{Host, Url};

use super::gate::Seen;
use crate::client::{Client, ClientError, GetOptions, Member};
use crate::model::reboot::Group;

/// Time limit of one question to one member: one that takes longer is not one to rely on. A health check over a new
/// TLS connection takes five round trips, which is 2 s to the most distant supported member.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

/// Asks every member. `addresses` are those of this machine; members that listen for clients on one of them, or on the
/// loopback, are `here`.
///
/// Members elsewhere are asked first: what the member here says afterwards can then be compared with it.
///
/// # Errors
/// What [`Client::members`] says; a member that does not answer is no error.
pub async fn survey(client: &Client, addresses: &BTreeSet<IpAddr>) -> Result<Vec<Seen>, ClientError> {
    let members = client.members().await?;
    let places = join_all(members.iter().map(|member| is_here(member, addresses))).await;
    let asked = |here: bool| {
        let chosen = members.iter().zip(&places).filter(move |(_, place)| (**place == Some(true)) == here);
        join_all(chosen.map(move |(member, place)| ask(client, member, *place)))
    };
    let mut seen = asked(false).await;
    seen.extend(asked(true).await);
    seen.sort_by(|a, b| a.name.cmp(&b.name).then_with(|| a.id.cmp(&b.id)));
    Ok(seen)
}

/// The ids of the members that are on machines with these addresses, or may be because their names do not resolve.
pub async fn members_at(members: &[Member], addresses: &BTreeSet<IpAddr>) -> BTreeSet<String> {
    let places = join_all(members.iter().map(|member| is_at(member, addresses))).await;
    members
        .iter()
        .zip(places)
        .filter(|(_, is_at)| is_at.unwrap_or(!addresses.is_empty()))
        .map(|(member, _)| member.id.clone())
        .collect()
}

async fn ask(client: &Client, member: &Member, is_here: Option<bool>) -> Seen {
    let (here, unresolved) = (is_here == Some(true), is_here.is_none());
    let mut seen = Seen {
        id: member.id.clone(),
        name: member.name.clone(),
        here,
        unresolved,
        healthy: false,
        index: None,
    };
    for endpoint in member.client_urls.iter().filter_map(|text| Url::parse(text).ok()) {
        (seen.healthy, seen.index) = tokio::join!(is_healthy(client, &endpoint), index(client, &endpoint));
        if seen.healthy {
            break;
        }
    }
    seen
}

/// `/health` says `{"health":"true"}`, with or without a blank, or a plain `true` (etcd 2.3 to 3.5).
async fn is_healthy(client: &Client, endpoint: &Url) -> bool {
    let answer = tokio::time::timeout(REQUEST_TIMEOUT, client.get_raw(endpoint, "/health")).await;
    let Ok(Ok((200, body))) = answer else { return false };
    let Ok(body) = serde_json::from_str::<serde_json::Value>(&body) else { return false };
    match body.get("health") {
        Some(serde_json::Value::String(text)) => text == "true",
        Some(serde_json::Value::Bool(healthy)) => *healthy,
        _ => false,
    }
}

/// The index that the member's own copy has reached.
async fn index(client: &Client, endpoint: &Url) -> Option<u64> {
    let client = client.at(endpoint.clone());
    let own_copy = GetOptions { quorum: Some(false), ..GetOptions::default() };
    // A key that every coordinator may read; a missing one tells the index as well.
    match tokio::time::timeout(REQUEST_TIMEOUT, client.get(&Group::default().semaphore(), &own_copy))
        .await
        .ok()?
    {
        Ok(answer) => Some(answer.index),
        Err(error) => error.api().map(|api| api.index).filter(|index| *index > 0),
    }
}

/// As [`is_at`] for this machine's addresses, which a loopback is among.
async fn is_here(member: &Member, addresses: &BTreeSet<IpAddr>) -> Option<bool> {
    listens(&member.client_urls, |address| address.is_loopback() || addresses.contains(address)).await
}

async fn is_at(member: &Member, addresses: &BTreeSet<IpAddr>) -> Option<bool> {
    listens(&member.client_urls, |address| !address.is_loopback() && addresses.contains(address)).await
}

/// Whether one of `urls` points to such an address; `None` if a failed lookup leaves that open.
async fn listens(urls: &[String], such: impl Fn(&IpAddr) -> bool) -> Option<bool> {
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
        if found.iter().any(&such) {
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
        assert_eq!(listens(&urls[..1], IpAddr::is_loopback).await, None);
        assert_eq!(listens(&urls, IpAddr::is_loopback).await, Some(true));
        assert_eq!(listens(&urls[1..], IpAddr::is_multicast).await, Some(false));
    }
}
