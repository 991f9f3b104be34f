//! Changes machine settings: cordon, drain and metadata.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use muster_base::ids::MachineId;
use muster_client::Client;
use muster_cluster::ClusterView;
use muster_config::ClientSettings;
use muster_ops::MachineChange;
use muster_ops::machine::is_metadata_key;
use muster_ops::placement::{drain_warnings, sticky_units_on};
use muster_ops::preview::{PlanPreview, actions_caused_by_change};

use super::resolve_machines;
use crate::Failure;
use crate::commands::unit::require_data::DataArgs;
use crate::commands::unit::{DrainResult, DryRunArgs, Transfers, drain};
use crate::terminal::consent::Consent;

pub(super) async fn set_cordon(client: &Client, machines: &[String], cordon: bool) -> Result<(), Failure> {
    for (id, name) in resolve_machines(client, machines).await? {
        let changed = MachineChange::Cordon(cordon).apply(client, &id).await?;
        outln!(
            "{name}: {}",
            match (changed, cordon) {
                (true, true) => "cordoned; no new units will be placed on it, existing units stay",
                (true, false) => "uncordoned",
                (false, true) => "already cordoned",
                (false, false) => "was not cordoned",
            }
        );
    }
    Ok(())
}

#[derive(clap::Args, Debug)]
pub(super) struct DrainArgs {
    /// Host name, machine-id, or a prefix of either
    machine: String,
    /// Also move each sticky group, one at a time, as `muster unit move --with-data` does
    #[arg(long)]
    with_data: bool,
    /// Change nothing and exit with 1 if a sticky unit would leave a volume on a host path behind, or all its paths
    #[arg(long, requires = "with_data")]
    require_data: bool,
    /// How long to wait for the units to move, such as 10m [default: 5m, and as long as data is copied]
    #[arg(long, value_parser = humantime::parse_duration, value_name = "TIME")]
    wait: Option<Duration>,
    /// Do not wait
    #[arg(long, conflicts_with = "wait")]
    no_block: bool,
    #[command(flatten)]
    caution: DryRunArgs,
    #[command(flatten)]
    consent: Consent,
}

impl DrainArgs {
    /// Returns the arguments of `muster machine drain ID --with-data`.
    pub(super) fn with_data(id: &MachineId) -> Self {
        Self {
            machine: id.to_string(),
            with_data: true,
            require_data: false,
            wait: None,
            no_block: false,
            caution: DryRunArgs::default(),
            consent: Consent::default(),
        }
    }
}

const DEFAULT_DRAIN_TIMEOUT: Duration = Duration::from_secs(300);

/// Moves all units off a machine and keeps it empty until [`undrain`].
pub(super) async fn drain_machine(
    client: &Client,
    settings: &ClientSettings,
    args: &DrainArgs,
) -> Result<(), Failure> {
    let found = resolve_machines(client, std::slice::from_ref(&args.machine)).await?;
    let Some((id, name)) = found.into_iter().next() else { return Ok(()) };
    let change = MachineChange::Drain(true);
    let cluster = ClusterView::load_for_planning(client).await?;
    for warning in drain_warnings(&cluster, &id, args.with_data) {
        errln!("muster: warning: {warning}");
    }
    let transfers = match args.with_data {
        true => Transfers::of_drain(client, settings, &cluster, &id).await?,
        false => Transfers::default(),
    };
    if !transfers.refusals.is_empty() && !args.caution.dry_run {
        let refusals = transfers.refusals.join("\nmuster: ");
        return Err(Failure::new(format!(
            "{refusals}\nmuster: nothing was changed, because not all data can leave {name}"
        )));
    }
    transfers.confirm(&cluster, &args.caution, DataArgs { require_data: args.require_data }, args.consent)?;
    let plan = async || {
        let actions = actions_caused_by_change(&cluster, |cluster| change.simulate(cluster, &id));
        Ok(transfers.add_to_plan(PlanPreview::new(&cluster, &actions)))
    };
    if !args.caution.print_or_verify_plan(plan).await? {
        return Ok(());
    }
    let request_drain = async || {
        change.apply(client, &id).await?;
        transfers.apply(client).await
    };
    if args.no_block {
        request_drain().await?;
        outln!("{name}: draining");
        return Ok(());
    }
    let deadline = args.wait.map(|wait| Instant::now() + wait);
    let drained = drain(client, &id, args.wait.unwrap_or(DEFAULT_DRAIN_TIMEOUT), request_drain).await?;
    let (moved_with_data, failures) = transfers.follow(client, deadline, args.caution.format()).await;
    if !failures.is_empty() {
        return Err(Failure::new(format!("not all data has left {name}:\n{}", failures.join("\n"))));
    }
    let staying = sticky_units_on(&cluster, &id).len().saturating_sub(moved_with_data);
    report_drain(&name, &drained, drained.moved.len() + moved_with_data, staying)
}

