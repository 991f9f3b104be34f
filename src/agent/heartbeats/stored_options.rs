//! Reads what a unit's file alone does not tell about its heartbeat.

use muster_base::ids::UnitName;
use muster_client::{Client, ClientError};
use muster_model as model;
use muster_model::options::UnitOptions;
use muster_model::options::failure::OnHeartbeatLost;
use muster_model::records::unit::{PlacementRecord, UnitRecord, UnitState};

/// Returns the options that the record has for the unit file `text` with this `hash`, unless the unit's record has dropped that file.
pub(super) async fn read_options(
    client: &Client,
    unit: &UnitName,
    hash: &str,
    text: &str,
) -> Result<Option<UnitOptions>, ClientError> {
    for owner in std::iter::once(unit.clone()).chain(unit.template()) {
        let Some(stored) = client.read_value(&model::unit_record_key(&owner)).await? else { continue };
        let Ok(mut record) = serde_json::from_str::<UnitRecord>(&stored.value) else { return Ok(None) };
        // This agent may be the first of its release.
        record.migrate(&owner, |other| (other == hash).then_some(text));
        let earlier = record.update.into_iter().flat_map(|update| update.previous);
        let mut versions =
            std::iter::once((record.hash, record.options)).chain(earlier.map(|it| (it.hash, it.options)));
        return Ok(versions.find(|(other, _)| other == hash).map(|(_, options)| options));
    }
    Ok(None)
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
