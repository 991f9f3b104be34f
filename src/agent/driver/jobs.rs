//! The driver's background tasks: systemd jobs, unit file fetches and journal reads. They run concurrently.

use std::os::unix::fs::MetadataExt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::OptionFuture;
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, timeout};

use muster_base::clock;
use muster_base::ids::UnitName;
use muster_base::process;
use muster_base::util::error_chain::format_error_chain;
use muster_model::records::job;
use muster_model::records::unit::UnitJobType;
use muster_model::unitfile;
use muster_model::unitfile::trigger::{is_trigger_unit, missing_target_message};
use muster_systemd::quadlet_generator::GeneratorError;
use muster_systemd::{BusError, JobQueuedCallback, JobResult, Systemd};

use super::problems::ProblemKind;
use super::unit_table::{RunningJob, UnitTable};
use super::{DriverContext, RETRY_DELAY};
use crate::fencing::start_permission::{StartPermissionError, confirm_assignment};
use crate::report::withheld_output;
use crate::steps::UnitRequest;
use crate::units::credentials::DeliveryError;
use crate::units::files::{AgentFiles, CompletedRequest, PendingStart};
use crate::units::saved_units::SavedUnits;

pub(super) enum DriverTaskResult {
    Fetched {
        unit: UnitName,
        hash: String,
        outcome: FetchOutcome,
    },
    Job {
        unit: UnitName,
        number: u64,
        request: Option<UnitRequest>,
        start: bool,
        ended: JobReport,
    },
    /// The last journal lines of a unit that has failed or exited, and the `UnitSlot::last_exit_id` of that exit.
    FailureOutput {
        unit: UnitName,
        last_exit_id: u64,
        lines: Vec<String>,
    },
    RecoveryEnded {
        unit: UnitName,
        request: UnitRequest,
        problem: String,
    },
    /// The unit's assignment has changed before the start. That is no error of the unit.
    Superseded {
        unit: UnitName,
        number: u64,
    },
    /// The unit cannot be started now and is retried later.
    Deferred {
        unit: UnitName,
        problem: String,
    },
}

pub(super) enum FetchOutcome {
    /// The fetch succeeded. Holds the unit file's text, and the service generated from it, if any.
    Ready(String, Option<String>),
    Cancelled,
    /// The store answers again. The fetch starts anew, so that the old error is not shown during a long pull.
    StoreIsBack,
    ReadFailed(String),
    DeliveryFailed(DeliveryError),
    ConversionFailed(GeneratorError),
    PullFailed(String),
}

pub(super) struct JobReport {
    result: Result<JobResult, BusError>,
    /// The daemon-reload before the job failed, so the job never ran.
    reload_failed: bool,
    /// Whether systemd accepted the job. An accepted job runs to its end even if the agent never receives the result.
    queued: bool,
    duration: Duration,
}

/// Error message reported in the state of a unit whose background task has panicked.
pub(super) const TASK_PANIC_MESSAGE: &str = "an agent task panicked; see muster unit logs muster-agent";

/// Limit on concurrent journal reads for failed units.
const MAX_JOURNAL_READERS: usize = 4;

pub(super) struct DriverTasks {
    pub running: JoinSet<DriverTaskResult>,
    /// The saved list, while tasks use it in place of the unreachable store.
    pub offline_units: Option<SavedUnits>,
    job_counter: u64,
    journal_permits: Arc<Semaphore>,
}

impl DriverTasks {
    pub(crate) fn new() -> Self {
        let journal_permits = Arc::new(Semaphore::new(MAX_JOURNAL_READERS));
        Self { running: JoinSet::new(), offline_units: None, job_counter: 0, journal_permits }
    }

    /// Runs the future `job` as a background task for `unit`. If the task panics, `on_panic` supplies its result.
    /// Without a result, the driver would treat the unit as busy forever.
    pub(crate) fn spawn_task(
        &mut self,
        unit: UnitName,
        on_panic: impl FnOnce(UnitName) -> DriverTaskResult + Send + 'static,
        job: impl Future<Output = DriverTaskResult> + Send + 'static,
    ) -> AbortHandle {
        self.running.spawn(AssertUnwindSafe(process::inherit(job)).catch_unwind().map(move |outcome| {
            outcome.unwrap_or_else(|_| {
                tracing::error!(%unit, "unit job task panicked");
                on_panic(unit)
            })
        }))
    }

