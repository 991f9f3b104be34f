//! Completes a message with causes from the store's journal, and with log lines.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use jiff::tz::TimeZone;
use tokio::time::timeout;

use muster_base::clock::wall_time;
use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_base::util::text::abridged_list;
use muster_client::{AgentClient, Client};
use muster_cluster::{ClusterView, EnrolledMachines, Scope};
use muster_config::ClientSettings;
use muster_model::records::machine::MachineInfo;
use muster_model::{CLUSTER_NAME_KEY, Key, RecordTime, machine_info_key};
use muster_status::problems::{Problem, ProblemKind, ProblemSubject, StoreHealth};
use muster_timeline::{self as timeline, EventKind, ExplanationSubject, TimelineEvent, TimelineQuery};

use super::ledger::Batch;
use super::message::{Details, Message};

/// Time after which a message goes out without a detail.
const DETAIL_TIMEOUT: Duration = Duration::from_secs(5);

/// Time after which a message about a lost quorum goes out without the names of the lost members. Their endpoints may be
/// tried first, and a survivor then waits 3 s for a quorum.
const LOST_MEMBERS_TIMEOUT: Duration = Duration::from_secs(12);

/// Limit on the causes, and on the logs, that are looked up for one message.
const MAX_LOOKUPS: usize = 3;
const MAX_MACHINE_EVENTS: usize = 5000;
const MAX_NAMED_MACHINES: usize = 4;
const LOG_LINES: usize = 8;
const MAX_DETAIL_BYTES: usize = 200;
const MAX_CLUSTER_NAME_BYTES: usize = 64;
pub(super) const DEFAULT_CLUSTER_NAME: &str = "muster";

fn shorten(text: &str, max_bytes: usize) -> String {
    text[..text.floor_char_boundary(max_bytes)].replace(char::is_control, " ")
}

/// Returns `None` if the store does not answer.
pub(super) async fn read_cluster_name(client: &Client) -> Option<String> {
    let tree = client.with_stale_reads().read_tree(CLUSTER_NAME_KEY).await.ok()?;
    let name = tree.files.get(CLUSTER_NAME_KEY).map(|file| file.value.trim()).filter(|name| !name.is_empty());
    Some(shorten(name.unwrap_or(DEFAULT_CLUSTER_NAME), MAX_CLUSTER_NAME_BYTES))
}

/// Builds the message for `batch`. Reads logs only if `log_access` is given.
pub(super) async fn build_message(
    client: &Client,
    log_access: Option<&ClientSettings>,
    batch: &Batch,
    cluster: &str,
) -> Message {
    let open = batch.incidents.values().filter(|incident| incident.ended.is_none());
    let mut problems: Vec<_> = open.filter_map(|incident| incident.topic.problem()).collect();
    problems.sort_by_key(|problem| (problem.severity, problem.kind));
    let has_history = |it: &&&Problem| {
        matches!(it.kind, ProblemKind::MachineUnreachable | ProblemKind::NoQuorum)
            || it.cause.is_none() && it.unit().is_some()
    };
    let notes = problems.iter().filter(has_history).take(MAX_LOOKUPS).map(|problem| async move {
        let limit =
            if problem.subject == ProblemSubject::Store { LOST_MEMBERS_TIMEOUT } else { DETAIL_TIMEOUT };
        let note = timeout(limit, describe_cause(client, problem)).await.ok()??;
        Some((problem.subject.clone(), note))
    });
    let copies = problems
        .iter()
        .filter(|it| it.cause.is_none())
        .filter_map(|it| Some((log_access?, &it.id, it.unit()?, it.machine.as_ref()?)));
    let logs = copies.take(MAX_LOOKUPS).map(|(settings, id, unit, machine)| async move {
        let lines = timeout(DETAIL_TIMEOUT, read_log(client, settings, unit, machine)).await;
        let lines = lines.unwrap_or_else(|_| Err("timed out".into()));
        (
            id.clone(),
            lines.unwrap_or_else(|error| {
                vec![shorten(&format!("cannot read the log: {error}"), MAX_DETAIL_BYTES)]
            }),
        )
    });
    let (notes, logs) = tokio::join!(join_all(notes), join_all(logs));
    let removed = timeout(DETAIL_TIMEOUT, removed_machines(client, batch)).await.unwrap_or_default();
    let details = Details {
        removed,
        notes: notes.into_iter().flatten().collect_map(),
        logs: logs.into_iter().collect_map(),
    };
    Message::compose(batch, &details, cluster, &wall_time().to_zoned_datetime(TimeZone::system()))
}

async fn removed_machines(client: &Client, batch: &Batch) -> Vec<ProblemSubject> {
    let ended = batch
        .incidents
        .values()
        .filter(|incident| incident.ended.is_some())
        .filter_map(|incident| incident.topic.problem());
    let mut subjects = Vec::from_iter(
        ended
            .filter(|problem| problem.kind == ProblemKind::MachineUnreachable)
            .map(|problem| problem.subject.clone()),
    );
    if !subjects.is_empty() {
        let enrolled = EnrolledMachines::load(client).await.unwrap_or_default();
        subjects
            .retain(|subject| matches!(subject, ProblemSubject::Machine(id) if enrolled.is_locked_out(id)));
    }
    subjects
}

