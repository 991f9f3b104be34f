//! The cluster's units as the store shows them.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::DeserializeOwned;

use crate::cli::Failure;
use crate::cli::terminal::machines::{Enrolled, Machines};
use crate::cli::terminal::tree::tree;
use crate::client::{Client, Mirror};
use crate::ids::{MachineId, UnitName};
use crate::model::lookup::{self, Known};
use crate::model::machine::{MachineInfo, MachineSettings, Refusal};
use crate::model::tree::{File, Tree};
use crate::model::unit::{Partition, ScheduleRecord, UnitRecord, UnitState};
use crate::model::{
    self, ASSIGNMENTS, DUPLICATES, MACHINES, MachineKey, SCHEDULE, SETTINGS, UNITS, replicas,
};
use crate::registry::Stored;

/// Everything there is to know of units and machines at one moment.
#[derive(Debug, Default)]
pub(in crate::cli) struct View {
    /// What users want.
    pub units: BTreeMap<UnitName, UnitRecord>,
    /// The indices of those records, to change them by.
    pub indices: BTreeMap<UnitName, u64>,
    /// Where the engine puts it.
    pub schedule: BTreeMap<UnitName, ScheduleRecord>,
    /// The machines that are present.
    pub machines: BTreeMap<MachineId, MachineInfo>,
    /// The machines of the cluster that are not, with their host names as far as those are known.
    pub absent: BTreeMap<MachineId, Option<String>>,
    /// What users set on machines, present or not.
    pub settings: BTreeMap<MachineId, MachineSettings>,
    /// What came of units on machines.
    pub states: BTreeMap<UnitName, BTreeMap<MachineId, UnitState>>,
    /// Which machines were told of a unit, and have not said yet that nothing of it is left there.
    pub told: BTreeMap<UnitName, BTreeSet<MachineId>>,
    /// Machines that were refused because another has their id, by that id.
    pub duplicates: BTreeMap<MachineId, Vec<Refusal>>,
    /// Records that cannot be read, and why.
    pub unreadable: BTreeMap<UnitName, String>,
}

impl View {
    /// Reads only what tells which units there are, and what machines say of them.
    ///
    /// # Errors
    /// The store does not answer.
    pub async fn of_units(client: &Client) -> Result<Self, Failure> {
        let (units, machines) = tokio::try_join!(tree(client, UNITS), tree(client, MACHINES))?;
        let none = Tree::default();
        Ok(Self::of(&units, &none, &machines, &none, &none))
    }

    /// Reads the store.
    ///
    /// # Errors
    /// The store does not answer.
    pub async fn load(client: &Client) -> Result<Self, Failure> {
        let (units, schedule, machines, settings, assignments, duplicates, enrolled) = tokio::try_join!(
            tree(client, UNITS),
            tree(client, SCHEDULE),
            tree(client, MACHINES),
            tree(client, SETTINGS),
            tree(client, ASSIGNMENTS),
            tree(client, DUPLICATES),
            Enrolled::load(client)
        )?;
        let mut view = Self::of(&units, &schedule, &machines, &settings, &assignments);
        let present = view.machines.keys().cloned().collect();
        let name = |id: &MachineId| view.machines.get(id).map(|info| info.hostname.clone());
        view.absent = enrolled.absent(&present, name);
        for (key, file) in &duplicates.files {
            if let (Some(id), Ok(note)) = (model::refusal_key(key), serde_json::from_str(&file.value)) {
                view.duplicates.entry(id).or_default().push(note);
            }
        }
        Ok(view)
    }

