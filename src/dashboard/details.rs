//! The details of one unit, one machine and one reboot group.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};

use muster_base::clock::wall_time;
use muster_base::ids::{MachineId, UnitName};
use muster_client::{Client, GetOptions, KeyNode};
use muster_cluster::patch::{PatchRecordError, PatchRecords};
use muster_cluster::view::job_status::{is_job, job_state, next_run_text, result_text, run_cause_text};
use muster_cluster::view::secrets::secret_rows;
use muster_cluster::view::update_status::UpdateStatus;
use muster_cluster::{ClusterView, Directories, Scope, Snapshot};
use muster_heartbeat::expected::{ExpectationState, expectation_statuses};
use muster_heartbeat::list::{HeartbeatStatus, list_heartbeats};
use muster_model::records::certificate::{
    ADMISSIONS_DIR, AdmissionRecord, REVOCATIONS_DIR, admission_to_revocation_key,
};
use muster_model::records::expectation::EXPECTED_DIR;
use muster_model::records::job::RunStartInfo;
use muster_model::records::machine::MachineInfo;
use muster_model::records::reboot::RebootGroup;
use muster_model::records::unit::{UnitRecord, UnitState};
use muster_model::unitfile::secret_versions::unpin;
use muster_model::{self as model, CLUSTER_NAME_KEY, replicas};
use muster_ops as ops;
use muster_reboot::records::RebootRecords;
use muster_reboot::rollout::{RebootForecast, simulate_drains};
use muster_status::patch::PatchStatus;

use super::account::Account;
use super::error::ApiError;
use super::{ApiCall, ApiResult, json_response};

/// How far the reboot plan looks ahead, as in `muster reboot plan`.
const REBOOT_PLAN_LOOKAHEAD: Duration = Duration::from_secs(7 * 86_400);
const MAX_CLUSTER_NAME_CHARS: usize = 64;

fn state_json(machine: &MachineId, state: &UnitState) -> Value {
    json!({
        "machine": machine,
        "active": state.active,
        "sub": state.sub,
        "result": state.result,
        "exit_status": state.exit_status,
        "error": state.error,
        "since": Some(&state.since).filter(|since| !since.is_empty()),
        "main_pid": state.main_pid,
        "log": state.log,
        "drift": state.drift,
    })
}

pub(crate) async fn show_unit(call: &ApiCall, client: &Client, account: &Account) -> ApiResult {
    let name: UnitName = call.required_param("name")?;
    let view = ClusterView::load_scope(client, Scope::units([&name])).await?;
    let record = view.units.get(&name);
    let reported = view.states_of(&name).map(|(id, state)| state_json(id, state));
    let adopted =
        view.adoptions_of(&name).filter_map(|it| Some(state_json(&it.machine, &it.report.as_ref()?.state)));
    let states: Vec<Value> = reported.chain(adopted).collect();
    if let Some(error) = view.snapshot.unit_error(&name).filter(|_| record.is_none()) {
        return Err(ApiError::conflict(format!("{name}: {error}")));
    }
    if record.is_none() && states.is_empty() && view.adoptions_of(&name).next().is_none() {
        return Err(ApiError::not_found(format!("unit {name} not found")));
    }
    let is_replica = record.is_some() && !view.is_stored(&name);
    let source = name.template().filter(|_| is_replica).unwrap_or_else(|| name.clone());
    let source_record = view.units.get(&source).map(UnitRecord::latest);
    let text = match source_record {
        Some(record) => Some(unpin(&ops::read_stored_unit_file(client, &source, &record.hash).await?)),
        None => None,
    };
    let writable = account.permissions(&model::unit_record_key(&source)).await.write;
    json_response(json!({
        "name": name,
        "source": source,
        "text": text,
        "desired": record.map(|record| record.desired),
        "global": record.is_some_and(|record| record.options.global),
        "replicas": source_record.and_then(|record| replicas::count(&source, record)),
        "placement": view.placements.get(&name).map(|it| json!({ "machine": it.machine, "since": it.since, "reason": it.reason })),
        "states": states,
        "revisions": source_record.map(revisions_json).unwrap_or_default(),
        "update": UpdateStatus::latest(&view, &source).map(update_json),
        "job": record.filter(|_| is_job(&view, &name)).map(|record| job_json(&view, &name, record)),
        "writable": writable && record.is_some(),
    }))
}

