//! Tentative placements, and the per-machine counts that follow from them.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::ClusterView;
use muster_model::options::expand_specifiers;
use muster_model::options::ports::HostPorts;
use muster_model::options::resources::ResourceAmounts;
use muster_model::records::unit::{DesiredUnitState, PlacementRecord, UnitRecord};

use super::machine_index::MachineIndex;
use super::machine_set::{CountChange, MachineSet, PerMachineCounts};
use super::patterns::PatternIndex;
use super::room_index::FreeResourceIndex;
use crate::placement::planner::{claims, homes};

/// Working state of the scheduler while it computes placements. Its methods identify units and machines by their index
/// in sorted order.
pub(crate) struct Planner<'a> {
    pub cluster: &'a ClusterView,
    pub machines: MachineIndex<'a>,
    /// The units to schedule, sorted by name. Other fields and methods refer to a unit by its index in this list.
    pub units: Vec<PlannedUnit<'a>>,
    /// The units of each group.
    pub groups: Vec<Vec<usize>>,
    /// Number of units on each machine.
    pub loads: PerMachineCounts,
    pub(super) room: FreeResourceIndex,
    /// The units on each machine.
    pub(super) units_by_machine: Vec<BTreeSet<usize>>,
    /// The units with `Replaces=` on each machine.
    pub(super) units_with_replaces: Vec<BTreeSet<usize>>,
    pub(super) units_by_checked_port: BTreeMap<u16, Vec<usize>>,
    pub(super) conflicts: PatternIndex,
    pub(super) replaces: PatternIndex,
    templates: Vec<InstanceCounts<'a>>,
    /// See [`colocated_units`](crate::finished::colocated_units).
    pub(super) colocated: OnceCell<BTreeSet<UnitName>>,
}

pub(crate) struct PlannedUnit<'a> {
    pub name: &'a UnitName,
    pub record: &'a UnitRecord,
    /// The unit's placement before this plan. It is `None` for a global unit.
    pub stored: Option<&'a PlacementRecord>,
    /// The machine on which the unit is placed, which may be offline. It is `None` for global and unplaced units.
    pub placed_on: Option<&'a MachineId>,
    /// The online machines on which the unit is placed. Only a global unit can have more than one.
    pub machines: MachineSet,
    /// Index in `Planner::groups`.
    pub group: Option<usize>,
    /// The only machine that a sticky unit may run on.
    pub home: Option<&'a MachineId>,
    pub(super) ports: Vec<HostPorts>,
    pub(super) checked_port: Option<u16>,
    /// Index of the unit's template in `Planner::templates`, or `None` if the unit is not an instance of a template.
    template_index: Option<usize>,
    /// Machines on which the unit is still installed, according to their state reports. The unit occupies `copy_claim`
    /// on each of these machines, except on the machine that the plan chooses for it.
    pub(super) copies: MachineSet,
    pub(super) copy_claim: ResourceAmounts,
}

impl PlannedUnit<'_> {
    pub(crate) fn claim(&self) -> ResourceAmounts {
        self.record.options.resources.claim
    }

    pub(crate) fn priority(&self) -> i32 {
        self.record.options.resources.priority
    }

    /// Returns whether this plan keeps the unit on the same machine as before.
    pub(crate) fn stays_on_same_machine(&self) -> bool {
        self.placed_on.is_some()
            && self.stored.is_some_and(|stored| stored.machine.as_ref() == self.placed_on)
    }

    /// Returns whether the unit is a scheduled job with a run in progress. A run keeps using the unit file that it
    /// started with, so the CPU and memory claim of a newer file is ignored until the run ends.
    pub(crate) fn is_running_job(&self) -> bool {
        let job = self.stored.and_then(|stored| stored.job.as_ref());
        self.record.options.job.is_scheduled() && job.is_some_and(|job| job.current.is_some())
    }

    pub(super) fn existing_claim_on(&self, machine: usize) -> ResourceAmounts {
        if self.copies.contains(machine) { self.copy_claim } else { ResourceAmounts::default() }
    }
}

/// Returns the ports that a unit holds all the time.
fn host_ports(unit: &UnitName, record: &UnitRecord) -> Vec<HostPorts> {
    let runs = record.desired == DesiredUnitState::Launched && !record.options.job.is_scheduled();
    record.options.ports.iter().filter(|_| runs).filter_map(|value| HostPorts::parse(unit, value)).collect()
}

