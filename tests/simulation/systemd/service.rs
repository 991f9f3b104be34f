//! The life of a service or timer: its processes, timeouts and results.

use std::time::Duration;

use muster_base::ids::UnitName;
use muster_systemd::JobResult;
use muster_systemd::journal::LoggedEventKind;

use super::spec::{Program, Span};
use super::{Effect, JobKind, Manager, Origin, UnitEvent};
use crate::process::{Process, Role};
use crate::timeline::Transition;

const SIGKILL: i32 = 9;
const SIGTERM: i32 = 15;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum State {
    #[default]
    Dead,
    Condition,
    StartPre,
    Start,
    Running,
    Exited,
    Waiting,
    Stopping,
    AutoRestart,
    Failed,
}

impl State {
    /// Returns `ActiveState=` and `SubState=`.
    pub fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Dead => ("inactive", "dead"),
            Self::Condition => ("activating", "condition"),
            Self::StartPre => ("activating", "start-pre"),
            Self::Start => ("activating", "start"),
            Self::Running => ("active", "running"),
            Self::Exited => ("active", "exited"),
            Self::Waiting => ("active", "waiting"),
            Self::Stopping => ("deactivating", "stop-sigterm"),
            Self::AutoRestart => ("activating", "auto-restart"),
            Self::Failed => ("failed", "failed"),
        }
    }

    pub fn is_active(self) -> bool {
        matches!(self, Self::Running | Self::Exited | Self::Waiting)
    }

    pub fn is_down(self) -> bool {
        matches!(self, Self::Dead | Self::Failed)
    }
}

pub(super) fn triggered_by(unit: &UnitName) -> Option<UnitName> {
    (unit.suffix() == "timer").then(|| super::name(&format!("{}.service", unit.stem())))
}

impl Manager {
    /// Returns whether one of the unit's own commands is running. The start check does not count.
    pub fn has_processes(&self, unit: &UnitName) -> bool {
        self.units.get(unit).is_some_and(|it| matches!(it.program, Some(Program::Work { .. })))
    }

    fn enter(&mut self, name: &UnitName, state: State) {
        let (serial, wall_us) = (self.next_number(), self.wall_us);
        let unit = self.load(name);
        let is_stopped =
            !unit.state.is_down() && state.is_down() && unit.job.is_some_and(|it| it.kind != JobKind::Start);
        let is_starting =
            unit.state.is_down() && matches!(state, State::Condition | State::StartPre | State::Start);
        let was_up = !unit.state.is_down() && unit.state != State::Stopping;
        let before = unit.state;
        (unit.state, unit.serial, unit.since_us, unit.is_healthy) = (state, serial, wall_us, false);
        self.note_state_change(name, before);
        self.effects.push(Effect::Entered(name.clone(), state));
        if is_stopped || is_starting {
            self.log(name, if is_stopped { LoggedEventKind::Stopped } else { LoggedEventKind::Starting });
        }
        self.update_job(name);
        if was_up && state.is_down() {
            self.stop_bound_units(name);
        }
    }

    /// Updates the unit's invocation after it has left the state `before`.
    fn note_state_change(&mut self, name: &UnitName, before: State) {
        let is_idle = |state: State| state.is_down() || state == State::AutoRestart;
        let (unit, mut transitions) = (self.load(name), Vec::new());
        if is_idle(before) && !is_idle(unit.state) {
            (unit.invocation, unit.is_stopped_by_agent) = (unit.serial, false);
            transitions.push(Transition::Began);
        }
        if !before.is_active() && unit.state.is_active() {
            (unit.activated_invocation, unit.activated_us) = (unit.invocation, unit.since_us);
            transitions.push(Transition::Activated);
        }
        if !is_idle(before) && is_idle(unit.state) {
            let has_succeeded = unit.spec.is_oneshot && unit.has_main_exited && unit.failure.is_none();
            transitions.push(match unit.state {
                State::Failed if unit.exit_status == SIGTERM => Transition::Terminated,
                State::Failed => Transition::Failed,
                _ if has_succeeded && !unit.is_stopped_by_agent => Transition::Succeeded,
                _ => Transition::Stopped,
            });
        }
        transitions.into_iter().for_each(|transition| self.note_transition(name, transition));
    }

