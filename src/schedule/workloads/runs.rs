//! Decides which machines execute a `muster run` command next. Does no I/O.
//!
//! By default, a run starts on all machines at once. With `--max-away` or `--budget` (the record's `is_disruptive`
//! flag), a machine counts as unavailable while it executes the command. Budgets and the store's quorum then limit the
//! concurrency.

use std::collections::{BTreeMap, BTreeSet};

use url::{Host, Url};

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::ClusterView;
use muster_model::RecordTime;
use muster_model::records::budget::{Budget, BudgetSlot, DisruptionCause, record_key};
use muster_model::records::run::{ExecutionOutcome, ExecutionRecord, RunAssignment, RunId, RunProgress};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RunsSnapshot {
    pub by_id: BTreeMap<RunId, RunProgress>,
    pub assignments: BTreeMap<(MachineId, RunId), RunAssignment>,
    pub failure_notices: BTreeSet<(MachineId, RunId)>,
    /// Client URLs of each voting store member; `None` if unknown.
    pub voter_urls: Option<Vec<Vec<String>>>,
    /// Names of all existing budgets.
    pub budget_names: BTreeSet<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RunStep {
    /// Instruct the machine to execute the command.
    Assign(RunId, MachineId),
    /// Instruct the machine to stop the command.
    Stop(RunId, MachineId),
    /// Delete the machine's instruction to run the command, because the command has finished there or is no longer
    /// needed.
    Unassign(RunId, MachineId),
    /// Give up on an offline or permanently blocked machine, and record this outcome of the command on its behalf.
    Abandon(RunId, MachineId, ExecutionOutcome),
    /// Record why the command cannot start on the next machine yet. `None` clears the reason.
    SetBlockedReason(RunId, Option<String>),
    /// Delete the outcome that the scheduler recorded for an offline machine, because the machine has returned and is
    /// still running the command.
    ClearAbandoned(RunId, MachineId),
    /// Tell a machine that has not started the command that the run has failed under `--fail-fast`.
    CreateFailureNotice(RunId, MachineId),
    DeleteFailureNotice(RunId, MachineId),
    /// Create the disruption budget that enforces the run's `--max-away` limit. It must exist before the command starts
    /// on any machine.
    CreateBudget(RunId, Budget),
    /// Delete the budget of a finished or removed run.
    DeleteBudget(RunId),
}

/// Why the command of a run cannot start on a machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RunBlocker {
    Temporary(String),
    /// Waiting cannot help, so the run fails on the machine.
    Permanent(String),
}

/// The store directory that a [`RunStep`] writes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RunWriteTarget {
    Assignments,
    RunRecords,
    Budgets,
}

pub(crate) struct RunWrite {
    pub target: RunWriteTarget,
    pub key: String,
    /// The new value; `None` deletes the key.
    pub value: Option<String>,
}

impl RunStep {
    pub(crate) fn into_write(self, now: RecordTime) -> RunWrite {
        let assignment = |stop| serde_json::to_string(&RunAssignment { stop }).ok();
        let (target, key, value) = match self {
            Self::Assign(run, machine) => {
                (RunWriteTarget::Assignments, run.assignment_key(&machine), assignment(false))
            }
            Self::Stop(run, machine) => {
                (RunWriteTarget::Assignments, run.assignment_key(&machine), assignment(true))
            }
            Self::Unassign(run, machine) => (RunWriteTarget::Assignments, run.assignment_key(&machine), None),
            Self::Abandon(run, machine, outcome) => {
                let (boot_id, agent) = Default::default();
                let execution = ExecutionRecord {
                    boot_id,
                    agent_instance: agent,
                    since: now,
                    outcome: Some(outcome),
                    duration_ms: None,
                    output_tail: Vec::new(),
                };
                (
                    RunWriteTarget::RunRecords,
                    run.abandoned_execution_key(&machine),
                    serde_json::to_string(&execution).ok(),
                )
            }
            // Clear with an empty value, because deleting fails if the key was never written.
            Self::SetBlockedReason(run, reason) => {
                (RunWriteTarget::RunRecords, run.blocked_reason_key(), Some(reason.unwrap_or_default()))
            }
            Self::ClearAbandoned(run, machine) => {
                (RunWriteTarget::RunRecords, run.abandoned_execution_key(&machine), None)
            }
            Self::CreateFailureNotice(run, machine) => {
                (RunWriteTarget::Assignments, run.failure_notice_key(&machine), Some("{}".into()))
            }
            Self::DeleteFailureNotice(run, machine) => {
                (RunWriteTarget::Assignments, run.failure_notice_key(&machine), None)
            }
            Self::CreateBudget(run, budget) => {
                (RunWriteTarget::Budgets, record_key(&run.budget_name()), serde_json::to_string(&budget).ok())
            }
            Self::DeleteBudget(run) => (RunWriteTarget::Budgets, record_key(&run.budget_name()), None),
        };
        RunWrite { target, key, value }
    }
}

