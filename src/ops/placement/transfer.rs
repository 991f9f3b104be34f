//! Orders the move of a sticky group together with its data.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::path::Path;
use std::time::Duration;

use muster_base::clock::wall_time;
use muster_base::ids::{MachineId, UnitName};
use muster_base::process;
use muster_base::util::collect::CollectMap;
use muster_client::{AgentClient, Client, Swap};
use muster_cluster::{ClusterView, Snapshot};
use muster_model::groups::group_members;
use muster_model::homes::transfer::{
    DataUsage, ORDERS_DIR, PROGRESS_DIR, SURVEY_ROUTE, TRANSFER_TTL_SECONDS, TransferOrder, TransferPhase,
    UnitSurvey, order_key, with_order_id,
};
use muster_model::options::local_data::{DataLocation, data_locations, writable_locations};
use muster_model::options::resources::Resource;
use muster_model::records::unit::DesiredUnitState;
use muster_model::unitfile::specifiers::expand_location;
use muster_model::{RecordTime, unitfile};
use muster_schedule::placement::planner::homes::{distinct_name, home_of, hostname, named_data, unused_data};

use super::locations::{UncopiedPath, read_locations, reader_warnings};
use super::usage::{ask_usage, check_target, exclusions, get_from_agent};
use super::{foreign_copies, limits_of_moves, outage_question, units_at_home};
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
    pub questions: Vec<String>,
    /// The units with a location of which a part is not copied.
    partly_copied: Vec<UnitName>,
    /// The locations of the other units on the source and the target.
    neighbors: Vec<(UnitName, DataLocation)>,
    /// The locations of the group, portable or not.
    locations: BTreeSet<(UnitName, DataLocation)>,
}

/// The bytes that earlier transfers of one command will put on each file system of each machine.
pub type ClaimedSpace = BTreeMap<(MachineId, u64), u64>;

pub fn format_size(bytes: u64) -> String {
    Resource::Memory.format(bytes) + if bytes < 1024 { "B" } else { "" }
}

pub(super) fn first_sticky_unit<'a>(cluster: &'a ClusterView, unit: &'a UnitName) -> Option<&'a UnitName> {
    let is_sticky = |member: &&UnitName| cluster.units.get(*member).is_some_and(|it| it.options.is_sticky());
    group_members(&cluster.units, unit).into_iter().find(is_sticky)
}

/// Returns the units outside a group that one of the `machines` has or is to get.
fn units_beside<'a>(
    cluster: &'a ClusterView,
    members: &[&UnitName],
    machines: [&MachineId; 2],
) -> Vec<&'a UnitName> {
    let is_neighbor = |other: &&UnitName| {
        let placed = cluster.placements.get(*other).and_then(|placement| placement.machine.as_ref());
        let mut own = cluster.reported_by.get(*other).into_iter().flatten().chain(placed);
        !members.contains(other) && own.any(|id| machines.contains(&id))
    };
    cluster.units.keys().filter(is_neighbor).collect()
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

/// Deletes the order of the unit's group if it has failed, which ends the problem about it. With `target`, only an order to
/// that machine is deleted.
pub async fn dismiss_failed_move(
    client: &Client,
    unit: &UnitName,
    target: Option<&MachineId>,
) -> Result<(), OpsError> {
    let snapshot = Snapshot::load(client, &[ORDERS_DIR, PROGRESS_DIR]).await?;
    for (first, progress) in
        snapshot.transfers.all_valid().filter(|(_, progress)| progress.phase == TransferPhase::Failed)
    {
        if snapshot.transfer_orders.valid(first) == Some(&progress.order)
            && progress.order.units.contains_key(unit)
            && target.is_none_or(|id| *id == progress.order.to)
        {
            client.delete_if_present(order_key(first).path(), false).await?;
        }
    }
    Ok(())
}

