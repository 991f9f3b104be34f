//! Prometheus text format: <https://prometheus.io/docs/instrumenting/exposition_formats/>.

use std::fmt::{self, Write};

#[derive(Clone, Debug, Default)]
pub struct MetricsText(String);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricKind {
    Counter,
    Gauge,
}

impl MetricsText {
    /// Adds a metric with one sample per value of `label`.
    pub fn add_metric<'a>(
        &mut self,
        kind: MetricKind,
        name: &str,
        help: &str,
        label: &str,
        values: impl IntoIterator<Item = (&'a str, i64)>,
    ) {
        let kind = match kind {
            MetricKind::Counter => "counter",
            MetricKind::Gauge => "gauge",
        };
        // Writing to a `String` cannot fail.
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
        for (label_value, value) in values {
            let label_value = label_value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            let _ = writeln!(self.0, "{name}{{{label}=\"{label_value}\"}} {value}");
        }
    }
}

impl fmt::Display for MetricsText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_values_are_escaped() {
        let mut metrics = MetricsText::default();
        metrics.add_metric(
            MetricKind::Gauge,
            "doors",
            "How many are open.",
            "house",
            [("a\"b\\", 1), ("c\n", -2)],
        );
        let text = "# HELP doors How many are open.\n# TYPE doors gauge\ndoors{house=\"a\\\"b\\\\\"} 1\ndoors{house=\"c\\n\"} -2\n";
        assert_eq!(metrics.to_string(), text);
    }
}
