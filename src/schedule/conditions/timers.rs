//! The times that decisions about conditions depend on. They are offsets on the scheduler's monotonic clock.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::{ClusterView, DownCause, Health, HealthTimer};
use muster_model::options::conditions::ConditionSubject;
use muster_model::options::failure::FailureHistory;
use muster_model::records::unit::DesiredUnitState;

use super::copy::UnitCopy;
use super::facts::{ConditionFacts, is_healthy};
use crate::placement::planner::constraints::eviction_reason;

/// A condition that keeps its value for this long does not flap.
const STABLE_TIME: Duration = Duration::from_secs(10);
/// Number of short runs in a row that delay no start.
const TOLERATED_FLAPS: u32 = 2;
/// Longest time for which an update or move of a dependency extends `RunWhileGrace=`.
pub(super) const MAX_PLANNED_ABSENCE: Duration = Duration::from_secs(600);

#[derive(Default)]
pub struct ConditionTimers {
    /// The inner key is the machine id of a global copy, and empty otherwise.
    copies: BTreeMap<UnitName, BTreeMap<String, CopyTimers>>,
    /// Dependencies that an update or move has interrupted, and that have not recovered or failed yet.
    interrupted: std::collections::BTreeSet<UnitName>,
}

#[derive(Clone, Default, PartialEq)]
pub(super) struct CopyTimers {
    /// Time since which each `RunWhile=`, by position, has been false.
    pub false_since: BTreeMap<usize, Duration>,
    /// Runs only during a restart of the copy's group.
    pub health: HealthTimer,
    /// The last start that this scheduler has seen.
    pub started_at: Option<Duration>,
    /// Time since which a new standby has let its primary go first.
    pub yielding_since: Option<Duration>,
    stopped_at: Option<Duration>,
    flaps: u32,
    /// The request, the generation and whether the copy was stopped, as last seen.
    seen: Option<(u64, u64, bool)>,
}

impl CopyTimers {
    /// Notes the starts and stops that have been written since the last call.
    pub(crate) fn observe(&mut self, copy: &UnitCopy<'_>, now: Duration) {
        let seen = (copy.record.generation, copy.generation, copy.is_stopped());
        let Some((request, generation, was_stopped)) = self.seen.replace(seen) else { return };
        if request != copy.record.generation {
            self.flaps = 0;
        }
        if copy.is_stopped() && !was_stopped {
            let ended_at = std::mem::take(&mut self.false_since).into_values().min().unwrap_or(now);
            let is_short = self.started_at.is_some_and(|started_at| ended_at < started_at + STABLE_TIME);
            (self.flaps, self.stopped_at) = (if is_short { self.flaps + 1 } else { 0 }, Some(now));
        } else if !copy.is_stopped() && generation != copy.generation {
            if self.earliest_start() + STABLE_TIME < now {
                self.flaps = 0;
            }
            (self.started_at, self.health, self.yielding_since) = (Some(now), HealthTimer::default(), None);
        }
    }

    pub(crate) fn earliest_start(&self) -> Duration {
        let history =
            FailureHistory { count: self.flaps.saturating_sub(TOLERATED_FLAPS), ..Default::default() };
        self.stopped_at.unwrap_or_default()
            + if history.is_none() { Duration::ZERO } else { history.restart_delay() }
    }
}

impl ConditionTimers {
    /// Calls `access` with a copy's timers.
    pub(super) fn with_copy<T>(
        &mut self,
        copy: &UnitCopy<'_>,
        access: impl FnOnce(&mut CopyTimers) -> T,
    ) -> T {
        let machine = copy.global_on().map_or("", MachineId::as_str);
        match self.copies.get_mut(copy.unit).and_then(|copies| copies.get_mut(machine)) {
            Some(timers) => access(timers),
            None => {
                access(self.copies.entry(copy.unit.clone()).or_default().entry(machine.into()).or_default())
            }
        }
    }

    pub(super) fn forget_removed_units(&mut self, cluster: &ClusterView) {
        if self.copies.len() > cluster.units.len() {
            self.copies.retain(|unit, _| cluster.units.contains_key(unit));
        }
        self.interrupted.retain(|unit| cluster.units.contains_key(unit));
    }

    /// Returns whether an update or a move explains why `subject` may be absent. Call it while the subject is present
    /// too, because the signs of a move end before the new copy runs.
    pub(super) fn is_interrupted_by_plan(
        &mut self,
        facts: &ConditionFacts<'_>,
        subject: &ConditionSubject,
    ) -> bool {
        let providers = facts.providers(subject);
        for unit in &providers {
            match planned_interruption(facts, unit) {
                Some(true) => drop(self.interrupted.insert((*unit).clone())),
                Some(false) => drop(self.interrupted.remove(*unit)),
                None => {}
            }
        }
        providers.iter().any(|unit| self.interrupted.contains(*unit))
    }
}

/// Returns true if an update or move of `unit` is under way, and false if the unit is healthy or will not come back by
/// itself. Returns `None` while it may be starting.
fn planned_interruption(facts: &ConditionFacts<'_>, unit: &UnitName) -> Option<bool> {
    let (cluster, record) = (facts.cluster, &facts.cluster.units[unit]);
    let placement = cluster.placements.get(unit).filter(|it| !it.is_waiting());
    let machine = placement.and_then(|it| cluster.machines.get_key_value(it.machine.as_ref()?));
    let Some((placement, (id, machine))) = placement.zip(machine) else { return Some(false) };
    let status = cluster.copy(unit, id);
    let is_crashing = status.health == Health::Down(DownCause::Restarting);
    if record.desired != DesiredUnitState::Launched || cluster.failed.contains_key(unit) || is_crashing {
        return Some(false);
    }
    let is_healthy = is_healthy(status);
    let is_next = eviction_reason(machine).is_some()
        || placement.conditions.as_ref().is_some_and(|it| it.restart_pending);
    let has_old_copy = facts.states_of(unit).any(|(other, state)| {
        !state.active.is_stopped() && !state.hash.is_empty() && (other != id || state.hash != record.hash)
    });
    if is_healthy && is_next || has_old_copy || status.is_withdrawn {
        return Some(true);
    }
    is_healthy.then_some(false)
}
