//! What a run begins with, and what people change of it afterwards.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::New;
use crate::cli::Failure;
use crate::cli::unit::View;
use crate::client::{Client, ClientError, DeleteOptions, GetOptions, PutOptions};
use crate::clock::wall_time;
use crate::ids::MachineId;
use crate::model::budget::{self, Budget, Limit};
use crate::model::machine::metadata;
use crate::model::run::{KEPT_SECONDS, Progress, Run, RunId};
use crate::model::tree::Tree;
use crate::model::{Moment, machine_info};
use crate::schedule::budget as books;

/// How long machines that are back may take to say how a command fared, and how often that is looked for.
const PATIENCE: Duration = Duration::from_secs(20);
const LOOK: Duration = Duration::from_millis(200);

/// Writes down what is to be run: the machines hear of it by that.
pub(super) async fn begin(client: &Client, new: &New) -> Result<RunId, Failure> {
    if new.max_away == Some(Limit::Count(0)) {
        return Err(Failure::usage("--max-away 0: nobody could ever begin"));
    }
    if new.limit.is_some_and(|limit| limit < Duration::from_secs(1)) {
        return Err(Failure::usage("--limit: at least 1s"));
    }
    let view = View::load(client).await?;
    let machines = chosen(&view, new)?;
    // Of one that is away nobody knows whether its metadata would be asked for.
    let all_are_meant = new.machines.is_empty() && new.on.is_empty();
    let absent = if all_are_meant { view.absent.keys().cloned().collect() } else { BTreeSet::new() };
    if let Some(name) = &new.budget {
        expect_counted(client, name, &machines).await?;
    }
    let id =
        RunId::new(getrandom::u32().map_err(|error| Failure::new(format!("no random numbers: {error}")))?);
    let run = Run {
        command: new.command.clone(),
        since: Moment::new(wall_time()),
        by: who(),
        careful: new.max_away.is_some() || new.budget.is_some(),
        max_away: new.max_away,
        fail_fast: new.fail_fast,
        limit: new.limit.map(|limit| limit.as_secs()),
        user: new.as_user.clone(),
        stopped: false,
        machines,
        absent,
    };
    let folder =
        PutOptions { dir: true, ttl: Some(KEPT_SECONDS), prev_exist: Some(false), ..Default::default() };
    client.put(&id.folder(), &folder).await.map_err(Failure::new)?;
    create(client, &id.key(), serde_json::to_string(&run).map_err(Failure::new)?).await?;
    Ok(id)
}

/// Writes a key that nobody else writes. Whether that was done is found out if the answer is lost: whoever is told of a failure tries again, and
/// then the command would run twice.
async fn create(client: &Client, key: &str, value: String) -> Result<(), Failure> {
    let put = PutOptions { value: Some(value.clone()), prev_exist: Some(false), ..Default::default() };
    loop {
        match client.put(key, &put).await {
            Ok(_) => return Ok(()),
            Err(ClientError::UnknownOutcome { .. }) => {}
            Err(error) if error.is_exists() => {
                let found = client.get(key, &GetOptions::linearizable()).await.map_err(Failure::new)?;
                let is_ours = found.node.value.as_ref() == Some(&value);
                return if is_ours { Ok(()) } else { Err(Failure::new(error)) };
            }
            Err(error) => return Err(Failure::new(error)),
        }
    }
}

/// The machines that are meant.
fn chosen(view: &View, new: &New) -> Result<BTreeSet<MachineId>, Failure> {
    let mut chosen: BTreeSet<MachineId> = match new.machines.as_slice() {
        [] => view.machines.keys().cloned().collect(),
        named => named.iter().map(|name| view.find(name)).collect::<Result<_, _>>()?,
    };
    for text in &new.on {
        let pair = text.split_once('=').filter(|(key, value)| !key.is_empty() && !value.is_empty());
        let (key, value) = pair.ok_or_else(|| Failure::usage(format!("\"{text}\" is no KEY=VALUE")))?;
        let has = |id: &MachineId| {
            let settings = view.settings.get(id).cloned().unwrap_or_default();
            view.machines
                .get(id)
                .is_some_and(|info| metadata(info, &settings).get(key).is_some_and(|has| has == value))
        };
        chosen.retain(has);
    }
    if chosen.is_empty() {
        return Err(Failure::new(
            "there is no such machine: muster machine ls lists all, with their metadata",
        ));
    }
    Ok(chosen)
}

/// Refuses a budget that does not exist, or has nothing to say of the machines.
async fn expect_counted(client: &Client, name: &str, machines: &BTreeSet<MachineId>) -> Result<(), Failure> {
    let unknown =
        || Failure::new(format!("there is no budget called \"{name}\": muster budget ls lists all"));
    if !budget::is_name(name) {
        return Err(unknown());
    }
    let text = match client.get(&budget::budget(name), &GetOptions::linearizable()).await {
        Err(error) if error.is_not_found() => return Err(unknown()),
        found => found.map_err(Failure::new)?.node.value.unwrap_or_default(),
    };
    let budget: Budget = serde_json::from_str(&text)
        .map_err(|cause| Failure::new(books::BudgetError::Unreadable { name: name.into(), cause }))?;
    let cluster = books::survey(client).await.map_err(Failure::new)?;
    let counted = books::account(&cluster, name, &budget).members;
    let runs_there = |unit: &String| {
        let unit = unit.parse().ok();
        let homes = unit.and_then(|unit| cluster.running.get(&unit));
        homes.is_some_and(|homes| homes.iter().any(|home| machines.contains(home)))
    };
    if counted.iter().any(|what| machines.iter().any(|id| id.as_str() == what) || runs_there(what)) {
        return Ok(());
    }
    Err(Failure::new(format!("budget {name} counts none of these machines, and nothing that runs there")))
}

