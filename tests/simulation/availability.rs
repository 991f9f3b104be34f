//! The properties A1 to A4: what the clients of a service notice of planned steps.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;

use muster_base::ids::UnitName;
use muster_model as model;
use muster_model::records::heartbeat::parse_heartbeat_key;
use muster_model::records::reboot::{RebootGroup, RebootPhase, RebootRecord};
use muster_model::records::unit::{AssignmentRecord, DesiredUnitState, PlacementRecord};

use crate::faults::Fault;
use crate::machine::{id, number_of};
use crate::operations::UnitOperation;
use crate::process::Role;
use crate::systemd::spec::Spec;
use crate::systemd::{LOCAL_UNIT, Origin, UnitEvent, name};
use crate::workloads::{MIN_REPLICAS, has_heartbeat};
use crate::world::{World, millis, now, seconds};

/// Time that a client needs to learn of a changed heartbeat. It is below the `UpdateDrain=` of every workload.
const CLIENT_DELAY: Duration = millis(1500);

/// Time from a passed health check until a planned step can know of it.
const REPORT_DELAY: Duration = seconds(3);

/// Longest time from an event to the stop or move that it explains.
const MAX_CAUSE_AGE: Duration = seconds(120);

/// A machine's number and a unit.
type CopyId = (usize, UnitName);

#[derive(Default)]
pub struct ServiceHistory {
    /// When each copy entered service discovery, and when it left.
    listings: BTreeMap<CopyId, (Duration, Option<Duration>)>,
    /// When the operator last gave an order that stops all copies of a unit or template at once.
    orders: BTreeMap<UnitName, Duration>,
    /// The number of replicas that the operator last asked of each template.
    scales: BTreeMap<UnitName, u32>,
    /// When the operator last scaled each replica away.
    scaled_away_at: BTreeMap<UnitName, Duration>,
    /// When the adoption of each machine's local unit last changed.
    adopted_at: BTreeMap<usize, Duration>,
    /// When each machine's reboot record showed that it requests its shutdown, which cannot be delayed any more.
    shutdown_requests: BTreeMap<usize, Duration>,
    /// Copies that a reboot has stopped and that do not serve again yet, with the time of the stop.
    down_by_reboot: BTreeMap<CopyId, Duration>,
    /// End of the last event that may move the units of a machine, or of any machine for `None`.
    move_causes: BTreeMap<Option<usize>, Duration>,
    /// Number of writes of a reboot record that drains its machine.
    reboot_drains: usize,
    /// End of the last fault. A planned reboot is none.
    fault_end: Option<Duration>,
    /// End of the last fault that excuses a stop by an agent. A killed agent and a lagging watch do not.
    excusing_fault_end: Option<Duration>,
}

/// Returns the name under which the operator knows a unit: its template, if it has one.
fn service_of(unit: &UnitName) -> UnitName {
    unit.template().unwrap_or(unit.clone())
}

impl ServiceHistory {
    pub fn note_operation(&mut self, unit: &UnitName, operation: UnitOperation, file: &str) {
        use UnitOperation::*;
        let is_stepwise = !file.contains("Type=oneshot");
        if matches!(operation, Stop | Restart | Unload | Destroy) || operation == Update && !is_stepwise {
            self.orders.insert(unit.clone(), now());
        }
        if let Scale(count) | ScaleWithinBudget(count) = operation {
            let before = self.scales.insert(unit.clone(), count).unwrap_or(MIN_REPLICAS);
            let removed = model::replicas::instance_names(unit, before).skip(count as usize);
            self.scaled_away_at.extend(removed.map(|replica| (replica, now())));
        }
    }

    /// `fault` is `None` for the fault of a single call.
    pub fn note_fault(&mut self, number: Option<usize>, fault: Option<&Fault>, end: Duration) {
        self.fault_end = self.fault_end.max(Some(end));
        if !matches!(
            fault,
            Some(Fault::Kill(Role::Agent, _) | Fault::Restart(Role::Agent) | Fault::LagWatches(..))
        ) {
            self.excusing_fault_end = self.excusing_fault_end.max(Some(end));
        }
        match fault {
            Some(Fault::Outage(_)) => {}
            // Any machine may be a client of this member.
            Some(Fault::Member(..)) => self.note_move_cause(None, end),
            _ => self.note_move_cause(number, end),
        }
    }

    /// Returns whether an order of the last minute has stopped all copies of `unit`.
    pub fn is_ordered(&self, unit: &UnitName, faults_end: Duration) -> bool {
        self.orders.get(&service_of(unit)).is_some_and(|at| now() < faults_end.max(*at) + MAX_CAUSE_AGE / 2)
    }

    /// Returns whether an order of the last minute has removed the replica `unit`.
    pub fn is_scaled_away(&self, unit: &UnitName) -> bool {
        self.scaled_away_at.get(unit).is_some_and(|at| now() < *at + MAX_CAUSE_AGE / 2)
    }