fn update_json(status: UpdateStatus) -> Value {
    let mut document = json!(status);
    document["summary"] = status.summary().into();
    document
}

fn job_json(view: &ClusterView, unit: &UnitName, record: &UnitRecord) -> Value {
    let job = job_state(view, unit).cloned().unwrap_or_default();
    let run_json = |start: &RunStartInfo, end: Value| {
        let RunStartInfo { number, machine, started, .. } = start;
        json!({ "number": number, "machine": machine, "started": started, "cause": run_cause_text(start), "end": end })
    };
    let finished = job.history.iter().rev().map(|run| {
        let end = json!({ "seconds": run.seconds, "outcome": run.outcome, "result": result_text(run), "log": run.log });
        run_json(&run.start, end)
    });
    let runs: Vec<_> =
        job.current.iter().map(|run| run_json(&run.start, Value::Null)).chain(finished).collect();
    json!({ "schedule": record.options.job.schedule, "next": next_run_text(view, unit, wall_time()), "runs": runs })
}

fn revisions_json(record: &UnitRecord) -> Vec<Value> {
    let revisions = ops::revisions(record).into_iter();
    revisions
        .map(|it| json!({ "revision": it.revision, "hash": it.hash, "since": it.since, "by": it.by }))
        .collect()
}

pub(crate) async fn show_unit_text(call: &ApiCall, client: &Client) -> ApiResult {
    let (name, number) = (call.required_param::<UnitName>("name")?, call.required_param("revision")?);
    let record = ops::require_record(client, &name).await?;
    json_response(json!({ "text": ops::read_revision(client, &name, &record, number).await? }))
}

pub(crate) async fn read_machine(client: &Client, id: &MachineId) -> Result<Option<MachineInfo>, ApiError> {
    match client.get(&model::machine_info_key(id), &GetOptions::linearizable()).await {
        Ok(response) => match serde_json::from_str(&response.node.value.unwrap_or_default()) {
            Ok(info) => Ok(Some(MachineInfo { id: id.clone(), ..info })),
            Err(error) => {
                Err(ApiError::conflict(format!("cannot parse the record of machine {id}: {error}")))
            }
        },
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error.into()),
    }
}

pub(crate) async fn require_present_machine(
    client: &Client,
    id: &MachineId,
) -> Result<MachineInfo, ApiError> {
    let info = read_machine(client, id).await?;
    info.ok_or_else(|| ApiError::unavailable(format!("machine {} is unreachable", id.short())))
}

pub(crate) async fn show_machine(call: &ApiCall, client: &Client) -> ApiResult {
    let id: MachineId = call.required_param("id")?;
    let info = read_machine(client, &id).await?;
    let (admissions, revoked) =
        tokio::try_join!(client.read_tree(ADMISSIONS_DIR), client.read_tree(REVOCATIONS_DIR))?;
    let is_revoked =
        |key: &str| admission_to_revocation_key(key).is_some_and(|key| revoked.files.contains_key(&key));
    let valid = admissions.files.iter().filter(|(key, _)| !is_revoked(key));
    let records = valid.filter_map(|(_, file)| serde_json::from_str::<AdmissionRecord>(&file.value).ok());
    let certificate = records.filter(|it| it.machine.as_ref() == Some(&id)).max_by_key(|it| it.expires_at);
    if info.is_none() && certificate.is_none() {
        return Err(ApiError::not_found(format!("machine {} not found", id.short())));
    }
    let heartbeats = list_heartbeats(client, None).await.map_err(ApiError::unavailable)?.heartbeats;
    let heartbeats = heartbeats.iter().filter(|it| it.machine == id).map(heartbeat_json);
    json_response(json!({
        "id": id,
        "boot_id": info.as_ref().map(|info| &info.boot_id),
        "cpus": info.as_ref().map(|info| info.resources.cpus),
        "memory_bytes": info.as_ref().map(|info| info.resources.memory_bytes),
        "heartbeats": heartbeats.collect::<Vec<_>>(),
        "certificate": certificate.map(|it| json!({ "names": it.common_names, "since": it.since, "until": it.expires_at })),
    }))
}

