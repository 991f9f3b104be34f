//! The cluster as the engine knows it, kept from one look to the next.

use std::collections::{BTreeMap, BTreeSet};

use super::cluster::{Cluster, Trees};
use super::copies::Copies;
use super::renew::Touched;
use super::writer::{ReadIndexes, index_entry};
use crate::client::{Changed, Feed};
use crate::ids::UnitName;
use crate::model::{self, MachineKey};

/// When more units than this have changed, all are read anew.
const FEW: usize = 100;

/// What is known, and what tells of changes.
pub(super) struct Survey {
    /// The cluster. Whoever decides notes in it what has been written.
    pub cluster: Cluster,
    /// Indexes of the placements and assignments in `cluster`.
    pub indexes: ReadIndexes,
    /// Units whose records cannot be read, and why.
    pub complaints: BTreeMap<UnitName, String>,
    /// Of copies from which units' parts are read.
    of_units: [Feed; 4],
    /// Of all others: whatever changes there may concern every unit.
    others: [Feed; 7],
    /// Some of the cluster has not been read.
    is_partial: bool,
}

/// What has changed since the last look.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// These units, and nothing else.
    Units(Touched),
    /// Any of them, or something else.
    Everything,
}

impl Survey {
    pub fn new(copies: &Copies) -> Self {
        let (of_units, others) = copies.feeds();
        let (cluster, indexes, complaints) = Default::default();
        Self { cluster, indexes, complaints, of_units, others, is_partial: true }
    }

    /// Brings the cluster up to date, as a whole if that is `all`. `None` while a copy is missing or makes no sense. Gives the index up to which
    /// it is known as well.
    pub fn look(&mut self, copies: &Copies, all: bool) -> Option<(Scope, u64)> {
        // Before the copies are looked at: what changes meanwhile is read twice rather than not at all.
        let scope = self.scope();
        let scope = if all || self.is_partial { Scope::Everything } else { scope };
        self.is_partial = true;
        let (cluster, complaints) = (&mut self.cluster, &mut self.complaints);
        let looked = copies.look(|trees| {
            match &scope {
                Scope::Everything => (*cluster, *complaints) = Cluster::read(trees),
                Scope::Units(touched) => cluster.renew(trees, touched, complaints),
            }
            update_indexes(&mut self.indexes, trees, &scope);
        });
        let ((), index) = looked?;
        self.is_partial = false;
        Some((scope, index))
    }

    fn scope(&self) -> Scope {
        let is_other = |feed: &Feed| feed.take() != Changed::Files(BTreeSet::new());
        // Each has to be emptied.
        let others = self.others.iter().filter(|feed| is_other(feed)).count();
        let files = self.of_units.each_ref().map(Feed::take);
        let mut touched = Touched::new();
        for changed in files {
            let Changed::Files(files) = changed else { return Scope::Everything };
            for key in files {
                let at = match model::machine_key(&key) {
                    Some((_, MachineKey::Info)) => return Scope::Everything,
                    Some((id, MachineKey::Unit(unit))) => Some((unit, Some(id))),
                    None => model::assignment_key(&key).map(|(id, unit)| (unit, Some(id))),
                };
                let at = at.or_else(|| Some((model::unit_key(&key)?, None)));
                // Such as heartbeats.
                let Some((unit, id)) = at else { continue };
                touched.entry(unit).or_default().extend(id);
            }
        }
        // A template may stand for many.
        if others > 0 || touched.len() > FEW || touched.keys().any(UnitName::is_template) {
            return Scope::Everything;
        }
        Scope::Units(touched)
    }
}

/// Updates only the keys in `scope`: an index must never be newer than the value in the cluster.
fn update_indexes(indexes: &mut ReadIndexes, trees: &Trees<'_>, scope: &Scope) {
    let Scope::Units(touched) = scope else {
        *indexes = trees.assignments.iter().chain(trees.schedule).map(index_entry).collect();
        return;
    };
    for (unit, machines) in touched {
        let assignments = machines.iter().map(|id| (trees.assignments, model::assignment(id, unit)));
        for (files, key) in assignments.chain([(trees.schedule, model::schedule(unit))]) {
            match files.get(&key) {
                Some(file) => indexes.insert(key, file.modified_index),
                None => indexes.remove(&key),
            };
        }
    }
}
