//! Creates, retries and stops runs.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_util::bytes::Bytes;

use muster_base::clock::wall_time;
use muster_base::ids::MachineId;
use muster_base::util::concurrent::run_concurrently;
use muster_base::util::text::abridged_list;
use muster_client::{AgentClient, Client, DeleteOptions, PutOptions};
use muster_cluster::ClusterView;
use muster_config::ClientSettings;
use muster_model::records::budget::{self, MaxUnavailable};
use muster_model::records::machine::effective_metadata;
use muster_model::records::run::{RUN_INPUT_ROUTE, RUN_TTL_SECONDS, RunId, RunProgress, RunRecord};
use muster_model::tree::DirectoryTree;
use muster_model::{Key, RecordTime, machine_info_key};
use muster_schedule::disruption;

use super::OpsError;
use super::machine::parse_metadata_pair;
use super::unit::history::current_user_at_host;

/// Maximum time that a retry of `muster run` waits for the previous attempt to end. It applies to machines that went
/// offline during that attempt and have reconnected.
const PREVIOUS_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The flags of `muster run`.
#[derive(Default)]
pub struct NewRun {
    pub command: Vec<String>,
    pub machines: Vec<String>,
    /// `KEY=VALUE` pairs that the machines' metadata must all have.
    pub on: Vec<String>,
    pub max_away: Option<MaxUnavailable>,
    pub budget: Option<String>,
    pub fail_fast: bool,
    pub limit: Option<Duration>,
    pub as_user: Option<String>,
    pub input: Option<RunInput>,
}

/// A command's standard input, which goes to the agents without passing through the store.
pub struct RunInput {
    pub bytes: Bytes,
    pub settings: ClientSettings,
    pub local_id: Option<MachineId>,
}

impl RunInput {
    /// Sends the input to the present machines that `is_selected` accepts. Fails unless all of them have taken it.
    async fn deliver(
        &self,
        view: &ClusterView,
        id: &RunId,
        is_selected: impl Fn(&MachineId) -> bool,
    ) -> Result<(), OpsError> {
        let agents = &AgentClient::new(&self.settings, view.machine_infos(), self.local_id.clone())?;
        let route = &format!("{RUN_INPUT_ROUTE}{id}");
        let deliveries =
            view.machine_infos().filter(|(id, _)| is_selected(id)).map(|(machine, info)| async move {
                agents.put(machine, route, self.bytes.clone()).await.map_err(|reason| {
                    OpsError::Refused(format!(
                        "nothing was started: cannot send the input to {}: {reason}",
                        info.hostname
                    ))
                })
            });
        run_concurrently(deliveries.collect()).await.into_iter().collect()
    }
}

/// Starts a command on the selected machines by writing a run record to the store. Returns the ID of the new run.
pub async fn create_run(client: &Client, args: &NewRun) -> Result<RunId, OpsError> {
    if args.max_away == Some(MaxUnavailable::Count(0)) {
        return Err(OpsError::Usage(
            "invalid --max-away 0: expected at least 1, or the command could never start".into(),
        ));
    }
    if args.limit.is_some_and(|limit| limit < Duration::from_secs(1)) {
        return Err(OpsError::Usage("invalid --limit: expected at least 1s".into()));
    }
    let view = ClusterView::load(client).await?;
    let machines = select_machines(&view, &args.machines, &args.on)?;
    // Of an absent machine's metadata, only its labels are known.
    let filter = args.on.iter().map(|text| parse_metadata_pair(text)).collect::<Result<Vec<_>, _>>()?;
    let is_selected = |id: &&MachineId| {
        let label = |key| view.settings.get(*id)?.metadata.get(key);
        args.machines.is_empty() && filter.iter().all(|(key, value)| label(key) == Some(value))
    };
    let absent = view.absent_machines.keys().filter(is_selected).cloned().collect();
    if let Some(name) = &args.budget {
        require_budget_covers_machines(client, name, &machines).await?;
    }
    let id = RunId::new(
        muster_base::util::random::u32()
            .map_err(|error| OpsError::Refused(format!("cannot generate a random run ID: {error}")))?,
    );
    if let Some(input) = &args.input {
        self_selection_refusal(&view, args, &machines).map(OpsError::Refused).map_or(Ok(()), Err)?;
        input.deliver(&view, &id, |machine| machines.contains(machine)).await?;
    }
    let dir_options =
        PutOptions { dir: true, ttl: Some(RUN_TTL_SECONDS), prev_exist: Some(false), ..Default::default() };
    let index = client.put(&id.dir(), &dir_options).await?.index;
    let run = RunRecord {
        command: args.command.clone(),
        since: RecordTime::new(wall_time()),
        index,
        requested_by: current_user_at_host(),
        is_disruptive: args.max_away.is_some() || args.budget.is_some(),
        max_unavailable: args.max_away,
        fail_fast: args.fail_fast,
        timeout_seconds: args.limit.map(|limit| limit.as_secs()),
        user: args.as_user.clone(),
        stdin: args.input.is_some(),
        stop_requested: false,
        machines,
        offline_machines: absent,
    };
    // A lost reply must not read as a failure, after which the user would run the command a second time.
    client
        .update_record::<_, OpsError>(&Key::new(id.key()), |stored: Option<RunRecord>| {
            Ok(stored.is_none().then(|| run.clone()))
        })
        .await?;
    Ok(id)
}