    pub fn forget_faults(&mut self) {
        (self.fault_end, self.excusing_fault_end) = (None, None);
    }

    /// Returns whether no fault can explain what has happened since `time`.
    pub fn is_faultless_since(&self, time: Duration) -> bool {
        self.fault_end.is_none_or(|end| end + MAX_CAUSE_AGE < time)
    }

    /// Returns whether a fault excuses a stop that costs requests. A reboot is timed outside the agent, so any fault does.
    pub fn is_stop_excused(&self, origin: Origin) -> bool {
        let end = if origin == Origin::Shutdown { self.fault_end } else { self.excusing_fault_end };
        end.is_some_and(|end| now() <= end + MAX_CAUSE_AGE)
    }

    pub fn note_move_cause(&mut self, machine: Option<usize>, end: Duration) {
        let latest = self.move_causes.entry(machine).or_default();
        *latest = end.max(*latest);
    }

    pub fn note_serving(&mut self, number: usize, unit: &UnitName, spec: &Spec) {
        let is_global = spec.text.contains("Global=");
        self.down_by_reboot.retain(|(machine, other), _| other != unit || is_global && *machine != number);
    }

    /// Returns whether clients may still send requests to a copy.
    fn is_known_to_clients(&self, copy: &CopyId) -> bool {
        self.listings.get(copy).is_some_and(|(_, left)| left.is_none_or(|left| now() < left + CLIENT_DELAY))
    }
}

impl World {
    /// Returns the healthy copies of the unit's service.
    pub fn serving_copies(&self, unit: &UnitName) -> Vec<CopyId> {
        let copies = self.machines.iter().enumerate().flat_map(|(number, machine)| {
            let names =
                machine.manager.names(|other, it| it.is_healthy && service_of(other) == service_of(unit));
            names.into_iter().map(move |other| (number, other))
        });
        copies.collect()
    }

    /// Returns whether a stop cannot know that the copy passes its check. An agent knows once it has listed the process, and
    /// a reboot that was admitted at `admitted_at` a little later.
    pub fn has_only_just_served(
        &self,
        number: usize,
        unit: &UnitName,
        origin: Origin,
        admitted_at: Duration,
    ) -> bool {
        let copy = (number, unit.clone());
        let has_check = self.machines[number]
            .manager
            .units
            .get(unit)
            .is_some_and(|it| it.spec.text.contains("HealthCheck="));
        let Some(history) = self.history.copies.get(&copy).filter(|_| has_check) else { return false };
        let listing = self.history.services.listings.get(&copy);
        match origin {
            Origin::Shutdown => admitted_at < history.healthy_at + REPORT_DELAY,
            _ => listing.is_none_or(|(_, left)| left.is_some_and(|left| left < history.healthy_at)),
        }
    }

    pub fn observe_service_key(&mut self, key: &str) {
        let (exists, services) = (self.store.text(key).is_some(), &mut self.history.services);
        if let Some((unit, machine)) = parse_heartbeat_key(key) {
            let listing = services.listings.entry((number_of(&machine), name(unit.as_str())));
            let (entered, left) = listing.or_insert((now(), None));
            if exists && left.is_some() {
                *entered = now();
            }
            *left = (!exists).then(now);
        } else if let Some(number) = (0..self.machines.len()).find(|it| key == model::machine_dir(&id(*it))) {
            // A registration begins and ends without heartbeats.
            for (_, (_, left)) in services.listings.iter_mut().filter(|((on, _), _)| *on == number) {
                left.get_or_insert(now());
            }
        } else if let Some((machine, _)) = model::records::adoption::parse_record_key(key) {
            services.adopted_at.insert(number_of(&machine), now());
        } else if key.starts_with(model::REBALANCE_DIR) {
            services.note_move_cause(None, now());
        } else if let Some(machine) =
            model::records::reboot::parse_reboot_record_key(key).or(model::parse_machine_settings_key(key))
        {
            let number = number_of(&machine);
            services.note_move_cause(Some(number), now());
            let record = self.store.read::<RebootRecord>(&RebootGroup::default().record_key(&machine));
            services.reboot_drains += usize::from(record.as_ref().is_some_and(|record| record.drains_units));
            if record.is_some_and(|record| record.userspace_started_at.is_some()) {
                services.shutdown_requests.entry(number).or_insert(now());
            } else {
                services.shutdown_requests.remove(&number);
            }
        }
    }

