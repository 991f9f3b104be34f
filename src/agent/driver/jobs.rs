//! What takes its time: systemd's jobs and texts from the store. Each runs beside the others.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::agent::files::Done;
use crate::agent::leave;
use crate::agent::steps::Ticket;
use crate::agent::text;
use crate::chain::chain;
use crate::ids::UnitName;
use crate::model::trigger::missing_target_problem;
use crate::model::unit::Verb;
use crate::systemd::{BusError, JobResult, Queued, Systemd};

use super::Driver;
use super::problems::ProblemKind;

/// What came of something that was done in the background.
pub(super) enum Outcome {
    Fetched {
        unit: UnitName,
        hash: String,
        text: Result<String, String>,
    },
    Job {
        unit: UnitName,
        number: u64,
        ticket: Option<Ticket>,
        start: bool,
        ended: Ended,
    },
    /// What a unit that has failed has written last, and when it failed.
    LastWords {
        unit: UnitName,
        since_us: u64,
        lines: Vec<String>,
    },
    /// What was to help a unit whose heartbeat is lost has ended.
    Called {
        unit: UnitName,
        ticket: Ticket,
        problem: String,
    },
    /// It must not be started now, and why.
    Held {
        unit: UnitName,
        problem: String,
    },
}

/// What is being done about a unit.
#[derive(Debug)]
pub(super) struct Work {
    /// Another one for each job, so that one whose place another has taken is known.
    number: u64,
    /// It is a start.
    pub starts: bool,
    /// The unit that this trigger starts, if the machine lacked it when the job began.
    pub missing_target: Option<UnitName>,
    /// Ends the waiting for it.
    task: AbortHandle,
}

/// How a job of systemd ended.
pub(super) struct Ended {
    result: Result<JobResult, BusError>,
    /// systemd never came to the unit itself: it did not read its files before.
    unread: bool,
    /// systemd took the job, and carries it out even if nobody hears of its end.
    queued: bool,
    /// How long it took.
    took: Duration,
}

/// Shown with a unit whose background task has panicked.
pub(super) const PANICKED: &str = "an agent task panicked; see muster unit logs muster-agent";

impl Driver {
    /// Runs `job` in the background. If it panics, `on_panic` supplies the outcome that releases the unit.
    pub(super) fn spawn(
        &mut self,
        unit: UnitName,
        on_panic: impl FnOnce(UnitName) -> Outcome + Send + 'static,
        job: impl Future<Output = Outcome> + Send + 'static,
    ) -> AbortHandle {
        self.jobs.spawn(AssertUnwindSafe(job).catch_unwind().map(move |outcome| {
            outcome.unwrap_or_else(|_| {
                tracing::error!(%unit, "unit job task panicked");
                on_panic(unit)
            })
        }))
    }

    pub(super) fn fetch(&mut self, unit: UnitName, hash: String) {
        let (client, name) = (self.parts.client.clone(), unit.clone());
        let number = self.next_number();
        let on_panic = |unit| Outcome::Held { unit, problem: PANICKED.into() };
        let task = self.spawn(unit.clone(), on_panic, async move {
            let text = text::fetch(&client, &unit, &hash).await;
            Outcome::Fetched { unit, hash, text }
        });
        self.begin(name, Work { number, starts: false, missing_target: None, task });
    }

