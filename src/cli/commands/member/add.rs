//! `muster member add`.

use std::time::Duration;

use futures_util::future::join_all;
use serde::Serialize;
use url::Url;

use muster_client::{Client, MemberInfo};

use super::MemberDocument;
use crate::{Failure, Format};

/// Port of the client URLs suggested for the new member.
const CLIENT_PORT: u16 = 2379;
/// Number of times the member list is read before the new member's name is rejected as a duplicate. One read is not
/// enough, because a lagging node may still list a removed member of that name.
const MAX_DUPLICATE_NAME_CHECKS: usize = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Add a member, and print how to start it
///
/// The new node starts as a learner and becomes a voter once it has caught up. Until then it does not count toward the
/// quorum.
#[derive(clap::Args, Debug)]
pub(crate) struct AddMemberArgs {
    /// Name of the new member
    name: String,

    /// Peer URLs of the new member, such as http://10.0.0.4:2380
    #[arg(value_delimiter = ',', required = true, value_name = "PEER-URLS")]
    urls: Vec<String>,

    /// Add a read replica, which replicates and serves clients but never votes
    #[arg(long)]
    read_replica: bool,
}

#[derive(Serialize)]
struct AddedMemberDocument<'a> {
    #[serde(flatten)]
    member: MemberDocument<'a>,
    environment: EtcdEnvironment,
    command: String,
}

/// `ETCD_*` variables with which to start the new node.
#[derive(Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
struct EtcdEnvironment {
    etcd_name: String,
    etcd_initial_cluster: String,
    etcd_initial_cluster_state: &'static str,
}

impl AddMemberArgs {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<String, Failure> {
        if self.name.is_empty() || self.name.contains(['=', ',']) {
            return Err(Failure::usage("the name must not be empty or contain '=' or ','"));
        }
        if let Some(advice) = self.urls.iter().find_map(|url| muster_config::ipv6_syntax_hint(url)) {
            return Err(Failure::new(advice));
        }
        let before = self.require_free_name(client).await?;
        let mut added = client.add_member(&self.urls, self.read_replica).await?;
        added.name.clone_from(&self.name);
        // The member is already added, so a failure to list the members must not fail the command.
        let members = client.members().await.unwrap_or_else(|error| {
            errln!("muster: cannot list the members again; using the list from before the change: {error}");
            before
        });
        let environment = EtcdEnvironment {
            etcd_name: self.name.clone(),
            etcd_initial_cluster: initial_cluster(&members, &added),
            etcd_initial_cluster_state: "existing",
        };
        let command = format_start_command(&reachable_endpoints(client).await, &added, self.read_replica);
        match format {
            Format::Simple | Format::Extended => Ok(format!(
                "Added member named {} with ID {} to cluster\n\n\
                 ETCD_NAME=\"{}\"\n\
                 ETCD_INITIAL_CLUSTER=\"{}\"\n\
                 ETCD_INITIAL_CLUSTER_STATE=\"{}\"\n\n\
                 Start the new member with this command, adjusting the client URLs if needed:\n\n\
                 {command}\n",
                self.name,
                added.id,
                environment.etcd_name,
                environment.etcd_initial_cluster,
                environment.etcd_initial_cluster_state,
            )),
            Format::Json => {
                let document =
                    AddedMemberDocument { member: MemberDocument::new(&added), environment, command };
                serde_json::to_string(&document).map(|text| text + "\n").map_err(Failure::new)
            }
        }
    }

    /// Checks that no existing member has the new member's name, and returns the existing members. A duplicate name
    /// would make `ETCD_INITIAL_CLUSTER` invalid.
    async fn require_free_name(&self, client: &Client) -> Result<Vec<MemberInfo>, Failure> {
        let mut checks_left = MAX_DUPLICATE_NAME_CHECKS;
        loop {
            let members = client.members().await?;
            let Some(existing) = members.iter().find(|member| member.name == self.name) else {
                return Ok(members);
            };
            checks_left -= 1;
            if checks_left == 0 {
                return Err(Failure::new(format!(
                    "member {} is already named {}: choose another name, or remove that member first",
                    existing.id, existing.name
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns the endpoints that respond, or all of them if none does.
async fn reachable_endpoints(client: &Client) -> Vec<Url> {
    let all = client.endpoints();
    let responses = join_all(all.iter().map(|endpoint| client.get_raw(endpoint, "/version"))).await;
    let alive: Vec<Url> = all
        .iter()
        .zip(responses)
        .filter(|(_, response)| response.is_ok())
        .map(|(url, _)| url.clone())
        .collect();
    if alive.is_empty() { all } else { alive }
}

/// Builds the value of `ETCD_INITIAL_CLUSTER` from the existing members and the added member. Skips members that have no
/// name yet.
fn initial_cluster(members: &[MemberInfo], added: &MemberInfo) -> String {
    let others = members.iter().filter(|member| member.id != added.id && !member.name.is_empty());
    let pairs = others
        .chain([added])
        .flat_map(|member| member.peer_urls.iter().map(move |url| format!("{}={url}", member.name)));
    pairs.collect::<Vec<_>>().join(",")
}

/// Returns the command line that starts the new node. Its client URLs use the hosts of its peer URLs.
fn format_start_command(endpoints: &[Url], added: &MemberInfo, read_replica: bool) -> String {
    let endpoints: Vec<&str> = endpoints.iter().map(|url| url.as_str().trim_end_matches('/')).collect();
    let peers = added.peer_urls.join(",");
    let mut clients = Vec::new();
    for url in added.peer_urls.iter().filter_map(|text| Url::parse(text).ok()) {
        let client = url.host_str().map(|host| format!("{}://{host}:{CLIENT_PORT}", url.scheme()));
        clients.extend(client.filter(|client| !clients.contains(client)));
    }
    let clients = clients.join(",");
    let replica = if read_replica { " --read-replica" } else { "" };
    format!(
        "muster store --name {} --join {}{replica} --initial-advertise-peer-urls {peers} --listen-peer-urls {peers} \
         --advertise-client-urls {clients} --listen-client-urls {clients}",
        added.name,
        endpoints.join(",")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: &str, name: &str) -> MemberInfo {
        MemberInfo {
            id: id.into(),
            name: name.into(),
            peer_urls: vec![format!("http://{id}:2380")],
            ..MemberInfo::default()
        }
    }

    #[test]
    fn initial_cluster_lists_named_members_and_the_new_one() {
        let members = [member("a1", "one"), member("b2", ""), member("c3", "")];
        assert_eq!(initial_cluster(&members, &member("c3", "new")), "one=http://a1:2380,new=http://c3:2380");
    }

    #[test]
    fn the_command_has_the_new_nodes_own_client_urls() {
        let mut added = member("c3", "new");
        added.peer_urls =
            ["http://10.0.0.4:2380", "http://10.0.0.4:7001", "http://[::2]:2380"].map(Into::into).into();
        let endpoints = [Url::parse("http://10.0.0.1:2379").unwrap()];
        let command = format_start_command(&endpoints, &added, true);
        assert!(
            command.starts_with("muster store --name new --join http://10.0.0.1:2379 --read-replica "),
            "{command}"
        );
        let clients = "http://10.0.0.4:2379,http://[::2]:2379";
        assert!(
            command.ends_with(&format!("--advertise-client-urls {clients} --listen-client-urls {clients}")),
            "{command}"
        );
    }
}
