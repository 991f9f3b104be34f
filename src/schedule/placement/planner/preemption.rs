//! Chooses the units to evict (the victims), so that a unit with `Preempt=yes` fits on a machine.
//!
//! A unit preempts only units of strictly lower priority, so preemptions cannot form a cycle. A plan only takes the
//! victims off their machine. The next plan places the waiting unit like any other, and before its victims because of its
//! priority. No write therefore depends on the success of another.

use std::cell::OnceCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::UnitName;
use muster_cluster::ClusterView;
use muster_model::options::resources::{Resource, ResourceAmounts};
use muster_model::records::unit::DesiredUnitState;

use super::machine_set::MachineSet;
use super::state::{PlannedUnit, Planner};
use crate::disruption::budget_members;
use crate::finished;

/// Maximum number of units that may preempt others in one plan. The limit bounds the planning time, because each search
/// for victims examines the units on all full machines.
const MAX_PREEMPTIONS_PER_PLAN: usize = 16;

/// The state of all preemption searches in one plan.
#[derive(Default)]
pub(crate) struct Preemptor<'a> {
    preemption_count: usize,
    /// All victims so far. They count as unavailable in the disruption budgets.
    victims: Vec<usize>,
    budgets: OnceCell<Vec<BudgetAllowance<'a>>>,
    colocated: OnceCell<BTreeSet<&'a UnitName>>,
    /// Cache of the searches that found no victims, each with the reason. Replicas with the same inputs reuse the
    /// result.
    failed_searches: BTreeMap<VictimSearchCacheKey, String>,
    /// For each unit whose search for victims has failed, the reason.
    pub obstacles: BTreeMap<usize, String>,
}

/// Cache key for a failed search for preemption victims. It holds all inputs that affect the result.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct VictimSearchCacheKey {
    group: Option<usize>,
    claim: ResourceAmounts,
    priority: i32,
    full_machines: MachineSet,
    copy_claim: ResourceAmounts,
    copies: MachineSet,
    updated_template: Option<UnitName>,
}

struct BudgetAllowance<'a> {
    name: &'a str,
    /// Names of the available units and machines that this disruption budget covers.
    available: BTreeSet<String>,
    /// Number of additional units or machines that this disruption budget allows to become unavailable.
    remaining: usize,
}

impl<'a> Preemptor<'a> {
    /// Chooses units to preempt so that the unplaced `unit` fits on a machine. Returns that machine and the victims. No
    /// other unit is placed on the machine in this plan.
    pub(crate) fn choose_preemption_for(
        &mut self,
        planner: &mut Planner<'a>,
        unit: usize,
    ) -> Option<(usize, Vec<usize>)> {
        let planned = &planner.units[unit];
        let options = &planned.record.options.resources;
        let may_preempt = options.preempt
            && planned.record.desired == DesiredUnitState::Launched
            && self.preemption_count < MAX_PREEMPTIONS_PER_PLAN
            && !planner.cluster.is_finished(planned.name);
        if !may_preempt {
            return None;
        }
        let full = planner.machines_ignoring_room(unit);
        full.first()?;
        let planned = &planner.units[unit];
        let key = VictimSearchCacheKey {
            group: planned.group,
            claim: options.claim,
            priority: options.priority,
            full_machines: full,
            copy_claim: planned.copy_claim,
            copies: planned.copies.clone(),
            updated_template: replica_template(planned),
        };
        let result = match self.failed_searches.get(&key) {
            Some(obstacle) => Err(obstacle.clone()),
            None => self.find_victims(planner, unit, &key.full_machines),
        };
        match result {
            Ok((machine, victims)) => {
                self.preemption_count += 1;
                self.victims.extend(&victims);
                planner.machines.schedulable.remove(machine);
                Some((machine, victims))
            }
            Err(obstacle) => {
                self.obstacles.insert(unit, obstacle.clone());
                self.failed_searches.insert(key, obstacle);
                None
            }
        }
    }

    /// Chooses one of the `full` machines and the units to preempt on it. Prefers the machine whose highest victim
    /// priority is lowest, and then the machine with the fewest victims.
    fn find_victims(
        &self,
        planner: &Planner<'a>,
        unit: usize,
        full: &MachineSet,
    ) -> Result<(usize, Vec<usize>), String> {
        if planner.cluster.budgets.is_none() {
            return Err("the disruption budgets cannot be read".into());
        }
        let (mut victims_by_machine, mut blocking_budget) = (BTreeMap::new(), None);
        for machine in full.iter() {
            match self.choose_victims_on(planner, unit, machine) {
                Ok(victims) => drop(victims_by_machine.insert(machine, victims)),
                Err(budget) => blocking_budget = blocking_budget.or(budget),
            }
        }
        let cost = |victims: &Vec<usize>| {
            (victims.iter().map(|victim| planner.units[*victim].priority()).max(), victims.len())
        };
        let lowest = victims_by_machine.values().map(cost).min();
        let cheapest = victims_by_machine.iter().filter(|(_, victims)| Some(cost(victims)) == lowest);
        let cheapest = cheapest.map(|(machine, _)| *machine).collect();
        let choice = planner.best_machine(unit, cheapest, &planner.machines_where_unit_failed(unit));
        choice.and_then(|choice| victims_by_machine.remove_entry(&choice.machine)).ok_or_else(|| {
            match blocking_budget {
                Some(name) => format!("blocked by budget {name}"),
                None => {
                    format!("units below Priority={} would not free enough", planner.units[unit].priority())
                }
            }
        })
    }