impl GroupTransfer {
    /// Writes nothing. `force` allows setting aside data on the target.
    pub async fn new(
        client: &Client,
        cluster: &ClusterView,
        unit: &UnitName,
        target: &MachineId,
        force: bool,
    ) -> Result<Self, OpsError> {
        let refuse = |reason: &str| OpsError::Refused(format!("cannot move {unit} with its data: {reason}"));
        let first = first_sticky_unit(cluster, unit)
            .ok_or_else(|| refuse("it would not stay with the copy; set Sticky=yes in [X-Muster]"))?;
        let source = home_of(cluster, first).ok_or_else(|| refuse(&format!("{first} has not run yet")))?;
        let (from, to) = (distinct_name(cluster, source), hostname(cluster, target).to_string());
        let members = group_members(&cluster.units, first);
        let is_apart = |member: &&&UnitName| {
            cluster.units[**member].options.is_sticky()
                && home_of(cluster, member).is_some_and(|it| it != source)
        };
        if let Some(other) = members.iter().find(is_apart) {
            return Err(refuse(&format!(
                "{first} and {other} have different homes; first unload the unit that ties them"
            )));
        } else if source == target {
            return Err(refuse(&format!("{to} already has it")));
        } else if !cluster.machines.contains_key(source) {
            return Err(refuse(&format!("{from}, which has it, is unreachable")));
        }
        let locations = read_locations(client, cluster, members.iter().copied(), writable_locations).await?;
        let others = units_beside(cluster, &members, [source, target]);
        let neighbors = read_locations(client, cluster, others.iter().copied(), data_locations).await?;
        let order = TransferOrder {
            id: process::random_u64() as u32,
            units: members.iter().map(|it| ((*it).clone(), cluster.units[*it].hash.clone())).collect_map(),
            from: source.clone(),
            to: target.clone(),
            data: Vec::new(),
            private: Vec::new(),
            set_aside: Vec::new(),
            owners: BTreeMap::new(),
            inodes: BTreeMap::new(),
            bytes: 0,
            force,
            drain: false,
            since: RecordTime::new(wall_time()),
        };
        let mut transfer = Self {
            unit: first.clone(),
            details: Vec::from_iter(limits_of_moves(cluster, order.units.keys())),
            questions: Vec::from_iter(outage_question(cluster, order.units.keys())),
            partly_copied: Vec::new(),
            order,
            from,
            to,
            neighbors: neighbors.into_iter().map(|(unit, location)| (unit.clone(), location)).collect(),
            locations: locations.into_iter().map(|(unit, location)| (unit.clone(), location)).collect(),
        };
        transfer.choose_data().map_err(|reason| refuse(&reason))?;
        transfer.check_recorded_data(cluster).map_err(|reason| refuse(&reason))?;
        let readers = reader_warnings(client, cluster, &others, &transfer.order.data).await?;
        transfer.questions.extend(readers.iter().map(|warning| format!("{warning}. Move without it?")));
        Ok(transfer)
    }

    /// Fails if the copy would displace the present data of another unit, and notes the data that earlier moves have left.
    fn check_recorded_data(&mut self, cluster: &ClusterView) -> Result<(), String> {
        let Self { unit, order, to, details, .. } = self;
        let mut note = |text: String| {
            if !details.contains(&text) {
                details.push(text);
            }
        };
        let (copied, at_home) =
            (order.data.iter().map(ToString::to_string), units_at_home(cluster, &order.to));
        for (other, location) in &foreign_copies(cluster, unit, &order.to, copied) {
            if at_home.contains(other) && !unused_data(cluster, other).contains(location) {
                return Err(format!(
                    "{other} has its data in {location} on {to}; move that unit first, or choose another machine"
                ));
            }
            note(format!(
                "{unit}: {other} has left data in {location} on {to}, and would find this copy there"
            ));
        }
        let members = cluster.homes.get(unit).into_iter().flat_map(|home| home.group_data.keys());
        let is_unloaded = |member: &&UnitName| {
            cluster.units.get(*member).is_some_and(|record| record.desired == DesiredUnitState::Inactive)
        };
        for member in members.filter(is_unloaded) {
            let is_copied = |location: &String| {
                order.data.iter().any(|copied| copied.contains(&DataLocation::HostPath(location.clone())))
            };
            for location in named_data(cluster, member).into_iter().filter(|location| !is_copied(location)) {
                note(format!(
                    "{member}: {location} is not copied, because the unit is unloaded; `muster unit load {member}` includes it"
                ));
            }
        }
        if let Some(old) = cluster.homes.get(unit).and_then(|home| home.home_of_uncopied_data()) {
            let host = &old.hostname;
            let text = format!(
                "an earlier move has left its data on {host}, to which `muster unit move {unit} --to {host} --without-data` returns"
            );
            if old.machine == order.to && !order.force {
                return Err(format!("{text}; --force replaces that data with the present one"));
            }
            note(format!("{unit}: {text}"));
        }
        Ok(())
    }

