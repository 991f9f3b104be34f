//! `muster secret set`.

use std::ffi::OsString;
use std::io::{IsTerminal, Read};

use serde_json::json;

use muster_base::ids::{SecretName, UnitName};
use muster_client::Client;
use muster_cluster::view::secrets::{is_selected, restore_command};
use muster_cluster::view::update_status::{UpdateState, outdated_pending_copy};
use muster_cluster::{AwaitedUnitState, ClusterView};
use muster_model::records::secret::{MAX_SECRET_BYTES, SecretValue, SetSecretRequest};
use muster_ops::budget::wait_for_budgets;
use muster_ops::secret::{self, SecretStep};
use muster_ops::{ChangeOrigin, OpsError, UnitEffect, current_revision, read_update_status};

use crate::commands::unit::{DEFAULT_TIMEOUT, WaitArgs, combine_failures, wait_for_states_and_updates};
use crate::terminal::consent::Consent;
use crate::terminal::password;
use crate::terminal::say::MessageStyle;
use crate::{Failure, Format};

/// Store a new version of a secret and update the units that use it
///
/// Reads the value from standard input, byte for byte, or prompts for one line. The same value makes no new version, so
/// repeating the command is safe and finishes an interrupted one. Without --on, --machine and --all-machines, a secret
/// keeps its machines; a new secret is for all.
#[derive(clap::Args, Debug)]
pub(super) struct SetArgs {
    /// Name of the secret: letters, digits, -, _ and .
    #[arg(value_name = "SECRET")]
    name: SecretName,

    /// Refused, without the error message repeating it
    #[arg(hide = true)]
    value: Vec<OsString>,

    /// Select the machines that have these labels from `muster machine label`
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',')]
    on: Vec<String>,

    /// Select these machines
    #[arg(short, long, value_name = "MACHINE", value_delimiter = ',')]
    machine: Vec<String>,

    /// Select all machines again
    #[arg(long, conflicts_with_all = ["on", "machine"])]
    all_machines: bool,

    /// Only store the version; units keep theirs
    #[arg(long, conflicts_with_all = ["no_block", "wait", "rerun"])]
    no_update: bool,

    /// Also update oneshot services that have finished, which runs them again
    #[arg(long)]
    rerun: bool,

    #[command(flatten)]
    how: WaitArgs,
    #[command(flatten)]
    consent: Consent,
}

pub(super) async fn run(client: &Client, args: &SetArgs, format: Format) -> Result<(), Failure> {
    let name = &args.name;
    if args.value.iter().any(|word| word != "-") {
        return Err(Failure::usage(format!(
            "the value cannot be an argument, which all local users see; run `muster secret set {name}` for a prompt, or pass it on standard input"
        )));
    }
    let value = read_value(name)?;
    let view = ClusterView::load(client).await?;
    let selection = match args.all_machines || !args.on.is_empty() || !args.machine.is_empty() {
        true => Some(secret::resolve_selection(client, &view, &args.on, &args.machine).await?),
        false => None,
    };
    if let Some(selection) = selection.as_ref().filter(|_| !args.how.force) {
        secret::require_machines_for_units(&view, name, selection)?;
    }
    if client.is_auth_enabled().await.is_ok_and(|is_enabled| !is_enabled) {
        args.consent.confirm([format!(
            "Access control is off; see `muster help security`. Store {name} where every client can read it?"
        )])?;
    }
    let request = SetSecretRequest { value, selection };
    let version = secret::set_secret(client, &view, name, &request).await?.version;
    // The reply may be that of a repeated request, which finds its own version.
    let is_new = view.snapshot.secrets.valid(name).is_none_or(|before| before.version != version);
    let view = ClusterView::load(client).await?;
    let selection = view.snapshot.secrets.valid(name).map(|it| it.selection.clone()).unwrap_or_default();
    let machines = selection.describe(|id| view.machine_name(id));
    outln!(
        "{name}: {} version {version} (machines: {machines})",
        if is_new { "stored" } else { "same value as" }
    );
    if is_new && request.value.0.strip_suffix(b"\n").is_some_and(|line| !line.contains(&b'\n')) {
        errln!("muster: the value ends with a newline, which units receive too; `printf %s` writes none");
    }
    if !selection.is_all() && !view.machines.keys().any(|id| is_selected(&view, &selection, id)) {
        errln!(
            "muster: warning: no present machine is selected; only labels from `muster machine label` count"
        );
    }
    let steps = secret::plan_steps(&view, name);
    if format == Format::Json {
        let units = Vec::from_iter(steps.iter().filter(|it| it.1 != SecretStep::UpToDate).map(|it| &it.0));
        jsonln!(
            json!({"name": name, "version": version, "is_new": is_new, "machines": machines, "units": units})
        );
    }
    if steps.len() > 1 {
        outln!("{name}: used by {}", Vec::from_iter(steps.iter().map(|it| it.0.as_str())).join(" "));
    }
    update_units(client, &view, &steps, args).await
}

fn read_value(name: &SecretName) -> Result<SecretValue, Failure> {
    if std::io::stdin().is_terminal() {
        let line = password::prompt(&format!("Value of {name}: "), MessageStyle::Muster)?;
        // The second prompt also catches a pasted value of several lines.
        if !line.is_empty() && password::prompt("Repeat it: ", MessageStyle::Muster)? != line {
            return Err(Failure::new("the values differ; nothing was changed"));
        }
        return Ok(SecretValue(line.into()));
    }
    let mut value = Vec::new();
    let read = std::io::stdin().take(MAX_SECRET_BYTES as u64 + 1).read_to_end(&mut value);
    read.map_err(|error| Failure::new(format!("cannot read the value from standard input: {error}")))?;
    Ok(SecretValue(value))
}