impl RunsSnapshot {
    /// Returns whether the machine is executing, or is about to execute, a run limited by `--max-away` or `--budget`.
    pub(crate) fn has_disruptive_run_on(&self, machine: &MachineId) -> bool {
        self.by_id.iter().filter(|(_, progress)| progress.run.is_disruptive).any(|(run, progress)| {
            match progress.executions.get(machine) {
                Some(execution) => {
                    !execution.is_finished() || progress.abandoned_but_running.contains(machine)
                }
                None => self.assignments.contains_key(&(machine.clone(), run.clone())),
            }
        })
    }

    /// Returns whether all runs have ended and no assignment remains.
    pub(crate) fn all_finished(&self) -> bool {
        self.assignments.is_empty() && self.by_id.values().all(RunProgress::is_finished)
    }

    /// Returns whether the store's member list is needed. Runs with `--max-away` or `--budget` use it to check the
    /// quorum.
    pub(crate) fn needs_store_members(&self) -> bool {
        self.by_id.values().any(|progress| progress.run.is_disruptive && !progress.is_finished())
    }
}

/// Returns the budget slots needed to execute a run on `machine`: one for the machine and one for each unit running on
/// it.
pub(crate) fn required_budget_slots(
    running: &[&UnitName],
    run: &RunId,
    machine: &MachineId,
    now: RecordTime,
) -> Vec<BudgetSlot> {
    let all = running.iter().map(ToString::to_string).chain([machine.to_string()]);
    let slot = |unit_or_machine| BudgetSlot {
        unit_or_machine,
        cause: DisruptionCause::Run,
        machine: Some(machine.clone()),
        since: now,
        reason: format!("muster run {run}"),
    };
    all.map(slot).collect()
}

/// Returns the next steps of all `muster run` commands. Calls `reserve` to reserve the disruption budget slots for each
/// machine. Each step comes with the names of the budgets that must be written before the step is applied.
pub(crate) fn plan_steps(
    cluster: &ClusterView,
    runs: &RunsSnapshot,
    mut reserve: impl FnMut(&RunId, &MachineId) -> Result<BTreeSet<String>, RunBlocker>,
) -> Vec<(RunStep, BTreeSet<String>)> {
    let mut steps = Vec::new();
    let mut order: Vec<(&RunId, &RunProgress)> = runs.by_id.iter().collect();
    order.sort_by_key(|(id, progress)| (progress.run.submission_order(), *id));
    let mut quorum = QuorumCheck::new(cluster, runs);
    for (id, progress) in order {
        steps.extend(steps_for_assigned_machines(cluster, runs, id, progress).into_iter().map(unbudgeted));
        let budget = progress
            .run
            .max_unavailable_budget()
            .filter(|_| !progress.is_finished() && !runs.budget_names.contains(&id.budget_name()));
        if let Some(budget) = budget {
            steps.push(unbudgeted(RunStep::CreateBudget(id.clone(), budget)));
            continue;
        }
        let mut blocker = None;
        let is_free =
            |machine: &&MachineId| !runs.assignments.contains_key(&((*machine).clone(), id.clone()));
        let waiting = progress.pending_machines().filter(is_free).filter(|_| !progress.forbids_new_starts());
        for machine in waiting {
            let refuse = |reason| {
                unbudgeted(RunStep::Abandon(id.clone(), machine.clone(), ExecutionOutcome::Refused(reason)))
            };
            let Some(present) = cluster.machines.get(machine) else {
                if cluster.rebooting.contains(machine) {
                    blocker.get_or_insert_with(|| format!("{machine} is rebooting"));
                } else if cluster.may_declare_dead {
                    steps.push(refuse("the machine is unreachable".into()));
                }
                continue;
            };
            let allowed = if cluster.rebooting.contains(machine) || present.will_reboot {
                Err(RunBlocker::Temporary(format!("{machine} is about to reboot")))
            } else if present.agent_stopped {
                Err(RunBlocker::Temporary(format!("the agent of {machine} is not running")))
            } else if progress.run.is_disruptive {
                quorum
                    .check_quorum_without(machine)
                    .map_err(RunBlocker::Temporary)
                    .and_then(|()| reserve(id, machine))
            } else {
                Ok(BTreeSet::new())
            };
            match allowed {
                Ok(needed) => {
                    if progress.run.is_disruptive {
                        quorum.unavailable.insert(machine.clone());
                    }
                    steps.push((RunStep::Assign(id.clone(), machine.clone()), needed));
                }
                Err(RunBlocker::Temporary(reason)) => drop(blocker.get_or_insert(reason)),
                Err(RunBlocker::Permanent(reason)) => {
                    steps.push(refuse(reason));
                    if progress.run.fail_fast {
                        break;
                    }
                }
            }
        }
        if blocker != progress.blocked_reason {
            steps.push(unbudgeted(RunStep::SetBlockedReason(id.clone(), blocker)));
        }
    }
    steps.extend(cleanup_steps(runs).into_iter().chain(failure_notice_steps(cluster, runs)).map(unbudgeted));
    steps
}

