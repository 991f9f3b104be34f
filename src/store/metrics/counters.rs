//! Prometheus counters for keys, watches and proposals. Metrics that etcd also has use etcd's names.

use std::sync::Arc;

use prometheus::{IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry};

use muster_keyspace::{AppliedChange, Command, EventAction};
use muster_raft::metrics::{new_counter, new_gauge, register_metric};

use super::gauges::StoreGauges;
use crate::metrics::http::HttpMetrics;
use crate::metrics::v3::V3Metrics;

/// The store's metrics. Recording costs a few atomic additions.
#[derive(Debug)]
pub(crate) struct StoreMetrics {
    pub http: HttpMetrics,
    pub v3: Arc<V3Metrics>,
    /// Gauges that are updated at scrape time.
    pub gauges: StoreGauges,
    /// Numbers of successful and failed `/health` checks.
    pub health_checks: OutcomeCounters,
    pub probes: ProbeMetrics,
    pub proposals_pending: IntGauge,
    /// Writes that failed for lack of a leader or quorum, or because of overload.
    pub proposals_failed: IntCounter,
    /// Linearizable reads that failed.
    pub reads_failed: IntCounter,
    /// Non-recursive reads.
    pub gets: OutcomeCounters,
    pub recursive_gets: OutcomeCounters,
    pub expired_keys: IntCounter,
    pub watch_requests: IntCounter,
    /// Watches that were not accepted because there were too many.
    pub watches_refused: IntCounter,
    /// Number of events delivered to watchers as they happened. Events replayed from the history are not counted.
    pub events_sent: IntCounter,
    /// Number of times the queue of undelivered watch events overflowed. Watchers then read the missed events from the
    /// history.
    pub fanout_overflows: IntCounter,
    /// Watches closed because the client stopped reading.
    pub watches_stalled: IntCounter,
    /// Number of watches that were closed because events they still needed had been dropped from the history.
    pub watches_closed_by_history_loss: IntCounter,
    writes: [OutcomeCounters; WRITE_ACTIONS.len()],
}

#[derive(Debug)]
pub(crate) struct OutcomeCounters {
    success: IntCounter,
    failure: IntCounter,
}

impl OutcomeCounters {
    pub(crate) fn count(&self, succeeded: bool) {
        if succeeded { self.success.inc() } else { self.failure.inc() }
    }
}

/// Results of the checks of `/livez` and `/readyz`.
#[derive(Debug)]
pub(crate) struct ProbeMetrics {
    last_results: IntGaugeVec,
    totals: IntCounterVec,
}

impl ProbeMetrics {
    fn new(r: &Registry) -> prometheus::Result<Self> {
        let last_results = Opts::new("etcd_server_healthcheck", "1 if a probe's check last succeeded.");
        let totals = Opts::new("etcd_server_healthchecks_total", "Checks of probes, by result.");
        Ok(Self {
            last_results: register_metric(r, IntGaugeVec::new(last_results, &["type", "name"])?)?,
            totals: register_metric(r, IntCounterVec::new(totals, &["type", "name", "status"])?)?,
        })
    }

    pub(crate) fn record(&self, probe: &str, check: &str, succeeded: bool) {
        self.last_results.with_label_values(&[probe, check]).set(succeeded.into());
        self.totals.with_label_values(&[probe, check, if succeeded { "success" } else { "error" }]).inc();
    }
}

/// Values of the `action` label for writes, as in etcd.
const WRITE_ACTIONS: [&str; 6] = ["set", "create", "update", "compareAndSwap", "delete", "compareAndDelete"];

fn write_action_index(command: &Command) -> Option<usize> {
    let name = match command {
        Command::Set { .. } => EventAction::Set,
        Command::Create { .. } | Command::CreateInOrder { .. } => EventAction::Create,
        Command::Update { .. } => EventAction::Update,
        Command::CompareAndSwap { .. } => EventAction::CompareAndSwap,
        Command::Delete { .. } => EventAction::Delete,
        Command::CompareAndDelete { .. } => EventAction::CompareAndDelete,
        // Commands that write no key are not counted.
        _ => return None,
    };
    WRITE_ACTIONS.iter().position(|kind| *kind == name.as_str())
}

