//! Reads the budgets, and changes them by compare-and-swap.

use std::collections::BTreeMap;

use futures_util::future::BoxFuture;
use tokio::sync::OnceCell;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_client::{Client, Swap};
use muster_cluster::ClusterView;
use muster_model::groups::group_members;
use muster_model::records::budget::{BUDGETS_DIR, Budget, BudgetSlot, parse_budget_key, record_key};
use muster_model::tree::{DirectoryTree, VersionedValue};
use muster_model::withdrawal::LastCopyWait;

use super::slots::{BudgetError, budget_slots_for_stop, check_slots_in, reserve_in_budget};

pub fn parse_budget(name: &str, file: &VersionedValue) -> Result<Budget, BudgetError> {
    serde_json::from_str(&file.value).map_err(|cause| BudgetError::Unreadable { name: name.into(), cause })
}

/// Reads all budgets with their names.
pub async fn read_budgets(client: &Client) -> Result<Vec<(String, Budget)>, BudgetError> {
    let files = client.read_tree(BUDGETS_DIR).await?.files;
    let files = files.iter().filter_map(|(key, file)| Some((parse_budget_key(key)?, file)));
    files.map(|(name, file)| Ok((name.into(), parse_budget(name, file)?))).collect()
}

/// Reserves `slots` in each disruption budget that covers the affected units or machines. If one budget refuses, undoes
/// the reservations in the other budgets.
pub async fn reserve_slots(client: &Client, slots: &[BudgetSlot]) -> Result<(), BudgetError> {
    if slots.is_empty() {
        return Ok(());
    }
    let all = client.read_tree(BUDGETS_DIR).await?;
    let mut reserved = Vec::new();
    let shared = LazyClusterState { budgets: &all, cluster: OnceCell::new() };
    for name in budget_names(&all) {
        match update_budget(client, &name, slots, BudgetChange::Reserve(&shared)).await {
            Ok(added) => reserved.extend((!added.is_empty()).then_some((name, added))),
            Err(error) => {
                for (name, added) in reserved {
                    update_budget(client, &name, &added, BudgetChange::Release).await?;
                }
                return Err(error);
            }
        }
    }
    Ok(())
}

/// Checks that the disruption budgets have room for `slots`, without reserving them. Fails with the same errors as
/// [`reserve_slots`].
pub async fn check_slots(client: &Client, slots: &[BudgetSlot]) -> Result<(), BudgetError> {
    let budgets = if slots.is_empty() { Vec::new() } else { read_budgets(client).await? };
    if budgets.is_empty() {
        return Ok(());
    }
    check_slots_in(&ClusterView::load_for_planning(client).await?, budgets, slots).map(drop)
}

/// Reads what keeps the scheduler from moving each of `units`: a budget, or another copy that must serve first.
pub async fn read_move_obstacles<'a>(
    client: &Client,
    units: impl IntoIterator<Item = &'a UnitName>,
) -> Result<BTreeMap<UnitName, String>, BudgetError> {
    let (budgets, cluster) = (read_budgets(client).await, ClusterView::load_for_planning(client).await?);
    let budgets = match budgets {
        Err(error @ BudgetError::Unreadable { .. }) => {
            return Ok(units.into_iter().map(|unit| (unit.clone(), error.to_string())).collect_map());
        }
        budgets => budgets?,
    };
    let obstacle = |unit: &UnitName| {
        let members = group_members(&cluster.units, unit);
        let slots = budget_slots_for_stop(members.iter().copied(), "move");
        let refusal = check_slots_in(&cluster, budgets.clone(), &slots).err();
        let wait = || {
            members.iter().find_map(|member| cluster.last_copy_waits.get(*member)).map(LastCopyWait::reason)
        };
        let has_returned = || {
            let (placement, trial) = cluster.placements.get(unit).zip(cluster.trial(unit))?;
            let is_back = placement.machine.as_ref() == Some(&trial.from);
            is_back.then(|| format!("the return of {unit} ({})", placement.reason))
        };
        Some((unit.clone(), refusal.map(|error| error.wait_reason()).or_else(wait).or_else(has_returned)?))
    };
    Ok(units.into_iter().filter_map(obstacle).collect_map())
}

/// Returns the budget names in the budgets directory, ignoring nested keys.
pub fn budget_names(all: &DirectoryTree) -> Vec<String> {
    all.files.keys().filter_map(|key| parse_budget_key(key)).map(Into::into).collect()
}

/// Removes a machine that has left the cluster from all budgets.
pub async fn remove_machine(client: &Client, id: &MachineId) -> Result<(), BudgetError> {
    for name in budget_names(&client.read_tree(BUDGETS_DIR).await?) {
        update_budget(client, &name, &[], BudgetChange::RemoveMachine(id)).await?;
    }
    Ok(())
}

/// Cluster state that is read from the store once and then reused while slots are reserved in several disruption
/// budgets.
struct LazyClusterState<'a> {
    /// Copy of all disruption budgets. It must be read from the store before `cluster`.
    budgets: &'a DirectoryTree,
    cluster: OnceCell<ClusterView>,
}

impl LazyClusterState<'_> {
    /// Returns whether the disruption budget at `key` still has the same `modified_index` as its cached copy. A budget
    /// that has changed must not be checked against the cached cluster state, which may be out of date.
    fn is_budget_unchanged(&self, key: &str, modified_index: u64) -> bool {
        self.budgets.files.get(key).is_some_and(|file| file.modified_index == modified_index)
    }
}

#[derive(Clone, Copy)]
enum BudgetChange<'a> {
    Reserve(&'a LazyClusterState<'a>),
    Release,
    RemoveMachine(&'a MachineId),
}

/// Changes one budget by compare-and-swap. Returns the slots that it has added.
fn update_budget<'a>(
    client: &'a Client,
    name: &'a str,
    slots: &'a [BudgetSlot],
    change: BudgetChange<'a>,
) -> BoxFuture<'a, Result<Vec<BudgetSlot>, BudgetError>> {
    Box::pin(async move {
        let key = &record_key(name);
        // Repeating a change is safe, because a slot that exists is not reserved again.
        let decide = |found: Option<VersionedValue>| async move {
            let Some(found) = found else { return Ok((Swap::Keep, Vec::new())) };
            let mut budget = parse_budget(name, &found)?;
            let held = budget.reserved_slots.len();
            let changed = match change {
                BudgetChange::Reserve(shared) => {
                    // Read the cluster after the budget. If another client reserves a slot between the two reads, the
                    // compare-and-swap fails.
                    let fresh = OnceCell::new();
                    let cell = if shared.is_budget_unchanged(key, found.modified_index) {
                        &shared.cluster
                    } else {
                        &fresh
                    };
                    let cluster = cell.get_or_try_init(|| ClusterView::load_for_planning(client)).await?;
                    reserve_in_budget(cluster, name, &mut budget, slots)?
                }
                BudgetChange::Release => {
                    budget.reserved_slots.retain(|slot| !slots.contains(slot));
                    budget.reserved_slots.len() != held
                }
                BudgetChange::RemoveMachine(id) => {
                    let before = (budget.known_machines.len(), budget.reserved_slots.len());
                    budget.known_machines.retain(|known| known != id);
                    budget.reserved_slots.retain(|slot| slot.machine.as_ref() != Some(id));
                    (budget.known_machines.len(), budget.reserved_slots.len()) != before
                }
            };
            let added = budget.reserved_slots.get(held..).unwrap_or_default().to_vec();
            Ok((if changed { Swap::record(&budget) } else { Swap::Keep }, added))
        };
        client.compare_and_swap(key, decide).await
    })
}
