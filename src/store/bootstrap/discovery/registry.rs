//! Client of etcd's v2 discovery protocol (etcd `etcdserver/api/v2discovery`). Each node registers in the directory at
//! the discovery URL, then waits until `_config/size` nodes have registered.

use std::path::PathBuf;
use std::time::Duration;

use url::Url;

use super::{DiscoveryError, InitialCluster};
use crate::client::{ClientError, KeyNode, RemoteDirectory};
use crate::config::ClientTls;

/// Cap on the exponential backoff while the registry is unavailable.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(64);

/// Time to wait for this node's registration to appear in the registry's history.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(5);

/// Directory in which members publish client URLs for surplus nodes to join through. Hidden, so etcd members ignore it.
const CLIENT_URLS_DIR: &str = "_clients";

/// A node that registers as an initial member.
#[derive(Clone, Debug)]
pub struct DiscoveryMember {
    pub id: u64,
    pub name: String,
    pub peer_urls: Vec<String>,
    pub client_urls: Vec<String>,
    /// File in the data directory that records the registration, so that a node restarted during discovery is not taken
    /// for a duplicate.
    pub marker_file: PathBuf,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiscoveryResult {
    /// This node is one of the initial members.
    InitialMember(InitialCluster),
    /// The cluster is complete without this node.
    Full {
        size: usize,
        /// Client URLs that the members have published.
        client_urls: Vec<Url>,
    },
}

pub struct DiscoveryRegistration {
    registry: RemoteDirectory,
    member: DiscoveryMember,
    /// Number of consecutive failed requests.
    failures: u32,
}

struct RegisteredMembers {
    /// Key of the registry directory, as returned by the server.
    directory: String,
    /// Member keys in registration order.
    members: Vec<KeyNode>,
    /// Expected cluster size.
    size: usize,
    /// Store index of the registry at the time of the read.
    index: u64,
}

impl RegisteredMembers {
    /// Returns the first `size` members to register.
    fn initial(&self) -> &[KeyNode] {
        &self.members[..self.size.min(self.members.len())]
    }

    fn is_full(&self) -> bool {
        self.members.len() >= self.size
    }

    fn is_initial(&self, name: &str) -> bool {
        self.initial().iter().any(|member| base(&member.key) == name)
    }

