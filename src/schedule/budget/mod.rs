//! Reads and updates the disruption budgets in the store. Before a caller takes units or machines down, it reserves
//! budget slots by compare-and-swap. The scheduler releases the slots when the units or machines are available again.
//!
//! The budget that every service has without a record is in `gate`, and `permits` enforces it.

mod dependents;
mod gate;
mod permits;
mod reboot_forecast;
mod services;
mod triggers;
pub(super) mod updates;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use futures_util::future::BoxFuture;
use tokio::sync::OnceCell;

use muster_base::clock::wall_time;
use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_base::util::text::abridged_list;
use muster_client::{Client, ClientError, RecordError, Swap};
use muster_cluster::{ClusterView, CopyKey, Directories, Health, Snapshot, StartStage};
use muster_model::groups::group_members;
use muster_model::records::budget::{
    BUDGETS_DIR, Budget, BudgetMembers, BudgetSlot, DisruptionCause, copy_member_name, parse_budget_key,
    record_key,
};
use muster_model::records::unit::{DesiredUnitState, UnitRecord};
use muster_model::records::update::is_surge_replica;
use muster_model::timer_services::timers_with_services;
use muster_model::tree::{DirectoryTree, VersionedValue};
use muster_model::withdrawal::LastCopyWait;
use muster_model::{
    ASSIGNMENTS_DIR, HEARTBEATS_DIR, MACHINE_SETTINGS_DIR, MACHINES_DIR, PLACEMENTS_DIR, REBOOT_DIR,
    RecordTime, UNITS_DIR,
};

use super::placement::planner::claims;

pub use dependents::with_slots_of_dependents;
pub use gate::{PlannedStep, ServiceGate};
pub(crate) use permits::has_move_request;
pub use permits::{PermitLedger, PermitProposal};

#[derive(Debug, thiserror::Error)]
pub enum BudgetError {
    /// The request would make more units or machines unavailable than the disruption budget allows.
    #[error("budget {name}: {why}")]
    Exhausted {
        name: String,
        /// Message that names the units and machines that are already unavailable.
        why: String,
    },
    /// The stored budget is invalid, perhaps after a manual edit.
    #[error(
        "budget {name} cannot be read: {cause}; run `muster budget set` to overwrite it or `muster budget rm` to \
         remove it"
    )]
    Unreadable { name: String, cause: serde_json::Error },
    #[error(transparent)]
    Update(RecordError),
    #[error("cannot read or change the budgets: {0}")]
    Store(#[from] ClientError),
}

impl BudgetError {
    /// Describes the error as the reason for a wait, with the way out.
    pub fn wait_reason(&self) -> String {
        match self {
            Self::Exhausted { name, .. } => {
                format!(
                    "{self}; repair what is down, or raise the limit with `muster budget set {name} --max-unavailable N`"
                )
            }
            _ => self.to_string(),
        }
    }
}

impl From<RecordError> for BudgetError {
    fn from(error: RecordError) -> Self {
        match error {
            RecordError::Store(cause) => Self::Store(cause),
            error => Self::Update(error),
        }
    }
}

pub fn parse_budget(name: &str, file: &VersionedValue) -> Result<Budget, BudgetError> {
    serde_json::from_str(&file.value).map_err(|cause| BudgetError::Unreadable { name: name.into(), cause })
}

/// Reads all budgets with their names.
pub async fn read_budgets(client: &Client) -> Result<Vec<(String, Budget)>, BudgetError> {
    let files = client.read_tree(BUDGETS_DIR).await?.files;
    let files = files.iter().filter_map(|(key, file)| Some((parse_budget_key(key)?, file)));
    files.map(|(name, file)| Ok((name.into(), parse_budget(name, file)?))).collect()
}

