//! Determines the identity of a new node, either as an initial member or by asking an existing cluster.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use url::Url;

use muster_client::{Client, ClientError};
use muster_config::{BootstrapMethod, ClientFragment, ClientSettings, StoreSettings};
use muster_raft::{BootstrapConfig, ClusterInfo, Dialer, MemberIdentity, Peer};

use crate::members::list::{cluster_id, member_id};

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Maximum time that a joining node waits for an existing member to confirm its membership. A lagging member may need
/// some time to learn that the node was added.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout of a request to the `--join` URLs. It exceeds the client's default, because a distant member without a
/// quorum takes about five seconds to list the members.
const JOIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error(
        "no member of the cluster has the peer URL {mine}: add this node first (muster member add, or etcdctl member \
         add), start it with --join, or bootstrap a new cluster with --initial-cluster-state new"
    )]
    NotAMember {
        /// This node's peer URLs.
        mine: String,
    },
    #[error("no cluster member is reachable at {asked}: {problem}")]
    NoResponse {
        /// The peer URLs that were tried.
        asked: String,
        /// The last error.
        problem: String,
    },
    /// Auth is enabled, and this node may not add members.
    #[error(
        "cannot join the cluster: {0}. Pass the credentials of a user with permission to change members, in the \
         --join URL or as MUSTER_USERNAME and MUSTER_PASSWORD, or add this node first (muster member add)"
    )]
    Denied(String),
    #[error("this Muster version is too old for the cluster: {0}")]
    TooOld(String),
    #[error("cannot join the cluster: {0}")]
    Refused(String),
}

/// Returns the configuration with which this node bootstraps a new cluster. The member ids and the cluster id are
/// derived from shared settings, so all initial members compute the same ids.
pub(crate) fn initial_member_config(settings: &StoreSettings, dialer: &Dialer) -> BootstrapConfig {
    let mut members = BTreeMap::new();
    for (name, peer_urls) in &settings.initial_cluster {
        // Leave the names empty with SRV discovery. Each node generates different names for its peers, but all nodes
        // must start with an identical membership.
        let name =
            if matches!(settings.bootstrap, BootstrapMethod::Srv(_)) { String::new() } else { name.clone() };
        let peer = Peer { name, peer_urls: peer_urls.clone() };
        members.insert(member_id(peer_urls, &settings.cluster_token), peer);
    }
    let member = member_id(&settings.advertise_peer_urls, &settings.cluster_token);
    let identity = MemberIdentity { member, cluster: cluster_id(members.keys()) };
    member_config(settings, dialer, identity, members, true)
}

/// Asks an existing cluster for this node's identity. With `--join`, first adds the node as a member.
pub(crate) async fn joining_member_config(
    settings: &StoreSettings,
    dialer: &Dialer,
) -> Result<BootstrapConfig, JoinError> {
    let own_urls = &settings.advertise_peer_urls;
    let others: Vec<Vec<String>> = match &settings.join_urls {
        Some(urls) => ensure_added_to_cluster(settings, urls).await?,
        None => settings.initial_cluster.values().filter(|urls| *urls != own_urls).cloned().collect(),
    };
    let ClusterInfo { cluster, member, members } = request_member_identity(dialer, &others, own_urls).await?;
    let Some(member) = member else { return Err(JoinError::NotAMember { mine: own_urls.join(",") }) };
    tracing::info!(
        member = format!("{member:x}"),
        cluster = format!("{cluster:x}"),
        members = members.len(),
        "joining the cluster"
    );
    let identity = MemberIdentity { member, cluster };
    Ok(member_config(settings, dialer, identity, members, false))
}

/// Builds the configuration with which this node becomes part of a cluster of `members`. If `may_bootstrap` is set, the
/// node may create that cluster; otherwise it joins an existing one.
pub(crate) fn member_config(
    settings: &StoreSettings,
    dialer: &Dialer,
    identity: MemberIdentity,
    members: BTreeMap<u64, Peer>,
    may_bootstrap: bool,
) -> BootstrapConfig {
    BootstrapConfig {
        identity,
        peer_urls: settings.advertise_peer_urls.clone(),
        members,
        may_bootstrap,
        requires_all_members: may_bootstrap && settings.wait_for_all_members,
        heartbeat_interval: settings.heartbeat_interval,
        election_timeout: settings.election_timeout,
        dialer: dialer.clone(),
    }
}

