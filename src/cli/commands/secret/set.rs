//! `muster secret set`.

use std::ffi::OsString;
use std::io::{IsTerminal, Read};
use std::time::Duration;

use serde_json::json;
use tokio::time::Instant;

use crate::cli::commands::unit::{DEFAULT_TIMEOUT, WaitArgs, combine_failures, wait_for_states_and_updates};
use crate::cli::terminal::password;
use crate::cli::terminal::say::MessageStyle;
use crate::cli::{Failure, Format};
use crate::client::Client;
use crate::ids::{SecretName, UnitName};
use crate::model::records::secret::{MAX_SECRET_BYTES, SecretValue, SetSecretRequest};
use crate::ops::secret::{self, SecretStep};
use crate::ops::{ChangeOrigin, OpsError, UnitEffect, current_revision};
use crate::status::ClusterView;
use crate::status::progress::AwaitedUnitState;
use crate::status::secrets::is_selected;

const BUDGET_RETRY_DELAY: Duration = Duration::from_millis(500);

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
    #[arg(long, conflicts_with_all = ["no_block", "wait", "force"])]
    no_update: bool,

    #[command(flatten)]
    how: WaitArgs,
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
    if client.is_auth_enabled().await.is_ok_and(|is_enabled| !is_enabled) {
        errln!(
            "muster: warning: access control is off, so every client can read the secret; see `muster help access`"
        );
    }
    let steps = secret::plan_steps(&view, name);
    if format == Format::Json {
        let units = Vec::from_iter(steps.iter().filter(|it| it.1 != SecretStep::UpToDate).map(|it| &it.0));
        jsonln!(
            json!({"name": name, "version": version, "is_new": is_new, "machines": machines, "units": units})
        );
    }
    update_units(client, &view, steps, args).await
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

/// Updates the units in rounds, as many in each as the budgets allow. A round whose units fail is the last.
async fn update_units(
    client: &Client,
    view: &ClusterView,
    steps: Vec<(UnitName, SecretStep)>,
    args: &SetArgs,
) -> Result<(), Failure> {
    let (mut pending, mut goals, mut failures, mut skipped) =
        (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for (unit, step) in steps {
        match step {
            SecretStep::UpToDate => outln!("{unit}: up to date"),
            _ if args.no_update => {
                outln!("{unit}: keeps its version; repeat without --no-update to update it")
            }
            SecretStep::Submit { revision } => pending.push((unit, revision)),
            SecretStep::Follow { update_id } => {
                outln!(
                    "{unit}: the update was requested earlier; `muster unit resume {unit}` retries a failed one"
                );
                goals.push((unit, AwaitedUnitState::Started(update_id)));
            }
            SecretStep::Paused => {
                failures
                    .push(Failure::new(format!("{unit}: an update is paused; resume it or roll it back")));
                skipped.push(unit);
            }
        }
    }
    let caller = ChangeOrigin { ignores_budgets: args.how.force, ..ChangeOrigin::default() };
    let (mut last_progress, mut is_wait_reported) = (Instant::now(), false);
    loop {
        let has_time = last_progress.elapsed() < args.how.wait.unwrap_or(DEFAULT_TIMEOUT);
        for (unit, revision) in std::mem::take(&mut pending) {
            match secret::update_unit(client, view, &unit, revision, &caller).await {
                Ok(effect) => {
                    outln!("{unit}: {}", describe_effect(&effect, view, revision));
                    goals.extend(effect.goals());
                }
                Err(OpsError::OverBudget(reason)) if has_time => {
                    if !std::mem::replace(&mut is_wait_reported, true) {
                        errln!("{unit}: waiting for {reason}");
                    }
                    pending.push((unit, revision));
                }
                Err(error) => {
                    failures.push(match error {
                        OpsError::OverBudget(reason) => {
                            Failure::new(format!("{unit}: timed out: {reason}; use --force to override"))
                        }
                        other => other.into(),
                    });
                    skipped.push(unit);
                }
            }
        }
        let has_progress = !goals.is_empty();
        let waited = wait_for_states_and_updates(client, std::mem::take(&mut goals), args.how).await;
        if waited.is_err() || pending.is_empty() {
            failures.extend(waited.err());
            break;
        }
        last_progress = if has_progress { Instant::now() } else { last_progress };
        tokio::time::sleep(BUDGET_RETRY_DELAY).await;
    }
    let names =
        Vec::from_iter(skipped.iter().chain(pending.iter().map(|it| &it.0)).map(UnitName::as_str)).join(" ");
    failures.extend(
        (!names.is_empty())
            .then(|| Failure::new(format!("not updated: {names}; repeat the command to update them"))),
    );
    combine_failures(failures)
}

fn describe_effect(effect: &UnitEffect, view: &ClusterView, revision: u64) -> String {
    let action = if effect.starts_rolling_update() {
        "rolling update"
    } else if effect.restarts_several_copies(view) {
        "restarting all copies at once; replicas with Update=rolling restart in steps"
    } else if view.machine_running_unit(&effect.change.unit).is_some() {
        "restarting"
    } else {
        "gets the version at its next start"
    };
    match effect.before.as_ref().map(current_revision) == Some(revision) {
        true => action.into(),
        false => format!("{action}, with the unit file of the last healthy revision {revision}"),
    }
}