/// Returns the units and machines that a budget covers, and which of them are down.
pub fn budget_members(cluster: &ClusterView, name: &str, budget: &Budget) -> BudgetMembers {
    let mut coverage = BudgetMembers::default();
    let patterns = budget.unit_patterns();
    let timer_services = LazyCell::new(|| services_with_running_timer(cluster));
    for (unit, record) in cluster.units_to_schedule() {
        if !patterns.matches(unit) && !record.options.budgets.iter().any(|known| known == name) {
            continue;
        }
        if record.options.global {
            add_global_copies(&mut coverage, cluster, unit, record);
            continue;
        }
        // Skip the temporary replicas of `MaxSurge=`. Otherwise the budget could block removing them or reverting the
        // update.
        if is_surge_replica(&cluster.units, unit) {
            continue;
        }
        coverage.members.insert(unit.to_string());
        let availability = availability(cluster, unit);
        if availability != Availability::Available && !is_idle_on_purpose(cluster, unit, &timer_services) {
            coverage.down.insert(unit.to_string());
            coverage
                .unconfirmed
                .extend((availability == Availability::Unconfirmed).then(|| unit.to_string()));
        }
    }
    for adopted in &cluster.adopted {
        let named = adopted.record.iter().flat_map(|record| &record.budgets).any(|known| known == name);
        if named || patterns.matches(&adopted.unit) {
            let member = adopted.budget_member_name();
            coverage.down.extend((!adopted.is_healthy()).then(|| member.clone()));
            coverage.by_machine.entry(adopted.machine.to_string()).or_default().push(member.clone());
            coverage.members.insert(member);
        }
    }
    for (id, machine) in &cluster.machines {
        if budget.covers_machine(id, &machine.metadata) {
            coverage.members.insert(id.to_string());
        }
    }
    for id in &budget.known_machines {
        let machine = cluster.machines.get(id);
        if machine.is_none_or(|machine| budget.covers_machine(id, &machine.metadata)) {
            coverage.members.insert(id.to_string());
        }
        if machine.is_none() {
            coverage.down.insert(id.to_string());
        }
    }
    coverage
}

/// Adds each copy of a started global unit as a member of its own.
fn add_global_copies(
    coverage: &mut BudgetMembers,
    cluster: &ClusterView,
    unit: &UnitName,
    record: &UnitRecord,
) {
    let assignments =
        cluster.global_assignments(unit).filter(|_| record.desired == DesiredUnitState::Launched);
    for (id, assignment) in assignments {
        let member = copy_member_name(unit, id);
        if services::is_copy_idle_on_purpose(record, cluster.copy(unit, id), assignment.conditions.as_deref())
        {
            continue;
        }
        let availability = copy_availability(cluster, unit, record, id);
        coverage.down.extend((availability != Availability::Available).then(|| member.clone()));
        coverage.unconfirmed.extend((availability == Availability::Unconfirmed).then(|| member.clone()));
        coverage.by_machine.entry(id.to_string()).or_default().push(member.clone());
        coverage.global_copies.insert(member.clone(), id.clone());
        coverage.members.insert(member);
    }
}

/// How a unit counts in its budgets, from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Availability {
    /// The unit counts against its budgets. It needs no room to be disrupted, so a service that is broken everywhere blocks
    /// no drain.
    Down,
    /// The unit counts against its budgets, but may be serving. Disrupting it needs room, or an outage of the store would
    /// allow every disruption.
    Unconfirmed,
    Available,
}

/// Judges a started unit by the best of its copies.
fn availability(cluster: &ClusterView, unit: &UnitName) -> Availability {
    let Some(record) = cluster.units.get(unit).filter(|it| it.desired == DesiredUnitState::Launched) else {
        return Availability::Down;
    };
    let machines = cluster.copies.get(unit).into_iter().flat_map(BTreeMap::keys);
    machines.map(|id| copy_availability(cluster, unit, record, id)).max().unwrap_or(Availability::Down)
}