    pub(crate) fn spawn_job(
        &mut self,
        context: &DriverContext,
        units: &mut UnitTable,
        unit: UnitName,
        request: Option<UnitRequest>,
        start: bool,
    ) {
        let verb = request.map(|request| units.job_type_for(&unit, request)).filter(|_| start);
        let job_name = describe_job(verb);
        tracing::info!(%unit, action = job_name, "running a systemd job");
        context.events.set_interrupted(&unit, !start && units[&unit].may_be_running());
        let (number, name) = (self.next_job_number(), unit.clone());
        let (is_guarded, is_offline) = (start && units[&unit].is_guarded(), self.offline_units.is_some());
        let (systemd, files) = (context.systemd.clone(), context.files.clone());
        let preparation =
            request.zip(verb).filter(|_| !is_offline).map(|it| prepare_start(context, &unit, it));
        let has_failed = units[&unit].status.as_ref().is_some_and(|status| status.active.is_failed());
        // A later start proves nothing if the unit is already starting.
        let is_stopped = units[&unit].status.as_ref().is_some_and(|status| !status.is_alive());
        let has_queued = Arc::new(AtomicBool::new(false));
        let was_queued = has_queued.clone();
        let on_panic = move |unit| {
            if !was_queued.load(Ordering::Relaxed) {
                return DriverTaskResult::Deferred { unit, problem: TASK_PANIC_MESSAGE.into() };
            }
            // Do not retry: systemd has already queued the job, so a retry would run it twice.
            let result = Err(BusError::ConnectionLost { what: job_name.into() });
            let ended = JobReport { result, reload_failed: false, queued: true, duration: Duration::ZERO };
            DriverTaskResult::Job { unit, number, request, start, ended }
        };
        let task = self.spawn_task(unit.clone(), on_panic, async move {
            match OptionFuture::from(preparation).await {
                Some(Err(problem)) => return DriverTaskResult::Deferred { unit, problem },
                Some(Ok(false)) => return DriverTaskResult::Superseded { unit, number },
                Some(Ok(true)) | None => {}
            }
            // A new request resets systemd's start limit (`StartLimitBurst=`).
            if start
                && has_failed
                && let Err(error) = systemd.reset_failed(&unit).await
            {
                tracing::debug!(error = %format_error_chain(&error), %unit, "cannot reset the failed unit; its start limit still applies");
            }
            if let Some(request) = request.filter(|_| start && is_stopped) {
                record_pending_start(&files, &unit, request, systemd.monotonic_us());
            }
            let began = Instant::now();
            // Only the job's result shows whether systemd has refused a trigger, so such a start is repeated if in doubt.
let queued = || {
                if !(is_stopped && is_trigger_unit(&unit)) {
                    has_queued.store(true, Ordering::Relaxed);
                    request.into_iter().for_each(|request| record_queued_start(&files, &unit, request));
                }
            };
            let (result, reload_failed) = match verb {
                None => (systemd.stop(&unit).await, false),
                Some(verb) => start_with_reload_fallback(&systemd, &unit, verb, &queued).await,
            };
            let ended =
                JobReport { result, reload_failed, queued: has_queued.load(Ordering::Relaxed), duration: began.elapsed() };
            if is_guarded && has_exec_condition_failed(&systemd, &unit).await {
                let problem =
                    format!("its start check or another ExecCondition= failed; see muster unit logs {unit}");
                return DriverTaskResult::Deferred { unit, problem };
            }
            DriverTaskResult::Job { unit, number, request, start, ended }
        });
        units.track_job(name, RunningJob { number, is_start: start, missing_target: None, task });
    }