    fn stop_bound_units(&mut self, name: &UnitName) {
        for bound in self.names(|_, it| it.spec.binds_to.contains(name) && !it.state.is_down()) {
            if self.state(&bound) != State::Stopping {
                self.enqueue(&bound, JobKind::Stop, Origin::Dependency);
            }
            // This stands in for muster-guard-end.service.
            let unit = self.load(&bound);
            let (Some(deadline), Some(pid)) = (unit.spec.stop_deadline, unit.main_pid) else { continue };
            let kill = move |manager: &mut Self| {
                if manager.load(&bound).main_pid == Some(pid) {
                    manager.kill(&bound);
                }
            };
            self.effects.push(Effect::Later((deadline, deadline), Box::new(kill)));
        }
    }

    pub(super) fn report(&mut self, name: &UnitName, event: UnitEvent) {
        let spec = Box::new(self.load(name).started_with.clone());
        self.effects.push(Effect::Event(name.clone(), event, spec));
    }

    /// Runs `action` after `span`, unless the unit has changed its state by then.
    fn within_state(
        &mut self,
        name: &UnitName,
        span: Span,
        action: impl FnOnce(&mut Self, &UnitName) + 'static,
    ) {
        let (serial, name) = (self.load(name).serial, name.clone());
        let guarded = move |manager: &mut Self| {
            if manager.units.get(&name).is_some_and(|it| it.serial == serial) {
                action(manager, &name);
            }
        };
        self.effects.extend(span.map(|span| Effect::Later(span, Box::new(guarded))));
    }

    pub(super) fn start(&mut self, name: &UnitName) {
        let spec = self.load(name).spec.clone();
        let target = triggered_by(name);
        if spec.text.is_empty() || target.as_ref().is_some_and(|it| self.load(it).spec.text.is_empty()) {
            return self.end_job(name, JobResult::Failed);
        }
        if spec.binds_to.iter().any(|other| !self.state(other).is_active()) {
            return self.end_job(name, JobResult::Dependency);
        }
        // As in version 257, an automatic restart tests no assertion.
        let is_restart =
            spec.restarts && self.load(name).job.is_some_and(|job| job.origin == Origin::Systemd);
        if !is_restart && !spec.asserted_paths.iter().all(|path| path.exists()) {
            return self.end_job(name, JobResult::parse("assert"));
        }
        self.starts.insert(name.clone(), crate::world::now().as_micros() as u64);
        self.slices.extend(name.instance().map(|_| super::name(&format!("system-{}.slice", name.prefix()))));
        let unit = self.load(name);
        (unit.failure, unit.exit_status, unit.has_main_exited, unit.started_with) =
            (None, 0, false, spec.clone());
        match (target, spec.condition) {
            (Some(target), _) => {
                self.enter(name, State::Waiting);
                self.report(name, UnitEvent::Active);
                for (delay, target) in spec.on_active.into_iter().zip(std::iter::repeat(target)) {
                    self.within_state(name, exactly(delay), move |it, _| {
                        drop(it.request(&target, JobKind::Start, Origin::Systemd))
                    });
                }
            }
            (None, _) if !spec.environment_files.iter().all(|path| path.exists()) => {
                self.enter(name, State::Start);
                self.finish(name, Some("resources"), 0);
            }
            (None, Some(program)) => self.execute(name, State::Condition, program),
            (None, None) => self.begin(name),
        }
    }

    fn begin(&mut self, name: &UnitName) {
        let origin = self.load(name).job.map_or(Origin::Systemd, |job| job.origin);
        self.report(name, UnitEvent::Began(origin));
        for directory in self.load(name).started_with.state_directories.clone() {
            std::fs::create_dir_all(self.state_directories.join(directory))
                .expect("create a state directory");
        }
        match self.load(name).started_with.start_pre {
            Some(program) => self.execute(name, State::StartPre, program),
            None => self.execute_main(name),
        }
    }

    fn execute_main(&mut self, name: &UnitName) {
        let pid = self.next_number() as u32;
        let unit = self.load(name);
        unit.main_pid = Some(pid);
        let spec = unit.started_with.clone();
        let state = if spec.is_oneshot || spec.notifies { State::Start } else { State::Running };
        self.execute(name, state, spec.start.expect("a service has ExecStart="));
        if state == State::Running {
            self.report(name, UnitEvent::Active);
            self.become_healthy_after(name, spec.warm_up);
        }
    }

    /// Lets the health check of a running service fail for `time`, or for good.
    pub fn become_healthy_after(&mut self, name: &UnitName, time: Option<Duration>) {
        self.load(name).is_healthy = false;
        self.within_state(name, time.and_then(exactly), |manager, name| {
            manager.load(name).is_healthy = true;
            manager.report(name, UnitEvent::Healthy);
        });
    }

