//! The answer of `muster why`: the present problems of a unit or machine, and the history that has led to its state.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde::Serialize;

use muster_base::clock::wall_time;
use muster_base::ids::{MachineId, UnitName};
use muster_base::util::text::shell_word;
use muster_client::{AgentClient, Client, ClientError};
use muster_cluster::view::job_status::job_state;
use muster_cluster::view::update_status::{UpdateState, UpdateStatus};
use muster_cluster::{ALL_RECORDS, ClusterView, Directories, Scope, StoredRecords};
use muster_model::records::update::FailedCopy;
use muster_model::{MACHINE_SETTINGS_DIR, MACHINES_DIR};
use muster_timeline::{
    self as timeline, EventKind, Explanation, ExplanationReader, ExplanationSubject, State, TimelineError,
    TimelineQuery,
};

use crate::logs::{LogExcerpt, read_last_lines};
use crate::problems::{
    Problem, ProblemKind, ProblemSources, ProblemSubject, StoreHealth, host_unit_problems, list_problems,
    summarize,
};

/// Number of a unit's last events that are searched for the failure of its update.
const MAX_SEARCHED_EVENTS: usize = 2000;

#[derive(Debug, Serialize)]
pub struct FullExplanation {
    #[serde(flatten)]
    pub history: Explanation,
    /// The subject's entries in the list of `muster status`.
    pub problems: Vec<Problem>,
    /// The output of the copy that has caused the first of `problems`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log: Option<LogExcerpt>,
}

impl From<Explanation> for FullExplanation {
    fn from(history: Explanation) -> Self {
        Self { history, problems: Vec::new(), log: None }
    }
}

/// The present records, read once for all subjects that a name may mean.
pub struct PresentRecords {
    stored: StoredRecords,
    /// Lacks what the user may not read.
    pub view: ClusterView,
}

impl PresentRecords {
    pub async fn read(client: &Client, scope: Scope) -> Result<Self, ClientError> {
        // Without these, a machine's name would read as unknown.
        let required = &[MACHINES_DIR, MACHINE_SETTINGS_DIR];
        let mut optional = [ALL_RECORDS.required, ALL_RECORDS.optional].concat();
        optional.retain(|directory| !required.contains(directory));
        let stored =
            StoredRecords::read(client, Directories { required, optional: &optional }, scope).await?;
        Ok(Self { view: ClusterView::new(stored.parse()), stored })
    }
}

impl FullExplanation {
    /// `connect` returns a client for the agents of the view's machines.
    pub async fn fetch(
        reader: &ExplanationReader,
        PresentRecords { stored, view }: &PresentRecords,
        subject: &ExplanationSubject,
        connect: impl FnOnce(&ClusterView) -> Result<AgentClient, ClientError>,
    ) -> Result<Self, TimelineError> {
        let mut explanation = Self::from(reader.explain(subject, stored).await?);
        if !ALL_RECORDS.required.iter().all(|directory| view.snapshot.has_loaded(directory)) {
            explanation
                .history
                .notes
                .push("problems are not shown, because you may not read all records".into());
            return Ok(explanation);
        }
        explanation.history.notes.extend(waiting_update_note(view, subject));
        let sources = ProblemSources { view: Some(view), store: &StoreHealth::default(), reboots: &[] };
        explanation.problems = list_problems(&sources, wall_time());
        let host_problems =
            BTreeSet::from_iter(host_unit_problems(view).into_iter().map(|problem| problem.id));
        explanation
            .problems
            .retain(|problem| is_about(problem, subject, host_problems.contains(&problem.id)));
        let Some((unit, problem)) =
            explanation.problems.iter().find_map(|problem| problem.unit().zip(Some(problem)))
        else {
            return Ok(explanation);
        };
        let source = match problem.kind {
            _ if host_problems.contains(&problem.id) => {
                describe_host_unit(&mut explanation.history, unit);
                problem.machine.clone().map(|id| ((unit.clone(), id), None))
            }
            ProblemKind::UpdateFailed => {
                explanation.history.notes.extend(revert_note(view, unit));
                let failure = update_failure(reader.client(), view, unit).await?;
                failure.map(|(copy, time)| (copy, Some(time)))
            }
            ProblemKind::UnitFailed | ProblemKind::UnitRestarting | ProblemKind::UnitUnhealthy => {
                // The error of the agent is already in the problem's text.
                let state = |id: &MachineId| view.state(unit, id);
                let machine = problem
                    .machine
                    .clone()
                    .filter(|id| state(id).is_some_and(|state| state.error.is_empty()));
                machine.map(|id| ((unit.clone(), id), None))
            }
            ProblemKind::JobFailed => {
                machine_with_withheld_run(view, unit).map(|id| ((unit.clone(), id), None))
            }
            _ => None,
        };
        if let Some((copy, until)) = source {
            explanation.log = Some(read_last_lines(&connect(view)?, view, copy, until).await);
        }
        Ok(explanation)
    }

