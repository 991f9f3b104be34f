//! Finds the units that systemd stops together with a unit.

use std::collections::BTreeSet;

use futures_util::future::join_all;

use muster_base::ids::UnitName;

use super::DbusServiceManager;
use crate::BusError;
use crate::bus::{BusObject, SYSTEMD_BUS_NAME, UNIT_INTERFACE};

/// The reverse dependencies of `Requires=`, `Requisite=`, `BindsTo=`, `PartOf=` and `StopPropagatedFrom=`
/// (systemd.unit(5)).
const STOP_PROPAGATING_PROPERTIES: [&str; 5] =
    ["RequiredBy", "RequisiteOf", "BoundBy", "ConsistsOf", "PropagatesStopTo"];

impl DbusServiceManager {
    pub(super) async fn collect_dependents(&self, unit: &UnitName) -> Result<Vec<UnitName>, BusError> {
        let (mut found, mut unvisited) = (BTreeSet::new(), vec![unit.clone()]);
        while !unvisited.is_empty() {
            let (_, rows) = self.list_units(&std::mem::take(&mut unvisited)).await?;
            for (.., path, _, _, _) in rows {
                let object =
                    BusObject { service: SYSTEMD_BUS_NAME, path: path.as_str(), interface: UNIT_INTERFACE };
                let reads =
                    STOP_PROPAGATING_PROPERTIES.map(|name| self.bus.property::<Vec<String>>(object, name));
                for names in join_all(reads).await {
                    let names = match names {
                        // systemd has `PropagatesStopTo` since version 249.
                        Err(BusError::Refused { name, .. }) if name.ends_with(".UnknownProperty") => continue,
                        names => names?,
                    };
                    let names = names.iter().filter_map(|name| name.parse::<UnitName>().ok());
                    unvisited.extend(names.filter(|name| name != unit && found.insert(name.clone())));
                }
            }
        }
        Ok(found.into_iter().collect())
    }
}