/// Keeps a failure notice for each present machine until it has recorded that it skips the run.
fn failure_notice_steps(cluster: &ClusterView, runs: &RunsSnapshot) -> Vec<RunStep> {
    let mut needed = BTreeSet::new();
    for (id, progress) in &runs.by_id {
        let present = progress.machines_to_skip().filter(|machine| cluster.machines.contains_key(*machine));
        needed.extend(present.map(|machine| (machine.clone(), id.clone())));
    }
    let (missing, unneeded) = (&needed - &runs.failure_notices, &runs.failure_notices - &needed);
    let create = missing.into_iter().map(|(machine, run)| RunStep::CreateFailureNotice(run, machine));
    create
        .chain(unneeded.into_iter().map(|(machine, run)| RunStep::DeleteFailureNotice(run, machine)))
        .collect()
}

/// Plans the deletion of the assignments and budgets that no run needs any more.
fn cleanup_steps(runs: &RunsSnapshot) -> Vec<RunStep> {
    let orphans = runs.assignments.keys().filter(|(_, run)| !runs.by_id.contains_key(run));
    let unassign = orphans.map(|(machine, run)| RunStep::Unassign(run.clone(), machine.clone()));
    let budget = runs.budget_names.iter().filter_map(|name| RunId::from_budget_name(name));
    let unneeded = budget.filter(|id| runs.by_id.get(id).is_none_or(RunProgress::is_finished));
    unassign.chain(unneeded.map(RunStep::DeleteBudget)).collect()
}

fn unbudgeted(step: RunStep) -> (RunStep, BTreeSet<String>) {
    (step, BTreeSet::new())
}

/// Plans the next steps of a `muster run` command for the machines on which it is already assigned or running.
fn steps_for_assigned_machines(
    cluster: &ClusterView,
    runs: &RunsSnapshot,
    id: &RunId,
    progress: &RunProgress,
) -> Vec<RunStep> {
    let mut steps = Vec::new();
    for machine in &progress.run.machines {
        let step = |step: fn(RunId, MachineId) -> RunStep| step(id.clone(), machine.clone());
        let assigned = runs.assignments.get(&(machine.clone(), id.clone()));
        let has_gone = cluster.may_declare_dead && !cluster.machines.contains_key(machine);
        match progress.executions.get(machine) {
            Some(_)
                if progress.abandoned_but_running.contains(machine)
                    && cluster.machines.contains_key(machine) =>
            {
                steps.push(step(RunStep::ClearAbandoned));
            }
            Some(execution) if execution.is_finished() => {
                steps.extend(assigned.map(|_| step(RunStep::Unassign)))
            }
            Some(_) if has_gone => {
                let reason = "lost contact with the machine while the command was running".into();
                steps.push(RunStep::Abandon(id.clone(), machine.clone(), ExecutionOutcome::Unknown(reason)));
            }
            Some(_) if progress.run.stop_requested && !assigned.is_some_and(|assignment| assignment.stop) => {
                steps.push(step(RunStep::Stop));
            }
            // The machine is still executing the command, so recreate its assignment if that is missing.
            Some(_) => steps.extend(assigned.is_none().then(|| step(RunStep::Assign))),
            None if progress.forbids_new_starts() || has_gone => {
                steps.extend(assigned.map(|_| step(RunStep::Unassign)))
            }
            None => {}
        }
    }
    steps
}