fn copy_availability(
    cluster: &ClusterView,
    unit: &UnitName,
    record: &UnitRecord,
    id: &MachineId,
) -> Availability {
    let status = cluster.copy(unit, id);
    let is_being_updated = status.lag.file && record.update.is_some();
    // A machine that reports an error may never catch up, and its old process serves meanwhile.
    let may_restart = (status.lag.request || status.lag.placement) && !status.has_error;
    let is_among =
        |copies: &BTreeSet<CopyKey>| !copies.is_empty() && copies.contains(&(unit.clone(), id.clone()));
    match status.health {
        health if health.is_active() && is_among(&cluster.permitted) => Availability::Down,
        // The copy serves until it has its permit, which takes a slot.
        Health::Serving { .. } if is_among(&cluster.asking) && !status.is_withdrawn => {
            Availability::Available
        }
        _ if cluster.is_stopped_for_transfer(unit) => Availability::Down,
        _ if status.is_withdrawn || is_being_updated || claims::is_preempted_on(cluster, unit, id) => {
            Availability::Down
        }
        Health::Serving { .. } if !may_restart => Availability::Available,
        Health::Serving { .. } | Health::Starting(StartStage::Unchecked) | Health::Unknown => {
            Availability::Unconfirmed
        }
        Health::Starting(_) | Health::Finished | Health::Unhealthy | Health::Down(_) => Availability::Down,
    }
}

/// Returns whether stopping a unit may take it out of service, and therefore needs room in its budgets.
pub fn may_be_serving(cluster: &ClusterView, unit: &UnitName) -> bool {
    availability(cluster, unit) != Availability::Down
}

/// Returns whether a unit is idle on purpose: finished, a loaded job, stopped by a condition, or among `timer_services`.
fn is_idle_on_purpose<'a>(
    cluster: &ClusterView,
    unit: &UnitName,
    timer_services: &impl Deref<Target = BTreeSet<&'a UnitName>>,
) -> bool {
    match cluster.units.get(unit).map(|record| record.desired) {
        Some(DesiredUnitState::Launched) => {
            cluster.is_finished(unit)
                || cluster.job_states.get(unit).is_some_and(|(_, state)| !state.refused)
                || cluster.is_stopped_by_condition(unit)
        }
        Some(DesiredUnitState::Loaded) => timer_services.contains(unit),
        Some(DesiredUnitState::Inactive) | None => false,
    }
}

fn services_with_running_timer(cluster: &ClusterView) -> BTreeSet<&UnitName> {
    let timers = timers_with_services(&cluster.units);
    let running = timers.filter(|(timer, _)| availability(cluster, timer) == Availability::Available);
    running.map(|(_, service)| service).collect()
}

/// Returns the machines that match a disruption budget but are not in its `known_machines` yet.
pub fn newly_covered_machines(cluster: &ClusterView, budget: &Budget) -> Vec<MachineId> {
    let counted = cluster.machines.iter().filter(|(id, machine)| {
        budget.covers_machine(id, &machine.metadata) && !budget.known_machines.contains(*id)
    });
    counted.map(|(id, _)| id.clone()).collect()
}

/// The directories from which placements are planned, except for the budgets. If a user may not read the heartbeats that
/// have a TTL of their own, their units count as unconfirmed.
pub const PLANNING_DIRS: Directories<'static> = Directories {
    required: &[UNITS_DIR, PLACEMENTS_DIR, MACHINES_DIR, MACHINE_SETTINGS_DIR, REBOOT_DIR],
    optional: &[HEARTBEATS_DIR],
};

/// Reads the current cluster state from the store, without budgets.
pub async fn read_cluster(client: &Client) -> Result<ClusterView, ClientError> {
    let directories = Directories { optional: &[HEARTBEATS_DIR, ASSIGNMENTS_DIR], ..PLANNING_DIRS };
    Ok(ClusterView::new(Snapshot::load_permitted(client, directories).await?))
}

