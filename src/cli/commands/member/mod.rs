//! `muster member`: lists and changes the store's members.

mod add;
mod address;
mod change;
mod ls;
mod restart;

use clap::Subcommand;

use muster_client::{Client, MemberInfo};
use muster_setup::remote::access::RequiredAccess;

use crate::terminal::say;
use crate::{Context, Failure, Format, block_on};

/// List and change the store's members
#[derive(clap::Args, Debug)]
#[command(
    subcommand_required = true,
    arg_required_else_help = false,
    after_help = "MEMBER is a member's ID or name.\n\n\
     Examples:\n  muster member ls\n  muster member add n4 http://10.0.0.4:2380\n  muster member remove n2\n  muster \
     member move-leader n3"
)]
pub(crate) struct Args {
    #[command(subcommand)]
    verb: MemberSubcommand,
}

#[derive(Subcommand, Debug)]
enum MemberSubcommand {
    /// List the members with their IDs, names, URLs and roles
    Ls,
    /// Add a member, and print how to start it
    Add(add::AddMemberArgs),
    /// Remove a member permanently; its node stops
    Remove(change::RemoveMemberArgs),
    /// Change a member's peer URLs
    Update(change::UpdateMemberArgs),
    UpdateAddress(address::UpdateAddressArgs),
    /// Promote a read replica to a voter
    Promote(change::PromoteMemberArgs),
    /// Transfer leadership to another member
    MoveLeader(change::MoveLeader),
    Restart(restart::RestartMemberArgs),
}

pub(crate) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let client = Client::new(&match args.verb {
        MemberSubcommand::Ls | MemberSubcommand::Restart(_) | MemberSubcommand::UpdateAddress(_) => {
            context.client_settings()?
        }
        _ => context.client_settings_for(RequiredAccess::Root)?,
    })?;
    let format = context.output;
    let text = block_on(async {
        match args.verb {
            MemberSubcommand::Ls => ls::list_members(&client, format).await,
            MemberSubcommand::Add(verb) => verb.run(&client, format).await,
            MemberSubcommand::Remove(verb) => verb.run(&client, format).await,
            MemberSubcommand::Update(verb) => verb.run(&client, format).await,
            MemberSubcommand::UpdateAddress(verb) => verb.run(context).await,
            MemberSubcommand::Promote(verb) => verb.run(&client, format).await,
            MemberSubcommand::MoveLeader(verb) => verb.run(&client, format).await,
            MemberSubcommand::Restart(verb) => verb.run(client).await,
        }
    })?;
    say::print_formatted(format, &text)
}

/// Finds a member by ID, or else by name.
async fn find_member(client: &Client, id_or_name: &str) -> Result<MemberInfo, Failure> {
    let members = client.members().await?;
    Ok(find_by_id_or_name(members, id_or_name)?)
}

fn find_by_id_or_name(members: Vec<MemberInfo>, id_or_name: &str) -> Result<MemberInfo, String> {
    let as_id = id_or_name.to_lowercase();
    let as_id = as_id.trim_start_matches('0');
    let (found, others): (Vec<_>, Vec<_>) = members.into_iter().partition(|member| member.id == as_id);
    let mut found: Vec<MemberInfo> = match found.is_empty() {
        true => {
            others.into_iter().filter(|member| !id_or_name.is_empty() && member.name == id_or_name).collect()
        }
        false => found,
    };
    match (found.pop(), found.len()) {
        (Some(member), 0) => Ok(member),
        (Some(_), _) => {
            Err(format!("several members are named {id_or_name}: use an ID from `muster member ls`"))
        }
        (None, _) => {
            Err(format!("member {id_or_name} not found: run `muster member ls` to list IDs and names"))
        }
    }
}

#[derive(Clone, Copy, serde::Serialize)]
struct MemberDocument<'a> {
    id: &'a str,
    name: &'a str,
    #[serde(rename = "peerURLs")]
    peer_urls: &'a [String],
    #[serde(rename = "clientURLs")]
    client_urls: &'a [String],
}

impl<'a> MemberDocument<'a> {
    fn new(member: &'a MemberInfo) -> Self {
        let MemberInfo { id, name, peer_urls, client_urls, .. } = member;
        Self { id, name, peer_urls, client_urls }
    }
}

/// Returns `line` for text output, or the member as JSON.
fn render_result(format: Format, member: &MemberInfo, line: String) -> Result<String, Failure> {
    match format {
        Format::Simple | Format::Extended => Ok(line + "\n"),
        Format::Json => {
            serde_json::to_string(&MemberDocument::new(member)).map(|text| text + "\n").map_err(Failure::new)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: &str, name: &str) -> MemberInfo {
        MemberInfo { id: id.into(), name: name.into(), ..MemberInfo::default() }
    }

    #[test]
    fn lookup_prefers_id_over_name() {
        let members = || vec![member("a1", "one"), member("b2", "a1"), member("c3", ""), member("d4", "one")];
        assert_eq!(find_by_id_or_name(members(), "a1").map(|m| m.id), Ok("a1".into()));
        assert_eq!(find_by_id_or_name(members(), "00A1").map(|m| m.id), Ok("a1".into()));
        assert!(find_by_id_or_name(members(), "one").unwrap_err().contains("several"));
        assert!(find_by_id_or_name(members(), "").is_err());
        assert!(find_by_id_or_name(members(), "two").unwrap_err().contains("muster member ls"));
    }
}
