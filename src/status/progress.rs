//! Derives the progress of a unit request from the cluster state.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_cluster::AwaitedUnitState;
use muster_cluster::ClusterView;
use muster_cluster::view::conditions::wait_after_request;
use muster_cluster::view::job_status::{is_job, job_start_text, job_state};
use muster_model::ActiveState;
use muster_model::homes::is_wait_for_data;
use muster_model::records::conditions::WaitKind;
use muster_model::records::unit::{DesiredUnitState, UnitJobType, UnitState};
use muster_model::unitfile::trigger::parse_missing_target;

use crate::logs::is_from_podman;

/// Length of a `MachineOf=` chain that is followed. The limit also ends a cycle.
const MAX_TARGET_DEPTH: usize = 4;

/// Status of an operation on a unit, such as a start or stop, that a command is waiting for. Each variant holds a
/// message for the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UnitOperationStatus {
    Reached(String),
    Pending(String),
    /// The unit failed and the scheduler will retry it.
    Retrying(String),
    /// The unit cannot be placed on any machine until the cluster changes.
    Blocked(String),
    Failed(String),
}

use UnitOperationStatus::{Blocked, Failed, Pending, Reached, Retrying};

pub fn unit_operation_status(
    view: &ClusterView,
    unit: &UnitName,
    goal: AwaitedUnitState,
) -> UnitOperationStatus {
    if let Some(progress) = combined_replica_status(view, unit, goal) {
        return progress;
    }
    let is_replica = unit.template().is_some() && view.units.contains_key(unit) && !view.is_stored(unit);
    match goal {
        AwaitedUnitState::Removed(_) if is_replica => {
            Reached("now managed as a replica of its template".into())
        }
        AwaitedUnitState::Removed(_)
            if view.units.get(unit).is_some_and(|record| record.desired > DesiredUnitState::Inactive)
                && view.timers_by_service.contains_key(unit) =>
        {
            Reached("stays loaded while its timer is loaded".into())
        }
        AwaitedUnitState::Removed(_) if view.is_loaded_handler(unit) => {
            Reached("stays loaded beside the units whose handler it is".into())
        }
        AwaitedUnitState::Started(generation) => match wait_after_request(view, unit, generation) {
            Some((WaitKind::Transient, text)) => Pending(text),
            Some((WaitKind::Error, text)) => Failed(text),
            Some((_, text)) => Reached(text),
            None => unit_start_status(view, unit, generation),
        },
        AwaitedUnitState::Loaded(generation) => unit_load_status(view, unit, generation),
        AwaitedUnitState::Stopped(generation) => unit_stop_status(view, unit, generation),
        AwaitedUnitState::Removed(label) => match view.states_of(unit).next() {
            Some((id, state)) => {
                Pending(format!("being removed from {}{}", view.machine_name(id), error_suffix(state)))
            }
            None => match view.assigned_machines(unit).next() {
                Some(id) => Pending(pending_removal_message(view, unit, id)),
                None => Reached(label.into()),
            },
        },
    }
}

/// Combines the statuses of a template's replicas into one, such as "2 of 3 active". `goal` is the state that the
/// command waits for. Returns `None` if `template` is not a template, or if `goal` is removal and all replicas are
/// gone.
fn combined_replica_status(
    view: &ClusterView,
    template: &UnitName,
    goal: AwaitedUnitState,
) -> Option<UnitOperationStatus> {
    let is_instance = |unit: &&UnitName| unit.template().as_ref() == Some(template);
    // Skip explicitly created instances, which have their own records.
    let instances: BTreeSet<&UnitName> = match goal {
        _ if !template.is_template() => return None,
        AwaitedUnitState::Removed(_) => {
            let remaining = view
                .reported_by
                .keys()
                .chain(view.snapshot.assignments.names().map(|(unit, _)| unit))
                .filter(is_instance);
            remaining.filter(|unit| !view.units.contains_key(*unit)).collect()
        }
        _ => view.units.keys().filter(is_instance).filter(|unit| !view.is_stored(unit)).collect(),
    };
    let count = instances.len();
    let waits: Vec<_> =
        instances.iter().filter_map(|unit| Some((*unit, wait_after_request(view, unit, 0)?.1))).collect();
    let (mut reached, mut first_pending) = (0, None);
    for unit in instances {
        match unit_operation_status(view, unit, goal) {
            Reached(_) => reached += 1,
            Pending(text) => drop(first_pending.get_or_insert(format!("{unit} {text}"))),
            Retrying(text) => return Some(Retrying(format!("{unit} {text}"))),
            Blocked(text) => return Some(Blocked(format!("{unit}: {text}"))),
            Failed(text) => return Some(Failed(format!("{unit} {text}"))),
        }
    }
    let label = match goal {
        AwaitedUnitState::Started(_) => "active",
        AwaitedUnitState::Loaded(_) => "loaded",
        AwaitedUnitState::Stopped(_) => "inactive",
        AwaitedUnitState::Removed(_) if count == 0 => return None,
        AwaitedUnitState::Removed(label) => label,
    };
    Some(match first_pending {
        Some(text) => Pending(format!("{reached} of {count} {label}; {text}")),
        None => Reached(match waits.first() {
            Some((unit, text)) => format!("{} of {count} {label}; {unit} {text}", count - waits.len()),
            None => format!("{count} {label}"),
        }),
    })
}

