//! The data of sticky groups on the machines' disks, and the property S10.
//!
//! A copy is a machine and a location. Each start of a unit adds a write to the copies that it uses. A sticky unit without a
//! `StateDirectory=` has a location of its own name, which Muster does not know.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::sleep;

use muster_agent::transfers::DataReceiver;
use muster_base::ids::UnitName;
use muster_model::homes::transfer::{TransferOrder, TransferReport, TransferStage, report_key};
use muster_model::homes::{MoveRequest, parse_move_key};
use muster_model::options::local_data::DataLocation;

use crate::groups::group_of;
use crate::machine::number_of;
use crate::process::Role;
use crate::systemd::State;
use crate::systemd::spec::Spec;
use crate::workloads::is_sticky;
use crate::world::{World, after, millis, seconds, with};

/// The unit that has written, and the number of that write among all.
type Write = (UnitName, usize);

#[derive(Clone, Debug, Default)]
pub struct DataCopy {
    writes: BTreeSet<Write>,
    /// The directory is gone until the operator restores it.
    is_deleted: bool,
    /// The operator has forgotten the copy, and no unit has written to it since.
    is_given_up: bool,
}

#[derive(Default)]
pub struct DataHistory {
    /// The copies of each location, by machine.
    pub copies: BTreeMap<String, BTreeMap<usize, DataCopy>>,
    /// The copies that each machine has fetched for an order, and has neither installed nor discarded.
    pub fetched: BTreeMap<(usize, u32), BTreeMap<String, DataCopy>>,
    pub full_disks: BTreeSet<usize>,
    /// The former name of each renamed unit that has yet to start.
    pub renamed: BTreeMap<UnitName, UnitName>,
    last_writes: BTreeMap<(UnitName, String), Write>,
    write_count: usize,
    /// Each entry lets the next start with a location, on a machine or on any, do without its newest data. A unit's name
    /// stands for all locations of that unit's next start, whichever of its files that uses.
    consents: BTreeSet<(String, Option<usize>)>,
    /// The units that a machine may still restart, because it has not heard yet that the operator has taken them away.
    abandoned: BTreeSet<(UnitName, usize)>,
}

/// Returns the locations of a unit that stays with its data.
pub fn locations_of(unit: &UnitName, spec: &Spec) -> Vec<String> {
    let named = Vec::from_iter(spec.state_directories.iter().map(|name| format!("/var/lib/{name}")));
    if named.is_empty() && spec.text.contains("Sticky=yes") { vec![unit.to_string()] } else { named }
}

impl DataHistory {
    pub fn check_start(&mut self, number: usize, unit: &UnitName, spec: &Spec) {
        if self.abandoned.contains(&(unit.clone(), number)) {
            return;
        }
        let former_name = self.renamed.remove(unit).unwrap_or(unit.clone());
        let may_start_empty = self.take_consent(unit.as_str(), number);
        for location in locations_of(unit, spec) {
            let copies = self.copies.entry(location.clone()).or_default();
            let here = copies.get(&number).cloned().unwrap_or_default();
            let has_lost_it =
                here.is_deleted && !here.is_given_up && here.writes.iter().any(|(writer, _)| writer == unit);
            require!(!has_lost_it, "S10: {unit} starts on m{number}, which has lost {location}");
            let mut writes = if here.is_deleted { BTreeSet::new() } else { here.writes };
            let last = self.last_writes.get(&(former_name.clone(), location.clone()));
            // A machine cannot tell a renamed sticky unit from a new one, for which the deleted location may have been cleared.
            let is_new_here = is_sticky(&spec.text) && here.is_deleted;
            let newer = copies.iter().filter(|(machine, _)| !(is_new_here && **machine == number)).find(
                |(_, copy)| {
                    last.is_some_and(|last| copy.writes.contains(last))
                        && !copy.is_given_up
                        && !copy.writes.is_subset(&writes)
                },
            );
            let newer = newer.map(|(machine, _)| *machine);
            let has_consent = self.take_consent(&location, number) || may_start_empty;
            if let Some(other) = newer {
                require!(has_consent, "S10: {unit} starts on m{number}, but m{other} has a newer {location}");
            }
            // The consent also holds for the other names that the unit has had, even if only they have written.
            if has_consent {
                self.last_writes.retain(|(_, other), last| *other != location || writes.contains(last));
            }
            self.write_count += 1;
            writes.insert((unit.clone(), self.write_count));
            self.last_writes.insert((unit.clone(), location.clone()), (unit.clone(), self.write_count));
            self.copies
                .entry(location)
                .or_default()
                .insert(number, DataCopy { writes, ..DataCopy::default() });
        }
    }

    pub fn consent(&mut self, location: String, machine: Option<usize>) {
        self.consents.insert((location, machine));
    }

