//! Decides which copies a machine withholds from service discovery before it reboots.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::{ClusterView, CopyKey};
use muster_model::options::update_policy::DEFAULT_DRAIN_TIME;
use muster_model::records::unit::AssignmentRecord;
use muster_model::withdrawal::{MachineWithdrawal, PlannedStepKind};

use crate::disruption::ServiceGate;

/// Returns the services that have a copy in service discovery which `leaves` does not select.
fn services_that_stay(cluster: &ClusterView, leaves: impl Fn(&CopyKey) -> bool) -> BTreeSet<&str> {
    let stays = |copy: &CopyKey| {
        let (unit, id) = copy;
        let is_in_service = match cluster.copies.get(unit).and_then(|copies| copies.get(id)) {
            Some(status) => status.is_in_service(),
            // The heartbeat is that of an adopted or local unit.
            None => cluster.withdrawals.get(id).is_none_or(|it| !it.units.contains_key(unit)),
        };
        is_in_service && !cluster.permitted.contains(copy) && !leaves(copy)
    };
    cluster.services.iter().filter(|(copy, _)| stays(copy)).map(|(_, service)| service.as_str()).collect()
}

/// Returns the withdrawal records of the machines that are about to reboot. Each names the machine's units whose service has
/// another copy in service discovery, so a unit returns to it if that copy goes. A reboot passes the `gate` only once,
/// because rebootd does not ask again.
pub(crate) fn machine_withdrawals<'a>(
    cluster: &'a ClusterView,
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
        let assigned = cluster.assignments.get(id).into_iter().flatten().filter_map(|(unit, _)| {
            let options = cluster.units.get(unit).map(|record| &record.options);
            let is_draining = cluster.permitted.contains(&(unit.clone(), id.clone()));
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

    use super::*;
    use crate::tests::cluster;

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
}
