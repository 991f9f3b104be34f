//! Human-readable explanations of why a unit is unplaced or evicted.

use std::collections::BTreeMap;

use muster_cluster::{ClusterView, MachineState, SecretObstacle};
use muster_model::records::secret::lost_key_message;
use muster_model::records::unit::{PlacementCause, Preemption};

use super::constraints::UnmetConstraint;

/// Maximum number of machines that an explanation lists by name. Further machines are only counted, as in "and 5 more".
pub(super) const MAX_LISTED_MACHINES: usize = 8;
const MAX_LISTED_CONSTRAINTS: usize = 12;

/// The reasons why machines cannot run a unit, grouped by constraint. It keeps only the data that appears in the message
/// for the user.
#[derive(Clone, Debug, Default)]
pub(crate) struct UnmetConstraintSummary<'a> {
    groups: Vec<ExcludedMachines<'a>>,
    /// Number of unmet constraints that were left out to keep the message short.
    omitted_count: usize,
    /// Total number of machines that cannot run the unit, including machines that the message does not list.
    machine_count: usize,
}

/// Machines that fail the same constraint.
#[derive(Clone, Debug)]
struct ExcludedMachines<'a> {
    constraint: UnmetConstraint,
    /// The first [`MAX_LISTED_MACHINES`] host names; never empty.
    hostnames: Vec<&'a str>,
    count: usize,
}

impl<'a> UnmetConstraintSummary<'a> {
    /// Groups machines by the constraint that they fail. Keeps only as many groups as the message for the user can list.
    pub(crate) fn from_machines(
        refusals: impl IntoIterator<Item = (&'a MachineState, UnmetConstraint)>,
    ) -> Self {
        let mut groups: BTreeMap<UnmetConstraint, Vec<&MachineState>> = BTreeMap::new();
        for (machine, constraint) in refusals {
            groups.entry(constraint).or_default().push(machine);
        }
        let mut summary =
            Self { omitted_count: groups.len().saturating_sub(MAX_LISTED_CONSTRAINTS), ..Self::default() };
        for (constraint, machines) in groups {
            summary.add(constraint, machines.iter().copied(), machines.len());
        }
        summary.sort();
        summary.groups.truncate(MAX_LISTED_CONSTRAINTS);
        summary
    }

    /// Adds `count` machines that fail `constraint`.
    pub(crate) fn add(
        &mut self,
        constraint: UnmetConstraint,
        machines: impl Iterator<Item = &'a MachineState>,
        count: usize,
    ) {
        if count > 0 {
            let hostnames =
                machines.take(MAX_LISTED_MACHINES).map(|machine| machine.hostname.as_str()).collect();
            self.groups.push(ExcludedMachines { constraint, hostnames, count });
            self.machine_count += count;
        }
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        self.groups.extend_from_slice(&other.groups);
        self.omitted_count += other.omitted_count;
        self.machine_count += other.machine_count;
    }

    fn sort(&mut self) {
        self.groups.sort_by(|a, b| (a.hostnames[0], &a.constraint).cmp(&(b.hostnames[0], &b.constraint)));
    }

    /// Explains why no machine can run the unit.
    pub(crate) fn into_reason(mut self) -> String {
        self.sort();
        let Self { groups, omitted_count, machine_count } = self;
        if machine_count == 0 {
            return "no machine is present".into();
        }
        let mut sentences: Vec<(bool, String)> = groups
            .iter()
            .map(|ExcludedMachines { constraint, hostnames, count }| {
                describe_constraint(constraint, hostnames, *count, *count == machine_count)
            })
            .collect();
        // List reasons about individual machines before cluster-wide ones.
        sentences.sort_by_key(|(everywhere, _)| *everywhere);
        let more = omitted_count + sentences.len().saturating_sub(MAX_LISTED_CONSTRAINTS);
        let mut parts: Vec<String> =
            sentences.into_iter().take(MAX_LISTED_CONSTRAINTS).map(|(_, text)| text).collect();
        if more > 0 {
            parts.push(format!("and {more} more reasons"));
        }
        parts.join("; ")
    }
}

/// The removal of a unit from its machine, with its cause.
#[derive(Clone, Debug)]
pub(crate) struct Eviction {
    pub cause: PlacementCause,
    pub message: String,
}

impl Eviction {
    pub(crate) fn other(message: String) -> Self {
        Self { cause: PlacementCause::Other, message }
    }

