//! Moves a unit on request, and says what a move or a drain means for units and their data.

pub mod drain_targets;
pub mod locations;
pub(crate) mod readers;
pub mod transfer;
mod usage;

use std::collections::BTreeSet;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::text::abridged_list;
use muster_client::{Client, PutOptions};
use muster_cluster::{ClusterView, EnrolledMachines};
use muster_model::groups::{group_members, with_dependents};
use muster_model::homes::verdict::{PlannedStart, judge_data};
use muster_model::homes::{MoveRequest, move_key};
use muster_model::records::unit::{DesiredUnitState, UnitRecord};
use muster_model::replicas;
use muster_model::withdrawal::{LastCopyWait, PlannedStepKind};
use muster_schedule::disruption::{
    BudgetError, PlannedStep, ServiceGate, budget_slots_for_stop, check_slots,
};
use muster_schedule::placement::move_obstacle;
use muster_schedule::placement::planner::homes::{
    distinct_name, home_of, hostname, is_home_in_use, named_data,
};

use super::{OpsError, read_record};

/// A move that the scheduler could make now.
pub struct UnitMove {
    unit: UnitName,
    target: MachineId,
    /// The units of the group that are not on the target yet.
    pub units: Vec<UnitName>,
    pub warnings: Vec<String>,
    /// The request ends a move with data.
    pub calls_off: bool,
    /// A sticky unit would leave its home.
    pub leaves_data: bool,
    pub questions: Vec<String>,
}

impl UnitMove {
    /// Checks the move of `unit` and its group. Writes nothing.
    pub async fn new(client: &Client, unit: &UnitName, target: &MachineId) -> Result<Self, OpsError> {
        Self::check(client, unit, target, false).await
    }

    /// Like [`Self::new`], but the group may also move `with_data`.
    pub async fn check(
        client: &Client,
        unit: &UnitName,
        target: &MachineId,
        with_data: bool,
    ) -> Result<Self, OpsError> {
        let cluster = ClusterView::load_for_planning(client).await?;
        let record = cluster.units.get(unit).ok_or_else(|| OpsError::UnknownUnit(unit.clone()))?;
        let is_instance = |it: &&UnitName| it.template().as_ref() == Some(unit);
        let is_placed = |it: &&UnitName| cluster.units.get(*it).is_some_and(|it| !it.options.global);
        let leader =
            record.options.machine_of.iter().find(is_placed).filter(|_| record.options.group.is_none());
        let refusal = match (cluster.units.keys().find(is_instance), leader) {
            (Some(first), _) => Some(format!("name one instance, such as {first}")),
            _ if unit.is_template() => Some("this template has no instance to move".into()),
            (_, Some(leader)) => Some(format!("it follows {leader} (MachineOf=); move that unit")),
            _ if record.options.global => Some("a global unit runs on every eligible machine".into()),
            _ if record.desired == DesiredUnitState::Inactive => {
                Some("run `muster unit load` on it first".into())
            }
            _ if !cluster.machines.contains_key(target) => Some("that machine is unreachable".into()),
            _ => None,
        };
        let is_apart =
            |it: &&UnitName| cluster.placements.get(*it).and_then(|it| it.machine.as_ref()) != Some(target);
        let units: Vec<UnitName> =
            group_members(&cluster.units, unit).into_iter().filter(is_apart).cloned().collect();
        let obstacle = || move_obstacle(&cluster, unit, target).filter(|_| !units.is_empty());
        let start =
            || units.iter().filter(|_| !with_data).find_map(|member| unwanted_start(&cluster, member));
        if let Some(reason) = refusal.or_else(obstacle).or_else(start) {
            return Err(OpsError::Refused(format!("cannot move {unit}: {reason}")));
        }
        let running = units.iter().filter(|unit| cluster.running.contains_key(*unit));
        match check_slots(client, &budget_slots_for_stop(running, "muster unit move")).await {
            // Nothing overrides this, because the scheduler makes the move.
            Err(excess @ BudgetError::Exhausted { .. }) => {
                return Err(OpsError::Refused(excess.wait_reason()));
            }
            result => result?,
        }
        let leaves_home = |it: &&UnitName| {
            cluster.units[*it].options.is_sticky() && home_of(&cluster, it).is_some_and(|home| home != target)
        };
        let leaves_data = units.iter().any(|unit| leaves_home(&unit));
        let mut warnings = Vec::from_iter(
            units.iter().filter(leaves_home).map(|unit| describe_new_home(&cluster, unit, target)),
        );
        warnings.extend(old_copy_warnings(client, &cluster, units.iter().filter(leaves_home)).await?);
        let questions = Vec::from_iter(outage_question(&cluster, &units));
        warnings.extend(limits_of_moves(&cluster, &units));
        let calls_off = transfer::open_order(client, unit)
            .await?
            .is_some_and(|(_, it)| it.to != *target || !units.is_empty());
        warnings.extend(calls_off.then(|| format!("this ends the move of {unit} with its data")));
        Ok(Self {
            unit: unit.clone(),
            target: target.clone(),
            units,
            warnings,
            calls_off,
            leaves_data,
            questions,
        })
    }

