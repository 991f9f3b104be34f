//! The property A5: without a fault, a service that had two serving copies always has one.
//!
//! Its exceptions are those of `contrib/doc/concepts.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::Value;

use muster_base::ids::UnitName;
use muster_model::records::reboot::RebootGroup;
use muster_model::records::unit::{DesiredUnitState, PlacementRecord, UnitRecord};
use muster_model::withdrawal::{MachineWithdrawal, parse_withdrawal_key};
use muster_model::{self as model, replicas};

use crate::machine::{id, number_of};
use crate::safety::History;
use crate::systemd::spec::Spec;
use crate::systemd::{Origin, name};
use crate::workloads::has_heartbeat;
use crate::world::{World, now, seconds};

/// Time for which the operator looks at a blocked step before accepting an outage.
const REPAIR_TIMEOUT: Duration = seconds(60);

#[derive(Default)]
pub struct LastCopyHistory {
    /// The services that have had two serving copies.
    redundant: BTreeSet<String>,
    /// The units for which the operator has lifted the built-in budget.
    pub accepted_outages: BTreeSet<UnitName>,
    /// When a step of each unit was first seen to wait for a repair.
    blocked_since: BTreeMap<UnitName, Duration>,
    /// Since when a step can wait for each placed unit: it exists, and is not preempted without room. `Duration::MAX` while
    /// it has none.
    awaitable_since: BTreeMap<UnitName, Duration>,
    /// When the scheduler admitted the present reboot of each machine, and which units it had or was to get then.
    admissions: BTreeMap<usize, (Duration, BTreeSet<UnitName>)>,
}

/// A unit, with its machine if it is global. The two copies of a moving unit are one member.
type Member = (UnitName, Option<usize>);

/// Returns the name of the heartbeat that a unit with this file sends.
fn service_name(unit: &UnitName, text: &str) -> Option<String> {
    let value = text.lines().find_map(|line| line.strip_prefix("Heartbeat="));
    has_heartbeat(text).then(|| value.filter(|name| *name != "yes").unwrap_or(unit.prefix()).into())
}

impl World {
    pub fn serving_members(&self, service: &str) -> BTreeSet<Member> {
        let of_machines = self.machines.iter().enumerate().flat_map(|(number, machine)| {
            let units = machine.manager.units.iter();
            let serving = units.filter(|(unit, it)| {
                it.is_healthy && service_name(unit, &it.spec.text).as_deref() == Some(service)
            });
            serving.map(move |(unit, it)| (unit.clone(), it.spec.text.contains("Global=").then_some(number)))
        });
        of_machines.collect()
    }

    /// Returns the members that the operator has started.
    fn wanted_members(&self, service: &str) -> Vec<Member> {
        let files = self
            .operator
            .files
            .iter()
            .filter(|(unit, text)| service_name(unit, text).as_deref() == Some(service));
        let mut members = Vec::new();
        for (unit, _) in files {
            let record = self.store.read::<UnitRecord>(&model::unit_record_key(unit));
            let Some(record) = record.filter(|record| record.desired == DesiredUnitState::Launched) else {
                continue;
            };
            if record.options.global {
                let edges = (0..self.machines.len()).filter(|number| self.is_edge(*number));
                members.extend(edges.map(|number| (unit.clone(), Some(number))));
            } else {
                members.extend(
                    replicas::copies(unit, Some(&record), |_| false).into_iter().map(|unit| (unit, None)),
                );
            }
        }
        members
    }

    pub fn note_redundancy(&mut self, unit: &UnitName, spec: &Spec) {
        let service =
            service_name(unit, &spec.text).filter(|service| self.serving_members(service).len() > 1);
        self.history.last_copies.redundant.extend(service);
    }

    /// Notes the changes of the store that decide what a step had to wait for when it was admitted.
    pub fn observe_admission_key(&mut self, key: &str) {
        if let Some(number) = parse_withdrawal_key(key).map(|machine| number_of(&machine)) {
            let placed = self
                .history
                .last_copies
                .awaitable_since
                .keys()
                .filter(|unit| self.placed_on(unit) == Some(number));
            let units = self.machines[number].manager.units.keys().chain(placed).cloned().collect();
            let history = &mut self.history.last_copies;
            match self.store.read::<MachineWithdrawal>(key).is_some_and(|record| record.waits_for.is_none()) {
                true => drop(history.admissions.entry(number).or_insert((now(), units))),
                false => drop(history.admissions.remove(&number)),
            }
        } else if let Some(unit) = model::parse_unit_key(key).filter(|unit| key == model::placement_key(unit))
        {
            let (history, placement) =
                (&mut self.history.last_copies, self.store.read::<PlacementRecord>(key));
            if placement.is_none() {
                history.awaitable_since.remove(&unit);
                return;
            }
            let is_roomless = placement
                .is_some_and(|placement| placement.machine.is_none() && placement.preempted.is_some());
            let since = history.awaitable_since.entry(unit).or_insert(now());
            *since = if is_roomless { Duration::MAX } else { now().min(*since) };
        }
    }

