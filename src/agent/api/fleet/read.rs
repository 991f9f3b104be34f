//! What is read: units, what machines say of them, and machines.

use std::collections::BTreeMap;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::entity::{Machine, Unit, UnitState, options};
use super::page::List;
use super::problem::Problem;
use crate::client::{Client, GetOptions};
use crate::ids::{MachineId, UnitName};
use crate::model::machine::{MachineInfo, MachineSettings, metadata};
use crate::model::tree::Tree;
use crate::model::unit::{self, Desired, ScheduleRecord, UnitRecord};
use crate::model::{
    self, FILES, MACHINES, MachineKey, SCHEDULE, SETTINGS, UNITS, machine_key, replicas, unit_key,
};
use crate::registry;

/// Up to so many texts are asked for one by one; more come with all there are.
const FEW: usize = 8;

/// The cluster's units at one moment.
struct Units {
    records: BTreeMap<UnitName, UnitRecord>,
    schedule: BTreeMap<UnitName, ScheduleRecord>,
    states: BTreeMap<(UnitName, MachineId), unit::UnitState>,
}

impl Units {
    async fn load(client: &Client) -> Result<Self, Problem> {
        let (units, schedule, machines) =
            tokio::try_join!(client.tree(UNITS), client.tree(SCHEDULE), client.tree(MACHINES))?;
        let mut records = read(&units, unit_key);
        replicas::add(&mut records);
        Ok(Self { records, schedule: read(&schedule, unit_key), states: states_in(&machines) })
    }

    /// A unit as fleet tells of it.
    fn entity(&self, name: &UnitName, record: &UnitRecord, text: &str) -> Unit {
        let placed = self.schedule.get(name).and_then(|placed| placed.machine.clone());
        Unit {
            current_state: (!record.options.global).then(|| self.current(name, record).to_string()),
            desired_state: Some(record.desired.to_string()),
            machine_id: placed.filter(|_| !record.options.global),
            name: Some(name.to_string()),
            options: Some(options(text)),
        }
    }

    /// How far a unit's machine has come with it; a template that stands for others is as far as the last of them.
    fn current(&self, name: &UnitName, record: &UnitRecord) -> Desired {
        let one = |name: &UnitName, record: &UnitRecord| {
            let placed = self.schedule.get(name).and_then(|placed| placed.machine.clone());
            current(record, placed.and_then(|id| self.states.get(&(name.clone(), id))))
        };
        match replicas::count(name, record) {
            None => one(name, record),
            Some(count) => {
                let known = replicas::names(name, count)
                    .filter_map(|name| Some(one(&name, self.records.get(&name)?)));
                known.min().unwrap_or(record.desired)
            }
        }
    }
}

/// All units, in the order of their names.
///
/// # Errors
/// The store does not answer.
pub async fn units(client: &Client) -> Result<List, Problem> {
    let units = Units::load(client).await?;
    let texts = texts(client, &units.records).await?;
    let unit = |(name, record): (&UnitName, &UnitRecord)| {
        let text = texts.get(&record.hash).map(String::as_str).unwrap_or_default();
        item(name.to_string(), &units.entity(name, record, text))
    };
    units.records.iter().map(unit).collect()
}

/// One unit; `None` if there is none of that name.
///
/// # Errors
/// The store does not answer.
pub async fn unit(client: &Client, name: &UnitName) -> Result<Option<Unit>, Problem> {
    let units = match registry::stored(client, name).await? {
        // Alone, because people wait for one and ask often.
        Some(stored) if !name.is_template() => {
            let mut units =
                Units { records: BTreeMap::new(), schedule: BTreeMap::new(), states: BTreeMap::new() };
            if let Some(placed) = one::<ScheduleRecord>(client, &model::schedule(name)).await? {
                if let Some(id) = &placed.machine
                    && let Some(state) = one(client, &model::machine_unit(id, name)).await?
                {
                    units.states.insert((name.clone(), id.clone()), state);
                }
                units.schedule.insert(name.clone(), placed);
            }
            units.records.insert(name.clone(), stored.record);
            units
        }
        None if name.template().is_none() => return Ok(None),
        _ => Units::load(client).await?,
    };
    let Some(record) = units.records.get(name) else { return Ok(None) };
    let text = registry::text(client, name, &record.hash).await?;
    Ok(Some(units.entity(name, record, &text)))
}

/// What machines say of units, in the order of their names; only of one unit, or by one machine, where that is named.
///
/// # Errors
/// The store does not answer.
pub async fn states(client: &Client, unit: Option<&str>, machine: Option<&str>) -> Result<List, Problem> {
    let machines = client.tree(MACHINES).await?;
    let states = states_in(&machines).into_iter().filter(|((name, id), _)| {
        unit.is_none_or(|unit| unit == name.as_str()) && machine.is_none_or(|machine| machine == id.as_str())
    });
    states.map(|((name, id), state)| item(format!("{name} {id}"), &told(&name, &id, &state))).collect()
}

