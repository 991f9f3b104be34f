//! The safety properties S1 to S7. The models call these checks at every event that could violate one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::de::DeserializeOwned;

use muster_agent::fencing::start_permission::StartPermissionError;
use muster_base::ids::UnitName;
use muster_model::records::budget::{Budget, DisruptionCause, MaxUnavailable};
use muster_model::records::job::RunOutcome;
use muster_model::records::reboot::{RebootGroup, lock_holders};
use muster_model::records::run::{ExecutionOutcome, ExecutionRecord, RUNS_DIR, RunId};
use muster_model::records::unit::{
    AssignmentRecord, DesiredUnitState, PlacementRecord, UnitRecord, UnitState,
};
use muster_model::withdrawal::{MachineWithdrawal, withdrawal_key};
use muster_model::{self as model, replicas};
use muster_reboot::patch::driver::DriverVerb;

use crate::machine::{Power, id, number_of};
use crate::operations::budget_key;
use crate::store::MemberState;
use crate::systemd::spec::Spec;
use crate::systemd::{JobKind, Origin, UnitEvent};
use crate::workloads::{MIN_REPLICAS, has_heartbeat};
use crate::world::{EventKind, World, now, record, seconds};

/// Longest time for which faults can keep a process acting on what it has read.
const MAX_STALENESS: Duration = seconds(90);
/// The same without faults.
const NORMAL_STALENESS: Duration = seconds(1);
/// Longest time without faults from the recovery of a copy to its heartbeat.
const HEALTH_CHECK_DELAY: Duration = seconds(4);

/// The past of one unit on one machine.
#[derive(Default)]
pub struct CopyHistory {
    /// Every value of the assignment, with the time of the write.
    assignments: Vec<(Duration, Option<AssignmentRecord>)>,
    /// Starts that requests and documented repetitions allow, less those that the agent has made.
    allowed_starts: i64,
    start_requested_at: Duration,
    /// A guarded start or a restart has reached systemd, but its reply has not reached the agent.
    awaits_repeatable_reply: bool,
    has_started_in_boot: bool,
    /// Generation and status of each exit that no stop has caused.
    pub exits: Vec<(u64, i32)>,
    pub last_event: Option<UnitEvent>,
    pub began_at: Duration,
    pub healthy_at: Duration,
    pub exited_at: Duration,
}

impl CopyHistory {
    /// Returns whether the copy has been given its turn in a restart in steps since it began.
    fn has_restart_turn(&self) -> bool {
        let restart =
            |(_, record): &(Duration, Option<AssignmentRecord>)| record.as_ref().map(|record| record.restart);
        let at_start = self.assignments.iter().rfind(|(time, _)| *time <= self.began_at).and_then(restart);
        at_start.is_some() && at_start < self.assignments.last().and_then(restart)
    }
}

#[derive(Default)]
pub struct History {
    pub flag_changes: crate::conditions::FlagChanges,
    pub data: crate::data::DataHistory,
    pub timeline: crate::timeline::TimelineCheck,
    pub services: crate::availability::ServiceHistory,
    pub last_copies: crate::last_copy::LastCopyHistory,
    /// Number of healthy copies that an agent or a reboot has stopped.
    pub planned_stops: usize,
    /// Time and generation of each start.
    pub starts: BTreeMap<UnitName, Vec<(Duration, u64)>>,
    pub copies: BTreeMap<(usize, UnitName), CopyHistory>,
    /// When a unit or machine last changed its state.
    pub last_progress: Duration,
    /// Time and key of the last write other than a refresh.
    pub last_write: (Duration, String),
    /// Commands for each unit that have not raised its generation.
    open_requests: BTreeMap<UnitName, i64>,
    /// When the generation of each unit last changed.
    pub requested_at: BTreeMap<UnitName, Duration>,
    /// When each unit's placement last ceased to say that it is preempted.
    pub preempted_until: BTreeMap<UnitName, Duration>,
    placed_generations: BTreeMap<UnitName, u64>,
    started_generations: BTreeMap<UnitName, u64>,
    /// Replicas that are unavailable by plan, and whether an update is the cause.
    disrupted: BTreeMap<UnitName, bool>,
    /// When a failure last struck each unit. What follows from that is not planned.
    failures: BTreeMap<UnitName, Duration>,
    /// Replicas that the store shows as not running or as failing their check, and since when.
    shown_down: BTreeMap<UnitName, Duration>,
    /// When the store began to show each replica as running.
    shown_up: BTreeMap<UnitName, Duration>,
    /// Replicas that got their slot while they were down anyway, which any budget allows.
    reserved_while_down: BTreeSet<UnitName>,
    /// Replicas that got their latest version while they had no machine, and so needed no turn.
    switched_while_down: BTreeSet<UnitName>,
    lock_times: BTreeMap<usize, Duration>,
    /// Machines in a coordinated reboot, with the time of the shutdown.
    rebooting: BTreeMap<usize, Duration>,
}

