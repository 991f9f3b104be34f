//! Changes of disruption budgets, and the rule for units that a new unit file interrupts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use muster_base::ids::UnitName;
use muster_client::{Client, ClientError, Swap};
use muster_cluster::ClusterView;
use muster_model::records::budget::{self, Budget, MaxUnavailable};
use muster_model::tree::VersionedValue;
use muster_schedule::disruption::{
    BudgetError, budget_members, budget_slots_for_stop, check_slots_in, may_be_serving,
    newly_covered_machines, parse_budget, read_budgets, with_slots_of_dependents,
};

use super::OpsError;

const RETRY_DELAY: Duration = Duration::from_millis(500);

pub(super) fn require_budget_name(name: &str) -> Result<(), OpsError> {
    let invalid =
        || OpsError::Usage(format!("invalid budget name \"{name}\": expected letters, digits, - and _"));
    budget::is_name(name).then_some(()).ok_or_else(invalid)
}

/// Creates or replaces a budget, and returns how many units and machines it covers. The budget keeps its slots, and also
/// its selectors if none is given.
pub async fn set_budget(
    client: &Client,
    name: &str,
    units: &[String],
    machine_metadata: &BTreeMap<String, String>,
    max_unavailable: MaxUnavailable,
) -> Result<usize, OpsError> {
    require_budget_name(name)?;
    let decide = |file: Option<VersionedValue>| async move {
        let (units, machine_metadata) = (units.to_vec(), machine_metadata.clone());
        let (machine_ids, known_machines, reserved_slots) = Default::default();
        let mut after =
            Budget { units, machine_metadata, machine_ids, max_unavailable, known_machines, reserved_slots };
        // An invalid budget is overwritten.
        if let Some(before) = file.and_then(|file| parse_budget(name, &file).ok()) {
            if after.units.is_empty() && after.machine_metadata.is_empty() {
                (after.units, after.machine_metadata) = (before.units, before.machine_metadata.clone());
            }
            // The machine filter is unchanged, so keep the machines that it matched earlier. An absent machine publishes
            // no metadata and would not match again.
            if after.machine_metadata == before.machine_metadata {
                after.known_machines = before.known_machines;
            }
            after.reserved_slots = before.reserved_slots;
        }
        let cluster = ClusterView::load_for_planning(client).await?;
        after.known_machines.extend(newly_covered_machines(&cluster, &after));
        Ok((Swap::record(&after), budget_members(&cluster, name, &after).members.len()))
    };
    client.compare_and_swap(&budget::record_key(name), decide).await
}

pub async fn budget_exists(client: &Client, name: &str) -> Result<bool, ClientError> {
    if !budget::is_name(name) {
        return Ok(false);
    }
    match client.get(&budget::record_key(name), &muster_client::GetOptions::linearizable()).await {
        Err(error) if error.is_not_found() => Ok(false),
        found => found.map(|_| true),
    }
}

/// Removes a budget, even if its key was replaced with a directory. Returns whether it existed.
pub async fn remove_budget(client: &Client, name: &str) -> Result<bool, ClientError> {
    Ok(budget::is_name(name) && client.delete_if_present(&budget::record_key(name), true).await?)
}