    pub fn simulate(&self, cluster: &mut ClusterView) {
        cluster.moves.insert(self.unit.clone(), self.target.clone());
    }

    /// Asks the scheduler for the move. Returns the request's key and store index.
    pub async fn apply(&self, client: &Client) -> Result<(String, u64), OpsError> {
        let (key, request) =
            (move_key(&self.unit), MoveRequest { machine: self.target.clone(), forget: false });
        let put = PutOptions { value: serde_json::to_string(&request).ok(), ..Default::default() };
        let index = client.put(&key, &put).await?.node.modified_index;
        Ok((key, index))
    }
}

/// Returns the copies of other groups that the group of `unit` would find in one of `locations` on the machine `target`.
fn foreign_copies(
    cluster: &ClusterView,
    unit: &UnitName,
    target: &MachineId,
    locations: impl IntoIterator<Item = String>,
) -> Vec<(UnitName, String)> {
    let group = group_members(&cluster.units, unit);
    let start = PlannedStart { unit, group: &group, removed: &[], machine: Some(target) };
    let copies =
        locations.into_iter().flat_map(|location| judge_data(&cluster.homes, start, &location).foreign);
    copies.map(|copy| (copy.owner.clone(), copy.location)).collect()
}

/// Names the units that would start a stopped sticky unit on its new machine, before its data is there.
fn unwanted_start(cluster: &ClusterView, unit: &UnitName) -> Option<String> {
    let record = cluster.units.get(unit).filter(|record| {
        record.options.is_sticky() && cluster.homes.contains_key(unit) && !cluster.running.contains_key(unit)
    })?;
    let pulls_in = |other: &UnitRecord| {
        other.desired == DesiredUnitState::Launched && !other.options.ties.requires.is_empty()
    };
    let mut dependents = with_dependents(&cluster.units, [unit.clone()]);
    dependents.retain(|other| cluster.units.get(other).is_some_and(pulls_in) && !cluster.is_finished(other));
    let names = Vec::from_iter(dependents.iter().map(UnitName::as_str)).join(" ");
    (record.desired == DesiredUnitState::Loaded && !dependents.is_empty()).then(|| {
format!("the dependents of the stopped {unit} would start it without its data; first run `muster unit stop {names}`")
})
}

/// Says which data a sticky unit finds after a move without data.
fn describe_new_home(cluster: &ClusterView, unit: &UnitName, target: &MachineId) -> String {
    let mut places = cluster.homes.get(unit).into_iter().flat_map(|home| home.left_behind(false));
    let newest = home_of(cluster, unit).map(|home| distinct_name(cluster, home)).unwrap_or_default();
    let host = hostname(cluster, target);
    let text = match places.any(|place| place.machine == *target) {
        true => format!(
            "{unit} returns to its old data on {host}, and waits if that was deleted; its present data stays on {newest}"
        ),
        false => format!("{unit} gets a new home; its data is not copied"),
    };
    match foreign_copies(cluster, unit, target, named_data(cluster, unit)).first() {
        Some((other, location)) => {
            format!("{text}. It may find the data of {other} instead, which has also used {location} there")
        }
        None => text,
    }
}

