//! Changes machine settings: cordon, drain and metadata.

use std::time::Duration;

use super::resolve_machines;
use crate::cli::Failure;
use crate::cli::commands::unit::{DryRunArgs, drain};
use crate::client::Client;
use crate::ops::update_machine_settings;
use crate::schedule::ClusterState;

pub(super) async fn set_cordon(client: &Client, machines: &[String], cordon: bool) -> Result<(), Failure> {
    for (id, name) in resolve_machines(client, machines).await? {
        let changed = update_machine_settings(client, &id, |settings| {
            std::mem::replace(&mut settings.cordon, cordon) != cordon
        });
        outln!(
            "{name}: {}",
            match (changed.await?, cordon) {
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
    let drained = |cluster: &mut ClusterState| {
        if let Some(machine) = cluster.machines.get_mut(&id) {
            machine.drained = true;
        }
    };
    if !dry_run.should_apply_change(client, drained).await? {
        return Ok(());
    }
    let request_drain = async || {
        update_machine_settings(client, &id, |settings| !std::mem::replace(&mut settings.drain, true))
            .await?;
        Ok(())
    };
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
        outln!("{name}: drained, {moved} unit(s) moved; run `muster machine undrain` to allow units again");
        return Ok(());
    }
    let remaining: Vec<String> =
        drained.remaining.iter().map(|(unit, reason)| format!("{unit} ({reason})")).collect();
    Err(Failure::new(format!(
        "{name} still runs {}: {}. The drain continues: the machine accepts no new units, and the remaining ones move \
         as soon as another machine is eligible; run `muster machine undrain` to cancel",
        if remaining.len() == 1 { "1 unit".into() } else { format!("{} units", remaining.len()) },
        remaining.join(", ")
    )))
}

pub(super) async fn undrain(client: &Client, machines: &[String]) -> Result<(), Failure> {
    for (id, name) in resolve_machines(client, machines).await? {
        let was_drained =
            update_machine_settings(client, &id, |settings| std::mem::take(&mut settings.drain)).await?;
        outln!("{name}: {}", if was_drained { "no longer drained" } else { "was not drained" });
    }
    Ok(())
}

/// Changes a machine's metadata. `KEY=VALUE` overrides the value from the machine's configuration, `KEY=` hides the
/// configured value, and `KEY-` removes the override.
pub(super) async fn update_labels(client: &Client, machine: &str, changes: &[String]) -> Result<(), Failure> {
    let mut parsed = Vec::new();
    for text in changes {
        let pair = match (text.split_once('='), text.strip_suffix('-')) {
            (Some((key, value)), _) => Some((key, Some(value))),
            (None, Some(key)) => Some((key, None)),
            (None, None) => None,
        };
        let is_valid = |key: &str, value: Option<&str>| {
            !key.is_empty()
                && key.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c))
                && value.is_none_or(|value| !value.contains(['=', '"']) && !value.contains(char::is_control))
        };
        match pair.filter(|(key, value)| is_valid(key, *value)) {
            Some(pair) => parsed.push(pair),
            None => {
                return Err(Failure::usage(format!(
                    "invalid label \"{text}\": expected KEY=VALUE, KEY= (hide the configured value) or KEY- (restore it)"
                )));
            }
        }
    }
    for (id, name) in resolve_machines(client, std::slice::from_ref(&machine.to_string())).await? {
        update_machine_settings(client, &id, |settings| {
            let before = settings.metadata.clone();
            for (key, value) in &parsed {
                match value {
                    Some(value) => drop(settings.metadata.insert(key.to_string(), value.to_string())),
                    None => drop(settings.metadata.remove(*key)),
                }
            }
            before != settings.metadata
        })
        .await?;
        outln!("{name}: metadata updated");
    }
    Ok(())
}
