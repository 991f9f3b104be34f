//! Tells which units run together, and which placements may surprise.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::text::abridged_list;
use muster_model::groups::group_members;
use muster_model::homes::Home;
use muster_model::homes::transfer::{CALLED_OFF, TransferPhase, TransferProgress};
use muster_model::records::unit::{DesiredUnitState, UnitRecord};
use muster_model::replicas;

use super::ClusterView;

type Units = BTreeMap<UnitName, UnitRecord>;
type Homes = BTreeMap<UnitName, Home>;

/// Returns the first replica of a template, which stands for all, or else `unit`.
fn representative(units: &Units, unit: &UnitName) -> Option<UnitName> {
    replicas::copies(unit, units.get(unit), |_| false).into_iter().next()
}

/// Lists the group of `unit`, if it is in one.
pub fn describe_group(units: &Units, unit: &UnitName) -> Option<String> {
    units.get(unit)?.options.group.as_ref()?;
    Some(abridged_list(group_members(units, unit).into_iter().map(UnitName::as_str)))
}

/// Describes the latest move with data of the unit's group, unless it has succeeded or was called off.
pub fn describe_transfer(view: &ClusterView, unit: &UnitName) -> Option<String> {
    let TransferProgress { order, phase, reason } = view.snapshot.transfer_of(unit)?;
    let to = view.machine_name(&order.to);
    Some(match phase {
        TransferPhase::Waiting => format!("to {to}; waiting for {reason}"),
        TransferPhase::Copying => format!("to {to}; its data is being copied"),
        TransferPhase::Starting => {
            format!("to {to}, which has its data and becomes its home once it is healthy")
        }
        TransferPhase::Failed if reason == CALLED_OFF => return None,
        TransferPhase::Failed => format!("to {to}, ordered at {}, has failed: {reason}", order.since),
        TransferPhase::Done => return None,
    })
}

/// Explains why a unit runs nowhere, if its data is being copied.
pub fn copying_note(view: &ClusterView, unit: &UnitName) -> Option<String> {
    let copying = view.snapshot.transfer_of(unit).filter(|it| it.phase == TransferPhase::Copying)?;
    Some(format!("its data is being copied to {}", view.machine_name(&copying.order.to)))
}

/// Names two sticky units in the group of `unit` that have different homes, if there are any.
pub fn describe_split_group(units: &Units, homes: &Homes, unit: &UnitName) -> Option<String> {
    let is_sticky = |it: &&UnitName| units.get(*it).is_some_and(|record| record.options.is_sticky());
    let sticky = group_members(units, unit).into_iter().filter(is_sticky);
    let mut at_home = sticky.filter_map(|it| homes.get_key_value(it));
    let (one, home) = at_home.next()?;
    let (other, away) = at_home.find(|(_, it)| it.machine != home.machine)?;
    Some(format!(
        "{one} has its data on {} and {other} on {}, so the group cannot run; unload the unit that ties them, and run `muster unit move`",
        home.hostname, away.hostname
    ))
}

/// Says that several replicas of `template` must share a machine, because they are all tied to one other unit.
pub fn describe_tied_replicas(units: &Units, template: &UnitName) -> Option<String> {
    let replicas = replicas::copies(template, units.get(template), |_| false);
    let [first, second, ..] = &replicas[..] else { return None };
    let options = &units.get(first)?.options;
    let members = group_members(units, first);
    let shared = |other: &&UnitName| other.instance() != first.instance() && members.contains(other);
    let needed = options.ties.tied_units().chain(&options.machine_of).find(shared)?;
    members.contains(&second).then(|| {
        format!(
            "all {} replicas run on the machine of {needed}, because systemd's dependencies work only within one machine; to \
             spread them, replace that dependency with WaitFor=unit:{needed} in [X-Muster]",
            replicas.len()
        )
    })
}

