//! Explains why a unit cannot be placed on any machine. Units that are excluded for the same reasons share one cached
//! explanation.

use std::collections::BTreeMap;

use super::machine_set::MachineSet;
use super::patterns::UnitPatternIds;
use super::rules::{PlacementKind, PlacementRule, RuleOutcome};
use super::state::Planner;
use crate::placement::planner::explain::UnmetConstraintSummary;

/// A unit's `Conflicts=` and `Replaces=` pattern ids, used in cache keys. Units with the same ids are blocked by the
/// same other units, so they can share a cached explanation.
type PatternCacheKey<'a> = [&'a UnitPatternIds; 2];

/// Cache of the messages that explain why units cannot be placed. It borrows the planner, so that placements cannot
/// change while the cache exists.
pub(crate) struct UnplacedReasonCache<'a> {
    planner: &'a Planner<'a>,
    /// The key has the unit itself if one of its ports is taken, because units differ in those.
    reasons: BTreeMap<(PatternCacheKey<'a>, RuleOutcome<'a>, Option<usize>), String>,
    /// Cached summaries of which units block a placement through `Conflicts=` or `Replaces=`. Building a summary is
    /// slow, because it needs a lookup for each machine.
    blocking_units:
        BTreeMap<(PatternCacheKey<'a>, PlacementRule<'a>, MachineSet), UnmetConstraintSummary<'a>>,
}

impl<'a> UnplacedReasonCache<'a> {
    pub(crate) fn new(planner: &'a Planner<'a>) -> Self {
        Self { planner, reasons: BTreeMap::new(), blocking_units: BTreeMap::new() }
    }

    pub(crate) fn unplaced_reason(&mut self, unit: usize) -> &str {
        let (planner, index) = (self.planner, &self.planner.machines);
        let patterns = [&planner.conflicts.patterns_by_unit[unit], &planner.replaces.patterns_by_unit[unit]];
        let outcome = planner.apply_rules(unit, &index.all, PlacementKind::New);
        let lacks_port = outcome.excluded.iter().any(|(rule, _)| *rule == PlacementRule::Ports);
        self.reasons.entry((patterns, outcome, lacks_port.then_some(unit))).or_insert_with_key(
            |(_, outcome, _)| {
                let mut summary = UnmetConstraintSummary::default();
                let state = |machine: usize| index.states[machine];
                for (rule, machines) in &outcome.excluded {
                    let mut refusals = machines.iter().filter_map(|machine| {
                        Some((state(machine), planner.unmet_constraint(unit, *rule, machine)?))
                    });
                    if matches!(rule, PlacementRule::Conflicts | PlacementRule::Replaces) {
                        let cached = self.blocking_units.entry((patterns, *rule, machines.clone()));
                        summary
                            .merge(cached.or_insert_with(|| UnmetConstraintSummary::from_machines(refusals)));
                    } else if *rule == PlacementRule::Ports {
                        summary.merge(&UnmetConstraintSummary::from_machines(refusals));
                    } else if let PlacementRule::Room(resource, needed) = *rule
                        && let Some(unmet) = planner.explain_insufficient_resource(resource, needed, machines)
                    {
                        summary.add(unmet, machines.iter().map(state), machines.len());
                    } else if let Some((_, unmet)) = refusals.next() {
                        summary.add(unmet, machines.iter().map(state), machines.len());
                    }
                }
                for (unmet, closed) in &index.unschedulable {
                    let machines = closed.intersection(&outcome.allowed);
                    summary.add(unmet.clone(), machines.iter().map(state), machines.len());
                }
                summary.into_reason()
            },
        )
    }
}
