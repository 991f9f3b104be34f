//! Client of etcd's v2 discovery protocol (etcd `etcdserver/api/v2discovery`). Each node registers in the directory at
//! the discovery URL, then waits until `_config/size` nodes have registered.

use std::path::PathBuf;
use std::time::Duration;

use url::Url;

use muster_client::{ClientError, EtcdDirectoryClient, KeyNode};
use muster_config::ClientTls;

use super::{DiscoveryError, InitialCluster};

/// Maximum delay between retries while the discovery service is unavailable. The delay grows exponentially.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(64);

/// Maximum time to wait until the discovery service shows the registration that this node has just written.
const REGISTRATION_VISIBILITY_TIMEOUT: Duration = Duration::from_secs(5);

/// Subdirectory of the discovery URL in which members publish their client URLs. A node that arrives after the cluster
/// has reached its expected size joins through these URLs. The leading `_` hides the directory from listings, so etcd
/// members ignore it.
const CLIENT_URLS_DIR: &str = "_clients";

/// A node that registers as an initial member.
#[derive(Clone, Debug)]
pub(crate) struct DiscoveryMember {
    pub id: u64,
    pub name: String,
    pub peer_urls: Vec<String>,
    pub client_urls: Vec<String>,
    /// File in which this node notes that it has tried to register for discovery. After a restart, the file lets the
    /// node recognize the existing registration as its own.
    pub marker_file: PathBuf,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DiscoveryResult {
    /// This node is one of the initial members.
    InitialMember(InitialCluster),
    /// The cluster reached its expected size before this node registered.
    Full {
        size: usize,
        /// Client URLs that the members have published.
        client_urls: Vec<Url>,
    },
}

pub(crate) struct DiscoveryRegistration {
    registry: EtcdDirectoryClient,
    member: DiscoveryMember,
    /// Number of consecutive failed requests.
    consecutive_failures: u32,
}

struct RegisteredMembers {
    /// Key of the directory in which the members register, as returned by the discovery service.
    directory: String,
    /// Member keys in registration order.
    members: Vec<KeyNode>,
    /// Expected cluster size.
    expected_size: usize,
    /// Store index of the discovery service at the time when the member list was read.
    index: u64,
}

impl RegisteredMembers {
    /// Returns the members that registered first, up to the expected cluster size.
    fn initial_members(&self) -> &[KeyNode] {
        &self.members[..self.expected_size.min(self.members.len())]
    }

    fn is_full(&self) -> bool {
        self.members.len() >= self.expected_size
    }

    fn is_initial_member(&self, name: &str) -> bool {
        self.initial_members().iter().any(|member| last_component(&member.key) == name)
    }

    /// Updates the members from a watch event.
    fn apply_event(&mut self, action: &str, node: KeyNode) {
        let parent = node.key.rsplit_once('/').map_or("", |(parent, _)| parent);
        if parent != self.directory || !is_member_key(&node) {
            return;
        }
        self.members.retain(|member| member.key != node.key);
        if !matches!(action, "delete" | "compareAndDelete" | "expire") {
            self.members.push(node);
            self.members.sort_by_key(|member| member.created_index);
        }
    }
}

impl DiscoveryRegistration {
    pub(crate) fn new(
        url: Url,
        proxy: Option<&Url>,
        tls: &ClientTls,
        member: DiscoveryMember,
    ) -> Result<Self, DiscoveryError> {
        Ok(Self { registry: EtcdDirectoryClient::new(url, proxy, tls)?, member, consecutive_failures: 0 })
    }

    /// Registers this node and waits indefinitely for all initial members. Retries while the registry is unavailable.
    pub(crate) async fn register_and_wait(mut self) -> Result<DiscoveryResult, DiscoveryError> {
        let registered = self.read_members().await?;
        let own_key = self.own_member_key();
        if registered.is_full() && !registered.is_initial_member(&own_key) {
            return self.read_cluster_client_urls(&registered).await;
        }
        self.register().await?;
        loop {
            let registered = self.read_members().await?;
            if registered.is_full() {
                return if registered.is_initial_member(&own_key) {
                    self.initial_cluster(&registered)
                } else {
                    self.read_cluster_client_urls(&registered).await
                };
            }
            if let Some(registered) = self.wait_for_members(registered).await? {
                // Read the full list again, because the watch may have missed an event. The exact registration order
                // determines the initial members.
                tracing::debug!(
                    members = registered.members.len(),
                    "enough members have registered for discovery; rereading the list to confirm which registered first"
                );
            }
        }
    }

