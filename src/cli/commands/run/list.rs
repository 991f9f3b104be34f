//! Lists and looks up runs.

use std::collections::BTreeMap;

use serde_json::json;

use muster_base::clock::wall_time;
use muster_client::Client;
use muster_model::records::run::{ExecutionRecord, RUNS_DIR, RunId, RunProgress};

use crate::terminal::table;
use crate::{Failure, Format};

async fn read_runs(client: &Client) -> Result<BTreeMap<RunId, RunProgress>, Failure> {
    let tree = client.read_tree(RUNS_DIR).await?;
    Ok(RunProgress::parse_all(tree.files.iter().map(|(key, file)| (key.as_str(), file.value.as_str()))))
}

/// Returns the ID of the run that matches the ID prefix `prefix`, or of the latest run if `prefix` is `None`.
pub(super) async fn find_run(client: &Client, prefix: Option<&str>) -> Result<RunId, Failure> {
    let all = read_runs(client).await?;
    let Some(text) = prefix else {
        let last = all.into_iter().max_by_key(|(_, progress)| progress.run.submission_order());
        return last.map(|(id, _)| id).ok_or_else(|| Failure::new("no runs in the last week"));
    };
    let matching: Vec<&RunId> =
        all.keys().filter(|id| !text.is_empty() && id.as_str().starts_with(text)).collect();
    match matching.as_slice() {
        [one] => Ok((*one).clone()),
        [] => Err(Failure::new(format!("run \"{text}\" not found; list runs with `muster run ls`"))),
        several => {
            let names: Vec<&str> = several.iter().map(|id| id.as_str()).collect();
            Err(Failure::new(format!("run ID \"{text}\" is ambiguous: it matches {}", names.join(", "))))
        }
    }
}

pub(super) async fn list_runs(client: &Client, format: Format) -> Result<(), Failure> {
    let all = read_runs(client).await?;
    if format == Format::Json {
        let documents: Vec<_> = all.iter().map(|(id, progress)| run_to_json(id, progress)).collect();
        jsonln!(serde_json::to_string_pretty(&documents)?);
        return Ok(());
    }
    let mut newest: Vec<(&RunId, &RunProgress)> = all.iter().collect();
    newest.sort_by_key(|(id, progress)| std::cmp::Reverse((progress.run.submission_order(), *id)));
    let row = |(id, progress): (&RunId, &RunProgress)| {
        let RunProgress { run, executions, .. } = progress;
        let count = |predicate: fn(&ExecutionRecord) -> bool| {
            executions.values().filter(|execution| predicate(execution)).count()
        };
        let done = count(|execution| execution.outcome.as_ref().is_some_and(|outcome| outcome.is_success()));
        let state = match (progress.is_finished(), run.stop_requested) {
            (_, true) => "stopped",
            (true, _) => "finished",
            (false, _) => "running",
        };
        let failed =
            count(|execution| execution.outcome.as_ref().is_some_and(|outcome| !outcome.is_success()));
        vec![
            id.to_string(),
            format!("{} ago", table::format_duration(run.since.age_seconds(wall_time()))),
            state.into(),
            format!("{done}/{}", run.machines.len()),
            if failed == 0 { String::new() } else { failed.to_string() },
            run.requested_by.clone(),
            run.command.join(" ").chars().take(60).collect(),
        ]
    };
    let rows: Vec<_> = newest.into_iter().map(row).collect();
    out!("{}", table::render(&["RUN", "STARTED", "STATE", "DONE", "FAILED", "BY", "COMMAND"], &rows));
    Ok(())
}

pub(super) fn run_to_json(id: &RunId, progress: &RunProgress) -> serde_json::Value {
    json!({
        "id": id,
        "run": progress.run,
        "over": progress.is_finished(),
        "obstacle": progress.blocked_reason,
        "machines": progress.executions,
    })
}