fn checked_port(unit: &UnitName, record: &UnitRecord) -> Option<u16> {
    let value =
        record.options.checked_port.as_ref().filter(|_| record.desired == DesiredUnitState::Launched)?;
    expand_specifiers(unit, value).parse().ok()
}

/// Returns the other port that a replica will take in its step of an update with extra replicas.
fn next_checked_port(cluster: &ClusterView, unit: &PlannedUnit<'_>) -> Option<u16> {
    let template = unit.record.update.as_ref().and_then(|_| unit.name.template())?;
    cluster.updates.get(&template).filter(|update| update.surge > 0)?;
    checked_port(unit.name, cluster.units.get(&template)?.latest())
        .filter(|port| Some(*port) != unit.checked_port)
}

/// Number of instances of one template on each machine. Global instances are not counted.
#[derive(Default)]
pub(super) struct InstanceCounts<'a> {
    pub all: PerMachineCounts,
    /// Number of instances on each machine, counting only instances that have a `MaxPerMachine=` option.
    pub with_max_per_machine: PerMachineCounts,
    /// Instance counts for each `Spread=` key. For example, with `Spread=rack` the count for a machine is the number of
    /// instances in that machine's rack.
    pub spread: BTreeMap<&'a str, PerMachineCounts>,
}

impl<'a> Planner<'a> {
    /// Creates a planner in which no unit is placed.
    pub(crate) fn new(cluster: &'a ClusterView) -> Self {
        let (mut units, mut templates, mut template_numbers) = (Vec::new(), Vec::new(), BTreeMap::new());
        let machines = MachineIndex::new(&cluster.machines);
        let (mut groups, mut group_numbers) = (Vec::<Vec<usize>>::new(), BTreeMap::new());
        for (name, record) in cluster.units_to_schedule() {
            let group = record.options.group.as_ref().map(|group| {
                let number = *group_numbers.entry(&group.name).or_insert(groups.len());
                groups.resize_with(groups.len().max(number + 1), Vec::new);
                groups[number].push(units.len());
                number
            });
            let template = name.instance().map(|_| {
                let number = *template_numbers.entry((name.prefix(), name.suffix())).or_insert_with(|| {
                    templates.push(InstanceCounts::default());
                    templates.len() - 1
                });
                for key in &record.options.affinity.spread_keys {
                    templates[number].spread.entry(key.as_str()).or_default();
                }
                number
            });
            let stored = cluster.placements.get(name).filter(|_| !record.options.global);
            let copies = stored.filter(|stored| !stored.claim.is_zero()).into_iter();
            let copies = copies.flat_map(|stored| claims::machines_occupied_by(cluster, name, stored));
            units.push(PlannedUnit {
                name,
                record,
                stored,
                copies: machines.machine_set_from_ids(copies),
                copy_claim: stored.map(|stored| stored.claim).unwrap_or_default(),
                placed_on: None,
                machines: MachineSet::default(),
                group,
                home: homes::required_machine(cluster, name, &record.options),
                ports: host_ports(name, record),
                checked_port: checked_port(name, record),
                template_index: template,
            });
        }
        let names: Vec<&UnitName> = units.iter().map(|unit| unit.name).collect();
        let mut room = FreeResourceIndex::new(&machines.states, units.iter().map(PlannedUnit::claim));
        let mut units_by_checked_port = BTreeMap::<_, Vec<_>>::new();
        for (index, unit) in units.iter().enumerate() {
            for port in unit.checked_port.into_iter().chain(next_checked_port(cluster, unit)) {
                units_by_checked_port.entry(port).or_default().push(index);
            }
            for machine in unit.copies.iter() {
                room.replace_claim(machine, &ResourceAmounts::default(), &unit.copy_claim);
            }
        }
        Self {
            cluster,
            machines,
            room,
            loads: PerMachineCounts::default(),
            units_by_machine: vec![BTreeSet::new(); cluster.machines.len()],
            units_with_replaces: vec![BTreeSet::new(); cluster.machines.len()],
            units_by_checked_port,
            conflicts: PatternIndex::new(&names, units.iter().map(|unit| &unit.record.options.conflicts)),
            replaces: PatternIndex::new(&names, units.iter().map(|unit| &unit.record.options.replaces)),
            units,
            groups,
            templates,
            colocated: OnceCell::new(),
        }
    }

