//! A model of systemd that runs the unit files which the agent installs. `tests/contracts/systemd.rs` has its rules.
//!
//! `spec` parses the files, `jobs` orders the jobs, `service` moves a unit through its states, and `bus` is the agent's
//! connection. This file loads and unloads units.

pub mod bus;
mod jobs;
mod service;
pub mod spec;

use std::collections::BTreeMap;
use std::fs::read_to_string;
use std::path::PathBuf;
use std::time::Duration;

use muster_base::ids::UnitName;
use muster_model::options::partition::LEASE_GUARD_SERVICE;
use muster_systemd::journal::{LoggedEvent, LoggedEventKind};
use muster_systemd::{Invocation, JobResult, UnitChange, UnitStatus};

use crate::process::Process;
use crate::timeline::Transition;
use crate::world::{World, after, now};
use spec::{Program, Spec};

pub use jobs::{JobKind, Origin};
pub use service::State;

/// A unit of every machine's own, for adoption.
pub const LOCAL_UNIT: &str = "local.service";

pub fn name(unit: &str) -> UnitName {
    unit.parse().expect("a unit name")
}

pub fn guard_unit() -> UnitName {
    name(LEASE_GUARD_SERVICE)
}

#[derive(Default)]
pub struct Unit {
    pub spec: Spec,
    pub state: State,
    pub job: Option<jobs::Job>,
    /// Whether the health check passes.
    pub is_healthy: bool,
    /// The process of the lease guard or the start check.
    pub process: Option<Process>,
    /// The file with which the current or last invocation began.
    pub started_with: Spec,
    program: Option<Program>,
    /// `Result=`; `None` stands for `success`.
    failure: Option<&'static str>,
    exit_status: i32,
    pub main_pid: Option<u32>,
    has_main_exited: bool,
    since_us: u64,
    /// Number of the current or last invocation, and of the last one that became active; 0 if there was none.
    invocation: u64,
    activated_invocation: u64,
    activated_us: u64,
    is_stopped_by_agent: bool,
    /// Identifies the current stay in `state`, so that earlier timers have no effect.
    serial: u64,
    watchdog_pings: u64,
    /// Whether the agent's connection keeps the unit loaded.
    is_referenced: bool,
}

/// What the properties learn about a unit.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum UnitEvent {
    /// The first process after the start check has been started.
    Began(Origin),
    Active,
    Healthy,
    Stopping {
        origin: Origin,
        was_healthy: bool,
    },
    /// A process has ended the unit without having been asked to stop.
    Exited(i32),
    /// The stop of a dependency has cancelled systemd's own start of a unit that is down.
    StartCanceled,
}

type Action = Box<dyn FnOnce(&mut Manager)>;

enum Effect {
    /// Runs the action after a random time in this range.
    Later((Duration, Duration), Action),
    Spawn(UnitName, Process, u64),
    Entered(UnitName, State),
    Event(UnitName, UnitEvent, Box<Spec>),
    Transition(UnitName, Transition, u64),
    JobEnded(UnitName, u64, JobResult),
}

/// systemd during one boot.
#[derive(Default)]
pub struct Manager {
    pub units: BTreeMap<UnitName, Unit>,
    pub links: BTreeMap<UnitName, PathBuf>,
    /// The slices that systemd has started for instances. The model has no jobs for them.
    pub slices: std::collections::BTreeSet<UnitName>,
    pub is_shutting_down: bool,
    machine: usize,
    drop_in_dir: PathBuf,
    state_directories: PathBuf,
    /// Texts of the machine's own units and of transient ones.
    pub other_files: BTreeMap<UnitName, String>,
    /// The system journal: the time of each unit's last start, and other events.
    starts: BTreeMap<UnitName, u64>,
    log: Vec<(UnitName, LoggedEvent)>,
    wall_us: u64,
    counter: u64,
    effects: Vec<Effect>,
}

impl Manager {
    pub fn new(
        machine: usize,
        drop_in_dir: PathBuf,
        state_directories: PathBuf,
        links: BTreeMap<UnitName, PathBuf>,
    ) -> Self {
        // The rest of the guard's file is its sandbox.
        let guard = include_str!("../../../units/muster-guard.service").split("OOMScoreAdjust").next();
        let local = "[Service]\nExecStart=/root/work hold\nRestart=always\nRestartSec=3\n";
        let other_files =
            [(guard_unit(), guard.unwrap_or_default().into()), (name(LOCAL_UNIT), local.into())].into();
        Self { machine, drop_in_dir, state_directories, links, other_files, ..Self::default() }
    }

    pub fn state(&self, unit: &UnitName) -> State {
        self.units.get(unit).map_or(State::Dead, |it| it.state)
    }

    fn read_files(&self, unit: &UnitName) -> String {
        let Some(file) = self.links.get(unit).and_then(|path| read_to_string(path).ok()) else {
            return self.other_files.get(unit).cloned().unwrap_or_default();
        };
        file + &read_to_string(self.drop_in_dir.join(format!("{unit}.d/50-muster.conf"))).unwrap_or_default()
    }

    /// Returns a unit, and reads its files unless it is already loaded.
    fn load(&mut self, unit: &UnitName) -> &mut Unit {
        if self.units.get(unit).is_none_or(|it| it.spec.text.is_empty()) {
            self.units.entry(unit.clone()).or_default().spec = Spec::parse(unit, self.read_files(unit));
        }
        self.units.get_mut(unit).expect("a loaded unit")
    }