impl History {
    fn copy(&mut self, number: usize, unit: &UnitName) -> &mut CopyHistory {
        self.copies.entry((number, unit.clone())).or_default()
    }

    fn copies_on(&mut self, number: usize) -> impl Iterator<Item = (&UnitName, &mut CopyHistory)> {
        self.copies
            .iter_mut()
            .filter(move |((machine, _), _)| *machine == number)
            .map(|((_, unit), copy)| (unit, copy))
    }

    pub fn locked_at(&self, number: usize) -> Duration {
        self.lock_times.get(&number).copied().unwrap_or_default()
    }

    pub fn assigned_at(&self, number: usize, unit: &UnitName) -> Duration {
        let last = self.copies.get(&(number, unit.clone())).and_then(|copy| copy.assignments.last());
        last.map_or(Duration::ZERO, |(time, _)| *time)
    }

    pub fn is_down_by_plan(&self, unit: &UnitName) -> bool {
        self.disrupted.get(unit) == Some(&false)
    }

    pub fn note_request(&mut self, unit: &UnitName) {
        *self.open_requests.entry(unit.clone()).or_default() += 1;
    }

    pub fn note_reply(&mut self, number: usize, unit: &UnitName) {
        self.copy(number, unit).awaits_repeatable_reply = false;
    }

    pub fn note_interrupted_calls(&mut self, number: usize) {
        for (_, copy) in self.copies_on(number) {
            copy.allowed_starts += i64::from(std::mem::take(&mut copy.awaits_repeatable_reply));
        }
    }

    pub fn note_power_off(&mut self, number: usize) {
        for (_, copy) in self.copies_on(number) {
            copy.allowed_starts += 1;
            (copy.has_started_in_boot, copy.last_event) = (false, None);
        }
    }

    pub fn note_unit_failure(&mut self, unit: &UnitName) {
        self.failures.insert(unit.clone(), now());
        self.disrupted.remove(unit);
    }

    /// Allows for a store that has returned to an earlier state, with the generations of that time.
    pub fn forget_generations(&mut self) {
        self.placed_generations.clear();
        self.started_generations.clear();
        self.copies.values_mut().for_each(|copy| copy.allowed_starts += 1);
    }

    pub fn note_machine_failure(&mut self, number: usize) {
        let assigned = self
            .copies_on(number)
            .filter(|(_, copy)| copy.assignments.last().is_some_and(|it| it.1.is_some()));
        for unit in assigned.map(|(unit, _)| unit.clone()).collect::<Vec<_>>() {
            self.note_unit_failure(&unit);
        }
    }
}

fn parse<T: DeserializeOwned>(text: Option<&str>) -> Option<T> {
    text.map(|text| serde_json::from_str(text).expect("a valid record"))
}

fn is_launched(assignment: &AssignmentRecord) -> bool {
    assignment.desired == DesiredUnitState::Launched && assignment.moved_to.is_none()
}

fn is_permanent_replica(unit: &UnitName) -> bool {
    unit.instance().and_then(|it| it.parse::<u32>().ok()).is_some_and(|it| it <= MIN_REPLICAS)
}

impl World {
    pub fn machines_with_processes(&self, unit: &UnitName) -> Vec<usize> {
        (0..self.machines.len()).filter(|it| self.machines[*it].manager.has_processes(unit)).collect()
    }