    fn own_member_key(&self) -> String {
        format!("{:x}", self.member.id)
    }

    /// Reads the cluster size and the members, with the same two requests as etcd.
    async fn read_members(&mut self) -> Result<RegisteredMembers, DiscoveryError> {
        let registry = self.registry.url().to_string();
        loop {
            let size = match self.registry.get("_config/size").await {
                Ok(response) => response.node.value.unwrap_or_default(),
                Err(ClientError::Api(refusal)) => {
                    return Err(DiscoveryError::NotPrepared { registry, refusal });
                }
                Err(error) => {
                    self.back_off_if_unavailable(error).await?;
                    continue;
                }
            };
            let size = match size.trim().parse::<usize>() {
                Ok(number) if number > 0 => number,
                _ => return Err(DiscoveryError::InvalidSize { registry, value: size }),
            };
            match self.registry.get("").await {
                Ok(response) => {
                    self.consecutive_failures = 0;
                    let mut members = response.node.nodes;
                    members.retain(is_member_key);
                    members.sort_by_key(|member| member.created_index);
                    return Ok(RegisteredMembers {
                        directory: response.node.key,
                        members,
                        expected_size: size,
                        index: response.index,
                    });
                }
                Err(error) => self.back_off_if_unavailable(error).await?,
            }
        }
    }

    /// Registers this node by creating its key in the discovery directory.
    ///
    /// If the key already exists on the node's first attempt, fails with `DuplicateId`. On later attempts, the node
    /// treats an existing key as its own. A marker file records the first attempt, so this also works across restarts.
    async fn register(&mut self) -> Result<(), DiscoveryError> {
        let DiscoveryMember { id, name, peer_urls, client_urls, marker_file } = self.member.clone();
        let registry = self.registry.url().to_string();
        let value: Vec<String> = peer_urls.iter().map(|url| format!("{name}={url}")).collect();
        let value = value.join(",");
        let text = format!("{id:x} {value} {registry}\n");
        let mut may_be_registered =
            tokio::fs::read_to_string(&marker_file).await.is_ok_and(|contents| contents == text);
        if !may_be_registered {
            let failed = |cause| DiscoveryError::MarkerFile { path: marker_file.clone(), cause };
            if let Some(directory) = marker_file.parent() {
                tokio::fs::create_dir_all(directory).await.map_err(failed)?;
            }
            tokio::fs::write(&marker_file, text).await.map_err(failed)?;
        }
        self.publish_client_urls(&client_urls).await;
        loop {
            match self.registry.create(&self.own_member_key(), &value).await {
                Ok(response) => {
                    tracing::info!(member = self.own_member_key(), %registry, "registered for discovery");
                    return self.wait_until_registration_visible(response.node.created_index).await;
                }
                Err(error) if error.is_already_exists() && !may_be_registered => {
                    // Another node owns the key. Remove the marker file, or after a restart this node would treat the
                    // key as its own.
                    let removed = tokio::fs::remove_file(&marker_file).await;
                    removed
                        .map_err(|cause| DiscoveryError::MarkerFile { path: marker_file.clone(), cause })?;
                    return Err(DiscoveryError::DuplicateId { registry, id: self.own_member_key() });
                }
                Err(error) if error.is_already_exists() => {
                    tracing::info!(member = self.own_member_key(), %registry, "reusing an earlier discovery registration");
                    return Ok(());
                }
                Err(error) => {
                    self.back_off_if_unavailable(error).await?;
                    may_be_registered = true;
                }
            }
        }
    }