    /// Updates the members from a watch event.
    fn apply_event(&mut self, action: &str, node: KeyNode) {
        let above = node.key.rsplit_once('/').map_or("", |(above, _)| above);
        if above != self.directory || !is_member(&node) {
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
    pub fn new(
        url: Url,
        proxy: Option<&Url>,
        tls: &ClientTls,
        applicant: DiscoveryMember,
    ) -> Result<Self, DiscoveryError> {
        Ok(Self { registry: RemoteDirectory::new(url, proxy, tls)?, member: applicant, failures: 0 })
    }

    /// Registers this node and waits indefinitely for all initial members. Retries while the registry is unavailable.
    pub async fn complete(mut self) -> Result<DiscoveryResult, DiscoveryError> {
        let roll = self.read().await?;
        let me = self.my_key();
        if roll.is_full() && !roll.is_initial(&me) {
            return self.full_cluster(&roll).await;
        }
        self.register().await?;
        loop {
            let roll = self.read().await?;
            if roll.is_full() {
                return if roll.is_initial(&me) {
                    self.initial_cluster(&roll)
                } else {
                    self.full_cluster(&roll).await
                };
            }
            if let Some(roll) = self.wait(roll).await? {
                // Read again, because registration order decides and the watch may have missed an event.
                tracing::debug!(
                    members = roll.members.len(),
                    "discovery registry is complete; reading it again"
                );
            }
        }
    }

    fn my_key(&self) -> String {
        format!("{:x}", self.member.id)
    }

    /// Reads the cluster size and the members, with the same two requests as etcd.
    async fn read(&mut self) -> Result<RegisteredMembers, DiscoveryError> {
        let registry = self.registry.url().to_string();
        loop {
            let size = match self.registry.get("_config/size").await {
                Ok(answer) => answer.node.value.unwrap_or_default(),
                Err(ClientError::Api(refusal)) => {
                    return Err(DiscoveryError::NotPrepared { registry, refusal });
                }
                Err(error) => {
                    self.back_off(error).await?;
                    continue;
                }
            };
            let size = match size.trim().parse::<usize>() {
                Ok(number) if number > 0 => number,
                _ => return Err(DiscoveryError::InvalidSize { registry, value: size }),
            };
            match self.registry.get("").await {
                Ok(answer) => {
                    self.failures = 0;
                    let mut members = answer.node.nodes;
                    members.retain(is_member);
                    members.sort_by_key(|member| member.created_index);
                    return Ok(RegisteredMembers {
                        directory: answer.node.key,
                        members,
                        size,
                        index: answer.index,
                    });
                }
                Err(error) => self.back_off(error).await?,
            }
        }
    }

    /// Creates this node's key in the registry. An existing key is accepted only if an earlier attempt, such as one
    /// recorded in the marker file, may have created it.
    async fn register(&mut self) -> Result<(), DiscoveryError> {
        let DiscoveryMember { id, name, peer_urls, client_urls, marker_file: note } = self.member.clone();
        let registry = self.registry.url().to_string();
        let value: Vec<String> = peer_urls.iter().map(|url| format!("{name}={url}")).collect();
        let value = value.join(",");
        let text = format!("{id:x} {value} {registry}\n");
        let mut maybe_done = tokio::fs::read_to_string(&note).await.is_ok_and(|noted| noted == text);
        if !maybe_done {
            let failed = |cause| DiscoveryError::MarkerFile { path: note.clone(), cause };
            if let Some(folder) = note.parent() {
                tokio::fs::create_dir_all(folder).await.map_err(failed)?;
            }
            tokio::fs::write(&note, text).await.map_err(failed)?;
        }
        self.publish_client_urls(&client_urls).await;
        loop {
            match self.registry.create(&self.my_key(), &value).await {
                Ok(answer) => {
                    tracing::info!(member = self.my_key(), %registry, "registered for discovery");
                    return self.wait_until_visible(answer.node.created_index).await;
                }
                Err(error) if error.is_exists() && !maybe_done => {
                    // The key belongs to another node. Remove the marker, or the next start would adopt the key.
                    let gone = tokio::fs::remove_file(&note).await;
                    gone.map_err(|cause| DiscoveryError::MarkerFile { path: note.clone(), cause })?;
                    return Err(DiscoveryError::DuplicateId { registry, id: self.my_key() });
                }
                Err(error) if error.is_exists() => {
                    tracing::info!(member = self.my_key(), %registry, "reusing an earlier discovery registration");
                    return Ok(());
                }
                Err(error) => {
                    self.back_off(error).await?;
                    maybe_done = true;
                }
            }
        }
    }

    /// Publishes this node's client URLs. Failure is tolerated, because some registries accept only member keys.
    async fn publish_client_urls(&self, client_urls: &[String]) {
        let key = format!("{CLIENT_URLS_DIR}/{}", self.my_key());
        if let Err(error) = self.registry.set(&key, &client_urls.join(",")).await {
            tracing::warn!(%error, "cannot publish client URLs for discovery; surplus nodes cannot join here");
        }
    }

    /// Waits until the registration is visible, so that the next read includes it.
    async fn wait_until_visible(&mut self, created: u64) -> Result<(), DiscoveryError> {
        let key = self.my_key();
        let shown = self.registry.wait(&key, false, created);
        match tokio::time::timeout(VISIBILITY_TIMEOUT, shown).await {
            // A timeout or a cleared history is harmless, because the next read decides.
            Err(_) | Ok(Ok(_) | Err(ClientError::HistoryCleared { .. })) => Ok(()),
            Ok(Err(error)) => self.back_off(error).await,
        }
    }

    /// Watches until all members have registered. Returns `None` if the watch failed and the list must be read again.
    async fn wait(
        &mut self,
        mut roll: RegisteredMembers,
    ) -> Result<Option<RegisteredMembers>, DiscoveryError> {
        let mut index = roll.index + 1;
        while !roll.is_full() {
            let missing = roll.size - roll.members.len();
            tracing::info!(missing, "waiting for other members to register");
            match self.registry.wait("", true, index).await {
                Ok(event) => {
                    index = event.node.modified_index + 1;
                    roll.apply_event(&event.action, event.node);
                }
                Err(ClientError::HistoryCleared { .. }) => return Ok(None),
                Err(error) => {
                    self.back_off(error).await?;
                    return Ok(None);
                }
            }
        }
        Ok(Some(roll))
    }

    /// Sleeps with exponential backoff if the registry is unavailable. Returns any other error.
    async fn back_off(&mut self, error: ClientError) -> Result<(), DiscoveryError> {
        if !error.is_unavailable() {
            return Err(error.into());
        }
        self.failures = self.failures.saturating_add(1);
        let pause = Duration::from_secs(2_u64.saturating_pow(self.failures)).min(MAX_RETRY_DELAY);
        tracing::warn!(%error, delay_secs = pause.as_secs(), "discovery registry is unavailable; retrying");
        tokio::time::sleep(pause).await;
        Ok(())
    }

    /// Returns the initial members. Fails unless they include this node's name with its peer URLs.
    fn initial_cluster(&self, roll: &RegisteredMembers) -> Result<DiscoveryResult, DiscoveryError> {
        let registry = self.registry.url().to_string();
        let values: Vec<(&str, &str)> =
            roll.initial().iter().map(|n| (base(&n.key), n.value.as_deref().unwrap_or_default())).collect();
        let members = members(&registry, &values)?;
        if members.get(&self.member.name) != Some(&self.member.peer_urls) {
            return Err(DiscoveryError::DuplicateId { registry, id: self.my_key() });
        }
        tracing::info!(members = roll.size, "discovery complete: all initial members have registered");
        Ok(DiscoveryResult::InitialMember(members))
    }

    /// Reads the client URLs of a cluster that is already full.
    async fn full_cluster(&mut self, roll: &RegisteredMembers) -> Result<DiscoveryResult, DiscoveryError> {
        let registry = self.registry.url().to_string();
        let listed = loop {
            match self.registry.get(CLIENT_URLS_DIR).await {
                Ok(answer) => break answer.node.nodes,
                Err(error) if error.is_not_found() => break Vec::new(),
                Err(error) => self.back_off(error).await?,
            }
        };
        let of_members = listed.iter().filter(|node| roll.is_initial(base(&node.key)));
        let client_urls: Vec<Url> = of_members
            .filter_map(|node| node.value.as_deref())
            .flat_map(|urls| urls.split(','))
            .filter_map(|url| Url::parse(url).ok())
            .collect();
        tracing::info!(%registry, size = roll.size, "discovery found the cluster full");
        Ok(DiscoveryResult::Full { size: roll.size, client_urls })
    }
}

/// The last component of a key.
fn base(key: &str) -> &str {
    key.rsplit('/').next().unwrap_or_default()
}

/// Whether a child of the registry directory is a member key: a file that is not hidden.
fn is_member(node: &KeyNode) -> bool {
    !node.dir && !base(&node.key).starts_with('_')
}

/// Parses the registered `name=url` lists.
fn members(registry: &str, values: &[(&str, &str)]) -> Result<InitialCluster, DiscoveryError> {
    let mut members = InitialCluster::new();
    for (key, value) in values {
        let invalid = || DiscoveryError::InvalidUrl {
            registry: registry.into(),
            key: key.to_string(),
            value: value.to_string(),
        };
        let mut own = InitialCluster::new();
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
            own.entry(name.into()).or_default().push(url.trim_end_matches('/').into());
        }
        for (name, urls) in own {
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
    fn registered_values_become_the_first_members() {
        let found = members(REGISTRY, &[("1", "b=http://h:2,b=http://i:2"), ("2", "a=http://h:3/")]).unwrap();
        assert_eq!(found["b"], ["http://h:2", "http://i:2"]);
        assert_eq!(found["a"], ["http://h:3"]);
    }

    #[test]
    fn values_that_are_no_members_are_refused_in_etcds_words() {
        let refused = |values: &[(&str, &str)]| members(REGISTRY, values).unwrap_err().to_string();
        for bad in ["", "a", "=http://h:1", "a=h:1", "a=ftp://h:1", "a=http://h:1/x"] {
            let error = refused(&[("1", bad)]);
            assert!(error.starts_with("discovery: invalid URL"), "{bad}: {error}");
        }
        let error = refused(&[("1", "a=http://h:1"), ("2", "a=http://h:2")]);
        assert!(error.starts_with("discovery: found duplicate name"), "{error}");
    }

    #[test]
    fn the_order_of_registration_decides_and_hidden_keys_do_not_count() {
        let directory = "/t".to_string();
        let mut roll = RegisteredMembers { directory, members: vec![node("/t/b", 5)], size: 2, index: 5 };
        for other in ["/t", "/t/_clients/1", "/t/x/1", "/u/1"] {
            roll.apply_event("create", node(other, 6));
        }
        roll.apply_event("create", node("/t/a", 9));
        roll.apply_event("set", node("/t/c", 7));
        assert!(roll.is_full() && roll.is_initial("c") && !roll.is_initial("a"));
        roll.apply_event("delete", node("/t/c", 7));
        assert!(roll.is_initial("a"));
    }
}