    /// Puts the outermost portable locations into the order. Fails if another unit uses one.
    fn choose_data(&mut self) -> Result<(), String> {
        let portable =
            || self.locations.iter().map(|(_, location)| location).filter(|location| location.is_portable());
        let is_outermost =
            |inner: &&DataLocation| !portable().any(|outer| outer != *inner && outer.contains(inner));
        self.order.data = BTreeSet::from_iter(portable().filter(is_outermost).cloned()).into_iter().collect();
        // The group's stop would unmount the data, and its start would mount another disk over the copy.
        for mount in self.order.units.keys().filter(|unit| matches!(unit.suffix(), "mount" | "automount")) {
            let point = DataLocation::HostPath(unitfile::specifiers::expand_location(mount, "/%P"));
            if let Some(location) = self.order.data.iter().find(|location| point.contains(location)) {
                return Err(format!(
                    "{location} is on {mount}, which stops with the group; make that a global or a local unit"
                ));
            }
        }
        for (other, theirs) in &self.neighbors {
            if let Some(shared) =
                self.order.data.iter().find(|own| own.contains(theirs) || theirs.contains(own))
            {
                return Err(format!(
                    "{other} also writes to {shared} on {} or {}; give it MachineOf={}, or unload it first",
                    self.from, self.to, self.unit
                ));
            }
        }
        Ok(())
    }

    /// Asks both agents about each unit and location, and checks all that can be known before the stop.
    pub async fn measure(
        &mut self,
        client: &Client,
        cluster: &ClusterView,
        agents: &AgentClient,
        claimed: &mut ClaimedSpace,
    ) -> Result<(), OpsError> {
        let unit = self.unit.clone();
        let refuse = |reason| OpsError::Refused(format!("cannot move {unit} with its data: {reason}"));
        self.survey(client, agents).await?.map_err(refuse)?;
        // The survey may have added volumes.
        self.check_recorded_data(cluster).map_err(refuse)?;
        for uncopied in self.uncopied_paths() {
            let (UncopiedPath { unit, path }, from) = (&uncopied, &self.from);
            self.details.push(format!(
                "{unit}: {path} is not copied, because it belongs to {from}; {}",
                uncopied.advice()
            ));
        }
        let Self { order, from, to, .. } = self;
        let mut usages = Vec::new();
        for location in &order.data {
            let (source, mut target) = tokio::try_join!(
                ask_usage(agents, &order.from, from, location, true),
                ask_usage(agents, &order.to, to, location, false)
            )?;
            // The directory of `DynamicUser=` outlasts its link, and systemd puts no link in place of a directory.
            if source.is_private && !target.is_private {
                let private = location.clone().map_name(|name| format!("private/{name}"));
                let usage = ask_usage(agents, &order.to, to, &private, false).await?;
                if !target.exists {
                    target = usage;
                } else if usage.exists {
                    return Err(refuse(format!(
                        "{to} has {private}, but {location} is no link to it, so systemd would not start the unit; move one of them away"
                    )));
                }
            }
            let is_outside_source_mounts =
                |point: &&String| !source.mounts.iter().any(|own| Path::new(point).starts_with(own));
            for point in target.mounts.iter().filter(is_outside_source_mounts) {
                let inner = location.clone().map_name(|name| format!("{name}/{point}"));
                if !inner.is_portable() || ask_usage(agents, &order.from, from, &inner, true).await?.has_data
                {
                    return Err(refuse(format!(
                        "{to} has a mount at {inner}, where the copy needs room; unmount it, or mount it on {from} too"
                    )));
                }
            }
            usages.push((source, target));
        }
        self.check_usages(usages, claimed).map_err(refuse)
    }