/// Checks that the store keeps its quorum while machines are unavailable for a `muster run` command.
struct QuorumCheck<'a> {
    /// For each voting store member, the registered machine that hosts it, if known. The whole field is `None` if the
    /// member list could not be read.
    voter_machines: Option<Vec<Option<&'a MachineId>>>,
    /// Machines that are unavailable or about to be.
    unavailable: BTreeSet<MachineId>,
}

impl<'a> QuorumCheck<'a> {
    fn new(cluster: &'a ClusterView, runs: &'a RunsSnapshot) -> Self {
        let unavailable = cluster
            .machines
            .keys()
            .filter(|id| cluster.rebooting.contains(*id) || runs.has_disruptive_run_on(id));
        let host = |urls: &Vec<String>| {
            let mut machines = cluster.machines.iter();
            machines
                .find(|(_, info)| {
                    urls.iter().any(|url| url_matches_machine(url, &info.hostname, &info.addresses))
                })
                .map(|(id, _)| id)
        };
        let voter_machines = runs.voter_urls.as_ref().map(|members| members.iter().map(host).collect());
        Self { voter_machines, unavailable: unavailable.cloned().collect() }
    }

    /// Checks that the store keeps its quorum if `machine` becomes unavailable. As an exception, one member may always
    /// be unavailable. Without this exception, a command could never run on the members of a store with only one or two
    /// members.
    fn check_quorum_without(&self, machine: &MachineId) -> Result<(), String> {
        let Some(voter_machines) = &self.voter_machines else {
            return Err("cannot list the store members".into());
        };
        if !voter_machines.contains(&Some(machine)) {
            return Ok(());
        }
        let is_unavailable =
            |host: &&Option<&MachineId>| host.is_none_or(|id| self.unavailable.contains(id) || id == machine);
        let unavailable = voter_machines.iter().filter(is_unavailable).count();
        if unavailable <= ((voter_machines.len().saturating_sub(1)) / 2).max(1) {
            return Ok(());
        }
        Err(format!("{machine} waits for another store member that is busy or down, to keep the quorum"))
    }
}

/// Returns whether the URL's host matches `hostname` or one of `addresses`.
fn url_matches_machine(url: &str, hostname: &str, addresses: &[String]) -> bool {
    let Ok(url) = Url::parse(url) else { return false };
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    // Either name may be fully qualified.
    let name = |text: &str| text.split('.').next().unwrap_or_default().to_ascii_lowercase();
    let is_address = !matches!(url.host(), Some(Host::Domain(_)));
    addresses.iter().any(|address| address == host) || !is_address && name(host) == name(hostname)
}

#[cfg(test)]
mod tests {
    use muster_cluster::MachineState;
    use muster_model::records::budget::MaxUnavailable;
    use muster_model::records::run::RunRecord;

    use super::*;

    fn id(name: &str) -> MachineId {
        name.parse().unwrap()
    }

    fn now() -> RecordTime {
        RecordTime::new("2026-01-31T12:00:00Z".parse().unwrap())
    }

    /// Four machines, the first three with a member of the store, and a run on all of them.
    fn cluster_with_run(is_disruptive: bool) -> (ClusterView, RunsSnapshot, RunId) {
        let mut cluster = ClusterView { may_declare_dead: true, ..ClusterView::default() };
        for name in ["m1", "m2", "m3", "m4"] {
            let machine = MachineState {
                hostname: name.into(),
                addresses: vec![format!("10.0.0.{}", &name[1..])],
                ..MachineState::default()
            };
            cluster.machines.insert(id(name), machine);
        }
        let run = RunRecord {
            command: vec!["true".into()],
            machines: cluster.machines.keys().cloned().collect(),
            since: now(),
            index: 0,
            offline_machines: BTreeSet::new(),
            requested_by: String::new(),
            is_disruptive,
            max_unavailable: None,
            fail_fast: false,
            timeout_seconds: None,
            user: None,
            stdin: false,
            stop_requested: false,
        };
        let run_id = RunId::new(1);
        let members = ["https://10.0.0.1:2379", "https://M2:2379", "https://10.0.0.3:2379"];
        let members = members.map(|url| vec!["https://127.0.0.1:2379".to_string(), url.into()]);
        let progress = RunProgress {
            run,
            executions: BTreeMap::new(),
            blocked_reason: None,
            abandoned_but_running: BTreeSet::new(),
            skipped: BTreeSet::new(),
        };
        let all = [(run_id.clone(), progress)].into();
        (
            cluster,
            RunsSnapshot { by_id: all, voter_urls: Some(members.into()), ..RunsSnapshot::default() },
            run_id,
        )
    }