/// What is said of one unit, where it is placed if it is; `None` if nobody says anything.
///
/// # Errors
/// The store does not answer.
pub async fn state(client: &Client, name: &UnitName) -> Result<Option<UnitState>, Problem> {
    let placed: Option<ScheduleRecord> = one(client, &model::schedule(name)).await?;
    let placed = placed.and_then(|placed| placed.machine);
    let machines = client.tree(MACHINES).await?;
    let mut found: Vec<_> = states_in(&machines).into_iter().filter(|((unit, _), _)| unit == name).collect();
    found.sort_by_key(|((_, id), _)| Some(id) != placed.as_ref());
    Ok(found.first().map(|((unit, id), state)| told(unit, id, state)))
}

/// The machines that are there, in the order of their ids.
///
/// # Errors
/// The store does not answer.
pub async fn machines(client: &Client) -> Result<List, Problem> {
    let (machines, settings) = tokio::try_join!(client.tree(MACHINES), client.tree(SETTINGS))?;
    let settings: BTreeMap<MachineId, MachineSettings> = read(&settings, model::settings_key);
    let infos: BTreeMap<MachineId, MachineInfo> = read(&machines, |key| {
        machine_key(key).filter(|(_, what)| *what == MachineKey::Info).map(|(id, _)| id)
    });
    let machine = |(id, info): (&MachineId, &MachineInfo)| {
        let set = settings.get(id).cloned().unwrap_or_default();
        let primary_ip = info.addresses.first().cloned();
        item(id.to_string(), &Machine { id: id.clone(), metadata: metadata(info, &set), primary_ip })
    };
    infos.iter().map(machine).collect()
}

fn item(key: String, thing: &impl Serialize) -> Result<(String, String), Problem> {
    let json = serde_json::to_string(thing).map_err(|error| Problem::internal(error.to_string()))?;
    Ok((key, json))
}

/// What can be read of a directory, by what its keys are about.
fn read<K: Ord, T: DeserializeOwned>(tree: &Tree, about: impl Fn(&str) -> Option<K>) -> BTreeMap<K, T> {
    let files = tree.files.iter();
    files.filter_map(|(key, file)| Some((about(key)?, serde_json::from_str(&file.value).ok()?))).collect()
}

/// The document at a key, if it is there and can be read.
async fn one<T: DeserializeOwned>(client: &Client, key: &str) -> Result<Option<T>, Problem> {
    match client.get(key, &GetOptions::linearizable()).await {
        Ok(answer) => Ok(answer.node.value.and_then(|value| serde_json::from_str(&value).ok())),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// What machines say of units that are the cluster's.
fn states_in(machines: &Tree) -> BTreeMap<(UnitName, MachineId), unit::UnitState> {
    let about = |key: &str| match machine_key(key)? {
        (id, MachineKey::Unit(unit)) => Some((unit, id)),
        (_, MachineKey::Info) => None,
    };
    let mut states: BTreeMap<_, unit::UnitState> = read(machines, about);
    states.retain(|_, state| !state.is_name_refused());
    states
}

/// The texts that records name, by their hashes.
async fn texts(
    client: &Client,
    records: &BTreeMap<UnitName, UnitRecord>,
) -> Result<BTreeMap<String, String>, Problem> {
    let mut texts = BTreeMap::new();
    if records.len() > FEW {
        let files = client.tree(FILES).await?.files;
        let hash = |key: &str| key.rsplit('/').next().unwrap_or_default().to_string();
        return Ok(files.into_iter().map(|(key, file)| (hash(&key), file.value)).collect());
    }
    for (name, record) in records {
        texts.insert(record.hash.clone(), registry::text(client, name, &record.hash).await?);
    }
    Ok(texts)
}

/// How far a unit's machine has come with it.
fn current(record: &UnitRecord, state: Option<&unit::UnitState>) -> Desired {
    match state {
        None => Desired::Inactive,
        Some(state) if state.request >= record.generation => record.desired.max(Desired::Loaded),
        // It is yet to act on what is wanted now.
        Some(state) if state.active == "inactive" || record.desired == Desired::Launched => Desired::Loaded,
        Some(_) => Desired::Launched,
    }
}

fn told(name: &UnitName, id: &MachineId, state: &unit::UnitState) -> UnitState {
    UnitState {
        hash: state.hash.clone(),
        machine_id: id.clone(),
        name: name.to_string(),
        systemd_active_state: state.active.clone(),
        systemd_load_state: state.load.clone(),
        systemd_sub_state: state.sub.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_is_as_far_as_its_machine_has_come() {
        let at = |desired: &str, request: u64, active: &str| {
            let record = format!(r#"{{"hash":"h","options":{{}},"desired":"{desired}","generation":5}}"#);
            let state = format!(
                r#"{{"load":"loaded","active":"{active}","sub":"x","generation":1,"request":{request}}}"#
            );
            let record: UnitRecord = serde_json::from_str(&record).unwrap();
            let state: unit::UnitState = serde_json::from_str(&state).unwrap();
            current(&record, Some(&state)).to_string()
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