/// Asks the existing members for the cluster id and this node's member id. Retries for up to [`JOIN_TIMEOUT`] until a
/// member recognizes this node's peer URLs.
async fn request_member_identity(
    dialer: &Dialer,
    other_members_urls: &[Vec<String>],
    own_urls: &[String],
) -> Result<ClusterInfo, JoinError> {
    let deadline = Instant::now() + JOIN_TIMEOUT;
    let mut last_response = None;
    let mut problem = "there is no other member in initial_cluster; if this one has lost its data, see `muster help members`".to_string();
    loop {
        for urls in other_members_urls {
            match muster_raft::fetch_cluster_info(dialer, urls, own_urls).await {
                Ok(info) if info.member.is_some() => return Ok(info),
                Ok(info) => last_response = Some(info),
                Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                    return Err(JoinError::TooOld(error.to_string()));
                }
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                    return Err(JoinError::Refused(error.to_string()));
                }
                Err(error) => problem = error.to_string(),
            }
        }
        if other_members_urls.is_empty() || Instant::now() >= deadline {
            let tried_urls = other_members_urls.concat().join(", ");
            return last_response.ok_or(JoinError::NoResponse { asked: tried_urls, problem });
        }
        match &last_response {
            Some(_) => tracing::info!("this node is not in the member list yet; retrying"),
            None => tracing::info!(reason = problem, "no cluster member is reachable yet; retrying"),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Adds this node to the cluster at the client URLs `endpoints`, unless it is a member already. Retries indefinitely while the
/// cluster is unavailable. Returns the other members' peer URLs.
async fn ensure_added_to_cluster(
    settings: &StoreSettings,
    endpoints: &[Url],
) -> Result<Vec<Vec<String>>, JoinError> {
    let refused = |error: &dyn std::fmt::Display| JoinError::Refused(error.to_string());
    let defaults = ClientSettings::try_from(ClientFragment::default()).map_err(|e| refused(&e))?;
    let client_settings = ClientSettings {
        endpoints: endpoints.to_vec(),
        request_timeout: JOIN_REQUEST_TIMEOUT,
        credentials: settings.join_credentials.clone(),
        tls: settings.join_tls.clone(),
        ..defaults
    };
    let client = Client::new(&client_settings).map_err(|e| refused(&e))?;
    let own_urls = &settings.advertise_peer_urls;
    loop {
        let problem = match list_peers_or_add_self(&client, settings).await {
            Ok(Some(others)) => return Ok(others),
            Ok(None) => continue,
            Err(error @ (ClientError::Unavailable { .. } | ClientError::UnknownOutcome { .. })) => {
                error.to_string()
            }
            Err(error) if error.is_denied() => return Err(JoinError::Denied(error.to_string())),
            Err(error) => return Err(refused(&error)),
        };
        tracing::info!(
            reason = problem,
            peer_urls = own_urls.join(","),
            "cannot join the cluster yet; retrying"
        );
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Returns the other members' peer URLs if this node is already a member. Otherwise adds this node to the cluster and
/// returns `None`.
async fn list_peers_or_add_self(
    client: &Client,
    settings: &StoreSettings,
) -> Result<Option<Vec<Vec<String>>>, ClientError> {
    let own_urls = &settings.advertise_peer_urls;
    let Some(member_statuses) = client.member_statuses().await? else {
        // The server is probably etcd. Do not add this node there: it could never join, yet would count towards the
        // quorum.
        let message = "the server at the --join URL is not Muster".into();
        return Err(ClientError::Http { status: 404, message });
    };
    let members = member_statuses.members.into_iter().map(|status| status.member);
    let (own, others): (Vec<_>, Vec<_>) =
        members.partition(|member| member.peer_urls.iter().any(|url| own_urls.contains(url)));
    if !own.is_empty() {
        return Ok(Some(others.into_iter().map(|member| member.peer_urls).collect()));
    }
    match client.add_member(own_urls, settings.read_replica).await {
        Ok(member) => {
            tracing::info!(
                member = member.id,
                replica = settings.read_replica,
                "added this node to the cluster's member list"
            );
            Ok(None)
        }
        // The node was already added, by another client or by an earlier attempt whose response was lost.
        Err(ClientError::Http { status: 409, .. }) => Ok(None),
        Err(error) => Err(error),
    }
}
