//! Prometheus counters for keys, watches and proposals. Metrics that etcd also has use etcd's names.

use std::sync::Arc;

use prometheus::{IntCounter, IntCounterVec, IntGauge, Opts, Registry};

use super::gauges::StoreGauges;
use crate::keyspace::{AppliedChange, Command, EventAction};
use crate::raft::metrics::{counter, gauge, registered};
use crate::store::http::HttpMetrics;

/// The store's metrics. Recording costs a few atomic additions.
#[derive(Debug)]
pub struct StoreMetrics {
    pub http: HttpMetrics,
    /// Gauges that are updated at scrape time.
    pub gauges: StoreGauges,
    /// Checks of this node's health.
    pub health: OutcomeCounters,
    /// Writes that wait for their result.
    pub pending: IntGauge,
    /// Writes that failed for lack of a leader or quorum, or because of overload.
    pub failed: IntCounter,
    /// Linearizable reads that failed.
    pub reads_failed: IntCounter,
    /// Non-recursive reads.
    pub gets: OutcomeCounters,
    pub recursive_gets: OutcomeCounters,
    /// Expired keys.
    pub expires: IntCounter,
    pub watch_requests: IntCounter,
    /// Watches that were not accepted because there were too many.
    pub watches_refused: IntCounter,
    /// Events delivered to watchers directly, not from the history.
    pub events_sent: IntCounter,
    /// Overflows of the fan-out queue, after which watchers continued from the history.
    pub skipped: IntCounter,
    /// Watches closed because the client stopped reading.
    pub stalled: IntCounter,
    /// Watches closed because their next events had left the history.
    pub cleared: IntCounter,
    writes: [OutcomeCounters; WRITE_ACTIONS.len()],
}

#[derive(Debug)]
pub struct OutcomeCounters {
    success: IntCounter,
    failure: IntCounter,
}

impl OutcomeCounters {
    pub fn count(&self, good: bool) {
        if good { self.success.inc() } else { self.failure.inc() }
    }
}

/// Values of the `action` label for writes, as in etcd.
const WRITE_ACTIONS: [&str; 6] = ["set", "create", "update", "compareAndSwap", "delete", "compareAndDelete"];

fn kind(command: &Command) -> Option<usize> {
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
    pub fn new(r: &Registry) -> prometheus::Result<Arc<Self>> {
        let slow = labelled(r, "muster_watch_closed_total", "Watches closed by this node.", "reason")?;
        let reads =
            pair(r, "etcd_debugging_store_reads", "Reads of keys from this node, by kind.", "reads of keys")?;
        let writes =
            pair(r, "etcd_debugging_store_writes", "Writes applied by this node, by kind.", "writes")?;
        let of = |pair: &[IntCounterVec; 2], kind: &str| OutcomeCounters {
            success: pair[0].with_label_values(&[kind]),
            failure: pair[1].with_label_values(&[kind]),
        };
        Ok(Arc::new(Self {
            http: HttpMetrics::new(r)?,
            gauges: StoreGauges::new(r)?,
            health: OutcomeCounters {
                success: counter(r, "etcd_server_health_success", "Checks that found this node healthy.")?,
                failure: counter(r, "etcd_server_health_failures", "Checks that found it not healthy.")?,
            },
            pending: gauge(r, "etcd_server_proposals_pending", "Writes that wait for their result.")?,
            failed: counter(r, "etcd_server_proposals_failed_total", "Writes that got no result in time.")?,
            reads_failed: counter(
                r,
                "etcd_server_read_indexes_failed_total",
                "Linearizable reads that were not possible in time.",
            )?,
            gets: of(&reads, "get"),
            recursive_gets: of(&reads, "getRecursive"),
            expires: counter(r, "etcd_debugging_store_expires_total", "Keys that ran out.")?,
            watch_requests: counter(r, "etcd_debugging_store_watch_requests_total", "Watches asked for.")?,
            watches_refused: counter(
                r,
                "muster_watch_refused_total",
                "Watches not accepted because there were too many.",
            )?,
            events_sent: counter(
                r,
                "muster_watch_events_total",
                "Times that a watcher was told of an event live.",
            )?,
            skipped: counter(
                r,
                "muster_watch_skipped_total",
                "Times that too much waited to be told: watchers went on from the history.",
            )?,
            stalled: slow.with_label_values(&["stalled"]),
            cleared: slow.with_label_values(&["cleared"]),
            writes: WRITE_ACTIONS.map(|kind| of(&writes, kind)),
        }))
    }

    /// Counts the writes and expiries of an applied batch.
    pub fn applied<'a>(&self, results: impl Iterator<Item = (&'a Command, bool)>, changes: &[AppliedChange]) {
        for (command, good) in results {
            if let Some(kind) = kind(command) {
                self.writes[kind].count(good);
            }
        }
        let expired = changes.iter().filter(|change| change.event.action == EventAction::Expire).count();
        self.expires.inc_by(expired as u64);
    }
}

fn labelled(registry: &Registry, name: &str, help: &str, label: &str) -> prometheus::Result<IntCounterVec> {
    registered(registry, IntCounterVec::new(Opts::new(name, help), &[label])?)
}

/// Registers a success and a failure counter, both labelled by `action`.
fn pair(registry: &Registry, name: &str, help: &str, what: &str) -> prometheus::Result<[IntCounterVec; 2]> {
    let good = labelled(registry, &format!("{name}_total"), help, "action")?;
    let bad =
        labelled(registry, &format!("{name}_failed_total"), &format!("Refused {what}, by kind."), "action")?;
    Ok([good, bad])
}
