//! Explains why units fit on no machine, once for all units that face the same obstacles.

use std::collections::BTreeMap;

use super::machine_set::MachineSet;
use super::patterns::PatternLinks;
use super::rules::{PlacementKind, Rule, RuleOutcome};
use super::state::Planner;
use crate::schedule::explain::Obstacles;

/// A unit's links for `Conflicts=` and `Replaces=`. They determine which other units a reason names.
type UnitLinks<'a> = [&'a PatternLinks; 2];

/// Cache of explanations. It borrows the planner, because any placement would invalidate it.
pub struct ReasonCache<'a> {
    planner: &'a Planner<'a>,
    reasons: BTreeMap<(UnitLinks<'a>, RuleOutcome<'a>), String>,
    /// Results for the rules that name a different unit on each machine.
    blocking_units: BTreeMap<(UnitLinks<'a>, Rule<'a>, MachineSet), Obstacles<'a>>,
}

impl<'a> ReasonCache<'a> {
    pub fn new(planner: &'a Planner<'a>) -> Self {
        Self { planner, reasons: BTreeMap::new(), blocking_units: BTreeMap::new() }
    }

    pub fn unplaced_reason(&mut self, unit: usize) -> &str {
        let (planner, index) = (self.planner, &self.planner.machines);
        let links = [&planner.conflicts.links[unit], &planner.replaces.links[unit]];
        let outcome = planner.apply_rules(unit, &index.all, PlacementKind::New);
        self.reasons.entry((links, outcome)).or_insert_with_key(|(_, outcome)| {
            let mut obstacles = Obstacles::default();
            let state = |machine: usize| index.states[machine];
            for (rule, machines) in &outcome.excluded {
                let mut refusals = machines.iter().filter_map(|machine| {
                    Some((state(machine), planner.unmet_constraint(unit, *rule, machine)?))
                });
                if matches!(rule, Rule::Conflicts | Rule::Replaces) {
                    let cached = self.blocking_units.entry((links, *rule, machines.clone()));
                    obstacles.merge(cached.or_insert_with(|| Obstacles::from_machines(refusals)));
                } else if let Some((_, unmet)) = refusals.next() {
                    obstacles.add(unmet, machines.iter().map(state), machines.len());
                }
            }
            for (unmet, closed) in &index.closed {
                let machines = closed.intersection(&outcome.allowed);
                obstacles.add(unmet.clone(), machines.iter().map(state), machines.len());
            }
            obstacles.into_reason()
        })
    }
}
