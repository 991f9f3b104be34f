//! The data that sticky units have left on machines. Muster remembers it until it is told to forget it, and deletes none.

use std::collections::BTreeSet;

use serde::Serialize;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::text::abridged_list;
use muster_client::{Client, PutOptions};
use muster_cluster::{ClusterView, EnrolledMachines};
use muster_model::homes::{MoveRequest, move_key};
use muster_model::options::local_data::overlaps;
use muster_schedule::placement::planner::homes::{is_home_in_use, is_name_reused, named_data, unused_data};

use super::OpsError;
use super::placement::transfer::dismiss_failed_move;
use super::placement::units_at_home;

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LeftData {
    pub unit: UnitName,
    pub machine: MachineId,
    pub hostname: String,
    /// Volumes and directories.
    pub data: BTreeSet<String>,
    /// Whether a unit of this name would start on the machine again.
    pub is_home: bool,
    /// Whether a move with `--force` has found the data in its way.
    pub is_set_aside: bool,
    /// Whether the unit runs on the machine, with a file that names other data.
    pub is_unused: bool,
    /// Whether the unit has moved away without the data.
    pub is_uncopied: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum MachinePresence {
    Present,
    Unreachable,
    /// The machine has left or was removed. Another one may have its name.
    Left,
}

/// A row of `muster unit data`.
#[derive(Serialize)]
pub struct ListedData {
    #[serde(flatten)]
    pub left: LeftData,
    pub machine_state: MachinePresence,
}

/// Returns the entries of [`list`], each with the state of its machine.
pub async fn read(client: &Client) -> Result<Vec<ListedData>, OpsError> {
    let (cluster, enrolled) =
        (ClusterView::load_for_planning(client).await?, EnrolledMachines::load(client).await?);
    let presence = |left: &LeftData| match cluster.machines.contains_key(&left.machine) {
        true => MachinePresence::Present,
        false if enrolled.is_locked_out(&left.machine) || is_name_reused(&cluster, &left.machine) => {
            MachinePresence::Left
        }
        false => MachinePresence::Unreachable,
    };
    Ok(list(&cluster).into_iter().map(|left| ListedData { machine_state: presence(&left), left }).collect())
}

/// Lists the data of each unit, its home last. Data that another unit now uses is not left behind.
pub fn list(cluster: &ClusterView) -> Vec<LeftData> {
    let homes = cluster.homes.iter().filter(|(unit, _)| is_home_in_use(cluster, unit));
    let (mut all, mut in_use) = (recorded_data(cluster), BTreeSet::new());
    for (unit, home) in homes {
        let data = unused_data(cluster, unit);
        in_use.extend(
            home.all_data()
                .filter(|location| !data.contains(*location))
                .map(|location| (&home.machine, location)),
        );
        all.extend((!data.is_empty()).then(|| LeftData {
            unit: unit.clone(),
            machine: home.machine.clone(),
            hostname: home.hostname.clone(),
            data,
            is_home: false,
            is_set_aside: false,
            is_unused: true,
            is_uncopied: false,
        }));
    }
    // A unit may outlast the sticky one that has recorded its data.
    let owners = cluster.homes.values().flat_map(|home| home.group_data.keys());
    let placed = owners.filter_map(|unit| {
        Some((cluster.placements.get(unit)?.machine.as_ref()?, named_data(cluster, unit)))
    });
    let placed = Vec::from_iter(placed);
    in_use.extend(placed.iter().flat_map(|(id, data)| data.iter().map(|location| (*id, location))));
    all.retain_mut(|left| {
        let has_names = !left.data.is_empty();
        left.data.retain(|location| {
            !in_use.iter().any(|(id, used)| **id == left.machine && overlaps(used, location))
        });
        !has_names || !left.data.is_empty()
    });
    all
}

/// Returns the destroyed units whose newest data is on a machine.
pub fn destroyed_units_on(cluster: &ClusterView, id: &MachineId) -> Vec<UnitName> {
    let at_home = units_at_home(cluster, id);
    let left = list(cluster).into_iter().filter(|left| left.machine == *id && left.is_home);
    left.map(|left| left.unit).filter(|unit| !at_home.contains(unit)).collect()
}

/// Returns the question to ask before the machine `id` leaves the cluster, if it has the only copy of some data.
pub fn removal_question(cluster: &ClusterView, id: &MachineId, name: &str) -> Option<String> {
    let uncopied = list(cluster).into_iter().filter(|left| left.machine == *id && left.is_uncopied);
    let mut units =
        BTreeSet::from_iter(uncopied.map(|left| left.unit).chain(destroyed_units_on(cluster, id)));
    units.extend(units_at_home(cluster, id).into_iter().cloned());
    let units = abridged_list(units.iter().map(UnitName::as_str));
    (!units.is_empty()).then(|| format!("Remove {name}, which has the data of {units}?"))
}

fn recorded_data(cluster: &ClusterView) -> Vec<LeftData> {
    let of_all_units = cluster.homes.iter().flat_map(|(unit, home)| {
        let set_aside = home.set_aside.iter().map(|place| (place, true));
        let places =
            set_aside.chain(home.left_behind(is_home_in_use(cluster, unit)).map(|place| (place, false)));
        places.map(|(place, is_set_aside)| LeftData {
            unit: unit.clone(),
            machine: place.machine.clone(),
            hostname: place.hostname.clone(),
            data: place.all_data().cloned().collect(),
            is_home: place.machine == home.machine && !is_set_aside,
            is_set_aside,
            is_unused: false,
            is_uncopied: !is_set_aside && home.not_copied_from.as_ref() == Some(&place.machine),
        })
    });
    of_all_units.collect()
}

/// Asks the scheduler to forget a unit's data on a machine. Returns the request's key and store index. The request replaces
/// an earlier one for the unit.
pub async fn forget(
    client: &Client,
    unit: &UnitName,
    machine: &MachineId,
) -> Result<(String, u64), OpsError> {
    // The record of a failed move would bring the copy on its target back into the list.
    dismiss_failed_move(client, unit, Some(machine)).await?;
    let (key, request) = (move_key(unit), MoveRequest { machine: machine.clone(), forget: true });
    let put = PutOptions { value: serde_json::to_string(&request).ok(), ..Default::default() };
    let index = client.put(&key, &put).await?.node.modified_index;
    Ok((key, index))
}

/// Forgets the data on a machine that has left the cluster, so that no new unit waits for it.
pub async fn forget_machine(client: &Client, cluster: &ClusterView, id: &MachineId) -> Result<(), OpsError> {
    for left in recorded_data(cluster).iter().filter(|left| left.machine == *id) {
        forget(client, &left.unit, id).await?;
    }
    Ok(())
}