    pub fn lock_holders(&self) -> Vec<usize> {
        lock_holders(self.store.text(&RebootGroup::default().semaphore_key()).unwrap_or_default())
            .iter()
            .map(number_of)
            .collect()
    }

    pub fn staleness(&self) -> Duration {
        let had_faults = !self.faults.end.is_zero() && now() < self.faults.end + MAX_STALENESS;
        if had_faults { MAX_STALENESS } else { NORMAL_STALENESS }
    }

    /// Checks a job that the agent asks systemd for.
    pub fn check_job_request(&mut self, number: usize, unit: &UnitName, kind: JobKind) {
        record(EventKind::Change, format!("m{number} {unit} gets a {kind:?} job from the agent"));
        let installed =
            self.machines[number].manager.units.get(unit).map(|it| it.spec.clone()).unwrap_or_default();
        let staleness = self.staleness();
        let copy = self.history.copy(number, unit);
        if kind != JobKind::Stop {
            let is_guarded = copy.assignments.iter().flat_map(|it| &it.1).any(|it| it.stop_seconds.is_some());
            (copy.start_requested_at, copy.awaits_repeatable_reply) =
                (now(), is_guarded || kind == JobKind::Restart);
            return;
        }
        let first =
            copy.assignments.iter().rposition(|(time, _)| *time + staleness < copy.start_requested_at);
        let mut known = copy.assignments[first.unwrap_or(0)..].iter().flat_map(|(_, assignment)| assignment);
        let recovers = installed.text.contains("OnHeartbeatLost=");
        let says_stop = |it: &AssignmentRecord| {
            !is_launched(it) || it.hash != installed.hash || recovers && it.generation > installed.generation
        };
        require!(
            !self.operator.files.contains_key(&unit.template().unwrap_or(unit.clone()))
                || known.any(says_stop),
            "S4: m{number} stops {unit}, but no assignment says so"
        );
    }

    pub fn check_unit_event(&mut self, number: usize, unit: &UnitName, event: UnitEvent, spec: &Spec) {
        record(EventKind::Call, format!("m{number} {unit} {event:?}"));
        let copy = self.history.copy(number, unit);
        if event != UnitEvent::StartCanceled {
            copy.last_event = Some(event);
        }
        copy.has_started_in_boot |=
            matches!(event, UnitEvent::Active | UnitEvent::Exited(_) | UnitEvent::Stopping { .. });
        match event {
            UnitEvent::Began(origin) => self.check_start(number, unit, origin, spec),
            UnitEvent::Active => {}
            UnitEvent::StartCanceled => copy.allowed_starts += 1,
            UnitEvent::Healthy => {
                copy.healthy_at = now();
                self.history.disrupted.remove(unit);
                self.history.services.note_serving(number, unit, spec);
                self.note_redundancy(unit, spec);
            }
            UnitEvent::Exited(status) => {
                copy.exits.push((spec.generation, status));
                copy.exited_at = now();
                self.history.note_unit_failure(unit);
            }
            UnitEvent::Stopping { origin: Origin::Dependency, was_healthy } => {
                copy.allowed_starts += 1;
                // Only the lease guard is in `BindsTo=`, and its stop is not planned.
                if was_healthy && spec.binds_to.is_empty() && unit.template().is_some() {
                    self.check_planned_stop(number, unit, Origin::Dependency, spec);
                }
                self.history.note_unit_failure(unit);
            }
            UnitEvent::Stopping {
                origin: origin @ (Origin::Agent | Origin::Shutdown),
                was_healthy: true,
            } => {
                self.history.planned_stops += 1;
                self.check_last_copy(number, unit, origin, spec);
                self.check_planned_stop(number, unit, origin, spec);
                self.check_disruption(number, unit, origin, spec)
            }
            UnitEvent::Stopping { .. } => {}
        }
    }