    fn take_consent(&mut self, location: &str, number: usize) -> bool {
        [Some(number), None].map(|machine| self.consents.remove(&(location.into(), machine))).contains(&true)
    }

    pub fn note_removal(&mut self, number: usize, units: &[UnitName]) {
        self.abandoned.retain(|(unit, machine)| *machine != number || !units.contains(unit));
    }

    pub fn has_copy(&self, location: &str, number: usize) -> bool {
        self.copies.get(location).is_some_and(|copies| copies.contains_key(&number))
    }

    /// Returns the locations that the units of a group have ever written to.
    fn locations_of_group(&self, unit: &UnitName) -> BTreeSet<String> {
        let group = group_of(unit);
        let written = self.last_writes.keys().filter(|(writer, _)| group.contains(writer));
        written.map(|(_, location)| location.clone()).collect()
    }
}

impl World {
    pub fn note_move_request(&mut self, key: &str) {
        let Some(unit) = parse_move_key(key) else { return };
        let Some(request) = self.store.read::<MoveRequest>(key) else { return };
        let number = number_of(&request.machine);
        for member in group_of(&unit) {
            if request.forget {
                self.abandon(&member, |machine| machine == number);
                // A start without data that was planned for the forgotten home can now happen anywhere.
                let consents = &mut self.history.data.consents;
                let planned = Vec::from_iter(consents.iter().filter(|(_, on)| *on == Some(number)).cloned());
                let named = self.history.data.renamed.contains_key(&member);
                consents.extend(planned.into_iter().filter(|_| named).map(|(location, _)| (location, None)));
            } else if let Some(spec) = self.stored_spec(&member) {
                self.abandon(&member, |machine| machine != number);
                self.history.data.abandoned.remove(&(member.clone(), number));
                locations_of(&member, &spec)
                    .into_iter()
                    .chain([member.to_string()])
                    .for_each(|location| self.history.data.consent(location, Some(number)));
            }
        }
        let data = &mut self.history.data;
        for location in data.locations_of_group(&unit).iter().filter(|_| request.forget) {
            let copy = data.copies.get_mut(location).and_then(|copies| copies.get_mut(&number));
            copy.into_iter().for_each(|copy| copy.is_given_up = true);
        }
    }

    /// Lets the selected machines that have `unit` restart it until they remove it.
    pub fn abandon(&mut self, unit: &UnitName, selects: impl Fn(usize) -> bool) {
        let has_it = |number: &usize| {
            let assignment = muster_model::unit_assignment_key(&crate::machine::id(*number), unit);
            self.machines[*number].manager.links.contains_key(unit) || self.store.text(&assignment).is_some()
        };
        let machines =
            Vec::from_iter((0..self.machines.len()).filter(|number| selects(*number)).filter(has_it));
        self.history.data.abandoned.extend(machines.into_iter().map(|number| (unit.clone(), number)));
    }

    /// Returns the file that the store has for a unit or its template.
    pub fn stored_spec(&self, unit: &UnitName) -> Option<Spec> {
        let record = self.unit_record(&unit.template().unwrap_or(unit.clone()))?;
        let names = record.options.data.iter().filter_map(|path| path.strip_prefix("/var/lib/"));
        let lines = String::from_iter(names.map(|name| format!("StateDirectory={name}\n")));
        let sticky = if record.options.is_sticky() { "yes" } else { "no" };
        Some(Spec::parse(unit, format!("[Service]\n{lines}[X-Muster]\nSticky={sticky}\n")))
    }

    /// Deletes one of the locations that a machine's agent has noted, and restores it after `time`.
    pub fn delete_data(&mut self, number: usize, time: Duration) {
        let known = std::fs::read_to_string(self.machines[number].root.join("state/known-data.json"));
        let known: serde_json::Value = serde_json::from_str(&known.unwrap_or_default()).unwrap_or_default();
        let is_noted = |location: &str, (writer, _): &Write| {
            let noted = known[writer.as_str()]["locations"].as_array().into_iter().flatten();
            noted
                .filter_map(|noted| noted["state-directory"].as_str())
                .any(|name| location == format!("/var/lib/{name}"))
        };
        // A start that has passed its assertions runs on whatever is there by then.
        let is_starting =
            |(writer, _): &Write| self.machines[number].manager.state(writer) == State::Condition;
        let candidates = self.history.data.copies.iter().filter(|(location, copies)| {
            copies.get(&number).is_some_and(|copy| {
                !copy.is_deleted
                    && !copy.writes.is_empty()
                    && copy.writes.iter().all(|write| is_noted(location, write) && !is_starting(write))
            })
        });
        let candidates = Vec::from_iter(candidates.map(|(location, _)| location.clone()));
        if candidates.is_empty() {
            return;
        }
        let location = self.rng.pick(&candidates).clone();
        self.faults.last_for(time);
        self.set_deleted(number, &location, true);
        after(time, move |world| world.set_deleted(number, &location, false));
    }