fn unit_start_status(view: &ClusterView, unit: &UnitName, generation: u64) -> UnitOperationStatus {
    let is_reload = match view.units.get(unit) {
        Some(record) if record.desired != DesiredUnitState::Launched => {
            return Failed(format!("another client changed the desired state to {}", record.desired));
        }
        Some(record) if record.options.global => return global_unit_start_status(view, unit, generation),
        Some(_) if is_job(view, unit) => return job_start_status(view, unit, generation),
        Some(record) => record.job_type == UnitJobType::Reload,
        None => return Failed("destroyed by another client".into()),
    };
    let (name, state) = match unit_state_at_generation(view, unit, generation) {
        Ok(reported) => reported,
        Err(progress) => return progress,
    };
    if let Some(target) = missing_trigger_target(view, unit, state) {
        return Pending(format!("waiting for {target} on {name}"));
    }
    let (active, sub) = (&state.active, &state.sub);
    match active {
        _ if active.is_running() && is_reload && !state.error.is_empty() => {
            Failed(format!("{active} ({sub}) on {name}, but the reload failed: {}", state.error))
        }
        _ if active.is_running() => Reached(format!("active ({sub}) on {name}")),
        ActiveState::Activating | ActiveState::Deactivating => Pending(format!("{active} ({sub}) on {name}")),
        _ if !state.error.is_empty() => Failed(format!("{active} on {name}: {}", state.error)),
        ActiveState::Inactive if state.finished => Reached(format!("finished on {name}")),
        ActiveState::Inactive if state.result != "success" && !state.result.is_empty() => {
            Failed(format!("inactive on {name}: {}", state.result))
        }
        ActiveState::Inactive => Reached(format!("started and exited on {name}")),
        _ if will_retry(view, unit) => {
            Retrying(format!("{active} on {name}, will be retried: {}", failure_text(state)))
        }
        _ => Failed(format!("{active} on {name}: {}", failure_text(state))),
    }
}

/// Returns the status of `muster unit start` for a scheduled job. Normally the job's machine must first acknowledge
/// version `generation` of the unit record. That check is skipped during a run, because the machine acknowledges only
/// after the run ends.
fn job_start_status(view: &ClusterView, unit: &UnitName, generation: u64) -> UnitOperationStatus {
    if job_state(view, unit).is_none_or(|job| job.current.is_none())
        && let Err(progress) = unit_state_at_generation(view, unit, generation)
    {
        return progress;
    }
    match job_start_text(view, unit) {
        Some(Ok(text)) => Reached(text),
        Some(Err(problem)) => Failed(problem),
        None => Pending("waiting for the scheduler".into()),
    }
}

/// Returns the unit whose absence keeps `trigger` from starting. `trigger` is a timer, path or socket unit, and can
/// start only after the unit that it activates is installed on the same machine.
///
/// Returns `None` if no unit is missing, or if the missing unit will never be installed on that machine.
fn missing_trigger_target(view: &ClusterView, trigger: &UnitName, state: &UnitState) -> Option<UnitName> {
    let target = parse_missing_target(&state.error).filter(|_| !state.active.is_running())?;
    let record = view
        .units
        .get(&target)
        .filter(|record| record.desired > DesiredUnitState::Inactive || target.is_template())?;
    let Some(placement) = view.placements.get(&target) else { return Some(target) };
    let is_coming = if placement.machine.as_ref() == view.placed_on(trigger) {
        !matches!(unit_state_at_generation(view, &target, 0), Err(Failed(_) | Blocked(_)))
    } else {
        // A unit with `MachineOf=` is placed up to one scheduling round after its trigger.
        let follows_target =
            view.units.get(trigger).is_some_and(|it| it.options.machine_of.contains(&target));
        record.options.machine_of.contains(trigger) && placement.generation < state.generation
            || follows_target && placement.machine.is_some()
    };
    is_coming.then_some(target)
}