/// Reads the state that a [`ServiceGate`] needs outside the scheduler, to warn or to explain.
pub async fn read_cluster_for_gate(client: &Client) -> Result<ClusterView, ClientError> {
    let directories =
        Directories { optional: &[HEARTBEATS_DIR, ASSIGNMENTS_DIR, BUDGETS_DIR], ..PLANNING_DIRS };
    let cluster = ClusterView::new(Snapshot::load_permitted(client, directories).await?);
    Ok(ClusterView { may_declare_dead: true, ..cluster })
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
    check_slots_in(&read_cluster(client).await?, budgets, slots).map(drop)
}

/// Returns whether any of `budgets` needs a new slot.
pub(crate) fn check_slots_in(
    cluster: &ClusterView,
    budgets: impl IntoIterator<Item = (String, Budget)>,
    slots: &[BudgetSlot],
) -> Result<bool, BudgetError> {
    let mut needs_slot = false;
    for (name, mut budget) in budgets {
        needs_slot |= reserve_in_budget(cluster, &name, &mut budget, slots)?;
    }
    Ok(needs_slot)
}

/// Reads what keeps the scheduler from moving each of `units`: a budget, or another copy that must serve first.
pub async fn read_move_obstacles<'a>(
    client: &Client,
    units: impl IntoIterator<Item = &'a UnitName>,
) -> Result<BTreeMap<UnitName, String>, BudgetError> {
    let (budgets, cluster) = (read_budgets(client).await, read_cluster(client).await?);
    let budgets = match budgets {
        Err(error @ BudgetError::Unreadable { .. }) => {
            return Ok(units.into_iter().map(|unit| (unit.clone(), error.to_string())).collect_map());
        }
        budgets => budgets?,
    };
    let obstacle = |unit: &UnitName| {
        let members = group_members(&cluster.units, unit);
        let slots = budget_slots_for_stop(members.iter().copied(), "move");
        let refusal = budgets
            .iter()
            .find_map(|(name, budget)| reserve_in_budget(&cluster, name, &mut budget.clone(), &slots).err());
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

/// Reserves `slots` in the in-memory `budget`. Returns whether the budget has changed.
fn reserve_in_budget(
    cluster: &ClusterView,
    name: &str,
    budget: &mut Budget,
    slots: &[BudgetSlot],
) -> Result<bool, BudgetError> {
    budget.known_machines.extend(newly_covered_machines(cluster, budget));
    let covered = budget_members(cluster, name, budget);
    let all = with_slots_of_dependents(cluster, budget, &covered, slots);
    budget.reserve_slots(&covered, &all).map_err(|reason| {
        let dependents = abridged_list(all[slots.len()..].iter().map(|slot| slot.unit_or_machine.as_str()));
        let why =
            if dependents.is_empty() { reason } else { format!("{reason}; {dependents} would stop too") };
        BudgetError::Exhausted { name: name.into(), why }
    })
}

/// Returns the slots that a user's request to stop or restart `units` needs.
pub fn budget_slots_for_stop<'a>(
    units: impl IntoIterator<Item = &'a UnitName>,
    reason: &str,
) -> Vec<BudgetSlot> {
    let since = RecordTime::new(wall_time());
    let slot = |unit: &UnitName| BudgetSlot {
        unit_or_machine: unit.to_string(),
        cause: DisruptionCause::Stop,
        machine: None,
        since,
        reason: reason.into(),
    };
    units.into_iter().map(slot).collect()
}

/// Returns the slot that a planned step of one global copy needs.
pub(crate) fn budget_slot_for_copy(unit: &UnitName, id: &MachineId, reason: &str) -> BudgetSlot {
    BudgetSlot {
        unit_or_machine: copy_member_name(unit, id),
        cause: DisruptionCause::Move,
        machine: Some(id.clone()),
        since: RecordTime::new(wall_time()),
        reason: reason.into(),
    }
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
                    let cluster = cell.get_or_try_init(|| read_cluster(client)).await?;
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
