//! Records of `muster run`, which executes a command on many machines.
//!
//! The CLI writes a [`RunRecord`]. When a machine may start, the scheduler writes a [`RunAssignment`] for it. The
//! machine's agent writes an [`ExecutionRecord`] before it starts the command, so that the command never runs twice.
//! Afterwards the agent adds the outcome.
//!
//! A machine can delete its own failure, and any that the scheduler recorded. After a failure under `--fail-fast`, the
//! scheduler therefore sends a failure notice to each remaining machine. That machine records that it skips the run, in a
//! key that no other machine can write.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;

use super::budget::{Budget, MaxUnavailable};
use crate::bounded::bounded_records;
use crate::{ASSIGNMENTS_DIR, RecordTime};

/// Store directory with one subdirectory for each `muster run` command.
pub const RUNS_DIR: &str = "/muster/runs";

pub const RUN_TTL_SECONDS: u64 = 7 * 24 * 60 * 60;

pub const MAX_RUN_INPUT_BYTES: usize = 1 << 20;

/// Route of the agent's API below `/muster/v1/` that takes the input of a run, followed by the run's id.
pub const RUN_INPUT_ROUTE: &str = "run-input/";

/// Prefix of `run-ID`, the name of a `muster run` command in assignment keys and budget keys. No unit can have that
/// name, because unit names have a suffix such as `.service`.
const RUN_KEY_PREFIX: &str = "run-";

const FAILURE_NOTICE_PREFIX: &str = "failed-run-";

/// Identifies the outcome of a skipped machine, so the text must not change. Older versions read an ordinary refusal.
const SKIPPED_REASON: &str = "the run has failed on another machine";

const RUN_ID_DIGITS: usize = 8;

/// Id of a run: 8 lower-case hexadecimal digits.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RunId(Box<str>);

/// `/muster/runs/ID/run`: the command and its target machines.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunRecord {
    /// The program and its arguments.
    pub command: Vec<String>,
    pub machines: BTreeSet<MachineId>,
    /// Machines that were selected to run the command, but were offline when it was submitted.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[serde(rename = "absent")]
    pub offline_machines: BTreeSet<MachineId>,
    pub since: RecordTime,
    /// The store's index at which the run was submitted, or 0 in records of earlier releases.
    #[serde(default)]
    pub index: u64,
    /// The requesting user, for display.
    #[serde(default)]
    #[serde(rename = "by")]
    pub requested_by: String,
    /// Whether a machine counts as unavailable while it runs the command. If so, the scheduler starts the command on a
    /// machine only if the disruption budgets allow it and the store keeps its quorum.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "careful")]
    pub is_disruptive: bool,
    /// Maximum number of the run's machines that may be unavailable at once (`--max-away`). The scheduler enforces it
    /// through a dedicated budget.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "max_away")]
    pub max_unavailable: Option<MaxUnavailable>,
    /// Whether to stop starting the command on more machines once it has failed on one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fail_fast: bool,
    /// Timeout per machine, in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "limit")]
    pub timeout_seconds: Option<u64>,
    /// User that the command runs as; defaults to root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Whether the command needs standard input, which the agents get directly from the user.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stdin: bool,
    /// A user has requested that the run stop.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "stopped")]
    pub stop_requested: bool,
}

/// `/muster/runs/ID/machines/MACHINE`: the execution of a run on one machine. Written before the command starts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct ExecutionRecord {
    /// Kernel boot id of the machine when the command started.
    pub boot_id: String,
    /// Identifies the agent process that started the execution.
    #[serde(rename = "agent")]
    pub agent_instance: String,
    /// Start time.
    pub since: RecordTime,
    /// Result of the command; `None` while it is running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<ExecutionOutcome>,
    /// Duration in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "took")]
    pub duration_ms: Option<u64>,
    /// Last lines of output, for users that cannot read the machine's journal.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "last_words")]
    pub output_tail: Vec<String>,
}

