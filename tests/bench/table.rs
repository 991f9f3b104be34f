//! The table of ratios.

use crate::load::quantile;

/// Performance target of a row.
#[derive(Clone, Copy, Debug)]
pub enum Target {
    /// Lower bound for the ratio of Muster to etcd.
    AtLeast(f64),
    /// Upper bound for the ratio of Muster to etcd.
    AtMost(f64),
    /// Upper bound for Muster's value, regardless of etcd's.
    OwnAtMost(f64),
    /// Lower bound for Muster's value, regardless of etcd's.
    OwnAtLeast(f64),
    None,
}

#[derive(Clone, Copy, Debug)]
pub struct Row {
    pub name: &'static str,
    pub unit: &'static str,
    pub target: Target,
}

/// A row with each server's values, one per run.
#[derive(Clone, Debug)]
pub struct RowResult {
    pub row: Row,
    pub muster: Vec<f64>,
    pub etcd: Vec<f64>,
    /// Empty unless the row is one of plain writes.
    pub ceiling: Vec<f64>,
}

impl RowResult {
    /// Returns a quantile of the ratios of Muster to etcd in the paired runs.
    fn ratio(&self, rank: f64) -> f64 {
        self.ratio_to(&self.etcd, rank)
    }

    fn ratio_to(&self, other: &[f64], rank: f64) -> f64 {
        quantile(self.muster.iter().zip(other).map(|(ours, theirs)| ours / theirs).collect(), rank)
    }

    fn verdict(&self) -> &'static str {
        let own = quantile(self.muster.clone(), 0.5);
        let reached = match self.row.target {
            Target::AtLeast(bound) => self.ratio(0.5) >= bound,
            Target::AtMost(bound) => self.ratio(0.5) <= bound,
            Target::OwnAtMost(bound) => own <= bound,
            Target::OwnAtLeast(bound) => own >= bound,
            Target::None => return "",
        };
        if reached { "reached" } else { "SHORT" }
    }
}

/// Prints all rows: medians of both, the median ratio, the range of the ratios, and the target. A row with a ceiling
/// ends with its median and the ratios to it.
pub fn print(results: &[RowResult]) {
    println!(
        "{:<44} {:>12} {:>12} {:>8} {:>14}  {:<18} {:>8} {:>6} {:>14}",
        "figure", "Muster", "etcd", "ratio", "range", "target", "ceiling", "ratio", "range"
    );
    for result in results {
        let median = |values: &[f64]| quantile(values.to_vec(), 0.5);
        let show = |value: f64| match value {
            value if value.is_nan() => "-".to_string(),
            value if value >= 1000.0 => format!("{value:.0}"),
            value => format!("{value:.2}"),
        };
        let target = match result.row.target {
            Target::AtLeast(bound) => format!(">= {bound} x"),
            Target::AtMost(bound) => format!("<= {bound} x"),
            Target::OwnAtMost(bound) => format!("<= {bound}"),
            Target::OwnAtLeast(bound) => format!(">= {bound}"),
            Target::None => String::new(),
        };
        let name = format!("{} [{}]", result.row.name, result.row.unit);
        let ceiling = (!result.ceiling.is_empty()).then(|| {
            let [lowest, ratio, highest] =
                [0.0, 0.5, 1.0].map(|rank| show(result.ratio_to(&result.ceiling, rank)));
            format!(
                " {:>8} {ratio:>6} {:>14}",
                show(median(&result.ceiling)),
                format!("{lowest} to {highest}")
            )
        });
        println!(
            "{name:<44} {:>12} {:>12} {:>8} {:>14}  {target:<10} {:<7}{}",
            show(median(&result.muster)),
            show(median(&result.etcd)),
            show(result.ratio(0.5)),
            format!("{} to {}", show(result.ratio(0.0)), show(result.ratio(1.0))),
            result.verdict(),
            ceiling.unwrap_or_default()
        );
    }
}
