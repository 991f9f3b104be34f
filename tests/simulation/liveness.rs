//! The liveness properties L1 to L4, which must hold once the faults have ended and the operator stays silent.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::sleep;

use muster_base::ids::UnitName;
use muster_cluster::RecordKey;
use muster_model::homes::transfer::{self, TransferProgress};
use muster_model::records::adoption::{self, AdoptedUnitReport};
use muster_model::records::budget::{BUDGETS_DIR, Budget};
use muster_model::records::heartbeat::parse_heartbeat_key;
use muster_model::records::machine::{MachineInfo, MachineSettings};
use muster_model::records::patch::DesiredRolloutState;
use muster_model::records::reboot::RebootGroup;
use muster_model::records::run::{ExecutionRecord, RUNS_DIR, RunId};
use muster_model::records::unit::{
    AssignmentRecord, DesiredUnitState, PlacementRecord, UnitRecord, UnitState,
};
use muster_model::records::update::{UpdatePhase, UpdateProgress, progress_key};
use muster_model::{self as model, replicas};

use crate::machine::{Power, id, number_of};
use crate::operations::{Operation, UnitOperation};
use crate::script::run;
use crate::systemd::{LOCAL_UNIT, Origin, State, UnitEvent, guard_unit, name};
use crate::workloads::{PREEMPTING, VICTIM, has_heartbeat};
use crate::world::{EventKind, World, fail, now, record, seconds, true_time, with};

/// Time without a change of any unit or machine after which the properties must hold.
const STALL_TIMEOUT: Duration = seconds(120);
/// Time after which they must hold even if units keep changing.
const SETTLE_TIMEOUT: Duration = seconds(1200);
/// Time for which only refreshes may be written. It exceeds the scheduler's longest timer.
const QUIET_TIME: Duration = seconds(35);
const CHECK_INTERVAL: Duration = seconds(5);

type Verdict = Result<(), String>;

macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            return Err(format!($($message)+));
        }
    };
}

/// Lets the faults end, and waits until the cluster is correct and quiet.
pub async fn settle() {
    record(EventKind::Change, "no more faults or operations".into());
    with(|world| {
        world.faults.triggers.clear();
        world.machines.iter_mut().for_each(|machine| machine.clock_error = Default::default());
    });
    let began = now();
    loop {
        sleep(CHECK_INTERVAL).await;
        // A reboot rightly waits for ever for a unit that a person has stopped, or that has given up.
        if let Some(number) = with(|world| world.machine_awaiting_abandoned_unit()) {
            run(Operation::Unlock(number)).await;
        }
        if let Some(unit) = with(World::unit_with_accepted_outage) {
            run(Operation::AcceptOutage(unit)).await;
            with(|world| world.history.last_progress = now());
        }
        if let Some((unit, command)) = with(|world| world.repair_of_stopped_update()) {
            run(Operation::Unit(unit, command)).await;
        }
        let (healed_at, progress_at, (written_at, key)) = with(|world| {
            (world.faults.end.max(began), world.history.last_progress, world.history.last_write.clone())
        });
        let is_overdue =
            now() > (healed_at.max(progress_at) + STALL_TIMEOUT + QUIET_TIME).min(healed_at + SETTLE_TIMEOUT);
        let is_quiet = now() > healed_at.max(written_at) + QUIET_TIME;
        if !is_quiet && !is_overdue {
            continue;
        }
        match with(World::check_liveness) {
            Ok(()) if is_quiet => return,
            Ok(()) => return fail(format!("L4: the idle cluster keeps writing {key}")),
            Err(finding) if is_overdue => return fail(finding),
            Err(_) => {}
        }
    }
}

impl World {
    fn check_liveness(&mut self) -> Verdict {
        let mut wanted = BTreeSet::from([guard_unit(), name(LOCAL_UNIT)]);
        for key in self.store.keys(model::UNITS_DIR) {
            let (unit, record) =
                model::parse_unit_key(&key).zip(self.store.read::<UnitRecord>(&key)).expect("a unit record");
            let replicas =
                replicas::count(&unit, &record).map(|count| replicas::instance_names(&unit, count).collect());
            if record.desired == DesiredUnitState::Inactive {
                continue;
            }
            let hash = self.final_hash(&unit, &record)?;
            for unit in replicas.unwrap_or(vec![unit]) {
                self.check_unit(&unit, &record, &hash)?;
                wanted.insert(unit);
            }
        }
        for number in 0..self.machines.len() {
            let manager = &self.machines[number].manager;
            let stray = manager.names(|unit, _| manager.has_processes(unit) && !wanted.contains(unit));
            ensure!(stray.is_empty(), "L1: m{number} still runs {stray:?}");
            self.check_reports(number)?;
        }
        let rollout =
            self.rollout().filter(|it| !it.is_at_rest() && it.order.desired != DesiredRolloutState::Paused);
        ensure!(rollout.is_none(), "L3: the patch rollout is at {rollout:?}");
        self.check_nothing_pending()?;
        self.check_groups()?;
        self.history.timeline.check_complete(now())
    }

