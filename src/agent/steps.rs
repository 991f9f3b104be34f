//! Plans the agent's steps as a pure function of the assignments and the observed units.
//!
//! Units are planned independently, except that a service waits for its socket. A plan has file changes first, then at
//! most one daemon-reload, then starts and stops.
//!
//! A daemon-reload runs generators and can take half a second. systemd finds new units without one, so a unit that fails
//! over to this machine starts at once.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::ids::UnitName;
use crate::model::unit::UnitJobType;

/// A request that the agent acts on exactly once. A unit stopped manually afterwards stays stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitRequest {
    /// The placement's generation.
    pub generation: u64,
    /// The generation of the unit's record.
    pub request: u64,
    /// Whether the unit should run.
    pub launched: bool,
    /// The job to run if the unit is already running.
    #[serde(default)]
    pub verb: UnitJobType,
}

/// Desired state of a unit on this machine. A unit without an assignment is removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UnitAssignment {
    Assigned {
        /// SHA-1 of the unit file.
        hash: String,
        ticket: UnitRequest,
        /// Stop timeout in seconds, if the unit must be bound to the lease guard.
        stop_within: Option<u64>,
    },
    /// The assignment is unknown, or the unit does not run on its new machine yet.
    Unchanged,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedUnit {
    /// SHA-1 of the installed unit file, if any.
    pub file: Option<String>,
    /// Placement generation in the unit's drop-in.
    pub generation: Option<u64>,
    /// The unit file exists, but its installation did not complete.
    pub is_partial: bool,
    /// `None` until the status has been read from systemd.
    pub is_running: Option<bool>,
    /// Whether systemd has loaded any unit file of this name.
    pub loaded: bool,
    pub needs_reload: bool,
    pub completed: Option<UnitRequest>,
    /// No step may begin: a job is running, a retry is pending or the name is blocked.
    pub busy: bool,
    /// A unit file fetch or a systemd job is in progress.
    pub has_job: bool,
    /// A start job is in progress; it may take arbitrarily long.
    pub starting: bool,
    /// The action to take, if the unit has lost its heartbeat.
    pub recovery: Option<RecoveryAction>,
}

/// Response to a lost heartbeat. The engine triggers it with a new placement generation for the same request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryAction {
    Restart,
    RunProgram,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UnitStep {
    /// Fetch the unit file from the store.
    Fetch {
        unit: UnitName,
        /// SHA-1 of the unit file.
        hash: String,
    },
    /// Write the unit file and link it into systemd.
    Write {
        unit: UnitName,
        /// SHA-1 of the unit file.
        hash: String,
        /// Placement generation for the drop-in.
        generation: u64,
        /// Stop timeout in seconds, if the unit must be bound to the lease guard.
        stop_within: Option<u64>,
    },
    /// Remove the unit's files.
    Remove {
        unit: UnitName,
    },
    /// Run a daemon-reload.
    Reload,
    /// Start, restart or reload the unit, as the request specifies.
    Start {
        unit: UnitName,
        ticket: UnitRequest,
    },
    Stop {
        unit: UnitName,
        /// The request that the stop completes; `None` if the stop only prepares another step.
        ticket: Option<UnitRequest>,
    },
    RunRecoveryProgram {
        unit: UnitName,
        ticket: UnitRequest,
    },
    /// Record a request that needs no job.
    MarkCompleted {
        unit: UnitName,
        ticket: UnitRequest,
    },
}

