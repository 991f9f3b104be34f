//! Placement constraints: whether a unit may run on a machine, and why not.

use std::collections::BTreeMap;

use muster_base::ids::{MachineId, SecretName, UnitName};
use muster_cluster::{ClusterView, MachineState, SecretObstacle};
use muster_model::lookup;
use muster_model::options::resources::Resource;
use muster_model::options::{UnitOptions, UnitPatterns};

/// A unit's options with their patterns compiled.
#[derive(Clone, Debug)]
pub struct UnitConstraints<'a> {
    pub options: &'a UnitOptions,
    conflicts: UnitPatterns,
}

impl<'a> UnitConstraints<'a> {
    pub fn new(options: &'a UnitOptions) -> Self {
        Self { options, conflicts: UnitPatterns::new(&options.conflicts) }
    }
}

pub type UnitsOnMachine<'a> = BTreeMap<&'a UnitName, &'a UnitConstraints<'a>>;

/// Reason why a unit may not run on a machine.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum UnmetConstraint {
    /// `MachineID=` names another machine.
    OtherMachine {
        wanted: String,
    },
    /// The machine's metadata has none of the values that `MachineMetadata=` accepts for a key.
    MissingMetadata {
        /// The required metadata, formatted for display, such as `region=east or west`.
        wanted: String,
    },
    /// The unit is a Quadlet file, and the machine lacks podman's Quadlet generator.
    MissingQuadlet,
    /// The machine cannot fetch one of the unit's secrets.
    Secret(SecretName, SecretObstacle),
    /// The unit conflicts with a unit on the machine. Either of the two may declare the `Conflicts=`.
    Conflict {
        with: UnitName,
        /// Whether the conflicting unit is loaded but not started. The conflict applies in either case.
        stopped: bool,
    },
    /// A unit on the machine has the same `PublishPort=`, or checks the same `Port=`.
    PortInUse {
        port: u16,
        by: UnitName,
    },
    /// The machine has reached the template's `MaxPerMachine=`.
    InstanceLimit {
        /// The value of `MaxPerMachine=`.
        limit: u32,
    },
    /// A unit named in `MachineOf=` is not on the machine.
    MissingUnit {
        unit: UnitName,
        /// Whether the unit that `MachineOf=` names is placed on some other machine. False if it is not placed at all.
        placed: bool,
    },
    /// A unit on the machine names this one in `Replaces=`.
    ReplacedBy {
        unit: UnitName,
    },
    /// The machine has less of a resource free than the unit claims. For several machines, `free` and `allocatable`
    /// describe the one with the most room.
    NoRoom {
        resource: Resource,
        needed: u64,
        free: u64,
        allocatable: u64,
    },
    /// The machine takes no new units.
    Cordoned,
    AgentStopped,
    Registering,
    /// The machine leaves the cluster.
    Leaving,
    Drained,
    /// The machine is about to reboot.
    Rebooting,
}

/// Returns why all units must leave a machine, if they must.
pub fn eviction_reason(machine: &MachineState) -> Option<UnmetConstraint> {
    let leaving = machine.leaving.then_some(UnmetConstraint::Leaving);
    let drained = || machine.drained.then_some(UnmetConstraint::Drained);
    leaving.or_else(drained).or_else(|| machine.will_reboot.then_some(UnmetConstraint::Rebooting))
}

/// Returns why a machine accepts no new units, or `None` if it accepts them.
pub fn unschedulable_reason(machine: &MachineState) -> Option<UnmetConstraint> {
    eviction_reason(machine)
        .or(machine.will_shut_down.then_some(UnmetConstraint::Rebooting))
        .or(machine.cordon.then_some(UnmetConstraint::Cordoned))
        .or(machine.is_registering.then_some(UnmetConstraint::Registering))
        .or(machine.agent_stopped.then_some(UnmetConstraint::AgentStopped))
}

/// Checks `MachineID=`, `MachineMetadata=`, secrets and the need for Quadlet, which do not depend on other units.
pub fn unmet_machine_constraint(
    options: &UnitOptions,
    id: &MachineId,
    machine: &MachineState,
) -> Option<UnmetConstraint> {
    let is_another = |wanted: &&String| lookup::match_rank(id, Some(&machine.hostname), wanted).is_none();
    if let Some(wanted) = options.machine_id.as_ref().filter(is_another) {
        return Some(UnmetConstraint::OtherMachine { wanted: wanted.clone() });
    }
    let lacking = options
        .machine_metadata
        .iter()
        .find(|(key, values)| machine.metadata.get(*key).is_none_or(|actual| !values.contains(actual)));
    let lacks_quadlet = options.quadlet && !machine.has_quadlet;
    lacking
        .map(|(key, values)| missing_metadata_reason(key, values))
        .or(lacks_quadlet.then_some(UnmetConstraint::MissingQuadlet))
        .or_else(|| {
            options.secrets.iter().find_map(|(name, version)| {
                Some(UnmetConstraint::Secret(
                    name.clone(),
                    machine.secrets.find_obstacle(id, name, *version)?,
                ))
            })
        })
}

pub(crate) fn missing_metadata_reason(key: &str, values: &[String]) -> UnmetConstraint {
    UnmetConstraint::MissingMetadata { wanted: format!("{key}={}", values.join(" or ")) }
}

