//! Executes the `muster run` commands assigned to this machine: records the start, runs a transient unit and records the
//! outcome. A command survives agent restarts and never starts twice.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use nix::unistd::User;
use tokio::sync::watch;
use tokio::task::{Id, JoinSet};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use muster_base::clock::wall_time;
use muster_base::ids::MachineId;
use muster_base::process;
use muster_base::util::backoff::Backoff;
use muster_base::util::collect::CollectMap;
use muster_base::util::error_chain::format_error_chain;
use muster_client::{Client, DeleteOptions, GetOptions, Mirror, PutOptions};
use muster_cluster::id_claim::MachineIdClaim;
use muster_model::RecordTime;
use muster_model::records::run::{
    ExecutionOutcome, ExecutionRecord, RunAssignment, RunId, RunProgress, RunRecord,
    parse_failure_notice_key, parse_run_assignment_key,
};
use muster_systemd::transient::{self, EXEC_FAILED_EXIT_STATUS, TransientCommand};
use muster_systemd::{BusError, Systemd};

use super::driver::DriverContext;

const RETRY_DELAY: Duration = Duration::from_millis(500);
const STORE_BACKOFF: Backoff = Backoff::new(RETRY_DELAY, Duration::from_secs(2));

/// systemd's search path for bare program names (systemd.exec(5), `ExecSearchPath=`).
const PROGRAM_SEARCH_PATH: [&str; 6] =
    ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"];

/// Directories that muster-agent.service cannot see, or may not enter.
const DIRS_HIDDEN_FROM_AGENT: [&str; 5] = ["/root/", "/home/", "/run/user/", "/tmp/", "/var/tmp/"];

const MAX_LOGGED_COMMAND_CHARS: usize = 200;

const MISSING_INPUT_REASON: &str =
    "the agent no longer has the input; send it with `muster run attach --again --stdin`";

pub(super) struct RunExecutor {
    client: Client,
    systemd: Systemd,
    me: MachineId,
    boot_id: String,
    /// Local copy of the store directory that lists the units and `muster run` commands assigned to this machine.
    assignments: Mirror,
    /// Tells whether this machine still owns its machine id in the store. Commands start only while it does.
    id_claim: MachineIdClaim,
}

struct ExecutionHandle {
    /// Set to true to stop the command.
    stop: watch::Sender<bool>,
    task: Id,
}

impl RunExecutor {
    pub(crate) fn new(context: &DriverContext) -> Self {
        Self {
            client: context.client.clone(),
            systemd: context.systemd.clone(),
            me: context.machine_id.clone(),
            boot_id: context.boot_id.clone(),
            assignments: context.assignments.clone(),
            id_claim: context.id_claim.clone(),
        }
    }

    /// Executes the `muster run` commands that are assigned to this machine, until `stop` is cancelled. Commands that
    /// have started keep running afterwards.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let mut executions: BTreeMap<RunId, ExecutionHandle> = BTreeMap::new();
        let mut tasks = JoinSet::new();
        loop {
            let assigned = self.assignments.read(|tree| {
                let assigned = tree.files.iter().filter_map(|(key, file)| {
                    // A run's assignment sorts after its failure notice, and so replaces it.
                    let (_, run) = parse_run_assignment_key(key).or_else(|| parse_failure_notice_key(key))?;
                    Some((run, serde_json::from_str::<RunAssignment>(&file.value).unwrap_or_default()))
                });
                assigned.collect_map()
            });
            let holds_id = self.id_claim.is_valid();
            if let Some(assigned) = assigned.filter(|_| holds_id) {
                for (run, assignment) in assigned {
                    let execution = executions
                        .entry(run.clone())
                        .or_insert_with(|| self.spawn_execution(run, &mut tasks));
                    execution
                        .stop
                        .send_if_modified(|stop| std::mem::replace(stop, assignment.stop) != assignment.stop);
                }
            }
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.assignments.changed() => {}
                () = self.id_claim.changed() => {}
                // A late refresh makes the claim valid again without an event.
                () = sleep(RETRY_DELAY), if !holds_id => {}
                Some(ended) = tasks.join_next_with_id() => {
                    let task = match ended {
                        Ok((task, ())) => task,
                        Err(error) => {
                            tracing::error!(%error, "a `muster run` task panicked; resuming from its stored state");
                            sleep(RETRY_DELAY).await;
                            error.id()
                        }
                    };
                    // If the assignment still exists, the next iteration spawns a new task for it.
                    executions.retain(|_, execution| execution.task != task);
                }
            }
        }
    }

    fn spawn_execution(&self, run: RunId, tasks: &mut JoinSet<()>) -> ExecutionHandle {
        let (stop, stopping) = watch::channel(false);
        let execution = RunExecution {
            client: self.client.clone(),
            systemd: self.systemd.clone(),
            me: self.me.clone(),
            // Unique per task, so that a task can recognize its own claim.
            claimant_id: format!("{:016x}", process::random_u64()),
            boot_id: self.boot_id.clone(),
            run,
        };
        ExecutionHandle { stop, task: tasks.spawn(process::inherit(execution.execute(stopping))).id() }
    }
}