/// Whoever has asked, for people.
fn who() -> String {
    let user = nix::unistd::User::from_uid(nix::unistd::getuid()).ok().flatten();
    let user = user.map_or_else(|| nix::unistd::getuid().to_string(), |user| user.name);
    let host = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()).unwrap_or_default();
    format!("{user}@{host}")
}

/// A run as it is now.
pub(super) async fn progress(client: &Client, id: &RunId) -> Result<Progress, Failure> {
    parse_progress(&client.tree(&id.folder()).await.map_err(Failure::new)?, id)
}

fn parse_progress(tree: &Tree, id: &RunId) -> Result<Progress, Failure> {
    let files = tree.files.iter().map(|(key, file)| (key.as_str(), file.value.as_str()));
    Progress::read(files)
        .remove(id)
        .ok_or_else(|| Failure::new(format!("there is no run {id}: muster run ls lists all")))
}

/// Has everybody begin anew who has failed, or of whom nobody knows what came of it, and those begin that were absent and are back.
pub(super) async fn again(client: &Client, id: &RunId) -> Result<(), Failure> {
    let (progress, tree) = settled(client, id).await?;
    let unsuccessful = |outcome: &crate::model::run::Outcome| !outcome.is_success();
    let anew = progress.turns.iter().filter(|(machine, turn)| {
        // Of one that is away nobody knows whether it has ended.
        turn.outcome.as_ref().is_some_and(unsuccessful) && !progress.doubtful.contains(*machine)
    });
    let anew: Vec<&MachineId> = anew.map(|(machine, _)| machine).collect();
    let mut back = BTreeSet::new();
    for machine in &progress.run.absent {
        if is_present(client, machine).await? {
            back.insert(machine.clone());
        }
    }
    if anew.is_empty() && back.is_empty() && !progress.run.stopped {
        let away = if progress.doubtful.is_empty() {
            ""
        } else {
            " now: who was lost in the middle has to be back first"
        };
        return Err(Failure::new(format!("{id}: there is nobody who would begin anew{away}")));
    }
    change(client, id, |run| {
        run.stopped = false;
        run.absent.retain(|machine| !back.contains(machine));
        run.machines.extend(back.iter().cloned());
    })
    .await?;
    for key in anew.into_iter().flat_map(|machine| [id.turn(machine), id.given_up(machine)]) {
        // A newer record belongs to a concurrent retry; deleting it would run the command once more.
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

async fn is_present(client: &Client, machine: &MachineId) -> Result<bool, Failure> {
    match client.get(&machine_info(machine), &GetOptions::linearizable()).await {
        Ok(_) => Ok(true),
        Err(error) if error.is_not_found() => Ok(false),
        Err(error) => Err(Failure::new(error)),
    }
}

/// The run once all machines have said how they fared that were lost in the middle and are back.
async fn settled(client: &Client, id: &RunId) -> Result<(Progress, Tree), Failure> {
    let until = Instant::now() + PATIENCE;
    loop {
        let tree = client.tree(&id.folder()).await.map_err(Failure::new)?;
        let progress = parse_progress(&tree, id)?;
        let mut waits = false;
        for machine in &progress.doubtful {
            waits |= is_present(client, machine).await?;
        }
        if !waits {
            return Ok((progress, tree));
        }
        if Instant::now() > until {
            return Err(Failure::new(format!("{id}: it runs still on a machine that was lost for a while")));
        }
        sleep(LOOK).await;
    }
}

/// Lets nobody else begin, and ends the command where it runs.
pub(super) async fn stop(client: &Client, id: &RunId) -> Result<(), Failure> {
    let progress = progress(client, id).await?;
    if progress.is_over() && progress.doubtful.is_empty() {
        return Err(Failure::new(format!("{id} is over already")));
    }
    change(client, id, |run| run.stopped = true).await
}

async fn change(client: &Client, id: &RunId, how: impl Fn(&mut Run)) -> Result<(), Failure> {
    loop {
        let found = client.get(&id.key(), &GetOptions::linearizable()).await.map_err(Failure::new)?.node;
        let text = found.value.unwrap_or_default();
        let mut run: Run = serde_json::from_str(&text)
            .map_err(|error| Failure::new(format!("{} cannot be read: {error}", id.key())))?;
        how(&mut run);
        let value = Some(serde_json::to_string(&run).map_err(Failure::new)?);
        let put = PutOptions { value, prev_index: Some(found.modified_index), ..Default::default() };
        match client.put(&id.key(), &put).await {
            Ok(_) => return Ok(()),
            Err(error) if error.is_compare_failed() => {}
            // Done or not, it is the same again.
            Err(ClientError::UnknownOutcome { .. }) => {}
            Err(error) => return Err(Failure::new(error)),
        }
    }
}
