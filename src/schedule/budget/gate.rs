//! The budget that every service with two or more copies has: one copy keeps serving. Does no I/O.
//!
//! It needs no slots, because the scheduler admits all planned steps, those of rebootd included. A step that it has admitted
//! shows in the records from which the next round derives its [`Services`].

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::{MachineId, UnitName};
use muster_model::records::budget::MaxUnavailable;
use muster_model::withdrawal::{LastCopyWait, PlannedStepKind};

use super::services::{CopyKind, CopyRole, ServiceCopy, ServiceName, Services};
use crate::cluster::{ClusterState, CopyKey};
use crate::planner::homes::hostname;

/// A step that takes copies out of service.
#[derive(Clone, Debug)]
pub struct PlannedStep {
    pub kind: PlannedStepKind,
    pub copies: BTreeSet<(UnitName, MachineId)>,
    /// An operator has asked for exactly this step, so it waits only for copies that are on their way.
    pub is_ordered: bool,
}

impl PlannedStep {
    /// Returns a step, timed by Muster, that stops all copies of `units`.
    pub fn of_units<'a>(
        cluster: &ClusterState,
        kind: PlannedStepKind,
        units: impl IntoIterator<Item = &'a UnitName>,
    ) -> Self {
        let copies = units.into_iter().flat_map(|unit| {
            cluster.copies.get(unit).into_iter().flatten().map(move |(id, _)| (unit.clone(), id.clone()))
        });
        Self { kind, copies: copies.collect(), is_ordered: false }
    }

    pub(crate) fn of_copy(kind: PlannedStepKind, copy: CopyKey) -> Self {
        Self { kind, copies: [copy].into(), is_ordered: false }
    }
}

/// Admits the planned steps of one scheduling round.
#[derive(Debug, Default)]
pub struct ServiceGate {
    /// Computed on first use, because most rounds have no step to check.
    services: OnceCell<Services>,
    /// The copies that the steps of this round stop.
    leaving: BTreeSet<CopyKey>,
    /// Machines on which a command of `muster run` or a reboot of this round may stop any copy.
    busy_machines: BTreeSet<MachineId>,
    /// The steps that this round has refused, apart from reboots and runs, by the unit of the last serving copy.
    pub(crate) waits: BTreeMap<UnitName, LastCopyWait>,
}

impl ServiceGate {
    /// Returns what `step` must wait for, if anything.
    pub fn check(&self, cluster: &ClusterState, step: &PlannedStep) -> Option<LastCopyWait> {
        let waits = step.copies.iter().filter_map(|copy| self.wait_of_copy(cluster, step, copy));
        waits.min_by_key(|wait| !wait.is_broken)
    }

    /// Like [`Self::check`], and records the wait. The caller must [`commit`](Self::commit) the step if it takes it.
    pub(crate) fn allows(&mut self, cluster: &ClusterState, step: &PlannedStep) -> bool {
        let Some(wait) = self.check(cluster, step) else { return true };
        self.waits.insert(wait.unit.clone(), wait);
        false
    }

    pub(crate) fn commit(&mut self, step: PlannedStep) {
        self.leaving.extend(step.copies);
    }

    /// Must be called when the round has changed placements, which decide whether a copy is on its way.
    pub(crate) fn forget_services(&mut self) {
        self.services.take();
    }

    pub(crate) fn commit_machine(&mut self, id: &MachineId) {
        self.busy_machines.insert(id.clone());
    }

    /// Returns whether a step may wait for a heartbeat, so that each one needs another round.
    pub(crate) fn has_waits(&self, cluster: &ClusterState) -> bool {
        !self.waits.is_empty() || !cluster.held_copies.is_empty() || !cluster.leaving_discovery.is_empty()
    }

    /// Returns a step, timed by Muster, that stops everything on a machine.
    pub fn machine_step(&self, cluster: &ClusterState, kind: PlannedStepKind, id: &MachineId) -> PlannedStep {
        let serving = self.services(cluster).serving_copies().filter(|(_, on)| on == id);
        let others = cluster.copies.iter().filter(|(_, copies)| copies.contains_key(id));
        let copies = serving.cloned().chain(others.map(|(unit, _)| (unit.clone(), id.clone())));
        PlannedStep { kind, copies: copies.collect(), is_ordered: false }
    }

    fn services(&self, cluster: &ClusterState) -> &Services {
        self.services.get_or_init(|| Services::new(cluster))
    }

    fn wait_of_copy(
        &self,
        cluster: &ClusterState,
        step: &PlannedStep,
        key: &CopyKey,
    ) -> Option<LastCopyWait> {
        let (last, name, copies) = self.services(cluster).of_serving_copy(key)?;
        let (service, waits_for_repair) = match name {
            ServiceName::Heartbeat(service) => {
                (service.clone(), !step.is_ordered && last.kind != CopyKind::Observed)
            }
            ServiceName::Template(template) if step.kind == PlannedStepKind::Move => {
                (template.to_string(), false)
            }
            ServiceName::Template(_) => return None,
        };
        let is_among = |copy: &ServiceCopy, keys: &BTreeSet<CopyKey>| {
            copy.machine.clone().is_some_and(|id| keys.contains(&(copy.unit.clone(), id)))
        };
        let role_now = |copy: &ServiceCopy| {
            let is_busy = copy.machine.as_ref().is_some_and(|id| self.busy_machines.contains(id));
            if copy.role == CopyRole::Stays && (is_busy || is_among(copy, &self.leaving)) {
                CopyRole::OnItsWay
            } else {
                copy.role
            }
        };
        let find = |role| {
            let others = copies.iter().filter(|copy| !is_among(copy, &step.copies));
            others
                .filter(|copy| role != CopyRole::Broken || copy.kind != CopyKind::Observed)
                .find(|copy| role_now(copy) == role)
        };
        let is_second_copy = |copy: &ServiceCopy| {
            copy.unit != last.unit || copy.kind != CopyKind::Placed && copy.machine != last.machine
        };
        if find(CopyRole::Stays).is_some()
            || !copies.iter().any(is_second_copy)
            || accepts_outage(cluster, &last.unit)
        {
            return None;
        }
        let awaited =
            find(CopyRole::OnItsWay).or_else(|| find(CopyRole::Broken).filter(|_| waits_for_repair))?;
        let place =
            awaited.machine.as_ref().map(|id| format!("on {}, ", hostname(cluster, id))).unwrap_or_default();
        let state = if awaited.role == CopyRole::Stays { "is in a planned step" } else { awaited.state };
        Some(LastCopyWait {
            step: step.kind,
            service,
            unit: last.unit.clone(),
            awaited: awaited.unit.clone(),
            state: if place.is_empty() { format!("(it {state})") } else { format!("{place}which {state}") },
            is_broken: awaited.role == CopyRole::Broken,
        })
    }
}

/// Returns whether a budget of 100% covers `unit`, by which an operator lifts the built-in one.
fn accepts_outage(cluster: &ClusterState, unit: &UnitName) -> bool {
    let named = cluster.units.get(unit).map_or(&[][..], |record| &record.options.budgets);
    cluster.budgets.iter().flatten().any(|(name, budget)| {
        budget.max_unavailable == MaxUnavailable::Percent(100)
            && (named.contains(name) || budget.unit_patterns().matches(unit))
    })
}

#[cfg(test)]
#[path = "gate_test.rs"]
mod tests;