    fn check_start(&mut self, number: usize, unit: &UnitName, origin: Origin, spec: &Spec) {
        self.history.data.check_start(number, unit, spec);
        self.history.starts.entry(unit.clone()).or_default().push((now(), spec.generation));
        let copy = self.history.copy(number, unit);
        let is_first = std::mem::replace(&mut copy.began_at, now()).is_zero();
        if unit.as_str().starts_with("muster-run-") {
            require!(is_first, "S2: m{number} starts {unit} twice");
        } else if origin == Origin::Agent && !copy.assignments.is_empty() {
            copy.allowed_starts -= 1;
            require!(copy.allowed_starts >= 0, "S2: m{number} starts {unit} again without a new request");
        }
        if spec.text.contains("OnPartition=stop") || spec.stop_deadline.is_some() {
            let machines = self.machines_with_processes(unit);
            require!(machines.len() <= 1, "S1: {unit} has processes on the machines {machines:?}");
            let before = self.history.started_generations.insert(unit.clone(), spec.generation).unwrap_or(0);
            require!(
                before <= spec.generation,
                "S7: {unit} starts with generation {} after {before}",
                spec.generation
            );
        }
        let manager = &self.machines[number].manager;
        for victim in manager.names(|other, _| spec.text.contains("Preempt=") && manager.has_processes(other))
        {
            let preemption = self
                .store
                .read::<PlacementRecord>(&model::placement_key(&victim))
                .and_then(|it| it.preempted);
            require!(
                !preemption.is_some_and(|it| it.by == *unit && it.machine == id(number)),
                "S7: {unit} starts on m{number} before its victim {victim} has stopped"
            );
        }
    }

    /// Checks a start check that has refused a start. systemd does not try again, so a short outage is no reason.
    pub fn check_refusal(&self, unit: &UnitName, error: &StartPermissionError, waited: Duration) {
        let is_justified = matches!(error, StartPermissionError::NotAssigned)
            || waited > model::options::partition::WATCHDOG_TIMEOUT;
        require!(is_justified, "L1: the start check of {unit} gives up while the lease may still hold");
    }

    /// Checks the planned stop of a healthy copy.
    fn check_disruption(&mut self, number: usize, unit: &UnitName, origin: Origin, spec: &Spec) {
        let is_served =
            self.machines.iter().any(|it| it.manager.units.get(unit).is_some_and(|it| it.is_healthy));
        let follows_failure =
            self.history.failures.get(unit).is_some_and(|time| now() < *time + MAX_STALENESS);
        if !is_permanent_replica(unit)
            || is_served
            || follows_failure
            || self.history.services.is_ordered(unit, self.faults.end)
            || self.has_only_just_served(number, unit, origin, now())
            || self.history.reserved_while_down.contains(unit)
        {
            return;
        }
        let assignment = self.store.read::<AssignmentRecord>(&model::unit_assignment_key(&id(number), unit));
        // Without a heartbeat, no permit holds such a replica back when its machine returns with the old file.
        let has_new_file = assignment.as_ref().is_some_and(|it| it.hash != spec.hash);
        if has_new_file && !has_heartbeat(&spec.text) && self.history.switched_while_down.remove(unit) {
            return;
        }
        let is_handover = assignment.as_ref().is_some_and(|it| it.moved_to.is_some() && it.hash == spec.hash);
        let is_calm = self.staleness() == NORMAL_STALENESS && self.history.disrupted.is_empty();
        let is_updated = unit
            .template()
            .and_then(|it| self.store.read::<UnitRecord>(&model::unit_record_key(&it))?.update)
            .is_some();
        // A copy that has not passed a check yet is not in discovery, and does not delay its move.
        let is_announced = now() > self.history.copy(number, unit).healthy_at + HEALTH_CHECK_DELAY;
        require!(
            !(is_handover && is_calm && is_announced) || is_updated,
            "S5: m{number} stops {unit} before its successor is healthy"
        );
        let has_restart_turn = self.history.copy(number, unit).has_restart_turn();
        let has_its_turn =
            |it: AssignmentRecord| is_launched(&it) && (it.hash != spec.hash || has_restart_turn);
        // An update costs nothing if a reboot has already taken the copy out of service.
        let withdrawal = self.store.read::<MachineWithdrawal>(&withdrawal_key(&id(number)));
        let is_withheld = withdrawal.is_some_and(|withdrawal| withdrawal.units.contains_key(unit));
        let is_update = origin == Origin::Agent && !is_withheld && assignment.is_some_and(has_its_turn);
        self.history.disrupted.insert(unit.clone(), is_update);
        let down: BTreeMap<_, _> =
            self.history.disrupted.iter().filter(|(other, _)| other.template() == unit.template()).collect();
        let limit = self
            .store
            .read::<Budget>(&budget_key(unit))
            .map_or(usize::MAX, |it| it.max_unavailable.to_count(0));
        require!(
            down.len() <= limit,
            "S5: {:?} are down by plan, but the budget allows {limit}",
            down.keys()
        );
        // Every workload updates one replica at a time; a surge replica can stand in for one more.
        let limit = 1 + usize::from(spec.text.contains("MaxSurge="));
        require!(
            down.values().filter(|is_update| ***is_update).count() <= limit,
            "S5: an update has taken down {:?}",
            down.keys()
        );
    }

