//! Metrics of the v3 API, under etcd's names.

use std::sync::Arc;
use std::time::Instant;

use prometheus::{HistogramVec, IntCounter, IntCounterVec, IntGauge, Opts, Registry};

use muster_keyspace::Command;
use muster_keyspace::v3::{V3Request, V3State};
use muster_proto::Code;
use muster_raft::metrics::{
    duration_histogram_options, new_counter, new_gauge, observe_duration, register_metric,
};

/// Values of the `grpc_code` label, by code.
const CODE_LABELS: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// Category of a v3 call. Each category has its own limit on concurrent calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallLimitCategory {
    Short,
    LongRunning,
    /// Health checks and logins, which need no credentials. They have their own concurrency limit, so that they cannot
    /// crowd out other calls.
    Anonymous,
}

#[derive(Debug)]
pub(crate) struct V3Metrics {
    started: IntCounterVec,
    handled: IntCounterVec,
    durations: HistogramVec,
    short_calls: IntGauge,
    long_running_calls: IntGauge,
    anonymous_calls: IntGauge,
    pub(crate) received_bytes: IntCounter,
    sent_bytes: IntCounter,
    pub(crate) ranges: IntCounter,
    puts: IntCounter,
    deletes: IntCounter,
    txns: IntCounter,
    leases_granted: IntCounter,
    leases_renewed: IntCounter,
    leases_revoked: IntCounter,
    pub(crate) watch_streams: IntGauge,
    pub(crate) watchers: IntGauge,
    pub(crate) events: IntCounter,
    pub(crate) watch_overflows: IntCounter,
    revision: IntGauge,
    compact_revision: IntGauge,
    keys: IntGauge,
    leases: IntGauge,
    alarms: IntGauge,
    size: IntGauge,
    size_in_use: IntGauge,
    history_size: IntGauge,
    quota: IntGauge,
}

