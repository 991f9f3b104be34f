//! The properties of groups and sticky units: S10 and L5.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::UnitName;
use muster_model as model;
use muster_model::homes::{Home, MoveRequest, home_key, parse_move_key};
use muster_model::records::unit::PlacementRecord;

use crate::machine::number_of;
use crate::systemd::name;
use crate::systemd::spec::Spec;
use crate::workloads::{CLERK, LEDGER};
use crate::world::World;

#[derive(Default)]
pub struct HomeHistory {
    /// The machine on which each sticky unit first started.
    first: BTreeMap<UnitName, usize>,
    /// The machines to which the operator has asked to move each unit.
    requested: BTreeSet<(UnitName, usize)>,
}

impl HomeHistory {
    pub fn check_start(&mut self, number: usize, unit: &UnitName, spec: &Spec) {
        if spec.text.contains("Sticky=yes") {
            let first = *self.first.entry(unit.clone()).or_insert(number);
            require!(
                first == number
                    || self.requested.iter().any(|(it, to)| it == unit && (*to == number || *to == first)),
                "S10: {unit} starts on m{number}, but its data is on m{first}"
            );
        }
    }
}

impl World {
    pub fn note_move_request(&mut self, key: &str) {
        let Some(unit) = parse_move_key(key) else { return };
        let request = self.store.read::<MoveRequest>(key);
        self.history.homes.requested.extend(request.map(|it| (unit, number_of(&it.machine))));
    }

    /// Returns the recorded home of `unit`, or of the sticky unit in its group.
    pub fn group_home(&self, unit: &UnitName) -> Option<usize> {
        let sticky = if unit.as_str() == CLERK.unit { name(LEDGER.unit) } else { unit.clone() };
        self.store.read::<Home>(&home_key(&sticky)).map(|home| number_of(&home.machine))
    }

    pub fn placed_on(&self, unit: &UnitName) -> Option<usize> {
        self.store.read::<PlacementRecord>(&model::placement_key(unit))?.machine.as_ref().map(number_of)
    }

    /// Checks that every placed unit is beside those that it requires, and a sticky one at its recorded home.
    pub fn check_groups(&self) -> Result<(), String> {
        for (number, machine) in self.machines.iter().enumerate() {
            let placed =
                machine.manager.units.iter().filter(|(unit, _)| self.placed_on(unit) == Some(number));
            for (unit, it) in placed {
                if let Some(other) =
                    it.spec.requires.iter().find(|it| self.placed_on(it).is_some_and(|on| on != number))
                {
                    return Err(format!("L5: {unit} is on m{number} without {other}"));
                }
                if it.spec.text.contains("Sticky=yes")
                    && it.state.is_active()
                    && self.group_home(unit) != Some(number)
                {
                    return Err(format!(
                        "L5: {unit} runs on m{number}, but its home is {:?}",
                        self.group_home(unit)
                    ));
                }
            }
        }
        Ok(())
    }
}
