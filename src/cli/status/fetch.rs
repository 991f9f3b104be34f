//! Fetches all parts of the status report concurrently.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use url::Url;

use super::report::{self, MachinesAndUnits, MemberReport, ReportPart, StatusReport};
use crate::cli::cluster::{is_rejected_by_members, is_removed};
use crate::cli::unit::{self, ClusterView};
use crate::cli::{Failure, cert, machine};
use crate::client::{Client, ClientError};
use crate::heartbeat::list::list;
use crate::model::reboot::RebootGroup;
use crate::reboot::RebootError;
use crate::reboot::member_probe::probe_members;
use crate::reboot::overview::RebootGroupStatus;

/// Fetches the report. A part that cannot be read holds its error.
pub(super) async fn report(client: &Client, group: &RebootGroup) -> StatusReport {
    let (members, cluster, reboot, heartbeats, authority, statuses) = tokio::join!(
        members(client),
        cluster(client),
        RebootGroupStatus::read(client, group),
        list(client, None),
        cert::ca_warnings(client),
        client.member_statuses()
    );
    let denied =
        matches!(&reboot, Err(RebootError::Store { cause, .. }) if cause.is_denied()) || is_removed(&members);
    let mut report = StatusReport {
        // Ignore errors: other stores have no cluster CA, and the user may lack permission.
        authority: authority.unwrap_or_default(),
        // A store that does not answer is reported with `members`.
        slow_links: statuses.ok().flatten().as_ref().map(report::slow_links).unwrap_or_default(),
        denied,
        members: ReportPart::from(members),
        cluster: ReportPart::from(cluster.map_err(|failure| failure.message)),
        reboot: ReportPart::from(reboot),
        heartbeats: ReportPart::from(heartbeats.map(|listing| listing.heartbeats)),
        removed: false,
    };
    if report.key_read_error().is_some() && !denied {
        report.removed = is_rejected_by_members(client).await;
    }
    report
}

async fn cluster(client: &Client) -> Result<MachinesAndUnits, Failure> {
    let view = ClusterView::load(client).await?;
    let (machines, units) = (machine::json_documents(&view), unit::rows(&view, false));
    Ok(MachinesAndUnits { view, machines, units })
}

async fn members(client: &Client) -> Result<Vec<MemberReport>, ClientError> {
    let nowhere = BTreeSet::new();
    let (members, leader, seen) =
        tokio::join!(client.members(), client.leader(), probe_members(client, &nowhere));
    // A missing leader is not an error: the table just marks no member as leader.
    let leader = leader.ok().map(|member| member.id);
    let mut lines = report::members(&members?, leader.as_deref(), &seen?);
    join_all(lines.iter_mut().filter(|line| line.healthy).map(async |line| {
        let url = line.client_urls.iter().find(|url| url.starts_with("https"));
        let Some(url) = url.and_then(|url| Url::parse(url).ok()) else { return };
        line.certificate_ends = client.certificate(&url).await.map(|shown| shown.not_after);
    }))
    .await;
    Ok(lines)
}