    pub fn check_shutdown(&mut self, number: usize) {
        require!(
            self.running_verb(number) != Some(DriverVerb::Install),
            "S8: m{number} shuts down while it installs"
        );
        require!(
            self.lock_holders().contains(&number),
            "S6: m{number} shuts down without a slot of the lock"
        );
        self.check_earlier_reboots(number);
        let locked_at = self.history.locked_at(number);
        // A member that has failed since the slot was taken may have failed after the last probe.
        let is_lost = |voter: &usize| {
            let (member, machine) = (&self.store.members[*voter], &self.machines[*voter]);
            let is_rebooting =
                self.history.rebooting.get(voter).is_some_and(|since| machine.booted_at < *since);
            *voter == number
                || is_rebooting
                || member.state != MemberState::Up && member.failed_at < locked_at
        };
        let lost: Vec<usize> = (0..self.setup.voters).filter(is_lost).collect();
        require!(
            number >= self.setup.voters || lost.len() * 2 < self.setup.voters,
            "S6: m{number} shuts down, which leaves the store without the voters {lost:?}"
        );
        self.history.rebooting.insert(number, now());
    }

    /// Checks a change of the store. `before` is the key's previous value.
    pub fn check_write(&mut self, key: &str, before: Option<&str>) {
        self.history.last_write = (now(), key.into());
        self.check_condition_write(key, before);
        self.note_move_request(key);
        self.observe_service_key(key);
        self.observe_admission_key(key);
        if let Some((machine, unit)) = model::parse_assignment_key(key) {
            let (old, new) = (parse::<AssignmentRecord>(before), self.store.read(key));
            let request = |it: &Option<AssignmentRecord>| {
                it.clone().filter(is_launched).map(|it| (it.generation, it.unit_generation, it.hash))
            };
            let copy = self.history.copy(number_of(&machine), &unit);
            copy.allowed_starts += i64::from(request(&new).is_some() && request(&new) != request(&old));
            copy.assignments.push((now(), new));
        } else if let Some(unit) = model::parse_unit_key(key) {
            match key.starts_with(model::UNITS_DIR) {
                true => self.check_unit_record(&unit, parse(before)),
                false => self.check_placement(&unit, parse(before)),
            }
        } else if key == RebootGroup::default().semaphore_key() {
            self.check_lock();
        } else if model::records::budget::parse_budget_key(key).is_some() {
            self.check_reservations(parse(before), self.store.read(key));
        } else if let Some((run, machine)) =
            key.strip_prefix(RUNS_DIR).and_then(|it| it.strip_prefix('/')?.split_once("/machines/m"))
        {
            let unit = run.parse::<RunId>().expect("a run id").unit_name();
            let has_succeeded =
                self.history.copy(machine.parse().expect("a number"), &unit).exits.contains(&(0, 0));
            let outcome = self.store.read::<ExecutionRecord>(key).and_then(|it| it.outcome);
            let is_true = outcome.as_ref().is_none_or(|it| {
                matches!(it, ExecutionOutcome::Unknown(_)) || it.is_success() == has_succeeded
            });
            require!(is_true, "S3: {key} says {outcome:?}");
        } else if key.starts_with(model::MACHINES_DIR) {
            self.observe_machine_key(key);
        }
    }

