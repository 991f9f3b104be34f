//! Tells whether the new copies of a started unit have passed their first health check, or have survived their start.

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::view::conditions::condition_state;
use muster_cluster::view::job_status::is_job;
use muster_cluster::{ClusterView, DownCause, Health, PortState, StartStage};
use muster_model::records::unit::DesiredUnitState;
use muster_model::replicas;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Readiness {
    Ready {
        pid: Option<u32>,
    },
    /// The first process is within its start period, after which its agent decides.
    WarmingUp(String),
    Pending(String),
    Failed(String),
}

/// Judges the copies of a unit or template whose process has started since `before`, and that should run.
pub fn new_copies(
    before: &ClusterView,
    view: &ClusterView,
    owner: &UnitName,
) -> Vec<((UnitName, MachineId), Readiness)> {
    let mut copies = Vec::new();
    for unit in replicas::copies(owner, view.units.get(owner), |unit| view.is_stored(unit)) {
        let Some(record) = view.units.get(&unit) else { continue };
        if record.desired != DesiredUnitState::Launched || is_job(view, &unit) {
            continue;
        }
        let machines = match record.options.global {
            true => Vec::from_iter(view.assigned_machines(&unit)),
            false => Vec::from_iter(view.placed_on(&unit)),
        };
        for id in machines.into_iter().filter(|id| view.machines.contains_key(*id)) {
            let [old, new] = [before, view].map(|view| view.state(&unit, id)?.main_pid);
            let status = view.snapshot.copy_status(&unit, id, Some(record));
            let is_unchanged = old.is_some() && old == new && !status.lag.any();
            if !is_unchanged
                && !status.is_skipped
                && condition_state(view, &unit, id).is_none_or(|state| state.waits_for.is_none())
            {
                let readiness = match record.options.has_health_check {
                    true => readiness(view, &unit, id),
                    false => survival(before, view, &unit, id),
                };
                copies.push(((unit.clone(), id.clone()), readiness));
            }
        }
    }
    copies
}

fn survival(before: &ClusterView, view: &ClusterView, unit: &UnitName, id: &MachineId) -> Readiness {
    let restarts_before = before.state(unit, id).map(|state| state.restarts);
    let has_exited = view.state(unit, id).is_some_and(|state| {
        state.restarts > 0 && restarts_before != Some(state.restarts) || Health::of_report(state).has_failed()
    });
    match has_exited {
        true => Readiness::Failed(format!("has exited right after its start on {}", view.machine_name(id))),
        false => Readiness::Ready { pid: None },
    }
}

fn readiness(view: &ClusterView, unit: &UnitName, id: &MachineId) -> Readiness {
    let status = view.snapshot.copy_status(unit, id, view.units.get(unit));
    let state = view.state(unit, id);
    let check =
        state.and_then(|state| state.failing_check.as_ref()).map(|check| format!(": {}", check.error));
    let error = state.filter(|state| !state.error.is_empty()).map(|state| format!(": {}", state.error));
    let text = format!(
        "{} on {}{}",
        status.health.description(),
        view.machine_name(id),
        check.or(error).unwrap_or_default()
    );
    let is_retried = state.is_some_and(|state| state.crash_loop.is_some())
        || view.placements.get(unit).is_some_and(|placement| placement.is_retry);
    match status.health {
        _ if status.lag.any() => {
            Readiness::Pending(format!("has not been updated on {}", view.machine_name(id)))
        }
        Health::Serving { .. } if status.port != PortState::Open => {
            let address = state.and_then(|state| state.refusing_address);
            let advice = address.map(|address| {
                format!(" at {address}; compare Port= with where it listens, or set ProbePort=no if that is intended")
            });
            let (fault, machine) = (status.port.description(), view.machine_name(id));
            Readiness::Pending(format!("{fault} on {machine}{}", advice.unwrap_or_default()))
        }
        Health::Serving { pid } => Readiness::Ready { pid },
        Health::Finished => Readiness::Ready { pid: None },
        Health::Starting(StartStage::WarmingUp) if !is_retried => Readiness::WarmingUp(text),
        Health::Down(DownCause::Failed) if crate::progress::will_retry(view, unit) => {
            Readiness::Pending(text)
        }
        Health::Down(DownCause::Inactive) if state.is_some_and(|state| !state.stopped_with.is_empty()) => {
            Readiness::Pending(text)
        }
        Health::Unhealthy | Health::Down(DownCause::Failed | DownCause::Refused | DownCause::Inactive) => {
            Readiness::Failed(text)
        }
        Health::Starting(_) | Health::Down(_) | Health::Unknown => Readiness::Pending(text),
    }
}
