//! Tells an operator before an upgrade which stored units will behave differently.

use std::collections::BTreeMap;

use muster_base::ids::UnitName;
use muster_client::Client;
use muster_cluster::{Snapshot, expand_units};
use muster_model::UNITS_DIR;
use muster_model::migration::behaviour_changes;
use muster_schedule::migration::{MigratedUnit, outdated_records, read_migrated};

use crate::OpsError;

/// Returns what the migration of its record will change, for each unit for which it changes anything.
pub async fn read_behaviour_changes(client: &Client) -> Result<BTreeMap<UnitName, Vec<String>>, OpsError> {
    let snapshot = Snapshot::load(client, &[UNITS_DIR]).await?;
    let (migrated, mut units) =
        (read_migrated(client, outdated_records(&snapshot)).await?, snapshot.units.to_map());
    units.extend(migrated.iter().map(|unit| (unit.name.clone(), unit.stored.record.clone())));
    expand_units(&mut units, &BTreeMap::new(), &BTreeMap::new());
    let changes = |MigratedUnit { name, old, text, .. }| {
        let changes = behaviour_changes(&old, units.get(&name)?.latest(), &text?);
        (!changes.is_empty()).then_some((name, changes))
    };
    Ok(migrated.into_iter().filter_map(changes).collect())
}