    /// Returns the index of a unit in `units`, or `None` if the unit is not being scheduled.
    pub(crate) fn unit_index(&self, name: &UnitName) -> Option<usize> {
        self.units.binary_search_by_key(&name, |unit| unit.name).ok()
    }

    pub(crate) fn find_unit_by_name(&self, name: &UnitName) -> Option<&PlannedUnit<'a>> {
        self.unit_index(name).map(|unit| &self.units[unit])
    }

    pub(crate) fn global_units(&self) -> Vec<usize> {
        (0..self.units.len()).filter(|unit| self.units[*unit].record.options.global).collect()
    }

    pub(super) fn instance_counts(&self, unit: usize) -> Option<&InstanceCounts<'a>> {
        self.units[unit].template_index.map(|template| &self.templates[template])
    }

    /// Places a non-global unit that is currently unplaced.
    pub(crate) fn place_on_machine(&mut self, unit: usize, id: &'a MachineId) {
        self.record_placement(unit, id);
        if let Some(machine) = self.units[unit].machines.first() {
            self.add_unit_to_machine(unit, machine);
        }
    }

    /// Records that `unit` is placed on machine `id`, so that `MachineOf=` and `Replaces=` checks see the placement.
    /// Machine loads and `Conflicts=` checks see it only after a call of [`Self::add_unit_to_machine`].
    pub(super) fn record_placement(&mut self, unit: usize, id: &'a MachineId) {
        let planned = &mut self.units[unit];
        planned.placed_on = Some(id);
        let Some(machine) = self.machines.index_of(id) else { return };
        planned.machines.insert(machine);
        if !planned.record.options.replaces.is_empty() {
            self.units_with_replaces[machine].insert(unit);
            self.replaces.update(unit, &planned.machines, CountChange::Increment);
        }
    }

    pub(super) fn add_unit_to_machine(&mut self, unit: usize, machine: usize) {
        self.units_by_machine[machine].insert(unit);
        self.update_counts(unit, machine, CountChange::Increment);
    }

    /// Removes the unit from its machine in this plan, so that the unit is unplaced again.
    pub(crate) fn remove_unit(&mut self, unit: usize) {
        self.units[unit].placed_on = None;
        let machines = std::mem::take(&mut self.units[unit].machines);
        let Some(machine) = machines.first() else { return };
        if self.units_with_replaces[machine].remove(&unit) {
            self.replaces.update(unit, &machines, CountChange::Decrement);
        }
        if self.units_by_machine[machine].remove(&unit) {
            self.update_counts(unit, machine, CountChange::Decrement);
        }
    }

    /// Frees the CPU and memory that an unplaced unit still uses on its previous machines, as if it had stopped there.
    pub(crate) fn release_previous_claims(&mut self, unit: usize) {
        let planned = &mut self.units[unit];
        for machine in std::mem::take(&mut planned.copies).iter() {
            self.room.replace_claim(machine, &planned.copy_claim, &ResourceAmounts::default());
        }
    }

    fn update_counts(&mut self, unit: usize, machine: usize, change: CountChange) {
        let single = MachineSet::from_iter([machine]);
        self.loads.update(&single, change);
        self.conflicts.update(unit, &single, change);
        let (claim, copy_claim) = (self.units[unit].claim(), self.units[unit].existing_claim_on(machine));
        match change {
            CountChange::Increment => self.room.replace_claim(machine, &copy_claim, &claim),
            CountChange::Decrement => self.room.replace_claim(machine, &claim, &copy_claim),
        }
        let options = &self.units[unit].record.options;
        let Some(template) = self.units[unit].template_index.filter(|_| !options.global) else { return };
        let instances = &mut self.templates[template];
        instances.all.update(&single, change);
        if options.affinity.max_per_machine.is_some() {
            instances.with_max_per_machine.update(&single, change);
        }
        for (key, counts) in &mut instances.spread {
            counts.update(&self.machines.machines_with_same_metadata(key, machine), change);
        }
    }
}