    /// Checks the stop of a healthy copy by the agent or by a reboot.
    pub fn check_last_copy(&self, number: usize, unit: &UnitName, origin: Origin, spec: &Spec) {
        let History { last_copies, services, .. } = &self.history;
        let Some(service) =
            service_name(unit, &spec.text).filter(|service| last_copies.redundant.contains(service))
        else {
            return;
        };
        let (member, wanted) =
            ((unit.clone(), spec.text.contains("Global=").then_some(number)), self.wanted_members(&service));
        let is_ordered = |(unit, _): &Member| services.is_ordered(unit, self.faults.end);
        let admission = last_copies.admissions.get(&number).filter(|_| origin == Origin::Shutdown);
        let admitted_at = admission.map_or(now(), |(time, _)| *time);
        let is_excepted = services.is_stop_excused(origin)
            || self.has_only_just_served(number, unit, origin, admitted_at)
            || !wanted.contains(&member)
                && wanted
                    .iter()
                    .all(|(other, _)| other.template().is_none() || other.template() != unit.template())
            || wanted.iter().any(is_ordered)
            || !wanted.contains(&member) && services.is_scaled_away(unit)
            || self
                .operator
                .edges_changed_at
                .is_some_and(|at| member.1.is_some() && now() < at + REPAIR_TIMEOUT)
            || self.has_accepted_outage(number, unit);
        // A reboot cannot wait for a copy on its own machine, nor any step for one that did not exist or had no room
        // when it was admitted.
        let can_stand_in = |(other, global_on): &&Member| {
            let has_copy_here = global_on.is_none()
                && (self.machines[number].manager.units.contains_key(other)
                    || admission.is_some_and(|(_, units)| units.contains(other)));
            let is_here = has_copy_here || global_on.or(self.placed_on(other)) == Some(number);
            !(origin == Origin::Shutdown && is_here)
                && last_copies.awaitable_since.get(other).is_none_or(|since| *since <= admitted_at)
        };
        let others = Vec::from_iter(wanted.iter().filter(|other| **other != member).filter(can_stand_in));
        // A reboot takes all copies if they are placed on its machine, also while an old or extra one drains elsewhere.
        let is_on_one_machine = self.lock_holders().iter().any(|rebooting| {
            *rebooting != number
                && self.placed_on(unit).map_or(!wanted.contains(&member), |on| on == *rebooting)
                && others.iter().all(|(other, _)| self.placed_on(other) == Some(*rebooting))
        });
        require!(
            is_excepted
                || is_on_one_machine
                || others.is_empty()
                || !self.serving_members(&service).is_empty(),
            "A5: m{number} stops {unit}, the last serving copy of {service}, although {others:?} should serve too"
        );
    }

    /// Returns a unit whose step has long waited for a repair, which the operator then gives up on.
    pub fn unit_with_accepted_outage(&mut self) -> Option<UnitName> {
        let of_steps = self.store.keys("/muster/schedule/waits").into_iter().filter_map(|key| {
            let wait = self.store.read::<Value>(&key).filter(|wait| wait["is_broken"] == true)?;
            Some(name(wait["unit"].as_str()?))
        });
        // A reboot record has the unit only in the command that it advises.
        let of_reboots = (0..self.machines.len()).filter_map(|number| {
            let record = self.store.read::<Value>(&RebootGroup::default().record_key(&id(number)))?;
            Some(name(record["waits_for"].as_str()?.split_once("--units '")?.1.split_once('\'')?.0))
        });
        let blocked = BTreeSet::from_iter(of_steps.chain(of_reboots));
        let history = &mut self.history.last_copies;
        history.blocked_since.retain(|unit, _| blocked.contains(unit));
        let mut is_overdue = |unit: &UnitName| {
            *history.blocked_since.entry(unit.clone()).or_insert(now()) + REPAIR_TIMEOUT < now()
        };
        let unit =
            blocked.into_iter().find(|unit| is_overdue(unit) && !history.accepted_outages.contains(unit))?;
        history.accepted_outages.insert(unit.clone());
        Some(unit)
    }
}