/// Returns the steps to run now. `texts` are the hashes of the unit files already fetched.
pub fn plan_steps(
    desired: &BTreeMap<UnitName, UnitAssignment>,
    observed: &BTreeMap<UnitName, ObservedUnit>,
    texts: &BTreeSet<String>,
) -> Vec<UnitStep> {
    let mut files = Vec::new();
    let mut jobs = Vec::new();
    let mut reload = false;
    let units: BTreeSet<&UnitName> = desired.keys().chain(observed.keys()).collect();
    let nothing = ObservedUnit::default();
    for unit in units {
        let has = observed.get(unit).unwrap_or(&nothing);
        reload |= has.needs_reload && !has.busy;
        if has.starting {
            jobs.extend(cancel_start(unit, desired.get(unit), has));
        }
        let Some(up) = has.is_running.filter(|_| !has.busy) else { continue };
        match desired.get(unit) {
            Some(UnitAssignment::Unchanged) => {}
            Some(UnitAssignment::Assigned { hash, ticket, stop_within }) => {
                let unit = unit.clone();
                if let Some(step) = recovery_step(&unit, ticket, up, has) {
                    jobs.push(step);
                } else if has.file.as_ref() == Some(hash) && has.generation == Some(ticket.generation) {
                    jobs.extend(request_step(unit, ticket, up, has.completed));
                } else if has.file.as_ref().is_some_and(|file| file != hash) && up {
                    // Stop the unit before replacing its file.
                    jobs.push(UnitStep::Stop { unit, ticket: None });
                } else if texts.contains(hash) {
                    let (hash, generation, stop_within) = (hash.clone(), ticket.generation, *stop_within);
                    files.push(UnitStep::Write { unit: unit.clone(), hash, generation, stop_within });
                    // Without a reload, systemd does not look up a trigger's target again.
                    reload |=
                        has.loaded || matches!(unit.suffix(), "automount" | "path" | "socket" | "timer");
                    jobs.extend(request_step(unit, ticket, up, has.completed));
                } else {
                    files.push(UnitStep::Fetch { unit, hash: hash.clone() });
                }
            }
            None if has.file.is_none() && !has.is_partial => {}
            None if up => jobs.push(UnitStep::Stop { unit: unit.clone(), ticket: None }),
            None => files.push(UnitStep::Remove { unit: unit.clone() }),
        }
    }
    if reload {
        files.push(UnitStep::Reload);
    }
    // systemd refuses to start a socket whose service is running, so a service waits for its socket's pending start.
    let is_coming = |socket: &UnitName| {
        let has = observed.get(socket).unwrap_or(&nothing);
        let is_new = match desired.get(socket) {
            Some(UnitAssignment::Assigned { ticket, .. }) => {
                ticket.launched && has.completed != Some(*ticket)
            }
            _ => false,
        };
        // A socket that cannot start now does not block its service.
        is_new && (has.has_job || !has.busy && has.is_running != Some(true))
    };
    let waits = |job: &UnitStep| match job {
        UnitStep::Start { unit, .. } if unit.suffix() == "service" => {
            format!("{}.socket", unit.stem()).parse().is_ok_and(|socket| is_coming(&socket))
        }
        _ => false,
    };
    files.extend(jobs.iter().filter(|job| !waits(job)).cloned());
    files
}

/// Returns a stop that replaces a running start job, if that start is no longer wanted.
fn cancel_start(unit: &UnitName, wish: Option<&UnitAssignment>, has: &ObservedUnit) -> Option<UnitStep> {
    let ticket = match wish {
        Some(UnitAssignment::Unchanged) => return None,
        Some(UnitAssignment::Assigned { hash, ticket, .. }) => {
            match (ticket.launched, has.file.as_ref() == Some(hash)) {
                (true, true) => return None,
                (false, true) => Some(*ticket),
                (_, false) => None,
            }
        }
        None => None,
    };
    Some(UnitStep::Stop { unit: unit.clone(), ticket })
}

/// Returns the first recovery step for a unit that has lost its heartbeat.
fn recovery_step(unit: &UnitName, ticket: &UnitRequest, up: bool, has: &ObservedUnit) -> Option<UnitStep> {
    let done =
        has.completed.filter(|done| done.request == ticket.request && done.generation < ticket.generation);
    match has.recovery.filter(|_| done.is_some() && ticket.launched)? {
        RecoveryAction::RunProgram => {
            Some(UnitStep::RunRecoveryProgram { unit: unit.clone(), ticket: *ticket })
        }
        // A later round starts the unit again.
        RecoveryAction::Restart => up.then(|| UnitStep::Stop { unit: unit.clone(), ticket: None }),
    }
}

