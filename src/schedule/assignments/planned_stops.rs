//! Takes a copy out of service discovery, and waits `UpdateDrain=`, before an assignment stops or restarts it.
//!
//! Every change of an assignment passes through here, whatever has caused it. Two stops change no assignment: the agent
//! ends a move that overlaps, and a reboot stops the copies that stay, which [`machine_withdrawals`] names.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::{Health, StartStage};
use muster_model::options::update_policy::DEFAULT_DRAIN_TIME;
use muster_model::records::unit::{AssignmentRecord, DesiredUnitState};
use muster_model::withdrawal::{MachineWithdrawal, PlannedStepKind, WARM_UP_DRAIN_TIME};

use super::AssignmentChange;
use crate::budget::ServiceGate;
use crate::cluster::{ClusterState, CopyKey};

/// Time between two checks for a heartbeat that an agent should have deleted.
const HEARTBEAT_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time within which an agent tries a new assignment. Until then, the error that it reports may be that of an earlier one.
const AGENT_RETRY_TIME: Duration = Duration::from_secs(3);

fn copy_of(change: &AssignmentChange) -> CopyKey {
    (change.unit.clone(), change.machine.clone())
}

/// Returns the services that have a copy in service discovery which `leaves` does not select.
fn services_that_stay(cluster: &ClusterState, leaves: impl Fn(&CopyKey) -> bool) -> BTreeSet<&str> {
    let stays = |copy: &CopyKey| {
        let (unit, id) = copy;
        let is_in_service = match cluster.copies.get(unit).and_then(|copies| copies.get(id)) {
            Some(status) => status.is_in_service(),
            // The heartbeat is that of an adopted or local unit.
            None => cluster.withdrawals.get(id).is_none_or(|it| !it.units.contains_key(unit)),
        };
        is_in_service && !leaves(copy)
    };
    cluster.services.iter().filter(|(copy, _)| stays(copy)).map(|(_, service)| service.as_str()).collect()
}

/// Returns the service under which a copy is in service discovery, or which it may enter at any moment.
fn service_of<'a>(cluster: &'a ClusterState, copy: &'a CopyKey) -> Option<&'a str> {
    let (unit, id) = copy;
    let health = cluster.copy(unit, id).health;
    let record = match cluster.units.get(unit) {
        Some(record) => Some(record).filter(|_| matches!(health, Health::Starting(_))),
        // Without a record, the status of a replica that was scaled away does not show that its heartbeat is missing.
        None => {
            unit.template().filter(|_| health != Health::Unhealthy).and_then(|name| cluster.units.get(&name))
        }
    };
    let record = record.filter(|record| record.options.has_heartbeat);
    let awaited = record.map(|it| it.options.heartbeat_service.as_deref().unwrap_or(unit.prefix()));
    cluster.services.get(copy).map(String::as_str).or(awaited)
}

/// Returns the stored assignment if `change` stops or restarts a copy that is active, or may be by now. A stop by `RunWhile=` does not count,
/// because it must not wait.
fn interrupted_assignment<'a>(
    cluster: &'a ClusterState,
    change: &AssignmentChange,
) -> Option<&'a AssignmentRecord> {
    let before = cluster.assignment(&change.machine, &change.unit)?;
    let health = cluster.copy(&change.unit, &change.machine).health;
    let is_planned_stop = change.record.as_ref().is_some_and(|after| after.interrupts(before))
        && (health.is_active() || health == Health::Starting(StartStage::Activating))
        && !cluster.is_stopped_by_condition(&change.unit);
    is_planned_stop.then_some(before)
}

/// Returns the hash of the unit file that the copy runs. An assignment withdraws the copy by naming this hash.
fn running_file_hash<'a>(
    cluster: &'a ClusterState,
    copy: &CopyKey,
    stored: &'a AssignmentRecord,
) -> &'a String {
    cluster.outdated_files.get(copy).unwrap_or(&stored.hash)
}

/// Returns `stored` without the withdrawal that [`delay_stops`] may have added. A withdrawal by an update is kept.
pub(super) fn without_planned_stop(
    cluster: &ClusterState,
    unit: &UnitName,
    stored: &AssignmentRecord,
) -> AssignmentRecord {
    let of_global = stored.version.as_ref().and_then(|version| version.withdrawn.as_ref());
    // The step of a pending unit cannot go on, so its old copy serves again.
    let is_placed = cluster.placements.get(unit).is_some_and(|placement| placement.machine.is_some());
    let of_update = of_global.or_else(|| cluster.replaced_file_hash(unit).filter(|_| is_placed));
    AssignmentRecord {
        withdrawn: stored.withdrawn.clone().filter(|it| Some(it) == of_update),
        ..stored.clone()
    }
}