fn report_drain(name: &str, drained: &DrainResult, moved: usize, staying: usize) -> Result<(), Failure> {
    if drained.remaining.is_empty() && !drained.failed.is_empty() {
        let failed: Vec<&str> = drained.failed.iter().map(|(unit, _)| unit.as_str()).collect();
        return Err(Failure::new(format!(
            "{name} is drained: {moved} unit(s) moved, but {} failed to start elsewhere: {}; run `muster unit status` \
             on them for details",
            failed.len(),
            failed.join(" ")
        )));
    }
    if drained.remaining.is_empty() {
        let stays = match staying {
            0 => String::new(),
            count => format!(", {count} stay(s)"),
        };
        outln!(
            "{name}: drained, {moved} unit(s) moved{stays}; run `muster machine undrain` to allow units again"
        );
        return Ok(());
    }
    let remaining: Vec<String> =
        drained.remaining.iter().map(|(unit, reason)| format!("{unit} ({reason})")).collect();
    Err(Failure::new(format!(
        "{name} still runs {}: {}. The drain continues: the machine accepts no new units, and the remaining ones move \
         as soon as they can; run `muster machine undrain` to cancel",
        if remaining.len() == 1 { "1 unit".into() } else { format!("{} units", remaining.len()) },
        remaining.join(", ")
    )))
}

pub(super) async fn undrain(client: &Client, machines: &[String]) -> Result<(), Failure> {
    for (id, name) in resolve_machines(client, machines).await? {
        let was_drained = MachineChange::Drain(false).apply(client, &id).await?;
        outln!("{name}: {}", if was_drained { "no longer drained" } else { "was not drained" });
    }
    Ok(())
}

/// Changes a machine's metadata. `KEY=VALUE` overrides the value from the machine's configuration, `KEY=` hides the
/// configured value, and `KEY-` removes the override.
pub(super) async fn update_labels(client: &Client, machine: &str, changes: &[String]) -> Result<(), Failure> {
    let mut parsed = BTreeMap::new();
    for text in changes {
        let pair = match (text.split_once('='), text.strip_suffix('-')) {
            (Some((key, value)), _) => Some((key, Some(value))),
            (None, Some(key)) => Some((key, None)),
            (None, None) => None,
        };
        let is_valid = |key: &str, value: Option<&str>| {
            is_metadata_key(key)
                && value.is_none_or(|value| !value.contains(['=', '"']) && !value.contains(char::is_control))
        };
        match pair.filter(|(key, value)| is_valid(key, *value)) {
            Some((key, value)) => drop(parsed.insert(key.into(), value.map(Into::into))),
            None => {
                return Err(Failure::usage(format!(
                    "invalid label \"{text}\": expected KEY=VALUE, KEY= (hide the configured value) or KEY- (restore it)"
                )));
            }
        }
    }
    for (id, name) in resolve_machines(client, std::slice::from_ref(&machine.to_string())).await? {
        MachineChange::Metadata(parsed.clone()).apply(client, &id).await?;
        outln!("{name}: metadata updated");
    }
    Ok(())
}
