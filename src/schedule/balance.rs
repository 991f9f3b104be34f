//! Rebalances unit counts across machines, one move at a time. Runs only if requested or configured;
//! [`plan`](super::plan()) never rebalances. Only replicas that a reboot has pushed together spread again by themselves.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::ClusterView;
use muster_model::records::unit::PlacementCause;
use muster_model::records::unit::{DesiredUnitState, PartitionPolicy, UnitRecord};

use super::placement::planner::Planner;
use super::placement::planner::constraints::unschedulable_reason;
use super::placement::{PlacementAction, plan};

/// Returns the next move that improves the balance, if any.
pub fn next_move(cluster: &ClusterView) -> Option<PlacementAction> {
    Balancer::new(cluster).next_move()
}

/// Returns the next move of a unit back to its machine in `returns`. An earlier failure on that machine is no
/// obstacle: after `patch resume`, the unit must show whether it still fails there.
pub(super) fn next_return(
    cluster: &ClusterView,
    returns: &BTreeMap<UnitName, MachineId>,
) -> Option<PlacementAction> {
    let Balancer { mut planner, movable_units, .. } = Balancer::new(cluster);
    let mut movable = movable_units
        .iter()
        .enumerate()
        .flat_map(|(from, units)| units.iter().map(move |unit| (from, *unit)));
    movable.find_map(|(from, number)| {
        let (unit, machine) = returns.get_key_value(planner.units[number].name)?;
        let target = planner
            .machines
            .schedulable
            .iter()
            .find(|to| *to != from && planner.machines.ids[*to] == machine)?;
        planner.remove_unit(number);
        let is_eligible = planner.eligible_machines(number).contains(target);
        planner.place_on_machine(number, planner.machines.ids[from]);
        is_eligible.then(|| PlacementAction::Place {
            unit: unit.clone(),
            machine: machine.clone(),
            reason: "returned to its patched machine".into(),
            cause: PlacementCause::Other,
        })
    })
}

/// Returns the value of [`PlacementRecord::returns_to`](muster_model::records::unit::PlacementRecord::returns_to) for a
/// new placement of `unit` on `machine`. Only a replica that can move without harm returns: it has a check, and may overlap.
pub(super) fn machine_to_return_to(
    cluster: &ClusterView,
    unit: &UnitName,
    machine: Option<&MachineId>,
    cause: PlacementCause,
) -> Option<MachineId> {
    let (record, previous) = (cluster.units.get(unit)?, cluster.placements.get(unit)?);
    let left = match cause {
        _ if !may_return(record) || cluster.moves.contains_key(unit) => None,
        PlacementCause::Reboot => previous.machine.as_ref().or(previous.returns_to.as_ref()),
        _ => previous.returns_to.as_ref(),
    };
    left.filter(|left| Some(*left) != machine).cloned()
}

fn may_return(record: &UnitRecord) -> bool {
    let options = &record.options;
    options.replicas.is_some() && options.has_heartbeat && options.has_health_check && record.may_overlap()
}

/// Returns the moves that spread the replicas which reboots have pushed beside a sibling. Each goes to a machine that one
/// of the siblings has left, once that is back and has at least two replicas fewer. In a rolling reboot, the replica that a
/// machine lacks in the end need not be the one that it had.
pub(super) fn returns_after_reboots(cluster: &ClusterView) -> Vec<PlacementAction> {
    let mut pushed: BTreeMap<UnitName, Vec<(&UnitName, &MachineId, &MachineId)>> = BTreeMap::new();
    for (unit, placement) in &cluster.placements {
        if let (Some(left), Some(machine)) = (&placement.returns_to, &placement.machine) {
            pushed.entry(unit.template().unwrap_or(unit.clone())).or_default().push((unit, machine, left));
        }
    }
    let (mut balancer, mut moves) = (None, Vec::new());
    for (template, replicas) in pushed {
        if cluster.updates.get(&template).is_some_and(|progress| !progress.waiting_for.is_empty()) {
            continue;
        }
        let mut counts: BTreeMap<&MachineId, usize> = BTreeMap::new();
        let siblings = cluster
            .placements
            .range(template.clone()..)
            .take_while(|(unit, _)| unit.prefix() == template.prefix());
        for (_, placement) in siblings.filter(|(unit, _)| unit.suffix() == template.suffix()) {
            placement.machine.iter().for_each(|id| *counts.entry(id).or_default() += 1);
        }
        let is_back = |id: &&MachineId| {
            !cluster.rebooting.contains(*id)
                && cluster.machines.get(*id).is_some_and(|machine| unschedulable_reason(machine).is_none())
        };
        let back = BTreeSet::from_iter(replicas.iter().map(|(.., left)| *left).filter(is_back));
        let Some(lowest) = back.iter().map(|id| counts.get(id).copied().unwrap_or(0)).min() else { continue };
        for (unit, from, left) in replicas {
            let count = |id: &MachineId| counts.get(id).copied().unwrap_or(0);
            if count(from) < lowest + 2
                || !cluster.copy(unit, from).is_in_service()
                || !cluster.units.get(unit).is_some_and(may_return)
            {
                continue;
            }
            let targets = back.get(left).into_iter().chain(&back).filter(|to| count(to) + 2 <= count(from));
            let found = targets
                .copied()
                .find(|to| balancer.get_or_insert_with(|| Balancer::new(cluster)).try_move(unit, to));
            let Some(to) = found else { continue };
            *counts.entry(to).or_default() += 1;
            counts.entry(from).and_modify(|count| *count -= 1);
            let (reason, cause) = ("spread again after a reboot".into(), PlacementCause::Other);
            moves.push(PlacementAction::Place { unit: unit.clone(), machine: to.clone(), reason, cause });
        }
    }
    moves
}

