//! The budget that every service with two or more copies has: one copy keeps serving.
//!
//! This budget needs no slots, because the scheduler gives all permits and admits all reboots. Planners also ask the
//! [`ServiceGate`], so that they begin no step that would have to wait.
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::{ClusterView, CopyKey, PortState};
use muster_model::groups::with_dependents;
use muster_model::records::budget::MaxUnavailable;
use muster_model::withdrawal::{LastCopyWait, PlannedStepKind};

use super::services::{CopyKind, CopyRole, ServiceCopy, ServiceName, Services};
use crate::placement::planner::homes::hostname;

/// A step that takes copies out of service.
#[derive(Clone, Debug)]
pub struct PlannedStep {
    pub kind: PlannedStepKind,
    pub copies: BTreeSet<(UnitName, MachineId)>,
    /// An operator has asked for exactly this step, so it waits only for copies that are on their way.
    pub is_ordered: bool,
}

impl PlannedStep {
    /// Returns a step, timed by Muster, that stops all copies of `units`. systemd stops the units that require them too.
    pub fn of_units<'a>(
        cluster: &ClusterView,
        kind: PlannedStepKind,
        units: impl IntoIterator<Item = &'a UnitName>,
    ) -> Self {
        let stopped = with_dependents(&cluster.units, units.into_iter().cloned());
        let copies = stopped.iter().flat_map(|unit| {
            cluster.copies.get(unit).into_iter().flatten().map(move |(id, _)| (unit.clone(), id.clone()))
        });
        Self { kind, copies: copies.collect(), is_ordered: false }
    }
}

/// Admits the planned steps of one scheduling round.
#[derive(Debug, Default)]
pub struct ServiceGate {
    /// Computed on first use, because most rounds have no step to check.
    services: OnceCell<Services>,
    /// The units that have a copy on each machine, computed likewise.
    units_by_machine: OnceCell<BTreeMap<MachineId, Vec<UnitName>>>,
    /// The copies that the steps of this round stop.
    pub(super) leaving: BTreeSet<CopyKey>,
    /// Machines on which a command of `muster run` or a reboot of this round may stop any copy.
    busy_machines: BTreeSet<MachineId>,
    /// The steps that this round has refused, apart from reboots and runs, by the unit of the last serving copy.
    pub(crate) waits: BTreeMap<UnitName, LastCopyWait>,
}

/// A serving copy that a step stops.
pub(super) struct StoppingCopy<'a> {
    pub key: &'a CopyKey,
    pub service: &'a ServiceName,
    /// The copy stops because its successor on another machine serves.
    pub hands_over: bool,
}

impl StoppingCopy<'_> {
    /// The copies of a placed unit count as one, and a successor may be unable to start until this copy has stopped.
    pub(super) fn can_wait_for(&self, other: &ServiceCopy) -> bool {
        other.unit != self.key.0 || other.kind != CopyKind::Placed || self.hands_over
    }
}

impl ServiceGate {
    /// Returns what `step` must wait for, if anything.
    pub fn check(&self, cluster: &ClusterView, step: &PlannedStep) -> Option<LastCopyWait> {
        let waits = step.copies.iter().filter_map(|key| {
            let (service, port) = self.services(cluster).of_serving_copy(key)?;
            // Do not rely on a copy that is going to ask for a permit, so as not to hold that one up.
            let role_of = |copy: &ServiceCopy| self.role_beside(copy, copy.role == CopyRole::Stays, *port);
            self.stand_in(cluster, step, &StoppingCopy { key, service, hands_over: false }, role_of).err()
        });
        waits.min_by_key(|wait| !wait.is_broken)
    }

    /// Like [`Self::check`], and records the wait. The caller must [`commit`](Self::commit) the step if it takes it.
    pub(crate) fn allows(&mut self, cluster: &ClusterView, step: &PlannedStep) -> bool {
        let Some(wait) = self.check(cluster, step) else { return true };
        self.waits.insert(wait.unit.clone(), wait);
        false
    }

    pub(crate) fn commit(&mut self, step: PlannedStep) {
        self.leaving.extend(step.copies);
    }

    /// Must be called when the round has changed placements, which decide whether a copy is on its way.
    pub(crate) fn forget_services(&mut self) {
        self.services.take();
    }

    pub(crate) fn commit_machine(&mut self, id: &MachineId) {
        self.busy_machines.insert(id.clone());
    }