/// Returns whether the scheduler will retry the failed unit.
pub(crate) fn will_retry(view: &ClusterView, unit: &UnitName) -> bool {
    let (Some(record), Some(placement)) = (view.units.get(unit), view.placements.get(unit)) else {
        return false;
    };
    let tries = placement.failures.count_for_generation(record.generation);
    !record.options.on_failure.leaves_unit_failed() && tries < record.options.failure_limit()
}

/// Formats a failed unit's result and last log lines.
fn failure_text(state: &UnitState) -> String {
    let status = match (state.result.as_str(), state.exit_status.filter(|status| *status != 0)) {
        ("exit-code", Some(status)) => format!("exit-code, status {status}"),
        ("signal" | "core-dump", Some(signal)) => format!("{}, signal {signal}", state.result),
        _ => state.result.clone(),
    };
    state
        .log
        .iter()
        .filter(|line| !is_from_podman(line))
        .fold(status, |text, line| format!("{text}\n    {line}"))
}

fn unit_load_status(view: &ClusterView, unit: &UnitName, generation: u64) -> UnitOperationStatus {
    match view.units.get(unit) {
        Some(record) if record.desired == DesiredUnitState::Inactive => {
            return Failed("another client changed the desired state to inactive".into());
        }
        Some(record) if record.options.global => return Reached("loaded on every eligible machine".into()),
        Some(_) => {}
        None => return Failed("destroyed by another client".into()),
    }
    match unit_state_at_generation(view, unit, generation) {
        Ok((name, state)) if !state.error.is_empty() => Failed(format!("on {name}: {}", state.error)),
        Ok((name, _)) => Reached(format!("loaded on {name}")),
        Err(progress) => progress,
    }
}

/// Returns the name of the unit's machine and the unit state that the machine reports. If the machine has not yet
/// processed version `generation` of the unit's record, returns `Err` with the status to show the user.
fn unit_state_at_generation<'a>(
    view: &'a ClusterView,
    unit: &UnitName,
    generation: u64,
) -> Result<(String, &'a UnitState), UnitOperationStatus> {
    let Some(placement) = view.placements.get(unit) else {
        return Err(Pending("waiting to be placed".into()));
    };
    let Some(id) = &placement.machine else {
        let is_processed =
            placement.unit_generation >= generation && !awaits_target(view, unit, MAX_TARGET_DEPTH);
        return Err(if is_processed {
            Blocked(placement.reason.clone())
        } else {
            Pending("waiting to be placed".into())
        });
    };
    let name = view.machine_name(id);
    if !view.machines.contains_key(id) {
        return Err(Pending(format!("placed on {name}, which is unreachable")));
    }
    let Some(state) = view.state(unit, id) else {
        if let Some(other) = view.machine_blocking_start(unit, id) {
            let other = view.machine_name(other);
            return Err(Pending(format!(
                "placed on {name}, pending until it is known to have stopped on {other}"
            )));
        }
        return Err(Pending(format!("placed on {name}")));
    };
    if state.unit_generation < generation || state.generation < placement.generation {
        if state.keeps_previous_version() {
            return Err(Retrying(format!("not updated on {name}, will be retried: {}", state.error)));
        } else if is_wait_for_data(&state.error) && !state.active.is_running() {
            return Err(Retrying(format!("waits on {name}: {}", state.error)));
        }
        return Err(Pending(format!("{} ({}) on {name}{}", state.active, state.sub, error_suffix(state))));
    }
    if state.refused {
        let message = view.rejection_text(id, state);
        // The machine's rejection of the unit is final once the scheduler has found no other machine and has recorded
        // the failure.
        let is_final = placement.failures.has_failed_on(state.unit_generation, id);
        return Err(if is_final {
            Failed(message)
        } else {
            Pending(format!("{message}; looking for another machine"))
        });
    }
    Ok((name, state))
}