    /// Publishes this node's client URLs at the discovery service. A failure is only logged, because some discovery
    /// services accept no keys other than member registrations.
    async fn publish_client_urls(&self, client_urls: &[String]) {
        let key = format!("{CLIENT_URLS_DIR}/{}", self.own_member_key());
        if let Err(error) = self.registry.set(&key, &client_urls.join(",")).await {
            tracing::warn!(%error, "cannot publish client URLs to the discovery service; nodes that join later cannot find this node there");
        }
    }

    /// Waits until the discovery service shows this node's registration, which was written at store index `created`.
    async fn wait_until_registration_visible(&mut self, created: u64) -> Result<(), DiscoveryError> {
        let key = self.own_member_key();
        let visible = self.registry.wait_for_change(&key, false, created);
        match tokio::time::timeout(REGISTRATION_VISIBILITY_TIMEOUT, visible).await {
            // Ignore a timeout or a cleared history, because the caller reads the member list again anyway.
            Err(_) | Ok(Ok(_) | Err(ClientError::HistoryCleared { .. })) => Ok(()),
            Ok(Err(error)) => self.back_off_if_unavailable(error).await,
        }
    }

    /// Watches until all members have registered. Returns `None` if the watch failed and the list must be read again.
    async fn wait_for_members(
        &mut self,
        mut registered: RegisteredMembers,
    ) -> Result<Option<RegisteredMembers>, DiscoveryError> {
        let mut index = registered.index + 1;
        while !registered.is_full() {
            let missing = registered.expected_size - registered.members.len();
            tracing::info!(missing_members = missing, "waiting for other members to register");
            match self.registry.wait_for_change("", true, index).await {
                Ok(event) => {
                    index = event.node.modified_index + 1;
                    registered.apply_event(&event.action, event.node);
                }
                Err(ClientError::HistoryCleared { .. }) => return Ok(None),
                Err(error) => {
                    self.back_off_if_unavailable(error).await?;
                    return Ok(None);
                }
            }
        }
        Ok(Some(registered))
    }

    /// Handles a failed discovery request. If `error` means that the service is unavailable, sleeps with exponential
    /// backoff so that the caller can retry. Otherwise returns the error.
    async fn back_off_if_unavailable(&mut self, error: ClientError) -> Result<(), DiscoveryError> {
        if !error.is_unavailable() {
            return Err(error.into());
        }
        self.consecutive_failures = self.consecutive_failures.saturating_add(1);
        let delay = Duration::from_secs(2_u64.saturating_pow(self.consecutive_failures)).min(MAX_RETRY_DELAY);
        tracing::warn!(%error, delay_secs = delay.as_secs(), "discovery registry is unavailable; retrying");
        tokio::time::sleep(delay).await;
        Ok(())
    }

    /// Returns the initial members. Fails unless they include this node's name with its peer URLs.
    fn initial_cluster(&self, registered: &RegisteredMembers) -> Result<DiscoveryResult, DiscoveryError> {
        let registry = self.registry.url().to_string();
        let values: Vec<(&str, &str)> = registered
            .initial_members()
            .iter()
            .map(|n| (last_component(&n.key), n.value.as_deref().unwrap_or_default()))
            .collect();
        let members = parse_members(&registry, &values)?;
        if members.get(&self.member.name) != Some(&self.member.peer_urls) {
            return Err(DiscoveryError::DuplicateId { registry, id: self.own_member_key() });
        }
        tracing::info!(
            members = registered.expected_size,
            "discovery complete: all initial members have registered"
        );
        Ok(DiscoveryResult::InitialMember(members))
    }