    /// Returns whether a step may wait for a heartbeat, so that each one needs another round.
    pub(crate) fn has_waits(&self, cluster: &ClusterView) -> bool {
        !self.waits.is_empty() || !cluster.leaving_discovery.is_empty()
    }

    /// Returns a step, timed by Muster, that stops everything on a machine.
    pub fn machine_step(&self, cluster: &ClusterView, kind: PlannedStepKind, id: &MachineId) -> PlannedStep {
        let units_by_machine = self.units_by_machine.get_or_init(|| {
            let serving = self.services(cluster).serving_copies().map(|(unit, id)| (unit, id));
            let others =
                cluster.copies.iter().flat_map(|(unit, copies)| copies.keys().map(move |id| (unit, id)));
            let mut units = BTreeMap::<_, Vec<_>>::new();
            serving
                .chain(others)
                .for_each(|(unit, id)| units.entry(id.clone()).or_default().push(unit.clone()));
            units
        });
        let copies = units_by_machine.get(id).into_iter().flatten().map(|unit| (unit.clone(), id.clone()));
        PlannedStep { kind, copies: copies.collect(), is_ordered: false }
    }

    pub(super) fn services(&self, cluster: &ClusterView) -> &Services {
        self.services.get_or_init(|| Services::new(cluster))
    }