    /// Starts reading the last journal lines of units that have just failed, and of scheduled jobs whose run has just
    /// ended.
    pub(crate) fn spawn_exit_log_readers(&mut self, context: &DriverContext, units: &mut UnitTable) {
        let mut new = Vec::new();
        for (unit, slot) in units.iter_mut() {
            let exit_id = slot.last_exit_id();
            slot.exit_output.take_if(|(id, _)| Some(*id) != exit_id);
            new.extend(exit_id.filter(|_| slot.exit_output.is_none()).map(|id| (unit.clone(), id)));
        }
        for (unit, last_exit_id) in new {
            let run_output = run_output_reader(context, &unit);
            if run_output.is_none()
                && units[&unit].status.as_ref().is_some_and(|status| !status.active.is_failed())
            {
                units.slot(&unit).exit_output = Some((last_exit_id, Some(Vec::new())));
                continue;
            }
            if context.files.has_secrets(&unit) {
                units.slot(&unit).exit_output = Some((last_exit_id, Some(withheld_output(&unit))));
                continue;
            }
            units.slot(&unit).exit_output = Some((last_exit_id, None));
            let (systemd, readers) = (context.systemd.clone(), self.journal_permits.clone());
            let on_panic =
                move |unit| DriverTaskResult::FailureOutput { unit, last_exit_id, lines: Vec::new() };
            self.spawn_task(unit.clone(), on_panic, async move {
                let _permit = readers.acquire().await;
                let lines = match run_output {
                    Some(read) => read.await,
                    None => systemd.last_lines(&unit).await,
                };
                DriverTaskResult::FailureOutput { unit, last_exit_id, lines }
            });
        }
    }

    pub(crate) fn next_job_number(&mut self) -> u64 {
        self.job_counter += 1;
        self.job_counter
    }
}

pub(super) fn handle_job_end(
    context: &DriverContext,
    units: &mut UnitTable,
    unit: UnitName,
    request: Option<UnitRequest>,
    start: bool,
    ended: &JobReport,
    missing_target: Option<UnitName>,
) {
    let verb = match request.map(|request| units.job_type_for(&unit, request)) {
        Some(UnitJobType::Reload) if start => "reload",
        Some(UnitJobType::Restart) if start => "restart",
        _ if start => "start",
        _ => "stop",
    };
    let result = ended.result.as_ref().map_or("refused", JobResult::as_str);
    context.metrics.record_job(verb, result, ended.duration);
    if start && matches!(ended.result, Ok(JobResult::Canceled)) {
        context.events.set_interrupted(&unit, true);
    }
    let problem = match &ended.result {
        // The unit keeps running, so its state does not show the failed reload.
        Ok(JobResult::Failed) if verb == "reload" => "reload failed".into(),
        // The unit's state explains a failure better than the job result does.
        Ok(JobResult::Failed) => {
            missing_target.map(|target| missing_target_message(&unit, &target)).unwrap_or_default()
        }
        Ok(JobResult::Done | JobResult::Skipped) => String::new(),
        Ok(result) => format!("the {verb} job ended with \"{}\"", result.as_str()),
        Err(error) if ended.reload_failed => daemon_reload_error(error),
        Err(error) if error.is_job_type_unsupported() => {
            "cannot reload: the unit has no ExecReload=; run `muster unit restart` instead".into()
        }
        // Not an error: systemd still runs the queued job, and the unit's state will show the outcome.
        Err(BusError::ConnectionLost { .. }) if ended.queued => String::new(),
        Err(error) => format_error_chain(error),
    };
    let settled = match &ended.result {
        Ok(_) => true,
        Err(BusError::ConnectionLost { .. }) => ended.queued,
        Err(error) => error.is_refusal() && !ended.reload_failed,
    };
    match request {
        Some(request) if settled => {
            // The error of an earlier attempt would count as the result of this one.
            units.problems.remove(&unit);
            if !problem.is_empty() {
                tracing::warn!(%unit, job = verb, error = %problem, "unit job failed");
            }
            let is_refusal = |error: &BusError| ProblemKind::from_bus_error(error) == ProblemKind::Refusal;
            let refused = matches!(verb, "start" | "restart")
                && ended.result.as_ref().is_err_and(is_refusal)
                && !units[&unit].is_alive();
            let done = matches!(ended.result, Ok(JobResult::Done)).then_some(request);
            units.slot(&unit).examined_ends.done = done;
            let failed = matches!(ended.result, Ok(JobResult::Failed));
            units.mark_completed(&unit, CompletedRequest { problem, failed, refused, ..request.into() });
        }
        None if problem.is_empty() => {}
        _ if ended.reload_failed => units.retry_later(unit, ProblemKind::MachineFault, problem),
        _ => {
            units.slot(&unit).is_start_interrupted = true;
            units.retry_after_transient_error(unit, problem);
        }
    }
}