    pub fn settings(&self, number: usize) -> MachineSettings {
        self.store.read(&model::machine_settings_key(&id(number))).unwrap_or_default()
    }

    /// Returns whether the global units belong on a machine.
    pub fn is_edge(&self, number: usize) -> bool {
        self.settings(number).metadata.get("role").is_none_or(|role| role == "edge")
    }

    fn is_schedulable(&self, number: usize) -> bool {
        !self.settings(number).drain && !self.settings(number).cordon
    }

    /// Returns whether the operator's settings leave a machine for the unit.
    pub fn fits(&self, unit: &UnitName) -> bool {
        if self
            .store
            .read::<UnitRecord>(&model::unit_record_key(unit))
            .is_some_and(|record| record.options.global)
        {
            return (0..self.machines.len()).any(|number| self.is_edge(number));
        }
        let home = self.group_home(unit);
        let is_allowed =
            |number| [self.pinned_machine(unit), home].into_iter().flatten().all(|only| only == number);
        !self.is_left_behind(unit)
            && (0..self.machines.len()).any(|number| self.is_schedulable(number) && is_allowed(number))
    }

    /// Returns the machine that the unit's `MachineID=` names.
    fn pinned_machine(&self, unit: &UnitName) -> Option<usize> {
        Some(number_of(&self.unit_record(unit)?.options.machine_id?.parse().ok()?))
    }

    pub fn is_preempted(&self, unit: &UnitName) -> bool {
        unit.as_str() == VICTIM.unit
            && self.store.text(&model::unit_record_key(&name(PREEMPTING.unit))).is_some()
    }

    /// Returns what a person does about an update that has stopped. That of a sticky unit does so at a broken file. Any
    /// update or revert can stop because a fault has hit a copy just after its start.
    fn repair_of_stopped_update(&self) -> Option<(UnitName, UnitOperation)> {
        let mut units =
            self.store.keys(model::UNITS_DIR).into_iter().filter_map(|key| model::parse_unit_key(&key));
        let unit = units.find(|unit| {
            let progress = self.store.read::<UpdateProgress>(&progress_key(unit));
            progress.is_some_and(|progress| progress.phase == UpdatePhase::Failed)
        })?;
        let record = self.store.read::<UnitRecord>(&model::unit_record_key(&unit))?;
        let is_broken = self.store.text(&model::unit_file_key(&record.hash))?.contains("WARM_UP=never");
        let command = if is_broken && record.options.is_sticky() {
            UnitOperation::Rollback
        } else {
            UnitOperation::Resume
        };
        Some((unit, command))
    }

    /// Returns the hash of the file that the unit or its replicas must end up with.
    fn final_hash(&self, unit: &UnitName, record: &UnitRecord) -> Result<String, String> {
        let Some(request) = &record.update else { return Ok(record.hash.clone()) };
        let progress = self.store.read::<UpdateProgress>(&progress_key(unit));
        // A standby or a stopped unit tests its new file when it next runs.
        let is_standby =
            progress.as_ref().is_some_and(|it| it.target == request.id && it.blocked) && !self.may_run(unit);
        if is_standby || record.desired != DesiredUnitState::Launched {
            return Ok(record.hash.clone());
        }
        let has_ended = |it: &UpdateProgress| {
            it.target == request.id
                && it.surge == 0
                && !it.has_pending_restart(request)
                && matches!(it.phase, UpdatePhase::Done | UpdatePhase::Reverted)
        };
        let stable = progress
            .clone()
            .filter(has_ended)
            .ok_or(format!("L3: the update of {unit} is at {progress:?}"))?
            .stable;
        Ok(request.previous.iter().find(|it| it.id == stable).map_or(&record.hash, |it| &it.hash).clone())
    }

