//! `muster unit runs` and `muster unit run-now`.

use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep_until};

use muster_base::clock::wall_time;
use muster_base::ids::UnitName;
use muster_client::Client;
use muster_cluster::view::job_status::{
    job_state, next_run_text, result_text, run_cause_text, run_machine_name,
};
use muster_cluster::{ClusterView, LiveClusterView, Scope};
use muster_loader::unit_name;
use muster_model::records::job::{FinishedRun, JobState, RunOutcome, RunStartInfo};
use muster_ops::Plan;
use muster_ops::{require_job, run_now_change};
use muster_status::run_now::{RunNowProgress, run_now_progress};

use super::change::caller;
use super::wait::{DEFAULT_TIMEOUT, INTERRUPTED_EXIT_STATUS, no_scheduler_hint};
use crate::arguments::shown_unit;
use crate::terminal::status_lines::StatusLines;
use crate::terminal::table::{self, format_duration};
use crate::{Failure, Format};

/// Time for which `run-now` waits for the result once the run has started.
const DEFAULT_RUN_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// Shells report a process killed by a signal as this value plus the signal number.
const SIGNAL_EXIT_STATUS_OFFSET: i32 = 128;

#[derive(clap::Args, Debug)]
pub(super) struct ListJobRunsArgs {
    /// Name of a service with Schedule=
    #[arg(value_name = "UNIT")]
    unit: String,
}

#[derive(clap::Args, Debug)]
pub(super) struct RunNowArgs {
    /// Name of a service with Schedule=
    #[arg(value_name = "UNIT")]
    unit: String,

    /// Do not wait for the result
    #[arg(long)]
    no_block: bool,

    /// How long to wait for the result, such as 5m [default: 90s for the start, 24h for the result]
    #[arg(long, value_parser = humantime::parse_duration, value_name = "TIME", conflicts_with = "no_block")]
    wait: Option<Duration>,
}

pub(super) async fn list_runs(
    client: &Client,
    args: &ListJobRunsArgs,
    format: Format,
) -> Result<(), Failure> {
    let unit = unit_name(&shown_unit(client, &args.unit).await?)?;
    let view = ClusterView::load_scope(client, Scope::units([&unit])).await?;
    let record = require_job(&view, &unit)?;
    let job = job_state(&view, &unit).cloned().unwrap_or_default();
    if format == Format::Json {
        let (schedule, next) = (&record.options.job.schedule, job.next_due());
        let document = json!({
            "unit": unit, "schedule": schedule, "next": next, "current": job.current, "runs": job.history,
        });
        jsonln!(serde_json::to_string_pretty(&document)?);
        return Ok(());
    }
    if job.history.is_empty() && job.current.is_none() {
        outln!("{unit} has not run yet");
    } else {
        out!("{}", runs_table(&job, format));
    }
    outln!("{}", next_run_text(&view, &unit, wall_time()));
    Ok(())
}

/// Formats a job's runs as a table, oldest first. Shows the last output line of each run, or all lines with `-o wide`.
fn runs_table(job: &JobState, format: Format) -> String {
    let row = |start: &RunStartInfo, seconds: u64, result: String, output: Option<&String>| {
        let (number, started) = (start.number.to_string(), start.started.to_string());
        let output = output.cloned().unwrap_or_default();
        vec![
            number,
            started,
            run_machine_name(start),
            format_duration(seconds),
            run_cause_text(start),
            result,
            output,
        ]
    };
    let is_wide = format == Format::Extended;
    let finished =
        job.history.iter().map(|run| row(&run.start, run.seconds, result_text(run), run.log.last()));
    let current = job
        .current
        .iter()
        .map(|run| row(&run.start, run.start.started.age_seconds(wall_time()), "running".into(), None));
    let rows: Vec<Vec<String>> = finished.chain(current).collect();
    let header = ["RUN", "STARTED", "MACHINE", "TOOK", "CAUSE", "RESULT", "LAST LINE"];
    if !is_wide {
        return table::render(&header, &rows);
    }
    let without_output: Vec<Vec<String>> = rows.iter().map(|row| row[..row.len() - 1].to_vec()).collect();
    let mut lines = table::render_lines(&header[..header.len() - 1], &without_output, None);
    for (line, run) in lines.iter_mut().skip(1).zip(&job.history) {
        line.extend(run.log.iter().map(|output| format!("    {output}\n")));
    }
    lines.concat()
}

