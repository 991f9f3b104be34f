//! Decides which slots a disruption needs, and whether a budget has room for them.

use std::collections::BTreeSet;

use muster_base::clock::wall_time;
use muster_base::ids::{MachineId, UnitName};
use muster_base::util::text::abridged_list;
use muster_client::{ClientError, RecordError};
use muster_cluster::ClusterView;
use muster_model::RecordTime;
use muster_model::groups::with_dependents;
use muster_model::records::budget::{
    Budget, BudgetMembers, BudgetSlot, DisruptionCause, copy_member_name, parse_copy_member_name,
};
use muster_model::records::unit::DesiredUnitState;
use muster_model::unitfile::trigger::is_trigger_unit;

use super::members::{budget_members, newly_covered_machines};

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

/// Returns the slots that a user's request to stop or restart `units` needs.
pub fn budget_slots_for_stop<'a>(
    units: impl IntoIterator<Item = &'a UnitName>,
    reason: &str,
) -> Vec<BudgetSlot> {
    let (cause, since) = (DisruptionCause::Stop, RecordTime::new(wall_time()));
    let slot =
        |unit_or_machine| BudgetSlot { unit_or_machine, cause, machine: None, since, reason: reason.into() };
    units.into_iter().map(ToString::to_string).map(slot).collect()
}

/// Returns the slot that a planned step of one copy needs. Only the copies of a global unit count separately.
pub(crate) fn budget_slot_for_copy(
    cluster: &ClusterView,
    unit: &UnitName,
    id: &MachineId,
    reason: &str,
) -> BudgetSlot {
    BudgetSlot {
        unit_or_machine: member_name(cluster, unit, id),
        cause: DisruptionCause::Move,
        machine: Some(id.clone()),
        since: RecordTime::new(wall_time()),
        reason: reason.into(),
    }
}

fn is_global(cluster: &ClusterView, unit: &UnitName) -> bool {
    cluster.units.get(unit).is_some_and(|record| record.options.global)
}

fn member_name(cluster: &ClusterView, unit: &UnitName, id: &MachineId) -> String {
    if is_global(cluster, unit) { copy_member_name(unit, id) } else { unit.to_string() }
}

/// Fails unless all `budgets` have room for `slots`. Returns whether any needs a new slot.
pub fn check_slots_in(
    cluster: &ClusterView,
    budgets: impl IntoIterator<Item = (String, Budget)>,
    slots: &[BudgetSlot],
) -> Result<bool, BudgetError> {
    budgets.into_iter().try_fold(false, |needs_slot, (name, mut budget)| {
        Ok(reserve_in_budget(cluster, &name, &mut budget, slots)? || needs_slot)
    })
}

/// Reserves `slots` in the in-memory `budget`. Returns whether the budget has changed.
pub(super) fn reserve_in_budget(
    cluster: &ClusterView,
    name: &str,
    budget: &mut Budget,
    slots: &[BudgetSlot],
) -> Result<bool, BudgetError> {
    budget.known_machines.extend(newly_covered_machines(cluster, budget));
    reserve_for_members(cluster, name, budget, &budget_members(cluster, name, budget), slots)
}

/// Like [`reserve_in_budget`], for a caller that knows the members. A refusal leaves the budget unchanged.
pub(super) fn reserve_for_members(
    cluster: &ClusterView,
    name: &str,
    budget: &mut Budget,
    covered: &BudgetMembers,
    slots: &[BudgetSlot],
) -> Result<bool, BudgetError> {
    let own = share_slots_of_triggers(cluster, covered, slots);
    let all = with_slots_of_dependents(cluster, budget, covered, &own);
    budget.reserve_slots(covered, &all).map_err(|reason| {
        let dependents = abridged_list(all[own.len()..].iter().map(|slot| slot.unit_or_machine.as_str()));
        let why =
            if dependents.is_empty() { reason } else { format!("{reason}; {dependents} would stop too") };
        BudgetError::Exhausted { name: name.into(), why }
    })
}