/// Names the machines that would get the input only because of metadata that they announce themselves.
fn self_selection_refusal(
    view: &ClusterView,
    args: &NewRun,
    machines: &BTreeSet<MachineId>,
) -> Option<String> {
    let keys = Vec::from_iter(args.on.iter().filter_map(|text| Some(parse_metadata_pair(text).ok()?.0)));
    let is_labelled = |id: &MachineId| {
        keys.iter().any(|key| view.settings.get(id).is_some_and(|it| it.metadata.contains_key(key)))
    };
    let unlabelled = machines.iter().filter(|id| !is_labelled(id)).filter_map(|id| view.machine_info(id));
    let names = abridged_list(unlabelled.map(|info| info.hostname.as_str()));
    (args.machines.is_empty() && !keys.is_empty() && !names.is_empty()).then(|| {
        format!(
            "nothing was started: {names} would get the input because of metadata that any machine can announce; use \
             --machine, or set it with `muster machine label`"
        )
    })
}

pub(crate) fn select_machines(
    view: &ClusterView,
    names: &[String],
    on: &[String],
) -> Result<BTreeSet<MachineId>, OpsError> {
    let mut chosen: BTreeSet<MachineId> = match names {
        [] => view.machines.keys().cloned().collect(),
        named => named
            .iter()
            .map(|name| view.find_machine(name).map_err(OpsError::Refused))
            .collect::<Result<_, _>>()?,
    };
    for text in on {
        let (key, value) = &parse_metadata_pair(text)?;
        let has = |id: &MachineId| {
            let settings = view.settings.get(id).cloned().unwrap_or_default();
            view.machine_info(id).is_some_and(|info| {
                effective_metadata(info, &settings).get(key).is_some_and(|has| has == value)
            })
        };
        chosen.retain(has);
    }
    if chosen.is_empty() {
        return Err(OpsError::Refused(
            "no machine matches; run `muster machine ls` to list machines and their metadata".into(),
        ));
    }
    Ok(chosen)
}

/// Checks that the named disruption budget exists, and that it covers at least one of the selected machines or their
/// units.
async fn require_budget_covers_machines(
    client: &Client,
    name: &str,
    machines: &BTreeSet<MachineId>,
) -> Result<(), OpsError> {
    let unknown = || OpsError::Refused(format!("budget \"{name}\" not found; run `muster budget ls`"));
    if !budget::is_name(name) {
        return Err(unknown());
    }
    let budget = disruption::parse_budget(
        name,
        &client.read_value(&budget::record_key(name)).await?.ok_or_else(unknown)?,
    )?;
    let cluster = ClusterView::load_for_planning(client).await?;
    let budget::BudgetMembers { members: counted, by_machine: adopted, .. } =
        disruption::budget_members(&cluster, name, &budget);
    let runs_there = |unit: &String| {
        let unit = unit.parse().ok();
        let hosts = unit.and_then(|unit| cluster.running.get(&unit));
        hosts.is_some_and(|hosts| hosts.iter().any(|host| machines.contains(host)))
    };
    if machines.iter().any(|id| adopted.contains_key(id.as_str()))
        || counted.iter().any(|member| machines.iter().any(|id| id.as_str() == member) || runs_there(member))
    {
        return Ok(());
    }
    Err(OpsError::Refused(format!("budget {name} covers neither the selected machines nor their units")))
}

pub async fn read_progress(client: &Client, id: &RunId) -> Result<RunProgress, OpsError> {
    parse_progress(&client.read_tree(&id.dir()).await?, id)
}

fn parse_progress(tree: &DirectoryTree, id: &RunId) -> Result<RunProgress, OpsError> {
    let files = tree.files.iter().map(|(key, file)| (key.as_str(), file.value.as_str()));
    RunProgress::parse_all(files)
        .remove(id)
        .ok_or_else(|| OpsError::Refused(format!("run {id} not found; list runs with `muster run ls`")))
}

