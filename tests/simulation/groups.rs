//! The property of groups and homes: L6.

use muster_base::ids::UnitName;
use muster_model as model;
use muster_model::homes::{Home, home_key};
use muster_model::records::unit::PlacementRecord;

use crate::machine::number_of;
use crate::systemd::name;
use crate::workloads::{CLERK, LEDGER, TELLER, VAULT};
use crate::world::World;

impl World {
    /// Returns the recorded home of `unit`, or of the sticky unit in its group.
    pub fn group_home(&self, unit: &UnitName) -> Option<usize> {
        let group = [(CLERK, LEDGER), (TELLER, VAULT)].into_iter().find(|(it, _)| it.unit == unit.as_str());
        let sticky = group.map_or(unit.clone(), |(_, sticky)| name(sticky.unit));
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
                    return Err(format!("L6: {unit} is on m{number} without {other}"));
                }
                if it.spec.text.contains("Sticky=yes")
                    && it.state.is_active()
                    && self.group_home(unit) != Some(number)
                {
                    return Err(format!(
                        "L6: {unit} runs on m{number}, but its home is {:?}",
                        self.group_home(unit)
                    ));
                }
            }
        }
        Ok(())
    }
}
