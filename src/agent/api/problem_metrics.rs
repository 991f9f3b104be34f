//! The cluster's [problems](muster_status::problems) as Prometheus metrics. They are read only when scraped.

use std::time::Duration;

use prometheus::{IntGaugeVec, Opts, Registry, TextEncoder};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use muster_base::clock::wall_time;
use muster_client::Client;
use muster_model::records::reboot::RebootGroup;
use muster_status::members::has_quorum;
use muster_status::problems::{Problem, ProblemKind, ProblemSeverity, ProblemSubject};
use muster_status::report::fetch::fetch_report;

/// Time for which scrapes share one reading of the cluster.
const MAX_CACHE_AGE: Duration = Duration::from_secs(5);
/// With the check of the quorum, this stays below Prometheus's default timeout of 10 s.
const READ_TIMEOUT: Duration = Duration::from_secs(6);
const MAX_PROBLEM_SERIES: usize = 1000;

#[derive(Default)]
pub(super) struct ProblemMetrics {
    cached: Mutex<Option<(Instant, String)>>,
}

impl ProblemMetrics {
    pub(crate) async fn text(&self, client: &Client) -> prometheus::Result<String> {
        let mut cached = self.cached.lock().await;
        if let Some((_, text)) = cached.as_ref().filter(|(read_at, _)| read_at.elapsed() < MAX_CACHE_AGE) {
            return Ok(text.clone());
        }
        let text = encode(&Box::pin(read_problems(client)).await)?;
        Ok(cached.insert((Instant::now(), text)).1.clone())
    }
}

async fn read_problems(client: &Client) -> Vec<Problem> {
    let only = |id: &str, kind| vec![Problem::new(id, kind, ProblemSubject::Store, "", "")];
    if !has_quorum(client).await.unwrap_or_else(|error| !error.is_unavailable()) {
        return only("quorum", ProblemKind::NoQuorum);
    }
    match timeout(READ_TIMEOUT, fetch_report(client, &RebootGroup::default())).await {
        Ok(report) => report.problems(wall_time()),
        Err(_) => only("read/cluster", ProblemKind::ReadFailed),
    }
}

fn encode(problems: &[Problem]) -> prometheus::Result<String> {
    let counts = IntGaugeVec::new(
        Opts::new("muster_problems", "Number of the cluster's problems, by severity."),
        &["severity"],
    )?;
    let series = IntGaugeVec::new(
        Opts::new("muster_problem", "1 for each problem of the cluster."),
        &["id", "kind", "severity"],
    )?;
    for severity in ProblemSeverity::ALL {
        let count = problems.iter().filter(|problem| problem.severity == severity).count();
        counts.with_label_values(&[severity.name().as_str()]).set(count.try_into().unwrap_or(i64::MAX));
    }
    for Problem { id, kind, severity, .. } in problems.iter().take(MAX_PROBLEM_SERIES) {
        series.with_label_values(&[id.as_str(), kind.name().as_str(), severity.name().as_str()]).set(1);
    }
    let registry = Registry::new();
    registry.register(Box::new(counts))?;
    registry.register(Box::new(series))?;
    TextEncoder::new().encode_to_string(&registry.gather())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_lists_the_metrics() {
        let problem = Problem::new("quorum", ProblemKind::NoQuorum, ProblemSubject::Store, "", "");
        muster_base::manual::assert_metrics_table("Problems", &encode(&[problem]).unwrap());
    }
}
