//! Warns about services that the loss of one machine would hurt more than expected.

use muster_cluster::ClusterView;
use muster_cluster::view::placement_notes::templates_on_one_machine;

use super::Finding;

const CHECK_NAME: &str = "units";
const MAX_REPORTED_UNITS: usize = 20;

pub(super) fn check_placements(view: &ClusterView) -> Vec<Finding> {
    let mut warnings = Vec::from_iter(templates_on_one_machine(view).into_iter().map(|(template, id)| {
        let (machine, prefix) = (view.machine_name(id), template.prefix());
        format!("all replicas of {template} run on {machine}; run `muster unit move {prefix}@2 --to MACHINE`")
    }));
    if warnings.len() > MAX_REPORTED_UNITS {
        let omitted = warnings.drain(MAX_REPORTED_UNITS..).len();
        warnings.push(format!("{omitted} more warnings"));
    }
    warnings.into_iter().map(|warning| Finding::warning(CHECK_NAME, warning)).collect()
}
