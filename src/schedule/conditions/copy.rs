//! One copy of a unit with conditions.

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::{ClusterView, MachineState};
use muster_model::options::conditions::CopySpecifiers;
use muster_model::records::conditions::{ConditionState, StartPermit};
use muster_model::records::unit::{DesiredUnitState, UnitRecord};
use muster_model::records::update::GlobalCopy;

use super::step::ConditionStep;

/// A placed or pending unit, or a global unit on one machine.
#[derive(Clone, Copy)]
pub(super) struct UnitCopy<'a> {
    pub unit: &'a UnitName,
    pub record: &'a UnitRecord,
    pub machine_id: Option<&'a MachineId>,
    /// `None` if the copy has no machine, or an absent one.
    pub machine: Option<&'a MachineState>,
    pub generation: u64,
    pub state: Option<&'a ConditionState>,
    pub is_finished: bool,
}

/// Returns the name that the copies share which must not restart together.
pub(crate) fn restart_group(unit: &UnitName) -> &str {
    unit.as_str().split_inclusive('@').next().unwrap_or_default()
}

/// Returns the copies that have conditions or a state left over from some, in the order of their names.
pub(super) fn copies_with_conditions(
    cluster: &ClusterView,
    is_selected: impl Fn(&UnitName, &UnitRecord) -> bool,
) -> Vec<UnitCopy<'_>> {
    let (mut copies, mut placements) = (Vec::new(), cluster.placements.iter().peekable());
    for (unit, record) in &cluster.units {
        // Both maps are sorted by name, and walking them together is much cheaper than a lookup for each unit.
        while placements.next_if(|(name, _)| *name < unit).is_some() {}
        let placement = placements.next_if(|(name, _)| *name == unit).map(|(_, placement)| placement);
        let has_state = placement.is_some_and(|it| it.conditions.is_some());
        if record.versions().all(|it| it.options.conditions.is_none()) && !has_state
            || !record.versions().any(|it| is_selected(unit, it))
            || !cluster.should_schedule(unit, record)
        {
            continue;
        }
        let mut add = |record, machine_id, generation, state, is_finished| {
            let machine = Option::and_then(machine_id, |id| cluster.machines.get::<MachineId>(id));
            copies.push(UnitCopy { unit, record, machine_id, machine, generation, state, is_finished });
        };
        if record.options.global {
            let assigned =
                cluster.assignments.iter().filter_map(|(id, units)| Some((id, units.get(unit)?.as_ref()?)));
            for (id, it) in assigned.filter(|(_, it)| it.desired > DesiredUnitState::Inactive) {
                let copy = GlobalCopy::new(record, Some(it));
                add(copy.record, Some(id), copy.generation, it.conditions.as_deref(), false);
            }
        } else if let Some(it) = placement {
            add(
                record,
                it.machine.as_ref(),
                it.generation,
                it.conditions.as_deref(),
                cluster.is_placement_finished(unit, record, it),
            );
        }
    }
    copies
}

impl<'a> UnitCopy<'a> {
    pub(crate) fn specifiers(&self) -> CopySpecifiers<'a> {
        match self.machine_id.zip(self.machine) {
            Some((id, machine)) => {
                CopySpecifiers { unit: self.unit, machine_id: id.as_str(), hostname: &machine.hostname }
            }
            None => CopySpecifiers::without_machine(self.unit),
        }
    }

    pub(crate) fn global_on(&self) -> Option<&'a MachineId> {
        self.machine_id.filter(|_| self.record.options.global)
    }

    pub(crate) fn has_agent(&self) -> bool {
        self.machine.is_some_and(|machine| !machine.agent_stopped)
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.state.is_some_and(|state| state.stopped)
    }

    pub(crate) fn new_permit(&self, generation: u64) -> Option<StartPermit> {
        Some(StartPermit {
            generation,
            unit_generation: self.record.generation,
            hash: self.record.hash.clone(),
            agent_session: self.machine.map(|it| it.agent_session.clone()).unwrap_or_default(),
        })
    }

    pub(crate) fn expand_paths<'p>(&self, paths: impl IntoIterator<Item = &'p str>) -> Vec<String> {
        paths.into_iter().map(|path| self.specifiers().expand(path).into()).collect()
    }

    /// Returns the step to `state`, unless nothing changes.
    pub(crate) fn step(
        &self,
        generation: u64,
        state: Option<ConditionState>,
        causing_keys: Vec<String>,
    ) -> Option<ConditionStep> {
        (generation != self.generation || state.as_ref() != self.state).then(|| ConditionStep {
            unit: self.unit.clone(),
            global_on: self.global_on().cloned(),
            generation,
            state,
            keys: self.expand_paths(self.record.options.conditions.iter().flat_map(|it| it.key_paths())),
            causing_keys,
        })
    }
}

/// Returns the permit in `state` if it is for the unit's latest placement, request and file.
pub(crate) fn current_permit<'a>(
    state: Option<&'a ConditionState>,
    record: &UnitRecord,
    generation: u64,
) -> Option<&'a StartPermit> {
    state?.permit.as_ref().filter(|it| {
        (it.generation, it.unit_generation, &it.hash) == (generation, record.generation, &record.hash)
    })
}