    /// Adds what podman has mounted into the group's containers. The inner error says what a machine lacks.
    async fn survey(
        &mut self,
        client: &Client,
        agents: &AgentClient,
    ) -> Result<Result<(), String>, OpsError> {
        for (unit, hash) in self.order.units.clone() {
            let parameters = [("unit", unit.to_string()), ("hash", hash.clone())];
            let survey = async |id: &MachineId, name: &str| {
                let survey = get_from_agent(agents, id, SURVEY_ROUTE, &parameters).await;
                survey.map_err(|error| OpsError::Refused(format!("cannot examine {unit} on {name}: {error}")))
            };
            let (source, target) =
                tokio::try_join!(survey(&self.order.from, &self.from), survey(&self.order.to, &self.to))?;
            let entries =
                unitfile::parse(&read_stored_unit_file(client, &unit, &hash).await?).unwrap_or_default();
            if is_absent_container(&source, &entries) {
                self.details.push(format!(
                    "{unit}: podman has no container of it, so only the writable volumes that its file names are copied"
                ));
            }
            if let Err(reason) = self.add_survey(&unit, source, &target) {
                return Ok(Err(reason));
            }
        }
        Ok(self.choose_data())
    }

    fn add_survey(&mut self, unit: &UnitName, source: UnitSurvey, target: &UnitSurvey) -> Result<(), String> {
        if let Some((name, _)) =
            [(&self.from, &source), (&self.to, target)].into_iter().find(|(_, survey)| !survey.has_tar)
        {
            return Err(format!("{name} lacks GNU tar"));
        }
        if let Some(port) = target.taken_port.filter(|_| !self.order.force) {
            return Err(format!(
                "a program on {} has port {port} of {unit}, and may use its directory too; stop it, or use --force",
                self.to
            ));
        }
        // What the source lacks too, the unit gets in another way.
        if let Some(missing) = target.missing.iter().find(|missing| !source.missing.contains(missing)) {
            return Err(format!("{} lacks {missing}, which {unit} needs", self.to));
        }
        for (location, is_writable) in source.mounts.into_iter().flatten() {
            let name = location.to_string();
            let cause = match is_writable {
                _ if self.locations.iter().any(|(_, known)| *known == location) => continue,
                // podman names a volume without a source by 64 hexadecimal digits.
                _ if name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
                    "podman deletes it with the container"
                }
                false => "the unit only reads it",
                true => {
                    self.locations.insert((unit.clone(), location));
                    continue;
                }
            };
            self.details.push(format!("{unit}: {name} is not copied, because {cause}"));
        }
        Ok(())
    }

    /// `usages` has the source's and the target's usage of each location. Keeps in the order only what is copied.
    fn check_usages(
        &mut self,
        usages: Vec<(DataUsage, DataUsage)>,
        claimed: &mut ClaimedSpace,
    ) -> Result<(), String> {
        let Self { unit, order, from, to, details, partly_copied, neighbors, locations, .. } = self;
        let occupied =
            order.data.iter().zip(&usages).filter(|(_, (_, target))| target.has_data && !order.force);
        let occupied =
            Vec::from_iter(occupied.map(|(it, (_, target))| format!("{it} ({})", format_size(target.bytes))));
        if !occupied.is_empty() {
            return Err(format!(
                "{to} already has data in {}; `muster unit move {unit} --to {to} --force` sets that aside",
                occupied.join(", ")
            ));
        }
        let mut needed = BTreeMap::new();
        for (location, (source, target)) in std::mem::take(&mut order.data).into_iter().zip(usages) {
            let unit = locations.iter().find(|(_, own)| *own == location).map_or(&*unit, |(owner, _)| owner);
            if source.is_external || !source.exists {
                let cause =
                    if source.exists { "podman mounts it from elsewhere" } else { "it does not exist" };
                details.push(format!("{unit}: {location} is not copied, because {cause} on {from}"));
                continue;
            }
            check_target(&location, [&source, &target], to, order.force, neighbors)?;
            let [size, free] = [source.bytes, target.free_bytes].map(format_size);
            details.push(format!("{unit}: {location} ({size}) goes to {to}, which has {free} free"));
            if target.exists && !target.has_data && matches!(location, DataLocation::StateDirectory(_)) {
                details.push(format!("{unit}: {location} exists on {to}, and is empty; a local service that uses it may overwrite the copy"));
            } else if let Some(prefix) = target.aside_prefix.as_ref().filter(|_| target.has_data) {
                let aside = with_order_id(prefix, order.id);
                details.push(format!(
                    "{unit}: {to} sets aside its own {} in {aside}",
                    format_size(target.bytes)
                ));
                order.set_aside.push(aside);
            }
            details.extend(
                exclusions(&location, &source, &target).into_iter().map(|text| format!("{unit}: {text}")),
            );
            if source.outward_links.1 > 0 || source.mounts.iter().any(|point| !target.mounts.contains(point))
            {
                partly_copied.push(unit.clone());
            }
            order.owners.extend(source.owner.map(|owner| (location.to_string(), owner)));
            order.inodes.extend(source.inode.map(|inode| (location.to_string(), inode)));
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

    pub fn uncopied_paths(&self) -> Vec<UncopiedPath> {
        UncopiedPath::find(self.locations.iter().map(|(unit, location)| (unit, location)), &self.order.data)
    }

    /// Returns the sticky units that leave data behind, or any other path if nothing of theirs is copied.
    pub fn empty_starts(&self, cluster: &ClusterView) -> Vec<UnitName> {
        let has_copy = |unit: &UnitName| {
            let mut own = self.locations.iter().filter(|(owner, _)| owner == unit);
            own.any(|(_, location)| self.order.data.iter().any(|copied| copied.contains(location)))
        };
        let misses_data = |UncopiedPath { unit, path }: &UncopiedPath| {
            cluster.units.get(unit).is_some_and(|record| {
                let is_data = record.options.data.iter().any(|named| expand_location(unit, named) == *path);
                record.options.is_sticky() && (is_data || !has_copy(unit))
            })
        };
        let mut units =
            Vec::from_iter(self.uncopied_paths().into_iter().filter(misses_data).map(|it| it.unit));
        units.extend_from_slice(&self.partly_copied);
        units.sort();
        units.dedup();
        units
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

/// Returns whether a container that does not run may have volumes which its file does not show plainly.
fn is_absent_container(source: &UnitSurvey, entries: &[unitfile::UnitFileEntry]) -> bool {
    source.mounts.is_none() && entries.iter().any(|entry| &*entry.section == "Container")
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
        let (details, questions, partly_copied, neighbors, locations) = Default::default();
        GroupTransfer {
            unit,
            order,
            from: "one".into(),
            to: "two".into(),
            details,
            questions,
            partly_copied,
            neighbors,
            locations,
        }
    }

    fn usage(mebibytes: u64) -> DataUsage {
        let exists = mebibytes > 0;
        DataUsage {
            exists,
            has_data: exists,
            bytes: mebibytes << 20,
            free_bytes: 100 << 20,
            aside_prefix: Some("/a.old-".into()),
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
    fn a_state_directory_may_be_a_link_on_the_target_only_if_it_is_one_on_the_source() {
        let check = |is_link| {
            let usages = vec![(DataUsage { is_link, ..usage(1) }, DataUsage { is_link: true, ..usage(0) })];
            transfer(&["a"], false).check_usages(usages, &mut ClaimedSpace::new())
        };
        assert!(check(false).unwrap_err().contains("is a symbolic link on two"));
        assert_eq!(check(true), Ok(()));
    }

    #[test]
    fn each_mount_of_a_container_is_copied_or_named() {
        let (mut transfer, unit) = (transfer(&[], false), "db.service".parse().unwrap());
        let volumes = [("extra".into(), true), ("seed".into(), false), ("ab".repeat(32), true)];
        let mounts = volumes.map(|(name, is_writable)| (DataLocation::Volume(name), is_writable));
        let target = UnitSurvey { has_tar: true, ..UnitSurvey::default() };
        transfer
            .add_survey(&unit, UnitSurvey { mounts: Some(mounts.into()), ..target.clone() }, &target)
            .unwrap();
        transfer.choose_data().unwrap();
        assert_eq!((transfer.order.data.len(), transfer.details.len()), (1, 2));
        let lacking = UnitSurvey { missing: vec!["the user db".into()], ..target.clone() };
        assert!(transfer.add_survey(&unit, lacking.clone(), &lacking).is_ok());
        assert_eq!(
            transfer.add_survey(&unit, target, &lacking).unwrap_err(),
            "two lacks the user db, which db.service needs"
        );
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

    #[test]
    fn a_sticky_unit_starts_empty_if_it_leaves_data_or_nothing_of_it_is_copied() {
        for (lines, uncopied, starts_empty) in [
            ("ReadWritePaths=/var/lib/db", 1, true),
            ("ReadWritePaths=/var/lib/db\nStateDirectory=other", 1, true),
            ("ReadWritePaths=/var/log/db\nStateDirectory=other", 1, false),
            ("[Container]\nImage=i\nVolume=/srv/db:/a\nVolume=conf:/b", 1, true),
            ("ReadWritePaths=/var/lib/app/db", 0, false),
            ("", 0, false),
        ] {
            let (mut transfer, mut cluster) = (transfer(&[], false), ClusterView::default());
            for (unit, lines) in
                [("db", format!("{lines}\n[X-Muster]\nSticky=yes")), ("app", "StateDirectory=app".into())]
            {
                let (unit, text) = (
                    format!("{unit}.service").parse().unwrap(),
                    format!(
                        "[Service]\n{}{lines}",
                        if lines.contains("Image=") { "" } else { "ExecStart=/a\n" }
                    ),
                );
                let locations = writable_locations(&unit, &unitfile::parse(&text).unwrap());
                transfer.locations.extend(locations.into_iter().map(|location| (unit.clone(), location)));
                cluster.units.insert(unit.clone(), crate::parse_unit(&unit, text).unwrap().record);
            }
            transfer.choose_data().unwrap();
            let found = (transfer.uncopied_paths().len(), !transfer.empty_starts(&cluster).is_empty());
            assert_eq!(found, (uncopied, starts_empty), "{lines}");
        }
    }

    #[test]
    fn data_on_a_mount_of_the_group_is_refused() {
        for (mount, is_refused) in
            [("var-lib-db.mount", true), ("var.automount", true), ("var-lib-d.mount", false)]
        {
            let mut transfer = transfer(&[], true);
            transfer.locations.insert((transfer.unit.clone(), DataLocation::StateDirectory("db".into())));
            transfer.order.units.insert(mount.parse().unwrap(), String::new());
            assert_eq!(transfer.choose_data().is_err(), is_refused, "{mount}");
        }
    }

    #[test]
    fn force_never_displaces_the_present_data_of_another_unit() {
        let (mut cluster, other) = (ClusterView::default(), "other.service".parse::<UnitName>().unwrap());
        cluster.homes.insert(
            other.clone(),
            serde_json::from_value(json!({"machine": "m2", "hostname": "two", "data": ["a", "c"]})).unwrap(),
        );
        let mut onto_destroyed = transfer(&["a", "c"], true);
        assert_eq!(onto_destroyed.check_recorded_data(&cluster), Ok(()));
        assert!(onto_destroyed.details[0].contains("other.service has left data in a"));
        assert!(onto_destroyed.details[1].contains("other.service has left data in c"));
        cluster.unreadable_units.insert(other);
        assert_eq!(
            ["a", "b"].map(|volume| transfer(&[volume], true).check_recorded_data(&cluster).is_ok()),
            [false, true]
        );
    }

    #[test]
    fn a_move_back_names_the_data_that_was_never_copied() {
        let home = json!({"machine": "m1", "hostname": "one", "not_copied_from": "m2", "earlier": [{"machine": "m2", "hostname": "two"}]});
        let mut cluster = ClusterView::default();
        cluster.homes.insert("db.service".parse().unwrap(), serde_json::from_value(home).unwrap());
        assert!(
            transfer(&["a"], false)
                .check_recorded_data(&cluster)
                .unwrap_err()
                .contains("--to two --without-data` returns")
        );
        assert_eq!(transfer(&["a"], true).check_recorded_data(&cluster), Ok(()));
    }
}
