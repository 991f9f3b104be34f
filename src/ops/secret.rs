//! Sets a secret and updates its units. Each step is derived from the store, so repeating an interrupted change finishes it.

use muster_base::ids::{SecretName, UnitName};
use muster_client::{Client, ClientError};
use muster_cluster::view::update_status::{UpdateState, UpdateStatus};
use muster_cluster::{ClusterView, Health, MachineLookup};
use muster_model::records::secret::{
    SecretRecord, SecretSelection, SetSecretRequest, SetSecretResponse, is_reserved, record_key,
    versions_in_use,
};
use muster_model::records::unit::{DesiredUnitState, UnitRecord};
use muster_model::records::update::stable_version;
use muster_model::{lookup, replicas};
use muster_schedule::disruption::{budget_slots_for_stop, read_budgets, reserve_slots};
use muster_schedule::placement::planner::constraints::unmet_machine_constraint;

use super::budget::budget_excess;
use super::machine::{is_metadata_key, parse_metadata_pair};
use super::unit::pinning::check_values;
use super::unit::rollback::revision_file;
use super::{
    ChangeOrigin, ChangeRequest, OpsError, Plan, Replaces, UnitCommand, UnitEffect, current_revision,
    read_stored_unit_file, require_record,
};

/// Resolves `KEY=VALUE` pairs and the names of machines.
pub async fn resolve_selection(
    client: &Client,
    view: &ClusterView,
    labels: &[String],
    machines: &[String],
) -> Result<SecretSelection, OpsError> {
    let mut selection = SecretSelection::default();
    for text in labels {
        let (key, value) = parse_metadata_pair(text)?;
        if !is_metadata_key(&key) {
            return Err(OpsError::Usage(format!(
                "invalid label \"{text}\": a key has letters, digits, _, . and -"
            )));
        }
        selection.labels.entry(key).or_default().insert(value);
    }
    let known = MachineLookup::load(client, []).await?;
    for text in machines {
        let id = known.find_or_parse_id(text).map_err(|error| OpsError::Refused(error.to_string()))?;
        // A machine can announce any host name. The name with which it joined is beyond its reach.
        let admissions =
            view.snapshot.admissions.all_valid().filter(|(_, it)| it.machine.as_ref() == Some(&id));
        let joined_as: Vec<&str> = admissions.map(|(_, it)| it.hostname.as_str()).collect();
        if let Some(name) = joined_as.first()
            && joined_as.iter().all(|name| lookup::match_rank(&id, Some(name), text).is_none())
        {
            return Err(OpsError::Refused(format!(
                "the machine that calls itself {text} joined as \"{name}\"; if you mean it, give its ID {id}"
            )));
        }
        selection.machines.insert(id);
    }
    Ok(selection)
}

/// Fails if `selection` has none of the machines on which a started user of the secret could run.
pub fn require_machines_for_units(
    view: &ClusterView,
    name: &SecretName,
    selection: &SecretSelection,
) -> Result<(), OpsError> {
    for (unit, record) in view.units_to_schedule().filter(|(_, it)| it.options.secrets.contains_key(name)) {
        let mut options = record.options.clone();
        options.secrets.remove(name);
        let mut fitting = view
            .machines
            .iter()
            .filter(|(id, it)| unmet_machine_constraint(&options, id, it).is_none())
            .peekable();
        if fitting.peek().is_some() && !fitting.any(|(id, it)| selection.includes(id, &it.secrets.labels)) {
            return Err(OpsError::Refused(format!(
                "nothing was changed: no selected machine could run {unit}; only labels from `muster machine label` count; \
                 use --force to override"
            )));
        }
    }
    Ok(())
}

/// Fails for the secret of a notification channel, whose record would no longer match it.
pub fn require_unreserved(name: &SecretName) -> Result<(), OpsError> {
    if is_reserved(name) {
        return Err(OpsError::Usage(format!(
            "secret {name} is reserved for a notification channel; see `muster notify --help`"
        )));
    }
    Ok(())
}

/// Stores the value, unless a unit that uses the secret could not receive it.
pub async fn set_secret(
    client: &Client,
    view: &ClusterView,
    name: &SecretName,
    request: &SetSecretRequest,
) -> Result<SetSecretResponse, OpsError> {
    require_unreserved(name)?;
    request.value.check_size().map_err(OpsError::Refused)?;
    let new_shape = request.value.public_shape();
    let shape = |other: &SecretName| {
        if other == name {
            Some(new_shape)
        } else {
            Some(view.snapshot.secrets.valid(other)?.newest()?.shape)
        }
    };
    for (unit, record) in
        view.snapshot.units.all_valid().filter(|(_, it)| it.options.secrets.contains_key(name))
    {
        check_values(unit, &read_stored_unit_file(client, unit, &record.hash).await?, shape)
            .map_err(|error| OpsError::Refused(format!("{error}; nothing was changed")))?;
    }
    Ok(client.set_secret(name, request).await?)
}

