//! Fetches all parts of the status report concurrently.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use url::Url;

use muster_client::{Client, ClientError, MemberStatuses};
use muster_cluster::ClusterView;
use muster_cluster::patch::child_names;
use muster_cluster::reboot_groups;
use muster_enrollment::EnrollmentError;
use muster_enrollment::certificates::{ca_warnings, indicates_machine_removed, is_rejected_by_members};
use muster_heartbeat::HeartbeatError;
use muster_heartbeat::list::{HeartbeatStatus, list_heartbeats};
use muster_model::REBOOT_DIR;
use muster_model::records::reboot::RebootGroup;
use muster_reboot::RebootError;
use muster_reboot::member_probe::probe_members;
use muster_reboot::overview::RebootGroupStatus;
use muster_reboot::records::{RebootRecords, RebootRecordsSnapshot};

use super::{MachinesAndUnits, MemberReport, ReportPart, StatusReport};
use crate::members::member_name;
use crate::problems::{MemberHealth, StoreHealth};

/// Time for a member to answer a leader that is new to it.
const FIRST_ANSWER_TIME: Duration = Duration::from_secs(1);

/// Number of reboot groups up to which reading them all is cheaper than finding out who has written them.
const MAX_UNCHECKED_GROUPS: usize = 8;

/// Fetches the status report. If one part cannot be read, the report contains the error in its place.
pub fn fetch_report<'a>(client: &'a Client, group: &'a RebootGroup) -> BoxFuture<'a, StatusReport> {
    complete_report(client, group, None)
}

/// Like [`fetch_report`], for a caller that may have read [`ALL_RECORDS`](muster_cluster::ALL_RECORDS) into a `view`.
pub fn complete_report<'a>(
    client: &'a Client,
    group: &'a RebootGroup,
    view: Option<ClusterView>,
) -> BoxFuture<'a, StatusReport> {
    Box::pin(async move {
        let client = &client.with_few_connections();
        let cluster = async {
            Ok(MachinesAndUnits::new(match view {
                Some(view) => view,
                None => ClusterView::load_all(client).await?,
            }))
        };
        let heartbeats = async { list_heartbeats(client, None).await.map(|listing| listing.heartbeats) };
        let reboots = async {
            let store_error = |cause: ClientError| RebootError::Store {
                doing: "list the reboot groups",
                cause: cause.into(),
            };
            let (names, _) = child_names(client, REBOOT_DIR).await.map_err(store_error)?;
            let groups = match names.len() > MAX_UNCHECKED_GROUPS {
                true => reboot_groups(client.read_tree(REBOOT_DIR).await.map_err(store_error)?.files.keys()),
                false => names.iter().filter_map(|name| RebootGroup::from_key_component(name)).collect(),
            };
            read_reboot_groups(client, group, &groups, None).await
        };
        build_report(client, cluster, Box::pin(reboots), heartbeats, ca_warnings(client)).await
    })
}

/// The status of the reboot group that a report shows, and of the others.
pub(super) type RebootGroups = (RebootGroupStatus, Vec<RebootGroupStatus>);

pub(super) async fn read_reboot_groups(
    client: &Client,
    shown: &RebootGroup,
    all: &BTreeSet<RebootGroup>,
    snapshot: Option<RebootRecordsSnapshot>,
) -> Result<RebootGroups, RebootError> {
    let records = |group: &RebootGroup| {
        RebootRecords::new(client.clone(), group.clone()).with_snapshot(snapshot.clone())
    };
    let (status, mut others) = (RebootGroupStatus::read_from(client, &records(shown)).await?, Vec::new());
    for group in all {
        if group == shown {
            continue;
        }
        match RebootGroupStatus::read_from(client, &records(group)).await {
            Ok(other) => others.push(other),
            Err(error @ RebootError::Store { .. }) => return Err(error),
            // The group has no lock, or has an invalid record, which is a problem of its own.
            Err(_) => {}
        }
    }
    Ok((status, others))
}