    fn of(units: &Tree, schedule: &Tree, machines: &Tree, settings: &Tree, assignments: &Tree) -> Self {
        let mut view = Self::default();
        view.unreadable = records(units, &mut view.units);
        replicas::add(&mut view.units);
        let index = |(key, file): (&String, &File)| Some((model::unit_key(key)?, file.modified_index));
        view.indices = units.files.iter().filter_map(index).collect();
        view.unreadable.extend(records(schedule, &mut view.schedule));
        for (key, file) in &machines.files {
            match model::machine_key(key) {
                Some((id, MachineKey::Info)) => {
                    if let Ok(info) = serde_json::from_str(&file.value) {
                        view.machines.insert(id, info);
                    }
                }
                Some((id, MachineKey::Unit(unit))) => {
                    if let Ok(state) = serde_json::from_str(&file.value) {
                        view.states.entry(unit).or_default().insert(id, state);
                    }
                }
                None => {}
            }
        }
        for (key, file) in &settings.files {
            if let (Some(id), Ok(settings)) = (model::settings_key(key), serde_json::from_str(&file.value)) {
                view.settings.insert(id, settings);
            }
        }
        for (id, unit) in assignments.files.keys().filter_map(|key| model::assignment_key(key)) {
            view.told.entry(unit).or_default().insert(id);
        }
        view
    }

    /// A unit's record with the index to change it by.
    pub(super) fn stored(&self, unit: &UnitName) -> Option<Stored> {
        Some(Stored { record: self.units.get(unit)?.clone(), index: *self.indices.get(unit)? })
    }

    /// A machine's name for people: host name and the id's beginning.
    pub fn name(&self, id: &MachineId) -> String {
        let present = self.machines.get(id).map(|info| &info.hostname);
        match present.or_else(|| self.absent.get(id)?.as_ref()) {
            Some(hostname) => format!("{hostname}/{}", id.short()),
            None => id.short().into(),
        }
    }

    /// What the machines that are there are called in front of lines: by their host names alone where no other has the same.
    pub fn names(&self) -> BTreeMap<MachineId, String> {
        let mut count: BTreeMap<&str, usize> = BTreeMap::new();
        for info in self.machines.values() {
            *count.entry(&info.hostname).or_default() += 1;
        }
        let name = |(id, info): (&MachineId, &MachineInfo)| {
            let is_unique = count[info.hostname.as_str()] == 1;
            (id.clone(), if is_unique { info.hostname.clone() } else { self.name(id) })
        };
        self.machines.iter().map(name).collect()
    }

    /// The machine that is there and that `text` names.
    ///
    /// # Errors
    /// None or several are called so, or it is absent.
    pub fn find(&self, text: &str) -> Result<MachineId, Failure> {
        let unknown = match Machines::present(&self.machines).find(text) {
            Ok(machine) => return Ok(machine),
            Err(unknown) => unknown,
        };
        let absent = self.absent.iter().map(|(id, name)| Known { id: id.clone(), hostname: name.clone() });
        match lookup::find(&absent.collect::<Vec<_>>(), text) {
            Ok(id) => Err(Failure::new(format!("{} is absent", self.name(id)))),
            Err(_) => Err(unknown),
        }
    }

    /// Which machine refuses a unit because it has that name itself, and why; `None` if another machine has it, or may
    /// have it because it is for every machine.
    pub fn refusal(&self, unit: &UnitName) -> Option<String> {
        let states = self.states.get(unit)?;
        let global = self.units.get(unit).is_some_and(|record| record.options.global);
        if global || states.values().any(|state| !state.is_name_refused()) {
            return None;
        }
        let (id, state) = states.iter().next()?;
        Some(self.says(id, state))
    }

    /// Why a machine refuses a unit, in its own words.
    pub fn says(&self, id: &MachineId, state: &UnitState) -> String {
        if !state.is_name_refused() {
            return format!("refused by {}: {}", self.name(id), state.problem);
        }
        format!("{} says that {}", self.name(id), state.problem)
    }

    /// A machine that is absent and may have a unit still.
    pub fn absent_with(&self, unit: &UnitName) -> Option<&MachineId> {
        self.told.get(unit)?.iter().find(|id| !self.machines.contains_key(*id))
    }

