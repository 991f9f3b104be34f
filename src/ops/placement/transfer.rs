//! Orders the move of a sticky group together with its data.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::time::Duration;

use muster_base::clock::wall_time;
use muster_base::ids::{MachineId, UnitName};
use muster_base::process;
use muster_base::util::concurrent::run_concurrently;
use muster_client::{AgentClient, Client, RecordError, Swap};
use muster_cluster::Snapshot;
use muster_model::RecordTime;
use muster_model::groups::group_members;
use muster_model::homes::transfer::{
    DataUsage, ORDERS_DIR, PROGRESS_DIR, TRANSFER_TTL_SECONDS, TransferOrder, USAGE_ROUTE, order_key,
};
use muster_model::options::expand_specifiers;
use muster_model::options::local_data::{DataLocation, data_locations};
use muster_model::options::resources::Resource;
use muster_model::unitfile;
use muster_schedule::planner::homes::{home_of, hostname};
use muster_schedule::{ClusterState, PlacementAction, plan};

use crate::{OpsError, read_stored_unit_file};

/// Time in which an agent must measure one volume or directory.
pub const MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(300);

/// A move with data that has passed the checks which need only the store.
pub struct GroupTransfer {
    /// The group's first sticky unit, which names the transfer.
    pub unit: UnitName,
    pub order: TransferOrder,
    /// Host names of the source and the target.
    pub from: String,
    pub to: String,
    /// Says for each location whether it is copied, and for the target whether it has room.
    pub details: Vec<String>,
}

/// The bytes that earlier transfers of one command will put on each file system of each machine.
pub type ClaimedSpace = BTreeMap<(MachineId, u64), u64>;

pub fn format_size(bytes: u64) -> String {
    Resource::Memory.format(bytes) + if bytes < 1024 { "B" } else { "" }
}

fn first_sticky_unit<'a>(cluster: &'a ClusterState, unit: &'a UnitName) -> Option<&'a UnitName> {
    let is_sticky = |member: &&UnitName| cluster.units.get(*member).is_some_and(|it| it.options.is_sticky());
    group_members(&cluster.units, unit).into_iter().find(is_sticky)
}

/// Returns the order of the unit's group that has not ended, with the unit that names it.
pub async fn open_order(
    client: &Client,
    unit: &UnitName,
) -> Result<Option<(UnitName, TransferOrder)>, OpsError> {
    let snapshot = Snapshot::load(client, &[ORDERS_DIR, PROGRESS_DIR]).await?;
    let has_ended = |first: &UnitName, order: &TransferOrder| {
        snapshot.transfers.valid(first).is_some_and(|it| it.order.id == order.id && it.phase.has_ended())
    };
    let active = snapshot.transfers.all_valid().filter(|(_, it)| it.phase.is_active());
    let mut orders = active.map(|(first, it)| (first, &it.order)).chain(snapshot.transfer_orders.all_valid());
    let open = orders.find(|(first, order)| order.units.contains_key(unit) && !has_ended(first, order));
    Ok(open.map(|(first, order)| (first.clone(), order.clone())))
}

async fn read_locations<'a>(
    client: &Client,
    cluster: &ClusterState,
    units: impl Iterator<Item = &'a UnitName>,
) -> Result<Vec<(&'a UnitName, DataLocation)>, OpsError> {
    let units: Vec<&UnitName> = units.collect();
    let reads =
        units.iter().map(|unit| read_stored_unit_file(client, unit, &cluster.units[*unit].hash)).collect();
    let mut found = Vec::new();
    for (text, unit) in run_concurrently(reads).await.into_iter().zip(units) {
        let locations = data_locations(unit, &unitfile::parse(&text?).unwrap_or_default());
        found.extend(
            locations.into_iter().map(|it| (unit, it.map_name(|name| expand_specifiers(unit, name)))),
        );
    }
    Ok(found)
}

