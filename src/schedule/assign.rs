//! What each machine is told: follows from where units are placed, from what is wanted of them, and from what machines still
//! have. A pure function like [`plan`](super::plan()), asked when the placements are written.
//!
//! A machine acts on what it is told and on nothing else. So whatever is to go from it is named, too, until it has gone.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::ids::{MachineId, UnitName};
use crate::model::guard;
use crate::model::trigger::is_trigger;
use crate::model::unit::{AssignmentRecord, Desired, Partition, UnitRecord, Verb};

use super::cluster::Cluster;
use super::fit::{self, Residents, Rules};

/// Something that a machine is to be told otherwise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The machine.
    pub machine: MachineId,
    /// The unit.
    pub unit: UnitName,
    /// What is wanted now; `None` if there is nothing to say any more.
    pub record: Option<AssignmentRecord>,
    /// What must hold in the store, and not only in a copy of it, before this is said.
    pub after: Vec<Proof>,
}

/// What shows that a machine does not run a unit, once it was told to stop it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Proof {
    /// The machine is registered and reports no state for the unit. It writes one before every start.
    Silent(MachineId),
    /// The machine has no guard, and had none for so long that it has stopped the unit.
    Unguarded(MachineId),
}

/// What is to be said now, and later.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// What machines are to be told otherwise, by machine and unit.
    pub now: Vec<Change>,
    /// Units that must not run twice, with the machine that may still have them and how long that may last: they are told to nobody
    /// else before.
    pub held: BTreeMap<UnitName, (MachineId, Option<Duration>)>,
}

/// What follows for a machine that a unit is not placed on.
enum Rest {
    /// It is told this.
    Tell(AssignmentRecord),
    /// There is nothing to tell.
    Nothing,
    /// The assignment is deleted once the store confirms [`Proof::Silent`].
    DeleteIfUnreported,
    /// What it was told stands.
    Same,
}

/// What is wanted of units on machines.
type Wanted<'a> = BTreeMap<(&'a MachineId, &'a UnitName), AssignmentRecord>;

/// What machines are to be told otherwise; nothing if all know what they have to do.
pub fn changes(cluster: &Cluster) -> Changes {
    let wanted = wanted(cluster);
    let told = cluster.assignments.iter().flat_map(|(id, units)| units.keys().map(move |unit| (id, unit)));
    let has = cluster.reported.iter().flat_map(|(unit, machines)| machines.iter().map(move |id| (id, unit)));
    let all = wanted.keys().copied().chain(told).chain(has).collect();
    decide(cluster, &wanted, all)
}

/// The same for some units, where nobody needs to be told anything else; `None` if more may follow from them.
pub fn changes_of<'a>(cluster: &'a Cluster, units: impl Iterator<Item = &'a UnitName>) -> Option<Changes> {
    let (mut wanted, mut all) = (Wanted::new(), BTreeSet::new());
    for unit in units {
        let record = cluster.units.get(unit).filter(|record| record.desired > Desired::Inactive);
        let told = cluster.assignments.iter().filter(|(_, units)| units.contains_key(unit)).map(|(id, _)| id);
        all.extend(told.chain(cluster.reported.get(unit).into_iter().flatten()).map(|id| (id, unit)));
        // A socket brings its service's template, and takes it away.
        if unit.suffix() == "socket" || unit.is_template() || cluster.unreadable.contains(unit) {
            return None;
        }
        let Some(record) = record else { continue };
        if record.options.global {
            return None;
        }
        let placement = cluster.schedule.get(unit);
        if let Some((placement, id)) =
            placement.and_then(|placement| Some((placement, placement.machine.as_ref()?)))
        {
            wanted.insert((id, unit), placed(cluster, unit, record, placement.generation));
            all.insert((id, unit));
        }
    }
    Some(decide(cluster, &wanted, all))
}