/// Returns the notes of a dry run about a unit or template. `units` has the changes.
pub fn placement_notes(units: &Units, homes: &Homes, unit: &UnitName) -> Vec<String> {
    let Some(unit) = &representative(units, unit) else { return Vec::new() };
    let mut notes = Vec::from_iter(describe_group(units, unit).map(|names| format!("group: {names}")));
    notes.extend(describe_split_group(units, homes, unit));
    notes.extend(split_networks(units, unit).map(|(network, others)| {
        format!(
            "shares {network} with {others}, but names resolve only on one machine; tie them with Requires="
        )
    }));
    notes
}

/// Returns the networks of a unit or template, each with its other containers that may run on another machine.
pub fn split_networks<'a>(
    units: &'a Units,
    unit: &UnitName,
) -> impl Iterator<Item = (&'a String, String)> + use<'a> {
    let copy = representative(units, unit).and_then(|it| units.get_key_value(&it));
    copy.into_iter().filter(|(_, record)| !record.options.global).flat_map(move |(unit, record)| {
        let own = &record.options;
        own.ties.networks.iter().filter_map(move |network| {
            let is_apart = |(other, it): &(&UnitName, &UnitRecord)| {
                let is_tied = own.group.is_some() && it.options.group == own.group
                    || own.machine_id.is_some() && it.options.machine_id == own.machine_id
                    || own.machine_of.contains(other)
                    || it.options.machine_of.contains(unit);
                let is_placed =
                    it.desired > DesiredUnitState::Inactive && !other.is_template() && !it.options.global;
                it.options.ties.networks.contains(network)
                    && is_placed
                    && other.prefix() != unit.prefix()
                    && !is_tied
            };
            let others = abridged_list(units.iter().filter(is_apart).map(|(other, _)| other.as_str()));
            (!others.is_empty()).then_some((network, others))
        })
    })
}

/// Returns the started templates whose replicas all run on one machine by chance, each with that machine.
pub fn templates_on_one_machine(view: &ClusterView) -> Vec<(&UnitName, &MachineId)> {
    let is_open = |id: &&MachineId| view.settings.get(*id).is_none_or(|it| !it.cordon && !it.drain);
    if view.machines.keys().filter(is_open).count() < 2 {
        return Vec::new();
    }
    let templates = view.units.iter().filter(|(unit, record)| {
        let options = &record.options;
        let is_free = options.machine_id.is_none()
            && options.machine_of.is_empty()
            && options.machine_metadata.is_empty();
        let is_grouped =
            || representative(&view.units, unit).and_then(|it| view.units.get(&it)?.options.group.as_ref());
        record.desired == DesiredUnitState::Launched
            && replicas::count(unit, record) > Some(1)
            && is_free
            && is_grouped().is_none()
    });
    let only_machine = templates.filter_map(|(unit, record)| {
        let replicas = replicas::copies(unit, Some(record), |_| false);
        let machines: BTreeSet<_> = replicas.iter().map(|replica| view.placed_on(replica)).collect();
        Some((unit, machines.first().copied().filter(|_| machines.len() == 1)??))
    });
    only_machine.collect()
}

#[cfg(test)]
mod tests {
    use muster_model::groups::link_units;
    use muster_model::options::UnitOptions;

    use super::*;

    #[test]
    fn a_tie_between_units_with_different_homes_is_noted() {
        let [a, b] = ["a.service", "b.service"].map(|it| it.parse::<UnitName>().unwrap());
        let record = |unit: &UnitName, ties: &str| {
            let options =
                UnitOptions::parse(unit, &format!("[Unit]\n{ties}\n[X-Muster]\nSticky=yes")).unwrap();
            let record = r#"{"hash":"h","options":{},"desired":"launched","generation":1}"#;
            (unit.clone(), UnitRecord { options, ..serde_json::from_str(record).unwrap() })
        };
        let mut units = Units::from([record(&a, "Requires=b.service"), record(&b, "")]);
        link_units(&mut units);
        let home = |name: &str| Home::new(name.parse().unwrap(), name);
        let notes =
            |other| placement_notes(&units, &[(a.clone(), home("m1")), (b.clone(), home(other))].into(), &a);
        assert_eq!(notes("m1"), ["group: a.service, b.service"]);
        assert!(notes("m2")[1].starts_with("a.service has its data on m1 and b.service on m2"));
    }
}