/// Returns `None` if the journal has nothing to add, or the store keeps none.
async fn describe_cause(client: &Client, problem: &Problem) -> Option<String> {
    match &problem.subject {
        ProblemSubject::Store => {
            let client = client.with_stale_reads().with_timeout(LOST_MEMBERS_TIMEOUT);
            let (members, view) =
                tokio::join!(client.member_statuses(), ClusterView::load_units(&client, Scope::Everything));
            describe_lost_members(&StoreHealth::from_statuses(&members.ok()??), &view.unwrap_or_default())
        }
        ProblemSubject::Machine(id) => {
            let query = TimelineQuery {
                machine: Some(id.to_string()),
                limit: Some(MAX_MACHINE_EVENTS),
                ..Default::default()
            };
            describe_moves(&timeline::fetch(client, &query).await.ok()?.events, id)
        }
        ProblemSubject::Unit(unit) => {
            let why = timeline::fetch_explanation(client, &ExplanationSubject::Unit(unit.to_string()))
                .await
                .ok()?;
            // The first entry repeats the problem, and a start long ago explains nothing.
            let cause = why.causes.iter().skip(1).next_back()?;
            let is_telling = !matches!(
                cause.kind,
                EventKind::StartRequested | EventKind::UnitSubmitted | EventKind::JobTriggered
            );
            // Times of problems are cut to whole seconds.
            let is_earlier = problem.since.is_none_or(|since| RecordTime::new(cause.time) <= since);
            (is_telling && is_earlier)
                .then(|| format!("Before that, {}.", shorten(&cause.text, MAX_DETAIL_BYTES)))
        }
        _ => None,
    }
}

/// Names the members that do not answer, each with the units that its machine ran as far as `view` knows.
pub(super) fn describe_lost_members(store: &StoreHealth, view: &ClusterView) -> Option<String> {
    let sentences = store.members.iter().filter(|member| !member.is_reachable).map(|member| {
        let name = &member.name;
        let is_there = |id: &MachineId| {
            id.as_str() == name || view.machine_info(id).is_some_and(|it| it.hostname == *name)
        };
        let ran_there = view
            .reported_by
            .keys()
            .filter(|unit| view.states_of(unit).any(|(id, state)| is_there(id) && state.active.is_running()));
        match abridged_list(ran_there.map(|unit| unit.as_str())).as_str() {
            "" => format!("{name} does not answer."),
            units => format!("{name} does not answer; it ran {}.", shorten(units, MAX_DETAIL_BYTES)),
        }
    });
    Some(Vec::from_iter(sentences).join(" ")).filter(|text| !text.is_empty())
}

/// Says where units have gone since a machine became unreachable.
fn describe_moves(events: &[TimelineEvent], id: &MachineId) -> Option<String> {
    let lost = events.iter().rposition(|event| event.kind == EventKind::MachineLost)?;
    let moves = events[lost..]
        .iter()
        .filter(|it| it.kind == EventKind::UnitMoved && it.from_machine.as_deref() == Some(id.as_str()));
    let moves: BTreeMap<_, _> = moves
        .filter_map(|it| Some((it.unit.as_deref()?, it.hostname.as_deref().or(it.machine.as_deref())?)))
        .collect_map();
    let hosts = Vec::from_iter(moves.values().copied().collect::<BTreeSet<_>>());
    let hosts = match hosts.split_last()? {
        (only, []) => only.to_string(),
        (last, others) if hosts.len() <= MAX_NAMED_MACHINES => format!("{} and {last}", others.join(", ")),
        _ => format!("{} machines", hosts.len()),
    };
    let noun = if moves.len() == 1 { "unit" } else { "units" };
    Some(format!("{} {noun} moved to {}.", moves.len(), shorten(&hosts, MAX_DETAIL_BYTES)))
}

async fn read_log(
    client: &Client,
    settings: &ClientSettings,
    unit: &UnitName,
    machine: &MachineId,
) -> Result<Vec<String>, String> {
    let info = client.read_record(&Key::<MachineInfo>::new(machine_info_key(machine))).await;
    let info = info.map_err(|error| error.to_string())?.ok_or("the machine is unreachable")?.record;
    let agents = AgentClient::new(settings, [(machine, &info)], None).map_err(|error| error.to_string())?;
    let response = agents.get(machine, "tail", &[("unit", unit.to_string())]).await?.read_to_end().await?;
    let lines: Vec<String> = serde_json::from_str(&response).map_err(|error| error.to_string())?;
    Ok(lines[lines.len().saturating_sub(LOG_LINES)..]
        .iter()
        .map(|line| shorten(line, MAX_DETAIL_BYTES))
        .collect())
}