impl GroupTransfer {
    /// Writes nothing. `force` allows replacing data on the target.
    pub async fn new(
        client: &Client,
        cluster: &ClusterState,
        unit: &UnitName,
        target: &MachineId,
        force: bool,
    ) -> Result<Self, OpsError> {
        let refuse = |reason: &str| OpsError::Refused(format!("cannot move {unit} with its data: {reason}"));
        let first = first_sticky_unit(cluster, unit)
            .ok_or_else(|| refuse("it would not stay with the copy; set Sticky=yes in [X-Muster]"))?;
        let source = home_of(cluster, first).ok_or_else(|| refuse("it has not run yet"))?;
        let (from, to) = (hostname(cluster, source).to_string(), hostname(cluster, target).to_string());
        let members = group_members(&cluster.units, first);
        let is_apart = |member: &&&UnitName| {
            cluster.units[**member].options.is_sticky()
                && home_of(cluster, member).is_some_and(|it| it != source)
        };
        if let Some(other) = members.iter().find(is_apart) {
            return Err(refuse(&format!("{first} and {other} have different homes")));
        } else if source == target {
            return Err(refuse(&format!("{to} already has it")));
        } else if !cluster.machines.contains_key(source) {
            return Err(refuse(&format!("{from}, which has it, is unreachable")));
        }
        let all = BTreeSet::from_iter(
            read_locations(client, cluster, members.iter().copied()).await?.into_iter().map(|it| it.1),
        );
        let (portable, local): (Vec<_>, Vec<_>) = all.into_iter().partition(DataLocation::is_portable);
        let is_outermost =
            |inner: &&DataLocation| !portable.iter().any(|it| it != *inner && it.contains(inner));
        let data: Vec<DataLocation> = portable.iter().filter(is_outermost).cloned().collect();
        let is_neighbor = |other: &&UnitName| {
            let placed = cluster.placements.get(*other).and_then(|it| it.machine.as_ref());
            let mut machines = cluster.reported_by.get(*other).into_iter().flatten().chain(placed);
            !members.contains(other) && machines.any(|id| id == source || id == target)
        };
        for (other, theirs) in
            read_locations(client, cluster, cluster.units.keys().filter(is_neighbor)).await?
        {
            if let Some(shared) = data.iter().find(|it| it.contains(&theirs) || theirs.contains(it)) {
                return Err(refuse(&format!(
                    "{other} also writes to {shared} on {from} or {to}; unload it first"
                )));
            }
        }
        let local = local.iter().filter(|path| !data.iter().any(|it| it.contains(path)));
        let details = local
            .map(|path| format!("{first}: {path} is not copied, because it belongs to {from}"))
            .collect();
        let order = TransferOrder {
            id: process::random_u64() as u32,
            units: members.iter().map(|it| ((*it).clone(), cluster.units[*it].hash.clone())).collect(),
            from: source.clone(),
            to: target.clone(),
            data,
            private: Vec::new(),
            bytes: 0,
            force,
            drain: false,
            since: RecordTime::new(wall_time()),
        };
        Ok(Self { unit: first.clone(), order, from, to, details })
    }

    /// Asks both agents about each location, and checks that the copy fits and replaces nothing unasked.
    pub async fn measure(
        &mut self,
        agents: &AgentClient,
        claimed: &mut ClaimedSpace,
    ) -> Result<(), OpsError> {
        let ask = async |id: &MachineId, name: &str, location: &DataLocation| {
            let failed =
                |error: String| OpsError::Refused(format!("cannot measure {location} on {name}: {error}"));
            let parameters = [("location", serde_json::json!(location).to_string())];
            let text = agents.get(id, USAGE_ROUTE, &parameters).await.map_err(failed)?.read_to_end().await;
            serde_json::from_str::<DataUsage>(&text.map_err(failed)?)
                .map_err(|error| failed(error.to_string()))
        };
        let mut usages = Vec::new();
        for location in &self.order.data {
            let (source, target) =
                (ask(&self.order.from, &self.from, location), ask(&self.order.to, &self.to, location));
            usages.push(tokio::try_join!(source, target)?);
        }
        self.check_usages(usages, claimed)
            .map_err(|reason| OpsError::Refused(format!("cannot move {} with its data: {reason}", self.unit)))
    }

