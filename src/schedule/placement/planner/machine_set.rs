//! Sets of machines and per-machine counters, as bit sets over machine numbers.

const WORD_BITS: usize = u64::BITS as usize;

static NO_MACHINES: MachineSet = MachineSet(Vec::new());

/// A set of machines, stored as a bit set of their indexes. Bits beyond the end of the vector count as zero.
///
/// The derived `Eq` and `Ord` compare the raw vectors, so trailing zeros can make equal sets look different. Use them
/// only for cache keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MachineSet(Vec<u64>);

impl MachineSet {
    fn word(&self, index: usize) -> u64 {
        self.0.get(index).copied().unwrap_or(0)
    }

    pub(crate) fn contains(&self, machine: usize) -> bool {
        self.word(machine / WORD_BITS) & (1 << (machine % WORD_BITS)) != 0
    }

    pub(crate) fn insert(&mut self, machine: usize) {
        self.0.resize(self.0.len().max(machine / WORD_BITS + 1), 0);
        self.0[machine / WORD_BITS] |= 1 << (machine % WORD_BITS);
    }

    pub(crate) fn remove(&mut self, machine: usize) {
        if let Some(word) = self.0.get_mut(machine / WORD_BITS) {
            *word &= !(1 << (machine % WORD_BITS));
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }

    pub(crate) fn len(&self) -> usize {
        self.0.iter().map(|word| word.count_ones() as usize).sum()
    }

    /// Iterates in ascending order, which is the order of the machine ids.
    pub(crate) fn iter(&self) -> impl Iterator<Item = usize> {
        self.0.iter().enumerate().filter(|(_, word)| **word != 0).flat_map(|(index, word)| {
            let clear_lowest = |word: &u64| Some(word & (word - 1)).filter(|rest| *rest != 0);
            std::iter::successors(Some(*word), clear_lowest)
                .map(move |word| index * WORD_BITS + word.trailing_zeros() as usize)
        })
    }

    pub(crate) fn first(&self) -> Option<usize> {
        self.iter().next()
    }

    pub(crate) fn insert_all(&mut self, other: &Self) {
        self.0.resize(self.0.len().max(other.0.len()), 0);
        self.0.iter_mut().zip(&other.0).for_each(|(word, other)| *word |= other);
    }

    pub(crate) fn remove_all(&mut self, other: &Self) {
        self.0.iter_mut().zip(&other.0).for_each(|(word, other)| *word &= !other);
    }

    pub(crate) fn intersection(&self, other: &Self) -> Self {
        Self(self.0.iter().zip(&other.0).map(|(word, other)| word & other).collect())
    }

    pub(crate) fn difference(&self, other: &Self) -> Self {
        let mut rest = self.clone();
        rest.remove_all(other);
        rest
    }

    fn is_subset(&self, other: &Self) -> bool {
        self.0.iter().enumerate().all(|(index, word)| word & !other.word(index) == 0)
    }
}

impl FromIterator<usize> for MachineSet {
    fn from_iter<T: IntoIterator<Item = usize>>(machines: T) -> Self {
        let mut set = Self::default();
        machines.into_iter().for_each(|machine| set.insert(machine));
        set
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum CountChange {
    Increment,
    Decrement,
}

/// One counter per machine, stored as bit sets so that machines can be filtered by count quickly. Element `n` is the set
/// of machines whose counter is greater than `n`.
#[derive(Clone, Debug, Default)]
pub(crate) struct PerMachineCounts(Vec<MachineSet>);

impl PerMachineCounts {
    pub(crate) fn get(&self, machine: usize) -> usize {
        self.0.partition_point(|level| level.contains(machine))
    }

    /// Returns the machines whose counter exceeds `count`.
    pub(crate) fn machines_with_count_above(&self, count: usize) -> &MachineSet {
        self.0.get(count).unwrap_or(&NO_MACHINES)
    }

    /// Returns a value that no counter exceeds.
    pub(crate) fn upper_bound(&self) -> usize {
        self.0.len()
    }

    /// Increments or decrements the counter of each machine in `machines`. All of these counters must have the same
    /// value before the call.
    pub(crate) fn update(&mut self, machines: &MachineSet, change: CountChange) {
        let Some(count) = machines.first().map(|machine| self.get(machine)) else { return };
        match change {
            CountChange::Increment if count == self.0.len() => self.0.push(machines.clone()),
            CountChange::Increment => self.0[count].insert_all(machines),
            CountChange::Decrement => self.0[count - 1].remove_all(machines),
        }
    }

    /// Narrows the candidates in `machines` to those whose counter is lowest. Returns the value of that counter.
    pub(crate) fn retain_lowest(&self, machines: &mut MachineSet) -> usize {
        let lowest = self.0.partition_point(|level| machines.is_subset(level));
        machines.remove_all(self.machines_with_count_above(lowest));
        lowest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_work_across_word_boundaries() {
        let mut counts = PerMachineCounts::default();
        for machine in [0, 63, 63, 64, 64, 200, 200] {
            counts.update(&MachineSet::from_iter([machine]), CountChange::Increment);
        }
        counts.update(&MachineSet::from_iter([64, 200]), CountChange::Decrement);
        assert_eq!([0, 1, 63, 64, 200, 999].map(|machine| counts.get(machine)), [1, 0, 2, 1, 1, 0]);
        let mut machines = MachineSet::from_iter([0, 63, 64, 200]);
        assert_eq!(counts.retain_lowest(&mut machines), 1);
        assert_eq!(machines.iter().collect::<Vec<_>>(), [0, 64, 200]);
        machines.insert(999);
        assert_eq!(counts.retain_lowest(&mut machines), 0);
        assert_eq!(machines.iter().collect::<Vec<_>>(), [999]);
    }
}
