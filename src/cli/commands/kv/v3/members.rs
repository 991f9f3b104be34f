//! The `member` and `downgrade` commands, and `move-leader`.

use url::Url;

use muster_proto::{
    DowngradeAction, DowngradeRequest, MemberAddRequest, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest, MoveLeaderRequest, ResponseHeader,
    StatusRequest,
};

use super::arguments::V3CommandArgs;
use super::context::V3Context;
use super::go_text::{self, quote};
use super::keys::is_serializable;
use super::output::{OutputFormat, bad_arguments, json, print_json};
use crate::Failure;

pub(super) async fn list(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    let response = context.call(MemberListRequest { linearizable: !is_serializable(args)? }).await?;
    if context.printer.is_hex && context.printer.has_format(OutputFormat::Json) {
        return print_json(&json_with_hex_ids(&response));
    }
    if matches!(context.printer.format, OutputFormat::Simple | OutputFormat::Table) {
        let rows = response.members.into_iter().map(|member| {
            let status = if member.name.is_empty() { "unstarted" } else { "started" };
            let (peers, clients) = (member.peer_urls.join(","), member.client_urls.join(","));
            vec![
                format!("{:x}", member.id),
                status.into(),
                member.name,
                peers,
                clients,
                member.is_learner.to_string(),
            ]
        });
        let headings = ["ID", "STATUS", "NAME", "PEER ADDRS", "CLIENT ADDRS", "IS LEARNER"];
        return context.printer.print_rows(&headings, &rows.collect::<Vec<_>>());
    }
    context.printer.print(
        &response,
        |_| {},
        |lines| {
            lines.write_header_fields(&response.header);
            for member in &response.members {
                lines.write_field("ID", member.id);
                lines.write_field("Name", quote(&member.name));
                member.peer_urls.iter().for_each(|url| lines.write_field("PeerURL", quote(url)));
                member.client_urls.iter().for_each(|url| lines.write_field("ClientURL", quote(url)));
                lines.write_field("IsLearner", member.is_learner);
                lines.write_line("");
            }
        },
    )
}