/// Responds with the cluster's name, which every signed-in user may know. Works without a quorum.
pub(crate) async fn show_cluster_name(call: &ApiCall) -> ApiResult {
    let connection = call.backend.open_shared_connection().await?;
    let options = GetOptions { quorum: Some(false), ..GetOptions::default() };
    let node = match connection.client().get(CLUSTER_NAME_KEY, &options).await {
        Err(error) if error.is_not_found() => KeyNode::default(),
        response => response?.node,
    };
    let name: String = node.value.unwrap_or_default().trim().chars().take(MAX_CLUSTER_NAME_CHARS).collect();
    json_response(json!({ "name": name, "key": CLUSTER_NAME_KEY }))
}

pub(crate) async fn list_secrets(client: &Client) -> ApiResult {
    json_response(secret_rows(&ClusterView::load_scope(client, Scope::users_of_secrets()).await?))
}

fn heartbeat_json(beat: &HeartbeatStatus) -> Value {
    let HeartbeatStatus { name, machine, state, address, remaining_ttl, .. } = beat;
    json!({ "name": name, "machine": machine, "state": state, "address": address, "seconds_left": remaining_ttl })
}

pub(crate) async fn show_heartbeats(client: &Client) -> ApiResult {
    // A narrowed role may allow no expectations.
    let directories =
        Directories { required: &[model::HEARTBEATS_DIR, model::MACHINES_DIR], optional: &[EXPECTED_DIR] };
    let snapshot = Snapshot::load_scope(client, directories, Scope::heartbeats(None)).await?;
    let live = list_heartbeats(client, None).await.map_err(ApiError::unavailable)?.heartbeats;
    let mut succeeded = BTreeMap::<_, Vec<_>>::new();
    for ((name, source), _) in
        snapshot.receipts.all_valid().filter(|(_, it)| it.status == 0 && !it.is_placeholder)
    {
        succeeded.entry(name).or_default().extend(source.machine().map(|id| (id, ExpectationState::OnTime)));
    }
    let expected = expectation_statuses(&snapshot).into_iter().map(|it| {
        let mut machines = BTreeMap::from_iter(succeeded.get(&it.name).into_iter().flatten().copied());
        machines.extend(
            it.failures.iter().filter_map(|(source, _)| Some((source.machine()?, ExpectationState::Failed))),
        );
        machines.extend(it.machines.iter().map(|(id, state)| (id, *state)));
        json!({
            "name": it.name,
            "state": it.state,
            "every_seconds": it.expectation.every_seconds,
            "at": it.expectation.calendar,
            "grace_seconds": it.expectation.grace_seconds,
            "instances": it.instances,
            "min": it.expectation.required_instances(),
            "machines": machines,
            "last": it.last_beat(),
        })
    });
    json_response(
        json!({ "expected": Vec::from_iter(expected), "live": Vec::from_iter(live.iter().map(heartbeat_json)) }),
    )
}

pub(crate) async fn show_patch_rollout(call: &ApiCall, client: &Client) -> ApiResult {
    let records =
        PatchRecords::new(client, &call.optional_param::<RebootGroup>("group")?.unwrap_or_default());
    let status = PatchStatus::read(&records).await.map_err(|error| match error {
        PatchRecordError::Store(cause) => ApiError::from(*cause),
        error => ApiError::conflict(error),
    })?;
    json_response(json!({ "machines": status.machines }))
}

pub(crate) async fn show_reboot_plan(call: &ApiCall, client: &Client) -> ApiResult {
    let group: RebootGroup = call.optional_param("group")?.unwrap_or_default();
    let until = wall_time().checked_add(REBOOT_PLAN_LOOKAHEAD).map_err(ApiError::unavailable)?;
    let RebootForecast { reboots, blocked, .. } =
        RebootForecast::read(client, &RebootRecords::new(client.clone(), group), false, until).await?;
    if reboots.is_empty() {
        return json_response(json!({ "turns": [] }));
    }
    let cluster = ClusterView::load_for_planning(client).await?;
    let simulate = move || {
        let drains = simulate_drains(cluster, &reboots);
        let turns = reboots.iter().zip(&drains).map(|(reboot, drain)| reboot.to_json(drain, &blocked));
        turns.collect::<Vec<_>>()
    };
    json_response(json!({ "turns": call.dashboard.run_blocking(simulate).await? }))
}