/// Execution of one `muster run` command on this machine.
struct RunExecution {
    client: Client,
    systemd: Systemd,
    me: MachineId,
    claimant_id: String,
    boot_id: String,
    run: RunId,
}

/// Result of an attempt to claim a `muster run` command for execution on this machine. A task claims the command by
/// creating an execution record in the store. The `u64` in the variants is the store index at which that record was last
/// written.
enum ExecutionClaimOutcome {
    /// This task created the execution record in the store, so it must start the command.
    Start(ExecutionRecord, u64),
    /// An earlier task has already claimed the command. This task must not start the command again, and only waits for
    /// its outcome.
    Resume(ExecutionRecord, u64),
    /// The command has already finished on this machine, or is no longer assigned to it.
    Finished,
}

impl RunExecution {
    async fn execute(self, stop: watch::Receiver<bool>) {
        // Do not trust the assignment or notice alone, because any machine can write one. The run's own record must list
        // this machine.
        match self.read_progress().await {
            Some(progress) if progress.has_work_for(&self.me) => {
                return self.run_command(progress.run, stop).await;
            }
            Some(progress) if progress.machines_to_skip().any(|id| *id == self.me) => self.skip().await,
            _ => {}
        }
        // Sleep to avoid a busy loop: while the assignment exists, a new task is spawned as soon as this one ends.
        sleep(RETRY_DELAY).await;
    }

    /// Records that this machine does not start the command, because the run has failed under `--fail-fast`.
    async fn skip(&self) {
        let (_, put) = self.new_record(Some(ExecutionOutcome::skipped()));
        match self.client.put(&self.run.execution_key(&self.me), &put).await {
            Ok(response) => {
                // A user may have retried the run just before the write.
                if !self.read_progress().await.is_some_and(|progress| progress.has_failed_fast()) {
                    self.withdraw_claim(response.node.modified_index).await;
                }
            }
            Err(error) => {
                tracing::debug!(run = %self.run, %error, "cannot record that this machine skips a failed run; retrying")
            }
        }
    }