/// Updates one unit after the other, so that a wrong value stops at the first.
async fn update_units(
    client: &Client,
    view: &ClusterView,
    steps: &[(UnitName, SecretStep)],
    args: &SetArgs,
) -> Result<(), Failure> {
    let (mut failures, mut skipped, mut outdated) = (Vec::new(), Vec::new(), Vec::new());
    for (unit, step) in steps {
        match step {
            SecretStep::UpToDate => match outdated_pending_copy(view, unit) {
                None => outln!("{unit}: up to date"),
                Some(copy) if args.no_update || args.how.no_block => outln!("{copy}"),
                Some(copy) => outdated.push(Failure::new(format!("{copy}; it may have the old value"))),
            },
            _ if args.no_update => {
                outln!("{unit}: keeps its version; repeat without --no-update to update it")
            }
            SecretStep::Rerun { .. } if !args.rerun => {
                outln!("{unit}: has finished and keeps its version; --rerun runs it again with the new one")
            }
            _ if !failures.is_empty() && !args.how.no_block => skipped.push(unit.as_str()),
            _ => failures.extend(take_step(client, view, unit, *step, args).await.err()),
        }
    }
    if !skipped.is_empty() {
        let names = skipped.join(" ");
        failures.push(Failure::new(format!(
            "not updated: {names}; repeat the command, with --no-block to go on despite failures. Only \
             `muster unit resume` retries a failed update"
        )));
    }
    if !failures.is_empty()
        && let Ok(now) = ClusterView::load(client).await
        && let Some(command) = steps.iter().find_map(|(unit, _)| restore_command(&now, unit))
    {
        failures.push(Failure::new(format!(
            "the new value stays the newest; retry it with `muster unit resume`, or go back with `{command}`"
        )));
    }
    failures.extend(outdated);
    combine_failures(failures)
}

async fn take_step(
    client: &Client,
    view: &ClusterView,
    unit: &UnitName,
    step: SecretStep,
    args: &SetArgs,
) -> Result<(), Failure> {
    let how = args.how;
    let goals = match step {
        SecretStep::Submit { revision } | SecretStep::Rerun { revision } => {
            let effect = submit_within_budgets(client, view, unit, revision, args).await?;
            outln!("{unit}: {}", describe_effect(&effect, view, revision));
            effect.goals()
        }
        SecretStep::Follow { update_id } => {
            outln!("{unit}: the update was requested earlier");
            vec![(unit.clone(), AwaitedUnitState::Started(update_id))]
        }
        SecretStep::Paused => {
            return Err(Failure::new(format!("{unit}: an update is paused; resume it or roll it back")));
        }
        SecretStep::Failed => {
            return Err(Failure::new(format!(
                "{unit}: has failed with this version; run `muster unit status {unit}`"
            )));
        }
        SecretStep::UpToDate => Vec::new(),
    };
    wait_for_states_and_updates(client, goals, how).await?;
    // The wait also ends at a canary, a pause or a condition. Success would tell a script that it may revoke the old value.
    let status = if how.no_block { None } else { read_update_status(client, unit).await? };
    match status.filter(|status| {
        status.is_blocked || matches!(status.state, UpdateState::Canary | UpdateState::Paused)
    }) {
        Some(status) => Err(Failure::new(format!(
            "{unit}: only {} of {} replicas have the new value, and the update waits for {}; repeat this command afterwards",
            status.updated, status.replicas, status.waiting_for
        ))),
        None => Ok(()),
    }
}

async fn submit_within_budgets(
    client: &Client,
    view: &ClusterView,
    unit: &UnitName,
    revision: u64,
    SetArgs { how, consent, .. }: &SetArgs,
) -> Result<UnitEffect, Failure> {
    let mut caller = ChangeOrigin { ignores_budgets: how.force, ..ChangeOrigin::default() };
    let patience = how.wait.unwrap_or(DEFAULT_TIMEOUT);
    loop {
        let update = async || {
            secret::update_unit(client, view, unit, revision, &caller).await.map_err(|it| (unit, it).into())
        };
        match wait_for_budgets(patience, |notice| errln!("{notice}"), update).await {
            Err(OpsError::Unconfirmed(questions)) => {
                consent.confirm(questions.iter().map(|it| format!("{unit}: {it}")))?
            }
            outcome => return Ok(outcome?),
        }
        caller.has_confirmed = true;
    }
}

fn describe_effect(effect: &UnitEffect, view: &ClusterView, revision: u64) -> String {
    let action = if effect.starts_rolling_update() {
        "rolling update"
    } else if effect.restarts_several_copies(view) {
        "restarting all copies at once"
    } else if view.machine_running_unit(&effect.change.unit).is_some() {
        "restarting"
    } else if effect.was_started() && effect.after.as_ref().is_some_and(|it| !it.options.job.is_scheduled()) {
        "starting"
    } else {
        "gets the version at its next start"
    };
    match effect.before.as_ref().map(current_revision) == Some(revision) {
        true => action.into(),
        false => format!("{action}, with the unit file of the last healthy revision {revision}"),
    }
}
