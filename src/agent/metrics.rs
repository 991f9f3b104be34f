//! Prometheus metrics of the agent and the scheduler.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use prometheus::{
    Encoder, HistogramOpts, HistogramVec, IntGauge, IntGaugeVec, Opts, Registry, TextEncoder,
    exponential_buckets,
};

use muster_base::util::collect::CollectMap;
use muster_model::ActiveState;
use muster_schedule as schedule;

use super::presence::UnitStates;

#[derive(Debug)]
pub struct AgentMetrics {
    registry: Registry,
    pub scheduler: Arc<schedule::SchedulerMetrics>,
    registered: IntGauge,
    units_by_state: IntGaugeVec,
    drifted_units: IntGauge,
    job_durations: HistogramVec,
}

impl AgentMetrics {
    pub fn new() -> prometheus::Result<Arc<Self>> {
        let registry = Registry::new();
        let jobs = HistogramOpts::new(
            "muster_agent_job_seconds",
            "Duration of systemd jobs in seconds, by job type and result.",
        );
        let this = Self {
            scheduler: schedule::SchedulerMetrics::new(&registry)?,
            registered: IntGauge::new(
                "muster_agent_registered",
                "1 if this machine is registered in the cluster.",
            )?,
            units_by_state: IntGaugeVec::new(
                Opts::new("muster_agent_units", "Number of cluster units on this machine, by systemd state."),
                &["state"],
            )?,
            drifted_units: IntGauge::new(
                "muster_agent_units_drifted",
                "Number of cluster units with a local mask, edit or drop-in on this machine.",
            )?,
            job_durations: HistogramVec::new(
                jobs.buckets(exponential_buckets(0.001, 2.0, 18)?),
                &["job", "result"],
            )?,
            registry,
        };
        for gauge in [&this.registered, &this.drifted_units] {
            this.registry.register(Box::new(gauge.clone()))?;
        }
        this.registry.register(Box::new(this.units_by_state.clone()))?;
        this.registry.register(Box::new(this.job_durations.clone()))?;
        this.update_unit_gauges(&UnitStates::new());
        Ok(Arc::new(this))
    }

    pub(super) fn set_registered(&self, is_registered: bool) {
        self.registered.set(is_registered.into());
    }

    pub(super) fn update_unit_gauges(&self, states: &UnitStates) {
        // These states are exported even if their count is zero.
        let (named, unknown) = (ActiveState::NAMED, ActiveState::unknown());
        let mut counts: BTreeMap<&str, i64> =
            named.iter().chain([&unknown]).map(|state| (state.as_str(), 0)).collect_map();
        for state in states.values() {
            *counts.entry(state.active.as_str()).or_default() += 1;
        }
        for (state, count) in counts {
            self.units_by_state.with_label_values(&[state]).set(count);
        }
        let drifted = states.values().filter(|state| !state.drift.is_empty()).count();
        self.drifted_units.set(i64::try_from(drifted).unwrap_or(i64::MAX));
    }

    pub(super) fn record_job(&self, job: &str, result: &str, time: Duration) {
        self.job_durations.with_label_values(&[job, result]).observe(time.as_secs_f64());
    }

    /// Encodes all metrics in Prometheus's text format.
    pub fn encode_text(&self) -> prometheus::Result<String> {
        let mut text = Vec::new();
        TextEncoder::new().encode(&self.registry.gather(), &mut text)?;
        Ok(String::from_utf8_lossy(&text).into_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit_and_job_metrics_are_exported() {
        let metrics = AgentMetrics::new().unwrap();
        let state = r#"{"load":"loaded","active":"failed","sub":"failed","generation":1,"drift":["x"]}"#;
        metrics.update_unit_gauges(
            &[("a.service".parse().unwrap(), serde_json::from_str(state).unwrap())].into(),
        );
        metrics.record_job("start", "failed", Duration::from_millis(3));
        let text = metrics.encode_text().unwrap();
        muster_base::manual::assert_metrics_table(
            "Agents",
            text.split_once("# HELP muster_engine_").unwrap().0,
        );
        for line in [
            "muster_agent_units{state=\"failed\"} 1",
            "muster_agent_units{state=\"active\"} 0",
            "muster_agent_units_drifted 1",
            "muster_agent_job_seconds_count{job=\"start\",result=\"failed\"} 1",
            "muster_engine_leader 0",
        ] {
            assert!(text.contains(line), "{line}: {text}");
        }
    }
}
