//! Extends the slots of a stop to the units that systemd stops with it.

use std::collections::BTreeSet;

use muster_base::ids::UnitName;
use muster_cluster::ClusterView;
use muster_model::groups::with_dependents;
use muster_model::records::budget::{
    Budget, BudgetMembers, BudgetSlot, DisruptionCause, copy_member_name, parse_copy_member_name,
};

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
    let is_global = |unit: &UnitName| cluster.units.get(unit).is_some_and(|record| record.options.global);
    let Some((unit, id)) = parse_copy_member_name(member) else {
        // Budgets refuse no order for all copies of a global unit.
        let unit = member.parse().ok().filter(|unit| !is_global(unit));
        return with_dependents(&cluster.units, unit).iter().map(ToString::to_string).collect();
    };
    let is_there =
        |other: &UnitName| cluster.copies.get(other).is_some_and(|copies| copies.contains_key(&id));
    let name =
        |other: UnitName| if is_global(&other) { copy_member_name(&other, &id) } else { other.to_string() };
    with_dependents(&cluster.units, [unit]).into_iter().filter(is_there).map(name).collect()
}