    fn check_unit_record(&mut self, unit: &UnitName, old: Option<UnitRecord>) {
        let new = self.store.read::<UnitRecord>(&model::unit_record_key(unit));
        // The migration and the retirement of a replaced file also write the record.
        let is_request = old.map(|it| it.generation) != new.map(|it| it.generation);
        if is_request {
            self.history.requested_at.insert(unit.clone(), now());
        }
        let open = self.history.open_requests.entry(unit.clone()).or_default();
        *open -= i64::from(is_request);
        require!(*open >= 0, "S2: one command for {unit} has become two requests");
    }

    fn check_placement(&mut self, unit: &UnitName, old: Option<PlacementRecord>) {
        let Some(new) = self.store.read::<PlacementRecord>(&model::placement_key(unit)) else { return };
        let before = self.history.placed_generations.insert(unit.clone(), new.generation).unwrap_or(0);
        require!(
            before <= new.generation,
            "S7: the generation of {unit} falls from {before} to {}",
            new.generation
        );
        if old.as_ref().is_some_and(|it| it.version != new.version) {
            self.history.switched_while_down.remove(unit);
            self.history.switched_while_down.extend(new.machine.is_none().then(|| unit.clone()));
        }
        if old.as_ref().is_some_and(|it| it.preempted.is_some()) {
            self.history.preempted_until.insert(unit.clone(), now());
        }
        let left =
            old.as_ref().and_then(|it| it.machine.as_ref()).filter(|it| new.machine.as_ref() != Some(it));
        let left = left.filter(|_| new.preempted.is_none());
        left.into_iter().for_each(|machine| self.check_move(unit, number_of(machine)));
        let is_finished = new.finished_generation.is_some()
            && old.as_ref().is_some_and(|it| {
                it.finished_generation != new.finished_generation && it.generation == new.generation
            });
        if let Some(machine) = new.machine.as_ref().filter(|_| is_finished) {
            let has_succeeded =
                self.history.copy(number_of(machine), unit).exits.iter().any(|exit| exit.1 == 0);
            require!(
                has_succeeded,
                "S3: {unit} is recorded as finished, but has never succeeded on {machine}"
            );
        }
        let ended = old.and_then(|it| it.job?.current).zip(new.job.filter(|job| job.current.is_none()));
        let Some((run, Some(result))) = ended.map(|(run, mut job)| (run, job.history.pop())) else { return };
        let exits = &self.history.copy(number_of(&run.start.machine), unit).exits;
        let statuses: Vec<i32> = exits.iter().filter(|it| it.0 == run.generation).map(|it| it.1).collect();
        let is_true = match result.outcome {
            RunOutcome::Succeeded => statuses.contains(&0),
            // The timeout of a start that keeps failing is measured with the wall clock.
            RunOutcome::Failed if statuses.is_empty() => {
                result.seconds >= 60 && self.machines.iter().any(|it| !it.clock_error.is_zero())
            }
            RunOutcome::Failed => statuses.contains(&1),
            RunOutcome::Stopped | RunOutcome::Interrupted => true,
        };
        require!(
            is_true,
            "S3: a run of {unit} is recorded as {:?} ({}), but its exit statuses are {statuses:?}",
            result.outcome,
            result.problem
        );
    }

    fn check_lock(&mut self) {
        let holders = self.lock_holders();
        self.history.lock_times.retain(|number, _| holders.contains(number));
        for number in &holders {
            self.history.lock_times.entry(*number).or_insert(now());
        }
        let released: Vec<_> =
            self.history.rebooting.extract_if(.., |number, _| !holders.contains(number)).collect();
        for (number, shutdown_at) in released {
            let machine = &self.machines[number];
            require!(
                machine.booted_at > shutdown_at,
                "S6: m{number} releases its slot before it has rebooted"
            );
            let failures = self.history.failures.clone();
            for (unit, copy) in self.history.copies_on(number).filter(|_| machine.power == Power::On) {
                let has_stayed = copy
                    .assignments
                    .last()
                    .is_some_and(|(time, it)| *time < shutdown_at && it.as_ref().is_some_and(is_launched));
                let has_failed = failures.get(unit).is_some_and(|time| *time > shutdown_at);
                require!(
                    !has_stayed || copy.has_started_in_boot || has_failed,
                    "S6: m{number} releases its slot before {unit} runs again"
                );
            }
        }
    }