/// Returns whether the scheduler has left `unit` pending before it had handled a unit that `unit` follows by `MachineOf=`.
fn awaits_target(view: &ClusterView, unit: &UnitName, depth: usize) -> bool {
    let Some((record, own)) = view.units.get(unit).zip(view.placements.get(unit)) else { return false };
    let targets = record.options.machine_of.iter().filter_map(|target| view.units.get_key_value(target));
    targets.filter(|(_, it)| it.desired > DesiredUnitState::Inactive && depth > 0).any(|(target, it)| {
        match view.placements.get(target) {
            None => !(target.is_template() || it.options.global && view.reported_by.contains_key(target)),
            Some(placement) if placement.machine.is_some() => placement.generation > own.generation,
            Some(placement) => {
                placement.unit_generation < it.generation || awaits_target(view, target, depth - 1)
            }
        }
    })
}

/// Formats the unit's error, if any, as a suffix for a status message.
fn error_suffix(state: &UnitState) -> String {
    if state.error.is_empty() { String::new() } else { format!(": {}", state.error) }
}

/// Returns the status message to show while waiting for machine `id` to confirm that it has removed a unit.
fn pending_removal_message(view: &ClusterView, unit: &UnitName, id: &MachineId) -> String {
    match view.absent_assigned_machine(unit) {
        Some(absent) => {
            format!(
                "{} is unreachable and will stop the unit when it returns; if it will not, run `muster machine remove {}`",
                view.machine_name(absent),
                absent.short()
            )
        }
        None => format!("being removed from {}", view.machine_name(id)),
    }
}

/// Returns the status of starting a global unit. The start succeeds as soon as one machine runs the unit. The command
/// cannot wait for the other machines, because only each machine's own agent knows whether that machine is eligible.
fn global_unit_start_status(view: &ClusterView, unit: &UnitName, generation: u64) -> UnitOperationStatus {
    let unplaced = view
        .placements
        .get(unit)
        .filter(|record| record.machine.is_none() && record.unit_generation >= generation);
    if let Some(record) = unplaced {
        return Blocked(record.reason.clone());
    }
    let reports: Vec<_> =
        view.states_of(unit).filter(|(_, state)| state.unit_generation >= generation).collect();
    let on = |predicate: fn(&UnitState) -> bool| {
        let names = reports.iter().filter(|(_, state)| predicate(state)).map(|(id, _)| view.machine_name(id));
        Some(names.collect::<Vec<_>>().join(", ")).filter(|names| !names.is_empty())
    };
    if let Some(on) = on(|state| state.active.is_running()) {
        return Reached(format!("active on {on} (global unit: runs on every eligible machine)"));
    }
    if let Some(on) = on(|state| state.finished) {
        return Reached(format!("finished on {on} (global unit: runs on every eligible machine)"));
    }
    let error_text = |id: &MachineId, state: &UnitState| match state.active {
        _ if state.refused => Some(view.rejection_text(id, state)),
        _ if parse_missing_target(&state.error).is_some()
            && missing_trigger_target(view, unit, state).is_none() =>
        {
            Some(format!("inactive on {}: {}", view.machine_name(id), state.error))
        }
        ActiveState::Failed => Some(format!("failed on {}: {}", view.machine_name(id), failure_text(state))),
        _ => None,
    };
    let refused: BTreeMap<_, _> =
        reports.iter().filter_map(|(id, state)| Some((*id, error_text(id, state)?))).collect_map();
    let reason = refused.values().map(String::as_str).collect::<Vec<_>>().join("; ");
    if reason.is_empty() {
        Pending("waiting for the first machine".into())
    } else if view.machines.keys().all(|id| refused.contains_key(id)) {
        Failed(reason)
    } else {
        Pending(format!("waiting for the first machine; {reason}"))
    }
}

