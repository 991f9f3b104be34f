//! Read operations of fleet's API: units, unit states and machines.

use std::collections::BTreeMap;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::entity::{FleetApiMachine, FleetApiUnit, FleetApiUnitState, parse_options};
use super::error::AgentApiError;
use super::page::SortedJsonItems;
use crate::client::{Client, GetOptions};
use crate::ids::{MachineId, UnitName};
use crate::model::records::machine::{MachineInfo, MachineSettings, effective_metadata};
use crate::model::records::unit::{self, DesiredUnitState, PlacementRecord, UnitRecord};
use crate::model::records::update;
use crate::model::tree::DirectoryTree;
use crate::model::{
    self, MACHINE_SETTINGS_DIR, MACHINES_DIR, MachineKey, PLACEMENTS_DIR, UNIT_FILES_DIR, UNITS_DIR,
    parse_machine_key, parse_unit_key, replicas,
};
use crate::ops;

/// Maximum number of unit files that are fetched with one request each. If more are needed, a single request reads all
/// unit files in the store.
const MAX_INDIVIDUAL_FILE_READS: usize = 8;

struct UnitsSnapshot {
    records: BTreeMap<UnitName, UnitRecord>,
    placements: BTreeMap<UnitName, PlacementRecord>,
    states: BTreeMap<(UnitName, MachineId), unit::UnitState>,
}

impl UnitsSnapshot {
    async fn load(client: &Client) -> Result<Self, AgentApiError> {
        let (units, placements, machines) = tokio::try_join!(
            client.read_tree(UNITS_DIR),
            client.read_tree(PLACEMENTS_DIR),
            client.read_tree(MACHINES_DIR)
        )?;
        let mut records = parse_entries(&units, parse_unit_key);
        replicas::expand_templates(&mut records);
        let updates = update::parse_progress(&placements.files);
        let placements = parse_entries(&placements, parse_unit_key);
        update::select_replica_versions(&mut records, &placements, &updates);
        Ok(Self { records, placements, states: parse_unit_states(&machines) })
    }

    fn to_fleet_unit(&self, name: &UnitName, record: &UnitRecord, text: &str) -> FleetApiUnit {
        let placed = self.placements.get(name).and_then(|placed| placed.machine.clone());
        FleetApiUnit {
            current_state: (!record.options.global).then(|| self.current_state(name, record).to_string()),
            desired_state: Some(record.desired.to_string()),
            machine_id: placed.filter(|_| !record.options.global),
            name: Some(name.to_string()),
            options: Some(parse_options(text)),
        }
    }

    /// Returns fleet's `currentState` of a unit. For a template with `Replicas=`, returns the lowest state among its
    /// replicas, in the order `inactive`, `loaded`, `launched`.
    fn current_state(&self, name: &UnitName, record: &UnitRecord) -> DesiredUnitState {
        let state_of = |name: &UnitName, record: &UnitRecord| {
            let placed = self.placements.get(name).and_then(|placed| placed.machine.clone());
            current_state(record, placed.and_then(|id| self.states.get(&(name.clone(), id))))
        };
        match replicas::count(name, record) {
            None => state_of(name, record),
            Some(count) => {
                let replica_states = replicas::instance_names(name, count)
                    .filter_map(|name| Some(state_of(&name, self.records.get(&name)?)));
                replica_states.min().unwrap_or(record.desired)
            }
        }
    }
}

/// Returns all units, sorted by name.
pub async fn list_units(client: &Client) -> Result<SortedJsonItems, AgentApiError> {
    let units = UnitsSnapshot::load(client).await?;
    let texts = fetch_unit_files(client, &units.records).await?;
    let unit = |(name, record): (&UnitName, &UnitRecord)| {
        let text = texts.get(&record.hash).map(String::as_str).unwrap_or_default();
        serialize_item(name.to_string(), &units.to_fleet_unit(name, record, text))
    };
    units.records.iter().map(unit).collect()
}

pub async fn get_unit(client: &Client, name: &UnitName) -> Result<Option<FleetApiUnit>, AgentApiError> {
    let units = match ops::read_record(client, name).await? {
        // Read only this unit's keys, because clients poll single units.
        Some(stored) if !name.is_template() => {
            let mut units = UnitsSnapshot {
                records: BTreeMap::new(),
                placements: BTreeMap::new(),
                states: BTreeMap::new(),
            };
            if let Some(placed) = get_json::<PlacementRecord>(client, &model::placement_key(name)).await? {
                if let Some(id) = &placed.machine
                    && let Some(state) = get_json(client, &model::unit_state_key(id, name)).await?
                {
                    units.states.insert((name.clone(), id.clone()), state);
                }
                units.placements.insert(name.clone(), placed);
            }
            units.records.insert(name.clone(), stored.record);
            units
        }
        None if name.template().is_none() => return Ok(None),
        _ => UnitsSnapshot::load(client).await?,
    };
    let Some(record) = units.records.get(name) else { return Ok(None) };
    let text = ops::read_stored_unit_file(client, name, &record.hash).await?;
    Ok(Some(units.to_fleet_unit(name, record, &text)))
}

