//! Creates, retries and stops runs.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::NewRunArgs;
use crate::cli::Failure;
use crate::cli::commands::unit::ClusterView;
use crate::client::{Client, ClientError, DeleteOptions, GetOptions, PutOptions};
use crate::clock::wall_time;
use crate::ids::MachineId;
use crate::model::records::budget::{self, Budget, MaxUnavailable};
use crate::model::records::machine::effective_metadata;
use crate::model::records::run::{RUN_TTL_SECONDS, RunId, RunProgress, RunRecord};
use crate::model::tree::DirectoryTree;
use crate::model::{RecordTime, machine_info_key};
use crate::schedule::budget as books;

/// Maximum time that a retry of `muster run` waits for the previous attempt to end. It applies to machines that went
/// offline during that attempt and have reconnected.
const PREVIOUS_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Starts a command on the selected machines by writing a run record to the store. Returns the ID of the new run.
pub(super) async fn create_run(client: &Client, args: &NewRunArgs) -> Result<RunId, Failure> {
    if args.max_away == Some(MaxUnavailable::Count(0)) {
        return Err(Failure::usage(
            "invalid --max-away 0: expected at least 1, or the command could never start",
        ));
    }
    if args.limit.is_some_and(|limit| limit < Duration::from_secs(1)) {
        return Err(Failure::usage("invalid --limit: expected at least 1s"));
    }
    let view = ClusterView::load(client).await?;
    let machines = select_machines(&view, args)?;
    // Absent machines have no metadata to match, so they are included only if there is no filter.
    let selects_all = args.machines.is_empty() && args.on.is_empty();
    let absent = if selects_all { view.absent_machines.keys().cloned().collect() } else { BTreeSet::new() };
    if let Some(name) = &args.budget {
        require_budget_covers_machines(client, name, &machines).await?;
    }
    let id = RunId::new(
        crate::util::random::u32()
            .map_err(|error| Failure::new(format!("cannot generate a random run ID: {error}")))?,
    );
    let run = RunRecord {
        command: args.command.clone(),
        since: RecordTime::new(wall_time()),
        requested_by: crate::ops::current_user_at_host(),
        is_disruptive: args.max_away.is_some() || args.budget.is_some(),
        max_unavailable: args.max_away,
        fail_fast: args.fail_fast,
        timeout_seconds: args.limit.map(|limit| limit.as_secs()),
        user: args.as_user.clone(),
        stop_requested: false,
        machines,
        offline_machines: absent,
    };
    let dir_options =
        PutOptions { dir: true, ttl: Some(RUN_TTL_SECONDS), prev_exist: Some(false), ..Default::default() };
    client.put(&id.dir(), &dir_options).await?;
    create_key(client, &id.key(), serde_json::to_string(&run)?).await?;
    Ok(id)
}

/// Creates a key in the store, and retries if the response is lost. If a retry finds the key with the same value, the
/// first attempt succeeded, so the result is `Ok`. Reporting an error instead could lead the user to run the command a
/// second time.
async fn create_key(client: &Client, key: &str, value: String) -> Result<(), Failure> {
    let put = PutOptions { value: Some(value.clone()), prev_exist: Some(false), ..Default::default() };
    loop {
        match client.put(key, &put).await {
            Ok(_) => return Ok(()),
            Err(ClientError::UnknownOutcome { .. }) => {}
            Err(error) if error.is_already_exists() => {
                let found = client.get(key, &GetOptions::linearizable()).await?;
                let is_ours = found.node.value.as_ref() == Some(&value);
                return if is_ours { Ok(()) } else { Err(Failure::new(error)) };
            }
            Err(error) => return Err(Failure::new(error)),
        }
    }
}