    fn execution_record(outcome: Option<ExecutionOutcome>) -> ExecutionRecord {
        ExecutionRecord {
            boot_id: "b".into(),
            agent_instance: "a".into(),
            since: now(),
            outcome,
            duration_ms: None,
            output_tail: Vec::new(),
        }
    }

    fn all_steps(cluster: &ClusterView, runs: &RunsSnapshot) -> Vec<RunStep> {
        plan_steps(cluster, runs, |_, _| Ok(BTreeSet::new())).into_iter().map(|(step, _)| step).collect()
    }

    fn assigned_machines(steps: &[RunStep]) -> Vec<String> {
        let name = |step: &RunStep| match step {
            RunStep::Assign(_, machine) => Some(machine.to_string()),
            _ => None,
        };
        steps.iter().filter_map(name).collect()
    }

    #[test]
    fn only_a_careful_run_preserves_store_quorum() {
        let (cluster, runs, _) = cluster_with_run(false);
        assert_eq!(assigned_machines(&all_steps(&cluster, &runs)), ["m1", "m2", "m3", "m4"]);
        let (cluster, mut runs, run) = cluster_with_run(true);
        let steps = all_steps(&cluster, &runs);
        assert_eq!(assigned_machines(&steps), ["m1", "m4"]);
        assert!(
            matches!(steps.last(), Some(RunStep::SetBlockedReason(_, Some(reason))) if reason.contains("quorum")),
            "{steps:?}"
        );
        runs.assignments.insert((id("m1"), run.clone()), RunAssignment::default());
        assert!(runs.has_disruptive_run_on(&id("m1")) && !runs.has_disruptive_run_on(&id("m2")));
        assert_eq!(assigned_machines(&all_steps(&cluster, &runs)), ["m4"]);
        runs.by_id
            .get_mut(&run)
            .unwrap()
            .executions
            .insert(id("m1"), execution_record(Some(ExecutionOutcome::Exited(0))));
        let steps = all_steps(&cluster, &runs);
        assert!(
            steps.contains(&RunStep::Unassign(run, id("m1"))) && assigned_machines(&steps) == ["m2", "m4"],
            "{steps:?}"
        );
        runs.voter_urls = None;
        assert_eq!(assigned_machines(&all_steps(&cluster, &runs)), Vec::<String>::new());
    }

    #[test]
    fn exhausted_budget_blocks_with_a_reason() {
        let (cluster, runs, run) = cluster_with_run(true);
        let mut left = 1;
        let steps = plan_steps(&cluster, &runs, |_, _| {
            if left == 0 {
                return Err(RunBlocker::Temporary("budget b: enough".into()));
            }
            left -= 1;
            Ok(["b".to_string()].into())
        });
        assert_eq!(steps[0], (RunStep::Assign(run.clone(), id("m1")), ["b".to_string()].into()));
        assert_eq!(steps.len(), 2);
        std::assert_matches!(&steps[1].0, RunStep::SetBlockedReason(_, Some(_)));
    }