    pub(crate) fn for_constraint(machine: &MachineState, constraint: &UnmetConstraint) -> Self {
        let cause = match constraint {
            UnmetConstraint::Drained => PlacementCause::Drain,
            UnmetConstraint::Rebooting => PlacementCause::Reboot,
            UnmetConstraint::Leaving
            | UnmetConstraint::MissingMetadata { .. }
            | UnmetConstraint::MissingQuadlet => PlacementCause::MachineChanged,
            _ => PlacementCause::Other,
        };
        Self { cause, message: eviction_message(machine, constraint) }
    }

    /// Returns the cause of the placement that follows `eviction`, and its `reason` with the eviction in front.
    pub(crate) fn explain_placement(eviction: Option<Self>, reason: &str) -> (PlacementCause, String) {
        match eviction {
            Some(Self { cause, message }) => (cause, format!("{message}; {reason}")),
            None => (PlacementCause::Other, reason.into()),
        }
    }
}

/// Explains why a unit must leave `machine`.
pub(crate) fn eviction_message(machine: &MachineState, constraint: &UnmetConstraint) -> String {
    describe_constraint(constraint, &[&machine.hostname], 1, false).1
}

pub(crate) fn preemption_message(cluster: &ClusterView, Preemption { machine, by }: &Preemption) -> String {
    let hostname = cluster.machines.get(machine).map_or(machine.short(), |state| &state.hostname);
    format!("preempted on {hostname} by {by}")
}

/// Returns `(is_cluster_wide, text)`, where `text` explains that the machines in `hostnames` fail `constraint`. A
/// cluster-wide text lists no machines, as in "no machine has rack=7".
fn describe_constraint(
    constraint: &UnmetConstraint,
    hostnames: &[&str],
    count: usize,
    is_everywhere: bool,
) -> (bool, String) {
    let several = count > 1;
    let (machines, are) = (format_names(hostnames, count), pluralize(several, "is", "are"));
    let text = match constraint {
        UnmetConstraint::OtherMachine { wanted } if is_everywhere => {
            return (true, format!("no present machine matches {wanted}"));
        }
        UnmetConstraint::OtherMachine { wanted } => {
            format!("{machines} {are} not {wanted}")
        }
        UnmetConstraint::MissingMetadata { wanted } if is_everywhere => {
            return (true, format!("no machine has {wanted}"));
        }
        UnmetConstraint::MissingMetadata { wanted } => {
            format!("{machines} {} {wanted}", pluralize(several, "lacks", "lack"))
        }
        UnmetConstraint::MissingQuadlet if is_everywhere => {
            return (true, "no machine has podman with Quadlet".into());
        }
        UnmetConstraint::MissingQuadlet => {
            format!("{machines} {} podman with Quadlet", pluralize(several, "lacks", "lack"))
        }
        UnmetConstraint::Secret(name, SecretObstacle::KeyLost) => return (true, lost_key_message(name)),
        UnmetConstraint::Secret(name, _) => format!("{machines} {are} not selected for secret {name}"),
        UnmetConstraint::Conflict { with, stopped } => {
            let advice = " (not started; run `muster unit unload` on it to free the machine)";
            let freed = if *stopped { advice } else { "" };
            format!("{machines} {} with {with}{freed}", pluralize(several, "conflicts", "conflict"))
        }
        UnmetConstraint::PortInUse { port, by } => {
            format!("{machines} {} port {port} for {by}", pluralize(several, "publishes", "publish"))
        }
        UnmetConstraint::InstanceLimit { limit } => {
            let instances = if *limit == 1 { "instance" } else { "instances" };
            format!("{machines} {} {limit} {instances} already", pluralize(several, "has", "have"))
        }
        UnmetConstraint::MissingUnit { unit, placed: false } => {
            return (true, format!("{unit} is not placed on any machine"));
        }
        UnmetConstraint::MissingUnit { unit, .. } => {
            format!("{machines} {} not have {unit}", pluralize(several, "does", "do"))
        }
        UnmetConstraint::ReplacedBy { unit } => {
            format!("{machines} {} {unit}, which replaces it", pluralize(several, "has", "have"))
        }
        UnmetConstraint::NoRoom { resource, needed, free, allocatable } => {
            let [needed, free, allocatable] = [needed, free, allocatable].map(|it| resource.format(*it));
            let has = pluralize(several, "has only", "have at most");
            format!("needs {}={needed}, but {machines} {has} {free} of {allocatable} free", resource.option())
        }
        UnmetConstraint::AgentStopped => {
            format!("{machines} {} a stopped agent", pluralize(several, "has", "have"))
        }
        UnmetConstraint::Leaving => {
            format!("{machines} {} the cluster", pluralize(several, "is leaving", "are leaving"))
        }
        UnmetConstraint::Registering => format!("{machines} {are} still registering"),
        UnmetConstraint::Drained => format!("{machines} {are} drained"),
        UnmetConstraint::Rebooting => {
            format!("{machines} {are} about to reboot")
        }
        UnmetConstraint::Cordoned => format!("{machines} {are} cordoned"),
    };
    (false, text)
}

fn pluralize<'a>(several: bool, one: &'a str, many: &'a str) -> &'a str {
    if several { many } else { one }
}

fn format_names(names: &[&str], count: usize) -> String {
    let listed = names.join(", ");
    match count - names.len() {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unplaced_reason<'a>(
        refusals: impl IntoIterator<Item = (&'a MachineState, UnmetConstraint)>,
    ) -> String {
        UnmetConstraintSummary::from_machines(refusals).into_reason()
    }

    fn machine(name: &str) -> MachineState {
        MachineState { hostname: name.into(), ..MachineState::default() }
    }

    #[test]
    fn reason_lists_the_unmet_constraint_of_each_machine() {
        let conflict = |unit: &str| UnmetConstraint::Conflict {
            with: unit.parse().unwrap(),
            stopped: unit.contains("@3"),
        };
        let lacks = || UnmetConstraint::MissingMetadata { wanted: "role=db".into() };
        let (m1, m2, m3) = (machine("m1"), machine("m2"), machine("m3"));
        assert_eq!(
            unplaced_reason([
                (&m1, conflict("web@1.service")),
                (&m2, conflict("web@2.service")),
                (&m3, lacks())
            ]),
            "m1 conflicts with web@1.service; m2 conflicts with web@2.service; m3 lacks role=db"
        );
        assert_eq!(
            unplaced_reason([(&m1, conflict("web@3.service")), (&m2, lacks())]),
            "m1 conflicts with web@3.service (not started; run `muster unit unload` on it to free the machine); \
             m2 lacks role=db"
        );
        assert_eq!(unplaced_reason([(&m1, lacks()), (&m2, lacks())]), "no machine has role=db");
        assert_eq!(unplaced_reason([]), "no machine is present");
        assert_eq!(
            unplaced_reason([(&m1, UnmetConstraint::Cordoned), (&m2, UnmetConstraint::Cordoned)]),
            "m1, m2 are cordoned"
        );
    }

    #[test]
    fn long_lists_are_cut_short() {
        let machines: Vec<MachineState> = (0..1000).map(|n| machine(&format!("m{n}"))).collect();
        let text = unplaced_reason(machines.iter().map(|machine| (machine, UnmetConstraint::Cordoned)));
        assert!(text.ends_with("m7 and 992 more are cordoned"), "{text}");
        let units = (0..1000).map(|n| UnmetConstraint::Conflict {
            with: format!("u{n}.service").parse().unwrap(),
            stopped: false,
        });
        let text = unplaced_reason(machines.iter().zip(units));
        assert!(text.ends_with("and 988 more reasons") && text.len() < 600, "{text}");
    }
}
