//! Counts template instances per machine, for `Spread=` and `MaxPerMachine=`.

use std::collections::BTreeMap;

use crate::ids::{MachineId, UnitName};

use super::cluster::MachineState;

#[derive(Clone, Debug, Default)]
pub struct InstanceCounts<'a> {
    /// Maps each instance to the position of its template in `counts`.
    template_indexes: BTreeMap<&'a UnitName, usize>,
    counts: Vec<BTreeMap<&'a MachineId, usize>>,
}

impl<'a> InstanceCounts<'a> {
    /// Starts with zero counts for the templates of `units`.
    pub fn new(units: impl IntoIterator<Item = &'a UnitName>) -> Self {
        let mut templates: BTreeMap<UnitName, usize> = BTreeMap::new();
        let mut template_indexes = BTreeMap::new();
        for unit in units {
            if let Some(template) = unit.template() {
                let next = templates.len();
                template_indexes.insert(unit, *templates.entry(template).or_insert(next));
            }
        }
        Self { template_indexes, counts: vec![BTreeMap::new(); templates.len()] }
    }

    pub fn add(&mut self, unit: &UnitName, machine: &'a MachineId) {
        if let Some(index) = self.template_indexes.get(unit) {
            *self.counts[*index].entry(machine).or_default() += 1;
        }
    }

    pub fn remove(&mut self, unit: &UnitName, machine: &MachineId) {
        let Some(counts) = self.template_indexes.get(unit).map(|index| &mut self.counts[*index]) else {
            return;
        };
        if let Some(count) = counts.get_mut(machine) {
            *count = count.saturating_sub(1);
        }
    }

    /// Returns the number of instances of the unit's template on `machine`.
    pub fn count_on(&self, unit: &UnitName, machine: &MachineId) -> usize {
        self.template_indexes
            .get(unit)
            .and_then(|index| self.counts[*index].get(machine))
            .copied()
            .unwrap_or_default()
    }

    /// Counts the instances of the unit's template by their machine's metadata value for `key`. Machines without the key
    /// count under `None`.
    pub fn count_by_metadata(
        &self,
        unit: &UnitName,
        key: &str,
        machines: &'a BTreeMap<MachineId, MachineState>,
    ) -> BTreeMap<Option<&'a str>, usize> {
        let mut sums = BTreeMap::new();
        let counts = self.template_indexes.get(unit).map(|index| &self.counts[*index]);
        for (id, count) in counts.into_iter().flatten() {
            *sums.entry(metadata_value(machines.get(*id), key)).or_default() += count;
        }
        sums
    }
}

pub fn metadata_value<'a>(machine: Option<&'a MachineState>, key: &str) -> Option<&'a str> {
    machine?.metadata.get(key).map(String::as_str)
}