bounded_records!(ExecutionRecord);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ExecutionOutcome {
    /// Exited with this status.
    Exited(i32),
    /// Killed by this signal.
    Killed(i32),
    TimedOut,
    /// Stopped on a user's request.
    Stopped,
    /// Not started, for the given reason.
    Refused(String),
    /// The outcome is unknown for the given reason. The command may have run fully, partly or not at all.
    Unknown(String),
}

/// Record with which the scheduler tells a machine to execute a `muster run` command. It is stored at
/// `/muster/assignments/MACHINE/run-ID`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunAssignment {
    /// The machine must stop the command at once.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stop: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid run ID \"{0}\": expected {RUN_ID_DIGITS} hexadecimal digits, such as 3f80ac12")]
pub struct ParseRunIdError(String);

impl RunId {
    pub fn new(number: u32) -> Self {
        Self(format!("{number:08x}").into())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the name of the service that executes the command on each machine.
    pub fn unit_name(&self) -> UnitName {
        format!("muster-run-{self}.service").parse().expect("a run ID forms a valid unit name")
    }

    /// Returns the name of the budget that enforces this run's `--max-away` limit.
    pub fn budget_name(&self) -> String {
        format!("{RUN_KEY_PREFIX}{self}")
    }

    pub fn from_budget_name(name: &str) -> Option<Self> {
        name.strip_prefix(RUN_KEY_PREFIX)?.parse().ok()
    }

    pub fn dir(&self) -> String {
        format!("{RUNS_DIR}/{self}")
    }

    /// Returns the key of the [`RunRecord`].
    pub fn key(&self) -> String {
        format!("{RUNS_DIR}/{self}/run")
    }

    pub fn execution_key(&self, machine: &MachineId) -> String {
        format!("{RUNS_DIR}/{self}/machines/{machine}")
    }

    /// Returns the store key at which the scheduler records that it gave up on `machine`, which went offline during the
    /// run.
    pub fn abandoned_execution_key(&self, machine: &MachineId) -> String {
        format!("{RUNS_DIR}/{self}/given-up/{machine}")
    }

    /// Returns the store key of the message that explains why the command cannot start on the next machine yet.
    pub fn blocked_reason_key(&self) -> String {
        format!("{RUNS_DIR}/{self}/obstacle")
    }

    pub fn assignment_key(&self, machine: &MachineId) -> String {
        format!("{ASSIGNMENTS_DIR}/{machine}/{RUN_KEY_PREFIX}{self}")
    }

    pub fn failure_notice_key(&self, machine: &MachineId) -> String {
        format!("{ASSIGNMENTS_DIR}/{machine}/{FAILURE_NOTICE_PREFIX}{self}")
    }
}

impl fmt::Display for RunId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl FromStr for RunId {
    type Err = ParseRunIdError;

    fn from_str(text: &str) -> Result<Self, ParseRunIdError> {
        let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        let is_name = text.len() == RUN_ID_DIGITS && text.bytes().all(is_digit);
        if is_name { Ok(Self(text.into())) } else { Err(ParseRunIdError(text.into())) }
    }
}

impl TryFrom<String> for RunId {
    type Error = ParseRunIdError;

    fn try_from(text: String) -> Result<Self, ParseRunIdError> {
        text.parse()
    }
}

impl From<RunId> for String {
    fn from(id: RunId) -> Self {
        id.0.into()
    }
}

impl RunRecord {
    /// Returns a key that sorts runs in the order of their submission, also within one second.
    pub fn submission_order(&self) -> (RecordTime, u64) {
        (self.since, self.index)
    }

    /// Returns the disruption budget that enforces this run's `--max-away` limit, or `None` without such a limit. Other
    /// disruptions of the same machines, such as reboots, also count against this budget.
    pub fn max_unavailable_budget(&self) -> Option<Budget> {
        let max_unavailable = self.max_unavailable?;
        let (units, machine_metadata, reserved_slots) = Default::default();
        // Leave offline machines out of `known_machines`, so that they do not count as unavailable.
        let machine_ids = self.machines.union(&self.offline_machines).cloned().collect();
        let known_machines = self.machines.clone();
        Some(Budget { units, machine_metadata, machine_ids, max_unavailable, known_machines, reserved_slots })
    }
}

impl ExecutionRecord {
    pub fn is_finished(&self) -> bool {
        self.outcome.is_some()
    }
}

impl ExecutionOutcome {
    /// Returns the outcome with which a machine skips a run that has failed under `fail_fast`.
    pub fn skipped() -> Self {
        Self::Refused(SKIPPED_REASON.into())
    }