/// Returns whether an active copy has an assignment that its machine has yet to carry out.
fn awaits_its_agent(cluster: &ClusterState, copy: &CopyKey) -> bool {
    let ((unit, id), status) = (copy, cluster.copy(&copy.0, &copy.1));
    let is_new = |assigned: &AssignmentRecord| {
        assigned.desired == DesiredUnitState::Inactive
            || cluster.outdated_files.contains_key(copy)
            || status.lag.placement
                && cluster.placements.get(unit).is_none_or(|placed| placed.generation == assigned.generation)
            || status.lag.request
                && cluster.units.get(unit).is_some_and(|record| record.generation == assigned.unit_generation)
    };
    status.health.is_active() && !status.has_error && cluster.assignment(id, unit).is_some_and(is_new)
}

/// Returns the copies that `changes` stop, each with its drain time. A dependent gets a change, which keeps its assignment.
fn collect_stops(cluster: &ClusterState, changes: &mut Vec<AssignmentChange>) -> BTreeMap<CopyKey, Duration> {
    let ordered = changes.iter().filter_map(|change| {
        let before = interrupted_assignment(cluster, change)?;
        // A restart follows the options of the new file, as an update does. A removal keeps those of the old one.
        Some((copy_of(change), change.record.as_ref().unwrap_or(before).drain_time()))
    });
    let mut stops = BTreeMap::from_iter(ordered);
    let (changed, mut kept) =
        (LazyCell::new(|| BTreeSet::from_iter(changes.iter().map(copy_of))), Vec::new());
    for id in BTreeSet::from_iter(stops.keys().map(|(_, id)| id.clone())) {
        for (unit, assigned) in &cluster.assignments[&id] {
            let copy = (unit.clone(), id.clone());
            if let Some(assigned) = assigned.as_ref().filter(|_| !stops.contains_key(&copy))
                && cluster.depends_on(&copy, |other| stops.contains_key(other))
                && cluster.units[unit].options.has_heartbeat
                && !cluster.is_stopped_by_condition(unit)
                && cluster.copy(unit, &id).health.is_active()
            {
                if !changed.contains(&copy) {
                    kept.push(AssignmentChange {
                        machine: id.clone(),
                        unit: unit.clone(),
                        record: Some(assigned.clone()),
                        stop_evidence: Vec::new(),
                    });
                }
                stops.insert(copy, assigned.drain_time());
            }
        }
    }
    drop(changed);
    changes.extend(kept);
    for ((unit, id), drain_time) in &mut stops {
        // A copy that is warming up has no clients, and its stop has needed no room. It must not begin to serve first.
        if let Health::Starting(StartStage::Activating | StartStage::WarmingUp) =
            cluster.copy(unit, id).health
        {
            *drain_time = WARM_UP_DRAIN_TIME.min(*drain_time);
        }
    }
    stops
}

