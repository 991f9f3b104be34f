//! Forecasts where the units go if machines reboot one after the other. One plan serves all machines.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::{ClusterView, MachineState};

use super::planner::{Planner, Preemptor};

/// The effect of one machine's reboot on its units.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DrainForecast {
    /// The units that move away, each with its new machine.
    pub moves: Vec<(UnitName, MachineId)>,
    /// The units that go down with the machine.
    pub stops: BTreeSet<UnitName>,
}

/// Returns a forecast for each of `machines`. Each starts from the placements that the earlier ones leave.
pub fn forecast_drains(mut cluster: ClusterView, machines: &[&MachineId]) -> Vec<DrainForecast> {
    // The planner prefers the machine on which a unit runs, which would bring it back to the first one that it has left.
    let running = std::mem::take(&mut cluster.running);
    let mut running_on = BTreeMap::<&MachineId, BTreeSet<&UnitName>>::new();
    for (unit, ids) in &running {
        // The old copy of a move hands over to its successor before the reboot.
        for id in ids.iter().filter(|id| cluster.placed_on(unit).is_none_or(|placed| placed == *id)) {
            running_on.entry(id).or_default().insert(unit);
        }
    }
    let mut adopted_on = BTreeMap::<&MachineId, Vec<&UnitName>>::new();
    cluster.adopted.iter().for_each(|it| adopted_on.entry(&it.machine).or_default().push(&it.unit));
    let state = |machine: &MachineState, will_reboot| MachineState {
        will_reboot,
        will_shut_down: false,
        ..machine.clone()
    };
    let states =
        machines.iter().map(|id| cluster.machines.get(*id).map(|it| [state(it, true), state(it, false)]));
    let states = Vec::from_iter(states);

    let mut planner = Planner::new(&cluster);
    let mut unplaced = planner.keep_valid_placements();
    planner.add_global_units();
    planner.place_units(&mut unplaced, &mut Preemptor::default());
    let (mut placed_on, mut pending) = (BTreeMap::<&MachineId, Vec<usize>>::new(), Vec::new());
    for (number, unit) in planner.units.iter().enumerate() {
        match unit.stored.and_then(|stored| stored.machine.as_ref()) {
            Some(id) => placed_on.entry(id).or_default().push(number),
            None if unplaced.contains_key(&number) => pending.push(number),
            None => {}
        }
    }
    let forecast = |(id, states): (&&MachineId, _)| {
        let (mut moves, mut stops) = (Vec::new(), running_on.remove(*id).unwrap_or_default());
        if let (Some(machine), Some([draining, returned])) =
            (planner.machines.index_of(id), Option::as_ref(states).map(<[_; 2]>::each_ref))
        {
            planner.machines.replace_state(machine, draining);
            for (unit, to) in planner.drain(machine, &placed_on.remove(*id).unwrap_or_default()) {
                let name = planner.units[unit].name;
                placed_on.entry(to).or_default().push(unit);
                running_on.entry(to).or_default().insert(name);
                stops.remove(name);
                moves.push((name.clone(), to.clone()));
            }
            planner.machines.replace_state(machine, returned);
            // A pending unit takes the room that the reboot has freed, which later drains then lack.
            let mut waiting = pending.iter().map(|unit| (*unit, None)).collect();
            planner.place_units(&mut waiting, &mut Preemptor::default());
            pending.retain(|unit| planner.units[*unit].placed_on.is_none());
        }
        let adopted = adopted_on.remove(*id).unwrap_or_default();
        DrainForecast { moves, stops: stops.into_iter().chain(adopted).cloned().collect() }
    };
    machines.iter().zip(&states).map(forecast).collect()
}

impl<'a> Planner<'a> {
    /// Moves the `units` of a machine that accepts none any more. Returns those that have found another machine.
    fn drain(&mut self, machine: usize, units: &[usize]) -> BTreeMap<usize, &'a MachineId> {
        let id = self.machines.ids[machine];
        units.iter().for_each(|unit| self.remove_unit(*unit));
        let mut unplaced = self.keep_or_evict(units.iter().map(|unit| (0, *unit, id)).collect());
        self.place_units(&mut unplaced, &mut Preemptor::default());
        let mut moved = BTreeMap::new();
        for unit in units.iter().copied() {
            let to = self.units[unit].placed_on.unwrap_or(id);
            self.remove_unit(unit);
            if to != id {
                self.release_previous_claims(unit);
                moved.insert(unit, to);
            }
            self.place_on_machine(unit, to);
        }
        moved
    }
}
