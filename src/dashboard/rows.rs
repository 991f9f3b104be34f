//! Turns the cluster's state into the rows that the page shows.

use std::collections::BTreeMap;

use serde::Serialize;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_client::MemberStatuses;
use muster_cluster::view::conditions::condition_state;
use muster_cluster::view::job_status::{is_healthy_job, is_job};
use muster_cluster::view::update_status::{UpdateState, UpdateStatus};
use muster_cluster::{ClusterView, Health};
use muster_model::options::resources::ResourceAmounts;
use muster_model::records::machine::effective_metadata;
use muster_model::records::unit::DesiredUnitState;
use muster_model::{RecordTime, replicas};
use muster_reboot::overview::{MachineRebootStatus, RebootGroupStatus};
use muster_reboot::patch::summary::PatchSummary;
use muster_status::UnitRow;
use muster_status::machines::{machine_needs_attention, machine_note};
use muster_status::members::MemberRow;
use muster_timeline::{EventKind, Repeats, Severity, State, TimelineEvent};

/// Rows by their id.
pub(crate) type Table<T> = BTreeMap<String, T>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum MachineCondition {
    Unreachable,
    Rebooting,
    Degraded,
    Drained,
    Cordoned,
    Healthy,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct MachineRow {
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
pub(crate) struct UnitTableRow {
    id: String,
    name: UnitName,
    machine: Option<MachineId>,
    desired: Option<DesiredUnitState>,
    active: String,
    sub: String,
    since: Option<String>,
    note: String,
    attention: bool,
    state: String,
    healthy: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    update: Option<Box<UpdateStatus>>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    global: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    replicas: Option<u32>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    adopted: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct RebootGroupRow {
    id: String,
    max: i64,
    available: i64,
    paused: Option<String>,
    paused_until: Option<RecordTime>,
    pauses: BTreeMap<MachineId, String>,
    pauses_until: BTreeMap<MachineId, RecordTime>,
    cancellable: Vec<MachineId>,
    pub machines: Vec<MachineRebootStatus>,
    pub patch: Option<PatchSummary>,
    required: BTreeMap<MachineId, String>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct EventRow {
    index: u64,
    time: String,
    kind: EventKind,
    level: Severity,
    text: String,
    unit: Option<String>,
    machine: Option<String>,
    user: Option<String>,
    repeats: Option<Repeats>,
    state: Option<&'static str>,
}

impl From<TimelineEvent> for EventRow {
    fn from(event: TimelineEvent) -> Self {
        let TimelineEvent { index, time, kind, severity, text, unit, machine, user, state, repeats, .. } =
            event;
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
        Self {
            index,
            time: format!("{time:.3}"),
            kind,
            level: severity,
            text,
            unit,
            machine,
            user,
            repeats,
            state,
        }
    }
}

pub(crate) fn unit_row(view: &ClusterView, id: String, row: UnitRow, attention: bool) -> UnitTableRow {
    let note = row.note_with_exit_status();
    let conditions = row.machine.as_ref().and_then(|id| condition_state(view, &row.unit, id));
    let is_waiting = row.desired == Some(DesiredUnitState::Launched)
        && conditions.is_some_and(|it| it.waits_for.is_some())
        && row.state.as_ref().is_none_or(|state| state.active.is_inactive());
    let state = if is_waiting { "waiting" } else { row.state_word() }.to_string();
    let is_working = match (&row.machine, &row.state) {
        _ if is_job(view, &row.unit) => is_healthy_job(view, &row.unit),
        _ if view.is_finished(&row.unit) => true,
        (_, Some(state)) if row.adopted => {
            matches!(Health::of_report(state), Health::Serving { .. } | Health::Finished)
        }
        (Some(id), _) => view.snapshot.copy_status(&row.unit, id, view.units.get(&row.unit)).is_healthy(),
        (None, _) => false,
    };
    let update = UpdateStatus::latest(view, &row.unit);
    let (active, sub, since) =
        row.state.map(|state| (state.active.to_string(), state.sub, state.since)).unwrap_or_default();
    UnitTableRow {
        id,
        replicas: view.units.get(&row.unit).and_then(|record| replicas::count(&row.unit, record)),
        state,
        healthy: is_working && !attention,
        update: update.filter(|it| it.state != UpdateState::Done).map(Box::new),
        global: view.units.get(&row.unit).is_some_and(|record| record.options.global),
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

pub(crate) fn machine_row(
    view: &ClusterView,
    id: &MachineId,
    failing_units: usize,
    claimed: Option<ResourceAmounts>,
) -> MachineRow {
    let (info, note) = (view.machine_info(id), machine_note(view, id));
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
        active_units: view.snapshot.active_unit_counts.get(id).copied().unwrap_or_default(),
        failing_units,
        capacity: info.and_then(|info| info.resources.allocatable),
        claimed,
    }
}

pub(crate) fn member_rows(statuses: &MemberStatuses) -> Table<MemberRow> {
    statuses.members.iter().map(|status| (status.member.id.clone(), MemberRow::from(status))).collect_map()
}

pub(crate) fn reboot_rows(groups: Vec<RebootGroupStatus>) -> Table<RebootGroupRow> {
    let row = |group: RebootGroupStatus| {
        let row = RebootGroupRow {
            id: group.group.clone(),
            max: group.max,
            available: group.free_slots,
            paused: group.pause_reason,
            paused_until: group.paused_until,
            pauses: group.machine_pause_reasons,
            pauses_until: group.machine_pause_ends,
            cancellable: group
                .machines
                .iter()
                .filter(|it| it.is_cancellable)
                .map(|it| it.machine.clone())
                .collect(),
            machines: group.machines,
            patch: group.patch,
            required: group
                .required_reboots
                .into_iter()
                .map(|(id, required)| (id, required.reason))
                .collect_map(),
        };
        (group.group, row)
    };
    groups.into_iter().map(row).collect_map()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use muster_cluster::Snapshot;

    use super::*;

    #[test]
    fn a_copy_is_healthy_only_with_its_heartbeat_and_until_it_is_withdrawn() {
        let is_healthy = |has_beat: bool, is_withdrawn: bool| {
            let records = [
                ("machines/m1/info", json!({"id": "m1", "hostname": "m1", "boot_id": "b"})),
                (
                    "units/a.service",
                    json!({"hash": "h", "options": {"heartbeat": true}, "desired": "launched", "generation": 1}),
                ),
                (
                    "machines/m1/units/a.service",
                    json!({"load": "loaded", "active": "active", "sub": "running", "generation": 1, "withdrawn": is_withdrawn}),
                ),
                (
                    "machines/m1/beats/a.service",
                    json!({"since": "2030-01-01T00:00:00Z", "ttl": 10, "source": "agent"}),
                ),
            ];
            let stored = records.iter().take(3 + usize::from(has_beat));
            let view = ClusterView::new(Snapshot::from_values(
                stored.map(|(key, value)| (format!("/muster/{key}"), value)),
            ));
            unit_row(&view, String::new(), muster_status::unit_rows(&view, false).remove(0), false).healthy
        };
        assert_eq!(
            [is_healthy(true, false), is_healthy(false, false), is_healthy(true, true)],
            [true, false, false]
        );
    }
}