    fn set_deleted(&mut self, number: usize, location: &str, is_deleted: bool) {
        self.announce(number, format!("{} {location}", if is_deleted { "loses" } else { "regains" }));
        let path = self.machines[number].data_root().join(&location[1..]);
        if is_deleted { std::fs::remove_dir(path) } else { std::fs::create_dir_all(path) }
            .expect("change a directory");
        let copies = self.history.data.copies.entry(location.into()).or_default();
        let copy = copies.entry(number).or_default();
        copy.is_deleted = is_deleted;
        // Its units cannot start again, so they are not down by plan.
        for (writer, _) in copy.writes.clone() {
            self.history.note_unit_failure(&writer);
        }
    }

    /// Does to an order what the command does after it has asked the agents: it drops the locations that the source has never
    /// had. Returns whether the move can go on.
    pub fn measure_data(&self, order: &mut TransferOrder) -> bool {
        let source = number_of(&order.from);
        let copy =
            |location: &DataLocation| self.history.data.copies.get(&location.to_string())?.get(&source);
        order.data.retain(|location| copy(location).is_some());
        !order.data.is_empty() && order.data.iter().filter_map(copy).all(|copy| !copy.is_deleted)
    }

    /// Returns what the source's agent would send now.
    fn read_data(
        &self,
        unit: &UnitName,
        order: &TransferOrder,
    ) -> Result<BTreeMap<String, DataCopy>, String> {
        let [source, target] = [&order.from, &order.to].map(number_of);
        let is_open = self
            .store
            .read::<TransferReport>(report_key(unit, &order.from).path())
            .is_some_and(|report| report.id == order.id && report.stage == TransferStage::Stopped);
        if !is_open
            || self.machines[source].process(Role::Agent).is_none()
            || [source, target].iter().any(|it| self.machines[*it].is_partitioned())
            || !self.measure_data(&mut order.clone())
        {
            return Err("the source sends nothing".into());
        }
        // A real copy of data that is being written would be inconsistent.
        let is_running = order.units.keys().any(|unit| self.machines_with_processes(unit).contains(&source));
        let copy = |location: String| {
            let writes = self.history.data.copies[&location][&source].writes.clone();
            (
                location,
                DataCopy { writes: if is_running { BTreeSet::new() } else { writes }, ..DataCopy::default() },
            )
        };
        Ok(order.data.iter().map(ToString::to_string).map(copy).collect())
    }

    /// An installation that is not complete leaves an empty directory.
    fn install_data(&mut self, number: usize, order: &TransferOrder, is_complete: bool) {
        for unit in order.units.keys() {
            let is_running = self.machines_with_processes(unit).contains(&number);
            require!(!is_running, "S10: m{number} replaces the data of {unit} while that runs");
            self.history.data.abandoned.remove(&(unit.clone(), number));
            // A unit that was free to start without its data on the source remains so.
            for location in self.stored_spec(unit).iter().flat_map(|spec| locations_of(unit, spec)) {
                if self.history.data.consents.contains(&(location.clone(), Some(number_of(&order.from)))) {
                    self.history.data.consent(location, Some(number));
                }
            }
        }
        for (location, copy) in self.history.data.fetched[&(number, order.id)].clone() {
            std::fs::create_dir_all(self.machines[number].data_root().join(&location[1..]))
                .expect("create a directory");
            let copy = if is_complete { copy } else { DataCopy::default() };
            self.history.data.copies.entry(location).or_default().insert(number, copy);
        }
    }
}

/// The disk of the machine with this number. It sets aside what it finds, as with `--force`.
pub struct Disk(pub usize);

impl DataReceiver for Disk {
    fn fetch<'a>(
        &'a self,
        unit: &'a UnitName,
        order: &'a TransferOrder,
        _: &'a AtomicU64,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let time = with(|world| {
                let copies = world.read_data(unit, order)?;
                world.history.data.fetched.insert((self.0, order.id), copies);
                Ok::<_, String>(seconds(1) + world.duration_up_to(seconds(8)))
            })?;
            sleep(time).await;
            with(|world| world.read_data(unit, order))?;
            match with(|world| world.history.data.full_disks.contains(&self.0)) {
                true => Err("the disk is full".into()),
                false => Ok(()),
            }
        })
    }

    fn install<'a>(&'a self, order: &'a TransferOrder) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            with(|world| world.install_data(self.0, order, false));
            sleep(millis(300)).await;
            with(|world| world.install_data(self.0, order, true));
            self.discard(order).await
        })
    }

    fn discard<'a>(&'a self, order: &'a TransferOrder) -> BoxFuture<'a, Result<(), String>> {
        with(|world| world.history.data.fetched.remove(&(self.0, order.id)));
        Box::pin(std::future::ready(Ok(())))
    }
}