fn json_with_hex_ids(response: &MemberListResponse) -> String {
    let header = response.header.clone().unwrap_or_default();
    let members = response.members.iter().map(|member| ("ID", member.id));
    let ids = [("cluster_id", header.cluster_id), ("member_id", header.member_id)].into_iter().chain(members);
    ids.fold(json(response), |text, (name, id)| {
        text.replacen(&format!(r#""{name}":{id}"#), &format!(r#""{name}":"{id:x}""#), 1)
    })
}

fn peer_urls(args: &V3CommandArgs) -> Result<Vec<String>, Failure> {
    if args.string_flag_value("peer-urls").is_empty() {
        return Err(bad_arguments("member peer urls not provided"));
    }
    let check = |text: &str| match Url::parse(text) {
        Ok(url) if ["http", "https", "unix", "unixs"].contains(&url.scheme()) => Ok(text.to_string()),
        _ => Err(Failure::new(format!("URL scheme must be http, https, unix, or unixs: {text}"))),
    };
    args.string_flag_value("peer-urls").split(',').map(check).collect()
}

fn format_member_change(id: u64, change: &str, header: &Option<ResponseHeader>) -> String {
    format!(
        "Member {id:16x} {change} cluster {:16x}\n",
        header.as_ref().map_or(0, |header| header.cluster_id)
    )
}

pub(super) async fn add(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    args.require_operands(1.., "member name not provided")?;
    let hint = if args.operand_text(1).starts_with("http") {
        format!(", did you mean --peer-urls={}", args.operand_text(1))
    } else {
        String::new()
    };
    let name = args.single_operand(&format!("too many arguments{hint}"))?;
    let request =
        MemberAddRequest { peer_urls: peer_urls(args)?, is_learner: args.is_flag_enabled("learner") };
    let response = context.call(request).await?;
    let id = response.member.as_ref().map_or(0, |member| member.id);
    let mut cluster = Vec::new();
    for member in &response.members {
        let name = if member.id == id { &name } else { &member.name };
        cluster.extend(member.peer_urls.iter().map(|url| format!("{name}={url}")));
    }
    let text = format!(
        "{}\nETCD_NAME={}\nETCD_INITIAL_CLUSTER={}\nETCD_INITIAL_ADVERTISE_PEER_URLS={}\n\
         ETCD_INITIAL_CLUSTER_STATE=\"existing\"\n",
        format_member_change(id, "added to", &response.header),
        quote(&name),
        quote(cluster.join(",")),
        quote(args.string_flag_value("peer-urls")),
    );
    context.printer.print_text(&response, &text)
}

/// Runs `member update`, `member promote` or `member remove`.
pub(super) async fn change_member(
    name: &str,
    args: &V3CommandArgs,
    context: &V3Context,
) -> Result<(), Failure> {
    let id = go_text::parse_hex_id(&args.single_operand("member ID is not provided")?)
        .map_err(|error| bad_arguments(format!("bad member ID arg ({error}), expecting ID in Hex")))?;
    match name {
        "update" => {
            let response = context.call(MemberUpdateRequest { id, peer_urls: peer_urls(args)? }).await?;
            context.printer.print_text(&response, &format_member_change(id, "updated in", &response.header))
        }
        "promote" => {
            let response = context.call(MemberPromoteRequest { id }).await?;
            context.printer.print_text(&response, &format_member_change(id, "promoted in", &response.header))
        }
        _ => {
            let response = context.call(MemberRemoveRequest { id }).await?;
            context.printer.print_text(&response, &format_member_change(id, "removed from", &response.header))
        }
    }
}

pub(super) async fn move_leader(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    let target_id = go_text::parse_hex_id(&args.single_operand("move-leader command needs 1 argument")?)
        .map_err(bad_arguments)?;
    // Only the leader accepts the request. `muster kv` searches all members for the leader, not only the endpoints.
    let mut urls = context.client.endpoints();
    if !context.is_etcdctl() {
        let members = context.call(MemberListRequest::default()).await?.members;
        urls.extend(
            members.iter().flat_map(|member| &member.client_urls).filter_map(|url| Url::parse(url).ok()),
        );
    }
    let names: Vec<&str> = context.endpoints.iter().map(|(name, _)| name.as_str()).collect();
    let mut failure = bad_arguments(format!("no leader endpoint given at [{}]", names.join(" ")));
    for url in urls {
        let client = context.client.with_endpoint(url);
        let leader = match client.call(StatusRequest {}).await {
            Ok(status) if status.header.as_ref().is_some_and(|header| header.member_id == status.leader) => {
                status.leader
            }
            Ok(_) => continue,
            Err(error) => {
                failure = context.to_failure(&error);
                continue;
            }
        };
        let response =
            client.call(MoveLeaderRequest { target_id }).await.map_err(|error| context.to_failure(&error))?;
        return context
            .printer
            .print_text(&response, &format!("Leadership transferred from {leader:x} to {target_id:x}\n"));
    }
    Err(failure)
}

/// Runs `downgrade validate`, `downgrade enable` or `downgrade cancel`.
pub(super) async fn downgrade(name: &str, args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    let (action, operands) = match name {
        "validate" => (DowngradeAction::Validate, 1),
        "enable" => (DowngradeAction::Enable, 1),
        _ => (DowngradeAction::Cancel, 0),
    };
    args.require_operands(operands.., "TARGET_VERSION not provided")?;
    args.require_operands(..=operands, "too many arguments")?;
    let response =
        context.call(DowngradeRequest { action: action.into(), version: args.operand_text(0) }).await?;
    let text = format!("Downgrade {name} success, cluster version {}\n", response.version);
    context.printer.print_text(&response, &text)
}