/// Warns of the sticky `units` whose home Muster cannot reach, and therefore cannot stop.
async fn old_copy_warnings<'a>(
    client: &Client,
    cluster: &ClusterView,
    units: impl Iterator<Item = &'a UnitName>,
) -> Result<Vec<String>, OpsError> {
    let homes = units.filter_map(|unit| Some((unit, home_of(cluster, unit)?)));
    let absent = Vec::from_iter(homes.filter(|(_, home)| !cluster.machines.contains_key(*home)));
    let enrolled =
        if absent.is_empty() { EnrolledMachines::default() } else { EnrolledMachines::load(client).await? };
    let warning = |(unit, home): (&UnitName, &MachineId)| {
        let state = match enrolled.is_locked_out(home) {
            true => {
                "was removed, so Muster will never stop that copy; stop it there, or power the machine off"
            }
            false => "is unreachable; that copy stops when the machine returns",
        };
        let name = distinct_name(cluster, home);
        format!("the old copy of {unit} may still run on {name}, which {state}")
    };
    Ok(absent.into_iter().map(warning).collect())
}

/// Returns the wait if moving `units` stops the last serving copy of a service whose other copies are broken.
fn wait_for_repair<'a>(
    cluster: &ClusterView,
    gate: &ServiceGate,
    units: impl IntoIterator<Item = &'a UnitName>,
) -> Option<LastCopyWait> {
    let stopping =
        units.into_iter().filter(|unit| cluster.units.get(*unit).is_some_and(|record| !record.may_overlap()));
    let step = PlannedStep::of_units(cluster, PlannedStepKind::Move, stopping);
    gate.check(cluster, &step).filter(|wait| wait.is_broken)
}

/// Returns a question if an operator's move of `units` leaves a service without a serving copy.
pub(super) fn outage_question<'a>(
    cluster: &ClusterView,
    units: impl IntoIterator<Item = &'a UnitName>,
) -> Option<String> {
    let LastCopyWait { unit, service, awaited, state, .. } =
        wait_for_repair(cluster, &ServiceGate::default(), units)?;
    Some(format!(
        "{unit} is the last serving copy of {service}, and stops for its move; that leaves {awaited} {state}. Move it?"
    ))
}

/// Returns what a move of `units` cannot promise to their clients.
pub(super) fn limits_of_moves<'a>(
    cluster: &ClusterView,
    units: impl IntoIterator<Item = &'a UnitName>,
) -> Option<String> {
    let is_abrupt = |unit: &&UnitName| {
        cluster.running.contains_key(*unit)
            && cluster.units.get(*unit).is_some_and(|it| it.options.has_heartbeat && !it.may_overlap())
    };
    let names = abridged_list(units.into_iter().filter(is_abrupt).map(|unit| unit.as_str()));
    (!names.is_empty()).then(|| {
        format!(
            "{names}: the old copy stops first, and does not return if the new one fails or refuses clients"
        )
    })
}

/// Returns the units on a machine that a drain leaves there, because they stay with their data.
pub fn sticky_units_on<'a>(cluster: &'a ClusterView, id: &'a MachineId) -> Vec<&'a UnitName> {
    units_on(cluster, id).filter(|unit| cluster.units[*unit].options.stays_with_data()).collect()
}

/// Returns the sticky units whose data is on a machine, including those that are unloaded or scaled away.
pub fn units_at_home<'a>(cluster: &'a ClusterView, id: &'a MachineId) -> BTreeSet<&'a UnitName> {
    let exists = |unit: &&UnitName| {
        is_home_in_use(cluster, unit)
            || !cluster.units.contains_key(*unit)
                && unit.template().is_some_and(|it| is_home_in_use(cluster, &it))
    };
    let recorded =
        cluster.homes.iter().filter(|(_, home)| home.machine == *id).map(|(unit, _)| unit).filter(exists);
    recorded.chain(units_on(cluster, id).filter(|unit| cluster.units[*unit].options.is_sticky())).collect()
}

/// Names the units that a drain of machine `id` leaves there, those whose data it leaves there, and those that cannot move
/// until another copy is repaired.
pub fn drain_warnings(cluster: &ClusterView, id: &MachineId, moves_data: bool) -> Vec<String> {
    let stays = |unit: &UnitName| {
        let data = if cluster.units[unit].options.is_sticky() { "its data" } else { "its group's data" };
        format!("{unit} stays with {data}; `muster unit move {unit} --to MACHINE` moves both")
    };
    let mut warnings =
        Vec::from_iter(sticky_units_on(cluster, id).into_iter().filter(|_| !moves_data).map(stays));
    warnings.extend(uncopied_data_warnings(cluster, id));
    let gate = ServiceGate::default();
    let leaving =
        units_on(cluster, id).filter(|unit| moves_data || !cluster.units[*unit].options.stays_with_data());
    let leaving = Vec::from_iter(leaving);
    // A move with data names its own limits.
    warnings.extend(limits_of_moves(
        cluster,
        leaving.iter().copied().filter(|unit| !cluster.units[*unit].options.stays_with_data()),
    ));
    let waits = leaving.into_iter().filter_map(|unit| wait_for_repair(cluster, &gate, [unit]));
    warnings.extend(waits.map(|wait| format!("the drain will wait for {}", wait.reason())));
    warnings
}

