//! Changes machine settings: cordon, drain and metadata.

use std::time::Duration;

use super::find;
use crate::cli::Failure;
use crate::cli::unit::{DryRunArgs, drain};
use crate::client::Client;
use crate::registry::update_machine_settings;
use crate::schedule::ClusterState;

pub(super) async fn cordon(client: &Client, machines: &[String], cordon: bool) -> Result<(), Failure> {
    for (id, name) in find(client, machines).await? {
        let changed = update_machine_settings(client, &id, |settings| {
            std::mem::replace(&mut settings.cordon, cordon) != cordon
        });
        outln!(
            "{name}: {}",
            match (changed.await?, cordon) {
                (true, true) => "cordoned: it takes no new units, and keeps those that it has",
                (true, false) => "takes units again",
                (false, true) => "is cordoned already",
                (false, false) => "was not cordoned",
            }
        );
    }
    Ok(())
}

/// Moves all units off a machine and keeps it empty until [`undrain`]. Waits up to `patience`, or not at all if `None`.
pub(super) async fn drain_one(
    client: &Client,
    machine: &str,
    patience: Option<Duration>,
    caution: &DryRunArgs,
) -> Result<(), Failure> {
    let found = find(client, std::slice::from_ref(&machine.to_string())).await?;
    let Some((id, name)) = found.into_iter().next() else { return Ok(()) };
    let drained = |cluster: &mut ClusterState| {
        if let Some(machine) = cluster.machines.get_mut(&id) {
            machine.drained = true;
        }
    };
    if !caution.confirm(client, drained).await? {
        return Ok(());
    }
    let ask = async || {
        update_machine_settings(client, &id, |settings| !std::mem::replace(&mut settings.drain, true))
            .await?;
        Ok(())
    };
    let Some(patience) = patience else {
        ask().await?;
        outln!("{name}: is being drained");
        return Ok(());
    };
    let drained = drain(client, &id, patience, ask).await?;
    let moved = drained.moved.len();
    if drained.remaining.is_empty() && !drained.failed.is_empty() {
        let failed: Vec<&str> = drained.failed.iter().map(|(unit, _)| unit.as_str()).collect();
        return Err(Failure::new(format!(
            "{name} is drained, {moved} units run elsewhere, and {} left it and do not run: {} (muster unit status says why)",
            failed.len(),
            failed.join(" ")
        )));
    }
    if drained.remaining.is_empty() {
        outln!("{name}: drained, {moved} units run elsewhere; muster machine undrain lets them come again");
        return Ok(());
    }
    let left: Vec<String> = drained.remaining.iter().map(|(unit, why)| format!("{unit} ({why})")).collect();
    Err(Failure::new(format!(
        "{name} still runs {}: {}. It takes no new units, and these go as soon as there is another place for them; \
         muster machine undrain ends that",
        if left.len() == 1 { "1 unit".into() } else { format!("{} units", left.len()) },
        left.join(", ")
    )))
}

pub(super) async fn undrain(client: &Client, machines: &[String]) -> Result<(), Failure> {
    for (id, name) in find(client, machines).await? {
        let was =
            update_machine_settings(client, &id, |settings| std::mem::take(&mut settings.drain)).await?;
        outln!("{name}: {}", if was { "takes units again" } else { "was not drained" });
    }
    Ok(())
}

/// Overrides configured metadata: `KEY=VALUE` sets a value, `KEY=` hides it, `KEY-` restores it.
pub(super) async fn label(client: &Client, machine: &str, changes: &[String]) -> Result<(), Failure> {
    let mut parsed = Vec::new();
    for text in changes {
        let pair = match (text.split_once('='), text.strip_suffix('-')) {
            (Some((key, value)), _) => Some((key, Some(value))),
            (None, Some(key)) => Some((key, None)),
            (None, None) => None,
        };
        let is_good = |key: &str, value: Option<&str>| {
            !key.is_empty()
                && key.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c))
                && value.is_none_or(|value| !value.contains(['=', '"']) && !value.contains(char::is_control))
        };
        match pair.filter(|(key, value)| is_good(key, *value)) {
            Some(pair) => parsed.push(pair),
            None => {
                return Err(Failure::usage(format!(
                    "\"{text}\" is none of KEY=VALUE, KEY= (hides it) and KEY- (as configured)"
                )));
            }
        }
    }
    for (id, name) in find(client, std::slice::from_ref(&machine.to_string())).await? {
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
        outln!("{name}: set");
    }
    Ok(())
}