    fn check_unit(&self, unit: &UnitName, record: &UnitRecord, hash: &str) -> Verdict {
        let placement = self.store.read::<PlacementRecord>(&model::placement_key(unit));
        let placed = placement.as_ref().and_then(|it| it.machine.as_ref()).map(number_of);
        if !record.options.global {
            let home = self.group_home(unit);
            if !self.fits(unit) && (home.is_none() || placed.is_none()) {
                return Ok(());
            }
            ensure!(
                placed.is_some()
                    || self.is_preempted(unit)
                    || self.pinned_machine(unit).is_some() && record.desired == DesiredUnitState::Loaded,
                "L1: {unit} is not placed: {:?}",
                placement.map(|it| it.reason)
            );
            let is_finished = placement.as_ref().is_some_and(|it| it.finished_generation.is_some());
            ensure!(
                is_finished || home.is_some() || placed.is_none_or(|it| !self.settings(it).drain),
                "L3: {unit} is still placed on a drained machine"
            );
        }
        for number in 0..self.machines.len() {
            let belongs = if record.options.global { self.is_edge(number) } else { placed == Some(number) };
            let state = self.machines[number].manager.state(unit);
            if belongs
                && self.may_run(unit)
                && record.desired == DesiredUnitState::Launched
                && !record.options.job.is_scheduled()
            {
                self.check_launched_copy(number, unit, record, placement.as_ref(), hash)?;
            } else {
                ensure!(state.is_down(), "L1: {unit} should not run on m{number}, but is {state:?}");
            }
        }
        if record.options.job.is_scheduled() {
            let job = placement.and_then(|it| it.job).unwrap_or_default();
            let is_due = job.next_due().is_some_and(|due| true_time() > due.into())
                || record.run_now == Some(record.generation) && job.run_now != record.run_now;
            ensure!(!is_due && job.repeat.is_none(), "L1: a run of {unit} is due");
            ensure!(job.current.is_none(), "L1: the run of {unit} does not end");
        }
        Ok(())
    }

    fn check_launched_copy(
        &self,
        number: usize,
        unit: &UnitName,
        record: &UnitRecord,
        placement: Option<&PlacementRecord>,
        hash: &str,
    ) -> Verdict {
        let manager = &self.machines[number].manager;
        if let Some(active) = manager.units.get(unit).filter(|it| it.state.is_active()) {
            ensure!(active.started_with.hash == hash, "L1: {unit} runs an outdated file on m{number}");
            let began_at = self.history.copies[&(number, unit.clone())].began_at;
            let awaits_restart = !record.job_type.is_start()
                && unit.suffix() == "service"
                && began_at < self.history.requested_at[unit];
            ensure!(!awaits_restart, "L1: m{number} has not restarted {unit}");
            ensure!(
                !self.has_missed_key_change(unit, began_at),
                "L1: {unit} runs with outdated keys on m{number}"
            );
            return Ok(());
        }
        let has_succeeded = self
            .history
            .copies
            .iter()
            .any(|((_, other), it)| other == unit && it.exits.iter().any(|exit| exit.1 == 0));
        let has_given_up = record.options.on_failure.leaves_unit_failed()
            || placement.is_some_and(|it| {
                it.failures.count_for_generation(record.generation) >= record.options.failure_limit()
            });
        match self.history.copies.get(&(number, unit.clone())).and_then(|it| it.last_event) {
            _ if has_succeeded
                && placement.is_some_and(|it| it.finished_generation == Some(record.generation)) =>
            {
                Ok(())
            }
            Some(UnitEvent::Exited(1)) if manager.state(unit) == State::Failed && has_given_up => Ok(()),
            Some(UnitEvent::Stopping { origin: Origin::User, .. }) => Ok(()),
            last => Err(format!(
                "L1: {unit} should run on m{number}, but is {:?} after {last:?}",
                manager.state(unit)
            )),
        }
    }

