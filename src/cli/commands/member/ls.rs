//! `muster member ls`.

use serde::Serialize;

use muster_client::{Client, MemberStatus, Reachability, ReportedMemberRole};
use muster_status::members::etcd_member_statuses;

use super::MemberDocument;
use crate::terminal::table;
use crate::{Failure, Format};

/// Renders the member list as a table or as JSON.
pub(crate) async fn list_members(client: &Client, format: Format) -> Result<String, Failure> {
    let (members, version) = match client.member_statuses().await? {
        Some(statuses) => (statuses.members, statuses.version),
        None => (etcd_member_statuses(client).await?, None),
    };
    let rows: Vec<MemberListRow> =
        members.iter().map(|status| MemberListRow::new(status, version.as_deref())).collect();
    match format {
        Format::Simple | Format::Extended => Ok(render_member_table(&rows)),
        Format::Json => serde_json::to_string(&rows).map(|text| text + "\n").map_err(Failure::new),
    }
}

#[derive(Serialize)]
struct MemberListRow<'a> {
    #[serde(flatten)]
    member: MemberDocument<'a>,
    leader: bool,
    role: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    running: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lag: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<&'a str>,
    #[serde(rename = "clusterVersion", skip_serializing_if = "Option::is_none")]
    cluster_version: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reachability: Option<Reachability>,
    #[serde(rename = "roundTripMs", skip_serializing_if = "Option::is_none")]
    round_trip_ms: Option<u64>,
}

impl<'a> MemberListRow<'a> {
    fn new(status: &'a MemberStatus, cluster_version: Option<&'a str>) -> Self {
        let MemberStatus { member, leader, role, running, lag, version, .. } = status;
        let role = match role {
            ReportedMemberRole::Voter => "voter",
            ReportedMemberRole::Learner => "learner",
            ReportedMemberRole::Replica => "replica",
        };
        let (leader, running, lag, version) = (*leader, *running, *lag, version.as_deref());
        Self {
            member: MemberDocument::new(member),
            leader,
            role,
            running,
            lag,
            version,
            cluster_version,
            reachability: status.reachability,
            round_trip_ms: status.round_trip_ms,
        }
    }

    /// Returns the ROLE cell, such as "voter, not running".
    fn role_text(&self) -> String {
        let role = match (self.leader, self.role) {
            (true, _) => "leader",
            (false, "replica") => "read replica",
            (false, role) => role,
        };
        let state = match (self.running, self.reachability, self.lag) {
            (Some(false), _, None) if self.version.is_none() => "not started",
            (Some(false) | None, Some(Reachability::Refused), _) => "not running",
            (_, Some(Reachability::Refused | Reachability::Unreachable), _) => "unreachable from here",
            (Some(false), ..) => "unreachable from the leader",
            // Only the leader knows whether a member is running, so `running` is `None` if there is no leader. Servers
            // other than Muster never report `running`; they are recognized by the missing version.
            (None, ..) if self.version.is_some() => "no leader",
            (.., Some(lag)) if self.role == "learner" => &format!("{lag} entries behind"),
            _ => return role.to_string(),
        };
        format!("{role}, {state}")
    }
}

fn render_member_table(rows: &[MemberListRow<'_>]) -> String {
    let cells: Vec<Vec<String>> = rows
        .iter()
        .map(|row| {
            let MemberDocument { id, name, peer_urls, client_urls } = row.member;
            let version = row.version.unwrap_or_default();
            vec![
                id.into(),
                name.into(),
                peer_urls.join(","),
                client_urls.join(","),
                row.role_text(),
                version.into(),
            ]
        })
        .collect();
    table::render(&["ID", "NAME", "PEER URLS", "CLIENT URLS", "ROLE", "VERSION"], &cells)
        + &cluster_version_line(rows)
}

/// Formats the cluster version. During an upgrade, also names the members that have not been upgraded yet. Returns an
/// empty string if the server reports no version.
fn cluster_version_line(rows: &[MemberListRow<'_>]) -> String {
    let Some(cluster) = rows.iter().find_map(|row| row.cluster_version) else { return String::new() };
    let (behind, ahead): (Vec<&MemberListRow>, Vec<&MemberListRow>) =
        rows.iter().partition(|row| row.version.is_none_or(|version| version == cluster));
    if ahead.is_empty() {
        return format!("Cluster version: {cluster}\n");
    }
    let names: Vec<&str> = behind
        .iter()
        .map(|row| if row.member.name.is_empty() { row.member.id } else { row.member.name })
        .collect();
    match names.as_slice() {
        [] => format!("Cluster version: {cluster}, upgrade pending\n"),
        names => format!("Cluster version: {cluster}, upgrade blocked by {}\n", names.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use muster_client::MemberInfo;

    use super::*;

    #[test]
    fn member_table_shows_role_lag_and_version() {
        let to_status = |id: &str, name: &str, leader, role, running, lag| MemberStatus {
            member: MemberInfo {
                id: id.into(),
                name: name.into(),
                peer_urls: vec![format!("http://{id}:2380")],
                ..MemberInfo::default()
            },
            leader,
            role,
            running: Some(running),
            lag,
            version: (!name.is_empty()).then(|| "0.1".into()),
            reachability: Some(if running { Reachability::Reachable } else { Reachability::Refused }),
            round_trip_ms: None,
        };
        let member_statuses = [
            to_status("a1", "one", true, ReportedMemberRole::Voter, true, Some(0)),
            to_status("b2", "two", false, ReportedMemberRole::Voter, false, Some(9)),
            to_status("c3", "three", false, ReportedMemberRole::Learner, true, Some(120)),
            to_status("d4", "four", false, ReportedMemberRole::Replica, true, Some(0)),
            to_status("e5", "", false, ReportedMemberRole::Learner, false, None),
            MemberStatus {
                reachability: Some(Reachability::Unreachable),
                ..to_status("f6", "six", false, ReportedMemberRole::Voter, false, None)
            },
            MemberStatus {
                running: None,
                ..to_status("g7", "seven", false, ReportedMemberRole::Voter, true, None)
            },
        ];
        let rows: Vec<MemberListRow> =
            member_statuses.iter().map(|status| MemberListRow::new(status, Some("0.1"))).collect();
        assert_eq!(
            render_member_table(&rows),
            "ID  NAME   PEER URLS       CLIENT URLS  ROLE                          VERSION\n\
             a1  one    http://a1:2380  -            leader                        0.1\n\
             b2  two    http://b2:2380  -            voter, not running            0.1\n\
             c3  three  http://c3:2380  -            learner, 120 entries behind   0.1\n\
             d4  four   http://d4:2380  -            read replica                  0.1\n\
             e5  -      http://e5:2380  -            learner, not started          -\n\
             f6  six    http://f6:2380  -            voter, unreachable from here  0.1\n\
             g7  seven  http://g7:2380  -            voter, no leader              0.1\n\
             Cluster version: 0.1\n"
        );
        let version_line = |versions: [Option<&'static str>; 3]| {
            let names = ["one", "two", ""];
            let row = |(version, name)| {
                let first = MemberListRow::new(&member_statuses[0], Some("0.1"));
                MemberListRow { member: MemberDocument { name, ..first.member }, version, ..first }
            };
            cluster_version_line(&versions.into_iter().zip(names).map(row).collect::<Vec<_>>())
        };
        let next = Some("0.2");
        assert_eq!(
            version_line([next, Some("0.1"), None]),
            "Cluster version: 0.1, upgrade blocked by two, a1\n"
        );
        assert_eq!(version_line([next, next, next]), "Cluster version: 0.1, upgrade pending\n");
    }
}
