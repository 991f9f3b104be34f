//! Tells from a key which record it holds.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::{AdmissionId, MachineId, SecretName, UnitName};
use muster_model::homes::transfer;
use muster_model::records::expectation::{self, ReceiptSource};
use muster_model::records::heartbeat::{HeartbeatName, parse_heartbeat_key};
use muster_model::records::host::HOST_MONITOR_KEY;
use muster_model::records::notify::ChannelName;
use muster_model::records::reboot::{RebootGroup, parse_group_from_key};
use muster_model::records::run::{self, RunId, RunKeyKind};
use muster_model::records::{adoption, budget, certificate, secret, store_nodes, timer_run, update};
use muster_model::{self as model, CA_RECORD_KEY, MachineKey, REBALANCE_REQUEST_KEY, homes, stops};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecordKey {
    Unit(UnitName),
    Placement(UnitName),
    Update(UnitName),
    LastCopyWait(UnitName),
    Home(UnitName),
    OldDataReport(MachineId),
    OldDataNotice(MachineId),
    Move(UnitName),
    TransferOrder(UnitName),
    Transfer(UnitName),
    TransferReport((UnitName, MachineId)),
    TransferNotice(MachineId),
    TimerRun((UnitName, MachineId)),
    State((UnitName, MachineId)),
    Assignment((UnitName, MachineId)),
    Withdrawal(MachineId),
    StopRequest((UnitName, MachineId)),
    StopPermit((UnitName, MachineId)),
    Adoption((MachineId, UnitName)),
    AdoptionReport((MachineId, UnitName)),
    Machine(MachineId),
    Settings(MachineId),
    HostMonitor,
    Secret(SecretName),
    RefusedMachine(MachineId),
    LeaseGuard(MachineId),
    RebalanceRequest,
    Budget(String),
    Reboot(MachineId),
    RebootRequest,
    RebootPause,
    RebootShare,
    RebootdInfo,
    HandledTriggers,
    RebootPolicy,
    PatchOrder,
    PatchSchedule,
    PatchProgress,
    PatchReport,
    PatchPackages,
    Run,
    ImageDigests,
    RunExecution,
    RunAssignment((MachineId, RunId)),
    RunFailureNotice((MachineId, RunId)),
    Admission(AdmissionId),
    Revocation(AdmissionId),
    Authority,
    StoreNodes,
    /// A heartbeat outside its machine's directory.
    Heartbeat((HeartbeatName, MachineId)),
    MachineHeartbeat((HeartbeatName, MachineId)),
    Expectation(HeartbeatName),
    Receipt((HeartbeatName, ReceiptSource)),
    Overdue(HeartbeatName),
    Channel(ChannelName),
    Delivery(ChannelName),
    Mute(String),
}

