//! Fetches all parts of the status report concurrently.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use url::Url;

use super::{MachinesAndUnits, MemberReport, ReportPart, StatusReport};
use crate::client::{Client, ClientError};
use crate::cluster::Snapshot;
use crate::enrollment::EnrollmentError;
use crate::enrollment::certificates::{ca_warnings, indicates_machine_removed, is_rejected_by_members};
use crate::heartbeat::HeartbeatError;
use crate::heartbeat::list::{HeartbeatStatus, list_heartbeats};
use crate::model::records::reboot::RebootGroup;
use crate::reboot::RebootError;
use crate::reboot::member_probe::probe_members;
use crate::reboot::overview::RebootGroupStatus;
use crate::status::problems::store_warnings;
use crate::status::{ALL_RECORDS, ClusterView};

/// Fetches the status report. If one part cannot be read, the report contains the error in its place.
pub async fn fetch_report(client: &Client, group: &RebootGroup) -> StatusReport {
    let cluster = async {
        Ok(MachinesAndUnits::new(ClusterView::new(Snapshot::load_permitted(client, ALL_RECORDS).await?)))
    };
    let heartbeats = async { list_heartbeats(client, None).await.map(|listing| listing.heartbeats) };
    build_report(client, cluster, RebootGroupStatus::read(client, group), heartbeats, ca_warnings(client))
        .await
}

/// Builds the status report. Probes the store's members concurrently with reading the other parts of the report.
pub async fn build_report(
    client: &Client,
    cluster: impl Future<Output = Result<MachinesAndUnits, ClientError>>,
    reboot: impl Future<Output = Result<RebootGroupStatus, RebootError>>,
    heartbeats: impl Future<Output = Result<Vec<HeartbeatStatus>, HeartbeatError>>,
    ca_warnings: impl Future<Output = Result<Vec<String>, EnrollmentError>>,
) -> StatusReport {
    let (members, cluster, reboot, heartbeats, ca_warnings, statuses) = tokio::join!(
        fetch_member_reports(client),
        cluster,
        reboot,
        heartbeats,
        ca_warnings,
        client.member_statuses()
    );
    let denied = matches!(&reboot, Err(RebootError::Store { cause, .. }) if cause.is_denied())
        || indicates_machine_removed(&members);
    let mut report = StatusReport {
        // Ignore errors: the store may have no cluster CA, or the user may lack permission to read its records.
        ca_warnings: ca_warnings.unwrap_or_default(),
        // Ignore errors: the `members` part already reports an unreachable store.
        store_warnings: statuses.ok().flatten().as_ref().map(store_warnings).unwrap_or_default(),
        is_access_denied: denied,
        fault: members.as_ref().err().or(cluster.as_ref().err()).and_then(ClientError::fault),
        members: ReportPart::from(members),
        cluster: ReportPart::from(cluster),
        reboot: ReportPart::from(reboot),
        heartbeats: ReportPart::from(heartbeats),
        removed: false,
    };
    if report.key_read_error().is_some() && !denied {
        report.removed = is_rejected_by_members(client).await;
    }
    report
}

async fn fetch_member_reports(client: &Client) -> Result<Vec<MemberReport>, ClientError> {
    let no_addresses = BTreeSet::new();
    let (members, leader, probes) =
        tokio::join!(client.members(), client.leader(), probe_members(client, &no_addresses));
    // A missing leader is not an error: the table just marks no member as leader.
    let leader = leader.ok().map(|member| member.id);
    let mut reports = super::member_reports(&members?, leader.as_deref(), &probes?);
    join_all(reports.iter_mut().filter(|member_report| member_report.healthy).map(async |member_report| {
        let url = member_report.client_urls.iter().find(|url| url.starts_with("https"));
        let Some(url) = url.and_then(|url| Url::parse(url).ok()) else { return };
        member_report.certificate_expires_at =
            client.server_certificate(&url).await.map(|certificate| certificate.not_after);
    }))
    .await;
    Ok(reports)
}
