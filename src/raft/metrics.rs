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
    pub flush_duration: Histogram,
    /// Time from an append until it is durable, in seconds.
    pub append_duration: Histogram,
    /// Number of appends per flush.
    pub appends_per_flush: Histogram,
    /// Total bytes of appended entries.
    pub log_bytes: IntCounter,
    /// Number of commands per applied batch.
    pub commands_per_batch: Histogram,
    /// Time to write a snapshot, in seconds.
    pub snapshot_save: Histogram,
    /// Time to load a received snapshot, in seconds.
    pub snapshot_install: Histogram,
    /// Number of times the log reached its disk limit.
    pub log_full_count: IntCounter,
    /// Number of snapshots being installed.
    pub snapshot_installs_in_progress: IntGauge,
    /// Time to apply a log entry to the keyspace, in seconds.
    pub apply_duration: Histogram,
    peers: PeerMetricFamilies,
}

#[derive(Debug)]
struct PeerMetricFamilies {
    round_trip: HistogramVec,
    send_failures: IntCounterVec,
    sent_bytes: IntCounterVec,
    received_bytes: IntCounterVec,
}

/// Counts the bytes of the messages on one peer connection. The default counts nothing; it is for connections with
/// nodes that are not members.
#[derive(Clone, Debug, Default)]
pub struct PeerTraffic(Option<(IntCounter, IntCounter)>);

impl PeerTraffic {
    pub fn count_sent(&self, bytes: usize) {
        self.0.iter().for_each(|(sent, _)| sent.inc_by(bytes as u64));
    }

    pub fn count_received(&self, bytes: usize) {
        self.0.iter().for_each(|(_, received)| received.inc_by(bytes as u64));
    }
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
            observe_duration(&self.round_trip, sent.elapsed());
        } else {
            self.failures.inc();
        }
    }
}

impl RaftLayerMetrics {
    pub fn new() -> prometheus::Result<Arc<Self>> {
        let registry = Registry::new();
        let r = &registry;
        Ok(Arc::new(Self {
            leader_changes: new_counter(r, "etcd_server_leader_changes_seen_total", "Leader changes seen.")?,
            flush_duration: new_duration_histogram(
                r,
                "etcd_disk_wal_fsync_duration_seconds",
                "Duration of Raft log flushes.",
                14,
            )?,
            append_duration: new_duration_histogram(
                r,
                "muster_disk_append_duration_seconds",
                "Time until a Raft log append is durable.",
                14,
            )?,
            appends_per_flush: new_size_histogram(
                r,
                "muster_disk_flush_appends",
                "Number of appends per Raft log flush.",
                8,
            )?,
            log_bytes: new_counter(
                r,
                "etcd_disk_wal_write_bytes_total",
                "Bytes of entries written to the Raft log.",
            )?,
            commands_per_batch: new_size_histogram(
                r,
                "muster_raft_batch_commands",
                "Number of commands per Raft log entry.",
                10,
            )?,
            snapshot_save: new_duration_histogram(
                r,
                "etcd_debugging_snap_save_total_duration_seconds",
                "Time taken to write a snapshot.",
                16,
            )?,
            snapshot_install: new_duration_histogram(
                r,
                "muster_snapshot_install_duration_seconds",
                "Time taken to load a received snapshot.",
                16,
            )?,
            log_full_count: new_counter(
                r,
                "muster_disk_writes_held_total",
                "Number of times the Raft log reached its disk limit and blocked writes until a snapshot completed.",
            )?,
            snapshot_installs_in_progress: new_gauge(
                r,
                "etcd_server_snapshot_apply_in_progress_total",
                "Received snapshots that are being loaded.",
            )?,
            apply_duration: new_duration_histogram(
                r,
                "etcd_disk_backend_commit_duration_seconds",
                "Time taken to apply a log entry to the keys.",
                14,
            )?,
            peers: register_peer_metrics(r)?,
            registry,
        }))
    }

    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    pub fn peer_traffic(&self, id: u64) -> PeerTraffic {
        let counter = |family: &IntCounterVec| family.with_label_values(&[&format!("{id:x}")]);
        PeerTraffic(Some((counter(&self.peers.sent_bytes), counter(&self.peers.received_bytes))))
    }

    pub fn peer_metrics(&self, id: u64) -> PeerMetrics {
        let to = format!("{id:x}");
        PeerMetrics {
            round_trip: self.peers.round_trip.with_label_values(&[&to]),
            failures: self.peers.send_failures.with_label_values(&[&to]),
        }
    }
}

fn register_peer_metrics(r: &Registry) -> prometheus::Result<PeerMetricFamilies> {
    let to = &["To"];
    let round_trip = duration_histogram_options(
        "etcd_network_peer_round_trip_time_seconds",
        "Round-trip time of AppendEntries requests.",
        14,
    )?;
    let send_failures =
        Opts::new("etcd_network_peer_sent_failures_total", "Messages to a member that failed or timed out.");
    let sent = Opts::new("etcd_network_peer_sent_bytes_total", "Bytes of messages to a member.");
    let received = Opts::new("etcd_network_peer_received_bytes_total", "Bytes of messages from a member.");
    Ok(PeerMetricFamilies {
        round_trip: register_metric(r, HistogramVec::new(round_trip, to)?)?,
        send_failures: register_metric(r, IntCounterVec::new(send_failures, to)?)?,
        sent_bytes: register_metric(r, IntCounterVec::new(sent, to)?)?,
        received_bytes: register_metric(r, IntCounterVec::new(received, &["From"])?)?,
    })
}

/// Registers a metric and returns it. Fails if its name is taken.
pub fn register_metric<T: Collector + Clone + 'static>(
    registry: &Registry,
    metric: T,
) -> prometheus::Result<T> {
    registry.register(Box::new(metric.clone()))?;
    Ok(metric)
}

pub fn new_counter(registry: &Registry, name: &str, help: &str) -> prometheus::Result<IntCounter> {
    register_metric(registry, IntCounter::new(name, help)?)
}

pub fn new_gauge(registry: &Registry, name: &str, help: &str) -> prometheus::Result<IntGauge> {
    register_metric(registry, IntGauge::new(name, help)?)
}

/// Returns histogram options with `bucket_count` buckets that double from 1 ms, as in etcd.
pub fn duration_histogram_options(
    name: &str,
    help: &str,
    bucket_count: usize,
) -> prometheus::Result<HistogramOpts> {
    Ok(HistogramOpts::new(name, help).buckets(exponential_buckets(0.001, 2.0, bucket_count)?))
}

fn new_duration_histogram(
    registry: &Registry,
    name: &str,
    help: &str,
    bucket_count: usize,
) -> prometheus::Result<Histogram> {
    register_metric(registry, Histogram::with_opts(duration_histogram_options(name, help, bucket_count)?)?)
}

fn new_size_histogram(
    registry: &Registry,
    name: &str,
    help: &str,
    bucket_count: usize,
) -> prometheus::Result<Histogram> {
    let buckets = exponential_buckets(1.0, 2.0, bucket_count)?;
    register_metric(registry, Histogram::with_opts(HistogramOpts::new(name, help).buckets(buckets))?)
}

/// Records a duration in seconds.
pub fn observe_duration(histogram: &Histogram, elapsed: Duration) {
    histogram.observe(elapsed.as_secs_f64());
}