impl RecordKey {
    /// Returns `None` for a key that a snapshot does not interpret, such as a lease.
    pub fn parse(key: &str) -> Option<Self> {
        let (directory, rest) = key.strip_prefix(model::ROOT)?.strip_prefix('/')?.split_once('/')?;
        match directory {
            "units" => model::parse_unit_key(key).map(Self::Unit),
            "schedule" => update::parse_progress_key(key)
                .map(Self::Update)
                .or_else(|| model::images::parse_key(key).map(|_| Self::ImageDigests))
                .or_else(|| homes::parse_home_key(key).map(Self::Home))
                .or_else(|| model::withdrawal::parse_last_copy_wait_key(key).map(Self::LastCopyWait))
                .or_else(|| transfer::parse_progress_key(key).map(Self::Transfer))
                .or_else(|| model::parse_unit_key(key).map(Self::Placement)),
            "machines" => match model::parse_machine_key(key) {
                Some((id, MachineKey::Info)) => Some(Self::Machine(id)),
                Some((id, MachineKey::Unit(unit))) => Some(Self::State((unit, id))),
                None => parse_heartbeat_key(key)
                    .map(Self::MachineHeartbeat)
                    .or_else(|| stops::parse_stop_request_key(key).map(Self::StopRequest))
                    .or_else(|| adoption::parse_report_key(key).map(Self::AdoptionReport)),
            },
            "assignments" => model::parse_assignment_key(key)
                .map(|(id, unit)| Self::Assignment((unit, id)))
                .or_else(|| model::withdrawal::parse_withdrawal_key(key).map(Self::Withdrawal))
                .or_else(|| stops::parse_stop_permit_key(key).map(Self::StopPermit))
                .or_else(|| transfer::parse_notice_key(key).map(Self::TransferNotice))
                .or_else(|| homes::parse_old_data_notice_key(key).map(Self::OldDataNotice))
                .or_else(|| run::parse_run_assignment_key(key).map(Self::RunAssignment))
                .or_else(|| run::parse_failure_notice_key(key).map(Self::RunFailureNotice)),
            "settings" if key == HOST_MONITOR_KEY => Some(Self::HostMonitor),
            "settings" => adoption::parse_record_key(key)
                .map(Self::Adoption)
                .or_else(|| secret::parse_record_key(key).map(Self::Secret))
                .or_else(|| model::parse_machine_settings_key(key).map(Self::Settings)),
            "refused" => model::parse_refused_machine_key(key).map(Self::RefusedMachine),
            "guards" => model::parse_lease_guard_key(key).map(Self::LeaseGuard),
            "heartbeats" => parse_heartbeat_key(key).map(Self::Heartbeat),
            "expected" => expectation::parse_receipt_key(key)
                .map(Self::Receipt)
                .or_else(|| expectation::parse_overdue_key(key).map(Self::Overdue))
                .or_else(|| expectation::parse_expectation_key(key).map(Self::Expectation)),
            "notify" => match rest.split_once('/')? {
                ("channels", name) => name.parse().ok().map(Self::Channel),
                ("deliveries", name) => name.parse().ok().map(Self::Delivery),
                ("mutes", id) => Some(Self::Mute(id.into())),
                _ => None,
            },
            "budgets" => budget::parse_budget_key(key).map(|name| Self::Budget(name.into())),
            "reboot" | "patch" => Self::parse_below_group(directory, rest.split_once('/')?.1),
            "runs" => match run::parse_run_key(key)?.1 {
                RunKeyKind::Run => Some(Self::Run),
                RunKeyKind::Execution(_) | RunKeyKind::AbandonedExecution(_) => Some(Self::RunExecution),
                RunKeyKind::BlockedReason => None,
            },
            _ if key == REBALANCE_REQUEST_KEY => Some(Self::RebalanceRequest),
            "balance" => homes::parse_move_key(key)
                .map(Self::Move)
                .or_else(|| transfer::parse_order_key(key).map(Self::TransferOrder))
                .or_else(|| homes::parse_old_data_report_key(key).map(Self::OldDataReport))
                .or_else(|| timer_run::parse_timer_run_key(key).map(Self::TimerRun))
                .or_else(|| transfer::parse_report_key(key).map(Self::TransferReport)),
            _ if key == CA_RECORD_KEY => Some(Self::Authority),
            _ if key == store_nodes::STORE_NODES_KEY => Some(Self::StoreNodes),
            _ if key.starts_with(model::REVOCATIONS_DIR) => {
                certificate::parse_admission_key(key).map(Self::Revocation)
            }
            _ => certificate::parse_admission_key(key).map(Self::Admission),
        }
    }

    /// Returns the machine that may write `key`, if that is only one.
    pub fn author(key: &str) -> Option<MachineId> {
        let parts: Vec<&str> = key.strip_prefix(model::ROOT)?.splitn(7, '/').skip(1).collect();
        match parts[..] {
            ["machines" | "refused" | "guards", id, ..]
            | ["heartbeats", _, id]
            | ["balance", "reports", id, ..]
            | ["expected", ".receipts", _, id]
            | ["reboot", _, "holders" | "requests" | "answered" | "members", id]
            | ["patch" | "runs", _, "machines" | "packages", id] => id.parse().ok(),
            _ => None,
        }
    }

    /// Parses the `path` below `/muster/DIRECTORY/GROUP`.
    fn parse_below_group(directory: &str, path: &str) -> Option<Self> {
        let (kind, id) = match path.split_once('/') {
            Some((kind, id)) => (kind, Some(id.parse().ok()?)),
            None => (path, None),
        };
        Some(match (directory, kind, id) {
            ("reboot", "holders", Some(id)) => Self::Reboot(id),
            ("reboot", "requests", Some(_)) => Self::RebootRequest,
            ("reboot", "pause", None) | ("reboot", "pauses", Some(_)) => Self::RebootPause,
            ("reboot", "members", Some(_)) => Self::RebootdInfo,
            ("reboot", "answered", Some(_)) => Self::HandledTriggers,
            ("reboot", "share", None) => Self::RebootShare,
            ("reboot", "policy", None) => Self::RebootPolicy,
            ("patch", "rollout", None) => Self::PatchOrder,
            ("patch", "schedule", None) => Self::PatchSchedule,
            ("patch", "progress", None) => Self::PatchProgress,
            ("patch", "machines", Some(_)) => Self::PatchReport,
            ("patch", "packages", Some(_)) => Self::PatchPackages,
            _ => return None,
        })
    }
}

/// Limit on the reboot groups in which the records of one machine count. It belongs to one, and may have left others.
const MAX_GROUPS_PER_MACHINE: usize = 4;

/// Returns the groups that have `keys`. Each costs its reader several requests, so a machine cannot add any number.
pub fn reboot_groups<'a>(keys: impl IntoIterator<Item = &'a String>) -> BTreeSet<RebootGroup> {
    let mut by_author = BTreeMap::<_, BTreeSet<_>>::new();
    for key in keys {
        let author = RecordKey::author(key);
        let limit = if author.is_some() { MAX_GROUPS_PER_MACHINE } else { usize::MAX };
        let groups = by_author.entry(author).or_default();
        if groups.len() < limit {
            groups.extend(parse_group_from_key(key));
        }
    }
    by_author.into_values().flatten().collect()
}