pub(super) async fn run_now(client: &Client, args: &RunNowArgs, format: Format) -> Result<(), Failure> {
    let unit = unit_name(&args.unit)?;
    let plan =
        Plan::all_or_nothing(client, vec![run_now_change(client, &unit).await?], caller(false)).await?;
    let request = plan.apply_one(client).await?.generation();
    if args.no_block {
        errln!("{unit}: run requested; `muster unit runs {unit}` shows the result");
        return Ok(());
    }
    let run = wait_for_run(client, &unit, request, args.wait).await?;
    let summary = format!(
        "{unit}: run {} on {} after {}: {}",
        run.start.number,
        run_machine_name(&run.start),
        format_duration(run.seconds),
        result_text(&run)
    );
    if format == Format::Json {
        jsonln!(serde_json::to_string_pretty(&run)?);
    } else {
        for line in &run.log {
            outln!("    {line}");
        }
    }
    match exit_status(&run) {
        0 if format == Format::Json => {}
        0 => outln!("{summary}"),
        status => return Err(Failure::with_code(status, summary)),
    }
    Ok(())
}

/// Returns the exit status that a shell would report for the run, or 1 if the run failed without one.
fn exit_status(run: &FinishedRun) -> u8 {
    let status = run.exit.or(run.signal.map(|signal| signal.saturating_add(SIGNAL_EXIT_STATUS_OFFSET)));
    let status = status.and_then(|status| u8::try_from(status).ok()).unwrap_or(1);
    if run.outcome == RunOutcome::Succeeded { 0 } else { status.max(1) }
}

async fn wait_for_run(
    client: &Client,
    unit: &UnitName,
    request: u64,
    timeout: Option<Duration>,
) -> Result<FinishedRun, Failure> {
    let (mut live, mut lines, began) = (LiveClusterView::open(client), StatusLines::new(), Instant::now());
    let (mut status, mut default_timeout) = ("no response from the store".to_string(), DEFAULT_TIMEOUT);
    let continues = format!("the request stays in effect; `muster unit runs {unit}` shows the result");
    let result = loop {
        tokio::select! {
            () = live.changed() => {}
            _ = tokio::signal::ctrl_c() => {
                break Err(Failure::with_code(INTERRUPTED_EXIT_STATUS, format!("interrupted; {continues}")));
            }
            () = sleep_until(began + timeout.unwrap_or(default_timeout)) => {
                let hint = no_scheduler_hint(client).await;
                break Err(Failure::new(format!("{unit}: timed out: {status}{hint}; {continues}")));
            }
        }
        let Some(view) = live.view() else { continue };
        status = match run_now_progress(&view, unit, request) {
            RunNowProgress::Finished(run) => break Ok(run),
            RunNowProgress::Withdrawn => {
                break Err(Failure::new(format!(
                    "{unit}: no result: another client changed or destroyed the job"
                )));
            }
            RunNowProgress::Blocked(reason) if timeout.is_none() => {
                break Err(Failure::new(format!("{unit} cannot be placed: {reason}; {continues}")));
            }
            RunNowProgress::Pending(status) | RunNowProgress::Blocked(status) => status,
            RunNowProgress::Started(status) => {
                default_timeout = DEFAULT_RUN_TIMEOUT;
                status
            }
        };
        lines.clear();
        lines.show(std::iter::once(format!("{unit}: {status}")));
    };
    lines.clear();
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: &str = r#""number":1,"machine":"m1","hostname":"one","started":"2026-01-31T12:00:00Z""#;

    #[test]
    fn only_a_successful_run_exits_with_zero() {
        for (fields, expected) in [
            (r#""outcome":"succeeded","exit":0"#, 0),
            (r#""outcome":"failed","signal":9"#, 137),
            (r#""outcome":"failed","exit":0"#, 1),
            (r#""outcome":"stopped""#, 1),
        ] {
            let run = serde_json::from_str(&format!(r#"{{{START},"seconds":1,{fields}}}"#)).unwrap();
            assert_eq!(exit_status(&run), expected, "{fields}");
        }
    }
}
