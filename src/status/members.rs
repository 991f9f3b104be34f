//! The health of the store's members, and of their quorum.

use std::net::IpAddr;
use std::time::Duration;

use serde::Serialize;
use url::Url;

use muster_client::{Client, ClientError, MemberInfo, MemberStatus, Reachability, ReportedMemberRole};
use muster_model::records::machine::MachineInfo;
use muster_model::records::reboot::RebootGroup;

/// Time after which a linearizable read counts as failed. It is longer than an election.
const QUORUM_CHECK_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct MemberRow {
    pub id: String,
    pub name: String,
    pub client_urls: Vec<String>,
    pub peer_urls: Vec<String>,
    pub role: ReportedMemberRole,
    pub leader: bool,
    pub healthy: bool,
    pub lag: Option<u64>,
    pub round_trip_ms: Option<u64>,
    pub version: Option<String>,
}

impl From<&MemberStatus> for MemberRow {
    fn from(status: &MemberStatus) -> Self {
        let MemberInfo { id, name, client_urls, peer_urls, .. } = status.member.clone();
        let is_reachable = status.reachability.is_none_or(|it| it == Reachability::Reachable);
        Self {
            id,
            name: member_name(&name, &peer_urls),
            client_urls,
            peer_urls,
            role: status.role,
            leader: status.leader,
            healthy: is_reachable && status.running != Some(false),
            lag: status.lag,
            round_trip_ms: status.round_trip_ms,
            version: status.version.clone(),
        }
    }
}

/// Returns the name to display. A member that has never started has only peer URLs.
pub fn member_name(name: &str, peer_urls: &[String]) -> String {
    if name.is_empty() { peer_urls.join(",") } else { name.into() }
}

/// Says how the address of a member's `machine` has changed, if the machine has none of the addresses in `peer_urls`.
pub fn describe_address_change(peer_urls: &[String], machine: &MachineInfo) -> Option<String> {
    let address =
        |url: &String| Url::parse(url).ok()?.host_str()?.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    let old = peer_urls.iter().map(address).collect::<Option<Vec<_>>>()?;
    let is_current = |old: &IpAddr| old.is_loopback() || machine.addresses.contains(&old.to_string());
    let (from, to) = (old.first()?, machine.addresses.first()?);
    (!old.iter().any(is_current)).then(|| format!("its address has changed from {from} to {to}"))
}

/// Returns whether the store answers a linearizable read in time.
pub async fn has_quorum(client: &Client) -> Result<bool, ClientError> {
    let key = RebootGroup::default().semaphore_key();
    tokio::time::timeout(QUORUM_CHECK_TIMEOUT, client.read_value(&key))
        .await
        .map_or(Ok(false), |read| read.map(|_| true))
}

/// Builds member statuses from the plain v2 API, which reports only the members and the leader.
pub async fn etcd_member_statuses(client: &Client) -> Result<Vec<MemberStatus>, ClientError> {
    let members = client.members().await?;
    // Without a leader the list is still worth showing.
    let leader = match client.leader().await {
        Ok(leader) => Some(leader.id),
        Err(error) if error.is_unavailable() => None,
        Err(error) => return Err(error),
    };
    let to_status = |member: MemberInfo| MemberStatus {
        leader: leader.as_ref() == Some(&member.id),
        role: if member.is_learner { ReportedMemberRole::Learner } else { ReportedMemberRole::Voter },
        member,
        running: None,
        lag: None,
        version: None,
        reachability: None,
        round_trip_ms: None,
    };
    Ok(members.into_iter().map(to_status).collect())
}
