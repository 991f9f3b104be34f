//! `muster member remove`, `update`, `promote` and `move-leader`.

use muster_client::{Client, ClientError};

use super::{find_member, render_result};
use crate::{Failure, Format};

/// Remove a member permanently; its node stops
///
/// A leader transfers leadership first. The removal is refused if the running members would lose the quorum. In that
/// case, first start or remove the stopped members.
#[derive(clap::Args, Debug)]
pub(crate) struct RemoveMemberArgs {
    /// Member ID or name
    member: String,

    /// Remove the member even if that loses the quorum; it keeps voting until the others no longer need its vote
    #[arg(long)]
    force: bool,
}

/// Change a member's peer URLs
///
/// The other members use the new URLs from then on. Update the member's listen URLs and restart it. On a machine that
/// `muster init` or `join` has set up, `update-address` does all of that.
#[derive(clap::Args, Debug)]
pub(crate) struct UpdateMemberArgs {
    /// Member ID or name
    member: String,

    /// New peer URLs, such as http://10.0.0.4:2380
    #[arg(value_delimiter = ',', required = true, value_name = "PEER-URLS")]
    urls: Vec<String>,
}

/// Promote a read replica to a voter
#[derive(clap::Args, Debug)]
pub(crate) struct PromoteMemberArgs {
    /// Member ID or name
    member: String,
}

/// Transfer leadership to another member
#[derive(clap::Args, Debug)]
pub(crate) struct MoveLeader {
    /// ID or name of the new leader [default: the most up-to-date voter]
    member: Option<String>,
}

impl RemoveMemberArgs {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<String, Failure> {
        let member = match find_member(client, &self.member).await {
            Ok(member) => member,
            // Send the removal even though the lookup failed, because the server reports if the member was already
            // removed.
            Err(lookup_error) => {
                return match client.remove_member(&self.member, Some(self.force)).await {
                    Err(ClientError::Http { status: 410, message }) => Err(Failure::new(message)),
                    Err(_) => Err(lookup_error),
                    // The removal succeeded, so the lookup failed only because the member list was stale.
                    Ok(()) => Ok(format!("Removed member {} from cluster\n", self.member)),
                };
            }
        };
        client.remove_member(&member.id, Some(self.force)).await?;
        render_result(format, &member, format!("Removed member {} from cluster", member.id))
    }
}

impl UpdateMemberArgs {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<String, Failure> {
        if let Some(advice) = self.urls.iter().find_map(|url| muster_config::ipv6_syntax_hint(url)) {
            return Err(Failure::new(advice));
        }
        let mut member = find_member(client, &self.member).await?;
        client.update_member(&member.id, &self.urls).await?;
        member.peer_urls = self.urls;
        render_result(format, &member, format!("Updated member with ID {} in cluster", member.id))
    }
}

impl PromoteMemberArgs {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<String, Failure> {
        let member = find_member(client, &self.member).await?;
        client.promote_member(&member.id).await?;
        render_result(
            format,
            &member,
            format!("Member {} becomes a voter as soon as it has caught up", member.id),
        )
    }
}

impl MoveLeader {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<String, Failure> {
        let target = match &self.member {
            Some(name) => Some(find_member(client, name).await?.id),
            None => None,
        };
        let leader = client.move_leader(target.as_deref()).await?;
        render_result(format, &leader, format!("Member {} ({}) is now the leader", leader.id, leader.name))
    }
}