    /// `usages` has the source's and the target's usage of each location. Keeps in the order only what is copied.
    fn check_usages(
        &mut self,
        usages: Vec<(DataUsage, DataUsage)>,
        claimed: &mut ClaimedSpace,
    ) -> Result<(), String> {
        let Self { unit, order, from, to, details } = self;
        let occupied =
            order.data.iter().zip(&usages).filter(|(_, (_, target))| target.has_data && !order.force);
        let occupied =
            Vec::from_iter(occupied.map(|(it, (_, target))| format!("{it} ({})", format_size(target.bytes))));
        if !occupied.is_empty() {
            return Err(format!(
                "{to} already has data in {}; `muster unit move {unit} --to {to} --with-data --force` replaces that",
                occupied.join(", ")
            ));
        }
        let mut needed = BTreeMap::new();
        for (location, (source, target)) in std::mem::take(&mut order.data).into_iter().zip(usages) {
            if source.is_external || !source.exists {
                let cause =
                    if source.exists { "podman mounts it from elsewhere" } else { "it does not exist" };
                details.push(format!("{unit}: {location} is not copied, because {cause} on {from}"));
                continue;
            }
            let replaces =
                target.has_data.then(|| format!(" and replaces {} there", format_size(target.bytes)));
            details.push(format!(
                "{unit}: {location} ({}) goes to {to}, which has {} free{}",
                format_size(source.bytes),
                format_size(target.free_bytes),
                replaces.map_or(String::new(), |it| format!(",{it}"))
            ));
            let key = (order.to.clone(), target.device);
            let total: &mut u64 =
                needed.entry(key.clone()).or_insert(claimed.get(&key).copied().unwrap_or_default());
            *total = total.saturating_add(source.bytes);
            if *total > target.free_bytes {
                let [total, free] = [*total, target.free_bytes].map(format_size);
                return Err(format!(
                    "the copy needs {total} where {location} lies on {to}, but only {free} is free"
                ));
            }
            order.bytes = order.bytes.saturating_add(source.bytes);
            order.private.extend(source.is_private.then(|| location.clone()));
            order.data.push(location);
        }
        if order.data.is_empty() {
            let skipped = details.iter().map(|line| format!("; {line}")).collect::<String>();
            return Err(format!("it has no volume or StateDirectory= to copy{skipped}"));
        }
        claimed.extend(needed);
        Ok(())
    }

    /// Returns the line of a plan. It has no sizes, so that the plan keeps its number while the data grows.
    pub fn summary(&self) -> String {
        let units = Vec::from_iter(self.order.units.keys().map(UnitName::as_str)).join(", ");
        format!("{units}: stop on {}, copy the data, start on {}", self.from, self.to)
    }

    pub async fn apply(&self, client: &Client) -> Result<(), OpsError> {
        let key = order_key(&self.unit);
        let seen = client.read_value(key.path()).await?;
        let busy = || OpsError::Refused(format!("{} is already moving with its data", self.unit));
        if open_order(client, &self.unit).await?.is_some() {
            return Err(busy());
        }
        let put =
            Swap::Put { value: serde_json::json!(self.order).to_string(), ttl: Some(TRANSFER_TTL_SECONDS) };
        let write = |current| ready(if current == seen { Ok((put.clone(), ())) } else { Err(busy()) });
        client.compare_and_swap(key.path(), write).await
    }
}

/// Chooses a machine for each sticky group on machine `id` as a drain would for other units, or says why there is none.
/// Prefers the machines on which the group has left no data.
pub fn drain_targets(cluster: &ClusterState, id: &MachineId) -> Vec<(UnitName, Result<MachineId, String>)> {
    let placed = cluster.placements.iter().filter(|(_, it)| it.machine.as_ref() == Some(id));
    let firsts: BTreeSet<&UnitName> =
        placed.filter_map(|(unit, _)| first_sticky_unit(cluster, unit)).collect();
    let mut drained = cluster.clone();
    drained.starting.clear();
    drained.machines.entry(id.clone()).and_modify(|machine| machine.drained = true);
    let mut targets = Vec::new();
    for first in firsts {
        let members = group_members(&cluster.units, first);
        let mut unbound = drained.clone();
        for member in &members {
            unbound.homes.remove(*member);
            unbound.units.entry((*member).clone()).and_modify(|record| {
                record.options.sticky = Some(false);
                record.options.group.iter_mut().for_each(|group| group.is_sticky = false);
            });
        }
        let mut avoiding = unbound.clone();
        for earlier in members.iter().filter_map(|it| cluster.homes.get(*it)).flat_map(|home| &home.earlier) {
            avoiding.machines.entry(earlier.machine.clone()).and_modify(|machine| machine.cordon = true);
        }
        let target = planned_machine(&avoiding, first).or_else(|_| planned_machine(&unbound, first));
        for (member, target) in members.into_iter().zip(target.iter().cycle()) {
            drained.placements.entry(member.clone()).and_modify(|it| it.machine = Some(target.clone()));
            drained.homes.entry(member.clone()).and_modify(|it| it.machine = target.clone());
        }
        targets.push((first.clone(), target));
    }
    targets
}

