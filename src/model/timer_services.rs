//! Links timers to the services that they start. Readers of unit records call [`colocate_with_timers`], which adds the desired
//! state and the `MachineOf=` that keep each pair loaded on one machine. The stored records do not change.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;

use super::options::UnitOptions;
use super::records::unit::{DesiredUnitState, PartitionPolicy, UnitRecord};

/// Returns the timers that are loaded or started, each with the service that it starts.
pub fn timers_with_services(
    units: &BTreeMap<UnitName, UnitRecord>,
) -> impl Iterator<Item = (&UnitName, &UnitName)> {
    units.iter().filter_map(|(timer, record)| {
        let service = record.options.job.service.as_ref()?;
        (record.desired > DesiredUnitState::Inactive && !timer.is_template()).then_some((timer, service))
    })
}

/// Maps each service to the first loaded or started timer that starts it.
pub fn timers_by_service(units: &BTreeMap<UnitName, UnitRecord>) -> BTreeMap<UnitName, UnitName> {
    let mut timers = BTreeMap::new();
    for (timer, service) in timers_with_services(units) {
        timers.entry(service.clone()).or_insert_with(|| timer.clone());
    }
    timers
}

/// Changes the records in `units` so that each timer and its service are loaded on the same machine. The changed
/// records must not be stored. Returns the original records of the timers and their services.
///
/// The service's desired state is raised to at least `loaded`. Normally the timer gets a `MachineOf=` that names the
/// service. If the timer has placement options, the service gets a `MachineOf=` that names the timer instead. The
/// service of a global timer becomes global.
pub fn colocate_with_timers(units: &mut BTreeMap<UnitName, UnitRecord>) -> BTreeMap<UnitName, UnitRecord> {
    let pairs: Vec<_> =
        timers_with_services(units).map(|(timer, service)| (timer.clone(), service.clone())).collect();
    let names = pairs.iter().flat_map(|(timer, service)| [timer, service]);
    let stored = names.filter_map(|unit| Some((unit.clone(), units.get(unit)?.clone()))).collect_map();
    for (timer, service) in pairs {
        let Some(timer_options) = units.get(&timer).map(|record| record.options.clone()) else { continue };
        let is_linked = requires_same_machine_as(units, &service, &timer)
            || requires_same_machine_as(units, &timer, &service);
        // Only the scheduler may start a scheduled job.
        let Some(record) = units.get_mut(&service).filter(|record| !record.options.job.is_scheduled()) else {
            continue;
        };
        if timer_options.global && !record.options.global {
            if has_placement_options(&record.options) || record.on_partition == PartitionPolicy::Stop {
                continue;
            }
            record.options.global = true;
            record.options.machine_metadata.clone_from(&timer_options.machine_metadata);
        }
        record.desired = record.desired.max(DesiredUnitState::Loaded);
        if is_linked || timer_options.global {
            continue;
        }
        if has_placement_options(&timer_options) && !record.options.global {
            record.options.machine_of.push(timer);
        } else if let Some(record) = units.get_mut(&timer) {
            record.options.machine_of.push(service);
        }
    }
    stored
}

/// Returns whether `unit` names `target` in `MachineOf=`, directly or through other units. Used to avoid creating a
/// `MachineOf=` cycle, whose units could never be placed.
fn requires_same_machine_as(
    units: &BTreeMap<UnitName, UnitRecord>,
    unit: &UnitName,
    target: &UnitName,
) -> bool {
    let (mut pending, mut seen) = (vec![unit], BTreeSet::new());
    while let Some(unit) = pending.pop() {
        let followed = units.get(unit).into_iter().flat_map(|record| &record.options.machine_of);
        pending.extend(followed.filter(|other| seen.insert(*other)));
    }
    seen.contains(target)
}

fn has_placement_options(options: &UnitOptions) -> bool {
    let UnitOptions { machine_id, machine_metadata, machine_of, conflicts, replaces, affinity, .. } = options;
    let has_none = machine_id.is_none() && machine_metadata.is_empty() && machine_of.is_empty();
    !(has_none && conflicts.is_empty() && replaces.is_empty() && affinity.is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Links a timer in the desired state `desired` to a submitted service. Returns the service's desired state and the
    /// option lines of timer and service.
    fn link(desired: &str, timer_lines: &str, service_lines: &str) -> [String; 3] {
        let unit = |name: &str, desired: &str, lines: &str| {
            let name: UnitName = name.parse().unwrap();
            let options = UnitOptions::parse(&name, &format!("[X-Fleet]\n{lines}")).unwrap();
            let text = format!(r#"{{"hash":"h","options":{{}},"desired":"{desired}","generation":1}}"#);
            (name, UnitRecord { options, ..serde_json::from_str(&text).unwrap() })
        };
        let mut units = BTreeMap::from([
            unit("a.timer", desired, timer_lines),
            unit("a.service", "inactive", service_lines),
        ]);
        colocate_with_timers(&mut units);
        let [timer, service] =
            ["a.timer", "a.service"].map(|name| &units[&name.parse::<UnitName>().unwrap()]);
        let lines = |record: &UnitRecord| record.options.to_unit_file_lines().join(" ");
        [service.desired.to_string(), lines(timer), lines(service)]
    }

    #[test]
    fn timer_follows_its_service_unless_it_has_placement_options() {
        assert_eq!(link("launched", "", "MachineID=m1"), ["loaded", "MachineOf=a.service", "MachineID=m1"]);
        assert_eq!(link("loaded", "MachineID=m1", ""), ["loaded", "MachineID=m1", "MachineOf=a.timer"]);
    }

    #[test]
    fn explicit_link_is_not_reversed() {
        assert_eq!(link("launched", "", "MachineOf=a.timer"), ["loaded", "", "MachineOf=a.timer"]);
        assert_eq!(link("launched", "MachineOf=a.service", ""), ["loaded", "MachineOf=a.service", ""]);
    }

    #[test]
    fn global_timer_makes_its_service_global_unless_that_is_restricted() {
        let global = "MachineMetadata=role=db Global=true";
        assert_eq!(link("launched", &global.replace(' ', "\n"), ""), ["loaded", global, global]);
        assert_eq!(
            link("launched", "Global=true", "MachineID=m1"),
            ["inactive", "Global=true", "MachineID=m1"]
        );
    }

    #[test]
    fn unloaded_timer_or_other_service_is_not_linked() {
        assert_eq!(link("inactive", "", ""), ["inactive", "", ""]);
        assert_eq!(link("launched", "[Timer]\nUnit=local.service", ""), ["inactive", "", ""]);
    }
}