/// Runs the command again on the machines where it failed or its result is unknown. Also starts it on machines that were
/// offline and have returned. `notify` gets lines for the user.
pub async fn retry_unsuccessful_machines(
    client: &Client,
    id: &RunId,
    input: Option<RunInput>,
    notify: fn(&str),
) -> Result<(), OpsError> {
    let (progress, tree) = wait_for_previous_attempt(client, id).await?;
    let unsuccessful = |outcome: &muster_model::records::run::ExecutionOutcome| !outcome.is_success();
    let to_retry = progress.executions.iter().filter(|(machine, execution)| {
        // Skip machines that went offline during the run, because the command may still be running there.
        execution.outcome.as_ref().is_some_and(unsuccessful)
            && !progress.abandoned_but_running.contains(*machine)
    });
    let to_retry: Vec<&MachineId> = to_retry.map(|(machine, _)| machine).collect();
    let mut returned = BTreeSet::new();
    for machine in &progress.run.offline_machines {
        if is_machine_present(client, machine).await? {
            returned.insert(machine.clone());
        }
    }
    let can_resume = !progress.skipped.is_empty() && !progress.has_failed_fast();
    if to_retry.is_empty() && returned.is_empty() && !can_resume && !progress.run.stop_requested {
        let hint = if progress.abandoned_but_running.is_empty() {
            ""
        } else {
            " yet; machines that were lost during the run must come back first"
        };
        return Err(OpsError::Refused(format!("{id}: nothing to retry{hint}")));
    }
    let needs_input = |machine: &MachineId| {
        let is_unstarted =
            progress.run.machines.contains(machine) && !progress.executions.contains_key(machine);
        is_unstarted || to_retry.contains(&machine) || returned.contains(machine)
    };
    match (input, progress.run.stdin) {
        (Some(input), true) => input.deliver(&ClusterView::load(client).await?, id, needs_input).await?,
        (None, true) => {
            return Err(OpsError::Usage(format!(
                "run {id} had input, which is not stored; send it again with --stdin"
            )));
        }
        (Some(_), false) => return Err(OpsError::Usage(format!("run {id} was started without --stdin"))),
        (None, false) => {}
    }
    update_run(client, id, |run| {
        run.stop_requested = false;
        run.offline_machines.retain(|machine| !returned.contains(machine));
        run.machines.extend(returned.iter().cloned());
    })
    .await?;
    delete_results(client, id, &tree, to_retry, notify).await?;
    // Read again: machines keep skipping the run until its failures are deleted.
    let tree = client.read_tree(&id.dir()).await?;
    delete_results(client, id, &tree, parse_progress(&tree, id)?.skipped.iter().collect(), notify).await
}

async fn delete_results(
    client: &Client,
    id: &RunId,
    tree: &DirectoryTree,
    machines: Vec<&MachineId>,
    notify: fn(&str),
) -> Result<(), OpsError> {
    for key in machines
        .into_iter()
        .flat_map(|machine| [id.execution_key(machine), id.abandoned_execution_key(machine)])
    {
        // Delete the record only if it is unchanged. A newer record belongs to a concurrent retry, and deleting it would
        // run the command once more.
        let Some(file) = tree.files.get(&key) else { continue };
        let unchanged = DeleteOptions { prev_index: Some(file.modified_index), ..Default::default() };
        match client.delete(&key, &unchanged).await {
            Err(error) if error.is_compare_failed() => {
                notify(&format!("{key} has just changed; not retrying it"))
            }
            Err(error) if !error.is_not_found() => return Err(error.into()),
            _ => {}
        }
    }
    Ok(())
}

async fn is_machine_present(client: &Client, machine: &MachineId) -> Result<bool, OpsError> {
    Ok(client.read_value(&machine_info_key(machine)).await?.is_some())
}

/// Waits until no reconnected machine is still executing the command of run `id`. A machine that went offline during
/// the run may have kept the command running. Returns the run's progress and its records in the store.
async fn wait_for_previous_attempt(
    client: &Client,
    id: &RunId,
) -> Result<(RunProgress, DirectoryTree), OpsError> {
    let deadline = Instant::now() + PREVIOUS_ATTEMPT_TIMEOUT;
    loop {
        let tree = client.read_tree(&id.dir()).await?;
        let progress = parse_progress(&tree, id)?;
        let mut waits = false;
        for machine in &progress.abandoned_but_running {
            waits |= is_machine_present(client, machine).await?;
        }
        if !waits {
            return Ok((progress, tree));
        }
        if Instant::now() > deadline {
            return Err(OpsError::Refused(format!(
                "{id}: cannot retry yet: the command is still running on a machine that was temporarily lost"
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Stops a run. The command is terminated where it is running, and is not started on the remaining machines.
pub async fn stop_run(client: &Client, id: &RunId) -> Result<(), OpsError> {
    let progress = read_progress(client, id).await?;
    if progress.is_finished() && progress.abandoned_but_running.is_empty() {
        return Err(OpsError::Refused(format!("run {id} has already finished")));
    }
    update_run(client, id, |run| run.stop_requested = true).await
}

async fn update_run(client: &Client, id: &RunId, edit: impl Fn(&mut RunRecord)) -> Result<(), OpsError> {
    let update = |run: Option<RunRecord>| {
        let mut run = run.ok_or_else(|| OpsError::Refused(format!("run {id} not found")))?;
        edit(&mut run);
        Ok(Some(run))
    };
    client.update_record(&Key::new(id.key()), update).await.map(drop)
}