    /// Returns the lines that precede the history.
    pub fn problem_lines(&self) -> Vec<String> {
        let without_advice_to_ask =
            |problem: &Problem| match problem.command.starts_with("muster why ") && problem.cause.is_none() {
                true => Problem { command: String::new(), ..problem.clone() },
                false => problem.clone(),
            };
        let mut lines = summarize(&Vec::from_iter(self.problems.iter().map(without_advice_to_ask)));
        lines.extend(
            self.log.iter().flat_map(|log| Vec::from_iter(log.to_string().lines().map(String::from))),
        );
        lines
    }
}

/// An instance shares the problems of its template, and a template has those of all its instances. A machine has those of its
/// host units.
fn is_about(problem: &Problem, subject: &ExplanationSubject, is_of_host: bool) -> bool {
    match (&problem.subject, subject) {
        (ProblemSubject::Unit(unit), ExplanationSubject::Unit(name)) => {
            name.parse().is_ok_and(|named: UnitName| {
                named == *unit || named.template().as_ref() == Some(unit) || unit.template() == Some(named)
            })
        }
        (ProblemSubject::Machine(id), ExplanationSubject::Machine(named)) => id.as_str() == named,
        (_, ExplanationSubject::Machine(named)) if is_of_host => {
            problem.machine.as_ref().is_some_and(|id| id.as_str() == named)
        }
        _ => false,
    }
}

/// Fills in the history of a failed host unit, of which the journal of the store has none.
fn describe_host_unit(history: &mut Explanation, unit: &UnitName) {
    if history.state.is_none() {
        (history.state, history.since) = (Some(State::Failed), None);
        history.summary = format!("{unit} belongs to its host; Muster only reads its state");
        history.notes = vec![format!(
            "`systemctl reset-failed {0}` on the machine dismisses one failure; a unit that never started needs `systemctl start`, \
             which also says why. If it is no longer wanted, `systemctl mask {0}` there or `muster machine monitor --ignore {0}` ends all its problems",
            shell_word(unit.as_str())
        )];
    }
}

/// Returns the machine of a job's last run, if the store lacks that run's output because the job has secrets.
fn machine_with_withheld_run(view: &ClusterView, unit: &UnitName) -> Option<MachineId> {
    let run = job_state(view, unit)?.history.last()?;
    (!view.units.get(unit)?.options.secrets.is_empty()).then(|| run.start.machine.clone())
}

/// The events of a copy do not tell why it still has an earlier file.
fn waiting_update_note(view: &ClusterView, subject: &ExplanationSubject) -> Option<String> {
    let ExplanationSubject::Unit(name) = subject else { return None };
    let status = UpdateStatus::latest(view, &name.parse().ok()?)?;
    status.is_blocked.then(|| status.summary())
}

fn revert_note(view: &ClusterView, unit: &UnitName) -> Option<String> {
    let status = UpdateStatus::latest(view, unit)?;
    (status.state == UpdateState::Reverted && status.revert_failure.is_none()).then(|| {
        format!("the failed file is still the stored one; replace it, or discard it with `muster unit rollback {unit}`")
    })
}

/// Returns the copy that has failed the latest update of `unit`, and the time of that failure.
pub async fn update_failure(
    client: &Client,
    view: &ClusterView,
    unit: &UnitName,
) -> Result<Option<((UnitName, MachineId), Timestamp)>, TimelineError> {
    let failed_copy = view.updates.get(unit).and_then(|progress| progress.failed_copy.clone());
    let Some(FailedCopy { unit: copy, machine }) = failed_copy else { return Ok(None) };
    let query = TimelineQuery {
        unit: Some(unit.to_string()),
        limit: Some(MAX_SEARCHED_EVENTS),
        ..Default::default()
    };
    let events = timeline::fetch(client, &query).await?.events;
    Ok(events
        .iter()
        .rfind(|event| event.kind == EventKind::UpdateFailed)
        .map(|event| ((copy, machine), event.time)))
}
