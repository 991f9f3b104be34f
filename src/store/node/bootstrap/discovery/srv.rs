//! Discovers the initial members from a domain's SRV records, as etcd does (etcd `pkg/srv`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use url::Url;

use muster_client::srv;
use muster_client::srv::SrvTarget;
use muster_config::SrvDiscovery;

use super::{DiscoveryError, InitialCluster};

const HTTP_SRV_SERVICE_NAME: &str = "etcd-server";
const HTTPS_SRV_SERVICE_NAME: &str = "etcd-server-ssl";

/// Builds the list of initial members from SRV records. This node finds its own record by URL or IP address and is
/// listed as `name`. The other members get the temporary names `0`, `1`, … in URL order.
pub(crate) async fn initial_members(
    settings: &SrvDiscovery,
    name: &str,
    peer_urls: &[String],
) -> Result<InitialCluster, DiscoveryError> {
    let targets = lookup_targets(settings).await?;
    let mut own_addresses = BTreeSet::new();
    for url in peer_urls {
        own_addresses.extend(resolve_url(url).await);
    }
    let mut members = BTreeMap::new();
    let mut next_number = 0;
    let sorted: BTreeSet<&(SrvTarget, &str)> = targets.iter().collect();
    for (target, scheme) in sorted {
        let url = target.url(scheme);
        let is_this_node = peer_urls.contains(&url)
            || resolve_host(&target.host, target.port)
                .await
                .iter()
                .any(|address| own_addresses.contains(address));
        let member_name = if is_this_node && !members.contains_key(name) {
            name.to_string()
        } else {
            next_number += 1;
            // Skip numbers that are already used as member names. This node's own name may be a number too.
            let mut number = next_number - 1;
            while members.contains_key(&number.to_string()) || number.to_string() == name {
                number += 1;
            }
            next_number = number + 1;
            number.to_string()
        };
        tracing::info!(member = member_name, url, "initial member found in SRV records");
        members.insert(member_name, vec![url]);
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
async fn lookup_targets(settings: &SrvDiscovery) -> Result<Vec<(SrvTarget, &'static str)>, DiscoveryError> {
    let suffix = settings.suffix.as_deref();
    let lookup = |base| {
        let service = srv::service_name(base, suffix);
        async move { srv::lookup(&service, &settings.domain, settings.resolver).await }
    };
    let with_scheme = |scheme| move |target| (target, scheme);
    match tokio::join!(lookup(HTTPS_SRV_SERVICE_NAME), lookup(HTTP_SRV_SERVICE_NAME)) {
        (Err(_), Err(error)) => Err(error.into()),
        (secure, plain) => {
            let secure = secure.into_iter().flatten().map(with_scheme("https"));
            Ok(secure.chain(plain.into_iter().flatten().map(with_scheme("http"))).collect())
        }
    }
}

async fn resolve_url(url: &str) -> Vec<SocketAddr> {
    let Ok(url) = Url::parse(url) else { return Vec::new() };
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    resolve_host(host, url.port_or_known_default().unwrap_or_default()).await
}

/// Resolves a host. Failure yields no addresses, because an SRV record may exist before its machine does.
async fn resolve_host(host: &str, port: u16) -> Vec<SocketAddr> {
    match tokio::net::lookup_host((host, port)).await {
        Ok(found) => found.collect(),
        Err(error) => {
            tracing::warn!(host, %error, "cannot resolve a peer host name for SRV discovery");
            Vec::new()
        }
    }
}