/// Returns the first of `placed_units` that conflicts with `unit`, in either direction.
pub fn find_conflict<'a>(
    unit: &UnitName,
    rules: &UnitConstraints<'_>,
    placed_units: &UnitsOnMachine<'a>,
) -> Option<&'a UnitName> {
    let clash = |other: &UnitName, other_rules: &UnitConstraints<'_>| {
        other != unit && (rules.conflicts.matches(other) || other_rules.conflicts.matches(unit))
    };
    placed_units.iter().find(|(other, other_rules)| clash(other, other_rules)).map(|(other, _)| *other)
}

/// Returns the global units that should run on a machine. They must match the machine and must not conflict with
/// `placed_units`. If two global units conflict with each other, the first in name order is chosen.
pub fn global_units_on<'a>(
    id: &MachineId,
    machine: &MachineState,
    placed_units: &UnitsOnMachine<'a>,
    globals: &UnitsOnMachine<'a>,
) -> UnitsOnMachine<'a> {
    let mut chosen = UnitsOnMachine::new();
    for (unit, rules) in globals {
        let clash = [placed_units, &chosen].iter().any(|others| find_conflict(unit, rules, others).is_some());
        if !clash && unmet_machine_constraint(rules.options, id, machine).is_none() {
            chosen.insert(unit, rules);
        }
    }
    chosen
}

/// Returns a (machine, unit) pair for each copy of a global unit that should run, given the current placements.
pub(crate) fn global_unit_copies(cluster: &ClusterView) -> Vec<(&MachineId, &UnitName)> {
    let rules: Vec<_> = cluster
        .units_to_schedule()
        .map(|(unit, record)| (unit, UnitConstraints::new(&record.options)))
        .collect();
    let (mut globals, mut placed) = (UnitsOnMachine::new(), BTreeMap::<_, UnitsOnMachine<'_>>::new());
    for (unit, rules) in &rules {
        if rules.options.global {
            globals.insert(unit, rules);
        } else if let Some(id) = cluster.placements.get(*unit).and_then(|record| record.machine.as_ref()) {
            placed.entry(id).or_default().insert(unit, rules);
        }
    }
    let mut copies = Vec::new();
    for (id, machine) in &cluster.machines {
        let here = global_units_on(id, machine, &placed.remove(id).unwrap_or_default(), &globals);
        copies.extend(here.keys().filter_map(|unit| Some((id, cluster.units.get_key_value(*unit)?.0))));
    }
    copies
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unit(name: &str) -> UnitName {
        name.parse().unwrap()
    }

    fn machine(metadata: &[(&str, &str)]) -> MachineState {
        let metadata = metadata.iter().map(|(k, v)| (k.to_string(), v.to_string())).collect();
        MachineState { hostname: "m".into(), metadata, ..MachineState::default() }
    }

    #[test]
    fn metadata_needs_any_value_of_every_key() {
        let mut options = UnitOptions::default();
        options.machine_metadata.insert("role".into(), vec!["db".into(), "web".into()]);
        options.machine_metadata.insert("zone".into(), vec!["a".into()]);
        let id: MachineId = "abc".parse().unwrap();
        assert_eq!(
            unmet_machine_constraint(&options, &id, &machine(&[("role", "web"), ("zone", "a")])),
            None
        );
        assert_eq!(
            unmet_machine_constraint(&options, &id, &machine(&[("role", "mail"), ("zone", "a")])),
            Some(UnmetConstraint::MissingMetadata { wanted: "role=db or web".into() })
        );
        assert_eq!(
            unmet_machine_constraint(&options, &id, &machine(&[("role", "db")])),
            Some(UnmetConstraint::MissingMetadata { wanted: "zone=a".into() })
        );
    }

    #[test]
    fn machine_matches_by_id_prefix_or_hostname() {
        let id: MachineId = "0123456789abcdef0123456789abcdef".parse().unwrap();
        for (wanted, fits) in [
            (id.as_str(), true),
            ("01234567", true),
            ("m", true),
            ("M", true),
            ("abcd", false),
            ("m1", false),
        ] {
            let options = UnitOptions { machine_id: Some(wanted.into()), ..UnitOptions::default() };
            assert_eq!(unmet_machine_constraint(&options, &id, &machine(&[])).is_none(), fits, "{wanted}");
        }
    }

    #[test]
    fn conflicts_count_in_both_directions_and_never_with_itself() {
        let conflicting = UnitOptions { conflicts: vec!["*.service".into()], ..UnitOptions::default() };
        let (conflicting, unconstrained) = (
            UnitConstraints::new(&conflicting),
            UnitConstraints::new(&UnitOptions { ..UnitOptions::default() }).options.clone(),
        );
        let unconstrained = UnitConstraints::new(&unconstrained);
        let (a, b) = (unit("a.service"), unit("b.service"));
        assert_eq!(find_conflict(&a, &conflicting, &UnitsOnMachine::from([(&b, &unconstrained)])), Some(&b));
        assert_eq!(find_conflict(&b, &unconstrained, &UnitsOnMachine::from([(&a, &conflicting)])), Some(&a));
        assert_eq!(find_conflict(&a, &conflicting, &UnitsOnMachine::from([(&a, &conflicting)])), None);
    }

    #[test]
    fn first_name_wins_between_conflicting_global_units() {
        let options =
            UnitOptions { global: true, conflicts: vec!["*.service".into()], ..UnitOptions::default() };
        let rules = UnitConstraints::new(&options);
        let (a, b) = (unit("a.service"), unit("b.service"));
        let globals = UnitsOnMachine::from([(&b, &rules), (&a, &rules)]);
        let chosen = global_units_on(&"m".parse().unwrap(), &machine(&[]), &UnitsOnMachine::new(), &globals);
        assert_eq!(chosen.keys().collect::<Vec<_>>(), [&&a]);
    }
}