impl V3Metrics {
    pub(crate) fn new(r: &Registry) -> prometheus::Result<Arc<Self>> {
        let counter = |name, help| new_counter(r, name, help);
        let gauge = |name, help| new_gauge(r, name, help);
        let labels = ["grpc_type", "grpc_service", "grpc_method", "grpc_code"];
        let by_method = |name: &str, help: &str, labels: &[&str]| {
            register_metric(r, IntCounterVec::new(Opts::new(name, help), labels)?)
        };
        let started = by_method("grpc_server_started_total", "v3 calls started.", &labels[..3])?;
        let handled = by_method("grpc_server_handled_total", "v3 calls completed, by result.", &labels)?;
        // etcd's dashboard shows open streams as the difference of these series, so both must exist.
        for (service, method) in [("etcdserverpb.Watch", "Watch"), ("etcdserverpb.Lease", "LeaseKeepAlive")] {
            started.with_label_values(&["bidi_stream", service, method]);
            handled.with_label_values(&["bidi_stream", service, method, "OK"]);
        }
        let durations =
            duration_histogram_options("grpc_server_handling_seconds", "Duration of v3 calls.", 14)?;
        Ok(Arc::new(Self {
            started,
            handled,
            durations: register_metric(r, HistogramVec::new(durations, &labels[..3])?)?,
            short_calls: gauge("muster_v3_calls", "v3 calls in progress, except streams and waits.")?,
            long_running_calls: gauge(
                "muster_v3_streams",
                "Open v3 streams and waits for locks or elections.",
            )?,
            anonymous_calls: gauge("muster_v3_anonymous_calls", "v3 logins and health checks in progress.")?,
            received_bytes: counter(
                "etcd_network_client_grpc_received_bytes_total",
                "Bytes of v3 requests.",
            )?,
            sent_bytes: counter("etcd_network_client_grpc_sent_bytes_total", "Bytes of v3 responses.")?,
            ranges: counter("etcd_mvcc_range_total", "v3 range requests served by this node.")?,
            puts: counter("etcd_mvcc_put_total", "v3 put requests applied.")?,
            deletes: counter("etcd_mvcc_delete_total", "v3 delete requests applied.")?,
            txns: counter("etcd_mvcc_txn_total", "v3 transactions applied.")?,
            leases_granted: counter("etcd_debugging_lease_granted_total", "Lease grants applied.")?,
            leases_renewed: counter("etcd_debugging_lease_renewed_total", "Lease renewals applied.")?,
            leases_revoked: counter("etcd_debugging_lease_revoked_total", "Lease revocations applied.")?,
            watch_streams: gauge("etcd_debugging_mvcc_watch_stream_total", "v3 watch streams on this node.")?,
            watchers: gauge("etcd_debugging_mvcc_watcher_total", "v3 watches on this node.")?,
            events: counter("etcd_debugging_mvcc_events_total", "Events sent to v3 watches.")?,
            watch_overflows: counter(
                "muster_v3_watch_overflows_total",
                "Times that a v3 watch stream fell behind and continued from the history.",
            )?,
            revision: gauge("etcd_debugging_mvcc_current_revision", "Current v3 revision.")?,
            compact_revision: gauge(
                "etcd_debugging_mvcc_compact_revision",
                "Revision of the last compaction.",
            )?,
            keys: gauge("etcd_debugging_mvcc_keys_total", "Number of v3 keys.")?,
            leases: gauge("muster_v3_leases", "Number of leases.")?,
            alarms: gauge("muster_v3_alarms", "Number of raised alarms.")?,
            size: gauge("etcd_mvcc_db_total_size_in_bytes", "Bytes of v3 keys, history and leases.")?,
            size_in_use: gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "Equals the total size.")?,
            history_size: gauge("muster_v3_history_bytes", "Bytes of the v3 history.")?,
            quota: gauge("etcd_server_quota_backend_bytes", "Limit on the total size of the v3 data.")?,
        }))
    }

    /// Counts a command that this node has applied.
    pub(crate) fn record_applied(&self, command: &Command) {
        let Command::V3(command) = command else { return };
        match command.request {
            V3Request::Put(_) => self.puts.inc(),
            V3Request::DeleteRange(_) => self.deletes.inc(),
            V3Request::Txn(_) => self.txns.inc(),
            V3Request::LeaseGrant(_) => self.leases_granted.inc(),
            V3Request::LeaseKeepAlive(_) => self.leases_renewed.inc(),
            V3Request::LeaseRevoke(_) => self.leases_revoked.inc(),
            _ => {}
        }
    }

    /// Updates the gauges that describe the keyspace. Called at scrape time.
    pub(crate) fn update_gauges(&self, state: &V3State, quota_bytes: u64) {
        let set = |gauge: &IntGauge, value: u64| gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
        self.revision.set(state.revision());
        let (compact_revision, history_bytes) = state.readable_history();
        self.compact_revision.set(compact_revision);
        set(&self.keys, state.current().key_count() as u64);
        set(&self.leases, state.leases().len() as u64);
        set(&self.alarms, state.alarms().len() as u64);
        set(&self.size, state.size_bytes());
        set(&self.size_in_use, state.size_bytes());
        set(&self.history_size, history_bytes);
        set(&self.quota, quota_bytes);
    }

    pub(crate) fn calls_in_progress(&self, class: CallLimitCategory) -> &IntGauge {
        match class {
            CallLimitCategory::Short => &self.short_calls,
            CallLimitCategory::LongRunning => &self.long_running_calls,
            CallLimitCategory::Anonymous => &self.anonymous_calls,
        }
    }
}

/// Counts a call from its start until its response has ended. A call that is dropped unfinished counts as cancelled.
pub(crate) struct CallMetricsGuard {
    metrics: Arc<V3Metrics>,
    labels: [&'static str; 3],
    class: CallLimitCategory,
    code: Code,
    started_at: Instant,
}

impl CallMetricsGuard {
    /// Records the start of a call. `labels` are the gRPC method's type, service and name.
    pub(crate) fn begin(
        metrics: Arc<V3Metrics>,
        labels: [&'static str; 3],
        class: CallLimitCategory,
    ) -> Self {
        metrics.started.with_label_values(&labels).inc();
        metrics.calls_in_progress(class).inc();
        Self { metrics, labels, class, code: Code::Cancelled, started_at: Instant::now() }
    }

    pub(crate) fn count_sent(&self, bytes: usize) {
        self.metrics.sent_bytes.inc_by(bytes as u64);
    }

    pub(crate) fn finish(mut self, code: Code) {
        self.code = code;
    }
}

impl Drop for CallMetricsGuard {
    fn drop(&mut self) {
        let [kind, service, method] = self.labels;
        self.metrics
            .handled
            .with_label_values(&[kind, service, method, CODE_LABELS[self.code as usize]])
            .inc();
        if self.class != CallLimitCategory::LongRunning {
            observe_duration(
                &self.metrics.durations.with_label_values(&self.labels),
                self.started_at.elapsed(),
            );
        }
        self.metrics.calls_in_progress(self.class).dec();
    }
}