/// Returns the reported unit states, sorted by unit name and optionally filtered by unit and machine.
pub async fn list_unit_states(
    client: &Client,
    unit: Option<&str>,
    machine: Option<&str>,
) -> Result<SortedJsonItems, AgentApiError> {
    let machines = client.read_tree(MACHINES_DIR).await?;
    let states = parse_unit_states(&machines).into_iter().filter(|((name, id), _)| {
        unit.is_none_or(|unit| unit == name.as_str()) && machine.is_none_or(|machine| machine == id.as_str())
    });
    states
        .map(|((name, id), state)| {
            serialize_item(format!("{name} {id}"), &to_fleet_state(&name, &id, &state))
        })
        .collect()
}

/// Returns the state that a machine reports for the unit. If several machines report a state, prefers the machine on
/// which the unit is placed.
pub async fn get_unit_state(
    client: &Client,
    name: &UnitName,
) -> Result<Option<FleetApiUnitState>, AgentApiError> {
    let placed: Option<PlacementRecord> = get_json(client, &model::placement_key(name)).await?;
    let placed = placed.and_then(|placed| placed.machine);
    let machines = client.read_tree(MACHINES_DIR).await?;
    let mut found: Vec<_> =
        parse_unit_states(&machines).into_iter().filter(|((unit, _), _)| unit == name).collect();
    found.sort_by_key(|((_, id), _)| Some(id) != placed.as_ref());
    Ok(found.first().map(|((unit, id), state)| to_fleet_state(unit, id, state)))
}

/// Returns the registered machines, sorted by id.
pub async fn list_machines(client: &Client) -> Result<SortedJsonItems, AgentApiError> {
    let (machines, settings) =
        tokio::try_join!(client.read_tree(MACHINES_DIR), client.read_tree(MACHINE_SETTINGS_DIR))?;
    let settings: BTreeMap<MachineId, MachineSettings> =
        parse_entries(&settings, model::parse_machine_settings_key);
    let infos: BTreeMap<MachineId, MachineInfo> = parse_entries(&machines, |key| {
        parse_machine_key(key).filter(|(_, kind)| *kind == MachineKey::Info).map(|(id, _)| id)
    });
    let machine = |(id, info): (&MachineId, &MachineInfo)| {
        let overrides = settings.get(id).cloned().unwrap_or_default();
        let primary_ip = info.addresses.first().cloned();
        serialize_item(
            id.to_string(),
            &FleetApiMachine { id: id.clone(), metadata: effective_metadata(info, &overrides), primary_ip },
        )
    };
    infos.iter().map(machine).collect()
}

fn serialize_item(key: String, value: &impl Serialize) -> Result<(String, String), AgentApiError> {
    let json = serde_json::to_string(value).map_err(|error| AgentApiError::internal(error.to_string()))?;
    Ok((key, json))
}

/// Parses the values in a directory, mapping keys with `parse_key`. Skips invalid entries.
fn parse_entries<K: Ord, T: DeserializeOwned>(
    tree: &DirectoryTree,
    parse_key: impl Fn(&str) -> Option<K>,
) -> BTreeMap<K, T> {
    let files = tree.files.iter();
    files.filter_map(|(key, file)| Some((parse_key(key)?, serde_json::from_str(&file.value).ok()?))).collect()
}

/// Returns the JSON value of `key`, or `None` if it is missing or invalid.
async fn get_json<T: DeserializeOwned>(client: &Client, key: &str) -> Result<Option<T>, AgentApiError> {
    match client.get(key, &GetOptions::linearizable()).await {
        Ok(response) => Ok(response.node.value.and_then(|value| serde_json::from_str(&value).ok())),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Parses the unit states that machines have published. Skips units that a machine refused to install because of a name
/// conflict.
fn parse_unit_states(machines: &DirectoryTree) -> BTreeMap<(UnitName, MachineId), unit::UnitState> {
    let parse_key = |key: &str| match parse_machine_key(key)? {
        (id, MachineKey::Unit(unit)) => Some((unit, id)),
        (_, MachineKey::Info) => None,
    };
    let mut states: BTreeMap<_, unit::UnitState> = parse_entries(machines, parse_key);
    states.retain(|_, state| !state.is_name_refused());
    states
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
        return Ok(files.into_iter().map(|(key, file)| (hash(&key), file.value)).collect());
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