fn decide(cluster: &Cluster, wanted: &Wanted<'_>, all: BTreeSet<(&MachineId, &UnitName)>) -> Changes {
    let mut changes = Changes::default();
    let mut change = |(id, unit): (&MachineId, &UnitName)| {
        let before = cluster.assignments.get(id).and_then(|units| units.get(unit)).map(Option::as_ref);
        let mut after = Vec::new();
        let record = match wanted.get(&(id, unit)) {
            // What it runs is what it was told last, and others go by that. It hears of the rest when it is back.
            Some(_) if before.flatten().is_some() && !cluster.machines.contains_key(id) => {
                return None;
            }
            Some(record) => Some(match before.flatten() {
                Some(before) => record.clone().after(before),
                None => record.clone(),
            }),
            None => match rest(cluster, id, unit, before.flatten()) {
                Rest::Tell(record) => Some(record),
                Rest::Nothing => None,
                Rest::DeleteIfUnreported => {
                    after.push(Proof::Silent(id.clone()));
                    None
                }
                Rest::Same => return None,
            },
        };
        let is_told = match (&record, before) {
            (Some(record), Some(before)) => before.is_some_and(|before| before == record),
            (record, before) => record.is_none() && before.is_none(),
        };
        if is_told {
            return None;
        }
        let is_start = record.as_ref().is_some_and(|record| {
            record.stop_within.is_some() && record.desired > Desired::Inactive && record.moved_to.is_none()
        });
        if is_start {
            let reporting = cluster.reported.get(unit).into_iter().flatten();
            let unassigned = reporting.filter(|other| !cluster.assignments.contains_key(*other));
            for other in cluster.assignments.keys().chain(unassigned).filter(|other| *other != id) {
                match hold(cluster, other, unit) {
                    Hold::None => {}
                    Hold::Unless(proof) => after.push(proof),
                    Hold::For(time) => {
                        changes.held.insert(unit.clone(), (other.clone(), time));
                        return None;
                    }
                }
            }
        }
        Some(Change { machine: id.clone(), unit: unit.clone(), record, after })
    };
    let now = all.into_iter().filter_map(&mut change).collect();
    Changes { now, ..changes }
}

/// Whether a machine may still run a unit that must not run twice.
enum Hold {
    /// It does not.
    None,
    /// It does not, if this holds.
    Unless(Proof),
    /// It may, for so long at most; `None`: until it says otherwise.
    For(Option<Duration>),
}

fn hold(cluster: &Cluster, id: &MachineId, unit: &UnitName) -> Hold {
    let told = cluster.assignments.get(id).and_then(|units| units.get(unit));
    let is_reported = cluster.reported.get(unit).is_some_and(|machines| machines.contains(id));
    let Some(told) = told else { return if is_reported { Hold::For(None) } else { Hold::None } };
    let is_gone = cluster.machines.get(id).is_some_and(|machine| !machine.agent_stopped) && !is_reported;
    // Before it was told to stop, it might start it again.
    let was_told = told.as_ref().is_some_and(|told| told.desired == Desired::Inactive);
    if is_gone && was_told {
        return Hold::Unless(Proof::Silent(id.clone()));
    }
    let limit = told.as_ref().and_then(|told| Some(Duration::from_secs(told.bound()?) + guard::MARGIN));
    match (limit, cluster.unguarded.get(id)) {
        (Some(limit), Some(since)) if since >= &limit && was_told => {
            Hold::Unless(Proof::Unguarded(id.clone()))
        }
        (Some(limit), Some(since)) => Hold::For(Some(limit.saturating_sub(*since))),
        // It has a guard, or runs without one.
        _ => Hold::For(None),
    }
}

/// The units that belong on a machine, with what is wanted of them there.
fn wanted(cluster: &Cluster) -> Wanted<'_> {
    let rules: BTreeMap<&UnitName, Rules<'_>> =
        cluster.wanted().map(|(unit, record)| (unit, Rules::new(&record.options))).collect();
    let mut wanted = BTreeMap::new();
    let mut residents: BTreeMap<&MachineId, Residents<'_>> = BTreeMap::new();
    for (unit, record) in cluster.wanted().filter(|(_, record)| !record.options.global) {
        let Some(placement) = cluster.schedule.get(unit) else { continue };
        let Some(id) = &placement.machine else { continue };
        wanted.insert((id, unit), placed(cluster, unit, record, placement.generation));
        let template = record.template.as_ref().and_then(|template| cluster.units.get_key_value(template));
        if let Some((template, record)) = template {
            let told = here(record, record.generation);
            wanted.insert((id, template), AssignmentRecord { desired: Desired::Loaded, ..told });
        }
        if let Some(rules) = rules.get(unit) {
            residents.entry(id).or_default().insert(unit, rules);
        }
    }
    let globals: Residents<'_> =
        rules.iter().filter(|(_, rules)| rules.options.global).map(|(unit, rules)| (*unit, rules)).collect();
    if globals.is_empty() {
        return wanted;
    }
    let nobody = Residents::new();
    for (id, machine) in &cluster.machines {
        let beside = residents.get(id).unwrap_or(&nobody);
        for unit in fit::globals_on(id, machine, beside, &globals).into_keys() {
            if let Some((unit, record)) = cluster.units.get_key_value(unit) {
                wanted.insert((id, unit), here(record, record.generation));
            }
        }
    }
    wanted
}

