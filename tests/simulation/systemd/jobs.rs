//! systemd's jobs: what they pull in, how they replace each other, and in which order they run.

use muster_base::ids::UnitName;
use muster_systemd::journal::LoggedEventKind;
use muster_systemd::{BusError, JobResult};

use super::{Effect, Manager, State, Unit, UnitEvent};

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum JobKind {
    Start,
    Stop,
    /// Acts as a stop job, and then becomes a start job.
    Restart,
}

/// The cause of a job.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Origin {
    Agent,
    /// The job or failure of another unit.
    Dependency,
    /// `systemctl` on the machine.
    User,
    Shutdown,
    /// A timer, `Restart=` or `StopWhenUnneeded=`.
    Systemd,
}

#[derive(Clone, Copy, Debug)]
pub struct Job {
    id: u64,
    pub kind: JobKind,
    pub origin: Origin,
    is_running: bool,
}

pub(super) fn refusal(name: &str, message: String) -> BusError {
    BusError::Refused { what: "the job".into(), name: format!("org.freedesktop.systemd1.{name}"), message }
}

impl Manager {
    /// Queues a job in the mode `replace`, and returns its id.
    pub fn request(&mut self, unit: &UnitName, kind: JobKind, origin: Origin) -> Result<u64, BusError> {
        if kind != JobKind::Stop {
            if self.is_shutting_down {
                return Err(refusal("TransactionIsDestructive", "Transaction is destructive.".into()));
            }
            self.require_files(unit)?;
        }
        Ok(self.enqueue(unit, kind, origin))
    }

    fn require_files(&mut self, unit: &UnitName) -> Result<(), BusError> {
        let spec = &self.load(unit).spec;
        if spec.text.is_empty() {
            return Err(refusal("NoSuchUnit", format!("Unit {unit} not found.")));
        }
        spec.requires.clone().iter().try_for_each(|other| self.require_files(other))
    }

    pub fn enqueue(&mut self, unit: &UnitName, kind: JobKind, origin: Origin) -> u64 {
        if self.load(unit).job.is_some_and(|job| (job.kind == JobKind::Stop) != (kind == JobKind::Stop)) {
            let is_restarting = self.load(unit).job.is_some_and(|job| job.origin == Origin::Systemd);
            if is_restarting
                && kind == JobKind::Stop
                && origin == Origin::Dependency
                && self.state(unit).is_down()
            {
                self.report(unit, UnitEvent::StartCanceled);
            }
            self.end_job(unit, JobResult::Canceled);
        }
        let new = Job { id: self.next_number(), kind, origin, is_running: false };
        let job = self.load(unit).job.get_or_insert(new);
        if kind == JobKind::Restart && job.kind != kind {
            *job = Job { id: job.id, ..new };
        }
        let id = job.id;
        if kind != JobKind::Stop {
            for other in self.load(unit).spec.requires.clone() {
                if !self.load(&other).state.is_active() || self.load(&other).job.is_some() {
                    self.enqueue(&other, JobKind::Start, Origin::Dependency);
                }
            }
        }
        let follows = |other: &Unit| match kind {
            JobKind::Start => false,
            JobKind::Stop => !other.state.is_down() || other.job.is_some(),
            JobKind::Restart => other.state.is_active(),
        };
        for other in self.names(|_, other| other.spec.requires.contains(unit) && follows(other)) {
            self.enqueue(&other, kind, if origin == Origin::Shutdown { origin } else { Origin::Dependency });
        }
        id
    }

    pub(super) fn end_job(&mut self, unit: &UnitName, result: JobResult) {
        let Some(job) = self.load(unit).job.take() else { return };
        if result == JobResult::Dependency {
            self.log(unit, LoggedEventKind::DependencyFailed);
        }
        let has_failed = matches!(result, JobResult::Failed | JobResult::Dependency | JobResult::Other(_));
        self.effects.push(Effect::JobEnded(unit.clone(), job.id, result));
        let waits = |other: &Unit| {
            other.spec.requires.contains(unit) && other.job.is_some_and(|it| it.kind == JobKind::Start)
        };
        for other in self.names(|_, other| has_failed && waits(other)) {
            self.end_job(&other, JobResult::Dependency);
        }
    }

    /// Ends or advances the job of a unit if its state allows that.
    pub(super) fn update_job(&mut self, name: &UnitName) {
        let unit = self.load(name);
        let (Some(job), state) = (&mut unit.job, unit.state) else { return };
        match job.kind {
            JobKind::Start if state.is_active() || job.is_running && state == State::Dead => {
                self.end_job(name, JobResult::Done)
            }
            JobKind::Start if job.is_running && state == State::Failed => {
                self.end_job(name, JobResult::Failed)
            }
            JobKind::Stop if state.is_down() => self.end_job(name, JobResult::Done),
            JobKind::Restart if state.is_down() => (job.kind, job.is_running) = (JobKind::Start, false),
            _ => {}
        }
    }

    pub(super) fn run_jobs(&mut self) {
        loop {
            if let Some(unit) = self.names(|name, unit| self.is_job_runnable(name, unit)).pop() {
                self.run_job(&unit);
            } else if let Some(unit) = self.names(|name, unit| self.is_unneeded(name, unit)).pop() {
                self.enqueue(&unit, JobKind::Stop, Origin::Systemd);
            } else {
                return;
            }
        }
    }

    /// Starts run in the order of `After=`, stops in the reverse order, and a stop always precedes a start.
    fn is_job_runnable(&self, name: &UnitName, unit: &Unit) -> bool {
        let Some(job) = unit.job.filter(|job| !job.is_running) else { return false };
        let starts = job.kind == JobKind::Start;
        let goes_first = |(other_name, other): (&UnitName, &Unit)| {
            other.job.is_some_and(|it| {
                starts && unit.spec.after.contains(other_name)
                    || it.kind != JobKind::Start && other.spec.after.contains(name)
            })
        };
        !(starts && matches!(unit.state, State::Stopping | State::AutoRestart)
            || self.units.iter().any(goes_first))
    }

    fn is_unneeded(&self, name: &UnitName, unit: &Unit) -> bool {
        let needs = |other: &Unit| {
            other.spec.requires.contains(name) && (other.job.is_some() || !other.state.is_down())
        };
        unit.spec.stops_when_unneeded
            && unit.state.is_active()
            && unit.job.is_none()
            && !self.units.values().any(needs)
    }

    fn run_job(&mut self, name: &UnitName) {
        let unit = self.load(name);
        let job = unit.job.as_mut().expect("a runnable job");
        job.is_running = true;
        match (job.kind, job.origin, unit.state.is_down()) {
            (JobKind::Start, _, true) => self.start(name),
            (JobKind::Stop | JobKind::Restart, origin, false) => self.stop(name, origin),
            _ => self.update_job(name),
        }
    }
}