    #[test]
    fn fail_fast_unassigns_pending_work_and_stop_ends_running_work() {
        let (cluster, mut runs, run) = cluster_with_run(false);
        let progress = runs.by_id.get_mut(&run).unwrap();
        progress.run.fail_fast = true;
        progress.executions.insert(id("m1"), execution_record(Some(ExecutionOutcome::Exited(1))));
        progress.executions.insert(id("m2"), execution_record(None));
        for name in ["m2", "m3"] {
            runs.assignments.insert((id(name), run.clone()), RunAssignment::default());
        }
        assert_eq!(
            all_steps(&cluster, &runs),
            [
                RunStep::Unassign(run.clone(), id("m3")),
                RunStep::CreateFailureNotice(run.clone(), id("m3")),
                RunStep::CreateFailureNotice(run.clone(), id("m4"))
            ]
        );
        runs.by_id.get_mut(&run).unwrap().run.stop_requested = true;
        let steps = all_steps(&cluster, &runs);
        assert!(steps.contains(&RunStep::Stop(run.clone(), id("m2"))), "{steps:?}");
        runs.assignments.insert((id("m2"), run.clone()), RunAssignment { stop: true });
        assert!(!all_steps(&cluster, &runs).contains(&RunStep::Stop(run, id("m2"))));
    }

    #[test]
    fn execution_is_abandoned_once_its_machine_is_declared_dead() {
        let (mut cluster, mut runs, run) = cluster_with_run(false);
        cluster.machines.remove(&id("m1"));
        cluster.machines.remove(&id("m2"));
        runs.by_id.get_mut(&run).unwrap().executions.insert(id("m1"), execution_record(None));
        let gone =
            |steps: &[RunStep]| steps.iter().filter(|step| matches!(step, RunStep::Abandon(..))).count();
        assert_eq!(gone(&all_steps(&cluster, &runs)), 2);
        cluster.may_declare_dead = false;
        assert_eq!(gone(&all_steps(&cluster, &runs)), 0);
    }

    #[test]
    fn a_run_waits_for_a_machine_that_is_absent_during_its_reboot() {
        let (mut cluster, runs, run) = cluster_with_run(false);
        cluster.machines.remove(&id("m1"));
        cluster.rebooting.insert(id("m1"));
        let steps = all_steps(&cluster, &runs);
        assert_eq!(assigned_machines(&steps), ["m2", "m3", "m4"]);
        assert_eq!(steps[3..], [RunStep::SetBlockedReason(run, Some("m1 is rebooting".into()))]);
    }

    #[test]
    fn abandoned_but_running_execution_keeps_its_machine_busy() {
        let (cluster, mut runs, run) = cluster_with_run(true);
        let progress = runs.by_id.get_mut(&run).unwrap();
        progress
            .executions
            .insert(id("m1"), execution_record(Some(ExecutionOutcome::Unknown("gone".into()))));
        progress.abandoned_but_running.insert(id("m1"));
        assert!(runs.has_disruptive_run_on(&id("m1")));
        assert!(all_steps(&cluster, &runs).contains(&RunStep::ClearAbandoned(run.clone(), id("m1"))));
        let progress = runs.by_id.get_mut(&run).unwrap();
        progress.executions.insert(id("m1"), execution_record(None));
        progress.abandoned_but_running.clear();
        let steps = all_steps(&cluster, &runs);
        assert_eq!(
            assigned_machines(&steps),
            ["m1", "m4"],
            "m1 is reassigned, and no other store member starts"
        );
    }

    #[test]
    fn budget_is_created_before_any_assignment() {
        let (cluster, mut runs, run) = cluster_with_run(true);
        runs.by_id.get_mut(&run).unwrap().run.max_unavailable = Some(MaxUnavailable::Count(1));
        let steps = all_steps(&cluster, &runs);
        assert!(
            matches!(steps.as_slice(), [RunStep::CreateBudget(_, budget)] if budget.machine_ids.len() == 4),
            "{steps:?}"
        );
        runs.budget_names.insert(run.budget_name());
        assert_eq!(assigned_machines(&all_steps(&cluster, &runs)), ["m1", "m4"]);
    }

    #[test]
    fn budget_is_deleted_when_its_run_ends() {
        let (cluster, mut runs, run) = cluster_with_run(true);
        runs.budget_names = [run.budget_name(), "db".into(), RunId::new(9).budget_name()].into();
        let closed = |runs: &RunsSnapshot| {
            let steps = all_steps(&cluster, runs).into_iter();
            steps.filter(|step| matches!(step, RunStep::DeleteBudget(_))).collect::<Vec<_>>()
        };
        assert_eq!(closed(&runs), [RunStep::DeleteBudget(RunId::new(9))]);
        runs.by_id.get_mut(&run).unwrap().run.stop_requested = true;
        assert_eq!(closed(&runs).len(), 2);
    }
}
