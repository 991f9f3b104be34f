//! The data that `muster status` shows.

use serde::Serialize;

use crate::cli::commands::machine;
use crate::cli::commands::unit::{self, ClusterView, UnitRow};
use crate::client::MemberInfo;
use crate::heartbeat::list::HeartbeatStatus as Heartbeat;
use crate::reboot::overview::RebootGroupStatus;
use crate::reboot::policy::health::StoreMemberHealth;

/// One part of the report, or the error from fetching it.
#[derive(Debug, Serialize)]
#[serde(rename_all = "snake_case", untagged)]
pub(super) enum ReportPart<T> {
    Read(T),
    Missing { error: String },
}

#[derive(Debug, Serialize)]
pub(super) struct StatusReport {
    pub members: ReportPart<Vec<MemberReport>>,
    pub cluster: ReportPart<MachinesAndUnits>,
    /// The reboot lock of one group.
    pub reboot: ReportPart<RebootGroupStatus>,
    pub heartbeats: ReportPart<Vec<Heartbeat>>,
    /// Warnings and advice about the cluster CA.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "authority")]
    pub ca_warnings: Vec<String>,
    /// Raised v3 alarms, and members whose network round-trip time exceeds the election timeout.
    #[serde(skip)]
    pub store_warnings: Vec<String>,
    /// The store denied access.
    #[serde(skip)]
    pub is_access_denied: bool,
    /// This machine has been removed from the cluster.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct MemberReport {
    pub id: String,
    pub name: String,
    pub client_urls: Vec<String>,
    pub peer_urls: Vec<String>,
    pub leader: bool,
    pub healthy: bool,
    /// Latest store index that this member has applied.
    pub index: Option<u64>,
    /// Expiry of the member's TLS certificate, in seconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "certificate_ends")]
    pub certificate_expires_at: Option<i64>,
}

#[derive(Debug, Serialize)]
pub(super) struct MachinesAndUnits {
    #[serde(skip)]
    pub view: ClusterView,
    /// The machines, in the JSON format of `muster machine ls`.
    pub machines: Vec<serde_json::Value>,
    /// The units, as `muster unit ls` lists them.
    pub units: Vec<UnitRow>,
}

impl MachinesAndUnits {
    pub fn new(view: ClusterView) -> Self {
        Self { machines: machine::machines_to_json(&view), units: unit::unit_rows(&view, false), view }
    }
}

impl<T> ReportPart<T> {
    pub fn error(&self) -> Option<&str> {
        match self {
            Self::Read(_) => None,
            Self::Missing { error } => Some(error),
        }
    }
}

impl<T, E: std::fmt::Display> From<Result<T, E>> for ReportPart<T> {
    fn from(read: Result<T, E>) -> Self {
        match read {
            Ok(value) => Self::Read(value),
            Err(error) => Self::Missing { error: error.to_string() },
        }
    }
}

impl StatusReport {
    /// Returns an error message if every request to the store failed: the request for the member list and all key
    /// reads.
    pub fn store_unreachable_error(&self) -> Option<&str> {
        self.members.error().filter(|_| self.key_read_error().is_some())
    }

    /// Returns an error message if all three key reads failed: the cluster view, the reboot status and the heartbeats.
    pub fn key_read_error(&self) -> Option<&str> {
        let errors = [self.cluster.error(), self.reboot.error(), self.heartbeats.error()];
        errors.into_iter().collect::<Option<Vec<_>>>().map(|errors| errors[0])
    }
}

/// Builds a report for each store member from the member list and the health check results. The reports are sorted by
/// member name.
pub(super) fn member_reports(
    members: &[MemberInfo],
    leader: Option<&str>,
    health: &[StoreMemberHealth],
) -> Vec<MemberReport> {
    let to_report = |member: &MemberInfo| {
        let probe = health.iter().find(|health| health.id == member.id);
        MemberReport {
            id: member.id.clone(),
            name: member.name.clone(),
            client_urls: member.client_urls.clone(),
            peer_urls: member.peer_urls.clone(),
            leader: leader == Some(member.id.as_str()),
            healthy: probe.is_some_and(|health| health.healthy),
            index: probe.and_then(|health| health.index),
            certificate_expires_at: None,
        }
    };
    let mut reports: Vec<MemberReport> = members.iter().map(to_report).collect();
    reports.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
    reports
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_leader_is_marked_and_silent_members_are_not_healthy() {
        let member =
            |id: &str, name: &str| MemberInfo { id: id.into(), name: name.into(), ..MemberInfo::default() };
        let (id, name) = ("1".into(), "b".into());
        let health = StoreMemberHealth {
            id,
            name,
            is_local: false,
            is_host_unresolved: false,
            healthy: true,
            index: Some(7),
        };
        let reports = member_reports(&[member("1", "b"), member("2", "a")], Some("1"), &[health]);
        let summary: Vec<_> = reports
            .iter()
            .map(|to_report| (to_report.name.as_str(), to_report.leader, to_report.healthy, to_report.index))
            .collect();
        assert_eq!(summary, [("a", false, false, None), ("b", true, true, Some(7))]);
    }
}
