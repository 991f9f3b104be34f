//! Assigns an index to each registered machine, and looks up machines by name or metadata.

use std::collections::BTreeMap;

use muster_base::ids::{MachineId, SecretName};
use muster_cluster::{MachineState, SecretObstacle};
use muster_model::lookup;

use super::machine_set::MachineSet;
use crate::placement::planner::constraints::{self, UnmetConstraint};

#[derive(Default)]
pub(crate) struct MachineIndex<'a> {
    /// Machine ids in sorted order. The planner identifies a machine by its index in this list. `states` has the same
    /// order.
    pub ids: Vec<&'a MachineId>,
    pub states: Vec<&'a MachineState>,
    pub all: MachineSet,
    /// Machines that accept new units.
    pub schedulable: MachineSet,
    /// Machines that accept no new units, by reason.
    pub unschedulable: BTreeMap<UnmetConstraint, MachineSet>,
    pub with_quadlet: MachineSet,
    by_metadata: BTreeMap<&'a str, MachinesByMetadataValue<'a>>,
    by_short_hostname: BTreeMap<String, Vec<usize>>,
}

/// For one metadata key, the machines that have the key, grouped by its value.
#[derive(Default)]
struct MachinesByMetadataValue<'a> {
    with_key: MachineSet,
    by_value: BTreeMap<&'a str, MachineSet>,
}

impl<'a> MachineIndex<'a> {
    pub(crate) fn new(machines: &'a BTreeMap<MachineId, MachineState>) -> Self {
        let mut index = Self::default();
        for (number, (id, machine)) in machines.iter().enumerate() {
            index.ids.push(id);
            index.states.push(machine);
            index.all.insert(number);
            if machine.has_quadlet {
                index.with_quadlet.insert(number);
            }
            index.classify(number);
            for (key, value) in &machine.metadata {
                let values = index.by_metadata.entry(key).or_default();
                values.with_key.insert(number);
                values.by_value.entry(value).or_default().insert(number);
            }
            index.by_short_hostname.entry(short_hostname(&machine.hostname)).or_default().push(number);
        }
        index
    }

    fn classify(&mut self, number: usize) {
        match constraints::unschedulable_reason(self.states[number]) {
            Some(reason) => self.unschedulable.entry(reason).or_default().insert(number),
            None => self.schedulable.insert(number),
        }
    }

    /// Gives a machine a state that differs only in whether it accepts units.
    pub(crate) fn replace_state(&mut self, number: usize, state: &'a MachineState) {
        self.states[number] = state;
        self.unschedulable.values_mut().chain([&mut self.schedulable]).for_each(|set| set.remove(number));
        self.classify(number);
    }

    pub(crate) fn index_of(&self, id: &MachineId) -> Option<usize> {
        self.ids.binary_search(&id).ok()
    }

    pub(crate) fn secret_obstacle(
        &self,
        machine: usize,
        name: &SecretName,
        version: Option<u64>,
    ) -> Option<SecretObstacle> {
        self.states[machine].secrets.find_obstacle(self.ids[machine], name, version)
    }

    /// Returns the registered machines among `ids`.
    pub(crate) fn machine_set_from_ids<'b>(
        &self,
        ids: impl IntoIterator<Item = &'b MachineId>,
    ) -> MachineSet {
        ids.into_iter().filter_map(|id| self.index_of(id)).collect()
    }

    /// Returns the machines that match `MachineID=name`.
    pub(crate) fn machines_matching_name(&self, name: &str) -> MachineSet {
        let start = self.ids.partition_point(|id| id.as_str() < name);
        let by_id = (start..self.ids.len()).take_while(|number| self.ids[*number].as_str().starts_with(name));
        let by_host = self.by_short_hostname.get(&short_hostname(name)).into_iter().flatten().copied();
        let matches = |number: &usize| {
            lookup::match_rank(self.ids[*number], Some(&self.states[*number].hostname), name).is_some()
        };
        by_id.chain(by_host).filter(matches).collect()
    }

    /// Returns the machines that have one of `values` for the metadata key.
    pub(crate) fn with_metadata<'b>(
        &self,
        key: &str,
        values: impl IntoIterator<Item = &'b String>,
    ) -> MachineSet {
        let mut machines = MachineSet::default();
        let sets =
            values.into_iter().filter_map(|value| self.by_metadata.get(key)?.by_value.get(value.as_str()));
        sets.for_each(|set| machines.insert_all(set));
        machines
    }

    /// Returns the machines that have the same value as `machine` for the metadata key `key`. If `machine` lacks the
    /// key, returns all machines that lack it.
    pub(crate) fn machines_with_same_metadata(&self, key: &str, machine: usize) -> MachineSet {
        match (self.states[machine].metadata.get(key), self.by_metadata.get(key)) {
            (Some(value), _) => self.with_metadata(key, [value]),
            (None, Some(values)) => self.all.difference(&values.with_key),
            (None, None) => self.all.clone(),
        }
    }
}

/// Returns the first label of a host name in lower case, such as `m1` for `M1.example.org`. It serves as a lookup key
/// that is the same for the short and the fully qualified name.
fn short_hostname(name: &str) -> String {
    name.split(['.', '/']).next().unwrap_or_default().to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_index_finds_every_spelling_of_a_machine_name() {
        let machines = [("0123456789", "db"), ("abcdef0123", "Web.example.org")].map(|(id, hostname)| {
            (id.parse().unwrap(), MachineState { hostname: hostname.into(), ..MachineState::default() })
        });
        let machines = BTreeMap::from(machines);
        let index = MachineIndex::new(&machines);
        for name in ["abcdef0123", "abcdef01", "WEB", "web.example", "web.example.org", "web.example.org/ab"]
        {
            assert_eq!(index.machines_matching_name(name).iter().collect::<Vec<_>>(), [1], "{name}");
        }
        for name in ["", "a", "web.other", "db/ab"] {
            assert!(index.machines_matching_name(name).is_empty(), "{name}");
        }
    }
}
