//! Read operations of fleet's API: units, unit states and machines.

use std::collections::BTreeMap;

use serde::Serialize;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_client::Client;
use muster_cluster::{Snapshot, expand_units, machine_infos, read_machine_infos};
use muster_model::records::machine::effective_metadata;
use muster_model::records::unit::{self, DesiredUnitState, UnitRecord};
use muster_model::unitfile::image;
use muster_model::{
    self as model, MACHINE_SETTINGS_DIR, MACHINES_DIR, PLACEMENTS_DIR, UNIT_FILES_DIR, UNITS_DIR, replicas,
};
use muster_ops as ops;

use super::entity::{FleetApiMachine, FleetApiUnit, FleetApiUnitState, parse_options};
use super::error::AgentApiError;
use super::page::SortedJsonItems;

/// Maximum number of unit files that are fetched with one request each. If more are needed, a single request reads all
/// unit files in the store.
const MAX_INDIVIDUAL_FILE_READS: usize = 8;

type UnitRecords = BTreeMap<UnitName, UnitRecord>;

/// Reads all units and replicas. The records lack the timer links, because fleet's clients compare them with what they
/// have written.
async fn load_units(client: &Client) -> Result<(Snapshot, UnitRecords), AgentApiError> {
    let snapshot = Snapshot::load(client, &[UNITS_DIR, PLACEMENTS_DIR, MACHINES_DIR]).await?;
    let mut records = snapshot.units.to_map();
    let unlinked = expand_units(&mut records, &snapshot.placements.to_map(), &snapshot.updates.to_map());
    records.extend(unlinked);
    records.values_mut().for_each(|record| *record = record.latest().clone());
    Ok((snapshot, records))
}

fn placed_on<'a>(snapshot: &'a Snapshot, name: &UnitName) -> Option<&'a MachineId> {
    snapshot.placements.valid(name)?.machine.as_ref()
}

/// The `currentState` of a template with `Replicas=` is the lowest state among its replicas.
fn to_fleet_unit(snapshot: &Snapshot, records: &UnitRecords, name: &UnitName, text: &str) -> FleetApiUnit {
    let state_of = |name: UnitName| {
        let state =
            placed_on(snapshot, &name).and_then(|id| snapshot.states.valid(&(name.clone(), id.clone())));
        Some(current_state(records.get(&name)?, state.filter(|state| !state.is_name_refused())))
    };
    let record = &records[name];
    let current = match replicas::count(name, record) {
        None => state_of(name.clone()),
        Some(count) => replicas::instance_names(name, count).filter_map(state_of).min(),
    };
    FleetApiUnit {
        current_state: (!record.options.global).then(|| current.unwrap_or(record.desired).to_string()),
        desired_state: Some(record.desired.to_string()),
        machine_id: placed_on(snapshot, name).filter(|_| !record.options.global).cloned(),
        name: Some(name.to_string()),
        // fleetctl compares these options with the local file, which lacks the sections that Muster adds.
        options: Some(parse_options(&image::as_written(text))),
    }
}

/// Returns all units, sorted by name.
pub(crate) async fn list_units(client: &Client) -> Result<SortedJsonItems, AgentApiError> {
    let (snapshot, records) = load_units(client).await?;
    let texts = fetch_unit_files(client, &records).await?;
    let unit = |(name, record): (&UnitName, &UnitRecord)| {
        let text = texts.get(&record.hash).map(String::as_str).unwrap_or_default();
        serialize_item(name.to_string(), &to_fleet_unit(&snapshot, &records, name, text))
    };
    records.iter().map(unit).collect()
}

pub(crate) async fn get_unit(
    client: &Client,
    name: &UnitName,
) -> Result<Option<FleetApiUnit>, AgentApiError> {
    let (snapshot, records) = match ops::read_record(client, name).await? {
        // Read only this unit's keys, because clients poll single units.
        Some(stored) if !name.is_template() => {
            let mut snapshot = Snapshot::default();
            let key = model::placement_key(name);
            snapshot.set(&key, client.read_value(&key).await?.as_ref());
            if let Some(key) = placed_on(&snapshot, name).map(|id| model::unit_state_key(id, name)) {
                snapshot.set(&key, client.read_value(&key).await?.as_ref());
            }
            (snapshot, UnitRecords::from([(name.clone(), stored.record)]))
        }
        None if name.template().is_none() => return Ok(None),
        _ => load_units(client).await?,
    };
    let Some(record) = records.get(name) else { return Ok(None) };
    let text = ops::read_stored_unit_file(client, name, &record.hash).await?;
    Ok(Some(to_fleet_unit(&snapshot, &records, name, &text)))
}

/// Returns the reported unit states, sorted by unit name and optionally filtered by unit and machine.
pub(crate) async fn list_unit_states(
    client: &Client,
    unit: Option<&str>,
    machine: Option<&str>,
) -> Result<SortedJsonItems, AgentApiError> {
    let snapshot = Snapshot::load(client, &[MACHINES_DIR]).await?;
    let states =
        fleet_states(&snapshot, unit).filter(|it| machine.is_none_or(|id| id == it.machine_id.as_str()));
    states.map(|state| serialize_item(format!("{} {}", state.name, state.machine_id), &state)).collect()
}