    fn execute(&mut self, name: &UnitName, state: State, program: Program) {
        self.load(name).program = Some(program);
        self.enter(name, state);
        let role = match program {
            Program::Work { run, .. } => return self.within_state(name, run, |it, name| it.exit(name, 0)),
            Program::Guard => Role::Guard,
            Program::StartCheck => Role::StartCheck,
        };
        let process = Process::new(Some(self.machine), role);
        let generation = self.load(name).spec.generation;
        self.load(name).process = Some(process.clone());
        self.effects.push(Effect::Spawn(name.clone(), process, generation));
    }

    /// Handles an sd_notify(3) message.
    pub fn notify(&mut self, name: &UnitName, message: &str) {
        if message == "READY=1" && self.state(name) == State::Start {
            self.enter(name, State::Running);
        } else if message != "WATCHDOG=1" || self.state(name) != State::Running {
            return;
        }
        let unit = self.load(name);
        unit.watchdog_pings += 1;
        let (pings, limit) = (unit.watchdog_pings, unit.spec.watchdog);
        self.within_state(name, limit.and_then(exactly), move |manager, name| {
            if manager.load(name).watchdog_pings == pings {
                manager.finish(name, Some("watchdog"), SIGKILL);
            }
        });
    }

    /// Ends the unit's current process with an exit status.
    pub fn exit(&mut self, name: &UnitName, status: i32) {
        match (self.state(name), status) {
            (State::Condition, 0) => self.begin(name),
            (State::Condition, _) => self.finish(name, Some("exec-condition"), 0),
            (State::StartPre, 0) => self.execute_main(name),
            (state, _) => {
                if state != State::Stopping {
                    self.report(name, UnitEvent::Exited(status));
                }
                self.finish(name, (status != 0).then_some("exit-code"), status);
            }
        }
    }

    pub fn kill(&mut self, name: &UnitName) {
        if self.load(name).program.is_some() {
            self.finish(name, Some("signal"), SIGKILL);
        }
    }

    pub(super) fn stop(&mut self, name: &UnitName, origin: Origin) {
        let unit = self.load(name);
        let (state, was_healthy, timeout, program) =
            (unit.state, unit.is_healthy, unit.spec.stop_timeout, unit.program);
        // SIGTERM is a clean end only for the main process of a daemon.
        let is_clean = unit.main_pid.is_some() && !unit.spec.is_oneshot;
        if state == State::Stopping {
            return;
        }
        unit.is_stopped_by_agent = origin == Origin::Agent;
        self.report(name, UnitEvent::Stopping { origin, was_healthy });
        let Some(program) = program else { return self.enter(name, State::Dead) };
        self.enter(name, State::Stopping);
        self.within_state(name, exactly(timeout), |it, name| it.finish(name, Some("timeout"), SIGKILL));
        match program {
            Program::Guard => self.load(name).process.iter().for_each(|process| process.sigterm.cancel()),
            Program::Work { stop: Some(span), .. } => {
                self.within_state(name, span, |it, name| it.exit(name, 0))
            }
            _ => self.finish(name, (!is_clean).then_some("signal"), SIGTERM),
        }
    }

    fn finish(&mut self, name: &UnitName, failure: Option<&'static str>, status: i32) {
        let unit = self.load(name);
        unit.process.take().inspect(Process::kill);
        (unit.program, unit.failure) = (None, failure);
        if unit.main_pid.take().is_some() {
            (unit.has_main_exited, unit.exit_status) = (true, status);
        }
        let is_requested =
            unit.state == State::Stopping || unit.job.is_some_and(|job| job.kind == JobKind::Stop);
        let restarts = unit.spec.restarts && !is_requested && failure != Some("exec-condition");
        let delay = unit.spec.restart_delay;
        let state = match failure {
            None if unit.spec.remains && !is_requested => State::Exited,
            None | Some("exec-condition") => State::Dead,
            Some(_) => State::Failed,
        };
        if failure.is_some() {
            self.log(
                name,
                if state == State::Dead { LoggedEventKind::Skipped } else { LoggedEventKind::Failed },
            );
        }
        self.enter(name, state);
        if restarts {
            self.enter(name, State::AutoRestart);
            self.within_state(name, exactly(delay), |manager, name| {
                let is_stopping = manager.load(name).job.is_some_and(|job| job.kind == JobKind::Stop);
                if !is_stopping && manager.request(name, JobKind::Restart, Origin::Systemd).is_err() {
                    manager.enter(name, State::Failed);
                }
            });
        }
    }

    pub(super) fn reset_failed(&mut self, name: &UnitName) {
        self.load(name).failure = None;
        if self.state(name) == State::Failed {
            self.enter(name, State::Dead);
        }
    }
}

fn exactly(time: Duration) -> Span {
    Some((time, time))
}
