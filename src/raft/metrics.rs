//! Prometheus metrics of Raft and its storage. Metrics that etcd also has use etcd's names.
//!
//! Labels are resolved in advance, so recording costs only a few atomic additions.

use std::sync::Arc;
use std::time::{Duration, Instant};

use prometheus::core::Collector;
use prometheus::{
    Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, Opts, Registry,
    exponential_buckets,
};

/// Metrics of the Raft layer, and the registry that it shares with other layers.
#[derive(Debug)]
pub struct RaftLayerMetrics {
    registry: Registry,
    pub leader_changes: IntCounter,
    /// Duration of each log flush, in seconds.
    pub flush: Histogram,
    /// Time from an append until it is durable, in seconds.
    pub append: Histogram,
    /// Number of appends per flush.
    pub flush_appends: Histogram,
    /// Total bytes of appended entries.
    pub log_bytes: IntCounter,
    /// Number of commands per applied batch.
    pub batch_commands: Histogram,
    /// Time to write a snapshot, in seconds.
    pub snapshot_save: Histogram,
    /// Time to load a received snapshot, in seconds.
    pub snapshot_install: Histogram,
    /// Number of times the log reached its disk limit.
    pub log_full: IntCounter,
    /// Number of snapshots being installed.
    pub installing: IntGauge,
    round_trip: HistogramVec,
    send_failures: IntCounterVec,
}

/// Increments a gauge and decrements it on drop, so the gauge stays correct if a task is cancelled.
#[derive(Debug)]
pub struct GaugeGuard<'a>(&'a IntGauge);

impl<'a> GaugeGuard<'a> {
    pub fn new(gauge: &'a IntGauge) -> Self {
        gauge.inc();
        Self(gauge)
    }
}

impl Drop for GaugeGuard<'_> {
    fn drop(&mut self) {
        self.0.dec();
    }
}

#[derive(Clone, Debug)]
pub struct PeerMetrics {
    /// AppendEntries round-trip time, in seconds.
    pub round_trip: Histogram,
    /// Messages that could not be delivered or were not answered in time.
    pub failures: IntCounter,
}

impl PeerMetrics {
    /// Records the outcome of an AppendEntries that was sent at `sent`.
    pub fn record(&self, sent: Instant, answered: bool) {
        if answered {
            observe(&self.round_trip, sent.elapsed());
        } else {
            self.failures.inc();
        }
    }
}

impl RaftLayerMetrics {
    pub fn new() -> prometheus::Result<Arc<Self>> {
        let registry = Registry::new();
        let r = &registry;
        let (round_trip, send_failures) = peer_metrics(r)?;
        Ok(Arc::new(Self {
            leader_changes: counter(
                r,
                "etcd_server_leader_changes_seen_total",
                "Leaders that were seen to come.",
            )?,
            flush: seconds(
                r,
                "etcd_disk_wal_fsync_duration_seconds",
                "How long flushes of raft's log took.",
                14,
            )?,
            append: seconds(
                r,
                "muster_disk_append_duration_seconds",
                "From an append to raft's log until it was durable.",
                14,
            )?,
            flush_appends: sizes(r, "muster_disk_flush_appends", "Appends that one flush made durable.", 8)?,
            log_bytes: counter(
                r,
                "etcd_disk_wal_write_bytes_total",
                "Bytes of entries written to raft's log.",
            )?,
            batch_commands: sizes(r, "muster_raft_batch_commands", "Commands in one entry of the log.", 10)?,
            snapshot_save: seconds(
                r,
                "etcd_debugging_snap_save_total_duration_seconds",
                "How long writing snapshots took.",
                16,
            )?,
            snapshot_install: seconds(
                r,
                "muster_snapshot_install_duration_seconds",
                "How long loading received snapshots took.",
                16,
            )?,
            log_full: counter(
                r,
                "muster_disk_writes_held_total",
                "Times that writers had to wait until a snapshot made room for the log.",
            )?,
            installing: gauge(
                r,
                "etcd_server_snapshot_apply_in_progress_total",
                "Received snapshots that are being loaded.",
            )?,
            round_trip,
            send_failures,
            registry,
        }))
    }

    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    pub fn peer(&self, id: u64) -> PeerMetrics {
        let to = format!("{id:x}");
        PeerMetrics {
            round_trip: self.round_trip.with_label_values(&[&to]),
            failures: self.send_failures.with_label_values(&[&to]),
        }
    }
}

/// Registers the per-peer round-trip histogram and failure counter.
fn peer_metrics(r: &Registry) -> prometheus::Result<(HistogramVec, IntCounterVec)> {
    let to = &["To"];
    let round_trip =
        duration("etcd_network_peer_round_trip_time_seconds", "From an AppendEntries to its answer.", 14)?;
    let send_failures = Opts::new(
        "etcd_network_peer_sent_failures_total",
        "Messages to a member that were not delivered or not answered in time.",
    );
    Ok((
        registered(r, HistogramVec::new(round_trip, to)?)?,
        registered(r, IntCounterVec::new(send_failures, to)?)?,
    ))
}

/// Registers a metric and returns it. Fails if its name is taken.
pub fn registered<T: Collector + Clone + 'static>(registry: &Registry, figure: T) -> prometheus::Result<T> {
    registry.register(Box::new(figure.clone()))?;
    Ok(figure)
}

/// Creates and registers a counter.
pub fn counter(registry: &Registry, name: &str, help: &str) -> prometheus::Result<IntCounter> {
    registered(registry, IntCounter::new(name, help)?)
}

/// Creates and registers a gauge.
pub fn gauge(registry: &Registry, name: &str, help: &str) -> prometheus::Result<IntGauge> {
    registered(registry, IntGauge::new(name, help)?)
}

/// Returns histogram options with `count` buckets that double from 1 ms, as in etcd.
pub fn duration(name: &str, help: &str, count: usize) -> prometheus::Result<HistogramOpts> {
    Ok(HistogramOpts::new(name, help).buckets(exponential_buckets(0.001, 2.0, count)?))
}

fn seconds(registry: &Registry, name: &str, help: &str, count: usize) -> prometheus::Result<Histogram> {
    registered(registry, Histogram::with_opts(duration(name, help, count)?)?)
}

fn sizes(registry: &Registry, name: &str, help: &str, count: usize) -> prometheus::Result<Histogram> {
    let buckets = exponential_buckets(1.0, 2.0, count)?;
    registered(registry, Histogram::with_opts(HistogramOpts::new(name, help).buckets(buckets))?)
}

/// Records a duration in seconds.
pub fn observe(histogram: &Histogram, took: Duration) {
    histogram.observe(took.as_secs_f64());
}