/// Builds the status report. Probes the store's members concurrently with reading the other parts of the report.
pub(super) async fn build_report(
    client: &Client,
    cluster: impl Future<Output = Result<MachinesAndUnits, ClientError>>,
    reboot: impl Future<Output = Result<RebootGroups, RebootError>>,
    heartbeats: impl Future<Output = Result<Vec<HeartbeatStatus>, HeartbeatError>>,
    ca_warnings: impl Future<Output = Result<Vec<String>, EnrollmentError>>,
) -> StatusReport {
    let (members, cluster, reboot, heartbeats, ca_warnings) =
        tokio::join!(fetch_member_reports(client), cluster, reboot, heartbeats, ca_warnings);
    let denied = matches!(&reboot, Err(RebootError::Store { cause, .. }) if cause.is_denied())
        || indicates_machine_removed(&members);
    let ((members, store), (reboot, other_reboot_groups)) = (split(members), split(reboot));
    let mut report = StatusReport {
        // Ignore errors: the store may have no cluster CA, or the user may lack permission to read its records.
        ca_warnings: ca_warnings.unwrap_or_default(),
        store,
        other_reboot_groups,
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

fn split<A, B: Default, E>(result: Result<(A, B), E>) -> (Result<A, E>, B) {
    result.map_or_else(|error| (Err(error), B::default()), |(first, second)| (Ok(first), second))
}

async fn fetch_member_reports(client: &Client) -> Result<(Vec<MemberReport>, StoreHealth), ClientError> {
    let no_addresses = BTreeSet::new();
    let (members, leader, probes, statuses) = tokio::join!(
        client.members(),
        client.leader(),
        probe_members(client, &no_addresses),
        client.member_statuses()
    );
    // A missing leader is not an error: the table just marks no member as leader.
    let (members, leader) = (members?, leader.ok().map(|member| member.id));
    let mut reports = super::member_reports(&members, leader.as_deref(), &probes?);
    // etcd reports no statuses.
    let mut statuses = statuses.ok().flatten();
    if reports.iter().any(|report| is_stranger(report, statuses.as_ref())) {
        tokio::time::sleep(FIRST_ANSWER_TIME).await;
        statuses = client.member_statuses().await.ok().flatten().or(statuses);
    }
    for report in &mut reports {
        report.healthy &= !is_stranger(report, statuses.as_ref());
    }
    let validities: Vec<_> = reports.iter().map(|report| certificate_validity(client, report)).collect();
    let validities = join_all(validities).await;
    let mut store = statuses.as_ref().map(StoreHealth::from_statuses).unwrap_or_default();
    let reported = std::mem::take(&mut store.members);
    let has_quorum = reports.iter().any(|report| report.healthy);
    for (report, certificate_validity) in reports.iter_mut().zip(validities) {
        report.certificate_expires_at = certificate_validity.map(|(_, end)| end);
        let status = reported.iter().find(|it| it.id == report.id);
        let is_listed_as_voter = members.iter().any(|it| it.id == report.id && !it.is_learner);
        store.members.push(MemberHealth {
            id: report.id.clone(),
            name: member_name(&report.name, &report.peer_urls),
            peer_urls: report.peer_urls.clone(),
            is_voter: status.map_or(is_listed_as_voter, |it| it.is_voter),
            // Without a quorum, even a member that answers is not healthy.
            is_reachable: report.healthy || !has_quorum && report.index.is_some(),
            slow_round_trip_ms: status.and_then(|it| it.slow_round_trip_ms),
            certificate_validity,
        });
    }
    Ok((reports, store))
}

/// Returns whether a member answers clients but not this cluster's leader, as one that is part of another cluster.
fn is_stranger(report: &MemberReport, statuses: Option<&MemberStatuses>) -> bool {
    let mut members = statuses.iter().flat_map(|statuses| &statuses.members);
    report.healthy && members.any(|status| status.member.id == report.id && status.running == Some(false))
}

async fn certificate_validity(client: &Client, member: &MemberReport) -> Option<(i64, i64)> {
    let url = member.client_urls.iter().find(|url| member.healthy && url.starts_with("https"))?;
    let certificate = client.server_certificate(&Url::parse(url).ok()?).await?;
    Some((certificate.not_before, certificate.not_after))
}