    /// Returns a minimal set of units to preempt on `machine` so that `unit` fits there with its group.
    ///
    /// Returns `Err(None)` if the preemptible units cannot free enough CPU and memory. Returns `Err(Some(name))` if
    /// they could, but the disruption budget `name` forbids stopping them.
    fn choose_victims_on(
        &self,
        planner: &Planner<'a>,
        unit: usize,
        machine: usize,
    ) -> Result<Vec<usize>, Option<&'a str>> {
        #[cfg(test)]
        super::rules::RULE_EVALUATIONS.set(super::rules::RULE_EVALUATIONS.get() + 1);
        let waiting = planner.unplaced_in_group(unit);
        let shortfalls =
            Resource::ALL.map(|resource| planner.resource_shortfall(&waiting, machine, resource));
        let is_lacking = |victims: &[usize], resource: Resource| {
            let freed = victims.iter().map(|victim| i128::from(planner.units[*victim].claim().get(resource)));
            freed.sum::<i128>() < shortfalls[resource as usize]
        };
        let is_enough = |victims: &[usize]| !Resource::ALL.into_iter().any(|it| is_lacking(victims, it));
        let candidates = self.preemptible_units_on(planner, unit, machine);
        if is_enough(&[]) || !is_enough(&candidates) {
            return Err(None);
        }
        let (mut victims, mut blocking_budget) = (Vec::new(), None);
        for candidate in candidates {
            let claim = planner.units[candidate].claim();
            if Resource::ALL.into_iter().any(|it| claim.get(it) > 0 && is_lacking(&victims, it)) {
                victims.push(candidate);
                if let Some(name) = self.exceeded_budget(planner, &victims) {
                    victims.pop();
                    blocking_budget = blocking_budget.or(Some(name));
                }
            }
        }
        if !is_enough(&victims) {
            return Err(blocking_budget);
        }
        // Spare each victim that is not needed because the others free enough. Try the highest priority first.
        for position in (0..victims.len()).rev() {
            let spared = victims.remove(position);
            if !is_enough(&victims) {
                victims.insert(position, spared);
            }
        }
        Ok(victims)
    }

    /// Returns the units on `machine` that `unit` may preempt, lowest priority first. Within a priority, stopped units
    /// come first, then the most recently placed. Omits sticky units, and those whose group or `MachineOf=` followers
    /// would have to stop too.
    fn preemptible_units_on(&self, planner: &Planner<'a>, unit: usize, machine: usize) -> Vec<usize> {
        let colocated = self.colocated.get_or_init(|| finished::colocated_units(planner.cluster));
        // Replicas of one template never preempt each other, or an update could exceed `MaxUnavailable=`.
        let template = replica_template(&planner.units[unit]);
        let may_give_way = |other: &usize| {
            let other = &planner.units[*other];
            other.priority() < planner.units[unit].priority()
                && other.record.options.resources.requires_free_resources()
                && other.stays_on_same_machine()
                && !colocated.contains(other.name)
                && !other.record.options.is_sticky()
                && (template.is_none() || replica_template(other) != template)
        };
        let mut candidates: Vec<usize> =
            planner.units_by_machine[machine].iter().copied().filter(may_give_way).collect();
        candidates.sort_by_key(|other| {
            let other = &planner.units[*other];
            (other.priority(), other.record.desired, Reverse(other.stored.map(|stored| stored.generation)))
        });
        candidates
    }

    /// Returns the name of a disruption budget that stopping `victims` would exceed, if any. Units that this plan has
    /// already chosen to preempt count against the budgets too.
    fn exceeded_budget(&self, planner: &Planner<'a>, victims: &[usize]) -> Option<&'a str> {
        let is_exceeded = |budget: &&BudgetAllowance<'a>| {
            let is_counted =
                |victim: &&usize| budget.available.contains(planner.units[**victim].name.as_str());
            self.victims.iter().chain(victims).filter(is_counted).count() > budget.remaining
        };
        self.budgets
            .get_or_init(|| budget_allowances(planner.cluster))
            .iter()
            .find(is_exceeded)
            .map(|it| it.name)
    }
}

/// Returns the unit's template if the unit is an instance and that template has had an update requested.
fn replica_template(unit: &PlannedUnit<'_>) -> Option<UnitName> {
    unit.record.update.as_ref().and_then(|_| unit.name.template())
}

fn budget_allowances(cluster: &ClusterView) -> Vec<BudgetAllowance<'_>> {
    let mut allowances = Vec::new();
    for (name, budget) in cluster.budgets.iter().flatten() {
        let covered = budget_members(cluster, name, budget);
        let unavailable = budget.unavailable_members(&covered);
        let remaining =
            budget.max_unavailable.to_count(covered.members.len()).saturating_sub(unavailable.len());
        allowances.push(BudgetAllowance { name, available: &covered.members - &unavailable, remaining });
    }
    allowances
}