    /// Checks the stop of a healthy copy by the agent, with a dependency, or by a reboot.
    pub fn check_planned_stop(&mut self, number: usize, unit: &UnitName, origin: Origin, spec: &Spec) {
        let copy = (number, unit.clone());
        let mut peers = self.serving_copies(unit);
        peers.retain(|peer| *peer != copy);
        let is_global = spec.text.contains("Global=");
        let is_for_reboot = origin == Origin::Shutdown || !is_global && self.placed_on(unit) != Some(number);
        // A copy that has passed its check only just now is not known to have served.
        let has_served =
            self.history.copies.get(&copy).is_some_and(|history| history.healthy_at + REPORT_DELAY < now());
        if is_for_reboot
            && has_served
            && self.lock_holders().contains(&number)
            && (is_global || peers.iter().all(|peer| peer.1 != *unit))
        {
            self.history.services.down_by_reboot.insert(copy.clone(), now());
        }
        let is_ordered = self.history.services.is_ordered(unit, self.faults.end);
        let adoption = self.history.services.adopted_at.get(&number).filter(|_| unit.as_str() == LOCAL_UNIT);
        let is_adopted_late = adoption.is_some_and(|at| *at + CLIENT_DELAY > self.history.locked_at(number));
        if is_ordered || is_adopted_late || spec.text.contains("RunWhile=") {
            return;
        }
        // The step began with the last change of the copy's assignment, or when its machine took the reboot lock.
        let began_at = match origin {
            Origin::Shutdown => self.history.locked_at(number),
            Origin::Dependency => now(),
            _ => self.history.assigned_at(number, unit),
        };
        // Only a placed unit moves, so only its copies succeed each other.
        let is_placed = !is_global && unit.as_str() != LOCAL_UNIT;
        let shutdown_request =
            self.history.services.shutdown_requests.get(&number).filter(|_| origin == Origin::Shutdown);
        let is_listed = |peer: &CopyId| {
            let deadline = if peer.1 == *unit && is_placed { shutdown_request } else { Some(&began_at) };
            let listing = self.history.services.listings.get(peer);
            listing.is_some_and(|(entered, left)| {
                left.is_none() && deadline.is_none_or(|deadline| *entered + CLIENT_DELAY < *deadline)
            })
        };
        // An accepted outage lets one step stop all copies, and then clients have nowhere to go.
        let stops_too = |(machine, peer): &CopyId| {
            let assignment =
                self.store.read::<AssignmentRecord>(&model::unit_assignment_key(&id(*machine), peer));
            self.has_accepted_outage(number, unit)
                && assignment.is_some_and(|assigned| assigned.desired == DesiredUnitState::Inactive)
        };
        require!(
            self.history.services.is_stop_excused(origin)
                || !self.history.services.is_known_to_clients(&copy)
                || !peers.iter().any(|peer| is_listed(peer) && !stops_too(peer)),
            "A1: m{number} stops {unit} while clients still send requests to it"
        );
        if peers.is_empty() && origin == Origin::Agent && !is_global {
            self.check_stop_of_last_copy(number, unit, spec);
        }
    }

    /// Returns whether the operator has let a copy stop last, or a sibling that was still listed when the copy left service
    /// discovery. Two such copies stop together, so either may end last.
    pub fn has_accepted_outage(&self, number: usize, unit: &UnitName) -> bool {
        let (accepted, listings) =
            (&self.history.last_copies.accepted_outages, &self.history.services.listings);
        let left_at = listings.get(&(number, unit.clone())).and_then(|(_, left)| *left).unwrap_or(now());
        accepted.contains(unit)
            || listings.iter().any(|((_, other), (_, left))| {
                accepted.contains(other)
                    && service_of(other) == service_of(unit)
                    && left.is_none_or(|left| left_at < left + CLIENT_DELAY)
            })
    }

    /// Returns whether a unit is a single service that neither clients nor started units follow.
    pub fn is_lone_worker(&self, unit: &UnitName, spec: &Spec) -> bool {
        let is_linked = self.operator.files.iter().any(|(other, file)| {
            let ties =
                file.lines().filter(|line| line.starts_with("Requires=") || line.starts_with("MachineOf="));
            ties.into_iter().any(|line| other == unit || line.contains(unit.as_str()))
                && self.unit_record(other).is_some()
        });
        let is_single = unit.template().is_none() && !spec.text.contains("Global=");
        is_single && !is_linked && !has_heartbeat(&spec.text) && !spec.text.contains("Type=oneshot")
    }