/// Returns a warning for each unit that has moved off a machine without its data.
pub fn uncopied_data_warnings(cluster: &ClusterView, id: &MachineId) -> Vec<String> {
    let left = cluster.homes.iter().filter_map(|(unit, home)| {
        Some((unit, home.home_of_uncopied_data().filter(|old| old.machine == *id)?))
    });
    left.map(|(unit, old)| {
        format!(
            "{unit} has left data on {} that was never copied; see `muster unit data`",
            distinct_name(cluster, &old.machine)
        )
    })
    .collect()
}

fn units_on<'a>(cluster: &'a ClusterView, id: &'a MachineId) -> impl Iterator<Item = &'a UnitName> {
    let is_here = move |unit: &&UnitName| {
        cluster.placements.get(*unit).is_some_and(|it| it.machine.as_ref() == Some(id))
    };
    cluster.units_to_schedule().map(|(unit, _)| unit).filter(is_here)
}

/// Returns the units that systemd would start along with `started`, but that are only submitted.
pub async fn submitted_requirements(
    client: &Client,
    started: Vec<UnitRecord>,
) -> Result<Vec<UnitName>, OpsError> {
    let (mut pending, mut seen, mut found) = (started, BTreeSet::new(), Vec::new());
    while let Some(record) = pending.pop() {
        let ties = record.options.ties;
        for unit in ties.requires.into_iter().chain(ties.wants).filter(|unit| seen.insert(unit.clone())) {
            let stored = match read_record(client, &unit).await {
                // The user's rights cover only some units.
                Err(OpsError::Store(error)) if error.is_denied() => None,
                stored => stored?.map(|it| it.record),
            };
            let can_start = |it: &UnitRecord| !unit.is_template() || replicas::count(&unit, it).is_some();
            if let Some(record) =
                stored.filter(|it| it.desired == DesiredUnitState::Inactive && can_start(it))
            {
                pending.push(record);
                found.push(unit);
            }
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use muster_model::homes::Home;

    use super::*;

    #[test]
    fn a_replica_that_was_scaled_away_still_has_its_data_at_home() {
        let (replica, mut cluster) = ("shard@2.service".parse::<UnitName>().unwrap(), ClusterView::default());
        let [home, other] = ["m1", "m2"].map(|it| it.parse::<MachineId>().unwrap());
        cluster.homes.insert(replica.clone(), Home::new(home.clone(), "m1"));
        assert!(units_at_home(&cluster, &home).is_empty());
        cluster.unreadable_units.extend(replica.template());
        assert_eq!(units_at_home(&cluster, &home), BTreeSet::from([&replica]));
        assert!(units_at_home(&cluster, &other).is_empty());
    }

    #[test]
    fn a_move_does_not_let_a_dependent_start_a_stopped_database() {
        use DesiredUnitState::{Launched, Loaded};
        let [db, app] = ["db.service", "app.service"].map(|name| name.parse::<UnitName>().unwrap());
        for (of_db, of_app, is_refused) in
            [(Loaded, Launched, true), (Loaded, Loaded, false), (Launched, Launched, false)]
        {
            let mut cluster = ClusterView::default();
            for (unit, desired, lines) in
                [(&db, of_db, "[X-Muster]\nSticky=yes"), (&app, of_app, "[Unit]\nRequires=db.service")]
            {
                let record =
                    crate::parse_unit(unit, format!("[Service]\nExecStart=/a\n{lines}")).unwrap().record;
                cluster.units.insert(unit.clone(), UnitRecord { desired, ..record });
            }
            muster_model::groups::link_units(&mut cluster.units);
            cluster.homes.insert(db.clone(), Home::new("m1".parse().unwrap(), "m1"));
            assert_eq!(unwanted_start(&cluster, &db).is_some(), is_refused);
        }
    }
}