/// Replaces each change that would stop a copy too early with one that withdraws the copy. Returns the time after which
/// the first of them may go ahead.
pub(super) fn delay_stops(cluster: &ClusterState, changes: &mut Vec<AssignmentChange>) -> Option<Duration> {
    let stops = collect_stops(cluster, changes);
    let staying = LazyCell::new(|| services_that_stay(cluster, |copy| stops.contains_key(copy)));
    let time_left = |copy: &CopyKey, drain_time: Duration| match cluster.unlisted_for.get(copy) {
        Some(time) => Some(drain_time.saturating_sub(*time)).filter(|left| !left.is_zero()),
        // If no other copy serves, leaving service discovery early would only prolong the outage.
        None => (cluster.copy(&copy.0, &copy.1).is_withdrawn
            || service_of(cluster, copy).is_some_and(|service| staying.contains(service)))
        .then_some(HEARTBEAT_POLL_INTERVAL),
    };
    let delayed: BTreeMap<&CopyKey, Duration> =
        stops.iter().filter_map(|(copy, time)| Some((copy, time_left(copy, *time)?))).collect();
    let waits = |copy: &CopyKey| {
        delayed.contains_key(copy)
            || delayed.keys().filter(|(_, id)| *id == copy.1).any(|other| {
                are_tied(cluster, &copy.0, &other.0) || cluster.depends_on(other, |needed| needed == copy)
            })
    };
    let waiting: BTreeSet<&CopyKey> = stops.keys().filter(|copy| waits(copy)).collect();
    let mut retry_ends = Vec::new();
    changes.retain_mut(|change| {
        let (copy, before) = (copy_of(change), cluster.assignment(&change.machine, &change.unit));
        if let Some(before) = before.filter(|_| delayed.contains_key(&copy)) {
            let withdrawn = Some(running_file_hash(cluster, &copy, before).clone());
            change.record = Some(AssignmentRecord { withdrawn, ..before.clone() });
            change.stop_evidence.clear();
            return change.record.as_ref() != Some(before);
        }
        // The copies of a sticky group must not overlap.
        let is_early_start = cluster.units.get(&change.unit).is_some_and(|it| it.options.stays_with_data())
            && waiting.iter().any(|(unit, _)| *unit == change.unit);
        if waiting.contains(&copy) || is_early_start {
            return false;
        }
        let Some((before, after)) = before.zip(change.record.as_mut()) else { return true };
        // The old process must not return to service discovery just before its restart.
        let status = cluster.copy(&copy.0, &copy.1);
        let is_lagging =
            status.health.is_active() && status.lag.any() && !is_restart_blocked(cluster, &copy, after);
        let retry_left = time_for_retry(cluster, &copy, after).filter(|_| is_lagging && status.has_error);
        let will_stop = stops.contains_key(&copy)
            || is_lagging && !status.has_error
            || retry_left.is_some()
            || status.health.is_active()
                && cluster.depends_on(&copy, |needed| awaits_its_agent(cluster, needed));
        let running = running_file_hash(cluster, &copy, before);
        // rebootd may end its withdrawal before the stop.
        let is_withheld = stops.contains_key(&copy)
            && cluster
                .withdrawals
                .get(&copy.1)
                .is_some_and(|withdrawal| withdrawal.units.contains_key(&copy.0));
        if will_stop && before.withdrawn.as_ref() == Some(running) || is_withheld {
            after.withdrawn = Some(running.clone());
            retry_ends.extend(retry_left);
        }
        after != before
    });
    delayed.into_values().chain(retry_ends).min()
}

/// Returns whether a condition keeps the copy's next start from being assigned, so that the present process runs on.
fn is_restart_blocked(cluster: &ClusterState, copy: &CopyKey, assignment: &AssignmentRecord) -> bool {
    let conditions =
        cluster.placements.get(&copy.0).map_or(&assignment.conditions, |placed| &placed.conditions);
    conditions.as_ref().is_some_and(|state| state.waits_for.is_some() && !state.stopped)
        && assignment.desired == DesiredUnitState::Launched
        && !cluster.outdated_files.contains_key(copy)
}

/// Returns for how much longer a drained copy stays out of service discovery although its machine reports an error.
fn time_for_retry(cluster: &ClusterState, copy: &CopyKey, assignment: &AssignmentRecord) -> Option<Duration> {
    let left = (assignment.drain_time() + AGENT_RETRY_TIME).saturating_sub(*cluster.unlisted_for.get(copy)?);
    (!left.is_zero()).then_some(left)
}

/// Returns whether one of two units on a machine may need the other, so that they must stop together.
fn are_tied(cluster: &ClusterState, one: &UnitName, other: &UnitName) -> bool {
    match [one, other].map(|unit| cluster.units.get(unit).map(|record| &record.options)) {
        [Some(first), Some(second)] => {
            first.group.is_some() && first.group == second.group
                || first.machine_of.contains(other)
                || second.machine_of.contains(one)
        }
        // Scaling down removes the records of a replica and of its sidecars.
        [None, None] => one.instance().is_some() && one.instance() == other.instance(),
        _ => false,
    }
}