/// Repeats `attempt`, for up to `patience`, while it fails for a unit because a budget has no room or the store is away.
/// `notify` gets a line for the user.
pub async fn wait_for_budgets<'a, T>(
    patience: Duration,
    notify: fn(&str),
    attempt: impl AsyncFn() -> Result<T, Box<(&'a UnitName, OpsError)>>,
) -> Result<T, OpsError> {
    let (began, mut is_wait_reported) = (Instant::now(), false);
    loop {
        let is_late = began.elapsed() >= patience;
        let (unit, reason) = match attempt().await.map_err(|refusal| *refusal) {
            Err((unit, OpsError::OverBudget(reason))) if is_late => {
                return Err(OpsError::refused(unit, format!("timed out: {reason}; use --force to override")));
            }
            Err((unit, OpsError::OverBudget(reason))) => (unit, reason),
            Err((unit, OpsError::Store(error))) if error.is_unavailable() && !is_late => {
                (unit, error.to_string())
            }
            outcome => return outcome.map_err(|(_, error)| error),
        };
        if !std::mem::replace(&mut is_wait_reported, true) {
            notify(&format!("{unit}: waiting for {reason}"));
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Explains why the running ones among `units` cannot stop at once even if all slots of `budgets` are free.
pub(super) fn budget_excess(
    cluster: &ClusterView,
    budgets: &[(String, Budget)],
    units: &[UnitName],
) -> Option<String> {
    let slots = budget_slots_for_stop(units.iter().filter(|unit| may_be_serving(cluster, unit)), "");
    budgets.iter().filter(|_| !slots.is_empty()).find_map(|(name, budget)| {
        let covered = budget_members(cluster, name, budget);
        let slots = with_slots_of_dependents(cluster, budget, &covered, &slots);
        let running = BTreeSet::from_iter(slots.iter().map(|slot| slot.unit_or_machine.as_str()));
        let count =
            covered.members.difference(&covered.down).filter(|it| running.contains(it.as_str())).count();
        let limit = budget.max_unavailable.to_count(covered.members.len());
        (count > limit)
            .then(|| format!("{count} running unit(s) would stop at once, but budget {name} allows {limit}"))
    })
}

/// Fails if stopping all copies of these global `units` exceeds a budget. Such a stop takes no slots.
pub(super) async fn check_global_stops(client: &Client, units: &[&UnitName]) -> Result<(), OpsError> {
    let budgets = if units.is_empty() { Vec::new() } else { read_budgets(client).await.unwrap_or_default() };
    if budgets.is_empty() {
        return Ok(());
    }
    let cluster = match ClusterView::load_for_planning(client).await {
        Err(error) if error.is_denied() => return Ok(()),
        cluster => cluster?,
    };
    let excess = |(name, budget): &(String, Budget)| {
        let covered = budget_members(&cluster, name, budget);
        let copies = covered
            .members
            .difference(&covered.down)
            .filter_map(|member| budget::parse_copy_member_name(member));
        let count = copies.filter(|(unit, _)| units.contains(&unit)).count();
        let limit = budget.max_unavailable.to_count(covered.members.len());
        (count > limit)
            .then(|| format!("{count} copies would stop at once, but budget {name} allows {limit}"))
    };
    budgets.iter().find_map(excess).map(OpsError::OverBudget).map_or(Ok(()), Err)
}

/// Fails if interrupting `units` now exceeds a budget. Returns a warning if the user may not read the budgets.
pub(super) async fn check_interruption(
    client: &Client,
    units: &[UnitName],
) -> Result<Option<String>, OpsError> {
    let check = async {
        let budgets = if units.is_empty() { Vec::new() } else { read_budgets(client).await? };
        if budgets.is_empty() {
            return Ok(None);
        }
        let cluster = ClusterView::load_for_planning(client).await?;
        if let Some(excess) = budget_excess(&cluster, &budgets, units) {
            return Ok(Some(excess));
        }
        let slots = budget_slots_for_stop(units.iter().filter(|it| may_be_serving(&cluster, it)), "");
        check_slots_in(&cluster, budgets, &slots).map(|_| None)
    };
    match check.await {
        Ok(excess) => excess.map(OpsError::OverBudget).map_or(Ok(None), Err),
        Err(error @ BudgetError::Exhausted { .. }) => Err(error.into()),
        Err(BudgetError::Store(error)) if !error.is_denied() => Err(error.into()),
        Err(error) => Ok(Some(format!("the budgets were not checked: {error}"))),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    fn outage() -> OpsError {
        OpsError::Store(ClientError::Unavailable { attempts: Vec::new() })
    }

    /// Waits for an attempt that fails once with `error`.
    async fn wait_after(error: fn() -> OpsError, patience: Duration) -> Result<(), String> {
        let (unit, has_failed) = ("web.service".parse::<UnitName>().expect("a name"), Cell::new(false));
        let attempt = async || if has_failed.replace(true) { Ok(()) } else { Err((&unit, error()).into()) };
        wait_for_budgets(patience, |_| {}, attempt).await.map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn wait_outlasts_an_outage_of_the_store() {
        assert_eq!(wait_after(outage, Duration::MAX).await, Ok(()));
    }

    #[tokio::test]
    async fn timeout_advises_force_only_for_a_budget() {
        let over_budget = wait_after(|| OpsError::OverBudget("budget web".into()), Duration::ZERO).await;
        assert_eq!(over_budget, Err("web.service: timed out: budget web; use --force to override".into()));
        assert_eq!(wait_after(outage, Duration::ZERO).await, Err(outage().to_string()));
    }
}
