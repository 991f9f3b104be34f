//! The data that `muster status` shows.

pub mod fetch;
pub mod health;
pub mod live;

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Serialize, Serializer};
use serde_json::json;

use muster_base::ids::MachineId;
use muster_client::{MemberInfo, StoreFault};
use muster_cluster::ClusterView;
use muster_heartbeat::list::HeartbeatStatus as Heartbeat;
use muster_model::options::resources::ResourceAmounts;
use muster_model::records::machine::{self, MachineInfo};
use muster_reboot::overview::RebootGroupStatus;
use muster_reboot::policy::health::StoreMemberHealth;

use crate::machines::{claimed_amounts, machines_with_duplicate_id};
use crate::problems::StoreHealth;
use crate::{UnitRow, unit_rows};

/// One part of the report, or the error from fetching it.
#[derive(Debug, Serialize)]
#[serde(rename_all = "snake_case", untagged)]
pub enum ReportPart<T> {
    Read(T),
    Missing { error: String },
}

#[derive(Debug, Serialize)]
pub struct StatusReport {
    pub members: ReportPart<Vec<MemberReport>>,
    pub cluster: ReportPart<MachinesAndUnits>,
    /// The reboot lock of one group.
    pub reboot: ReportPart<RebootGroupStatus>,
    pub heartbeats: ReportPart<Vec<Heartbeat>>,
    /// Warnings and advice about the cluster CA.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "authority")]
    pub ca_warnings: Vec<String>,
    /// The other reboot groups, of which only the problems are shown.
    #[serde(skip)]
    pub other_reboot_groups: Vec<RebootGroupStatus>,
    #[serde(skip)]
    pub store: StoreHealth,
    /// The store denied access.
    #[serde(skip)]
    pub is_access_denied: bool,
    #[serde(skip)]
    pub fault: Option<StoreFault>,
    /// This machine has been removed from the cluster.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
}

impl StatusReport {
    pub fn reboot_groups(&self) -> impl Iterator<Item = &RebootGroupStatus> {
        let own = if let ReportPart::Read(group) = &self.reboot { Some(group) } else { None };
        self.other_reboot_groups.iter().chain(own)
    }
}

#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct MemberReport {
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
pub struct MachinesAndUnits {
    /// Its JSON is that of `muster machine ls`.
    #[serde(rename = "machines", serialize_with = "serialize_machines")]
    pub view: Arc<ClusterView>,
    /// The units, as `muster unit ls` lists them.
    pub units: Vec<UnitRow>,
}

fn serialize_machines<S: Serializer>(view: &ClusterView, serializer: S) -> Result<S::Ok, S::Error> {
    machines_to_json(view).serialize(serializer)
}

impl MachinesAndUnits {
    pub fn new(view: impl Into<Arc<ClusterView>>) -> Self {
        let view: Arc<ClusterView> = view.into();
        Self { units: unit_rows(&view, false), view }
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
pub fn member_reports(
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

pub fn machines_to_json(view: &ClusterView) -> Vec<serde_json::Value> {
    let claimed = claimed_amounts(view);
    let present = view.machine_infos().map(|(id, info)| present_machine_json(view, id, info, &claimed));
    present.chain(view.absent_machines.keys().map(|id| absent_machine_json(view, id))).collect()
}

/// Returns the JSON for an offline machine, of which only the ID, host name and settings are known.
pub fn absent_machine_json(view: &ClusterView, id: &MachineId) -> serde_json::Value {
    let hostname = view.absent_machines.get(id).cloned().flatten();
    json!({ "id": id, "hostname": hostname, "present": false, "settings": view.settings.get(id) })
}

pub fn present_machine_json(
    view: &ClusterView,
    id: &MachineId,
    info: &MachineInfo,
    claimed: &BTreeMap<MachineId, ResourceAmounts>,
) -> serde_json::Value {
    let settings = view.settings.get(id).cloned().unwrap_or_default();
    let mut document = json!(info);
    document["present"] = json!(true);
    document["metadata"] = json!(machine::effective_metadata(info, &settings));
    document["settings"] = json!(settings);
    document["units"] = json!(view.snapshot.active_unit_counts.get(id).unwrap_or(&0));
    document["claimed"] = json!(claimed.get(id));
    document["refused"] = json!(machines_with_duplicate_id(view, id));
    document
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