/// Returns `slots`, followed by one for each serving member of the budget that stops with one of them. The dependents of a
/// unit do not count if they alone exceed the budget, because no wait could make room for them.
pub fn with_slots_of_dependents(
    cluster: &ClusterView,
    budget: &Budget,
    covered: &BudgetMembers,
    slots: &[BudgetSlot],
) -> Vec<BudgetSlot> {
    let limit = budget.max_unavailable.to_count(covered.members.len()).max(1);
    let may_serve = |member: &String| {
        covered.members.contains(member)
            && (!covered.down.contains(member) || covered.unconfirmed.contains(member))
    };
    let (mut all, mut known) =
        (slots.to_vec(), BTreeSet::from_iter(slots.iter().map(|slot| slot.unit_or_machine.clone())));
    // A reboot or a run names every unit of its machine.
    for slot in
        slots.iter().filter(|slot| matches!(slot.cause, DisruptionCause::Move | DisruptionCause::Stop))
    {
        let mut stopping = members_that_stop(cluster, &slot.unit_or_machine);
        stopping.retain(may_serve);
        if stopping.len() <= limit {
            stopping.retain(|member| known.insert(member.clone()));
            all.extend(
                stopping.into_iter().map(|unit_or_machine| BudgetSlot { unit_or_machine, ..slot.clone() }),
            );
        }
    }
    all
}

/// Returns `member` and its dependents, by the names that they have in a budget.
fn members_that_stop(cluster: &ClusterView, member: &str) -> Vec<String> {
    let Some((unit, id)) = parse_copy_member_name(member) else {
        // Budgets refuse no order for all copies of a global unit.
        let unit = member.parse().ok().filter(|unit| !is_global(cluster, unit));
        return with_dependents(&cluster.units, unit).iter().map(ToString::to_string).collect();
    };
    let is_there =
        |other: &UnitName| cluster.copies.get(other).is_some_and(|copies| copies.contains_key(&id));
    with_dependents(&cluster.units, [unit])
        .into_iter()
        .filter(is_there)
        .map(|other| member_name(cluster, &other, &id))
        .collect()
}

/// Returns the service of a timer, or the unit that another trigger follows.
fn service_of<'a>(cluster: &'a ClusterView, trigger: &UnitName) -> Option<&'a UnitName> {
    let options = &cluster.units.get(trigger).filter(|_| is_trigger_unit(trigger))?.options;
    let is_placed =
        |service: &&UnitName| cluster.units.get(*service).is_some_and(|record| !record.options.global);
    options.job.service.as_ref().or(options.machine_of.first()).filter(is_placed)
}

/// Returns a name that is the same for a service and its triggers. For any other unit, it is the unit's own.
pub(super) fn trigger_set_name<'a>(cluster: &'a ClusterView, unit: &'a UnitName) -> &'a UnitName {
    let idle = cluster.units.get(unit).filter(|record| record.desired == DesiredUnitState::Loaded);
    let followed =
        idle.and_then(|record| record.options.machine_of.iter().find(|other| is_trigger_unit(other)));
    let unit = followed.unwrap_or(unit);
    service_of(cluster, unit).unwrap_or(unit)
}

/// Returns whether `unit` is a trigger whose service is already placed on `target`. It is of no use anywhere else.
pub(super) fn joins_its_service(cluster: &ClusterView, unit: &UnitName, target: &MachineId) -> bool {
    let placement = service_of(cluster, unit).and_then(|service| cluster.placements.get(service));
    placement.is_some_and(|placement| placement.machine.as_ref() == Some(target))
}

/// Leaves one slot in a budget for the move of a service and its triggers, because more might never fit.
fn share_slots_of_triggers(
    cluster: &ClusterView,
    coverage: &BudgetMembers,
    slots: &[BudgetSlot],
) -> Vec<BudgetSlot> {
    let moved_unit = |slot: &BudgetSlot| {
        let is_counted =
            slot.cause == DisruptionCause::Move && coverage.members.contains(&slot.unit_or_machine);
        slot.unit_or_machine.parse::<UnitName>().ok().filter(|_| is_counted)
    };
    let mut counted: BTreeSet<UnitName> = slots.iter().filter_map(moved_unit).collect();
    let is_needed = |slot: &&BudgetSlot| {
        moved_unit(slot)
            .and_then(|unit| service_of(cluster, &unit))
            .is_none_or(|service| counted.insert(service.clone()))
    };
    slots.iter().filter(is_needed).cloned().collect()
}
