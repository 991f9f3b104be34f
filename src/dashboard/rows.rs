//! Turns the cluster's state into the rows and problems that the page shows.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::client::MemberStatuses;
use crate::ids::{MachineId, UnitName};
use crate::model::options::resources::ResourceAmounts;
use crate::model::records::machine::effective_metadata;
use crate::model::records::unit::DesiredUnitState;
use crate::model::{RecordTime, replicas};
use crate::reboot::overview::{MachineRebootStatus, PatchSummary, RebootGroupStatus};
use crate::status::machines::{machine_needs_attention, machine_note};
use crate::status::members::MemberRow;
use crate::status::problems::unhealthy_members_problem;
use crate::status::{ClusterView, UnitRow, problems};
use crate::timeline::{EventKind, Severity, State, TimelineEvent};

/// Rows by their id.
pub type Table<T> = BTreeMap<String, T>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DashboardProblem {
    pub kind: &'static str,
    pub text: String,
    pub advice: &'static str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum MachineCondition {
    Unreachable,
    Rebooting,
    Degraded,
    Drained,
    Cordoned,
    Healthy,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct MachineRow {
    pub id: MachineId,
    name: String,
    pub state: MachineCondition,
    note: String,
    present: bool,
    cordoned: bool,
    drained: bool,
    since: Option<String>,
    addresses: Vec<String>,
    metadata: BTreeMap<String, String>,
    version: Option<String>,
    active_units: usize,
    failing_units: usize,
    capacity: Option<ResourceAmounts>,
    claimed: Option<ResourceAmounts>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct UnitTableRow {
    id: String,
    name: UnitName,
    machine: Option<MachineId>,
    desired: Option<DesiredUnitState>,
    active: String,
    sub: String,
    since: Option<String>,
    note: String,
    attention: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    replicas: Option<u32>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    adopted: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct RebootGroupRow {
    id: String,
    max: i64,
    available: i64,
    paused: Option<String>,
    paused_until: Option<RecordTime>,
    pub machines: Vec<MachineRebootStatus>,
    pub patch: Option<PatchSummary>,
    required: BTreeMap<MachineId, String>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct EventRow {
    index: u64,
    time: String,
    kind: EventKind,
    level: Severity,
    text: String,
    unit: Option<String>,
    machine: Option<String>,
    user: Option<String>,
    state: Option<&'static str>,
}

impl From<TimelineEvent> for EventRow {
    fn from(event: TimelineEvent) -> Self {
        let TimelineEvent { index, time, kind, severity, text, unit, machine, user, state, .. } = event;
        // The timeline's state bars use the same state names as the unit and machine tables.
        let state = state.map(|state| match state {
            State::Pending => "pending",
            State::Starting => "activating",
            State::Running => "active",
            State::Stopped | State::Finished | State::Removed => "inactive",
            State::Failed => "failed",
            State::Up => "healthy",
            State::Cordoned => "cordoned",
            State::Draining => "drained",
            State::Rebooting => "rebooting",
            State::Unknown | State::Unreachable => "unreachable",
        });
        Self { index, time: format!("{time:.3}"), kind, level: severity, text, unit, machine, user, state }
    }
}

pub fn unit_row(view: &ClusterView, id: String, row: UnitRow, attention: bool) -> UnitTableRow {
    let note = row.note_with_exit_status();
    let (active, sub, since) =
        row.state.map(|state| (state.active.to_string(), state.sub, state.since)).unwrap_or_default();
    UnitTableRow {
        id,
        replicas: view.units.get(&row.unit).and_then(|record| replicas::count(&row.unit, record)),
        name: row.unit,
        machine: row.machine,
        desired: row.desired,
        active,
        sub,
        since: Some(since).filter(|since| !since.is_empty()),
        note,
        attention,
        adopted: row.adopted,
    }
}

pub fn machine_row(
    view: &ClusterView,
    id: &MachineId,
    failing_units: usize,
    claimed: Option<ResourceAmounts>,
) -> MachineRow {
    let (info, note) = (view.machines.get(id), machine_note(view, id));
    let settings = view.settings.get(id).cloned().unwrap_or_default();
    let hostname = info.map(|info| &info.hostname).or_else(|| view.absent_machines.get(id)?.as_ref());
    MachineRow {
        id: id.clone(),
        name: hostname.map_or(id.short(), String::as_str).into(),
        state: match info {
            None => MachineCondition::Unreachable,
            _ if failing_units > 0 || machine_needs_attention(view, id) => MachineCondition::Degraded,
            _ if settings.drain => MachineCondition::Drained,
            _ if settings.cordon => MachineCondition::Cordoned,
            _ => MachineCondition::Healthy,
        },
        note,
        present: info.is_some(),
        cordoned: settings.cordon,
        drained: settings.drain,
        since: info.map(|info| info.since.clone()),
        addresses: info.map(|info| info.addresses.clone()).unwrap_or_default(),
        metadata: info.map(|info| effective_metadata(info, &settings)).unwrap_or_default(),
        version: info.map(|info| info.version.clone()),
        active_units: view.active_unit_counts.get(id).copied().unwrap_or_default(),
        failing_units,
        capacity: info.and_then(|info| info.resources.allocatable),
        claimed,
    }
}

/// Returns a table row for each store member, and the members' health problems to show on the dashboard.
pub fn member_rows(statuses: &MemberStatuses) -> (Table<MemberRow>, Vec<DashboardProblem>) {
    let rows = statuses.members.iter().map(|status| (status.member.id.clone(), MemberRow::from(status)));
    let members: Table<MemberRow> = rows.collect();
    let unhealthy = unhealthy_members_problem(members.values().map(|row| (row.name.clone(), row.healthy)));
    let advice = "Check `systemctl status muster-store` on that machine, and its network.";
    let warnings = problems::store_warnings(statuses).into_iter().map(|text| DashboardProblem {
        kind: "member",
        text,
        advice: "",
    });
    (
        members,
        unhealthy
            .map(|text| DashboardProblem { kind: "member", text, advice })
            .into_iter()
            .chain(warnings)
            .collect(),
    )
}

/// Returns a table row for each reboot group, and a `DashboardProblem` for each stuck reboot.
pub fn reboot_rows(groups: Vec<RebootGroupStatus>) -> (Table<RebootGroupRow>, Vec<DashboardProblem>) {
    let advice = "Repair the machine, or free its slot of the lock so that the others continue.";
    let stuck = groups.iter().flat_map(problems::stuck_reboot_problems);
    let stuck = stuck.map(|text| DashboardProblem { kind: "reboot", text, advice });
    let advice = "Repair the machine and resume the rollout, skip the machine, or cancel the rollout.";
    let stopped = groups.iter().filter_map(problems::stopped_patch_problem);
    let stuck = stuck.chain(stopped.map(|text| DashboardProblem { kind: "reboot", text, advice })).collect();
    let row = |group: RebootGroupStatus| {
        let row = RebootGroupRow {
            id: group.group.clone(),
            max: group.max,
            available: group.free_slots,
            paused: group.pause_reason,
            paused_until: group.paused_until,
            machines: group.machines,
            patch: group.patch,
            required: group
                .required_reboots
                .into_iter()
                .map(|(id, required)| (id, required.reason))
                .collect(),
        };
        (group.group, row)
    };
    (groups.into_iter().map(row).collect(), stuck)
}
