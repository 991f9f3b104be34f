//! The property of groups and homes: L6.

use muster_base::ids::UnitName;
use muster_model as model;
use muster_model::homes::{Home, home_key};
use muster_model::records::unit::{PlacementRecord, UnitRecord};

use crate::machine::number_of;
use crate::systemd::name;
use crate::workloads::{CLERK, LEDGER, TELLER, VAULT, is_sticky};
use crate::world::World;

/// Begins the name that a rename gives to a unit. A second rename brings the first name back.
const RENAMED_PREFIX: &str = "new-";

pub fn other_name(unit: &UnitName) -> UnitName {
    name(
        &unit
            .as_str()
            .strip_prefix(RENAMED_PREFIX)
            .map_or_else(|| format!("{RENAMED_PREFIX}{unit}"), Into::into),
    )
}

/// Returns the sticky unit that `unit` stays with, followed by the others of that group.
pub fn group_of(unit: &UnitName) -> Vec<UnitName> {
    let groups = [(LEDGER, CLERK), (VAULT, TELLER)]
        .map(|(sticky, member)| vec![name(sticky.unit), name(member.unit), other_name(&name(member.unit))]);
    groups.into_iter().find(|group| group.contains(unit)).unwrap_or(vec![unit.clone()])
}

impl World {
    /// Returns the recorded home of `unit`, or of the sticky unit in its group.
    pub fn group_home(&self, unit: &UnitName) -> Option<usize> {
        self.store.read::<Home>(&home_key(&group_of(unit)[0])).map(|home| number_of(&home.machine))
    }

    /// Returns whether a sticky unit has another home than its group, which has moved while it was unloaded or destroyed.
    pub fn is_left_behind(&self, unit: &UnitName) -> bool {
        let home = self.store.read::<Home>(&home_key(unit)).map(|home| number_of(&home.machine));
        self.unit_record(unit).is_some_and(|record| record.options.is_sticky())
            && home.zip(self.group_home(unit)).is_some_and(|(own, of_group)| own != of_group)
    }

    pub fn unit_record(&self, unit: &UnitName) -> Option<UnitRecord> {
        self.store.read(&model::unit_record_key(unit))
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
                if is_sticky(&it.spec.text) && it.state.is_active() && self.group_home(unit) != Some(number) {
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