fn unit_stop_status(view: &ClusterView, unit: &UnitName, generation: u64) -> UnitOperationStatus {
    let running = view.states_of(unit).find(|(_, state)| !state.active.is_stopped());
    if let Some((id, state)) = running {
        return Pending(format!("{} ({}) on {}", state.active, state.sub, view.machine_name(id)));
    }
    if let Some(id) = view.absent_assigned_machine(unit) {
        return Pending(pending_removal_message(view, unit, id));
    }
    let placed = view.placed_on(unit).filter(|id| view.machines.contains_key(*id));
    let global = view.units.get(unit).is_some_and(|record| record.options.global);
    match placed.filter(|_| !global) {
        Some(id) if view.state(unit, id).is_none_or(|state| state.unit_generation < generation) => {
            Pending(format!("waiting for {}", view.machine_name(id)))
        }
        _ => Reached("inactive".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(record: &str, placement: &str, state: &str) -> ClusterView {
        let machine = r#"{"id":"m1","hostname":"one","boot_id":"b"}"#;
        let one = |name: &str, value: &str| match value {
            "" => "{}".to_string(),
            value => format!("{{\"{name}\":{value}}}"),
        };
        let states = if state.is_empty() { String::new() } else { one("m1", state) };
        let [units, placements, states] = [record, placement, &states].map(|value| one("a.service", value));
        ClusterView::from_json(&one("m1", machine), &units, &placements, &states)
    }

    #[test]
    fn a_follower_is_not_blocked_before_the_scheduler_has_seen_its_target() {
        let pending = r#"{"generation":7,"request":1,"reason":"b.service is not placed","since":""}"#;
        let record =
            |options| format!(r#"{{"hash":"h","options":{options},"desired":"launched","generation":1}}"#);
        let mut view = view(&record(r#"{"machine_of":["b.service"]}"#), pending, "");
        let is_blocked = |view: &ClusterView| matches!(unit_start_status(view, &unit(), 1), Blocked(_));
        assert!(is_blocked(&view), "the target does not exist");
        let target: UnitName = "b.service".parse().unwrap();
        view.units.insert(target.clone(), serde_json::from_str(&record("{}")).unwrap());
        assert!(!is_blocked(&view));
        for (machine, generation, expected) in
            [(r#""m1""#, 8, false), (r#""m1""#, 7, true), ("null", 8, true)]
        {
            let text = format!(
                r#"{{"machine":{machine},"generation":{generation},"request":1,"reason":"","since":""}}"#
            );
            view.placements.insert(target.clone(), serde_json::from_str(&text).unwrap());
            assert_eq!(is_blocked(&view), expected, "{text}");
        }
    }

    fn unit() -> UnitName {
        "a.service".parse().unwrap()
    }

    const LAUNCHED: &str = r#"{"hash":"h","options":{},"desired":"launched","generation":3}"#;
    const LOADED: &str = r#"{"hash":"h","options":{},"desired":"loaded","generation":4}"#;
    const PLACED: &str = r#"{"machine":"m1","generation":7,"reason":"","since":"","request":2}"#;

    fn state(active: &str, generation: u64, request: u64) -> String {
        format!(
            r#"{{"load":"loaded","active":"{active}","sub":"x","result":"exit-code","generation":{generation},"request":{request}}}"#
        )
    }

    #[test]
    fn start_completes_once_the_machine_handles_the_request() {
        let at = |state: String| {
            unit_operation_status(&view(LAUNCHED, PLACED, &state), &unit(), AwaitedUnitState::Started(3))
        };
        assert_eq!(at(state("active", 7, 3)), Reached("active (x) on one/m1".into()));
        assert_eq!(at(state("failed", 7, 2)), Pending("failed (x) on one/m1".into()));
        assert_eq!(at(state("active", 6, 3)), Pending("active (x) on one/m1".into()));
        assert_eq!(at(state("failed", 7, 3)), Failed("failed on one/m1: exit-code".into()));
        assert_eq!(at(String::new()), Pending("placed on one/m1".into()));
    }

    #[test]
    fn failure_is_final_once_retries_are_exhausted() {
        let at = |options: &str, count: u32| {
            let record = LAUNCHED.replace("{}", options);
            let failures = format!(r#""request":2,"failures":{{"request":3,"count":{count},"on":["m1"]}}"#);
            let placed = PLACED.replace(r#""request":2"#, &failures);
            unit_operation_status(
                &view(&record, &placed, &state("failed", 7, 3)),
                &unit(),
                AwaitedUnitState::Started(3),
            )
        };
        std::assert_matches!(at("{}", 0), Failed(_));
        let restarts = r#"{"on_failure":"restart","failure_limit":2}"#;
        assert_eq!(at(restarts, 1), Retrying("failed on one/m1, will be retried: exit-code".into()));
        assert_eq!(at(restarts, 2), Failed("failed on one/m1: exit-code".into()));
    }

    #[test]
    fn stale_placement_does_not_block_a_new_request() {
        let at = |generation: u64| {
            let unplaced = format!(
                r#"{{"machine":null,"generation":7,"reason":"full","since":"","request":{generation}}}"#
            );
            unit_operation_status(&view(LAUNCHED, &unplaced, ""), &unit(), AwaitedUnitState::Started(3))
        };
        assert_eq!(at(3), Blocked("full".into()));
        assert_eq!(at(2), Pending("waiting to be placed".into()));
    }

    #[test]
    fn stop_completes_once_the_request_is_handled_and_the_unit_inactive() {
        let at = |state: String| {
            unit_operation_status(&view(LOADED, PLACED, &state), &unit(), AwaitedUnitState::Stopped(4))
        };
        assert_eq!(at(state("active", 7, 3)), Pending("active (x) on one/m1".into()));
        assert_eq!(at(state("inactive", 7, 3)), Pending("waiting for one/m1".into()));
        assert_eq!(at(state("inactive", 7, 4)), Reached("inactive".into()));
        assert_eq!(
            unit_operation_status(&view(LOADED, "", ""), &unit(), AwaitedUnitState::Stopped(4)),
            Reached("inactive".into())
        );
    }

    #[test]
    fn a_global_unit_fails_only_if_every_machine_refuses_this_very_request() {
        let at = |one: &str, two: &str| {
            let global = LAUNCHED.replace("{}", r#"{"global":true}"#);
            let mut view = view(&global, "", "");
            let machine = r#"{"id":"m2","hostname":"two","boot_id":"b"}"#;
            view.write("machines/m2/info", machine);
            for (id, state) in [("m1", one), ("m2", two)].into_iter().filter(|(_, state)| !state.is_empty()) {
                view.write(&format!("machines/{id}/units/a.service"), state);
            }
            assert_eq!(view.name_conflict(&unit()), None, "it may be asked for again");
            unit_operation_status(&view, &unit(), AwaitedUnitState::Started(3))
        };
        let refused = |generation: u64| {
            state("inactive", 3, generation)
                .replace("\"request\"", "\"refused\":true,\"problem\":\"it is taken\",\"request\"")
        };
        assert_eq!(
            at(&refused(3), &state("active", 3, 3)),
            Reached("active on two/m2 (global unit: runs on every eligible machine)".into())
        );
        let unplaced =
            Pending("waiting for the first machine; unit name refused by one/m1: it is taken".into());
        assert_eq!(at(&refused(3), ""), unplaced);
        assert_eq!(at(&refused(3), &refused(2)), unplaced);
        assert_eq!(at(&refused(2), &refused(2)), Pending("waiting for the first machine".into()));
        assert_eq!(
            at(&refused(3), &refused(4)),
            Failed(
                "unit name refused by one/m1: it is taken; unit name refused by two/m2: it is taken".into()
            )
        );
    }

    #[test]
    fn withdrawn_request_fails() {
        std::assert_matches!(
            unit_operation_status(&view(LOADED, PLACED, ""), &unit(), AwaitedUnitState::Started(3)),
            Failed(_)
        );
        std::assert_matches!(
            unit_operation_status(&view("", "", ""), &unit(), AwaitedUnitState::Started(3)),
            Failed(_)
        );
    }

    #[test]
    fn trigger_fails_only_if_its_service_is_not_placed_with_it() {
        let timer: UnitName = "a.timer".parse().unwrap();
        let at = |service: &str, placement: &str| {
            let mut view = view(service, placement, "");
            let problem = muster_model::unitfile::trigger::missing_target_message(&timer, &unit());
            let state =
                UnitState { error: problem, ..serde_json::from_str(&state("inactive", 7, 3)).unwrap() };
            view.units.insert(timer.clone(), serde_json::from_str(LAUNCHED).unwrap());
            view.placements.insert(timer.clone(), serde_json::from_str(PLACED).unwrap());
            view.write("machines/m1/units/a.timer", serde_json::json!(state));
            unit_operation_status(&view, &timer, AwaitedUnitState::Started(3))
        };
        assert_eq!(at(LOADED, PLACED), Pending("waiting for a.service on one/m1".into()));
        for failed in [at("", ""), at(LOADED, &PLACED.replace("m1", "m2"))] {
            assert!(matches!(&failed, Failed(reason) if reason.contains("MachineOf=a.timer")), "{failed:?}");
        }
    }
}