/// Returns the withdrawal records of the machines that are about to reboot. Each names the machine's units whose service has
/// another copy in service discovery, so a unit returns to it if that copy goes. A reboot passes the `gate` only once,
/// because rebootd does not ask again.
pub(crate) fn machine_withdrawals<'a>(
    cluster: &'a ClusterState,
    gate: &mut ServiceGate,
) -> BTreeMap<&'a MachineId, MachineWithdrawal> {
    let mut planned: BTreeMap<&MachineId, MachineWithdrawal> = BTreeMap::new();
    for (id, boot_id) in &cluster.leaving_discovery {
        if !cluster.is_going_down(id) {
            let waits_for = gate.check(cluster, &gate.machine_step(cluster, PlannedStepKind::Reboot, id));
            if waits_for.is_some() {
                planned.insert(
                    id,
                    MachineWithdrawal { boot_id: boot_id.clone(), waits_for, ..Default::default() },
                );
                continue;
            }
            gate.commit_machine(id);
        }
        let staying = services_that_stay(cluster, |(unit, other)| {
            other == id || planned.get(other).is_some_and(|it| it.units.contains_key(unit))
        });
        // A copy that is still starting must not enter service discovery either.
        let assigned = cluster.assignments.get(id).into_iter().flatten().filter_map(|(unit, assigned)| {
            let options = cluster.units.get(unit).map(|record| &record.options);
            let is_draining = assigned.as_ref().is_some_and(|it| it.withdrawn.is_some());
            let service = options.and_then(|it| it.heartbeat_service.as_deref()).unwrap_or(unit.prefix());
            options.map_or(is_draining, |it| it.has_heartbeat).then_some((unit, service))
        });
        let adopted =
            cluster.adopted.iter().filter(|it| it.machine == *id).map(|it| (&it.unit, it.unit.prefix()));
        let withdrawn = cluster.withdrawals.get(id).into_iter().flat_map(|it| &it.units);
        let listed = cluster
            .services
            .iter()
            .filter(|((_, on), _)| on == id)
            .map(|((unit, _), service)| (unit, service));
        let known = withdrawn.chain(listed).map(|(unit, service)| (unit, service.as_str()));
        // The last entry of a unit counts, so the service that its heartbeat names takes precedence.
        let services: BTreeMap<&UnitName, &str> = assigned.chain(adopted).chain(known).collect();
        let replaceable = services.into_iter().filter(|(_, service)| staying.contains(service));
        let units: BTreeMap<UnitName, String> =
            replaceable.map(|(unit, service)| (unit.clone(), service.into())).collect();
        let drain_time =
            |unit| cluster.assignment(id, unit).map_or(DEFAULT_DRAIN_TIME, AssignmentRecord::drain_time);
        let drain_ms = units.keys().map(drain_time).max().unwrap_or_default().as_millis();
        let drain_ms = drain_ms.try_into().unwrap_or(u64::MAX);
        planned.insert(id, MachineWithdrawal { boot_id: boot_id.clone(), units, drain_ms, waits_for: None });
    }
    planned
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use muster_cluster::Snapshot;

    use super::super::plan_assignments;
    use super::*;

    /// Returns a cluster in which `web@1` serves on m1 and `web@2` on m2. `changes` replace keys; `null` deletes one.
    fn cluster(changes: &[(&str, Value)]) -> ClusterState {
        let mut values = BTreeMap::new();
        for number in [1, 2] {
            let (id, unit) = (format!("m{number}"), format!("web@{number}.service"));
            let state = json!({"load": "loaded", "active": "active", "sub": "", "hash": "h", "generation": 7, "request": 1});
            let beat = json!({"since": "2030-01-01T00:00:00Z", "ttl": 10, "source": "agent"});
            values.extend([
                (format!("machines/{id}/info"), json!({"id": id, "hostname": id, "boot_id": "b"})),
                (format!("machines/{id}/units/{unit}"), state),
                (format!("machines/{id}/beats/{unit}"), beat),
                (format!("units/{unit}"), record("h")),
                (
                    format!("schedule/{unit}"),
                    json!({"machine": id, "generation": 7, "reason": "", "since": ""}),
                ),
                (format!("assignments/{id}/{unit}"), assignment(None)),
            ]);
        }
        values.extend(changes.iter().map(|(key, value)| (key.to_string(), value.clone())));
        let present = values.iter().filter(|(_, value)| !value.is_null());
        ClusterState::new(&Snapshot::from_values(
            present.map(|(key, value)| (format!("/muster/{key}"), value)),
        ))
    }

    fn record(hash: &str) -> Value {
        let options = json!({"heartbeat": true, "update": {"drain_ms": 20_000}});
        json!({"hash": hash, "options": options, "desired": "launched", "generation": 1})
    }

    fn assignment(withdrawn: Option<&str>) -> Value {
        json!({"hash": "h", "desired": "launched", "generation": 7, "request": 1, "drain_ms": 20_000, "withdrawn": withdrawn})
    }

    /// Returns the desired state of each changed assignment, and whether it withdraws its copy.
    fn writes(cluster: &ClusterState) -> Vec<(DesiredUnitState, bool)> {
        let records = plan_assignments(cluster).to_write.into_iter().filter_map(|change| change.record);
        records.map(|record| (record.desired, record.withdrawn.is_some())).collect()
    }

    #[test]
    fn a_destroyed_unit_is_withdrawn_and_stops_after_its_own_drain_time() {
        let destroyed = ("units/web@2.service", Value::Null);
        assert_eq!(writes(&cluster(std::slice::from_ref(&destroyed))), [(DesiredUnitState::Launched, true)]);
        let mut draining = cluster(&[destroyed, ("assignments/m2/web@2.service", assignment(Some("h")))]);
        let copy: CopyKey = ("web@2.service".parse().unwrap(), "m2".parse().unwrap());
        draining.unlisted_for.insert(copy.clone(), Duration::from_secs(19));
        assert_eq!(writes(&draining), []);
        assert_eq!(plan_assignments(&draining).next_stop_after, Some(Duration::from_secs(1)));
        draining.unlisted_for.insert(copy, Duration::from_secs(20));
        assert_eq!(writes(&draining), [(DesiredUnitState::Inactive, true)]);
    }

    #[test]
    fn a_stop_is_immediate_if_no_other_copy_would_serve() {
        let alone = [("units/web@2.service", Value::Null), ("machines/m1/beats/web@1.service", Value::Null)];
        assert_eq!(writes(&cluster(&alone)), [(DesiredUnitState::Inactive, false)]);
        let together = [("units/web@1.service", record("new")), ("units/web@2.service", record("new"))];
        assert_eq!(writes(&cluster(&together)), [(DesiredUnitState::Launched, false); 2]);
    }

    #[test]
    fn a_copy_returns_to_discovery_if_its_stop_is_called_off() {
        let withdrawn = cluster(&[("assignments/m2/web@2.service", assignment(Some("h")))]);
        assert_eq!(writes(&withdrawn), [(DesiredUnitState::Launched, false)]);
    }

    #[test]
    fn a_copy_whose_first_heartbeat_may_be_on_its_way_is_withdrawn_too() {
        let starting =
            [("units/web@2.service", record("new")), ("machines/m2/beats/web@2.service", Value::Null)];
        assert_eq!(writes(&cluster(&starting)), [(DesiredUnitState::Launched, true)]);
    }

    #[test]
    fn a_copy_that_has_nowhere_to_go_returns_to_discovery() {
        let pending = json!({"machine": null, "generation": 8, "reason": "", "since": ""});
        let changes =
            [("assignments/m2/web@2.service", assignment(Some("h"))), ("schedule/web@2.service", pending)];
        assert_eq!(writes(&cluster(&changes)), [(DesiredUnitState::Launched, false)]);
    }

    #[test]
    fn a_copy_is_withdrawn_by_the_file_that_it_runs() {
        let unpullable = json!({"hash": "new", "desired": "launched", "generation": 7, "request": 1});
        let destroyed =
            cluster(&[("units/web@2.service", Value::Null), ("assignments/m2/web@2.service", unpullable)]);
        let written = plan_assignments(&destroyed).to_write.remove(0).record.unwrap();
        assert_eq!(written.withdrawn.as_deref(), Some("h"));
    }

    #[test]
    fn a_rebooting_machine_lists_its_copy_again_if_the_other_one_goes() {
        let withdrawn = |other_heartbeat: &[(&str, Value)]| {
            let own = [
                ("assignments/m1/withdrawn", json!({"boot_id": "b", "units": {"web@1.service": "web"}})),
                ("machines/m1/beats/web@1.service", Value::Null),
            ];
            let mut cluster = cluster(&[&own, other_heartbeat].concat());
            cluster.leaving_discovery.insert("m1".parse().unwrap(), "b".into());
            machine_withdrawals(&cluster, &mut ServiceGate::default())
                .into_values()
                .map(|it| it.units.len())
                .sum::<usize>()
        };
        assert_eq!(withdrawn(&[]), 1);
        assert_eq!(withdrawn(&[("machines/m2/beats/web@2.service", Value::Null)]), 0);
    }

    #[test]
    fn two_rebooting_machines_do_not_both_withdraw_the_last_copies() {
        let mut cluster = cluster(&[]);
        cluster.leaving_discovery = cluster.machines.keys().map(|id| (id.clone(), "b".into())).collect();
        let planned = machine_withdrawals(&cluster, &mut ServiceGate::default()).into_values();
        let planned = planned.map(|it| (it.units.len(), it.drain_ms, it.waits_for.is_some()));
        assert_eq!(planned.collect::<Vec<_>>(), [(1, 20_000, false), (0, 0, true)]);
    }

    #[test]
    fn a_stop_keeps_a_copy_withdrawn_if_its_machine_has_drained_it() {
        let mut cluster = cluster(&[
            ("assignments/m2/withdrawn", json!({"boot_id": "b", "units": {"web@2.service": "web"}})),
            ("machines/m2/beats/web@2.service", Value::Null),
            ("units/web@2.service", record("new")),
        ]);
        cluster.unlisted_for.insert(("web@2.service".parse().unwrap(), "m2".parse().unwrap()), Duration::MAX);
        let written = plan_assignments(&cluster).to_write.remove(0).record.unwrap();
        assert_eq!((written.hash.as_str(), written.withdrawn.as_deref()), ("new", Some("h")));
    }
}
