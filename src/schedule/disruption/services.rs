//! Sorts the copies of the cluster into services, and tells for each whether the service can rely on it. Does no I/O.

use std::collections::BTreeMap;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_cluster::{ClusterView, CopyKey, CopyStatus, DownCause, Health, PortState};
use muster_model::records::adoption::AdoptedUnit;
use muster_model::records::conditions::{ConditionState, WaitKind};
use muster_model::records::unit::{DesiredUnitState, PartitionPolicy, UnitRecord};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ServiceName {
    Heartbeat(String),
    /// The instances of a template that sends no heartbeats. Nothing says that they stand in for each other.
    Template(UnitName),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CopyRole {
    /// The copy serves, and no step that has begun will stop it.
    Stays,
    /// The copy is expected to serve without an operator, perhaps after a stop.
    OnItsWay,
    Broken,
    /// An adopted unit that may be stopped or fail its check by design, as the replica of a database does.
    MayStandBy,
    /// The old copy of a move or a preemption, which does not come back once it has stopped.
    HandsOver,
}

#[derive(Clone, Debug)]
pub(super) struct ServiceCopy {
    pub unit: UnitName,
    /// `None` for a unit that is pending.
    pub machine: Option<MachineId>,
    pub role: CopyRole,
    pub is_in_service: bool,
    /// The copy is in service, and cannot leave it by plan without a new permit.
    pub can_stand_in: bool,
    pub port: PortState,
    /// The words that follow the copy's name in a message, if it does not stay.
    pub state: &'static str,
    pub kind: CopyKind,
}

impl ServiceCopy {
    pub(super) fn key(&self) -> Option<CopyKey> {
        Some((self.unit.clone(), self.machine.clone()?))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CopyKind {
    /// The copies of a placed unit are the stages of its move, and count as one.
    Placed,
    Global,
    /// An adopted or local unit.
    Observed,
}

/// The copies of each service, without those that rest on purpose.
#[derive(Debug, Default)]
pub(super) struct Services {
    copies: BTreeMap<ServiceName, Vec<ServiceCopy>>,
    /// The service of each copy that is in service, and the state of its port.
    serving: BTreeMap<CopyKey, (ServiceName, PortState)>,
}

impl Services {
    pub(super) fn new(cluster: &ClusterView) -> Self {
        let mut services = Self::default();
        for (unit, record) in cluster.units_to_schedule() {
            let options = &record.options;
            let configured = match unit.template() {
                _ if record.desired != DesiredUnitState::Launched || options.job.is_scheduled() => continue,
                _ if options.has_heartbeat => ServiceName::Heartbeat(
                    options.heartbeat_service.as_deref().unwrap_or(unit.prefix()).into(),
                ),
                Some(template) if !options.global => ServiceName::Template(template),
                _ => continue,
            };
            let copies = if options.global {
                global_copies(cluster, unit, record)
            } else {
                placed_copies(cluster, unit, record)
            };
            copies.into_iter().for_each(|copy| services.add(cluster, configured.clone(), copy));
        }
        for adopted in &cluster.adopted {
            services.add(
                cluster,
                ServiceName::Heartbeat(adopted.unit.prefix().into()),
                adopted_copy(cluster, adopted),
            );
        }
        services.add_local_units(cluster);
        services
    }

    /// Returns the service of a copy that is in service.
    pub(super) fn of_serving_copy(&self, copy: &CopyKey) -> Option<&(ServiceName, PortState)> {
        self.serving.get(copy)
    }

    pub(super) fn copies(&self, name: &ServiceName) -> &[ServiceCopy] {
        self.copies.get(name).map_or(&[], Vec::as_slice)
    }

    pub(super) fn serving_copies(&self) -> impl Iterator<Item = &CopyKey> {
        self.serving.keys()
    }

    /// The service that a copy's heartbeat names takes precedence over the `configured` one, which an update may change.
    fn add(&mut self, cluster: &ClusterView, configured: ServiceName, mut copy: ServiceCopy) {
        let key = copy.key();
        if copy.is_in_service && key.as_ref().is_some_and(|key| cluster.permitted.contains(key)) {
            (copy.is_in_service, copy.can_stand_in) = (false, false);
            if copy.role == CopyRole::Stays {
                (copy.role, copy.state) = (CopyRole::OnItsWay, "is in a planned step");
            }
        }
        let listed = key.as_ref().and_then(|key| cluster.services.get(key));
        let name = listed.cloned().map_or(configured, ServiceName::Heartbeat);
        let copies = self.copies.entry(name.clone()).or_default();
        self.serving.extend(key.filter(|_| copy.is_in_service).map(|key| (key, (name, copy.port))));
        copies.push(copy);
    }

    /// Adds the units of which Muster knows only a heartbeat, or that a reboot withholds it.
    fn add_local_units(&mut self, cluster: &ClusterView) {
        let withheld = cluster.withdrawals.iter().flat_map(|(id, withdrawal)| {
            withdrawal.units.iter().map(move |(unit, service)| ((unit.clone(), id.clone()), service))
        });
        let listed = cluster.services.iter().map(|(copy, service)| (copy.clone(), service));
        let is_local = |((unit, _), _): &(CopyKey, &String)| {
            !cluster.copies.contains_key(unit) && !cluster.units.contains_key(unit)
        };
        let mut local: BTreeMap<CopyKey, &String> = withheld.chain(listed).filter(is_local).collect_map();
        for adopted in &cluster.adopted {
            local.remove(&(adopted.unit.clone(), adopted.machine.clone()));
        }
        for ((unit, id), service) in local {
            let is_in_service = !cluster.is_going_down(&id);
            let role = if is_in_service { CopyRole::Stays } else { CopyRole::OnItsWay };
            let copy = ServiceCopy {
                unit,
                machine: Some(id),
                role,
                is_in_service,
                can_stand_in: is_in_service,
                port: PortState::Open,
                state: REBOOTS,
                kind: CopyKind::Observed,
            };
            self.add(cluster, ServiceName::Heartbeat(service.clone()), copy);
        }
    }
}

const REBOOTS: &str = "waits for the reboot of its machine";

fn global_copies(cluster: &ClusterView, unit: &UnitName, record: &UnitRecord) -> Vec<ServiceCopy> {
    let copies = cluster.global_assignments(unit).filter_map(|(id, assignment)| {
        cluster_copy(cluster, (unit, record), id, assignment.conditions.as_deref())
    });
    // A copy on a machine that no longer qualifies serves until it has its permit.
    let is_leaving = |id: &&MachineId| {
        cluster.assignment(id, unit).is_some_and(|assigned| assigned.desired == DesiredUnitState::Inactive)
    };
    let leaving = cluster.copies.get(unit).into_iter().flat_map(BTreeMap::keys).filter(is_leaving);
    let leaving = leaving
        .filter_map(|id| cluster_copy(cluster, (unit, record), id, None))
        .filter(|copy| copy.is_in_service);
    copies.chain(leaving.map(|copy| ServiceCopy { role: CopyRole::HandsOver, ..copy })).collect()
}

fn placed_copies(cluster: &ClusterView, unit: &UnitName, record: &UnitRecord) -> Vec<ServiceCopy> {
    let unplaced = |role, state| ServiceCopy {
        unit: unit.clone(),
        machine: None,
        role,
        is_in_service: false,
        can_stand_in: false,
        port: PortState::Open,
        state,
        kind: CopyKind::Placed,
    };
    let Some(placement) = cluster.placements.get(unit) else {
        return vec![unplaced(CopyRole::OnItsWay, "is not placed yet")];
    };
    if cluster.is_finished(unit) {
        return Vec::new();
    }
    let copy_on = |id: &MachineId| cluster_copy(cluster, (unit, record), id, placement.conditions.as_deref());
    let preempted_on = placement.preempted.as_ref().map(|preemption| &preemption.machine);
    let mut copies = Vec::new();
    for (id, status) in cluster.copies.get(unit).into_iter().flatten() {
        let is_old_copy = placement.machine.as_ref() != Some(id);
        match copy_on(id).filter(|_| is_old_copy) {
            // The successor cannot start before this copy has stopped.
            Some(copy) if placement.machine.is_some() && !record.may_overlap() => {
                let copy = ServiceCopy { role: CopyRole::OnItsWay, state: "is about to move", ..copy };
                copies.extend(status.is_in_service().then_some(copy))
            }
            Some(copy) if preempted_on == Some(id) => copies
                .extend(status.is_in_service().then_some(ServiceCopy { role: CopyRole::HandsOver, ..copy })),
            Some(copy) if placement.machine.is_none() => {
                copies.extend(status.health.is_active().then_some(copy))
            }
            Some(copy) => copies.push(ServiceCopy { role: CopyRole::HandsOver, ..copy }),
            None => {}
        }
    }
    let is_assigned_to =
        |id: &MachineId| cluster.assignments.get(id).is_some_and(|units| units.contains_key(unit));
    match &placement.machine {
        Some(_) if !record.may_overlap() && !copies.is_empty() => {}
        Some(id) => copies.extend(copy_on(id)),
        None if preempted_on.is_some() && may_get_room(cluster, unit) => {
            copies.push(unplaced(CopyRole::OnItsWay, "was preempted, and waits for a rebooting machine"))
        }
        // The operator's priorities have left no room for the unit.
        None if preempted_on.is_some() || !copies.is_empty() => {}
        None if cluster.rebooting.iter().any(is_assigned_to) => {
            copies.push(unplaced(CopyRole::OnItsWay, REBOOTS))
        }
        None => copies.push(unplaced(CopyRole::Broken, "is pending")),
    }
    copies
}

/// Returns whether a machine that may have room for `unit` will accept units again. A reboot that may itself have to wait for
/// the unit does not count: one that waits at the gate, or whose machine has a sibling.
fn may_get_room(cluster: &ClusterView, unit: &UnitName) -> bool {
    let has_sibling = |id: &MachineId| {
        cluster
            .services
            .keys()
            .any(|(other, on)| on == id && other != unit && other.prefix() == unit.prefix())
    };
    let waits = |id: &MachineId| cluster.withdrawals.get(id).is_some_and(|record| record.waits_for.is_some());
    cluster.rebooting.iter().any(|id| !waits(id) && !has_sibling(id))
}

/// Returns whether the copy's assignment may stop it without a permit.
fn may_stop_unasked(cluster: &ClusterView, unit: &UnitName, id: &MachineId) -> bool {
    // The return of a changed unit is itself a stop that waits for a permit.
    let has_returned =
        cluster.placements.get(unit).is_some_and(|placement| placement.machine.as_ref() == Some(id));
    cluster.assignment(id, unit).is_some_and(|assigned| {
        !assigned.ask
            && (assigned.desired != DesiredUnitState::Launched
                || assigned.moved_to.is_some() && !has_returned
                || cluster.outdated_files.contains(&(unit.clone(), id.clone())))
    })
}

/// Returns whether a copy of a started unit is idle on purpose, as a standby is.
pub(super) fn is_copy_idle_on_purpose(
    record: &UnitRecord,
    status: CopyStatus,
    conditions: Option<&ConditionState>,
) -> bool {
    let has_run_while =
        record.options.conditions.as_ref().is_some_and(|options| !options.run_while.is_empty());
    // If a replica or a global copy waits for a key, the others would not start again either.
    let may_stand_by = has_run_while || record.options.replicas.is_none() && !record.options.global;
    let wait = conditions.filter(|state| state.stopped).and_then(|state| state.waits_for.as_ref());
    status.health == Health::Finished
        // The start check of an `OnPartition=stop` unit is a condition too, and is repeated.
        || status.is_skipped && record.on_partition != PartitionPolicy::Stop
        || may_stand_by && wait.is_some_and(|wait| wait.kind == WaitKind::Idle)
}

/// Returns `None` if the copy rests.
fn cluster_copy(
    cluster: &ClusterView,
    (unit, record): (&UnitName, &UnitRecord),
    id: &MachineId,
    conditions: Option<&ConditionState>,
) -> Option<ServiceCopy> {
    use CopyRole::{Broken, OnItsWay, Stays};
    let status = cluster.copy(unit, id);
    let wait = conditions.and_then(|state| state.waits_for.as_ref());
    // The copy of a pending unit gets no new assignment until the gate admits its placement.
    let awaits_placement = cluster.placements.get(unit).is_some_and(|placed| placed.machine.is_none())
        && cluster
            .assignment(id, unit)
            .is_some_and(|assigned| assigned.desired == DesiredUnitState::Launched)
        && !cluster.outdated_files.contains(&(unit.clone(), id.clone()));
    // A machine that reports an error may never catch up, and neither may a copy that waits for a condition.
    let will_restart = status.lag.any() && !status.has_error && wait.is_none() && !awaits_placement;
    let described = |role| (role, status.health.description());
    let (role, state) = match status.health {
        _ if is_copy_idle_on_purpose(record, status, conditions) => return None,
        _ if cluster.is_stopped_for_transfer(unit) => (OnItsWay, "is moving with its data"),
        _ if cluster.is_going_down(id) => (OnItsWay, REBOOTS),
        _ if conditions.is_some_and(|state| state.stopped) => {
            let ends_soon = wait.is_none_or(|wait| wait.kind == WaitKind::Transient);
            (if ends_soon { OnItsWay } else { Broken }, "waits for a condition")
        }
        _ if status.is_withdrawn && status.has_error => (Broken, "cannot start its new version"),
        health if health.is_active() && (status.is_withdrawn || will_restart) => {
            let is_certain = status.is_withdrawn || status.lag.file || status.lag.placement;
            (
                OnItsWay,
                if is_certain { "is about to restart" } else { "has not confirmed the latest request" },
            )
        }
        Health::Serving { .. } => described(Stays),
        Health::Starting(_) | Health::Down(DownCause::Stopping) => described(OnItsWay),
        Health::Down(_) if will_restart => (OnItsWay, "is starting"),
        Health::Down(DownCause::Inactive) | Health::Unknown if cluster.rebooting.contains(id) => {
            (OnItsWay, REBOOTS)
        }
        Health::Unknown if cluster.machines.contains_key(id) || !cluster.may_declare_dead => {
            described(OnItsWay)
        }
        Health::Unknown => (Broken, "is unreachable"),
        Health::Down(_) | Health::Unhealthy | Health::Finished => described(Broken),
    };
    let kind = if record.options.global { CopyKind::Global } else { CopyKind::Placed };
    Some(ServiceCopy {
        unit: unit.clone(),
        machine: Some(id.clone()),
        role,
        is_in_service: status.is_in_service(),
        can_stand_in: status.is_in_service()
            && !cluster.is_going_down(id)
            && !may_stop_unasked(cluster, unit, id),
        port: status.port,
        state,
        kind,
    })
}

fn adopted_copy(cluster: &ClusterView, adopted: &AdoptedUnit) -> ServiceCopy {
    let (unit, id) = (&adopted.unit, &adopted.machine);
    let is_in_service = adopted.is_healthy() && !cluster.is_going_down(id);
    let is_starting = match &adopted.report {
        Some(report) => report.state.active.is_starting(),
        None => cluster.machines.contains_key(id),
    };
    let (role, state) = match is_in_service {
        true => (CopyRole::Stays, "is healthy"),
        false if cluster.rebooting.contains(id) => (CopyRole::OnItsWay, REBOOTS),
        false if is_starting => (CopyRole::OnItsWay, "is starting"),
        false if adopted.report.as_ref().is_some_and(|report| report.state.active.is_failed()) => {
            (CopyRole::Broken, "has failed")
        }
        false => (CopyRole::MayStandBy, "is not healthy"),
    };
    ServiceCopy {
        unit: unit.clone(),
        machine: Some(id.clone()),
        role,
        is_in_service,
        can_stand_in: is_in_service,
        port: adopted
            .report
            .as_ref()
            .map_or(PortState::Open, |report| PortState::new(&report.state, report.port_closed)),
        state,
        kind: CopyKind::Observed,
    }
}
