//! Discovers the initial members for a node without data, from SRV records or from a registry (a directory in any etcd
//! v2 store).

mod registry;
mod srv;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use muster_client::srv::SrvError;
use muster_client::{ClientError, EtcdError};
use muster_config::{BootstrapMethod, DiscoveryFallback, StoreSettings};

use crate::member_id;
use registry::{DiscoveryMember, DiscoveryRegistration, DiscoveryResult};

/// Peer URLs of the initial members, by name.
pub(crate) type InitialCluster = BTreeMap<String, Vec<String>>;

#[derive(Debug, thiserror::Error)]
pub enum DiscoveryError {
    /// No cluster size is stored at the discovery URL. The URL is either wrong or not initialized.
    #[error(
        "discovery: {registry} is not initialized: {refusal}; get a discovery URL from a store with GET /new?size=3, \
         or set {registry}/_config/size to the number of members"
    )]
    NotPrepared {
        /// The discovery URL.
        registry: String,
        refusal: EtcdError,
    },
    /// The cluster size is not a positive number.
    #[error(
        "discovery: size key is bad: {registry}/_config/size is \"{value}\", expected a positive number of members"
    )]
    InvalidSize {
        /// The discovery URL.
        registry: String,
        value: String,
    },
    /// All initial members have registered, and this node is not one of them.
    #[error(
        "discovery: cluster is full: {registry} already has {size} members; use a new discovery URL for a new cluster"
    )]
    Full {
        /// The discovery URL.
        registry: String,
        size: usize,
    },
    /// The cluster is full, and its members published no client URLs to join through.
    #[error(
        "discovery: cluster is full, and {registry} lists no client URLs; pass a member's client URL to --join"
    )]
    NoClientUrls {
        /// The discovery URL.
        registry: String,
    },
    /// A member with this node's peer URLs has registered before.
    #[error(
        "discovery: found duplicate id: member {id} has previously registered at {registry}, but its data is not in \
         this data directory; starting without it could lose acknowledged writes. Put the original data directory \
         back, or remove the member (muster member remove {id}) and start this node with --join, or use a new \
         discovery URL"
    )]
    DuplicateId {
        /// The discovery URL.
        registry: String,
        /// The member's id in hex.
        id: String,
    },
    #[error(
        "discovery: found duplicate name: two members at {registry} are named \"{name}\"; give each a unique name"
    )]
    DuplicateName {
        /// The discovery URL.
        registry: String,
        name: String,
    },
    /// A registered value is not `name=http://host:port`.
    #[error("discovery: invalid URL: {key} at {registry} is \"{value}\", expected name=http://host:port")]
    InvalidUrl {
        /// The discovery URL.
        registry: String,
        key: String,
        value: String,
    },
    /// The discovery service rejected a request, or the URL does not point to a discovery service.
    #[error("discovery: {0}")]
    Registry(#[from] ClientError),
    /// No SRV records were found.
    #[error("discovery: {0}")]
    Srv(#[from] SrvError),
    /// No SRV record points to this node.
    #[error(
        "discovery: none of the SRV records of {domain} ({found}) matches this node's initial_advertise_peer_urls \
         ({own})"
    )]
    NotAmongRecords {
        domain: String,
        /// Peer URLs found in the SRV records, separated by commas.
        found: String,
        /// This node's peer URLs.
        own: String,
    },
    /// The file that records this node's registration cannot be written or removed.
    #[error("discovery: cannot write {}: {cause}", path.display())]
    MarkerFile { path: PathBuf, cause: io::Error },
}

/// Runs discovery and returns a copy of `settings` with the initial members filled in. Waits indefinitely for the other
/// members.
///
/// If the cluster is already full, the returned settings make this node join it as a read replica. If the discovery
/// fallback is `exit`, a full cluster is an error instead.
pub(crate) async fn resolve_initial_cluster(
    settings: &StoreSettings,
) -> Result<StoreSettings, DiscoveryError> {
    let mut resolved = settings.clone();
    let registry = match &settings.bootstrap {
        BootstrapMethod::Static => return Ok(resolved),
        BootstrapMethod::Srv(domain) => {
            let members = srv::initial_members(domain, &settings.name, &settings.advertise_peer_urls).await?;
            // Advertise the URL from this node's SRV record, because the other members use that URL.
            if let Some(urls) = members.get(&settings.name) {
                resolved.advertise_peer_urls = urls.clone();
            }
            resolved.initial_cluster = members;
            return Ok(resolved);
        }
        BootstrapMethod::DiscoveryUrl(registry) => registry,
    };
    // As in etcd, the discovery URL serves as the cluster token.
    resolved.cluster_token = registry.url.to_string();
    let member = DiscoveryMember {
        id: member_id(&settings.advertise_peer_urls, &resolved.cluster_token),
        name: settings.name.clone(),
        peer_urls: settings.advertise_peer_urls.clone(),
        client_urls: settings.advertise_client_urls.clone(),
        marker_file: settings.data_dir.join("discovery"),
    };
    let registration = DiscoveryRegistration::new(
        registry.url.clone(),
        registry.proxy.as_ref(),
        &settings.join_tls,
        member,
    )?;
    match registration.register_and_wait().await? {
        DiscoveryResult::InitialMember(members) => resolved.initial_cluster = members,
        DiscoveryResult::Full { size, .. } if registry.fallback == DiscoveryFallback::Exit => {
            return Err(DiscoveryError::Full { registry: resolved.cluster_token, size });
        }
        DiscoveryResult::Full { client_urls, .. } if client_urls.is_empty() => {
            return Err(DiscoveryError::NoClientUrls { registry: resolved.cluster_token });
        }
        DiscoveryResult::Full { client_urls, .. } => {
            resolved.join_urls = Some(client_urls);
            resolved.read_replica = true;
        }
    }
    Ok(resolved)
}