impl StoreMetrics {
    pub(crate) fn new(r: &Registry) -> prometheus::Result<Arc<Self>> {
        let closed_watches =
            register_counter_vec(r, "muster_watch_closed_total", "Watches closed by this node.", "reason")?;
        let reads = register_outcome_counters(
            r,
            "etcd_debugging_store_reads",
            "Key reads served by this node, by action.",
            "key reads",
        )?;
        let writes = register_outcome_counters(
            r,
            "etcd_debugging_store_writes",
            "Writes applied by this node, by action.",
            "writes",
        )?;
        let for_action = |pair: &[IntCounterVec; 2], kind: &str| OutcomeCounters {
            success: pair[0].with_label_values(&[kind]),
            failure: pair[1].with_label_values(&[kind]),
        };
        Ok(Arc::new(Self {
            http: HttpMetrics::new(r)?,
            v3: V3Metrics::new(r)?,
            gauges: StoreGauges::new(r)?,
            health_checks: OutcomeCounters {
                success: new_counter(r, "etcd_server_health_success", "Successful health checks.")?,
                failure: new_counter(r, "etcd_server_health_failures", "Failed health checks.")?,
            },
            probes: ProbeMetrics::new(r)?,
            proposals_pending: new_gauge(
                r,
                "etcd_server_proposals_pending",
                "Writes waiting for their result.",
            )?,
            proposals_failed: new_counter(
                r,
                "etcd_server_proposals_failed_total",
                "Writes that timed out without a result.",
            )?,
            reads_failed: new_counter(
                r,
                "etcd_server_read_indexes_failed_total",
                "Linearizable reads that timed out.",
            )?,
            gets: for_action(&reads, "get"),
            recursive_gets: for_action(&reads, "getRecursive"),
            expired_keys: new_counter(r, "etcd_debugging_store_expires_total", "Number of expired keys.")?,
            watch_requests: new_counter(r, "etcd_debugging_store_watch_requests_total", "Watch requests.")?,
            watches_refused: new_counter(
                r,
                "muster_watch_refused_total",
                "Watches refused at the max_watchers limit.",
            )?,
            events_sent: new_counter(r, "muster_watch_events_total", "Events delivered live to watchers.")?,
            fanout_overflows: new_counter(
                r,
                "muster_watch_skipped_total",
                "Overflows of the watch event queue, after which watchers resume from the history.",
            )?,
            watches_stalled: closed_watches.with_label_values(&["stalled"]),
            watches_closed_by_history_loss: closed_watches.with_label_values(&["cleared"]),
            writes: WRITE_ACTIONS.map(|kind| for_action(&writes, kind)),
        }))
    }

    /// Counts the writes and expiries of an applied batch.
    pub(crate) fn record_applied<'a>(
        &self,
        results: impl Iterator<Item = (&'a Command, bool)>,
        changes: &[AppliedChange],
    ) {
        for (command, succeeded) in results {
            self.v3.record_applied(command);
            if let Some(kind) = write_action_index(command) {
                self.writes[kind].count(succeeded);
            }
        }
        let expired = changes.iter().filter(|change| change.event.action == EventAction::Expire).count();
        self.expired_keys.inc_by(expired as u64);
    }
}

fn register_counter_vec(
    registry: &Registry,
    name: &str,
    help: &str,
    label: &str,
) -> prometheus::Result<IntCounterVec> {
    register_metric(registry, IntCounterVec::new(Opts::new(name, help), &[label])?)
}

/// Registers a success and a failure counter, both labelled by `action`.
fn register_outcome_counters(
    registry: &Registry,
    name: &str,
    help: &str,
    operation: &str,
) -> prometheus::Result<[IntCounterVec; 2]> {
    let succeeded = register_counter_vec(registry, &format!("{name}_total"), help, "action")?;
    let failed = register_counter_vec(
        registry,
        &format!("{name}_failed_total"),
        &format!("Failed {operation}, by action."),
        "action",
    )?;
    Ok([succeeded, failed])
}