    pub(super) fn job(&mut self, unit: UnitName, ticket: Option<Ticket>, start: bool) {
        let verb = ticket.map(|ticket| ticket.verb).filter(|_| start);
        let doing = match verb {
            None => "stopping",
            Some(Verb::Start) => "starting",
            Some(Verb::Restart) => "restarting",
            Some(Verb::Reload) => "reloading",
        };
        tracing::info!("{doing} {unit}");
        let (number, name) = (self.next_number(), unit.clone());
        let is_guarded = start && self.managed.get(&unit).is_some_and(|disk| disk.stop_within.is_some());
        let (systemd, client, me) =
            (self.parts.systemd.clone(), self.parts.client.clone(), self.parts.me.clone());
        let (goes_by_memory, files) = (self.goes_by_memory, self.parts.files.clone());
        let has_failed = self.statuses.get(&unit).is_some_and(|status| status.active == "failed");
        let has_queued = Arc::new(AtomicBool::new(false));
        let was_queued = has_queued.clone();
        let on_panic = move |unit| {
            if !was_queued.load(Ordering::Relaxed) {
                return Outcome::Held { unit, problem: PANICKED.into() };
            }
            // systemd completes a queued job; a retry would run it twice.
            let result = Err(BusError::Lost { what: doing.into() });
            let ended = Ended { result, unread: false, queued: true, took: Duration::ZERO };
            Outcome::Job { unit, number, ticket, start, ended }
        };
        let task = self.spawn(unit.clone(), on_panic, async move {
            // After a time without contact, old news come before the new.
            if let (true, false, Some(ticket)) = (start, goes_by_memory, &ticket)
                && let Err(problem) = leave::confirm(&client, &me, &unit, ticket.generation).await
            {
                return Outcome::Held { unit, problem };
            }
            // Somebody asks for it anew: what systemd has counted against it (`StartLimitBurst=`) is settled.
            if start
                && has_failed
                && let Err(error) = systemd.reset_failed(&unit).await
            {
                tracing::debug!(error = %chain(&error), "{unit}: its failures stay counted");
            }
            let began = Instant::now();
            let queued = || {
                has_queued.store(true, Ordering::Relaxed);
                // Should this agent end now, the next one does not do it again.
                let done = ticket.map(|ticket| Done {
                    ticket,
                    problem: String::new(),
                    failed: false,
                    refused: false,
                });
                if let Some(Err(error)) = done.map(|done| files.write_done(&unit, &done)) {
                    tracing::warn!(error = %chain(&error), "{unit}: its start is not noted");
                }
            };
            let (result, unread) = match verb {
                None => (systemd.stop(&unit).await, false),
                Some(verb) => start_known(&systemd, &unit, verb, &queued).await,
            };
            let ended =
                Ended { result, unread, queued: has_queued.load(Ordering::Relaxed), took: began.elapsed() };
            if is_guarded && was_refused(&systemd, &unit).await {
                let problem =
                    format!("its start check or another ExecCondition= failed; see muster unit logs {unit}");
                return Outcome::Held { unit, problem };
            }
            Outcome::Job { unit, number, ticket, start, ended }
        });
        self.begin(name, Work { number, starts: start, missing_target: None, task });
    }

    /// Reads the last words of units that have just failed.
    pub(super) fn read_last_words(&mut self) {
        let has_failed = |unit: &UnitName| {
            let status = self.statuses.get(unit).filter(|status| status.active == "failed")?;
            self.managed.contains_key(unit).then_some(status.since_us)
        };
        self.last_words.retain(|unit, (since, _)| has_failed(unit) == Some(*since));
        let new = self.statuses.keys().filter(|unit| !self.last_words.contains_key(*unit));
        let new: Vec<(UnitName, u64)> =
            new.filter_map(|unit| Some((unit.clone(), has_failed(unit)?))).collect();
        for (unit, since_us) in new {
            self.last_words.insert(unit.clone(), (since_us, None));
            let (systemd, readers) = (self.parts.systemd.clone(), self.readers.clone());
            let on_panic = move |unit| Outcome::LastWords { unit, since_us, lines: Vec::new() };
            self.spawn(unit.clone(), on_panic, async move {
                let _place = readers.acquire().await;
                let lines = systemd.last_lines(&unit).await;
                Outcome::LastWords { unit, since_us, lines }
            });
        }
    }

    pub(super) fn next_number(&mut self) -> u64 {
        self.jobs_begun += 1;
        self.jobs_begun
    }

    /// Notes what is done about a unit. What was done before is not waited for any more, nor gone on with.
    pub(super) fn begin(&mut self, unit: UnitName, work: Work) {
        if let Some(before) = self.work.insert(unit, work) {
            before.task.abort();
        }
    }

    pub(super) fn ended(&mut self, outcome: Result<Outcome, tokio::task::JoinError>) {
        match outcome {
            Ok(Outcome::Fetched { unit, hash, text }) => {
                self.work.remove(&unit);
                match text {
                    Ok(text) => {
                        self.texts.insert(hash, text);
                    }
                    Err(problem) => self.hold_up(unit, problem),
                }
            }
            Ok(Outcome::Job { unit, number, ticket, start, ended }) => {
                self.unasked.insert(unit.clone());
                // A start whose place a stop has taken says nothing of the unit any more.
                if self.work.get(&unit).is_some_and(|work| work.number == number) {
                    let missing_target = self.work.remove(&unit).and_then(|work| work.missing_target);
                    self.job_ended(unit, ticket, start, &ended, missing_target);
                }
            }
            Ok(Outcome::LastWords { unit, since_us, lines }) => {
                self.last_words.insert(unit, (since_us, Some(lines)));
            }
            Ok(Outcome::Called { unit, ticket, problem }) => {
                self.helping.remove(&unit);
                let done = self.managed.get(&unit).and_then(|disk| disk.done.as_ref());
                if done.is_some_and(|done| done.ticket == ticket) && !problem.is_empty() {
                    self.done(&unit, Done { ticket, problem, failed: false, refused: false });
                }
            }
            Ok(Outcome::Held { unit, problem }) => {
                self.work.remove(&unit);
                self.note_again(&unit);
                self.hold_up(unit, problem);
            }
            // The job was replaced by another one; `spawn` catches panics.
            Err(_) => {}
        }
    }