/// Returns the step that fulfils a request, or `None` if the request is already completed.
fn request_step(
    unit: UnitName,
    ticket: &UnitRequest,
    up: bool,
    done: Option<UnitRequest>,
) -> Option<UnitStep> {
    let ticket = *ticket;
    if done == Some(ticket) {
        return None;
    }
    // Restart or reload only if an earlier request was completed here; otherwise adopt the running unit.
    let again = !ticket.verb.is_start() && done.is_some_and(|done| done.request < ticket.request);
    Some(match (ticket.launched, up) {
        (true, false) => UnitStep::Start { unit, ticket },
        (true, true) if again => UnitStep::Start { unit, ticket },
        (false, true) => UnitStep::Stop { unit, ticket: Some(ticket) },
        (true, true) | (false, false) => UnitStep::MarkCompleted { unit, ticket },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unit(name: &str) -> UnitName {
        name.parse().unwrap()
    }

    fn ticket(generation: u64, request: u64, launched: bool) -> UnitRequest {
        UnitRequest { generation, request, launched, verb: UnitJobType::Start }
    }

    /// Plans the steps for `a.service`, with the unit file `new` already fetched.
    fn one(desired: Option<UnitAssignment>, has: ObservedUnit) -> Vec<UnitStep> {
        let desired = desired.map(|desired| (unit("a.service"), desired)).into_iter().collect();
        let observed = BTreeMap::from([(unit("a.service"), has)]);
        plan_steps(&desired, &observed, &BTreeSet::from(["new".to_string()]))
    }

    #[test]
    fn a_unit_whose_heartbeat_is_lost_is_helped_once_it_is_asked_for_anew() {
        let (old, new) = (ticket(7, 1, true), ticket(8, 1, true));
        let lost =
            |remedy, up, done| ObservedUnit { recovery: Some(remedy), ..has(Some("new"), up, Some(done)) };
        let stop = UnitStep::Stop { unit: unit("a.service"), ticket: None };
        assert_eq!(
            one(here(old), lost(RecoveryAction::Restart, true, old)),
            [],
            "the engine has yet to decide"
        );
        assert_eq!(one(here(new), lost(RecoveryAction::Restart, true, old)), [stop]);
        let call = UnitStep::RunRecoveryProgram { unit: unit("a.service"), ticket: new };
        assert_eq!(one(here(new), lost(RecoveryAction::RunProgram, true, old)), [call]);
        let by_hand = ticket(8, 2, true);
        let note = UnitStep::MarkCompleted { unit: unit("a.service"), ticket: by_hand };
        assert!(
            one(here(by_hand), lost(RecoveryAction::RunProgram, true, old)).contains(&note),
            "somebody else has asked"
        );
    }

    fn here(ticket: UnitRequest) -> Option<UnitAssignment> {
        Some(UnitAssignment::Assigned { hash: "new".into(), ticket, stop_within: None })
    }

    fn has(file: Option<&str>, up: bool, done: Option<UnitRequest>) -> ObservedUnit {
        let generation = file.map(|_| 7);
        let loaded = file.is_some() || up;
        let file = file.map(str::to_string);
        ObservedUnit {
            file,
            generation,
            is_running: Some(up),
            loaded,
            completed: done,
            ..ObservedUnit::default()
        }
    }

    #[test]
    fn a_new_unit_is_written_then_started() {
        let t = ticket(7, 1, true);
        let write =
            UnitStep::Write { unit: unit("a.service"), hash: "new".into(), generation: 7, stop_within: None };
        let start = UnitStep::Start { unit: unit("a.service"), ticket: t };
        assert_eq!(one(here(t), has(None, false, None)), [write.clone(), start.clone()]);
        // systemd has read a file of that name, such as one that the distribution ships.
        let known = ObservedUnit { loaded: true, ..has(None, false, None) };
        assert_eq!(one(here(t), known), [write, UnitStep::Reload, start]);
    }

    #[test]
    fn what_could_not_be_made_known_to_the_end_goes_as_well() {
        let half = ObservedUnit { is_partial: true, ..has(None, false, None) };
        assert_eq!(one(None, half.clone()), [UnitStep::Remove { unit: unit("a.service") }]);
        assert_eq!(one(None, ObservedUnit { is_partial: false, ..half }), []);
    }

    #[test]
    fn one_reload_serves_all_files_and_comes_before_the_first_start() {
        let names = ["a.service", "b.service", "c.service"];
        let desired =
            UnitAssignment::Assigned { hash: "new".into(), ticket: ticket(7, 1, true), stop_within: None };
        let desired = names.iter().map(|name| (unit(name), desired.clone())).collect();
        let observed = names.iter().map(|name| (unit(name), has(Some("old"), false, None))).collect();
        let steps = plan_steps(&desired, &observed, &BTreeSet::from(["new".to_string()]));
        let reload = steps.iter().position(|step| *step == UnitStep::Reload).unwrap();
        assert!(steps[..reload].iter().all(|step| matches!(step, UnitStep::Write { .. })));
        assert!(steps[reload + 1..].iter().all(|step| matches!(step, UnitStep::Start { .. })));
        assert_eq!(steps.len(), 7);
    }

    #[test]
    fn files_that_systemd_has_not_read_are_read_before_anything_is_started() {
        let t = ticket(7, 1, true);
        let unread = ObservedUnit { needs_reload: true, ..has(Some("new"), false, None) };
        let start = UnitStep::Start { unit: unit("a.service"), ticket: t };
        assert_eq!(one(here(t), unread.clone()), [UnitStep::Reload, start]);
        // A removed unit also needs a reload, but not while it awaits a retry.
        let gone = ObservedUnit { needs_reload: true, ..ObservedUnit::default() };
        assert_eq!(one(None, gone.clone()), [UnitStep::Reload]);
        assert_eq!(one(None, ObservedUnit { busy: true, ..gone }), []);
    }

    #[test]
    fn a_service_waits_for_its_socket() {
        let here =
            || UnitAssignment::Assigned { hash: "new".into(), ticket: ticket(7, 1, true), stop_within: None };
        let names = ["a.service", "a.socket"];
        let desired = names.iter().map(|name| (unit(name), here())).collect();
        let start = |name: &str| UnitStep::Start { unit: unit(name), ticket: ticket(7, 1, true) };
        let mut observed: BTreeMap<UnitName, ObservedUnit> =
            names.iter().map(|name| (unit(name), has(Some("new"), false, None))).collect();
        assert_eq!(plan_steps(&desired, &observed, &BTreeSet::new()), [start("a.socket")]);
        let socket = observed.get_mut(&unit("a.socket")).unwrap();
        // The socket is being fetched or started.
        (socket.busy, socket.has_job) = (true, true);
        assert_eq!(plan_steps(&desired, &observed, &BTreeSet::new()), []);
        // The socket cannot be started now.
        observed.get_mut(&unit("a.socket")).unwrap().has_job = false;
        assert_eq!(plan_steps(&desired, &observed, &BTreeSet::new()), [start("a.service")]);
        *observed.get_mut(&unit("a.socket")).unwrap() = has(Some("new"), true, Some(ticket(7, 1, true)));
        assert_eq!(plan_steps(&desired, &observed, &BTreeSet::new()), [start("a.service")]);
    }

    #[test]
    fn a_missing_text_is_fetched_and_holds_up_nobody_else() {
        let desired = BTreeMap::from([
            (
                unit("a.service"),
                UnitAssignment::Assigned {
                    hash: "other".into(),
                    ticket: ticket(7, 1, true),
                    stop_within: None,
                },
            ),
            (
                unit("b.service"),
                UnitAssignment::Assigned {
                    hash: "new".into(),
                    ticket: ticket(7, 1, true),
                    stop_within: None,
                },
            ),
        ]);
        let observed = desired.keys().map(|unit| (unit.clone(), has(None, false, None))).collect();
        let steps = plan_steps(&desired, &observed, &BTreeSet::from(["new".to_string()]));
        assert_eq!(steps[0], UnitStep::Fetch { unit: unit("a.service"), hash: "other".into() });
        assert_eq!(steps[2], UnitStep::Start { unit: unit("b.service"), ticket: ticket(7, 1, true) });
    }

    #[test]
    fn what_runs_already_is_adopted() {
        let t = ticket(7, 1, true);
        let note = UnitStep::MarkCompleted { unit: unit("a.service"), ticket: t };
        assert_eq!(one(here(t), has(Some("new"), true, None)), std::slice::from_ref(&note));
        // The files in /run were lost: they are written again and the unit keeps running.
        let all = one(here(t), has(None, true, None));
        assert_eq!(all.last(), Some(&note));
        assert!(!all.iter().any(|step| matches!(step, UnitStep::Stop { .. } | UnitStep::Start { .. })));
    }

    #[test]
    fn what_was_stopped_by_hand_stays_so_until_somebody_asks_again() {
        let t = ticket(7, 1, true);
        assert_eq!(one(here(t), has(Some("new"), false, Some(t))), []);
        let again = ticket(7, 2, true);
        assert_eq!(
            one(here(again), has(Some("new"), false, Some(t))),
            [UnitStep::Start { unit: unit("a.service"), ticket: again }]
        );
    }

    #[test]
    fn a_start_that_nobody_wants_any_more_is_replaced_by_a_stop() {
        let starting =
            |file: &str| ObservedUnit { busy: true, starting: true, ..has(Some(file), true, None) };
        let stop = |ticket| UnitStep::Stop { unit: unit("a.service"), ticket };
        assert_eq!(one(None, starting("new")), [stop(None)]);
        let halt = ticket(7, 2, false);
        assert_eq!(one(here(halt), starting("new")), [stop(Some(halt))]);
        assert_eq!(one(here(ticket(7, 2, true)), starting("old")), [stop(None)]);
        assert_eq!(one(here(ticket(7, 2, true)), starting("new")), []);
        assert_eq!(one(Some(UnitAssignment::Unchanged), starting("new")), []);
    }

    #[test]
    fn a_restart_is_done_once_and_only_where_the_unit_was_started_before() {
        let again = UnitRequest { verb: UnitJobType::Restart, ..ticket(7, 2, true) };
        let start = UnitStep::Start { unit: unit("a.service"), ticket: again };
        let before = Some(ticket(7, 1, true));
        assert_eq!(one(here(again), has(Some("new"), true, before)), std::slice::from_ref(&start));
        assert_eq!(one(here(again), has(Some("new"), false, before)), [start]);
        assert_eq!(one(here(again), has(Some("new"), true, Some(again))), []);
        let found = one(here(again), has(Some("new"), true, None));
        assert_eq!(found, [UnitStep::MarkCompleted { unit: unit("a.service"), ticket: again }]);
    }

    #[test]
    fn loaded_means_there_but_not_running() {
        let t = ticket(7, 2, false);
        assert_eq!(
            one(here(t), has(Some("new"), true, Some(ticket(7, 1, true)))),
            [UnitStep::Stop { unit: unit("a.service"), ticket: Some(t) }]
        );
        assert_eq!(one(here(t), has(Some("new"), true, Some(t))), []);
    }

    #[test]
    fn a_new_placement_on_the_same_machine_tells_the_new_token_and_leaves_the_unit_running() {
        let t = ticket(9, 1, true);
        assert_eq!(
            one(here(t), has(Some("new"), true, Some(ticket(7, 1, true)))),
            [
                UnitStep::Write {
                    unit: unit("a.service"),
                    hash: "new".into(),
                    generation: 9,
                    stop_within: None
                },
                UnitStep::Reload,
                UnitStep::MarkCompleted { unit: unit("a.service"), ticket: t },
            ]
        );
    }

    #[test]
    fn a_new_text_stops_the_old_processes_before_it_is_written() {
        let t = ticket(7, 2, true);
        let stop = UnitStep::Stop { unit: unit("a.service"), ticket: None };
        assert_eq!(one(here(t), has(Some("old"), true, Some(ticket(7, 1, true)))), [stop]);
        let after = one(here(t), has(Some("old"), false, Some(ticket(7, 1, true))));
        assert!(matches!(after[..], [UnitStep::Write { .. }, UnitStep::Reload, UnitStep::Start { .. }]));
    }

    #[test]
    fn what_is_not_wanted_is_stopped_and_only_then_removed() {
        assert_eq!(
            one(None, has(Some("old"), true, None)),
            [UnitStep::Stop { unit: unit("a.service"), ticket: None }]
        );
        assert_eq!(one(None, has(Some("old"), false, None)), [UnitStep::Remove { unit: unit("a.service") }]);
        // A host unit is left alone.
        assert_eq!(one(None, has(None, true, None)), []);
    }

    #[test]
    fn what_is_uncertain_busy_or_not_asked_about_is_left_alone() {
        assert_eq!(one(Some(UnitAssignment::Unchanged), has(Some("old"), true, None)), []);
        assert_eq!(one(None, ObservedUnit { busy: true, ..has(Some("old"), true, None) }), []);
        assert_eq!(one(None, ObservedUnit { is_running: None, ..has(Some("old"), true, None) }), []);
    }
}