    /// Another machine than `id` that may have a unit which must not run twice.
    pub fn waits_for(&self, unit: &UnitName, id: &MachineId) -> Option<&MachineId> {
        let record = self.units.get(unit).filter(|record| record.partition == Partition::Stop);
        record.and(self.told.get(unit))?.iter().find(|other| *other != id)
    }

    /// Whether a unit has done what was asked of it last.
    pub fn is_finished(&self, unit: &UnitName) -> bool {
        let asked = self.units.get(unit).map(|record| record.generation);
        asked.is_some() && self.schedule.get(unit).is_some_and(|placement| placement.finished == asked)
    }

    /// A machine on which a unit runs.
    pub fn running_on(&self, unit: &UnitName) -> Option<&MachineId> {
        let runs =
            |(_, state): &(&MachineId, &UnitState)| matches!(state.active.as_str(), "active" | "reloading");
        self.states.get(unit)?.iter().find(runs).map(|(id, _)| id)
    }

    /// The machine that a unit is placed on.
    pub fn placed_on(&self, unit: &UnitName) -> Option<&MachineId> {
        self.schedule.get(unit)?.machine.as_ref()
    }
}

fn records<T: DeserializeOwned>(tree: &Tree, into: &mut BTreeMap<UnitName, T>) -> BTreeMap<UnitName, String> {
    let mut unreadable = BTreeMap::new();
    for (key, file) in &tree.files {
        let Some(unit) = model::unit_key(key) else { continue };
        match serde_json::from_str(&file.value) {
            Ok(record) => {
                into.insert(unit, record);
            }
            Err(error) => {
                unreadable.insert(unit, format!("{key} cannot be read: {error}"));
            }
        }
    }
    unreadable
}

/// A view that follows the store.
pub(super) struct Live {
    units: Mirror,
    schedule: Mirror,
    machines: Mirror,
    assignments: Mirror,
}

impl Live {
    pub fn open(client: &Client) -> Self {
        let open = |dir| Mirror::open(client, dir);
        Self {
            units: open(UNITS),
            schedule: open(SCHEDULE),
            machines: open(MACHINES),
            assignments: open(ASSIGNMENTS),
        }
    }

    /// Waits for a change.
    pub async fn changed(&mut self) {
        tokio::select! {
            () = self.units.changed() => {}
            () = self.schedule.changed() => {}
            () = self.machines.changed() => {}
            () = self.assignments.changed() => {}
        }
    }

    /// The store as it is now; `None` while it has not been read.
    pub fn view(&self) -> Option<View> {
        let copy = |mirror: &Mirror| mirror.read(Tree::clone);
        let (units, schedule) = (copy(&self.units)?, copy(&self.schedule)?);
        let (machines, assignments) = (copy(&self.machines)?, copy(&self.assignments)?);
        Some(View::of(&units, &schedule, &machines, &Tree::default(), &assignments))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(options: &str, states: &str) -> Option<String> {
        let record = format!(
            r#"{{"a.service":{{"hash":"h","options":{options},"desired":"launched","generation":3}}}}"#
        );
        let view = View {
            units: serde_json::from_str(&record).unwrap(),
            states: serde_json::from_str(&format!("{{\"a.service\":{states}}}")).unwrap(),
            ..View::default()
        };
        view.refusal(&"a.service".parse().unwrap())
    }

    #[test]
    fn a_name_is_refused_at_once_only_while_no_other_machine_has_or_may_have_the_unit() {
        let taken = r#""m1":{"load":"not-found","active":"inactive","sub":"dead","generation":1,"refused":true,"problem":"it is taken"}"#;
        let stopped = r#""m2":{"load":"loaded","active":"inactive","sub":"dead","generation":1}"#;
        assert_eq!(refusal("{}", &format!("{{{taken}}}")).as_deref(), Some("m1 says that it is taken"));
        assert_eq!(refusal("{}", &format!("{{{taken},{stopped}}}")), None);
        assert_eq!(refusal(r#"{"global":true}"#, &format!("{{{taken}}}")), None);
        assert_eq!(refusal("{}", "{}"), None);
    }
}
