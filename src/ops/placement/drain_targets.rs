//! Chooses the targets of a drain with data.

use std::collections::BTreeSet;

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::ClusterView;
use muster_model::groups::group_members;
use muster_schedule::{PlacementAction, plan};

use super::transfer::first_sticky_unit;

/// Chooses a machine for each sticky group on machine `id` as a drain would for other units, or says why there is none.
/// Prefers the machines on which the group has left no data.
pub fn drain_targets(cluster: &ClusterView, id: &MachineId) -> Vec<(UnitName, Result<MachineId, String>)> {
    let placed = cluster.placements.iter().filter(|(_, it)| it.machine.as_ref() == Some(id));
    let firsts: BTreeSet<&UnitName> =
        placed.filter_map(|(unit, _)| first_sticky_unit(cluster, unit)).collect();
    let mut drained = cluster.clone();
    drained.starting.clear();
    drained.machines.entry(id.clone()).and_modify(|machine| machine.drained = true);
    let at_home = cluster.homes.iter().filter(|(_, home)| home.machine == *id);
    let at_home = BTreeSet::from_iter(at_home.filter_map(|(unit, _)| first_sticky_unit(cluster, unit)));
    let reason =
        "its data is there, but it is not placed; undrain the machine, load the unit, and drain again";
    let mut targets =
        Vec::from_iter(at_home.difference(&firsts).map(|unit| ((*unit).clone(), Err(reason.into()))));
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

fn planned_machine(cluster: &ClusterView, unit: &UnitName) -> Result<MachineId, String> {
    let outcome = plan(cluster).into_iter().find_map(|action| match action {
        PlacementAction::Place { unit: planned, machine, .. } if planned == *unit => Some(Ok(machine)),
        PlacementAction::Wait { unit: planned, reason, .. } if planned == *unit => Some(Err(reason)),
        _ => None,
    });
    outcome.unwrap_or_else(|| Err("no other machine can run it".into()))
}

#[cfg(test)]
mod tests {
    use muster_cluster::Snapshot;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_drain_names_an_unloaded_unit_whose_data_stays() {
        let record =
            json!({"hash": "h", "options": {"sticky": true}, "desired": "inactive", "generation": 1});
        let values = [
            ("units/db.service", record),
            ("schedule/homes/db.service", json!({"machine": "m1", "hostname": "one"})),
        ];
        let cluster = ClusterView::new(Snapshot::from_values(
            values.map(|(key, value)| (format!("/muster/{key}"), value)),
        ));
        std::assert_matches!(drain_targets(&cluster, &"m1".parse().unwrap())[..], [(_, Err(_))]);
    }
}
