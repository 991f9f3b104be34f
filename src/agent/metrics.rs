//! What the agent tells to Prometheus: of this machine's units and, where it decides, of the cluster's.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use prometheus::{
    Encoder, HistogramOpts, HistogramVec, IntGauge, IntGaugeVec, Opts, Registry, TextEncoder,
    exponential_buckets,
};

use super::presence::States;
use crate::schedule;

/// Active states that systemd has (org.freedesktop.systemd1(5)), and `unknown`: each is told of, also when no unit is in it.
const STATES: [&str; 7] =
    ["active", "reloading", "inactive", "failed", "activating", "deactivating", "unknown"];

/// The figures of one agent.
#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    /// Those of the engine.
    pub engine: Arc<schedule::Metrics>,
    registered: IntGauge,
    units: IntGaugeVec,
    drifted: IntGauge,
    jobs: HistogramVec,
}

impl Metrics {
    /// The figures, at zero.
    ///
    /// # Errors
    /// Two have the same name.
    pub fn new() -> prometheus::Result<Arc<Self>> {
        let registry = Registry::new();
        let jobs = HistogramOpts::new(
            "muster_agent_job_seconds",
            "Time that systemd took for a unit's job, by what that was and how it ended.",
        );
        let this = Self {
            engine: schedule::Metrics::new(&registry)?,
            registered: IntGauge::new(
                "muster_agent_registered",
                "1 if this machine is registered in the cluster.",
            )?,
            units: IntGaugeVec::new(
                Opts::new("muster_agent_units", "Units of the cluster on this machine, by systemd's state."),
                &["state"],
            )?,
            drifted: IntGauge::new(
                "muster_agent_units_drifted",
                "Units that this machine has masked, edited or completed by itself.",
            )?,
            jobs: HistogramVec::new(jobs.buckets(exponential_buckets(0.001, 2.0, 18)?), &["job", "result"])?,
            registry,
        };
        for figure in [&this.registered, &this.drifted] {
            this.registry.register(Box::new(figure.clone()))?;
        }
        this.registry.register(Box::new(this.units.clone()))?;
        this.registry.register(Box::new(this.jobs.clone()))?;
        this.units(&States::new());
        Ok(Arc::new(this))
    }

    pub(super) fn registered(&self, is_registered: bool) {
        self.registered.set(is_registered.into());
    }

    /// Counts the units as they are now.
    pub(super) fn units(&self, states: &States) {
        let mut counts: BTreeMap<&str, i64> = STATES.iter().map(|state| (*state, 0)).collect();
        for state in states.values() {
            *counts.entry(&state.active).or_default() += 1;
        }
        for (state, count) in counts {
            self.units.with_label_values(&[state]).set(count);
        }
        let drifted = states.values().filter(|state| !state.drift.is_empty()).count();
        self.drifted.set(i64::try_from(drifted).unwrap_or(i64::MAX));
    }

    /// Notes a job of systemd's that has ended.
    pub(super) fn job(&self, job: &str, result: &str, time: Duration) {
        self.jobs.with_label_values(&[job, result]).observe(time.as_secs_f64());
    }

    /// All figures in Prometheus's text format.
    ///
    /// # Errors
    /// Two contradict each other.
    pub fn text(&self) -> prometheus::Result<String> {
        let mut text = Vec::new();
        TextEncoder::new().encode(&self.registry.gather(), &mut text)?;
        Ok(String::from_utf8_lossy(&text).into_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_state_is_told_of() {
        let metrics = Metrics::new().unwrap();
        let state = r#"{"load":"loaded","active":"failed","sub":"failed","generation":1,"drift":["x"]}"#;
        metrics.units(&[("a.service".parse().unwrap(), serde_json::from_str(state).unwrap())].into());
        metrics.job("start", "failed", Duration::from_millis(3));
        let text = metrics.text().unwrap();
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
