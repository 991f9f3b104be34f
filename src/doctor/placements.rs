//! Warns about units that a drain or the loss of one machine would hurt more than expected.

use muster_client::Client;
use muster_cluster::ClusterView;
use muster_cluster::view::placement_notes::templates_on_one_machine;
use muster_model::records::unit::DesiredUnitState;
use muster_ops::placement::data_warnings;

use super::Finding;

const CHECK_NAME: &str = "units";
const MAX_REPORTED_UNITS: usize = 20;

pub(super) async fn check_placements(client: &Client) -> Vec<Finding> {
    let check = async {
        let view = ClusterView::load(client).await?;
        let placed = view.units.iter().filter(|(_, record)| record.desired > DesiredUnitState::Inactive);
        let placed: Vec<_> = placed.map(|(unit, _)| unit).filter(|unit| !unit.is_template()).collect();
        let mut warnings = data_warnings(client, &view.units, placed).await?;
        warnings.extend(templates_on_one_machine(&view).into_iter().map(|(template, id)| {
            let (machine, prefix) = (view.machine_name(id), template.prefix());
            format!(
                "all replicas of {template} run on {machine}; run `muster unit move {prefix}@2 --to MACHINE`"
            )
        }));
        Ok::<_, muster_ops::OpsError>(warnings)
    };
    let mut warnings = match check.await {
        Ok(warnings) => warnings,
        Err(error) => return vec![Finding::unknown(CHECK_NAME, error.to_string())],
    };
    if warnings.len() > MAX_REPORTED_UNITS {
        let omitted = warnings.drain(MAX_REPORTED_UNITS..).len();
        warnings.push(format!("{omitted} more warnings"));
    }
    warnings.into_iter().map(|warning| Finding::warning(CHECK_NAME, warning)).collect()
}