/// Reads the unit's variables from their keys, and confirms its assignment with the store, because the mirror may be stale
/// after an outage. If it was, waits a while for the mirror to catch up, and returns false.
fn prepare_start(
    context: &DriverContext,
    unit: &UnitName,
    (request, job): (UnitRequest, UnitJobType),
) -> impl Future<Output = Result<bool, String>> + use<> {
    let mut assignments = context.assignments.clone();
    let (client, me) = (context.client.clone(), context.machine_id.clone());
    let (followed_keys, unit) = (context.followed_keys.clone(), unit.clone());
    async move {
        // The failure of a request that has been replaced meanwhile must not delay its successor.
        let prepared = followed_keys.prepare_job(&unit, request, job).await;
        match confirm_assignment(&client, &me, &unit, request.generation).await {
            Ok(()) => prepared.map(|()| true),
            Err(StartPermissionError::NotAssigned) => {
                let _ = timeout(RETRY_DELAY, assignments.changed()).await;
                Ok(false)
            }
            Err(error) => prepared.and(Err(error.to_string())),
        }
    }
}

/// Records that the agent is about to start the unit. If the agent dies before systemd replies, its successor checks
/// whether the unit has started.
fn record_pending_start(files: &AgentFiles, unit: &UnitName, request: UnitRequest, monotonic_us: u64) {
    let start = PendingStart {
        request,
        requested_at_us: clock::wall_time().as_microsecond(),
        requested_at_monotonic_us: Some(monotonic_us),
    };
    if let Err(error) = files.write_pending_start(unit, &start) {
        tracing::warn!(error = %format_error_chain(&error), %unit, "cannot record that the unit is about to start");
    }
}

/// Records a request as soon as systemd has queued its job, so that a restarted agent does not repeat it.
fn record_queued_start(files: &AgentFiles, unit: &UnitName, request: UnitRequest) {
    if let Err(error) = files.write_completed_request(unit, &request.into()) {
        tracing::warn!(error = %format_error_chain(&error), %unit, "cannot record that the unit is starting; a restarted agent may start it again");
    }
}

/// Returns whether an `ExecCondition=` command prevented the unit from starting.
async fn has_exec_condition_failed(systemd: &Systemd, unit: &UnitName) -> bool {
    let status = systemd.status(std::slice::from_ref(unit)).await;
    status.is_ok_and(|status| status.iter().any(|status| status.result == "exec-condition"))
}

/// Starts, restarts or reloads a unit. If systemd does not find the unit, runs a daemon-reload and tries again, which is
/// necessary before systemd 246. Returns `(job result, whether the daemon-reload failed)`.
async fn start_with_reload_fallback(
    systemd: &Systemd,
    unit: &UnitName,
    verb: UnitJobType,
    queued: JobQueuedCallback<'_>,
) -> (Result<JobResult, BusError>, bool) {
    let job = async || match verb {
        UnitJobType::Start => systemd.start(unit, queued).await,
        UnitJobType::Restart => systemd.restart(unit, queued).await,
        UnitJobType::Reload => systemd.reload_unit(unit).await,
    };
    match job().await {
        Err(error) if error.is_no_such_unit() => match systemd.reload().await {
            Ok(()) => (job().await, false),
            Err(error) => (Err(error), true),
        },
        other => (other, false),
    }
}

pub(super) fn daemon_reload_error(error: &BusError) -> String {
    format!("systemd daemon-reload failed: {}", format_error_chain(error))
}

fn describe_job(verb: Option<UnitJobType>) -> &'static str {
    match verb {
        None => "stopping",
        Some(UnitJobType::Start) => "starting",
        Some(UnitJobType::Restart) => "restarting",
        Some(UnitJobType::Reload) => "reloading",
    }
}

/// Returns a future that reads the last output lines of the latest run of `unit`. Returns `None` if the unit is not a
/// scheduled job.
pub(super) fn run_output_reader(
    context: &DriverContext,
    unit: &UnitName,
) -> Option<impl Future<Output = Vec<String>> + use<>> {
    let path = context.files.unit_path(unit);
    let entries = unitfile::parse(&std::fs::read_to_string(&path).ok()?).ok()?;
    let file = std::fs::metadata(&path).ok().filter(|_| !job::schedule_entries(&entries).is_empty())?;
    // The agent rewrites the unit file just before each run, so the file's mtime marks the start of the run.
    let since_us = file.mtime() * 1_000_000 + file.mtime_nsec() / 1000;
    // A container's journal needs filtering, because podman adds its own events and duplicates each output line.
    let is_container = entries.iter().any(|entry| &*entry.section == "X-Container");
    let (unit, systemd) = (unit.clone(), context.systemd.clone());
    Some(async move { systemd.output_since(&unit, since_us, is_container).await })
}