/// Removes all versions of a secret, and returns whether there were any.
pub async fn remove_secret(client: &Client, name: &SecretName) -> Result<bool, ClientError> {
    // The answer alone cannot tell: a slow request is repeated on another member, which may find the secret removed.
    let before = match client.read_value(&record_key(name)).await {
        // The removal has the better message for a user who lacks the role.
        Err(error) if error.is_denied() => None,
        read => read?.and_then(|file| serde_json::from_str::<SecretRecord>(&file.value).ok()),
    };
    Ok(client.remove_secret(name).await? || before.is_some_and(|record| record.newest().is_some()))
}

/// The step that brings one unit to the newest version of a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SecretStep {
    /// Submit this revision with the newest secrets.
    Submit {
        revision: u64,
    },
    /// Like `Submit`, for a finished oneshot service, which would run again.
    Rerun {
        revision: u64,
    },
    /// An earlier command has begun this update.
    Follow {
        update_id: u64,
    },
    /// A new update would undo the user's pause.
    Paused,
    /// The unit has the newest version, and has failed.
    Failed,
    UpToDate,
}

/// Returns a step for each unit that uses the secret. Those that can revert come first.
pub fn plan_steps(view: &ClusterView, name: &SecretName) -> Vec<(UnitName, SecretStep)> {
    let users =
        view.snapshot.units.all_valid().filter(|(_, it)| versions_in_use(it).any(|(used, _)| used == name));
    let mut users = Vec::from_iter(users);
    users.sort_by_key(|(_, record)| {
        !record.options.update.as_ref().is_some_and(|policy| policy.reverts_on_failure())
    });
    users.into_iter().map(|(unit, record)| (unit.clone(), plan_step(view, unit, record, name))).collect()
}

fn plan_step(view: &ClusterView, unit: &UnitName, record: &UnitRecord, name: &SecretName) -> SecretStep {
    let newest = view.snapshot.secrets.valid(name).map(|it| it.version);
    let is_outdated = |pinned: Option<&Option<u64>>| pinned.is_some_and(|it| *it != newest);
    let pinned = record.options.secrets.get(name);
    let current = SecretStep::Submit { revision: current_revision(record) };
    let status = UpdateStatus::latest(view, unit).filter(|it| it.state != UpdateState::Done);
    let Some((status, request)) = status.zip(record.update.as_ref()) else {
        let should_run = record.desired == DesiredUnitState::Launched && !record.options.job.is_scheduled();
        let copies = replicas::copies(unit, Some(record), |it| view.is_stored(it));
        let states = copies.iter().flat_map(|copy| view.states_of(copy)).map(|(_, state)| state);
        let healths = Vec::from_iter(states.map(Health::of_report));
        let has_finished =
            copies.iter().any(|copy| view.is_finished(copy)) || healths.contains(&Health::Finished);
        let has_failed = healths.iter().any(|health| health.has_failed());
        return match is_outdated(pinned) {
            true if should_run && has_finished => SecretStep::Rerun { revision: current_revision(record) },
            true => current,
            false if should_run && has_failed => SecretStep::Failed,
            false => SecretStep::UpToDate,
        };
    };
    let stable_id = stable_version(request, view.updates.get(unit));
    let stable = request.previous.iter().find(|it| it.id == stable_id);
    let is_stable_outdated = is_outdated(stable.and_then(|it| it.options.secrets.get(name)));
    match status.stable_revision {
        // After a failed update the replicas run the last healthy file. The failed file must not return with the secret.
        Some(revision) if !status.failure.is_empty() && is_stable_outdated && pinned != Some(&newest) => {
            SecretStep::Submit { revision }
        }
        _ if is_outdated(pinned) && status.state == UpdateState::Paused => SecretStep::Paused,
        _ if is_outdated(pinned) => current,
        _ if is_stable_outdated => SecretStep::Follow { update_id: status.id },
        _ => SecretStep::UpToDate,
    }
}

/// Gives `unit` the file of `revision` with the newest secrets. Copies that restart outside a rolling update take budget slots.
///
/// # Errors
/// `OverBudget` if the slots are taken now, and `Stale` if the unit's file has changed since `view`.
pub async fn update_unit(
    client: &Client,
    view: &ClusterView,
    unit: &UnitName,
    revision: u64,
    caller: &ChangeOrigin,
) -> Result<UnitEffect, OpsError> {
    let file = Some(revision_file(client, unit, &require_record(client, unit).await?, revision).await?);
    let replaces = Replaces::Seen(view.snapshot.units.valid(unit).map(|it| it.hash.clone()));
    let change = ChangeRequest { unit: unit.clone(), request: UnitCommand::Submit, file, replaces };
    let plan = Plan::all_or_nothing(client, vec![change], caller.clone()).await?;
    plan.require_confirmed()?;
    let mut interrupted = plan.effects[0].interrupted_copies().to_vec();
    interrupted.retain(|copy| !caller.ignores_budgets && view.machine_running_unit(copy).is_some());
    let budgets = if interrupted.is_empty() { Vec::new() } else { read_budgets(client).await? };
    if !budgets.is_empty() {
        if let Some(excess) = budget_excess(view, &budgets, &interrupted) {
            return Err(OpsError::refused(unit, format!("{excess}; use --force to override")));
        }
        reserve_slots(client, &budget_slots_for_stop(&interrupted, "muster secret set")).await?;
    }
    plan.apply_one(client).await
}