/// Returns a unit that has left its machine in `returns` again because it failed there, with the reason. Only placements from
/// the store index `since` on count.
pub(super) fn failed_return(
    cluster: &ClusterView,
    returns: &BTreeMap<UnitName, MachineId>,
    since: u64,
) -> Option<(UnitName, String)> {
    returns.iter().find_map(|(unit, id)| {
        let placement = cluster.placements.get(unit).filter(|placement| placement.generation >= since)?;
        let has_left = placement.is_retry && placement.machine.as_ref() != Some(id);
        (has_left && cluster.has_failed_on(unit, id)).then(|| (unit.clone(), placement.reason.clone()))
    })
}

/// Simulates rebalancing to completion and returns the moves. Each unit moves at most once.
pub fn plan_all_moves(cluster: &ClusterView) -> Vec<PlacementAction> {
    let mut cluster = Cow::Borrowed(cluster);
    let mut moves = Vec::new();
    loop {
        let (mut balancer, applied) = (Balancer::new(&cluster), moves.len());
        while !balancer.is_stale {
            let Some(action) = balancer.next_move() else { return moves };
            moves.push(action);
        }
        let cluster = cluster.to_mut();
        for action in &moves[applied..] {
            if let PlacementAction::Place { unit, machine, .. } = action
                && let Some(placement) = cluster.placements.get_mut(unit)
            {
                placement.machine = Some(machine.clone());
                cluster.running.remove(unit);
                cluster.reported_by.remove(unit);
            }
        }
    }
}

struct Balancer<'a> {
    planner: Planner<'a>,
    /// For each machine, the indexes of the units that rebalancing may move. A unit may move if it is running, has
    /// `OnPartition=keep`, is neither sticky nor in a group, and no other unit names it in `MachineOf=`.
    movable_units: Vec<Vec<usize>>,
    global_units: Vec<usize>,
    /// Whether `planner` must be rebuilt before the next move is planned. This is set if the last move may affect other
    /// units through `Replaces=` or `Conflicts=`.
    is_stale: bool,
}

impl<'a> Balancer<'a> {
    fn new(cluster: &'a ClusterView) -> Self {
        let mut planner = Planner::new(cluster);
        planner.keep_valid_placements();
        planner.add_global_units();
        let followed: BTreeSet<&UnitName> =
            cluster.units.values().flat_map(|record| &record.options.machine_of).collect();
        let mut movable = vec![Vec::new(); cluster.machines.len()];
        for (number, unit) in planner.units.iter().enumerate() {
            if let (Some(id), Some(machine)) = (unit.placed_on, unit.machines.first())
                && unit.record.desired == DesiredUnitState::Launched
                && unit.record.on_partition == PartitionPolicy::Keep
                && cluster.running.get(unit.name).is_some_and(|machines| machines.contains(id))
                && !followed.contains(unit.name)
                && unit.group.is_none()
                && !unit.record.options.is_sticky()
            {
                movable[machine].push(number);
            }
        }
        Self { global_units: planner.global_units(), planner, movable_units: movable, is_stale: false }
    }