/// What is wanted of a unit where it is placed.
fn placed(cluster: &Cluster, unit: &UnitName, record: &UnitRecord, generation: u64) -> AssignmentRecord {
    let told = here(record, generation);
    // It stays known to systemd there, and a boot does not start it again.
    let desired = if cluster.is_finished(unit) { Desired::Loaded } else { told.desired };
    AssignmentRecord { desired, ..told }
}

fn here(record: &UnitRecord, generation: u64) -> AssignmentRecord {
    AssignmentRecord {
        hash: record.hash.clone(),
        desired: record.desired,
        generation,
        request: record.generation,
        verb: record.verb,
        stop_within: record.stop_within.filter(|_| record.partition == Partition::Stop),
        earlier: None,
        moved_to: None,
    }
}

/// Returns whether the old copy of a moved unit may keep running. That includes a triggered run of a finished job.
fn may_outlast_move(cluster: &Cluster, unit: &UnitName, record: &UnitRecord) -> bool {
    let is_mid_run = |id: &MachineId| cluster.starting.contains(&(unit.clone(), id.clone()));
    let is_triggered =
        || cluster.is_finished(unit) && cluster.running.get(unit).is_some_and(|on| on.iter().any(is_mid_run));
    record.partition == Partition::Keep && (record.desired == Desired::Launched || is_triggered())
}

/// Returns whether a loaded unit must stay on a machine, because a trigger that `MachineOf=` links it to runs there.
fn serves_trigger(
    cluster: &Cluster,
    id: &MachineId,
    unit: &UnitName,
    told: Option<&AssignmentRecord>,
) -> bool {
    let follows = |one: &UnitName, other: &UnitName| {
        cluster.units.get(one).is_some_and(|record| record.options.machine_of.contains(other))
    };
    // A later request, such as a stop, must still take effect.
    let is_current =
        told.zip(cluster.units.get(unit)).is_some_and(|(told, record)| told.request == record.generation);
    let mut triggers = cluster.running.iter().filter(|(other, on)| is_trigger(other) && on.contains(id));
    is_current && triggers.any(|(trigger, _)| follows(unit, trigger) || follows(trigger, unit))
}

/// What a machine is told of a unit that does not belong there, and that it has, or was told of.
fn rest(cluster: &Cluster, id: &MachineId, unit: &UnitName, told: Option<&AssignmentRecord>) -> Rest {
    if cluster.unreadable.contains(unit) {
        return Rest::Same;
    }
    let known = || {
        let (desired, verb) = (Desired::Inactive, Verb::Start);
        match told {
            Some(told) => AssignmentRecord { desired, verb, moved_to: None, ..told.clone() },
            None => AssignmentRecord {
                hash: String::new(),
                desired,
                generation: 0,
                request: 0,
                verb,
                stop_within: None,
                earlier: None,
                moved_to: None,
            },
        }
    };
    let machine = cluster.machines.get(id);
    let record = cluster.units.get(unit).filter(|record| record.desired > Desired::Inactive);
    let leaves = match record {
        // Where it may run is decided by what a machine is, and nothing is known of one that is absent.
        Some(record) if record.options.global && machine.is_none() => return Rest::Same,
        Some(record) if !record.options.global => {
            match cluster
                .schedule
                .get(unit)
                .and_then(|placement| Some((placement, placement.machine.as_ref()?)))
            {
                // Two at a time for a moment are better than none, unless there must never be two.
                Some((placement, to)) if may_outlast_move(cluster, unit, record) => AssignmentRecord {
                    desired: Desired::Launched,
                    generation: placement.generation,
                    moved_to: Some(to.clone()),
                    ..known()
                },
                Some(_) => known(),
                // Nobody else has it yet, but it need not run.
                None if record.desired == Desired::Loaded && !serves_trigger(cluster, id, unit, told) => {
                    known()
                }
                None => return Rest::Same,
            }
        }
        _ => known(),
    };
    let is_over = machine.is_some_and(|machine| !machine.agent_stopped)
        && cluster.reported.get(unit).is_none_or(|machines| !machines.contains(id));
    if !is_over {
        return Rest::Tell(leaves);
    }
    let is_guarded = told.is_some_and(|told| told.stop_within.is_some())
        || record.is_some_and(|record| record.partition == Partition::Stop);
    // The machine may be starting the unit right now, and only the assignment records that.
    match told {
        _ if !is_guarded => Rest::Nothing,
        Some(told) if told.desired == Desired::Inactive => Rest::DeleteIfUnreported,
        _ => Rest::Tell(known()),
    }
}

#[cfg(test)]
#[path = "assign_test.rs"]
mod tests;
