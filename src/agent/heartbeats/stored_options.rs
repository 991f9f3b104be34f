//! Reads what a unit's file alone does not tell about its heartbeat.

use std::sync::Arc;

use muster_base::ids::UnitName;
use muster_client::{Client, ClientError};
use muster_heartbeat::address_probe::ExemptionQuery;
use muster_model as model;
use muster_model::options::UnitOptions;
use muster_model::options::failure::OnHeartbeatLost;
use muster_model::records::unit::{PlacementRecord, UnitRecord, UnitState};

/// Returns the options with which the unit file `hash` was stored, unless the unit's record has dropped that file.
pub(super) async fn read_options(
    client: &Client,
    unit: &UnitName,
    hash: &str,
) -> Result<Option<UnitOptions>, ClientError> {
    for owner in std::iter::once(unit.clone()).chain(unit.template()) {
        let Some(stored) = client.read_value(&model::unit_record_key(&owner)).await? else { continue };
        let Ok(record) = serde_json::from_str::<UnitRecord>(&stored.value) else { return Ok(None) };
        let earlier = record.update.into_iter().flat_map(|update| update.previous);
        let mut versions =
            std::iter::once((record.hash, record.options)).chain(earlier.map(|it| (it.hash, it.options)));
        return Ok(versions.find(|(other, _)| other == hash).map(|(_, options)| options));
    }
    Ok(None)
}

/// Returns the query whether the unit file `hash` was stored before ports were probed.
pub(super) fn port_exemption(client: &Client, unit: &UnitName, hash: &str) -> ExemptionQuery {
    let (client, unit, hash) = (client.clone(), unit.clone(), hash.to_string());
    Arc::new(move || {
        let (client, unit, hash) = (client.clone(), unit.clone(), hash.clone());
        Box::pin(async move {
            let stored = read_options(&client, &unit, &hash).await.ok()?;
            Some(stored.is_some_and(|options| options.predates_port_probe()))
        })
    })
}

/// Returns how often in a row a unit that moves on a lost heartbeat has failed. Its health history stays behind on each
/// machine. A failed read counts as no failure, which only shortens the start period.
pub(super) async fn failures_elsewhere(
    client: &Client,
    unit: &UnitName,
    state: &UnitState,
    on_lost: &OnHeartbeatLost,
) -> u32 {
    if *on_lost != OnHeartbeatLost::Move {
        return 0;
    }
    let stored = client.read_value(&model::placement_key(unit)).await.ok().flatten();
    let placement = stored.and_then(|it| serde_json::from_str::<PlacementRecord>(&it.value).ok());
    placement.filter(|it| it.unit_generation >= state.unit_generation).map_or(0, |it| it.failures.count)
}