    /// Checks that a new slot leaves room for the replicas that the store has shown as down for long enough.
    fn check_reservations(&mut self, old: Option<Budget>, new: Option<Budget>) {
        let is_counted = |budget: &Budget| !matches!(budget.max_unavailable, MaxUnavailable::Percent(_));
        let Some((old, new)) = old.zip(new.filter(is_counted)) else { return };
        let held = |budget: &Budget| {
            BTreeSet::from_iter(
                budget
                    .reserved_slots
                    .iter()
                    .filter(|it| it.cause != DisruptionCause::Stop)
                    .filter_map(|slot| slot.unit_or_machine.parse().ok())
                    .filter(is_permanent_replica),
            )
        };
        for unit in held(&old).difference(&held(&new)) {
            self.history.reserved_while_down.remove(unit);
        }
        for unit in held(&new).difference(&held(&old)) {
            let is_recent = |times: &BTreeMap<UnitName, Duration>, age| {
                times.get(unit).is_some_and(|time| now() < *time + age)
            };
            if self.history.shown_down.contains_key(unit)
                || is_recent(&self.history.shown_up, self.staleness().min(seconds(10)))
                || is_recent(&self.history.failures, MAX_STALENESS)
            {
                self.history.reserved_while_down.insert(unit.clone());
                continue;
            }
            let down = self.history.shown_down.iter().filter(|(other, since)| {
                other.template() == unit.template() && **since + self.staleness() < now()
            });
            let down: Vec<_> = down.map(|(other, _)| other).collect();
            require!(
                down.len() < new.max_unavailable.to_count(0),
                "S5: {unit} gets a slot although the store shows {down:?} as down"
            );
        }
    }

    /// Lets the unused starts of a running copy lapse once it has confirmed its latest request.
    fn expire_allowed_starts(&mut self, key: &str) -> Option<()> {
        let (machine, model::MachineKey::Unit(unit)) = model::parse_machine_key(key)? else { return None };
        let running = self.machines[number_of(&machine)]
            .manager
            .units
            .get(&unit)
            .filter(|it| it.state.is_active() && it.job.is_none())?;
        let (state, copy) =
            (self.store.read::<UnitState>(key)?, self.history.copy(number_of(&machine), &unit));
        let is_confirmed = copy.assignments.last()?.1.as_ref()?.is_confirmed_by(&state);
        (is_confirmed && state.main_pid == Some(running.main_pid?) && self.faults.end < now())
            .then(|| copy.allowed_starts = 0)
    }

    /// A copy's first heartbeat reaches the store just before the state that ends its start period.
    fn is_shown_up(&self, number: usize, unit: &UnitName) -> bool {
        let heartbeat = format!("{}/beats/{unit}", model::machine_dir(&id(number)));
        self.store.read::<UnitState>(&model::unit_state_key(&id(number), unit)).is_some_and(|state| {
            state.active.is_running()
                && state
                    .failing_check
                    .is_none_or(|check| check.starting && self.store.text(&heartbeat).is_some())
        })
    }

    fn observe_machine_key(&mut self, key: &str) {
        self.expire_allowed_starts(key);
        let registered = (0..self.machines.len()).find(|number| key == model::machine_dir(&id(*number)));
        if let Some(number) = registered.filter(|it| !self.history.rebooting.contains_key(it)) {
            self.history.note_machine_failure(number);
        }
        let templates = self.operator.files.keys().filter(|it| it.is_template());
        let all = templates.flat_map(|it| {
            replicas::instance_names(
                it,
                if self.operator.files[it].contains("Replicas=2") { 2 } else { MIN_REPLICAS },
            )
        });
        for unit in all.filter(|unit| registered.is_some() || key.ends_with(unit.as_str())) {
            if (0..self.machines.len()).any(|number| self.is_shown_up(number, &unit)) {
                if self.history.shown_down.remove(&unit).is_some() {
                    self.history.shown_up.insert(unit, now());
                }
            } else {
                self.history.shown_down.entry(unit).or_insert(now());
            }
        }
    }
}
