//! Reads from their stored files where units keep data, and which volumes they only read.

use muster_base::ids::UnitName;
use muster_base::util::concurrent::run_concurrently;
use muster_client::Client;
use muster_model::options::local_data::{DataLocation, data_locations};
use muster_model::unitfile::{self, specifiers::expand_location};
use muster_schedule::ClusterState;

use super::readers::{read_volumes, stray_reader_warning};
use crate::{OpsError, read_stored_unit_file};

pub(super) async fn read_locations<'a>(
    client: &Client,
    cluster: &ClusterState,
    units: impl Iterator<Item = &'a UnitName>,
) -> Result<Vec<(&'a UnitName, DataLocation)>, OpsError> {
    let units: Vec<&UnitName> = units.collect();
    let reads =
        units.iter().map(|unit| read_stored_unit_file(client, unit, &cluster.units[*unit].hash)).collect();
    let mut found = Vec::new();
    for (text, unit) in run_concurrently(reads).await.into_iter().zip(units) {
        let mut locations = data_locations(unit, &unitfile::parse(&text?).unwrap_or_default());
        // The instances for open connections outlast their socket, so their data cannot be copied, like a host's.
        let template =
            cluster.units[unit].service_template.as_ref().and_then(|template| cluster.units.get(template));
        locations.extend(
            template
                .iter()
                .flat_map(|template| template.options.data.iter().cloned().map(DataLocation::HostPath)),
        );
        found.extend(locations.into_iter().map(|it| (unit, it.map_name(|name| expand_location(unit, name)))));
    }
    Ok(found)
}

/// Warns about those of `units` that read one of the `moved` locations, and stay behind.
pub(super) async fn reader_warnings(
    client: &Client,
    cluster: &ClusterState,
    units: &[&UnitName],
    moved: &[DataLocation],
) -> Result<Vec<String>, OpsError> {
    let mut warnings = Vec::new();
    for unit in units {
        let Some(record) = cluster.units.get(*unit).filter(|record| record.options.quadlet) else { continue };
        let text = read_stored_unit_file(client, unit, &record.hash).await?;
        let volumes =
            read_volumes(unit, &text).filter(|volume| moved.contains(&DataLocation::Volume(volume.clone())));
        warnings.extend(volumes.filter_map(|volume| stray_reader_warning(&cluster.units, unit, &volume)));
    }
    Ok(warnings)
}
