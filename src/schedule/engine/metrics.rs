//! Prometheus metrics of the scheduler.

use std::sync::Arc;
use std::time::Duration;

use prometheus::{
    Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry,
    exponential_buckets,
};

use muster_cluster::ClusterView;

use crate::placement::PlacementAction;

/// Prometheus metrics of the scheduler. The gauges are set only while this machine is the active scheduler.
#[derive(Debug)]
pub struct SchedulerMetrics {
    is_leader: IntGauge,
    /// Number of times the lease was acquired.
    lease_acquisitions: IntCounter,
    plan_seconds: Histogram,
    /// Placement actions, by reason.
    decisions: IntCounterVec,
    /// Writes rejected because their key had changed since planning.
    write_conflicts: IntCounter,
    units: IntGaugeVec,
    machines: IntGauge,
}

impl SchedulerMetrics {
    /// Creates the metrics and registers them in `registry`.
    pub fn new(registry: &Registry) -> prometheus::Result<Arc<Self>> {
        let buckets = exponential_buckets(0.001, 2.0, 14)?;
        let plan = HistogramOpts::new(
            "muster_engine_plan_seconds",
            "Time to compute a scheduling plan, in seconds.",
        );
        let named = |name: &str, help: &str| Opts::new(name, help);
        let this = Self {
            is_leader: IntGauge::new("muster_engine_leader", "1 if this machine is the active scheduler.")?,
            lease_acquisitions: IntCounter::new(
                "muster_engine_tenures_total",
                "Number of times that this machine became the active scheduler.",
            )?,
            plan_seconds: Histogram::with_opts(plan.buckets(buckets))?,
            decisions: IntCounterVec::new(
                named("muster_engine_decisions_total", "Number of placement decisions, by reason."),
                &["reason"],
            )?,
            write_conflicts: IntCounter::new(
                "muster_engine_overtaken_total",
                "Number of scheduler writes that conflicted with a concurrent change and were planned again.",
            )?,
            units: IntGaugeVec::new(
                named(
                    "muster_engine_units",
                    "Number of units by scheduling state; set only on the active scheduler.",
                ),
                &["state"],
            )?,
            machines: IntGauge::new(
                "muster_engine_machines",
                "Number of present machines; set only on the active scheduler.",
            )?,
        };
        registry.register(Box::new(this.is_leader.clone()))?;
        registry.register(Box::new(this.lease_acquisitions.clone()))?;
        registry.register(Box::new(this.plan_seconds.clone()))?;
        registry.register(Box::new(this.decisions.clone()))?;
        registry.register(Box::new(this.write_conflicts.clone()))?;
        registry.register(Box::new(this.units.clone()))?;
        registry.register(Box::new(this.machines.clone()))?;
        Ok(Arc::new(this))
    }

    pub fn is_active(&self) -> bool {
        self.is_leader.get() == 1
    }

    pub(crate) fn record_lease_acquired(&self) {
        self.is_leader.set(1);
        self.lease_acquisitions.inc();
    }

    pub(crate) fn record_lease_lost(&self) {
        self.is_leader.set(0);
        self.machines.set(0);
        self.units.reset();
    }

    pub(crate) fn record_plan_time(&self, time: Duration) {
        self.plan_seconds.observe(time.as_secs_f64());
    }

    pub(crate) fn record_write_conflict(&self) {
        self.write_conflicts.inc();
    }

    /// Counts an action. `cluster` is the state before the action.
    pub(crate) fn record_action(&self, cluster: &ClusterView, action: &PlacementAction) {
        // The move itself has been counted.
        if !matches!(action, PlacementAction::EndTrial { .. }) {
            self.decisions.with_label_values(&[reason_label(cluster, action)]).inc();
        }
    }

    pub(crate) fn update_gauges(&self, cluster: &ClusterView) {
        let count = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        self.machines.set(count(cluster.machines.len()));
        let placed = |is_placed: bool| {
            cluster.placements.values().filter(|record| record.machine.is_some() == is_placed).count()
        };
        for (state, number) in [
            ("placed", placed(true)),
            ("waiting", placed(false)),
            ("failed", cluster.failed.len()),
            ("unreadable", cluster.unreadable_units.len()),
        ] {
            self.units.with_label_values(&[state]).set(count(number));
        }
    }
}

/// Returns the value of the `reason` label for an action.
fn reason_label(cluster: &ClusterView, action: &PlacementAction) -> &'static str {
    let unit = match action {
        PlacementAction::Place { unit, .. } => unit,
        PlacementAction::Retry { .. } => return "failure",
        PlacementAction::Wait { .. } => return "no_room",
        PlacementAction::Preempt { .. } => return "preempted",
        PlacementAction::Resize { .. } => return "resized",
        PlacementAction::Finish { .. } | PlacementAction::EndTrial { .. } => return "finished",
        PlacementAction::Forget { .. } => return "unwanted",
        PlacementAction::Update { .. } => return "update",
        PlacementAction::Job { .. } => return "job",
        PlacementAction::Restart { .. } => return "key_changed",
    };
    let from = cluster.placements.get(unit).and_then(|record| record.machine.as_ref());
    let Some(from) = from else { return "new" };
    match cluster.machines.get(from) {
        None => "machine_lost",
        Some(machine) if machine.leaving => "machine_leaves",
        Some(machine) if machine.drained => "drain",
        Some(machine) if machine.will_reboot => "reboot",
        Some(_) => "moved",
    }
}

#[cfg(test)]
mod tests {
    use muster_cluster::MachineState;

    use super::*;

    #[test]
    fn the_manual_lists_the_metrics() {
        let registry = Registry::new();
        let metrics = SchedulerMetrics::new(&registry).unwrap();
        metrics.update_gauges(&ClusterView::default());
        metrics.decisions.with_label_values(&["new"]).inc();
        let text = prometheus::TextEncoder::new().encode_to_string(&registry.gather()).unwrap();
        muster_base::manual::assert_metrics_table("The scheduler", &text);
    }

    #[test]
    fn reason_label_reflects_the_previous_machine() {
        let mut cluster = ClusterView::default();
        let place = PlacementAction::Place {
            unit: "a.service".parse().unwrap(),
            machine: "m2".parse().unwrap(),
            reason: String::new(),
            cause: muster_model::records::unit::PlacementCause::Other,
        };
        assert_eq!(reason_label(&cluster, &place), "new");
        let record = r#"{"machine":"m1","generation":7,"reason":"","since":"","request":1}"#;
        cluster.placements.insert("a.service".parse().unwrap(), serde_json::from_str(record).unwrap());
        assert_eq!(reason_label(&cluster, &place), "machine_lost");
        let mut with = |machine: MachineState| {
            cluster.machines.insert("m1".parse().unwrap(), machine);
            reason_label(&cluster, &place)
        };
        assert_eq!(with(MachineState::default()), "moved");
        assert_eq!(with(MachineState { drained: true, ..MachineState::default() }), "drain");
        assert_eq!(with(MachineState { will_reboot: true, ..MachineState::default() }), "reboot");
        assert_eq!(with(MachineState { leaving: true, ..MachineState::default() }), "machine_leaves");
    }
}