    /// Returns the copy that keeps the service of `last` serving during `step`, or `None` if the step needs none.
    pub(super) fn stand_in(
        &self,
        cluster: &ClusterView,
        step: &PlannedStep,
        last: &StoppingCopy<'_>,
        role_of: impl Fn(&ServiceCopy) -> (CopyRole, &'static str),
    ) -> Result<Option<CopyKey>, LastCopyWait> {
        let (service, waits_for_repair) = match last.service {
            ServiceName::Heartbeat(service) => (service.clone(), !step.is_ordered),
            ServiceName::Template(template) if step.kind == PlannedStepKind::Move => {
                (template.to_string(), false)
            }
            ServiceName::Template(_) => return Ok(None),
        };
        let copies = self.services(cluster).copies(last.service);
        let others = copies.iter().filter(|copy| !copy.key().is_some_and(|key| step.copies.contains(&key)));
        let find = |role| others.clone().find(|copy| role_of(copy).0 == role);
        if let Some(stand_in) = find(CopyRole::Stays) {
            return Ok(stand_in.key());
        }
        let is_second_copy =
            |copy: &ServiceCopy| last.can_wait_for(copy) && copy.key().as_ref() != Some(last.key);
        let awaited =
            find(CopyRole::OnItsWay).or_else(|| find(CopyRole::Broken).filter(|_| waits_for_repair));
        let Some(awaited) =
            awaited.filter(|_| copies.iter().any(is_second_copy) && !accepts_outage(cluster, &last.key.0))
        else {
            return Ok(None);
        };
        let place =
            awaited.machine.as_ref().map(|id| format!("on {}, ", hostname(cluster, id))).unwrap_or_default();
        let (role, state) = role_of(awaited);
        Err(LastCopyWait {
            step: step.kind,
            service,
            unit: last.key.0.clone(),
            awaited: awaited.unit.clone(),
            state: if place.is_empty() { format!("(it {state})") } else { format!("{place}which {state}") },
            is_broken: role == CopyRole::Broken,
        })
    }

    /// Returns [`CopyRole::Stays`] if `copy` can stand in for one whose port is `last_port`, and else why it cannot.
    pub(super) fn role_beside(
        &self,
        copy: &ServiceCopy,
        is_candidate: bool,
        last_port: PortState,
    ) -> (CopyRole, &'static str) {
        let Some(key) = copy.key().filter(|_| is_candidate) else {
            return (if copy.role == CopyRole::Stays { CopyRole::OnItsWay } else { copy.role }, copy.state);
        };
        match copy.port {
            _ if self.busy_machines.contains(&key.1) || self.leaving.contains(&key) => {
                (CopyRole::OnItsWay, "is in a planned step")
            }
            port if port.can_replace(last_port) => (CopyRole::Stays, copy.state),
            port @ PortState::Refusing => (CopyRole::Broken, port.description()),
            port => (CopyRole::OnItsWay, port.description()),
        }
    }
}

/// Returns whether a budget of 100% covers `unit`, by which an operator lifts the built-in one.
fn accepts_outage(cluster: &ClusterView, unit: &UnitName) -> bool {
    let named = cluster.units.get(unit).map_or(&[][..], |record| &record.options.budgets);
    cluster.budgets.iter().flatten().any(|(name, budget)| {
        budget.max_unavailable == MaxUnavailable::Percent(100)
            && (named.contains(name) || budget.unit_patterns().matches(unit))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::tests::cluster;

    /// The keys that differ from a cluster in which `web@1` serves on m1 and `web@2` on m2. `null` deletes a key.
    type Differences = Vec<(&'static str, Value)>;

    const OTHER_STATE: &str = "machines/m2/units/web@2.service";
    const OTHER_HEARTBEAT: &str = "machines/m2/beats/web@2.service";

    fn state(active: &str) -> Value {
        json!({"load": "loaded", "active": active, "sub": "", "hash": "h", "generation": 7, "request": 1})
    }

    fn record(options: Value) -> Value {
        json!({"hash": "h", "options": options, "desired": "launched", "generation": 1})
    }

    fn placement(machine: Value) -> Value {
        json!({"machine": machine, "generation": 7, "reason": "", "since": ""})
    }

    fn step_of(cluster: &ClusterView, unit: &str) -> PlannedStep {
        PlannedStep::of_units(cluster, PlannedStepKind::Update, [&unit.parse().unwrap()])
    }

    #[test]
    fn a_reboot_that_drains_waits_only_for_the_copies_that_cannot_hand_over() {
        let waits = |options: Value, drains| {
            let broken = vec![(OTHER_STATE, state("failed")), (OTHER_HEARTBEAT, Value::Null)];
            let cluster = cluster(&[broken, vec![("units/web@1.service", record(options))]].concat());
            ServiceGate::default().reboot_wait(&cluster, &"m1".parse().unwrap(), drains).is_some()
        };
        assert!(waits(json!({"heartbeat": true}), false));
        assert!(!waits(json!({"heartbeat": true}), true));
        assert!(waits(json!({"heartbeat": true, "sticky": true}), true));
    }

    /// Returns whether stopping `web@1` waits for a repair, or `None` if it need not wait.
    fn wait(differences: &Differences, is_ordered: bool) -> Option<bool> {
        let cluster = cluster(differences);
        ServiceGate::default()
            .check(&cluster, &PlannedStep { is_ordered, ..step_of(&cluster, "web@1.service") })
            .map(|wait| wait.is_broken)
    }

    fn down(more: Differences) -> Differences {
        [vec![(OTHER_STATE, Value::Null), (OTHER_HEARTBEAT, Value::Null)], more].concat()
    }

    fn reboot(phase: &str) -> (&'static str, Value) {
        let record = json!({"since": "2030-01-01T00:00:00Z", "boot_id": "b", "reason": "", "phase": phase, "leaves_discovery": true});
        ("reboot/default/holders/m2", record)
    }

    #[test]
    fn every_step_waits_for_a_copy_that_is_on_its_way() {
        let mut withdrawn = state("active");
        withdrawn["withdrawn"] = json!(true);
        for differences in [
            down(vec![]),
            down(vec![(OTHER_STATE, state("active"))]),
            down(vec![("schedule/web@2.service", Value::Null)]),
            down(vec![
                ("machines/m2/info", Value::Null),
                ("schedule/web@2.service", placement(Value::Null)),
                reboot("checking"),
            ]),
            vec![(OTHER_STATE, withdrawn)],
            vec![(
                "schedule/web@2.service",
                json!({"machine": "m2", "generation": 8, "reason": "", "since": ""}),
            )],
            vec![reboot("leaving")],
            vec![reboot("draining"), ("assignments/m2/withdrawn", json!({"boot_id": "b"}))],
        ] {
            assert_eq!(
                [false, true].map(|is_ordered| wait(&differences, is_ordered)),
                [Some(false); 2],
                "{differences:?}"
            );
        }
    }

    #[test]
    fn only_a_step_that_muster_has_timed_waits_for_a_broken_copy() {
        for differences in [
            down(vec![(OTHER_STATE, state("failed"))]),
            down(vec![("machines/m2/info", Value::Null)]),
            down(vec![("schedule/web@2.service", placement(Value::Null))]),
        ] {
            assert_eq!(
                [false, true].map(|is_ordered| wait(&differences, is_ordered)),
                [Some(true), None],
                "{differences:?}"
            );
            let lifted = [
                differences,
                vec![("budgets/all", json!({"units": ["web@1.service"], "max_unavailable": "100%"}))],
            ]
            .concat();
            assert_eq!(wait(&lifted, false), None);
        }
    }

    #[test]
    fn a_step_goes_on_if_another_copy_stays_or_there_is_none() {
        let mut standby = placement(json!("m2"));
        standby["conditions"] = json!({"stopped": true, "waits_for": {"kind": "idle", "reason": "", "since": "2030-01-01T00:00:00Z", "request": 1}});
        let options = muster_model::options::UnitOptions::parse(
            &"web@2.service".parse().unwrap(),
            "[X-Muster]\nHeartbeat=yes\nRunWhile=key:/a",
        );
        for differences in [
            vec![],
            vec![reboot("draining")],
            down(vec![("units/web@2.service", Value::Null)]),
            down(vec![
                ("units/web@2.service", record(json!(options.unwrap()))),
                ("schedule/web@2.service", standby),
            ]),
            down(vec![("machines/m1/beats/web@1.service", Value::Null)]),
        ] {
            assert_eq!(wait(&differences, false), None, "{differences:?}");
        }
    }

    #[test]
    fn an_adopted_copy_is_awaited_only_if_it_is_on_its_way_or_broken() {
        let wait_for = |report: Value| {
            let unit = [
                ("units/web@2.service", Value::Null),
                ("settings/adopted/m2/web.service", json!({"since": "2030-01-01T00:00:00Z"})),
            ];
            let mut cluster =
                cluster(&down([&unit[..], &[("machines/m2/adopted/web.service", report.clone())]].concat()));
            cluster.adopted[0].report = serde_json::from_value(report).ok();
            ServiceGate::default()
                .check(&cluster, &step_of(&cluster, "web@1.service"))
                .map(|wait| wait.is_broken)
        };
        let mut report = json!({"state": state("active"), "healthy": true, "agent_since": ""});
        assert_eq!(wait_for(report.clone()), None);
        report["port_closed"] = json!(true);
        assert_eq!(wait_for(report.clone()), Some(false));
        report["state"]["refusing_address"] = json!("10.0.0.2:80");
        assert_eq!(wait_for(report), Some(true));
        let adopted = |active| wait_for(json!({"state": state(active), "healthy": false, "agent_since": ""}));
        assert_eq!(
            ["activating", "active", "inactive", "failed"].map(adopted),
            [Some(false), None, None, Some(true)]
        );
    }

    #[test]
    fn the_steps_of_one_round_take_turns() {
        let (cluster, mut gate) = (cluster(&[]), ServiceGate::default());
        gate.commit(step_of(&cluster, "web@1.service"));
        assert!(!gate.allows(&cluster, &step_of(&cluster, "web@2.service")));
        let reason = gate.waits.into_values().next().unwrap().reason();
        assert_eq!(
            reason,
            "web@1.service on m1, which is in a planned step, because web@2.service is the last serving copy of web"
        );
    }

    #[test]
    fn a_step_of_a_required_unit_waits_for_the_service_that_stops_with_it() {
        for (tie, is_global) in [("requires", false), ("part_of", false), ("requires", true)] {
            let mut cluster = cluster(&[
                ("units/proxy.service", record(json!({"global": is_global}))),
                ("units/web@1.service", record(json!({"heartbeat": true, "ties": {tie: ["proxy.service"]}}))),
                (OTHER_STATE, state("failed")),
                (OTHER_HEARTBEAT, Value::Null),
            ]);
            muster_model::groups::link_units(&mut cluster.units);
            let wait = ServiceGate::default().check(&cluster, &step_of(&cluster, "proxy.service"));
            assert!(wait.is_some(), "{tie} {is_global}");
        }
    }

    #[test]
    fn a_copy_that_refuses_clients_stands_in_only_for_another_such_copy() {
        let closed =
            json!({"since": "2030-01-01T00:00:00Z", "ttl": 10, "source": "agent", "port_closed": true});
        assert_eq!(wait(&vec![(OTHER_HEARTBEAT, closed)], false), Some(false));
        let mut refusing = state("active");
        refusing["refusing_address"] = json!("10.0.0.2:80");
        let mut differences = vec![(OTHER_STATE, refusing.clone())];
        assert_eq!(wait(&differences, false), Some(true));
        differences.push(("machines/m1/units/web@1.service", refusing));
        assert_eq!(wait(&differences, false), None);
    }
}