fn planned_machine(cluster: &ClusterState, unit: &UnitName) -> Result<MachineId, String> {
    let outcome = plan(cluster).into_iter().find_map(|action| match action {
        PlacementAction::Place { unit: planned, machine, .. } if planned == *unit => Some(Ok(machine)),
        PlacementAction::Wait { unit: planned, reason } if planned == *unit => Some(Err(reason)),
        _ => None,
    });
    outcome.unwrap_or_else(|| Err("no other machine can run it".into()))
}

/// Deletes the orders that a drain of machine `id` has given. A group whose data has arrived stays on its target.
pub(crate) async fn call_off_drain(client: &Client, id: &MachineId) -> Result<(), RecordError> {
    let snapshot = match Snapshot::load(client, &[ORDERS_DIR]).await {
        // A user with rights on machines alone has given no orders.
        Err(error) if error.is_denied() => return Ok(()),
        snapshot => snapshot?,
    };
    for (unit, _) in snapshot.transfer_orders.all_valid().filter(|(_, it)| it.drain && it.from == *id) {
        client.delete_if_present(order_key(unit).path(), false).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn transfer(volumes: &[&str], force: bool) -> GroupTransfer {
        let data: Vec<_> = volumes.iter().map(|name| json!({ "volume": name })).collect();
        let order = json!({
            "id": 1, "units": {}, "from": "m1", "to": "m2", "data": data, "bytes": 0, "force": force, "drain": false,
            "since": "2030-01-01T00:00:00Z",
        });
        let (unit, order) = ("db.service".parse().unwrap(), serde_json::from_value(order).unwrap());
        GroupTransfer { unit, order, from: "one".into(), to: "two".into(), details: Vec::new() }
    }

    fn usage(mebibytes: u64) -> DataUsage {
        let exists = mebibytes > 0;
        DataUsage {
            exists,
            has_data: exists,
            bytes: mebibytes << 20,
            free_bytes: 100 << 20,
            ..Default::default()
        }
    }

    #[test]
    fn the_copies_of_one_command_share_the_free_space() {
        let mut claimed = ClaimedSpace::new();
        let mut check = |sizes: &[u64]| {
            let usages = sizes.iter().map(|size| (usage(*size), usage(0))).collect();
            transfer(&["a", "b"], false).check_usages(usages, &mut claimed)
        };
        assert_eq!(
            check(&[60, 60]).unwrap_err(),
            "the copy needs 120M where b lies on two, but only 100M is free"
        );
        assert_eq!(check(&[60]), Ok(()));
        assert!(check(&[60]).is_err());
    }

    #[test]
    fn data_on_the_target_needs_force() {
        let check = |force| {
            transfer(&["a"], force).check_usages(vec![(usage(1), usage(2))], &mut ClaimedSpace::new())
        };
        assert!(check(false).unwrap_err().starts_with("two already has data in a (2M)"));
        assert_eq!(check(true), Ok(()));
    }

    #[test]
    fn missing_and_external_volumes_are_named_and_not_copied() {
        let (mut transfer, external) =
            (transfer(&["a", "b", "c"], false), DataUsage { is_external: true, ..usage(1) });
        let usages = [usage(0), external, usage(3)].map(|source| (source, usage(0)));
        transfer.check_usages(usages.into(), &mut ClaimedSpace::new()).unwrap();
        assert_eq!(
            (transfer.order.data, transfer.order.bytes),
            (vec![DataLocation::Volume("c".into())], 3 << 20)
        );
        assert_eq!(transfer.details.iter().filter(|line| line.contains("is not copied")).count(), 2);
    }
}
