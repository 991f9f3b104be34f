//! Runtime statistics of a node, used for reporting and to detect a lost leader.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use openraft::async_runtime::WatchReceiver;

use muster_base::clock::wall_time;

use super::latency::{FollowerLatency, MessageRates};
use super::metrics::RaftLayerMetrics;
use super::role_watch::RoleWatch;
use super::state::machine::Raft;

/// AppendEntries counts and rates, follower latencies, and leader contact times.
#[derive(Debug)]
pub struct RaftStatistics {
    appends_sent: AtomicU64,
    appends_received: AtomicU64,
    send_rates: Mutex<MessageRates>,
    receive_rates: Mutex<MessageRates>,
    follower_latencies: Mutex<BTreeMap<u64, FollowerLatency>>,
    leader_contact: Mutex<Instant>,
    leader_tenure: Mutex<LeaderTenure>,
    metrics: Arc<RaftLayerMetrics>,
}

/// The current leader, and the time at which this node learned of its leadership.
#[derive(Debug)]
struct LeaderTenure {
    leader: Option<u64>,
    start_wall_time: Timestamp,
    started_at: Instant,
}

impl LeaderTenure {
    fn starting_now(leader: Option<u64>) -> Self {
        Self { leader, start_wall_time: wall_time(), started_at: Instant::now() }
    }
}

impl RaftStatistics {
    pub fn new(metrics: Arc<RaftLayerMetrics>) -> Self {
        Self {
            appends_sent: AtomicU64::new(0),
            appends_received: AtomicU64::new(0),
            send_rates: Mutex::default(),
            receive_rates: Mutex::default(),
            follower_latencies: Mutex::default(),
            leader_contact: Mutex::new(Instant::now()),
            leader_tenure: Mutex::new(LeaderTenure::starting_now(None)),
            metrics,
        }
    }

    pub fn metrics(&self) -> &Arc<RaftLayerMetrics> {
        &self.metrics
    }

    /// Records a sent AppendEntries.
    pub fn record_append_sent(&self, bytes: usize) {
        self.appends_sent.fetch_add(1, Ordering::Relaxed);
        lock(&self.send_rates).record(Instant::now(), bytes);
    }

    /// Records a received AppendEntries.
    pub fn record_append_received(&self, bytes: usize) {
        self.appends_received.fetch_add(1, Ordering::Relaxed);
        lock(&self.receive_rates).record(Instant::now(), bytes);
    }

    /// Records the response time of follower `id`, or a failure if `time` is `None`.
    pub fn record_response(&self, id: u64, time: Option<Duration>) {
        lock(&self.follower_latencies).entry(id).or_default().record(time);
    }

    /// Returns the follower latencies since the last leader change.
    pub fn follower_latencies(&self) -> BTreeMap<u64, FollowerLatency> {
        lock(&self.follower_latencies).clone()
    }

    pub fn record_leader_contact(&self) {
        *lock(&self.leader_contact) = Instant::now();
    }

    /// Returns the time of the last message from a leader, or the node's start time if there was none.
    pub fn last_leader_contact(&self) -> Instant {
        *lock(&self.leader_contact)
    }

    pub fn leader_contact_age(&self) -> Duration {
        self.last_leader_contact().elapsed()
    }

    /// Returns the numbers of AppendEntries sent and received since startup.
    pub fn append_counts(&self) -> (u64, u64) {
        (self.appends_sent.load(Ordering::Relaxed), self.appends_received.load(Ordering::Relaxed))
    }

    /// Returns the AppendEntries rates as `[sent, received]`. Each is `(messages per second, bytes per second)`, or
    /// `None` if that direction is idle.
    pub fn append_rates(&self) -> [Option<(f64, f64)>; 2] {
        let now = Instant::now();
        [lock(&self.send_rates).per_second(now), lock(&self.receive_rates).per_second(now)]
    }

    /// Returns the time of the last leader change and the time elapsed since.
    pub fn last_leader_change(&self) -> (Timestamp, Duration) {
        let tenure = lock(&self.leader_tenure);
        (tenure.start_wall_time, tenure.started_at.elapsed())
    }

    /// Returns how long member `id` has been leader; `None` if it is not the recorded leader.
    pub fn leader_uptime(&self, id: u64) -> Option<Duration> {
        let tenure = lock(&self.leader_tenure);
        (tenure.leader == Some(id)).then(|| tenure.started_at.elapsed())
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("statistics lock poisoned")
}

/// Logs and records leader changes until Raft stops.
pub(crate) async fn track_leader_changes(raft: Raft, mut role: RoleWatch, statistics: Arc<RaftStatistics>) {
    let metrics = raft.server_metrics();
    let mut known_leader = None;
    loop {
        let leader = metrics.borrow_watched().current_leader;
        if leader != known_leader {
            known_leader = leader;
            match leader {
                Some(leader) => {
                    statistics.metrics.leader_changes.inc();
                    tracing::info!(leader = format!("{leader:x}"), "this member has a new Raft leader");
                }
                None => tracing::info!("this member has no Raft leader; writes wait for an election"),
            }
            lock(&statistics.follower_latencies).clear();
            *lock(&statistics.leader_tenure) = LeaderTenure::starting_now(leader);
        }
        if role.changed().await.is_err() {
            return;
        }
    }
}
