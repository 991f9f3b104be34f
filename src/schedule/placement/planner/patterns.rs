//! Matches the patterns of `Conflicts=` or `Replaces=` against unit names, once per distinct pattern.

use std::cell::LazyCell;
use std::collections::BTreeMap;

use muster_base::ids::UnitName;
use muster_model::options::UnitPatterns;

use super::machine_set::{CountChange, MachineSet, PerMachineCounts};

/// Characters that may have a special meaning in a pattern.
const METACHARACTERS: [char; 6] = ['*', '?', '[', ']', '\\', '/'];

/// The `Conflicts=` or `Replaces=` patterns that concern one unit, as pattern indexes. `declared` has the patterns in
/// the unit's own file, and `matching` has the patterns that match the unit's name.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct UnitPatternIds {
    pub declared: Vec<usize>,
    /// Indexes of the `Conflicts=` or `Replaces=` patterns that match this unit's name, in ascending order.
    matching: Vec<usize>,
}

/// Index of all `Conflicts=` patterns or all `Replaces=` patterns. For each pattern, it records which units declare it,
/// which units match it, and on which machines those units are placed.
pub(crate) struct PatternIndex {
    /// For each unit index, the patterns that the unit declares or matches.
    pub patterns_by_unit: Vec<UnitPatternIds>,
    /// For each pattern, the number of units on each machine that declare the pattern.
    declaring_unit_counts: Vec<PerMachineCounts>,
    /// For each pattern, the number of units on each machine whose name matches the pattern.
    matching_unit_counts: Vec<PerMachineCounts>,
}

impl PatternIndex {
    /// Builds the index for the units in `names`. `patterns` yields the patterns of each unit, in the same order.
    pub(crate) fn new<'a>(names: &[&UnitName], patterns: impl Iterator<Item = &'a Vec<String>>) -> Self {
        let mut declared_by: BTreeMap<&String, Vec<usize>> = BTreeMap::new();
        for (unit, texts) in patterns.enumerate() {
            texts.iter().for_each(|text| declared_by.entry(text).or_default().push(unit));
        }
        let reverse = |text: &str| text.chars().rev().collect::<String>();
        let forwards = LazyCell::new(|| SortedNames::new(names, str::to_string));
        let backwards = LazyCell::new(|| SortedNames::new(names, reverse));
        let mut patterns_by_unit = vec![UnitPatternIds::default(); names.len()];
        for (number, (text, units)) in declared_by.iter().enumerate() {
            units.iter().for_each(|unit| patterns_by_unit[*unit].declared.push(number));
            // Only names with the pattern's literal prefix and suffix can match. Search the shorter list.
            let by_prefix = forwards.starting_with(text.split(METACHARACTERS).next().unwrap_or_default());
            let by_suffix =
                backwards.starting_with(&reverse(text.rsplit(METACHARACTERS).next().unwrap_or_default()));
            let pattern = UnitPatterns::new(std::slice::from_ref(*text));
            for (_, unit) in std::cmp::min_by_key(by_prefix, by_suffix, |names| names.len()) {
                if pattern.matches(names[*unit]) {
                    patterns_by_unit[*unit].matching.push(number);
                }
            }
        }
        let counts = vec![PerMachineCounts::default(); declared_by.len()];
        Self { patterns_by_unit, declaring_unit_counts: counts.clone(), matching_unit_counts: counts }
    }

    /// Returns whether one of `unit`'s `Conflicts=` or `Replaces=` patterns in this index matches the name of the unit
    /// `other`.
    pub(crate) fn any_pattern_matches(&self, unit: usize, other: usize) -> bool {
        self.patterns_by_unit[unit]
            .declared
            .iter()
            .any(|pattern| self.patterns_by_unit[other].matching.binary_search(pattern).is_ok())
    }

    /// Updates the per-machine pattern counts after `unit` was added to or removed from a machine. `machine` is a set
    /// with that machine as its only element.
    pub(crate) fn update(&mut self, unit: usize, machine: &MachineSet, change: CountChange) {
        let UnitPatternIds { declared, matching } = &self.patterns_by_unit[unit];
        declared.iter().for_each(|pattern| self.declaring_unit_counts[*pattern].update(machine, change));
        matching.iter().for_each(|pattern| self.matching_unit_counts[*pattern].update(machine, change));
    }

    /// Returns the machines on which some placed unit lists `unit` in its `Conflicts=` or `Replaces=` patterns. Each
    /// index covers only one of these two options.
    pub(crate) fn machines_excluding_unit(&self, unit: usize) -> MachineSet {
        machines_with_nonzero_count(&self.declaring_unit_counts, &self.patterns_by_unit[unit].matching)
    }

    /// Returns the machines on which some placed unit matches the `Conflicts=` or `Replaces=` patterns of `unit`. Each
    /// index covers only one of these two options.
    pub(crate) fn machines_excluded_by_unit(&self, unit: usize) -> MachineSet {
        machines_with_nonzero_count(&self.matching_unit_counts, &self.patterns_by_unit[unit].declared)
    }
}

fn machines_with_nonzero_count(counts: &[PerMachineCounts], patterns: &[usize]) -> MachineSet {
    let mut machines = MachineSet::default();
    patterns.iter().for_each(|pattern| machines.insert_all(counts[*pattern].machines_with_count_above(0)));
    machines
}

/// Sorted list for prefix searches over unit names. Each entry has a search key, which is the name or the reversed name,
/// and the unit's index.
struct SortedNames(Vec<(String, usize)>);

impl SortedNames {
    fn new(names: &[&UnitName], key: impl Fn(&str) -> String) -> Self {
        let mut entries: Vec<_> = names.iter().map(|name| key(name.as_str())).zip(0..).collect();
        entries.sort_unstable();
        Self(entries)
    }

    fn starting_with(&self, prefix: &str) -> &[(String, usize)] {
        let rest = &self.0[self.0.partition_point(|(key, _)| key.as_str() < prefix)..];
        &rest[..rest.partition_point(|(key, _)| key.starts_with(prefix))]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_index_agrees_with_matching_every_name() {
        let names = ["a.service", r"a\x2d.service", "db@1.service", "web@1.service", "web@2.timer"];
        let names: [UnitName; 5] = names.map(|name| name.parse().unwrap());
        for text in [
            "*",
            "a.service",
            "web@*",
            "*@1.service",
            "*b*",
            "web@[^1].timer",
            "?.service",
            r"a\\x2d\.service",
            "[",
        ] {
            let texts = vec![text.to_string()];
            let index = PatternIndex::new(&names.each_ref(), [&texts].into_iter());
            for (unit, name) in names.iter().enumerate() {
                assert_eq!(
                    index.any_pattern_matches(0, unit),
                    UnitPatterns::new(&texts).matches(name),
                    "{text} {name}"
                );
            }
        }
    }
}