    pub fn is_success(&self) -> bool {
        *self == Self::Exited(0)
    }

    /// Returns the exit status for this outcome. It follows common conventions, such as 128 + N for signal N and 124 for
    /// a timeout.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Exited(status) => u8::try_from(*status).unwrap_or(u8::MAX),
            Self::Killed(signal) => u8::try_from(128 + signal).unwrap_or(u8::MAX),
            Self::TimedOut => 124,
            Self::Stopped => 130,
            Self::Refused(_) | Self::Unknown(_) => 125,
        }
    }
}

impl fmt::Display for ExecutionOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exited(0) => f.write_str("done"),
            Self::Exited(status) => write!(f, "exited with status {status}"),
            Self::Killed(signal) => write!(f, "was killed by signal {signal}"),
            Self::TimedOut => f.write_str("timed out"),
            Self::Stopped => f.write_str("was stopped"),
            Self::Refused(reason) => write!(f, "not started: {reason}"),
            Self::Unknown(reason) => write!(f, "result unknown: {reason}"),
        }
    }
}

/// Kind of a key below [`RUNS_DIR`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RunKeyKind {
    Run,
    Execution(MachineId),
    /// Key of the outcome that the scheduler recorded for an offline machine.
    AbandonedExecution(MachineId),
    BlockedReason,
}

pub fn parse_run_key(key: &str) -> Option<(RunId, RunKeyKind)> {
    let (id, rest) = key.strip_prefix(RUNS_DIR)?.strip_prefix('/')?.split_once('/')?;
    let kind = match rest.split_once('/') {
        None if rest == "run" => RunKeyKind::Run,
        None if rest == "obstacle" => RunKeyKind::BlockedReason,
        Some(("machines", machine)) => RunKeyKind::Execution(machine.parse().ok()?),
        Some(("given-up", machine)) => RunKeyKind::AbandonedExecution(machine.parse().ok()?),
        _ => return None,
    };
    Some((id.parse().ok()?, kind))
}

pub fn parse_run_assignment_key(key: &str) -> Option<(MachineId, RunId)> {
    parse_machine_and_run(key, RUN_KEY_PREFIX)
}

pub fn parse_failure_notice_key(key: &str) -> Option<(MachineId, RunId)> {
    parse_machine_and_run(key, FAILURE_NOTICE_PREFIX)
}

fn parse_machine_and_run(key: &str, prefix: &str) -> Option<(MachineId, RunId)> {
    let (machine, run) = key.strip_prefix(ASSIGNMENTS_DIR)?.strip_prefix('/')?.split_once('/')?;
    Some((machine.parse().ok()?, run.strip_prefix(prefix)?.parse().ok()?))
}

/// The state of one `muster run` command: its record and its progress on each machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunProgress {
    pub run: RunRecord,
    pub executions: BTreeMap<MachineId, ExecutionRecord>,
    /// Human-readable reason why the command cannot start on the next machine yet.
    pub blocked_reason: Option<String>,
    /// Machines that the scheduler gave up on because they went offline. According to their last report, they are still
    /// running the command.
    pub abandoned_but_running: BTreeSet<MachineId>,
    /// Machines that have recorded the run's failure under `fail_fast`. They count as pending, not as failed.
    pub skipped: BTreeSet<MachineId>,
}