    fn check_reports(&mut self, number: usize) -> Verdict {
        let (me, local) = (id(number), name(LOCAL_UNIT));
        ensure!(self.machines[number].power == Power::On, "L3: m{number} is still rebooting");
        let info = self.store.read::<MachineInfo>(&model::machine_info_key(&me));
        let is_current = |it: MachineInfo| {
            it.boot_id == self.machines[number].boot_id && !it.registering && !it.agent_stopped
        };
        ensure!(info.is_some_and(is_current), "L2: m{number} is not registered");
        let installed: Vec<UnitName> = self.machines[number].manager.links.keys().cloned().collect();
        let reported = self.store.keys(&model::unit_states_dir(&me));
        ensure!(
            reported.len() == installed.len(),
            "L2: m{number} has {installed:?}, but reports {reported:?}"
        );
        for unit in &installed {
            let status = self.systemd(number, |manager| manager.status(unit));
            let state = self.store.read::<UnitState>(&model::unit_state_key(&me, unit));
            let is_true = state
                .as_ref()
                .is_some_and(|it| (&it.active, it.main_pid) == (&status.active, status.main_pid));
            ensure!(
                is_true,
                "L2: {unit} is {} on m{number}, but the store says {:?}",
                status.active,
                state.map(|it| (it.active, it.main_pid))
            );
            let assignment = self.store.read::<AssignmentRecord>(&model::unit_assignment_key(&me, unit));
            ensure!(
                assignment.zip(state).is_some_and(|(it, state)| it.is_confirmed_by(&state)),
                "L2: m{number} does not confirm the assignment of {unit}"
            );
        }
        let is_adopted = self.store.text(&adoption::record_key(&me, &local)).is_some();
        let report =
            self.store.read::<AdoptedUnitReport>(&adoption::report_key(&me, &local)).map(|it| it.healthy);
        ensure!(
            report == is_adopted.then_some(true),
            "L2: m{number} reports the health of {local} as {report:?}"
        );
        let beating = self.machines[number].manager.names(|unit, it| {
            it.is_healthy && (has_heartbeat(&it.spec.text) || is_adopted && *unit == local)
        });
        let beating: BTreeSet<String> = beating.iter().map(UnitName::to_string).collect();
        let stored = self.store.keys(model::ROOT).into_iter().filter_map(|key| parse_heartbeat_key(&key));
        let stored: BTreeSet<String> =
            stored.filter(|(_, owner)| *owner == me).map(|(unit, _)| unit.to_string()).collect();
        ensure!(
            beating == stored,
            "L2: {beating:?} are healthy on m{number}, but {stored:?} have heartbeats"
        );
        Ok(())
    }

    fn check_nothing_pending(&self) -> Verdict {
        let group = RebootGroup::default();
        let directories = [
            group.records_dir(),
            group.requests_dir(),
            model::REBALANCE_DIR.into(),
            transfer::PROGRESS_DIR.into(),
            model::ASSIGNMENTS_DIR.into(),
        ];
        // The records of a transfer that has ended stay until its order expires.
        let is_pending = |key: &String| match RecordKey::parse(key) {
            Some(RecordKey::Transfer(_)) => {
                self.store.read::<TransferProgress>(key).is_none_or(|it| !it.phase.has_ended())
            }
            Some(RecordKey::TransferOrder(unit)) => {
                self.store.text(transfer::progress_key(&unit).path()).is_none()
            }
            Some(RecordKey::TransferReport(_) | RecordKey::OldDataReport(_)) => false,
            Some(RecordKey::TransferNotice(_) | RecordKey::OldDataNotice(_)) => true,
            _ => !key.starts_with(model::ASSIGNMENTS_DIR),
        };
        if let Some(key) = &directories.iter().flat_map(|it| self.store.keys(it)).find(is_pending) {
            return Err(format!("L3: {key} remains: {}", self.store.text(key).unwrap_or_default()));
        }
        ensure!(
            self.lock_holders().is_empty(),
            "L3: the machines {:?} still hold the reboot lock",
            self.lock_holders()
        );
        for key in self.store.keys(BUDGETS_DIR) {
            let slots = self.store.read::<Budget>(&key).expect("a budget").reserved_slots;
            ensure!(slots.is_empty(), "L3: {key} still has the slots {slots:?}");
        }
        for key in self.store.keys(RUNS_DIR) {
            let Some(Ok(run)) = key[RUNS_DIR.len() + 1..].strip_suffix("/run").map(str::parse::<RunId>)
            else {
                continue;
            };
            for machine in (0..self.machines.len()).map(id) {
                let is_finished = self
                    .store
                    .read::<ExecutionRecord>(&run.execution_key(&machine))
                    .is_some_and(|it| it.is_finished());
                ensure!(
                    is_finished || self.store.text(&run.abandoned_execution_key(&machine)).is_some(),
                    "L3: run {run} does not end on {machine}"
                );
            }
        }
        Ok(())
    }
}
