//! The data of sticky units on the machines' disks, its copies, and the property S10.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicU64;

use futures_util::future::BoxFuture;
use tokio::time::sleep;

use muster_agent::transfers::DataReceiver;
use muster_base::ids::UnitName;
use muster_model::homes::transfer::{TransferOrder, TransferReport, TransferStage, report_key};
use muster_model::homes::{MoveRequest, parse_move_key};

use crate::machine::number_of;
use crate::process::Role;
use crate::systemd::spec::Spec;
use crate::world::{World, millis, seconds, with};

/// The version of data that has been installed in part.
const DAMAGED: u64 = 0;

/// Each start of a sticky unit writes a new version of its data.
#[derive(Default)]
pub struct DataHistory {
    /// The version of each unit's data on each machine.
    pub versions: BTreeMap<UnitName, BTreeMap<usize, u64>>,
    /// The versions that each machine has fetched for an order, and has neither installed nor discarded.
    pub fetched: BTreeMap<(usize, u32), BTreeMap<UnitName, u64>>,
    pub full_disks: BTreeSet<usize>,
    /// The requests to move a unit without its data, or to forget that.
    requests: Vec<(UnitName, MoveRequest)>,
}

impl DataHistory {
    pub fn check_start(&mut self, number: usize, unit: &UnitName, spec: &Spec) {
        if !spec.text.contains("Sticky=yes") {
            return;
        }
        let versions = self.versions.entry(unit.clone()).or_default();
        let (here, newest) = (versions.get(&number), versions.values().max());
        let mut requests = self.requests.iter().filter(|(it, _)| it == unit);
        let is_ordered =
            requests.any(|(_, it)| it.forget || here.is_some() || number_of(&it.machine) == number);
        require!(
            here == newest || is_ordered,
            "S10: {unit} starts on m{number}, but the versions of its data are {versions:?}"
        );
        versions.insert(number, newest.unwrap_or(&DAMAGED) + 1);
    }
}

impl World {
    pub fn note_move_request(&mut self, key: &str) {
        let Some(unit) = parse_move_key(key) else { return };
        self.history.data.requests.extend(self.store.read::<MoveRequest>(key).map(|it| (unit, it)));
    }

    /// Returns what the source's agent would send now.
    fn read_data(&self, unit: &UnitName, order: &TransferOrder) -> Result<BTreeMap<UnitName, u64>, String> {
        let [source, target] = [&order.from, &order.to].map(number_of);
        let is_open = self
            .store
            .read::<TransferReport>(report_key(unit, &order.from).path())
            .is_some_and(|report| report.id == order.id && report.stage == TransferStage::Stopped);
        if !is_open
            || self.machines[source].process(Role::Agent).is_none()
            || [source, target].iter().any(|it| self.machines[*it].is_partitioned())
        {
            return Err("the source sends nothing".into());
        }
        let version =
            |unit: &UnitName| Some((unit.clone(), *self.history.data.versions.get(unit)?.get(&source)?));
        Ok(order.units.keys().filter_map(version).collect())
    }
}

/// The disk of the machine with this number.
pub struct Disk(pub usize);

impl Disk {
    fn require_room(&self, world: &World, order: &TransferOrder) -> Result<(), String> {
        let data = &world.history.data;
        let has_data = |unit| data.versions.get(unit).is_some_and(|it| it.contains_key(&self.0));
        if data.full_disks.contains(&self.0) || !order.force && order.units.keys().any(has_data) {
            return Err("the disk is full, or already has the data".into());
        }
        Ok(())
    }
}

impl DataReceiver for Disk {
    fn fetch<'a>(
        &'a self,
        unit: &'a UnitName,
        order: &'a TransferOrder,
        _: &'a AtomicU64,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let time = with(|world| {
                let versions = world.read_data(unit, order)?;
                // A real copy of data that is being written would be inconsistent.
                let is_running =
                    |it: &UnitName| world.machines_with_processes(it).contains(&number_of(&order.from));
                let is_running = order.units.keys().any(is_running);
                let versions =
                    versions.into_iter().map(|(unit, it)| (unit, if is_running { DAMAGED } else { it }));
                world.history.data.fetched.insert((self.0, order.id), versions.collect());
                Ok::<_, String>(seconds(1) + world.duration_up_to(seconds(8)))
            })?;
            sleep(time).await;
            with(|world| world.read_data(unit, order).and_then(|_| self.require_room(world, order)))
        })
    }

    fn install<'a>(&'a self, order: &'a TransferOrder) -> BoxFuture<'a, Result<(), String>> {
        let write = |world: &mut World, is_complete| {
            for (unit, version) in world.history.data.fetched[&(self.0, order.id)].clone() {
                require!(
                    !world.machines_with_processes(&unit).contains(&self.0),
                    "S10: m{} replaces the data of {unit} while that runs",
                    self.0
                );
                let versions = world.history.data.versions.entry(unit).or_default();
                versions.insert(self.0, if is_complete { version } else { DAMAGED });
            }
        };
        Box::pin(async move {
            with(|world| write(world, false));
            sleep(millis(300)).await;
            with(|world| write(world, true));
            self.discard(order).await
        })
    }

    fn discard<'a>(&'a self, order: &'a TransferOrder) -> BoxFuture<'a, Result<(), String>> {
        with(|world| world.history.data.fetched.remove(&(self.0, order.id)));
        Box::pin(std::future::ready(Ok(())))
    }
}
