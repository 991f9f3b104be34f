//! Reads from their stored files where units keep data, and which volumes they only read.

use std::collections::BTreeSet;

use muster_base::ids::UnitName;
use muster_base::util::concurrent::run_concurrently;
use muster_client::Client;
use muster_cluster::ClusterView;
use muster_model::homes::transfer::TransferOrder;
use muster_model::options::local_data::{DataLocation, writable_locations};
use muster_model::unitfile::{self, UnitFileEntry, specifiers::expand_location};

use super::readers::{read_volumes, stray_reader_warning};
use crate::{OpsError, read_stored_unit_file};

/// A place to which a unit writes, and which a move with data leaves on its source.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct UncopiedPath {
    pub unit: UnitName,
    pub path: String,
}

impl UncopiedPath {
    /// Returns those of `locations` that no move can copy, unless they lie in one of the `copied` ones.
    pub(super) fn find<'a>(
        locations: impl IntoIterator<Item = (&'a UnitName, &'a DataLocation)>,
        copied: &[DataLocation],
    ) -> Vec<Self> {
        let stays = |location: &DataLocation| {
            !location.is_portable() && !copied.iter().any(|outer| outer.contains(location))
        };
        let staying = locations.into_iter().filter(|(_, location)| stays(location));
        staying.map(|(unit, location)| Self { unit: unit.clone(), path: location.to_string() }).collect()
    }

    /// Returns the paths that an earlier command's `order` leaves behind.
    pub async fn of_order(
        client: &Client,
        cluster: &ClusterView,
        order: &TransferOrder,
    ) -> Result<Vec<Self>, OpsError> {
        let units = order.units.keys().filter(|unit| cluster.units.contains_key(*unit));
        let locations = read_locations(client, cluster, units, writable_locations).await?;
        Ok(Self::find(locations.iter().map(|(unit, location)| (*unit, location)), &order.data))
    }

    /// Says how to take the path along.
    pub fn advice(&self) -> String {
        let name = self.path.strip_prefix("/var/lib/").filter(|_| self.unit.suffix() == "service");
        match name.filter(|name| DataLocation::StateDirectory(name.to_string()).is_portable()) {
            Some(name) => format!("a move takes it along if the unit has StateDirectory={name}"),
            None => "copy it yourself while the unit is stopped, or keep the data in a StateDirectory= or a named volume".into(),
        }
    }
}

/// `find` selects the locations of one file.
pub(super) async fn read_locations<'a>(
    client: &Client,
    cluster: &ClusterView,
    units: impl Iterator<Item = &'a UnitName>,
    find: fn(&UnitName, &[UnitFileEntry]) -> BTreeSet<DataLocation>,
) -> Result<Vec<(&'a UnitName, DataLocation)>, OpsError> {
    let units: Vec<&UnitName> = units.collect();
    let reads =
        units.iter().map(|unit| read_stored_unit_file(client, unit, &cluster.units[*unit].hash)).collect();
    let mut found = Vec::new();
    for (text, unit) in run_concurrently(reads).await.into_iter().zip(units) {
        let mut locations = find(unit, &unitfile::parse(&text?).unwrap_or_default());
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
    cluster: &ClusterView,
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