    fn daemon_reload(&mut self) {
        for unit in self.names(|_, _| true) {
            let (spec, wall_us) = (Spec::parse(&unit, self.read_files(&unit)), self.wall_us);
            let loaded = self.load(&unit);
            loaded.spec = spec;
            if loaded.since_us == 0 {
                loaded.since_us = wall_us;
            }
        }
    }

    fn needs_reload(&self, unit: &UnitName) -> bool {
        self.units
            .get(unit)
            .is_some_and(|it| !it.spec.text.is_empty() && it.spec.text != self.read_files(unit))
    }

    pub fn names(&self, is_wanted: impl Fn(&UnitName, &Unit) -> bool) -> Vec<UnitName> {
        self.units.iter().filter(|(name, unit)| is_wanted(name, unit)).map(|(name, _)| name.clone()).collect()
    }

    /// Unloads the inactive units to which nothing refers. They lose their result and timestamps.
    fn collect_garbage(&mut self) {
        let is_garbage = |name: &UnitName, unit: &Unit| {
            let refers = |(other, it): (&UnitName, &Unit)| {
                it.spec.after.contains(name)
                    || it.spec.requires.contains(name)
                    || service::triggered_by(other).as_ref() == Some(name)
            };
            unit.state == State::Dead
                && unit.job.is_none()
                && !unit.is_referenced
                && !self.units.iter().any(refers)
        };
        if let Some(unit) = self.names(is_garbage).pop() {
            self.units.remove(&unit);
            self.collect_garbage();
        }
    }

    pub fn status(&mut self, name: &UnitName) -> UnitStatus {
        let unit = self.load(name);
        let (active, sub) = unit.state.names();
        let status = UnitStatus {
            active: active.into(),
            sub: sub.into(),
            since_us: unit.since_us,
            invocation: Some(Invocation {
                id: if unit.invocation == 0 { String::new() } else { unit.invocation.to_string() },
                activated_us: unit.activated_us,
            }),
            ..UnitStatus::not_found(name.clone())
        };
        let status = status.with_queued_job(
            &unit.job.map(|job| format!("{:?}", job.kind).to_lowercase()).unwrap_or_default(),
        );
        if unit.spec.text.is_empty() {
            return status;
        }
        let is_idle_oneshot = unit.spec.is_oneshot && status.active.is_inactive() && unit.failure.is_none();
        let is_refused = status.active.is_inactive() && unit.failure == Some("exec-condition");
        UnitStatus {
            load: "loaded".into(),
            result: if name.suffix() == "service" { unit.failure.unwrap_or("success") } else { "" }.into(),
            main_pid: unit.main_pid,
            finished: is_idle_oneshot && unit.has_main_exited,
            is_unloaded_oneshot: is_idle_oneshot && !unit.spec.remains && unit.since_us == 0,
            exit_status: (status.active.is_failed()).then_some(unit.exit_status),
            failed_condition: if is_refused { "ExecCondition=" } else { "" }.into(),
            ..status
        }
    }

    /// Returns whether the unit's status still reveals a transition of this invocation.
    pub fn shows(&self, name: &UnitName, transition: Transition, invocation: u64) -> bool {
        self.units.get(name).is_some_and(|unit| match transition {
            Transition::Activated => unit.activated_invocation == invocation,
            Transition::Failed => unit.invocation == invocation && unit.failure.is_some(),
            _ => unit.invocation == invocation,
        })
    }

    fn note_transition(&mut self, name: &UnitName, transition: Transition) {
        let invocation = self.load(name).invocation;
        self.effects.push(Effect::Transition(name.clone(), transition, invocation));
    }

    fn log(&mut self, unit: &UnitName, kind: LoggedEventKind) {
        let monotonic_us = now().as_micros() as u64 + self.log.len() as u64;
        self.log.push((unit.clone(), LoggedEvent { kind, monotonic_us }));
    }

    fn next_number(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }
}

impl World {
    /// Acts on a machine's systemd, runs the jobs that can run then, and carries out the effects.
    pub fn systemd<T>(&mut self, number: usize, act: impl FnOnce(&mut Manager) -> T) -> T {
        let machine = &mut self.machines[number];
        machine.manager.wall_us = machine.wall_time().as_microsecond() as u64;
        let result = act(&mut machine.manager);
        self.settle_systemd(number);
        result
    }

    fn settle_systemd(&mut self, number: usize) {
        let (boot, manager) = (self.machines[number].boots, &mut self.machines[number].manager);
        manager.run_jobs();
        manager.collect_garbage();
        for effect in std::mem::take(&mut manager.effects) {
            match effect {
                Effect::Later((min, max), action) => after(self.rng.between(min, max), move |world| {
                    if world.machines[number].is_in_boot(boot) {
                        world.systemd(number, action);
                    }
                }),
                Effect::Spawn(unit, process, generation) => {
                    self.start_unit_process(number, unit, &process, generation)
                }
                Effect::Entered(unit, state) => {
                    self.announce(number, format!("{unit} is {state:?}"));
                    self.send_signal(number, UnitChange::Unit(unit), None);
                }
                Effect::Event(unit, event, spec) => self.check_unit_event(number, &unit, event, &spec),
                Effect::Transition(unit, transition, invocation) => {
                    self.note_transition(number, unit, transition, invocation)
                }
                Effect::JobEnded(unit, id, result) => {
                    self.send_signal(number, UnitChange::Unit(unit), Some((id, result)))
                }
            }
        }
    }
}