    /// A start was taken back after it had been noted: what counts is what was done before.
    fn note_again(&mut self, unit: &UnitName) {
        let done = self.managed.get(unit).and_then(|disk| disk.done.as_ref());
        let noted = match done {
            Some(done) => self.parts.files.write_done(unit, done),
            None => self.parts.files.forget_done(unit),
        };
        if let Err(error) = noted {
            tracing::error!(error = %chain(&error), "{unit}: it counts as started");
        }
    }

    pub(super) fn job_ended(
        &mut self,
        unit: UnitName,
        ticket: Option<Ticket>,
        start: bool,
        ended: &Ended,
        missing_target: Option<UnitName>,
    ) {
        let verb = match ticket.map(|ticket| ticket.verb) {
            Some(Verb::Reload) if start => "reload",
            Some(Verb::Restart) if start => "restart",
            _ if start => "start",
            _ => "stop",
        };
        let result = ended.result.as_ref().map_or("refused", JobResult::as_str);
        self.parts.metrics.job(verb, result, ended.took);
        let problem = match &ended.result {
            // The unit goes on, and does not say that it has failed at this.
            Ok(JobResult::Failed) if verb == "reload" => "it failed to reload its configuration".into(),
            // Of a unit that failed systemd tells more than the job's result.
            Ok(JobResult::Failed) => {
                missing_target.map(|target| missing_target_problem(&unit, &target)).unwrap_or_default()
            }
            Ok(JobResult::Done | JobResult::Skipped) => String::new(),
            Ok(result) => format!("the {verb} job ended with \"{}\"", result.as_str()),
            Err(error) if ended.unread => unread(error),
            Err(error) if error.is_not_applicable() => {
                "it has no ExecReload=; muster unit restart starts it anew".into()
            }
            // systemd goes on with it, and tells how the unit fares.
            Err(BusError::Lost { .. }) if ended.queued => String::new(),
            Err(error) => chain(error),
        };
        let settled = match &ended.result {
            Ok(_) => true,
            Err(BusError::Lost { .. }) => ended.queued,
            Err(error) => error.is_refusal() && !ended.unread,
        };
        match ticket {
            Some(ticket) if settled => {
                if !problem.is_empty() {
                    tracing::warn!(%unit, job = verb, error = %problem, "unit job failed");
                }
                let is_refusal = |error: &BusError| ProblemKind::of(error) == ProblemKind::Refusal;
                let refused = matches!(verb, "start" | "restart")
                    && ended.result.as_ref().is_err_and(is_refusal)
                    && !self.statuses.get(&unit).is_some_and(|status| status.is_up());
                let failed = matches!(ended.result, Ok(JobResult::Failed));
                self.done(&unit, Done { ticket, problem, failed, refused });
            }
            None if problem.is_empty() => {}
            _ if ended.unread => self.retry_later(unit, ProblemKind::MachineFault, problem),
            _ => self.hold_up(unit, problem),
        }
    }
}

/// Whether a unit has not started because it has got no leave.
async fn was_refused(systemd: &Systemd, unit: &UnitName) -> bool {
    let status = systemd.status(std::slice::from_ref(unit)).await;
    status.is_ok_and(|status| status.iter().any(|status| status.result == "exec-condition"))
}

/// Starts a unit, or does what else is asked of it. Should systemd remember that there was no such unit, it reads all files first: versions before 246
/// look only then. True: that failed.
async fn start_known(
    systemd: &Systemd,
    unit: &UnitName,
    verb: Verb,
    queued: Queued<'_>,
) -> (Result<JobResult, BusError>, bool) {
    let job = async || match verb {
        Verb::Start => systemd.start(unit, queued).await,
        Verb::Restart => systemd.restart(unit, queued).await,
        Verb::Reload => systemd.reload_unit(unit).await,
    };
    match job().await {
        Err(error) if error.is_no_such_unit() => match systemd.reload().await {
            Ok(()) => (job().await, false),
            Err(error) => (Err(error), true),
        },
        other => (other, false),
    }
}

/// What to say of units whose files systemd did not read.
pub(super) fn unread(error: &BusError) -> String {
    format!("systemd did not read its files: {}", chain(error))
}
