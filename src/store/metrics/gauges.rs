//! Prometheus gauges. They are updated only at scrape time.

use prometheus::process_collector::ProcessCollector;
use prometheus::{Encoder, IntGauge, IntGaugeVec, Opts, Registry, TextEncoder};

use muster_config::EtcdVersion;
use muster_raft::metrics::{new_gauge, register_metric};

use crate::Store;

#[derive(Debug)]
pub(crate) struct StoreGauges {
    has_leader: IntGauge,
    is_leader: IntGauge,
    is_learner: IntGauge,
    committed: IntGauge,
    applied: IntGauge,
    term: IntGauge,
    last_log_index: IntGauge,
    snapshot_index: IntGauge,
    match_index: IntGaugeVec,
    log_size: IntGauge,
    snapshot_size: IntGauge,
    watchers: IntGauge,
    history_events: IntGauge,
    history_bytes: IntGauge,
    history_oldest: IntGauge,
    files: IntGauge,
    directories: IntGauge,
    ttl_key_count: IntGauge,
    bytes: IntGauge,
    index: IntGauge,
    connections: IntGauge,
    connections_limit: IntGauge,
    reserved_body_bytes: IntGauge,
    large_responses: IntGauge,
}

impl StoreGauges {
    /// Registers the store's gauges and the process metrics.
    pub(crate) fn new(r: &Registry) -> prometheus::Result<Self> {
        r.register(Box::new(ProcessCollector::for_self()))?;
        let matched = Opts::new(
            "muster_raft_matched_index",
            "Highest log index replicated to each member. Reported only by the leader.",
        );
        let gauge = |name, help| new_gauge(r, name, help);
        Ok(Self {
            has_leader: gauge("etcd_server_has_leader", "1 if a leader is known.")?,
            is_leader: gauge("etcd_server_is_leader", "1 if this member is the leader.")?,
            is_learner: gauge("etcd_server_is_learner", "1 if this member is a learner.")?,
            committed: gauge(
                "etcd_server_proposals_committed_total",
                "Highest Raft log index known to be committed.",
            )?,
            applied: gauge("etcd_server_proposals_applied_total", "The last index applied.")?,
            term: gauge("muster_raft_term", "Current Raft term.")?,
            last_log_index: gauge("muster_raft_last_log_index", "The last index of the log.")?,
            snapshot_index: gauge("muster_raft_snapshot_index", "The last index in the newest snapshot.")?,
            match_index: register_metric(r, IntGaugeVec::new(matched, &["To"])?)?,
            log_size: gauge("muster_disk_log_size_bytes", "Bytes of the log on disk.")?,
            snapshot_size: gauge("muster_disk_snapshot_size_bytes", "Bytes of the newest snapshot.")?,
            watchers: gauge("etcd_debugging_store_watchers", "Active watches on this node.")?,
            history_events: gauge("muster_history_events", "Number of events in the watch history.")?,
            history_bytes: gauge("muster_history_bytes", "Approximate size of the watch history in bytes.")?,
            history_oldest: gauge(
                "muster_history_oldest_index",
                "Oldest index from which a watch can start.",
            )?,
            files: gauge("muster_keyspace_files", "Number of keys, excluding directories.")?,
            directories: gauge("muster_keyspace_directories", "Number of directories, excluding the root.")?,
            ttl_key_count: gauge("muster_keyspace_ttl_keys", "Number of keys and directories with a TTL.")?,
            bytes: gauge("muster_keyspace_bytes", "Bytes of all keys and values.")?,
            index: gauge("muster_keyspace_index", "The store's index.")?,
            connections: gauge("muster_http_connections", "Client connections.")?,
            connections_limit: gauge(
                "muster_http_connections_limit",
                "Maximum number of client connections.",
            )?,
            reserved_body_bytes: gauge(
                "muster_http_large_bodies_bytes",
                "Memory reserved for large request bodies, in bytes.",
            )?,
            large_responses: gauge("muster_http_large_answers", "Large responses currently being sent.")?,
        })
    }

    /// Updates the gauges and returns all metrics in Prometheus's text format. Blocks on disk I/O.
    pub(crate) fn scrape(&self, store: &Store) -> Result<Vec<u8>, String> {
        self.update_raft_gauges(store).map_err(|error| error.to_string())?;
        self.update_keyspace_gauges(store);
        let (open, limit) = store.limits().connection_count_and_limit();
        set_gauge(&self.connections, open as u64);
        set_gauge(&self.connections_limit, limit as u64);
        set_gauge(&self.reserved_body_bytes, store.limits().reserved_body_bytes() as u64);
        set_gauge(&self.large_responses, store.limits().large_response_count() as u64);
        let mut text = Vec::new();
        let families = store.node().metrics().registry().gather();
        TextEncoder::new().encode(&families, &mut text).map_err(|error| error.to_string())?;
        Ok(text)
    }

    fn update_raft_gauges(&self, store: &Store) -> std::io::Result<()> {
        let status = store.node().status();
        set_gauge(&self.has_leader, u64::from(store.node().healthy_leader().is_some()));
        set_gauge(&self.is_leader, u64::from(status.is_leader));
        set_gauge(&self.is_learner, u64::from(status.is_learner));
        set_gauge(&self.committed, status.committed);
        set_gauge(&self.applied, status.applied);
        set_gauge(&self.term, status.term);
        set_gauge(&self.last_log_index, status.last_log_index);
        set_gauge(&self.snapshot_index, status.snapshot_index);
        self.match_index.reset();
        for (id, index) in &status.match_indexes {
            set_gauge(&self.match_index.with_label_values(&[&format!("{id:x}")]), *index);
        }
        set_gauge(&self.log_size, store.node().log_size());
        set_gauge(&self.snapshot_size, store.node().snapshot_size()?);
        Ok(())
    }

    fn update_keyspace_gauges(&self, store: &Store) {
        set_gauge(&self.watchers, store.watcher_count());
        let replica = store.node().state().read();
        let keyspace = &replica.keyspace;
        let (history, size) = (keyspace.history(), keyspace.size());
        set_gauge(&self.history_events, history.len() as u64);
        set_gauge(&self.history_bytes, history.bytes());
        set_gauge(&self.history_oldest, history.oldest_index(keyspace.index()));
        set_gauge(&self.files, (keyspace.len() - size.directories) as u64);
        set_gauge(&self.directories, size.directories as u64);
        set_gauge(&self.ttl_key_count, keyspace.ttl_key_count() as u64);
        set_gauge(&self.bytes, size.bytes);
        set_gauge(&self.index, keyspace.index());
        store.metrics().v3.update_gauges(keyspace.v3(), store.v3_settings().quota_bytes);
    }
}

/// Registers the gauges that are always 1 and carry a constant in their label.
pub(crate) fn register_info_gauges(
    r: &Registry,
    etcd_version: EtcdVersion,
    member: u64,
) -> prometheus::Result<()> {
    for (name, subject, label, value) in [
        ("muster_build_info", "Muster version", "version", env!("CARGO_PKG_VERSION").into()),
        ("etcd_server_version", "reported etcd version", "server_version", etcd_version.to_string()),
        ("etcd_cluster_version", "reported etcd series", "cluster_version", etcd_version.series()),
        ("etcd_server_id", "member id", "server_id", format!("{member:x}")),
    ] {
        let options =
            Opts::new(name, format!("Always 1, labelled with the {subject}.")).const_label(label, value);
        register_metric(r, IntGauge::with_opts(options)?)?.set(1);
    }
    Ok(())
}

fn set_gauge(gauge: &IntGauge, value: u64) {
    gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
}