    async fn run_command(self, run: RunRecord, mut stop: watch::Receiver<bool>) {
        let (execution, index, is_new_claim) = match self.claim_execution().await {
            ExecutionClaimOutcome::Finished => {
                // Give the scheduler time to see the outcome and delete the assignment.
                sleep(RETRY_DELAY).await;
                return;
            }
            ExecutionClaimOutcome::Start(execution, index) => (execution, index, true),
            ExecutionClaimOutcome::Resume(execution, index) => (execution, index, false),
        };
        // Check again that the command may start: it may have been stopped, or have failed elsewhere, just before this
        // machine claimed it. The store cannot check that as part of the claim's write. A stop that comes after this
        // read sees the claim, and therefore also stops the command here.
        if is_new_claim && !self.read_progress().await.is_some_and(|progress| progress.may_start(&self.me)) {
            return self.withdraw_claim(index).await;
        }
        let since = Instant::now();
        let command_line: String = run.command.join(" ").chars().take(MAX_LOGGED_COMMAND_CHARS).collect();
        tracing::info!(run = %self.run, command = %command_line, "executing a `muster run` command on this machine");
        let started = if is_new_claim { self.start_command(&run).await } else { Ok(()) };
        let has_started = started.is_ok();
        let outcome = match started {
            Err(reason) => ExecutionOutcome::Refused(reason),
            Ok(()) if execution.boot_id != self.boot_id => {
                ExecutionOutcome::Unknown("the machine rebooted while the command was running".into())
            }
            Ok(()) => tokio::select! {
                outcome = self.wait_for_exit() => outcome,
                // Record the command as stopped without waiting for its exit status.
                Ok(_) = stop.wait_for(|stop| *stop) => ExecutionOutcome::Stopped,
            },
        };
        if outcome == ExecutionOutcome::Stopped {
            self.unload_unit().await;
            self.wait_for_exit().await;
        }
        // If the command did not start, the journal only has output of earlier attempts. Output may repeat the input, which
        // must stay out of the store.
        let last_words = if has_started && !run.stdin {
            self.systemd.command_output(&self.run.unit_name()).await
        } else {
            Vec::new()
        };
        let took = match is_new_claim {
            true => u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX),
            // An earlier task started the command, so use the stored start time.
            false => execution.since.age_seconds(wall_time()) * 1000,
        };
        self.write_outcome(
            ExecutionRecord {
                outcome: Some(outcome),
                duration_ms: Some(took),
                output_tail: last_words,
                ..execution
            },
            index,
        )
        .await;
        if has_started {
            self.unload_unit().await;
        }
    }

    /// Reads the cluster-wide progress of this `muster run` command, retrying until the store responds. Returns `None`
    /// if the command has been deleted from the store.
    async fn read_progress(&self) -> Option<RunProgress> {
        let mut backoff = STORE_BACKOFF;
        loop {
            match self.client.read_tree(&self.run.dir()).await {
                Ok(tree) => {
                    let files = tree.files.iter().map(|(key, file)| (key.as_str(), file.value.as_str()));
                    return RunProgress::parse_all(files).remove(&self.run);
                }
                Err(error) => tracing::debug!(
                    run = %self.run, %error,
                    "cannot read a `muster run` command from the store; retrying"
                ),
            }
            backoff.wait().await;
        }
    }

    /// Returns a new execution record, and the write that creates it unless this machine already has one.
    fn new_record(&self, outcome: Option<ExecutionOutcome>) -> (ExecutionRecord, PutOptions) {
        let execution = ExecutionRecord {
            boot_id: self.boot_id.clone(),
            agent_instance: self.claimant_id.clone(),
            since: RecordTime::new(wall_time()),
            outcome,
            duration_ms: None,
            output_tail: Vec::new(),
        };
        let put = PutOptions {
            value: serde_json::to_string(&execution).ok(),
            prev_exist: Some(false),
            ..Default::default()
        };
        (execution, put)
    }

    /// Claims the command for this task by creating this machine's execution record in the store. If the record already
    /// exists, the result tells whether the command is still in progress.
    async fn claim_execution(&self) -> ExecutionClaimOutcome {
        let key = self.run.execution_key(&self.me);
        let (execution, put) = self.new_record(None);
        let mut may_have_claimed = false;
        let mut backoff = STORE_BACKOFF;
        loop {
            // The assignment may have been withdrawn during a store outage.
            match self.client.get(&self.run.assignment_key(&self.me), &GetOptions::linearizable()).await {
                Err(error) if error.is_not_found() => return ExecutionClaimOutcome::Finished,
                Err(error) => {
                    tracing::debug!(
                        run = %self.run, %error,
                        "cannot confirm that the run is assigned to this machine; retrying"
                    );
                    backoff.wait().await;
                    continue;
                }
                Ok(_) => {}
            }
            let error = match self.client.put(&key, &put).await {
                Ok(response) => return ExecutionClaimOutcome::Start(execution, response.node.modified_index),
                Err(error) if error.is_already_exists() => {
                    match self.client.get(&key, &GetOptions::linearizable()).await {
                        Ok(response) => {
                            let index = response.node.modified_index;
                            let text = response.node.value.unwrap_or_default();
                            return match serde_json::from_str::<ExecutionRecord>(&text) {
                                Ok(found) if found.is_finished() => ExecutionClaimOutcome::Finished,
                                // This task's earlier write created the record, but the response was lost.
                                Ok(found) if may_have_claimed && found.agent_instance == self.claimant_id => {
                                    ExecutionClaimOutcome::Start(found, index)
                                }
                                Ok(found) => ExecutionClaimOutcome::Resume(found, index),
                                Err(_) => ExecutionClaimOutcome::Finished,
                            };
                        }
                        Err(error) => error,
                    }
                }
                Err(error) => {
                    may_have_claimed = true;
                    error
                }
            };
            tracing::debug!(run = %self.run, %error, "cannot write the execution record; retrying");
            backoff.wait().await;
        }
    }

    /// Deletes the execution record that was written at store index `index`. The command then counts as not started on
    /// this machine.
    async fn withdraw_claim(&self, index: u64) {
        let options = DeleteOptions { prev_index: Some(index), ..Default::default() };
        let mut backoff = STORE_BACKOFF;
        while let Err(error) = self.client.delete(&self.run.execution_key(&self.me), &options).await {
            if error.is_not_found() || error.is_compare_failed() {
                return;
            }
            tracing::debug!(run = %self.run, %error, "cannot delete the execution record of an unstarted `muster run` command; retrying");
            backoff.wait().await;
        }
    }

    /// Starts the command as a transient unit.
    ///
    /// # Errors
    /// Fails only if it is certain that the command did not start.
    async fn start_command(&self, run: &RunRecord) -> Result<(), String> {
        let input =
            run.stdin.then(|| super::run_inputs::take(&self.run).ok_or(MISSING_INPUT_REASON)).transpose()?;
        let mut argv = run.command.clone();
        let program = argv.first_mut().ok_or("the command is empty")?;
        *program = find_program(program).ok_or_else(|| format!("program {program} not found"))?;
        if let Some(user) = &run.user
            && !User::from_name(user).is_ok_and(|found| found.is_some())
        {
            return Err(format!("user {user} does not exist"));
        }
        let environment = [("MUSTER_RUN", self.run.as_str()), ("MUSTER_MACHINE", self.me.as_str())];
        let command = TransientCommand {
            purpose: "run",
            options: Default::default(),
            argv,
            environment: environment.map(|(name, value)| (name.into(), value.into())).into(),
            // With an explicit user, systemd sets `HOME` and `SHELL`.
            user: Some(run.user.clone().unwrap_or_else(|| "root".into())),
            working_dir: None,
            timeout: run.timeout_seconds.map_or(Duration::MAX, Duration::from_secs),
        };
        let unit = self.run.unit_name();
        let mut started = self.systemd.start_command(&unit, &command, input.as_deref()).await;
        if started.as_ref().is_err_and(BusError::is_refusal)
            && matches!(self.systemd.wait_for_command(&unit).await, Ok(Some(_)))
        {
            // The unit of an earlier, finished execution is still loaded.
            self.unload_unit().await;
            started = self.systemd.start_command(&unit, &command, input.as_deref()).await;
        }
        match started {
            Ok(()) => Ok(()),
            Err(BusError::Refused { message, .. }) => Err(message),
            Err(error @ (BusError::Unreachable { .. } | BusError::File { .. })) => {
                Err(format_error_chain(&error))
            }
            // The command may have started; `wait_for_exit` finds out.
            Err(BusError::Call { .. } | BusError::ConnectionLost { .. } | BusError::StreamsDenied { .. }) => {
                Ok(())
            }
        }
    }

    async fn wait_for_exit(&self) -> ExecutionOutcome {
        loop {
            match self.systemd.wait_for_command(&self.run.unit_name()).await {
                Ok(Some(outcome)) => return to_execution_outcome(outcome),
                Ok(None) => {
                    return ExecutionOutcome::Unknown("the command's transient unit no longer exists".into());
                }
                Err(error) => {
                    tracing::debug!(run = %self.run, error = %format_error_chain(&error), "cannot read the state of the run's unit; retrying")
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Writes the command's outcome to its execution record in the store, retrying on errors. The write is a
    /// compare-and-swap on `claim_index`, so it has no effect if the record has been replaced or deleted.
    async fn write_outcome(&self, execution: ExecutionRecord, claim_index: u64) {
        let put = PutOptions {
            value: serde_json::to_string(&execution).ok(),
            prev_index: Some(claim_index),
            ..Default::default()
        };
        let mut backoff = STORE_BACKOFF;
        loop {
            match self.client.put(&self.run.execution_key(&self.me), &put).await {
                Ok(_) => return,
                Err(error) if error.is_not_found() || error.is_compare_failed() => return,
                Err(error) => {
                    tracing::debug!(run = %self.run, %error, "cannot write the outcome of the run; retrying");
                }
            }
            backoff.wait().await;
        }
    }

    async fn unload_unit(&self) {
        if let Err(error) = self.systemd.unload_command(&self.run.unit_name()).await {
            tracing::warn!(run = %self.run, error = %format_error_chain(&error), "cannot unload the transient unit of a `muster run` command");
        }
    }
}

/// Resolves a program name to a path. A path in a directory that the agent's sandbox hides is accepted without checking
/// that it exists.
fn find_program(program: &str) -> Option<String> {
    if program.contains('/') {
        let is_hidden = DIRS_HIDDEN_FROM_AGENT.iter().any(|directory| program.starts_with(directory));
        return (is_hidden || Path::new(program).is_file()).then(|| program.into());
    }
    let paths = PROGRAM_SEARCH_PATH.iter().map(|directory| Path::new(directory).join(program));
    paths.into_iter().find(|path| path.is_file()).map(|path| path.display().to_string())
}

fn to_execution_outcome(outcome: transient::TransientUnitOutcome) -> ExecutionOutcome {
    match outcome {
        transient::TransientUnitOutcome::Exited(EXEC_FAILED_EXIT_STATUS) => {
            ExecutionOutcome::Refused("systemd cannot run the program".into())
        }
        transient::TransientUnitOutcome::Exited(status) => ExecutionOutcome::Exited(status),
        transient::TransientUnitOutcome::Killed(signal) => ExecutionOutcome::Killed(signal),
        transient::TransientUnitOutcome::TimedOut => ExecutionOutcome::TimedOut,
        transient::TransientUnitOutcome::Interrupted(result) => {
            ExecutionOutcome::Unknown(format!("the command was interrupted: {result}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_found_where_systemd_looks_for_them() {
        assert!(find_program("sh").is_some_and(|path| path.ends_with("/sh")));
        assert_eq!(find_program("/root/it").as_deref(), Some("/root/it"), "it cannot be looked at");
        assert_eq!(find_program("/no/such/program"), None);
        assert_eq!(find_program("no-such-program"), None);
    }
}