fn select_machines(view: &ClusterView, args: &NewRunArgs) -> Result<BTreeSet<MachineId>, Failure> {
    let mut chosen: BTreeSet<MachineId> = match args.machines.as_slice() {
        [] => view.machines.keys().cloned().collect(),
        named => named.iter().map(|name| view.find_machine(name)).collect::<Result<_, _>>()?,
    };
    for text in &args.on {
        let pair = text.split_once('=').filter(|(key, value)| !key.is_empty() && !value.is_empty());
        let (key, value) =
            pair.ok_or_else(|| Failure::usage(format!("invalid metadata \"{text}\": expected KEY=VALUE")))?;
        let has = |id: &MachineId| {
            let settings = view.settings.get(id).cloned().unwrap_or_default();
            view.machines.get(id).is_some_and(|info| {
                effective_metadata(info, &settings).get(key).is_some_and(|has| has == value)
            })
        };
        chosen.retain(has);
    }
    if chosen.is_empty() {
        return Err(Failure::new(
            "no machine matches; run `muster machine ls` to list machines and their metadata",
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
) -> Result<(), Failure> {
    let unknown = || Failure::new(format!("budget \"{name}\" not found; run `muster budget ls`"));
    if !budget::is_name(name) {
        return Err(unknown());
    }
    let text = match client.get(&budget::record_key(name), &GetOptions::linearizable()).await {
        Err(error) if error.is_not_found() => return Err(unknown()),
        found => found?.node.value.unwrap_or_default(),
    };
    let budget: Budget = serde_json::from_str(&text)
        .map_err(|cause| Failure::new(books::BudgetError::Unreadable { name: name.into(), cause }))?;
    let cluster = books::read_cluster(client).await?;
    let budget::BudgetMembers { members: counted, adopted, .. } =
        books::budget_members(&cluster, name, &budget);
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
    Err(Failure::new(format!("budget {name} covers neither the selected machines nor their units")))
}

pub(super) async fn read_progress(client: &Client, id: &RunId) -> Result<RunProgress, Failure> {
    parse_progress(&client.read_tree(&id.dir()).await?, id)
}

fn parse_progress(tree: &DirectoryTree, id: &RunId) -> Result<RunProgress, Failure> {
    let files = tree.files.iter().map(|(key, file)| (key.as_str(), file.value.as_str()));
    RunProgress::parse_all(files)
        .remove(id)
        .ok_or_else(|| Failure::new(format!("run {id} not found; list runs with `muster run ls`")))
}

/// Runs the command again on the machines where it failed or its result is unknown. Also starts it on machines that were
/// offline and have returned.
pub(super) async fn retry_unsuccessful_machines(client: &Client, id: &RunId) -> Result<(), Failure> {
    let (progress, tree) = wait_for_previous_attempt(client, id).await?;
    let unsuccessful = |outcome: &crate::model::records::run::ExecutionOutcome| !outcome.is_success();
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
        return Err(Failure::new(format!("{id}: nothing to retry{hint}")));
    }
    update_run(client, id, |run| {
        run.stop_requested = false;
        run.offline_machines.retain(|machine| !returned.contains(machine));
        run.machines.extend(returned.iter().cloned());
    })
    .await?;
    delete_results(client, id, &tree, to_retry).await?;
    // Read again: machines keep skipping the run until its failures are deleted.
    let tree = client.read_tree(&id.dir()).await?;
    delete_results(client, id, &tree, parse_progress(&tree, id)?.skipped.iter().collect()).await
}

async fn delete_results(
    client: &Client,
    id: &RunId,
    tree: &DirectoryTree,
    machines: Vec<&MachineId>,
) -> Result<(), Failure> {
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
                errln!("muster: {key} has just changed; not retrying it")
            }
            Err(error) if !error.is_not_found() => return Err(Failure::new(error)),
            _ => {}
        }
    }
    Ok(())
}

async fn is_machine_present(client: &Client, machine: &MachineId) -> Result<bool, Failure> {
    match client.get(&machine_info_key(machine), &GetOptions::linearizable()).await {
        Ok(_) => Ok(true),
        Err(error) if error.is_not_found() => Ok(false),
        Err(error) => Err(Failure::new(error)),
    }
}

/// Waits until no reconnected machine is still executing the command of run `id`. A machine that went offline during
/// the run may have kept the command running. Returns the run's progress and its records in the store.
async fn wait_for_previous_attempt(
    client: &Client,
    id: &RunId,
) -> Result<(RunProgress, DirectoryTree), Failure> {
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
            return Err(Failure::new(format!(
                "{id}: cannot retry yet: the command is still running on a machine that was temporarily lost"
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Stops a run. The command is terminated where it is running, and is not started on the remaining machines.
pub(super) async fn stop_run(client: &Client, id: &RunId) -> Result<(), Failure> {
    let progress = read_progress(client, id).await?;
    if progress.is_finished() && progress.abandoned_but_running.is_empty() {
        return Err(Failure::new(format!("run {id} has already finished")));
    }
    update_run(client, id, |run| run.stop_requested = true).await
}

async fn update_run(client: &Client, id: &RunId, update: impl Fn(&mut RunRecord)) -> Result<(), Failure> {
    loop {
        let found = client.get(&id.key(), &GetOptions::linearizable()).await?.node;
        let text = found.value.unwrap_or_default();
        let mut run: RunRecord = serde_json::from_str(&text)
            .map_err(|error| Failure::new(format!("cannot parse {}: {error}", id.key())))?;
        update(&mut run);
        let value = Some(serde_json::to_string(&run)?);
        let put = PutOptions { value, prev_index: Some(found.modified_index), ..Default::default() };
        match client.put(&id.key(), &put).await {
            Ok(_) => return Ok(()),
            Err(error) if error.is_compare_failed() => {}
            // The write may have succeeded, but retrying is safe because `update` is idempotent.
            Err(ClientError::UnknownOutcome { .. }) => {}
            Err(error) => return Err(Failure::new(error)),
        }
    }
}