    fn check_stop_of_last_copy(&self, number: usize, unit: &UnitName, spec: &Spec) {
        let placement = self.store.read::<PlacementRecord>(&model::placement_key(unit));
        let Some(placement) = placement.filter(|it| it.preempted.is_none()) else { return };
        if unit.template().is_some() {
            let is_starting = |other: &UnitName| {
                other != unit && service_of(other) == service_of(unit) && self.history.is_down_by_plan(other)
            };
            let is_moving = placement.machine != Some(id(number));
            let awaited = self.history.starts.keys().find(|other| is_starting(other));
            require!(
                !self.history.services.is_faultless_since(now())
                    || !is_moving
                    || awaited.is_none()
                    || self.has_only_just_served(number, unit, Origin::Agent, now())
                    || self.has_accepted_outage(number, unit),
                "A3: m{number} stops {unit}, the last serving copy, while {awaited:?} is down by plan"
            );
            return;
        }
        let assignment = self.store.read::<AssignmentRecord>(&model::unit_assignment_key(&id(number), unit));
        let stops_first = spec.stop_deadline.is_some()
            || self.group_home(unit).is_some()
            || self.is_lone_worker(unit, spec);
        let assigned_at = self.history.assigned_at(number, unit);
        let was_preempted = self.history.preempted_until.get(unit).is_some_and(|end| assigned_at <= *end);
        let has_stand_in_failed = self.history.copies.iter().any(|((machine, other), copy)| {
            *machine != number && other == unit && (copy.healthy_at..copy.exited_at).contains(&assigned_at)
        });
        require!(
            stops_first
                || was_preempted
                || has_stand_in_failed
                || assignment.is_none_or(|it| it.desired == DesiredUnitState::Launched),
            "A3: m{number} stops the only serving copy of {unit}, which is still started"
        );
    }

    /// Checks that the copies which an earlier reboot has stopped serve again.
    pub fn check_earlier_reboots(&mut self, number: usize) {
        let semaphore = self.store.read::<Value>(&RebootGroup::default().semaphore_key());
        if semaphore.is_none_or(|it| it["max"] != 1) {
            return;
        }
        for ((machine, unit), stopped_at) in &self.history.services.down_by_reboot {
            let should_run = |other: usize| {
                let assignment =
                    self.store.read::<AssignmentRecord>(&model::unit_assignment_key(&id(other), unit));
                assignment.is_some_and(|it| it.desired == DesiredUnitState::Launched)
            };
            let requested_at = self.history.requested_at.get(&service_of(unit));

            require!(
                *machine == number
                    || !self.history.services.is_faultless_since(*stopped_at)
                    || requested_at.is_some_and(|at| *at + MAX_CAUSE_AGE / 2 > *stopped_at)
                    || !should_run(self.placed_on(unit).unwrap_or(*machine)),
                "A2: m{number} shuts down before {unit} serves again after the reboot of m{machine}"
            );
        }
    }

    /// Returns a rebooted machine that waits for a unit which a fault has ended for good, or which fits nowhere.
    pub fn machine_awaiting_abandoned_unit(&self) -> Option<usize> {
        let is_abandoned = |unit: &UnitName| {
            let Some(number) = self.placed_on(unit) else {
                return self.store.text(&model::placement_key(unit)).is_some()
                    && (!self.fits(unit) || self.is_preempted(unit));
            };
            let last = self.history.copies.get(&(number, unit.clone())).and_then(|copy| copy.last_event);
            self.machines[number].manager.state(unit).is_down()
                && matches!(
                    last,
                    Some(UnitEvent::Exited(1) | UnitEvent::Stopping { origin: Origin::User, .. })
                )
        };
        self.lock_holders().into_iter().find(|number| {
            let record = self.store.read::<RebootRecord>(&RebootGroup::default().record_key(&id(*number)));
            record.is_some_and(|it| {
                it.phase == RebootPhase::Checking && it.interrupted_units.iter().any(is_abandoned)
            }) && self.history.last_progress + MAX_CAUSE_AGE / 2 < now()
        })
    }

    /// Checks that the model has a cause for taking a unit off the machine `from`.
    pub fn check_move(&self, unit: &UnitName, from: usize) {
        let file = self.operator.files.get(&service_of(unit)).map_or("", String::as_str);
        // Other units also move with those that they are tied to.
        let is_independent = has_heartbeat(file) && !file.contains("Requires=");
        let is_recent = |machine: Option<usize>| {
            self.history.services.move_causes.get(&machine).is_some_and(|end| now() < *end + MAX_CAUSE_AGE)
        };
        let is_misspelled = file.contains("MachineMetadata=role=egde");
        let is_sibling = |other: &UnitName| other != unit && service_of(other) == service_of(unit);
        let manager = &self.machines[from].manager;
        let is_pushed_together =
            self.history.services.reboot_drains > 0 && manager.links.keys().any(is_sibling);
        let has_cause = is_misspelled || is_pushed_together || is_recent(None)
            || is_recent(Some(from))
            || self.settings(from).drain
            || self.lock_holders().contains(&from)
            || !self.store.keys(model::REBALANCE_DIR).is_empty()
            // The copy on `from` is the successor in a move that has failed.
            || self.machines_with_processes(unit).iter().any(|number| *number != from);
        require!(!is_independent || has_cause, "A4: {unit} leaves m{from} without a cause");
    }
}
