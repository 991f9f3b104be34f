//! Changes machine settings: cordon, drain and metadata.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_client::Client;
use muster_ops::MachineChange;
use muster_ops::machine::is_metadata_key;
use muster_ops::placement::{drain_warnings, sticky_units_on};
use muster_ops::preview::load_cluster;

use super::resolve_machines;
use crate::Failure;
use crate::commands::unit::{DryRunArgs, drain};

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

/// Moves all units off a machine and keeps it empty until [`undrain`]. Waits up to `timeout`, or not at all if `None`.
pub(super) async fn drain_machine(
    client: &Client,
    machine: &str,
    timeout: Option<Duration>,
    dry_run: &DryRunArgs,
) -> Result<(), Failure> {
    let found = resolve_machines(client, std::slice::from_ref(&machine.to_string())).await?;
    let Some((id, name)) = found.into_iter().next() else { return Ok(()) };
    let change = MachineChange::Drain(true);
    let cluster = load_cluster(client).await?;
    for warning in drain_warnings(client, &cluster, &id).await? {
        errln!("muster: warning: {warning}");
    }
    if !dry_run.should_apply_change(client, |cluster| change.simulate(cluster, &id)).await? {
        return Ok(());
    }
    let request_drain = async || Ok(change.apply(client, &id).await.map(drop)?);
    let Some(timeout) = timeout else {
        request_drain().await?;
        outln!("{name}: draining");
        return Ok(());
    };
    let drained = drain(client, &id, timeout, request_drain).await?;
    let moved = drained.moved.len();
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
        let stays = match sticky_units_on(&cluster, &id).len() {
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