impl RunProgress {
    /// Parses all runs from key-value pairs, which must be sorted by key. Skips invalid records.
    pub fn parse_all<'a>(files: impl IntoIterator<Item = (&'a str, &'a str)>) -> BTreeMap<RunId, Self> {
        let (mut runs, mut blocked_reasons) = (BTreeMap::new(), BTreeMap::new());
        let mut executions: BTreeMap<RunId, BTreeMap<MachineId, ExecutionRecord>> = BTreeMap::new();
        let mut abandoned: BTreeMap<RunId, BTreeSet<MachineId>> = BTreeMap::new();
        let mut add_execution = |id: RunId, machine: MachineId, value: &str| {
            let Ok(execution) = serde_json::from_str::<ExecutionRecord>(value) else { return };
            let known = executions.entry(id.clone()).or_default();
            // If the scheduler has given up on a machine, the machine's own record takes precedence only once it has an
            // outcome.
            if execution.is_finished() || !known.get(&machine).is_some_and(ExecutionRecord::is_finished) {
                known.insert(machine, execution);
            } else {
                abandoned.entry(id).or_default().insert(machine);
            }
        };
        for (key, value) in files {
            match parse_run_key(key) {
                Some((id, RunKeyKind::Run)) => {
                    if let Ok(run) = serde_json::from_str::<RunRecord>(value) {
                        runs.insert(id, run);
                    }
                }
                // The keys are sorted, so the scheduler's record (`given-up`) is read before the machine's own record
                // (`machines`).
                Some((id, RunKeyKind::AbandonedExecution(machine) | RunKeyKind::Execution(machine))) => {
                    add_execution(id, machine, value)
                }
                Some((id, RunKeyKind::BlockedReason)) => drop(blocked_reasons.insert(id, value.to_string())),
                None => {}
            }
        }
        let assemble = |(id, run): (RunId, RunRecord)| {
            let (mut executions, blocked_reason) =
                (executions.remove(&id).unwrap_or_default(), blocked_reasons.remove(&id));
            let skip = Some(ExecutionOutcome::skipped());
            let skipped =
                executions.extract_if(.., |_, execution| run.fail_fast && execution.outcome == skip);
            let skipped = skipped.map(|(machine, _)| machine).collect();
            let blocked_reason = blocked_reason.filter(|text| !text.is_empty());
            let abandoned_but_running = abandoned.remove(&id).unwrap_or_default();
            (id, Self { run, executions, blocked_reason, abandoned_but_running, skipped })
        };
        runs.into_iter().map(assemble).collect_map()
    }

    /// Returns the machines that are running the command.
    pub fn running_machines(&self) -> impl Iterator<Item = &MachineId> {
        self.executions.iter().filter(|(_, execution)| !execution.is_finished()).map(|(machine, _)| machine)
    }

    /// Returns the machines on which the command has not started yet.
    pub fn pending_machines(&self) -> impl Iterator<Item = &MachineId> {
        self.run.machines.iter().filter(|machine| !self.executions.contains_key(*machine))
    }

    /// Returns whether `machine` is running the command or may still have to start it.
    pub fn has_work_for(&self, machine: &MachineId) -> bool {
        let has_begun = self.abandoned_but_running.contains(machine);
        let may_begin = match self.executions.get(machine) {
            Some(execution) => !execution.is_finished(),
            None => !self.forbids_new_starts(),
        };
        self.run.machines.contains(machine) && (has_begun || may_begin)
    }

    /// Returns whether `machine` may start the command. Returns false if the run was stopped, if it failed with
    /// `fail_fast`, or if the scheduler gave up on the machine. An agent must write its [`ExecutionRecord`] before it
    /// calls this.
    pub fn may_start(&self, machine: &MachineId) -> bool {
        !self.forbids_new_starts() && self.running_machines().any(|running| running == machine)
    }

    /// Returns whether the command must not start on any more machines. This is the case if a user stopped the run, or
    /// if `fail_fast` is set and the command has failed on some machine.
    pub fn forbids_new_starts(&self) -> bool {
        self.run.stop_requested || self.has_failed_fast() || !self.skipped.is_empty()
    }

    /// Returns whether `fail_fast` is set and a failure is on record.
    pub fn has_failed_fast(&self) -> bool {
        let mut outcomes = self.executions.values().filter_map(|execution| execution.outcome.as_ref());
        self.run.fail_fast && outcomes.any(|outcome| !outcome.is_success())
    }

    /// Returns the machines that have yet to record that they skip this failed run.
    pub fn machines_to_skip(&self) -> impl Iterator<Item = &MachineId> {
        let pending = self.has_failed_fast().then(|| self.pending_machines());
        pending.into_iter().flatten().filter(|machine| !self.skipped.contains(*machine))
    }

    /// Returns whether no execution is running and none will start.
    pub fn is_finished(&self) -> bool {
        self.running_machines().next().is_none()
            && (self.forbids_new_starts() || self.pending_machines().next().is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u32) -> RunId {
        RunId::new(number)
    }

    fn machine(name: &str) -> MachineId {
        name.parse().unwrap()
    }

    #[test]
    fn keys_round_trip() {
        let (run, m1) = (id(0x3f80_ac12), machine("m1"));
        assert_eq!(parse_run_key(&run.key()), Some((run.clone(), RunKeyKind::Run)));
        assert_eq!(
            parse_run_key(&run.execution_key(&m1)),
            Some((run.clone(), RunKeyKind::Execution(m1.clone())))
        );
        assert_eq!(
            parse_run_key(&run.abandoned_execution_key(&m1)),
            Some((run.clone(), RunKeyKind::AbandonedExecution(m1.clone())))
        );
        assert_eq!(parse_run_key(&run.blocked_reason_key()), Some((run.clone(), RunKeyKind::BlockedReason)));
        assert_eq!(parse_run_assignment_key(&run.assignment_key(&m1)), Some((m1.clone(), run.clone())));
        assert_eq!(
            crate::parse_assignment_key(&run.assignment_key(&m1)),
            None,
            "a run key is not a unit key"
        );
        assert_eq!(
            parse_run_assignment_key(&crate::unit_assignment_key(&m1, &"run-1.service".parse().unwrap())),
            None
        );
        assert_eq!(RunId::from_budget_name(&run.budget_name()), Some(run));
        for other in ["", "3f80", "3f80ac123", "3F80AC12", "muster-1"] {
            assert!(other.parse::<RunId>().is_err(), "{other}");
        }
    }

    fn progress(fail_fast: bool, executions: &[(&str, Option<ExecutionOutcome>)]) -> RunProgress {
        let since = RecordTime::new("2026-01-31T12:00:00Z".parse().unwrap());
        let run = RunRecord {
            command: vec!["true".into()],
            machines: ["m1", "m2", "m3"].map(machine).into(),
            since,
            index: 0,
            offline_machines: BTreeSet::new(),
            requested_by: String::new(),
            is_disruptive: false,
            max_unavailable: None,
            fail_fast,
            timeout_seconds: None,
            user: None,
            stdin: false,
            stop_requested: false,
        };
        let execution = |outcome: &Option<ExecutionOutcome>| ExecutionRecord {
            boot_id: "b".into(),
            agent_instance: "a".into(),
            since,
            outcome: outcome.clone(),
            duration_ms: None,
            output_tail: Vec::new(),
        };
        let executions =
            executions.iter().map(|(name, outcome)| (machine(name), execution(outcome))).collect();
        RunProgress {
            run,
            executions,
            blocked_reason: None,
            abandoned_but_running: BTreeSet::new(),
            skipped: BTreeSet::new(),
        }
    }

    #[test]
    fn run_finishes_when_no_execution_is_running_or_pending() {
        let done = Some(ExecutionOutcome::Exited(0));
        let failed = Some(ExecutionOutcome::Exited(1));
        assert!(!progress(false, &[("m1", done.clone())]).is_finished());
        assert!(!progress(false, &[("m1", failed.clone())]).is_finished());
        assert!(progress(true, &[("m1", failed.clone())]).is_finished());
        assert!(
            !progress(true, &[("m1", failed), ("m2", None)]).is_finished(),
            "one execution is still running"
        );
        assert!(progress(false, &[("m1", done.clone()), ("m2", done.clone()), ("m3", done)]).is_finished());
    }

    #[test]
    fn stopped_failed_or_abandoned_work_is_not_started() {
        let (m1, m2, m4) = (machine("m1"), machine("m2"), machine("m4"));
        let mut state = progress(true, &[("m1", None)]);
        assert!(state.has_work_for(&m1) && state.has_work_for(&m2) && !state.has_work_for(&m4));
        state.run.stop_requested = true;
        assert!(state.has_work_for(&m1) && !state.has_work_for(&m2), "a running execution must be stopped");
        let failed = progress(true, &[("m1", Some(ExecutionOutcome::Exited(1)))]);
        assert!(!failed.has_work_for(&m1) && !failed.has_work_for(&m2));
        let mut abandoned = progress(false, &[("m1", Some(ExecutionOutcome::Unknown("gone".into())))]);
        assert!(!abandoned.has_work_for(&m1));
        abandoned.abandoned_but_running.insert(m1.clone());
        assert!(abandoned.has_work_for(&m1), "the execution is still running");
        assert!(!abandoned.may_start(&m1) && !state.may_start(&m1));
        assert!(progress(true, &[("m1", None)]).may_start(&m1));
    }

    #[test]
    fn run_budget_counts_an_absent_machine_only_after_it_returns() {
        let (m4, mut run) = (machine("m4"), progress(false, &[]).run);
        (run.max_unavailable, run.offline_machines) = (Some(MaxUnavailable::Count(1)), [m4.clone()].into());
        let budget = run.max_unavailable_budget().unwrap();
        assert!(budget.covers_machine(&m4, &BTreeMap::new()) && !budget.known_machines.contains(&m4));
    }

    #[test]
    fn run_progress_round_trips() {
        let RunProgress { run, executions, .. } =
            progress(true, &[("m2", Some(ExecutionOutcome::Refused("no".into())))]);
        let id = id(7);
        let files = [
            (id.key(), serde_json::to_string(&run).unwrap()),
            (id.execution_key(&machine("m2")), serde_json::to_string(&executions[&machine("m2")]).unwrap()),
            (id.blocked_reason_key(), "wait".into()),
            ("/muster/runs/00000008/run".into(), "nonsense".into()),
        ];
        let read = RunProgress::parse_all(files.iter().map(|(key, value)| (key.as_str(), value.as_str())));
        assert_eq!(
            read,
            [(
                id,
                RunProgress {
                    run,
                    executions,
                    blocked_reason: Some("wait".into()),
                    abandoned_but_running: BTreeSet::new(),
                    skipped: BTreeSet::new()
                }
            )]
            .into()
        );
    }

    #[test]
    fn reported_outcome_overrides_abandonment() {
        let id = id(7);
        let outcome = |own: Option<ExecutionOutcome>| {
            let text = |outcome: Option<ExecutionOutcome>| {
                let executions = progress(false, &[("m1", outcome)]).executions;
                serde_json::to_string(&executions[&machine("m1")]).unwrap()
            };
            let files = [
                (
                    id.abandoned_execution_key(&machine("m1")),
                    text(Some(ExecutionOutcome::Unknown("gone".into()))),
                ),
                (id.execution_key(&machine("m1")), text(own)),
                (id.key(), serde_json::to_string(&progress(false, &[]).run).unwrap()),
            ];
            let all = RunProgress::parse_all(files.iter().map(|(key, value)| (key.as_str(), value.as_str())));
            all[&id].executions[&machine("m1")].outcome.clone()
        };
        assert_eq!(outcome(Some(ExecutionOutcome::Exited(0))), Some(ExecutionOutcome::Exited(0)));
        assert_eq!(outcome(None), Some(ExecutionOutcome::Unknown("gone".into())));
    }

    #[test]
    fn outcomes_map_to_conventional_exit_codes() {
        let all = [
            ExecutionOutcome::Exited(3),
            ExecutionOutcome::Killed(9),
            ExecutionOutcome::TimedOut,
            ExecutionOutcome::Unknown(String::new()),
        ];
        assert_eq!(all.map(|outcome| outcome.exit_code()), [3, 137, 124, 125]);
    }
}
