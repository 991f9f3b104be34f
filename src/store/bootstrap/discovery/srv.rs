//! Discovers the initial members from a domain's SRV records, as etcd does (etcd `pkg/srv`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use url::Url;

use super::{DiscoveryError, InitialCluster};
use crate::client::srv;
use crate::client::srv::SrvTarget;
use crate::config::SrvDiscovery;

const HTTP_SERVICE: &str = "etcd-server";
const HTTPS_SERVICE: &str = "etcd-server-ssl";

/// Builds the initial cluster from SRV records. The record that matches this node by URL or address gets `name`. The
/// others are named `0`, `1`, … in URL order until they publish their own names.
pub async fn initial_members(
    settings: &SrvDiscovery,
    name: &str,
    peer_urls: &[String],
) -> Result<InitialCluster, DiscoveryError> {
    let targets = records(settings).await?;
    let mut own = BTreeSet::new();
    for url in peer_urls {
        own.extend(addresses_of_url(url).await);
    }
    let mut members = BTreeMap::new();
    let mut others = 0;
    let sorted: BTreeSet<&(SrvTarget, &str)> = targets.iter().collect();
    for (target, scheme) in sorted {
        let url = target.url(scheme);
        let mine = peer_urls.contains(&url)
            || addresses(&target.host, target.port).await.iter().any(|address| own.contains(address));
        let called = if mine && !members.contains_key(name) {
            name.to_string()
        } else {
            others += 1;
            // Skip names in use, including this node's if it is a number.
            let mut number = others - 1;
            while members.contains_key(&number.to_string()) || number.to_string() == name {
                number += 1;
            }
            others = number + 1;
            number.to_string()
        };
        tracing::info!(member = called, url, "initial member found in SRV records");
        members.insert(called, vec![url]);
    }
    if members.contains_key(name) {
        return Ok(members);
    }
    let found: Vec<String> = targets.iter().map(|(target, scheme)| target.url(scheme)).collect();
    Err(DiscoveryError::NotAmongRecords {
        domain: settings.domain.clone(),
        found: found.join(", "),
        own: peer_urls.join(", "),
    })
}

/// Looks up the TLS and the plain service and returns each target with its scheme. Fails only if both lookups fail.
async fn records(settings: &SrvDiscovery) -> Result<Vec<(SrvTarget, &'static str)>, DiscoveryError> {
    let suffix = settings.suffix.as_deref();
    let ask = |base| {
        let service = srv::service(base, suffix);
        async move { srv::lookup(&service, &settings.domain, settings.resolver).await }
    };
    let with = |scheme| move |target| (target, scheme);
    match tokio::join!(ask(HTTPS_SERVICE), ask(HTTP_SERVICE)) {
        (Err(_), Err(error)) => Err(error.into()),
        (secure, plain) => {
            let secure = secure.into_iter().flatten().map(with("https"));
            Ok(secure.chain(plain.into_iter().flatten().map(with("http"))).collect())
        }
    }
}

async fn addresses_of_url(url: &str) -> Vec<SocketAddr> {
    let Ok(url) = Url::parse(url) else { return Vec::new() };
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    addresses(host, url.port_or_known_default().unwrap_or_default()).await
}

/// Resolves a host. Failure yields no addresses, because an SRV record may exist before its machine does.
async fn addresses(host: &str, port: u16) -> Vec<SocketAddr> {
    match tokio::net::lookup_host((host, port)).await {
        Ok(found) => found.collect(),
        Err(error) => {
            tracing::warn!(host, %error, "cannot resolve a peer host name for SRV discovery");
            Vec::new()
        }
    }
}