    /// Reads the client URLs of a cluster that is already full.
    async fn read_cluster_client_urls(
        &mut self,
        registered: &RegisteredMembers,
    ) -> Result<DiscoveryResult, DiscoveryError> {
        let registry = self.registry.url().to_string();
        let listed = loop {
            match self.registry.get(CLIENT_URLS_DIR).await {
                Ok(response) => break response.node.nodes,
                Err(error) if error.is_not_found() => break Vec::new(),
                Err(error) => self.back_off_if_unavailable(error).await?,
            }
        };
        let member_nodes =
            listed.iter().filter(|node| registered.is_initial_member(last_component(&node.key)));
        let client_urls: Vec<Url> = member_nodes
            .filter_map(|node| node.value.as_deref())
            .flat_map(|urls| urls.split(','))
            .filter_map(|url| Url::parse(url).ok())
            .collect();
        tracing::info!(
            %registry, cluster_size = registered.expected_size,
            "all initial members have already registered for discovery; this node is not one of them"
        );
        Ok(DiscoveryResult::Full { size: registered.expected_size, client_urls })
    }
}

fn last_component(key: &str) -> &str {
    key.rsplit('/').next().unwrap_or_default()
}

/// Returns whether an entry of the discovery directory is a member's registration: a non-hidden key with a value.
fn is_member_key(node: &KeyNode) -> bool {
    !node.dir && !last_component(&node.key).starts_with('_')
}

/// Parses the registered `name=url` lists.
fn parse_members(registry: &str, values: &[(&str, &str)]) -> Result<InitialCluster, DiscoveryError> {
    let mut members = InitialCluster::new();
    for (key, value) in values {
        let invalid = || DiscoveryError::InvalidUrl {
            registry: registry.into(),
            key: key.to_string(),
            value: value.to_string(),
        };
        let mut urls_by_name = InitialCluster::new();
        for pair in value.split(',') {
            let (name, url) =
                pair.split_once('=').filter(|(name, _)| !name.is_empty()).ok_or_else(invalid)?;
            let parsed = Url::parse(url).map_err(|_| invalid())?;
            if !matches!(parsed.scheme(), "http" | "https")
                || parsed.host().is_none()
                || !matches!(parsed.path(), "" | "/")
            {
                return Err(invalid());
            }
            urls_by_name.entry(name.into()).or_default().push(url.trim_end_matches('/').into());
        }
        for (name, urls) in urls_by_name {
            if members.insert(name.clone(), urls).is_some() {
                return Err(DiscoveryError::DuplicateName { registry: registry.into(), name });
            }
        }
    }
    Ok(members)
}

#[cfg(test)]
mod tests {
    use super::*;

    const REGISTRY: &str = "http://h:1/v2/keys/_etcd/registry/t";

    fn node(key: &str, created: u64) -> KeyNode {
        KeyNode { key: key.into(), created_index: created, modified_index: created, ..KeyNode::default() }
    }

    #[test]
    fn registrations_parse_as_initial_members() {
        let found =
            parse_members(REGISTRY, &[("1", "b=http://h:2,b=http://i:2"), ("2", "a=http://h:3/")]).unwrap();
        assert_eq!(found["b"], ["http://h:2", "http://i:2"]);
        assert_eq!(found["a"], ["http://h:3"]);
    }

    #[test]
    fn invalid_registrations_give_etcd_errors() {
        let refused = |values: &[(&str, &str)]| parse_members(REGISTRY, values).unwrap_err().to_string();
        for bad in ["", "a", "=http://h:1", "a=h:1", "a=ftp://h:1", "a=http://h:1/x"] {
            let error = refused(&[("1", bad)]);
            assert!(error.starts_with("discovery: invalid URL"), "{bad}: {error}");
        }
        let error = refused(&[("1", "a=http://h:1"), ("2", "a=http://h:2")]);
        assert!(error.starts_with("discovery: found duplicate name"), "{error}");
    }

    #[test]
    fn earliest_visible_registrations_are_the_initial_members() {
        let directory = "/t".to_string();
        let mut registered =
            RegisteredMembers { directory, members: vec![node("/t/b", 5)], expected_size: 2, index: 5 };
        for other in ["/t", "/t/_clients/1", "/t/x/1", "/u/1"] {
            registered.apply_event("create", node(other, 6));
        }
        registered.apply_event("create", node("/t/a", 9));
        registered.apply_event("set", node("/t/c", 7));
        assert!(
            registered.is_full() && registered.is_initial_member("c") && !registered.is_initial_member("a")
        );
        registered.apply_event("delete", node("/t/c", 7));
        assert!(registered.is_initial_member("a"));
    }
}
