//! Derives the progress of a `muster unit run-now` request from the cluster state.

use muster_base::ids::UnitName;
use muster_cluster::ClusterView;
use muster_cluster::view::job_status::{job_state, result_text, run_machine_name};
use muster_model::records::job::FinishedRun;

/// Progress of a `run-now` request. The strings are status messages.
#[derive(Debug, PartialEq, Eq)]
pub enum RunNowProgress {
    Pending(String),
    /// No machine is eligible.
    Blocked(String),
    /// The run has started, or is waiting for a retry or a condition.
    Started(String),
    Finished(FinishedRun),
    Withdrawn,
}

/// Returns the progress of a `muster unit run-now` request. `request` is the generation of the unit record that the
/// command wrote.
pub fn run_now_progress(view: &ClusterView, unit: &UnitName, request: u64) -> RunNowProgress {
    let Some(record) = view.units.get(unit) else { return RunNowProgress::Withdrawn };
    let job = job_state(view, unit).cloned().unwrap_or_default();
    // One run serves all requests that were made before it started.
    let serves = |run_now: Option<u64>| run_now >= Some(request);
    if let Some(run) = job.current.as_ref().filter(|run| serves(run.start.cause.run_now)) {
        return RunNowProgress::Started(format!("running on {}", run_machine_name(&run.start)));
    }
    let last = job.history.iter().rfind(|run| serves(run.start.cause.run_now));
    match last {
        Some(run) if job.repeat.as_ref().is_some_and(|repeat| serves(repeat.cause.run_now)) => {
            return RunNowProgress::Started(format!("{}; it will be repeated", result_text(run)));
        }
        Some(run) => return RunNowProgress::Finished(run.clone()),
        None => {}
    }
    if record.generation > request && record.run_now != Some(record.generation) && !serves(job.run_now) {
        return RunNowProgress::Withdrawn;
    }
    if let Some(reason) = view.placements.get(unit).and_then(|it| it.conditions.as_ref()?.wait_reason()) {
        return RunNowProgress::Started(format!("the run waits: {reason}"));
    }
    match view.placements.get(unit).map(|placement| (placement, placement.machine.as_ref())) {
        Some((placement, None)) if placement.unit_generation >= request => {
            RunNowProgress::Blocked(placement.reason.clone())
        }
        Some((_, Some(id))) => RunNowProgress::Pending(format!("waiting for {}", view.machine_name(id))),
        _ => RunNowProgress::Pending("waiting to be placed".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: &str = r#""number":1,"machine":"m1","hostname":"one","started":"2026-01-31T12:00:00Z""#;

    fn progress(generation: u64, job: &str) -> RunNowProgress {
        let units = format!(
            r#"{{"a.service":{{"hash":"h","options":{{"job":{{"schedule":["daily"]}}}},"desired":"launched","generation":{generation},"run_now":5}}}}"#
        );
        let placements = format!(
            r#"{{"a.service":{{"machine":"m1","generation":7,"reason":"","since":"","job":{{{job}}}}}}}"#
        );
        let view = ClusterView {
            units: serde_json::from_str(&units).unwrap(),
            placements: serde_json::from_str(&placements).unwrap(),
            ..ClusterView::default()
        };
        run_now_progress(&view, &"a.service".parse().unwrap(), 5)
    }

    #[test]
    fn request_ends_with_its_own_last_run() {
        let history = |run_now: u64| {
            format!(r#""history":[{{{START},"run_now":{run_now},"seconds":1,"outcome":"failed","exit":3}}]"#)
        };
        assert_eq!(progress(5, &history(4)), RunNowProgress::Pending("waiting for m1".into()));
        assert_eq!(progress(6, &history(4)), RunNowProgress::Withdrawn);
        assert!(matches!(progress(6, &history(5)), RunNowProgress::Finished(run) if run.exit == Some(3)));
        let repeat = r#""repeat":{"run_now":5,"not_before":"2026-01-31T12:00:02Z","request":5}"#;
        std::assert_matches!(progress(5, &format!("{},{repeat}", history(5))), RunNowProgress::Started(_));
    }
}
