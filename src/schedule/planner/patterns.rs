//! Matches the patterns of `Conflicts=` or `Replaces=` against unit names, once per distinct pattern.

use std::cell::LazyCell;
use std::collections::BTreeMap;

use super::machine_set::{CountChange, MachineCounts, MachineSet};
use crate::ids::UnitName;
use crate::model::options::UnitPatterns;

/// Characters that may have a special meaning in a pattern.
const METACHARACTERS: [char; 6] = ['*', '?', '[', ']', '\\', '/'];

/// The numbers of the patterns that concern one unit.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PatternLinks {
    pub declared: Vec<usize>,
    /// Patterns that match the unit's name, in ascending order.
    matching: Vec<usize>,
}

/// The relation "a pattern of one unit names another unit", and the machines on which both sides are placed.
pub struct PatternIndex {
    /// Indexed by unit number.
    pub links: Vec<PatternLinks>,
    /// For each pattern, the placed units that declare it.
    declaring: Vec<MachineCounts>,
    /// For each pattern, the placed units that it matches.
    matched: Vec<MachineCounts>,
}

impl PatternIndex {
    /// `patterns` yields the patterns of each unit, in the order of `names`.
    pub fn new<'a>(names: &[&UnitName], patterns: impl Iterator<Item = &'a Vec<String>>) -> Self {
        let mut declared_by: BTreeMap<&String, Vec<usize>> = BTreeMap::new();
        for (unit, texts) in patterns.enumerate() {
            texts.iter().for_each(|text| declared_by.entry(text).or_default().push(unit));
        }
        let reverse = |text: &str| text.chars().rev().collect::<String>();
        let forwards = LazyCell::new(|| SortedNames::new(names, str::to_string));
        let backwards = LazyCell::new(|| SortedNames::new(names, reverse));
        let mut links = vec![PatternLinks::default(); names.len()];
        for (number, (text, units)) in declared_by.iter().enumerate() {
            units.iter().for_each(|unit| links[*unit].declared.push(number));
            // Only names with the pattern's literal prefix and suffix can match. Search the shorter list.
            let by_prefix = forwards.starting_with(text.split(METACHARACTERS).next().unwrap_or_default());
            let by_suffix =
                backwards.starting_with(&reverse(text.rsplit(METACHARACTERS).next().unwrap_or_default()));
            let pattern = UnitPatterns::new(std::slice::from_ref(*text));
            for (_, unit) in std::cmp::min_by_key(by_prefix, by_suffix, |names| names.len()) {
                if pattern.matches(names[*unit]) {
                    links[*unit].matching.push(number);
                }
            }
        }
        let counts = vec![MachineCounts::default(); declared_by.len()];
        Self { links, declaring: counts.clone(), matched: counts }
    }

    /// Returns whether a pattern of `unit` matches `other`.
    pub fn names(&self, unit: usize, other: usize) -> bool {
        self.links[unit]
            .declared
            .iter()
            .any(|pattern| self.links[other].matching.binary_search(pattern).is_ok())
    }

    /// Records that `unit` is added to or removed from the single machine in `machine`.
    pub fn update(&mut self, unit: usize, machine: &MachineSet, change: CountChange) {
        let PatternLinks { declared, matching } = &self.links[unit];
        declared.iter().for_each(|pattern| self.declaring[*pattern].update(machine, change));
        matching.iter().for_each(|pattern| self.matched[*pattern].update(machine, change));
    }

    /// Returns the machines with a unit whose patterns match `unit`.
    pub fn machines_naming(&self, unit: usize) -> MachineSet {
        occupied_machines(&self.declaring, &self.links[unit].matching)
    }

    /// Returns the machines with a unit that the patterns of `unit` match.
    pub fn machines_named_by(&self, unit: usize) -> MachineSet {
        occupied_machines(&self.matched, &self.links[unit].declared)
    }
}

fn occupied_machines(counts: &[MachineCounts], patterns: &[usize]) -> MachineSet {
    let mut machines = MachineSet::default();
    patterns.iter().for_each(|pattern| machines.insert_all(counts[*pattern].above(0)));
    machines
}

/// Unit numbers, sorted by a key derived from the unit's name.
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
                assert_eq!(index.names(0, unit), UnitPatterns::new(&texts).matches(name), "{text} {name}");
            }
        }
    }
}