    /// Plans the next rebalancing move. Tries the machines in order of decreasing load, and moves the first unit that
    /// fits on a less loaded machine.
    fn next_move(&mut self) -> Option<PlacementAction> {
        let planner = &mut self.planner;
        // A move improves the balance only if the two machines' loads differ by at least two units.
        let lowest = planner.loads.retain_lowest(&mut planner.machines.schedulable.clone());
        for load in (lowest + 2..=planner.loads.upper_bound()).rev() {
            let sources = planner
                .loads
                .machines_with_count_above(load - 1)
                .difference(planner.loads.machines_with_count_above(load));
            let targets =
                planner.machines.schedulable.difference(planner.loads.machines_with_count_above(load - 2));
            for from in sources.iter() {
                let with_target =
                    |unit: &usize| Some((*unit, planner.rebalance_target(*unit, from, &targets)?));
                if let Some((unit, to)) = self.movable_units[from].iter().find_map(with_target) {
                    return Some(self.move_unit(unit, from, to));
                }
            }
        }
        None
    }

    /// Moves `unit` to the machine `to` if it may move at all, and would be no worse off there.
    fn try_move(&mut self, unit: &UnitName, to: &MachineId) -> bool {
        let planner = &mut self.planner;
        let Some(unit) = planner.unit_index(unit) else { return false };
        let from =
            planner.units[unit].machines.first().filter(|from| self.movable_units[*from].contains(&unit));
        let targets = planner.machines.machine_set_from_ids([to]).intersection(&planner.machines.schedulable);
        let Some(target) = from.and_then(|from| planner.rebalance_target(unit, from, &targets)) else {
            return false;
        };
        planner.remove_unit(unit);
        planner.place_on_machine(unit, planner.machines.ids[target]);
        true
    }

    fn move_unit(&mut self, unit: usize, from: usize, to: usize) -> PlacementAction {
        let planner = &mut self.planner;
        let (load, target_load) = (planner.loads.get(from), planner.loads.get(to));
        let name = |machine: usize| &planner.machines.states[machine].hostname;
        let reason = format!("rebalanced: {} had {load} units, {} had {target_load}", name(from), name(to));
        let id = planner.machines.ids[to];
        planner.remove_unit(unit);
        // Treat the unit as stopped on its old machine, because the next move is made only after this one completes.
        planner.release_previous_claims(unit);
        planner.place_on_machine(unit, id);
        self.movable_units[from].retain(|other| *other != unit);
        self.is_stale = !planner.units[unit].record.options.replaces.is_empty()
            || self.global_units.iter().any(|global| planner.are_in_conflict(unit, *global));
        PlacementAction::Place {
            unit: planner.units[unit].name.clone(),
            machine: id.clone(),
            reason,
            cause: PlacementCause::Other,
        }
    }
}

/// Returns the units that are starting, moving, or about to be rescheduled. Rebalancing waits until there are none.
/// Units that no machine can run are left out.
pub fn units_in_transition(cluster: &ClusterView) -> BTreeSet<UnitName> {
    let planned = plan(cluster).into_iter().map(|action| action.unit().clone());
    starting_or_moving_units(cluster).into_iter().chain(planned).collect()
}

pub(super) fn starting_or_moving_units(cluster: &ClusterView) -> Vec<UnitName> {
    let is_moving = |(unit, machines): &(&UnitName, &BTreeSet<MachineId>)| {
        let global = cluster.units.get(*unit).is_some_and(|record| record.options.global);
        let placed = cluster.placements.get(*unit).and_then(|placement| placement.machine.as_ref());
        !global && placed.is_some_and(|placed| machines.iter().any(|id| id != placed))
    };
    let is_unplaced =
        |unit: &UnitName| cluster.placements.get(unit).is_some_and(|placement| placement.machine.is_none());
    let starting = cluster.starting.iter().map(|(unit, _)| unit.clone()).filter(|unit| !is_unplaced(unit));
    let leaving = cluster.running.iter().filter(is_moving).map(|(unit, _)| unit.clone());
    starting.chain(leaving).collect()
}

#[cfg(test)]
mod tests {
    use muster_cluster::MachineState;
    use muster_model::records::unit::{PlacementRecord, UnitRecord};

    use super::*;