/// Returns the state that a machine reports for the unit. If several machines report a state, prefers the machine on
/// which the unit is placed.
pub(crate) async fn get_unit_state(
    client: &Client,
    name: &UnitName,
) -> Result<Option<FleetApiUnitState>, AgentApiError> {
    let (mut snapshot, key) = (Snapshot::load(client, &[MACHINES_DIR]).await?, model::placement_key(name));
    snapshot.set(&key, client.read_value(&key).await?.as_ref());
    Ok(fleet_states(&snapshot, Some(name.as_str()))
        .min_by_key(|it| Some(&it.machine_id) != placed_on(&snapshot, name)))
}

/// Returns the registered machines, sorted by id.
pub(crate) async fn list_machines(client: &Client) -> Result<SortedJsonItems, AgentApiError> {
    let (machines, snapshot) =
        tokio::try_join!(read_machine_infos(client), Snapshot::load(client, &[MACHINE_SETTINGS_DIR]))?;
    let infos = machine_infos(&machines.files);
    let machines = infos.all_valid().map(|(id, info)| {
        let metadata = effective_metadata(info, &snapshot.effective_settings(id).unwrap_or_default());
        let primary_ip = info.addresses.first().cloned();
        serialize_item(id.to_string(), &FleetApiMachine { id: id.clone(), metadata, primary_ip })
    });
    machines.collect()
}

fn serialize_item(key: String, value: &impl Serialize) -> Result<(String, String), AgentApiError> {
    let json = serde_json::to_string(value).map_err(|error| AgentApiError::internal(error.to_string()))?;
    Ok((key, json))
}

/// Returns the states of `unit`, or of all units. Skips units that a machine refused because of a name conflict.
fn fleet_states(snapshot: &Snapshot, unit: Option<&str>) -> impl Iterator<Item = FleetApiUnitState> {
    let states = snapshot.states.all_valid().filter(move |((name, _), state)| {
        unit.is_none_or(|unit| unit == name.as_str()) && !state.is_name_refused()
    });
    states.map(|((name, id), state)| to_fleet_state(name, id, state))
}

/// Fetches the unit files that `records` refer to, keyed by hash.
async fn fetch_unit_files(
    client: &Client,
    records: &BTreeMap<UnitName, UnitRecord>,
) -> Result<BTreeMap<String, String>, AgentApiError> {
    let mut texts = BTreeMap::new();
    if records.len() > MAX_INDIVIDUAL_FILE_READS {
        let files = client.read_tree(UNIT_FILES_DIR).await?.files;
        let hash = |key: &str| key.rsplit('/').next().unwrap_or_default().to_string();
        return Ok(files.into_iter().map(|(key, file)| (hash(&key), file.value)).collect_map());
    }
    for (name, record) in records {
        texts.insert(record.hash.clone(), ops::read_stored_unit_file(client, name, &record.hash).await?);
    }
    Ok(texts)
}

/// Derives fleet's `currentState` from the state that the unit's machine reports.
fn current_state(record: &UnitRecord, state: Option<&unit::UnitState>) -> DesiredUnitState {
    match state {
        None => DesiredUnitState::Inactive,
        Some(state) if state.unit_generation >= record.generation => {
            record.desired.max(DesiredUnitState::Loaded)
        }
        // The machine has not acted on the latest request yet.
        Some(state) if state.active.is_inactive() || record.desired == DesiredUnitState::Launched => {
            DesiredUnitState::Loaded
        }
        Some(_) => DesiredUnitState::Launched,
    }
}

fn to_fleet_state(name: &UnitName, id: &MachineId, state: &unit::UnitState) -> FleetApiUnitState {
    FleetApiUnitState {
        hash: state.hash.clone(),
        machine_id: id.clone(),
        name: name.to_string(),
        systemd_active_state: state.active.to_string(),
        systemd_load_state: state.load.clone(),
        systemd_sub_state: state.sub.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn current_state_follows_the_reported_state() {
        let at = |desired: &str, request: u64, active: &str| {
            let record = format!(r#"{{"hash":"h","options":{{}},"desired":"{desired}","generation":5}}"#);
            let state = format!(
                r#"{{"load":"loaded","active":"{active}","sub":"x","generation":1,"request":{request}}}"#
            );
            let record: UnitRecord = serde_json::from_str(&record).unwrap();
            let state: unit::UnitState = serde_json::from_str(&state).unwrap();
            current_state(&record, Some(&state)).to_string()
        };
        assert_eq!(at("launched", 5, "active"), "launched");
        assert_eq!(at("launched", 5, "failed"), "launched", "it was started, however that ended");
        assert_eq!(at("launched", 4, "inactive"), "loaded");
        assert_eq!(at("launched", 4, "active"), "loaded", "that was started before");
        assert_eq!(at("loaded", 4, "active"), "launched");
        assert_eq!(at("loaded", 5, "inactive"), "loaded");
        assert_eq!(at("inactive", 5, "inactive"), "loaded", "something of it is left there");
    }
}