    /// Builds machines with the given numbers of running units.
    fn cluster(loads: &[(&str, usize)]) -> ClusterView {
        let mut cluster = ClusterView { may_declare_dead: true, ..ClusterView::default() };
        for (name, load) in loads {
            let id: MachineId = name.parse().unwrap();
            cluster
                .machines
                .insert(id.clone(), MachineState { hostname: name.to_string(), ..MachineState::default() });
            for number in 0..*load {
                let unit: UnitName = format!("{name}-{number}.service").parse().unwrap();
                let record = r#"{"hash":"h","options":{},"desired":"launched","generation":1}"#;
                let record: UnitRecord = serde_json::from_str(record).unwrap();
                let placement =
                    format!(r#"{{"machine":"{name}","generation":7,"reason":"","since":"","request":1}}"#);
                let placement: PlacementRecord = serde_json::from_str(&placement).unwrap();
                cluster.units.insert(unit.clone(), record);
                cluster.placements.insert(unit.clone(), placement);
                cluster.running.insert(unit, [id.clone()].into());
            }
        }
        cluster
    }

    fn moves(cluster: &ClusterView) -> Vec<String> {
        let line = |action: PlacementAction| match action {
            PlacementAction::Place { unit, machine, .. } => format!("{unit} to {machine}"),
            other => panic!("{other:?}"),
        };
        plan_all_moves(cluster).into_iter().map(line).collect()
    }

    #[test]
    fn units_move_from_most_to_least_loaded_until_even() {
        let uneven = cluster(&[("m1", 5), ("m2", 0), ("m3", 1)]);
        assert!(units_in_transition(&uneven).is_empty(), "imbalance alone puts no unit in transition");
        assert_eq!(moves(&uneven), ["m1-0.service to m2", "m1-1.service to m2", "m1-2.service to m3"]);
        assert_eq!(moves(&cluster(&[("m1", 2), ("m2", 1)])), Vec::<String>::new());
    }

    #[test]
    fn guarded_units_colocation_and_cordons_prevent_moves() {
        let mut uneven = cluster(&[("m1", 3), ("m2", 0)]);
        let unit = |number: usize| format!("m1-{number}.service").parse::<UnitName>().unwrap();
        uneven.units.get_mut(&unit(0)).unwrap().on_partition = PartitionPolicy::Stop;
        uneven.units.get_mut(&unit(1)).unwrap().options.machine_of = vec![unit(2)];
        assert_eq!(moves(&uneven), Vec::<String>::new());
        uneven.units.get_mut(&unit(1)).unwrap().options.machine_of.clear();
        assert_eq!(moves(&uneven), ["m1-1.service to m2"]);
        uneven.machines.get_mut(&"m2".parse().unwrap()).unwrap().cordon = true;
        assert_eq!(moves(&uneven), Vec::<String>::new());
    }

    #[test]
    fn unit_never_moves_to_a_less_preferred_machine() {
        let mut uneven = cluster(&[("m1", 3), ("m2", 0)]);
        for record in uneven.units.values_mut() {
            record.options.affinity.set_option("Prefer", "disk=ssd:1").unwrap();
        }
        let on = |uneven: &mut ClusterView, name: &str| {
            let machine = uneven.machines.get_mut(&name.parse().unwrap()).unwrap();
            machine.metadata.insert("disk".into(), "ssd".into());
        };
        on(&mut uneven, "m1");
        assert_eq!(moves(&uneven), Vec::<String>::new());
        on(&mut uneven, "m2");
        assert_eq!(moves(&uneven), ["m1-0.service to m2"]);
    }

    #[test]
    fn unit_is_in_transition_until_it_has_started() {
        let mut uneven = cluster(&[("m1", 5), ("m2", 0)]);
        let unit: UnitName = "m1-0.service".parse().unwrap();
        uneven.placements.get_mut(&unit).unwrap().machine = Some("m2".parse().unwrap());
        assert!(!units_in_transition(&uneven).is_empty(), "it runs where it was");
        uneven.running.insert(unit.clone(), ["m2".parse().unwrap()].into());
        assert!(units_in_transition(&uneven).is_empty());
        uneven.starting.insert((unit, "m2".parse().unwrap()));
        assert!(!units_in_transition(&uneven).is_empty());
    }

    #[test]
    fn unplaceable_unit_does_not_block_rebalancing() {
        let mut uneven = cluster(&[("m1", 5), ("m2", 0)]);
        let unit: UnitName = "m1-0.service".parse().unwrap();
        uneven.units.get_mut(&unit).unwrap().options.machine_id = Some("m9".into());
        assert_eq!(units_in_transition(&uneven), [unit.clone()].into(), "the placement is not updated yet");
        for action in plan(&uneven) {
            let PlacementAction::Wait { unit, reason, .. } = action else { panic!("{action:?}") };
            let placement = uneven.placements.get_mut(&unit).unwrap();
            (placement.machine, placement.reason) = (None, reason);
        }
        // The unit has a new request, but no machine to act on it.
        uneven.starting.insert((unit, "m1".parse().unwrap()));
        assert!(units_in_transition(&uneven).is_empty(), "{:?}", units_in_transition(&uneven));
        assert_eq!(moves(&uneven).len(), 2);
    }
}
