//! Plans the agent's steps as a pure function of the assignments and the observed units.
//!
//! Units are planned independently, except that a service waits for its socket. A plan has file changes first, then at
//! most one daemon-reload, then starts and stops.
//!
//! A daemon-reload runs generators and can take half a second. systemd finds new units without one, so a unit that fails
//! over to this machine starts at once.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use muster_base::ids::UnitName;
use muster_model::records::unit::UnitJobType;
use muster_model::records::unit::{AssignmentRecord, DesiredUnitState};

/// A request to start, stop, restart or reload a unit. The agent acts on it exactly once, so a unit that is stopped
/// manually afterwards stays stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitRequest {
    /// Generation number of the unit's placement. It increases each time the scheduler places the unit.
    pub generation: u64,
    /// Generation number of the unit's record. It increases with each user request, such as a start or a restart.
    pub request: u64,
    /// Whether the unit should run.
    pub launched: bool,
    /// Type of systemd job to run: start, restart or reload. It matters only if the unit is already running.
    #[serde(default)]
    #[serde(rename = "verb")]
    pub job_type: UnitJobType,
    #[serde(default, skip_serializing_if = "RequestConditions::is_empty")]
    pub conditions: RequestConditions,
    /// See [`AssignmentRecord::restart`].
    #[serde(default)]
    pub restart: u64,
}

/// The part of a request that follows from `WaitFor=` and the related options.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestConditions {
    pub is_waiting: bool,
    pub restart_digest: u64,
    pub reload_digest: u64,
}

impl RequestConditions {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl UnitRequest {
    pub fn new(assignment: &AssignmentRecord) -> Self {
        let conditions = assignment.conditions.as_ref().map(|state| RequestConditions {
            is_waiting: state.stopped,
            restart_digest: state.digests.restart,
            reload_digest: state.digests.reload,
        });
        Self {
            generation: assignment.generation,
            request: assignment.unit_generation,
            launched: assignment.desired == DesiredUnitState::Launched,
            job_type: assignment.job_type,
            conditions: conditions.unwrap_or_default(),
            restart: assignment.restart,
        }
    }

    /// Returns the generation for the unit's drop-in. A waiting unit gets that of its next start.
    fn installed_generation(&self) -> u64 {
        self.generation.saturating_add(self.conditions.is_waiting.into())
    }

    /// Returns the job that makes the unit run. A restart or reload applies once, to a unit that was here before the
    /// request. After a boot, a move or a wait, the unit needs a plain start.
    pub fn job_type_after(&self, completed: Option<Self>, is_running: bool) -> UnitJobType {
        let Some(completed) = completed.filter(|it| !it.conditions.is_waiting) else {
            return UnitJobType::Start;
        };
        let (old, new, was_running) =
            (completed.conditions, self.conditions, is_running && completed.launched);
        let has_its_turn = completed.restart < self.restart && completed.generation < self.generation;
        if was_running && (has_its_turn || old.restart_digest != new.restart_digest) {
            UnitJobType::Restart
        } else if completed.request < self.request && !self.job_type.is_start() {
            self.job_type
        } else if was_running && old.reload_digest != new.reload_digest {
            UnitJobType::Reload
        } else {
            UnitJobType::Start
        }
    }
}

/// Desired state of a unit on this machine. A unit without an assignment is removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum UnitAssignment {
    Assigned {
        /// SHA-1 of the unit file.
        hash: String,
        request: UnitRequest,
        /// Stop timeout in seconds. Only `OnPartition=stop` units have one.
        stop_within: Option<u64>,
    },
    /// Leave the unit as it is. This applies if the unit's assignment is missing or invalid. It also applies while a
    /// moved unit is not yet healthy on its new machine.
    Unchanged,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ObservedUnit {
    /// SHA-1 of the installed unit file, if any.
    pub file_hash: Option<String>,
    /// Generation number of the unit's placement, as recorded in its installed drop-in file.
    pub generation: Option<u64>,
    /// The unit file exists, but its installation did not complete.
    pub is_partly_installed: bool,
    /// Whether the unit is running; `None` until its status has been read from systemd.
    pub is_running: Option<bool>,
    /// Whether systemd is stopping the unit, which still counts as running.
    pub is_stopping: bool,
    /// Whether systemd is starting the unit or waiting to restart it, which also counts as running.
    pub is_activating: bool,
    /// Whether systemd has loaded any unit file of this name.
    pub loaded: bool,
    pub needs_reload: bool,
    /// SHA-1 of the text that has been fetched and converted for this unit, if any.
    pub converted_hash: Option<String>,
    pub completed: Option<UnitRequest>,
    /// Whether the agent must leave the unit alone for now. This is the case while a job is running, a retry is pending,
    /// or a local unit may have the same name.
    pub busy: bool,
    /// A unit file fetch or a systemd job is in progress.
    pub has_job: bool,
    /// A start job is in progress; it may take arbitrarily long.
    pub starting: bool,
    /// The action to take, if the unit has lost its heartbeat.
    pub recovery: Option<RecoveryAction>,
}

/// Recovery action for a unit that has lost its heartbeat. The agent runs the action only after the scheduler has
/// requested it by increasing the unit's placement generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecoveryAction {
    Restart,
    RunProgram,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum UnitStep {
    /// Fetch the unit file from the store. If it is a Quadlet, convert it to a service. If an older version of that
    /// container is running, also pull the new images.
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
        /// Generation number of the unit's placement, to be written to the unit's drop-in file.
        generation: u64,
        /// Stop timeout in seconds. Only `OnPartition=stop` units have one.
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
        request: UnitRequest,
    },
    Stop {
        unit: UnitName,
        /// The user request that this stop fulfils. It is `None` if the unit is stopped only to prepare another step,
        /// such as replacing its file.
        request: Option<UnitRequest>,
    },
    RunRecoveryProgram {
        unit: UnitName,
        request: UnitRequest,
    },
    /// Record the request as completed, because the unit is already in the desired state.
    MarkCompleted {
        unit: UnitName,
        request: UnitRequest,
    },
}

/// Returns the steps that bring the `observed` units closer to the `desired` state. `fetched_hashes` holds the hashes of the unit
/// files that have already been fetched.
pub(crate) fn plan_steps(
    desired: &BTreeMap<UnitName, UnitAssignment>,
    observed: &BTreeMap<UnitName, ObservedUnit>,
    fetched_hashes: &BTreeSet<String>,
) -> Vec<UnitStep> {
    let mut files = Vec::new();
    let mut jobs = Vec::new();
    let mut reload = false;
    let units: BTreeSet<&UnitName> = desired.keys().chain(observed.keys()).collect();
    let unobserved = ObservedUnit::default();
    for unit in units {
        let actual = observed.get(unit).unwrap_or(&unobserved);
        reload |= actual.needs_reload && !actual.busy;
        if actual.starting {
            jobs.extend(cancel_start_step(unit, desired.get(unit), actual));
        }
        let Some(running) = actual.is_running.filter(|_| !actual.busy) else { continue };
        match desired.get(unit) {
            Some(UnitAssignment::Unchanged) => {}
            Some(UnitAssignment::Assigned { hash, request, stop_within }) => {
                let unit = unit.clone();
                let is_fetched =
                    fetched_hashes.contains(hash) || actual.converted_hash.as_ref() == Some(hash);
                if let Some(step) = recovery_step(&unit, request, running, actual) {
                    jobs.push(step);
                } else if actual.file_hash.as_ref() == Some(hash)
                    && actual.generation == Some(request.installed_generation())
                {
                    jobs.extend(step_for_request(unit, request, running, actual));
                } else if actual
                    .file_hash
                    .as_ref()
                    .is_some_and(|file| file != hash || request.conditions.is_waiting)
                    && running
                    && (is_fetched || !request.launched)
                {
                    // Stop the unit before replacing its file. A unit that will restart is stopped only once the new
                    // file is fetched.
                    jobs.push(UnitStep::Stop { unit, request: None });
                } else if is_fetched {
                    let (hash, generation, stop_within) =
                        (hash.clone(), request.installed_generation(), *stop_within);
                    files.push(UnitStep::Write { unit: unit.clone(), hash, generation, stop_within });
                    // Timers, paths, sockets and automounts always need a daemon-reload, which makes systemd look up
                    // the unit that they activate.
                    reload |=
                        actual.loaded || matches!(unit.suffix(), "automount" | "path" | "socket" | "timer");
                    jobs.extend(step_for_request(unit, request, running, actual));
                } else {
                    files.push(UnitStep::Fetch { unit, hash: hash.clone() });
                }
            }
            None if actual.file_hash.is_none() && !actual.is_partly_installed => {}
            None if running => jobs.push(UnitStep::Stop { unit: unit.clone(), request: None }),
            None => files.push(UnitStep::Remove { unit: unit.clone() }),
        }
    }
    if reload {
        files.push(UnitStep::Reload);
    }
    files.extend(jobs.into_iter().filter(|job| !must_wait_for_socket(job, desired, observed)));
    files
}

/// Returns whether `job` would start a service before the service's socket unit has started. Such a job must wait,
/// because systemd refuses to start a socket once its service is running.
fn must_wait_for_socket(
    job: &UnitStep,
    desired: &BTreeMap<UnitName, UnitAssignment>,
    observed: &BTreeMap<UnitName, ObservedUnit>,
) -> bool {
    let unobserved = ObservedUnit::default();
    let is_pending = |socket: &UnitName| {
        let actual = observed.get(socket).unwrap_or(&unobserved);
        let is_new = match desired.get(socket) {
            Some(UnitAssignment::Assigned { request, .. }) => {
                request.launched && actual.completed != Some(*request)
            }
            _ => false,
        };
        // Wait only for a socket that has a job in progress or can start now.
        is_new && (actual.has_job || !actual.busy && actual.is_running != Some(true))
    };
    match job {
        UnitStep::Start { unit, .. } if unit.suffix() == "service" => {
            format!("{}.socket", unit.stem()).parse().is_ok_and(|socket| is_pending(&socket))
        }
        _ => false,
    }
}

/// Returns a stop step that cancels the unit's running start job, if the start is no longer wanted.
fn cancel_start_step(
    unit: &UnitName,
    assignment: Option<&UnitAssignment>,
    actual: &ObservedUnit,
) -> Option<UnitStep> {
    let request = match assignment {
        Some(UnitAssignment::Unchanged) => return None,
        Some(UnitAssignment::Assigned { hash, request, .. }) => {
            match (request.launched, actual.file_hash.as_ref() == Some(hash)) {
                (true, true) => return None,
                (false, true) => Some(*request),
                (_, false) => None,
            }
        }
        None => None,
    };
    Some(UnitStep::Stop { unit: unit.clone(), request })
}

/// Returns the first recovery step for a unit that has lost its heartbeat.
fn recovery_step(
    unit: &UnitName,
    request: &UnitRequest,
    running: bool,
    actual: &ObservedUnit,
) -> Option<UnitStep> {
    let completed = actual.completed.filter(|completed| {
        completed.request == request.request && completed.generation < request.generation
    });
    match actual.recovery.filter(|_| completed.is_some() && request.launched)? {
        RecoveryAction::RunProgram => {
            Some(UnitStep::RunRecoveryProgram { unit: unit.clone(), request: *request })
        }
        // Only stop the unit here; the next reconciliation starts it again.
        RecoveryAction::Restart => running.then(|| UnitStep::Stop { unit: unit.clone(), request: None }),
    }
}

/// Returns the step that fulfils a request, or `None` if the request is already completed or must wait.
fn step_for_request(
    unit: UnitName,
    request: &UnitRequest,
    running: bool,
    actual: &ObservedUnit,
) -> Option<UnitStep> {
    let (request, completed) = (*request, actual.completed);
    if completed == Some(request) {
        return None;
    }
    let needs_job = !request.job_type_after(completed, running).is_start();
    // A key of `ReloadOn=` starts nothing, and systemd reloads only an active unit.
    let only_reloads =
        completed.is_some_and(|it| UnitRequest { conditions: request.conditions, ..it } == request);
    Some(match (request.launched, running) {
        (true, false) if only_reloads => UnitStep::MarkCompleted { unit, request },
        (true, true) if only_reloads && (actual.is_activating || actual.is_stopping) => return None,
        (true, false) => UnitStep::Start { unit, request },
        (true, true) if needs_job => UnitStep::Start { unit, request },
        // A later reconciliation starts the unit, once it has stopped.
        (true, true) if actual.is_stopping => return None,
        (false, true) => UnitStep::Stop { unit, request: Some(request) },
        (true, true) | (false, false) => UnitStep::MarkCompleted { unit, request },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unit(name: &str) -> UnitName {
        name.parse().unwrap()
    }

    fn unit_request(generation: u64, request: u64, launched: bool) -> UnitRequest {
        UnitRequest {
            generation,
            request,
            launched,
            job_type: UnitJobType::Start,
            conditions: Default::default(),
            restart: 0,
        }
    }

    /// Plans the steps for `a.service`, with the unit file `new` already fetched.
    fn plan_one(desired: Option<UnitAssignment>, actual: ObservedUnit) -> Vec<UnitStep> {
        let desired = desired.map(|desired| (unit("a.service"), desired)).into_iter().collect();
        let observed = BTreeMap::from([(unit("a.service"), actual)]);
        plan_steps(&desired, &observed, &BTreeSet::from(["new".to_string()]))
    }

    #[test]
    fn heartbeat_recovery_waits_for_a_new_generation() {
        let (old, new) = (unit_request(7, 1, true), unit_request(8, 1, true));
        let lost = |action, running, completed| ObservedUnit {
            recovery: Some(action),
            ..observed_unit(Some("new"), running, Some(completed))
        };
        let stop = UnitStep::Stop { unit: unit("a.service"), request: None };
        assert_eq!(
            plan_one(assigned_here(old), lost(RecoveryAction::Restart, true, old)),
            [],
            "the engine has yet to decide"
        );
        assert_eq!(plan_one(assigned_here(new), lost(RecoveryAction::Restart, true, old)), [stop]);
        let call = UnitStep::RunRecoveryProgram { unit: unit("a.service"), request: new };
        assert_eq!(plan_one(assigned_here(new), lost(RecoveryAction::RunProgram, true, old)), [call]);
        let by_hand = unit_request(8, 2, true);
        let note = UnitStep::MarkCompleted { unit: unit("a.service"), request: by_hand };
        assert!(
            plan_one(assigned_here(by_hand), lost(RecoveryAction::RunProgram, true, old)).contains(&note),
            "a new request replaces the recovery"
        );
    }

    fn assigned_here(request: UnitRequest) -> Option<UnitAssignment> {
        Some(UnitAssignment::Assigned { hash: "new".into(), request, stop_within: None })
    }

    fn observed_unit(file: Option<&str>, running: bool, completed: Option<UnitRequest>) -> ObservedUnit {
        let generation = file.map(|_| 7);
        let loaded = file.is_some() || running;
        let file = file.map(str::to_string);
        ObservedUnit {
            file_hash: file,
            generation,
            is_running: Some(running),
            loaded,
            completed,
            ..ObservedUnit::default()
        }
    }

    #[test]
    fn a_new_unit_is_written_then_started() {
        let t = unit_request(7, 1, true);
        let write =
            UnitStep::Write { unit: unit("a.service"), hash: "new".into(), generation: 7, stop_within: None };
        let start = UnitStep::Start { unit: unit("a.service"), request: t };
        assert_eq!(
            plan_one(assigned_here(t), observed_unit(None, false, None)),
            [write.clone(), start.clone()]
        );
        // systemd has read a file of that name, such as one that the distribution ships.
        let known = ObservedUnit { loaded: true, ..observed_unit(None, false, None) };
        assert_eq!(plan_one(assigned_here(t), known), [write, UnitStep::Reload, start]);
    }

    #[test]
    fn partially_installed_unit_is_removed() {
        let half = ObservedUnit { is_partly_installed: true, ..observed_unit(None, false, None) };
        assert_eq!(plan_one(None, half.clone()), [UnitStep::Remove { unit: unit("a.service") }]);
        assert_eq!(plan_one(None, ObservedUnit { is_partly_installed: false, ..half }), []);
    }

    #[test]
    fn one_reload_serves_all_files_and_comes_before_the_first_start() {
        let names = ["a.service", "b.service", "c.service"];
        let desired = UnitAssignment::Assigned {
            hash: "new".into(),
            request: unit_request(7, 1, true),
            stop_within: None,
        };
        let desired = names.iter().map(|name| (unit(name), desired.clone())).collect();
        let observed =
            names.iter().map(|name| (unit(name), observed_unit(Some("old"), false, None))).collect();
        let steps = plan_steps(&desired, &observed, &BTreeSet::from(["new".to_string()]));
        let reload = steps.iter().position(|step| *step == UnitStep::Reload).unwrap();
        assert!(steps[..reload].iter().all(|step| matches!(step, UnitStep::Write { .. })));
        assert!(steps[reload + 1..].iter().all(|step| matches!(step, UnitStep::Start { .. })));
        assert_eq!(steps.len(), 7);
    }

    #[test]
    fn pending_reload_precedes_any_start() {
        let t = unit_request(7, 1, true);
        let unread = ObservedUnit { needs_reload: true, ..observed_unit(Some("new"), false, None) };
        let start = UnitStep::Start { unit: unit("a.service"), request: t };
        assert_eq!(plan_one(assigned_here(t), unread.clone()), [UnitStep::Reload, start]);
        // A removed unit also needs a reload, but not while it awaits a retry.
        let gone = ObservedUnit { needs_reload: true, ..ObservedUnit::default() };
        assert_eq!(plan_one(None, gone.clone()), [UnitStep::Reload]);
        assert_eq!(plan_one(None, ObservedUnit { busy: true, ..gone }), []);
    }

    #[test]
    fn a_service_waits_for_its_socket() {
        let here = || UnitAssignment::Assigned {
            hash: "new".into(),
            request: unit_request(7, 1, true),
            stop_within: None,
        };
        let names = ["a.service", "a.socket"];
        let desired = names.iter().map(|name| (unit(name), here())).collect();
        let start = |name: &str| UnitStep::Start { unit: unit(name), request: unit_request(7, 1, true) };
        let mut observed: BTreeMap<UnitName, ObservedUnit> =
            names.iter().map(|name| (unit(name), observed_unit(Some("new"), false, None))).collect();
        assert_eq!(plan_steps(&desired, &observed, &BTreeSet::new()), [start("a.socket")]);
        let socket = observed.get_mut(&unit("a.socket")).unwrap();
        // The socket is being fetched or started.
        (socket.busy, socket.has_job) = (true, true);
        assert_eq!(plan_steps(&desired, &observed, &BTreeSet::new()), []);
        // The socket cannot be started now.
        observed.get_mut(&unit("a.socket")).unwrap().has_job = false;
        assert_eq!(plan_steps(&desired, &observed, &BTreeSet::new()), [start("a.service")]);
        *observed.get_mut(&unit("a.socket")).unwrap() =
            observed_unit(Some("new"), true, Some(unit_request(7, 1, true)));
        assert_eq!(plan_steps(&desired, &observed, &BTreeSet::new()), [start("a.service")]);
    }

    #[test]
    fn fetching_a_unit_file_does_not_block_other_units() {
        let desired = BTreeMap::from([
            (
                unit("a.service"),
                UnitAssignment::Assigned {
                    hash: "other".into(),
                    request: unit_request(7, 1, true),
                    stop_within: None,
                },
            ),
            (
                unit("b.service"),
                UnitAssignment::Assigned {
                    hash: "new".into(),
                    request: unit_request(7, 1, true),
                    stop_within: None,
                },
            ),
        ]);
        let observed = desired.keys().map(|unit| (unit.clone(), observed_unit(None, false, None))).collect();
        let steps = plan_steps(&desired, &observed, &BTreeSet::from(["new".to_string()]));
        assert_eq!(steps[0], UnitStep::Fetch { unit: unit("a.service"), hash: "other".into() });
        assert_eq!(steps[2], UnitStep::Start { unit: unit("b.service"), request: unit_request(7, 1, true) });
    }

    #[test]
    fn start_request_waits_for_a_stopping_unit() {
        let (earlier, request) = (Some(unit_request(7, 1, true)), unit_request(7, 2, true));
        let stopping = ObservedUnit { is_stopping: true, ..observed_unit(Some("new"), true, earlier) };
        assert_eq!(plan_one(assigned_here(request), stopping), []);
        assert_eq!(
            plan_one(assigned_here(request), observed_unit(Some("new"), false, earlier)),
            [UnitStep::Start { unit: unit("a.service"), request }]
        );
    }

    #[test]
    fn running_unit_is_adopted() {
        let t = unit_request(7, 1, true);
        let note = UnitStep::MarkCompleted { unit: unit("a.service"), request: t };
        assert_eq!(
            plan_one(assigned_here(t), observed_unit(Some("new"), true, None)),
            std::slice::from_ref(&note)
        );
        // The files in /run were lost: they are written again and the unit keeps running.
        let all = plan_one(assigned_here(t), observed_unit(None, true, None));
        assert_eq!(all.last(), Some(&note));
        assert!(!all.iter().any(|step| matches!(step, UnitStep::Stop { .. } | UnitStep::Start { .. })));
    }

    #[test]
    fn manually_stopped_unit_stays_stopped_until_a_new_request() {
        let t = unit_request(7, 1, true);
        assert_eq!(plan_one(assigned_here(t), observed_unit(Some("new"), false, Some(t))), []);
        let needs_job = unit_request(7, 2, true);
        assert_eq!(
            plan_one(assigned_here(needs_job), observed_unit(Some("new"), false, Some(t))),
            [UnitStep::Start { unit: unit("a.service"), request: needs_job }]
        );
    }

    #[test]
    fn obsolete_start_is_replaced_by_a_stop() {
        let starting =
            |file: &str| ObservedUnit { busy: true, starting: true, ..observed_unit(Some(file), true, None) };
        let stop = |ticket| UnitStep::Stop { unit: unit("a.service"), request: ticket };
        assert_eq!(plan_one(None, starting("new")), [stop(None)]);
        let halt = unit_request(7, 2, false);
        assert_eq!(plan_one(assigned_here(halt), starting("new")), [stop(Some(halt))]);
        assert_eq!(plan_one(assigned_here(unit_request(7, 2, true)), starting("old")), [stop(None)]);
        assert_eq!(plan_one(assigned_here(unit_request(7, 2, true)), starting("new")), []);
        assert_eq!(plan_one(Some(UnitAssignment::Unchanged), starting("new")), []);
    }

    #[test]
    fn a_restart_is_done_once_and_only_where_the_unit_was_started_before() {
        let needs_job = UnitRequest { job_type: UnitJobType::Restart, ..unit_request(7, 2, true) };
        let start = UnitStep::Start { unit: unit("a.service"), request: needs_job };
        let before = Some(unit_request(7, 1, true));
        assert_eq!(
            plan_one(assigned_here(needs_job), observed_unit(Some("new"), true, before)),
            std::slice::from_ref(&start)
        );
        assert_eq!(plan_one(assigned_here(needs_job), observed_unit(Some("new"), false, before)), [start]);
        assert_eq!(plan_one(assigned_here(needs_job), observed_unit(Some("new"), true, Some(needs_job))), []);
        let found = plan_one(assigned_here(needs_job), observed_unit(Some("new"), true, None));
        assert_eq!(found, [UnitStep::MarkCompleted { unit: unit("a.service"), request: needs_job }]);
    }

    #[test]
    fn loaded_state_stops_a_running_unit_once() {
        let t = unit_request(7, 2, false);
        assert_eq!(
            plan_one(assigned_here(t), observed_unit(Some("new"), true, Some(unit_request(7, 1, true)))),
            [UnitStep::Stop { unit: unit("a.service"), request: Some(t) }]
        );
        assert_eq!(plan_one(assigned_here(t), observed_unit(Some("new"), true, Some(t))), []);
    }

    #[test]
    fn new_generation_is_written_without_a_restart() {
        let t = unit_request(9, 1, true);
        assert_eq!(
            plan_one(assigned_here(t), observed_unit(Some("new"), true, Some(unit_request(7, 1, true)))),
            [
                UnitStep::Write {
                    unit: unit("a.service"),
                    hash: "new".into(),
                    generation: 9,
                    stop_within: None
                },
                UnitStep::Reload,
                UnitStep::MarkCompleted { unit: unit("a.service"), request: t },
            ]
        );
    }

    #[test]
    fn unit_is_stopped_before_its_file_is_replaced() {
        let t = unit_request(7, 2, true);
        let stop = UnitStep::Stop { unit: unit("a.service"), request: None };
        assert_eq!(
            plan_one(assigned_here(t), observed_unit(Some("old"), true, Some(unit_request(7, 1, true)))),
            [stop]
        );
        let after =
            plan_one(assigned_here(t), observed_unit(Some("old"), false, Some(unit_request(7, 1, true))));
        std::assert_matches!(after[..], [UnitStep::Write { .. }, UnitStep::Reload, UnitStep::Start { .. }]);
    }

    #[test]
    fn running_version_stops_only_when_its_successor_is_ready() {
        let plan = |launched, converted: Option<&str>| {
            let request = unit_request(8, 2, launched);
            let desired = UnitAssignment::Assigned { hash: "next".into(), request, stop_within: None };
            let converted_hash = converted.map(Into::into);
            plan_one(Some(desired), ObservedUnit { converted_hash, ..observed_unit(Some("old"), true, None) })
        };
        let fetch = || UnitStep::Fetch { unit: unit("a.service"), hash: "next".into() };
        let stop = || UnitStep::Stop { unit: unit("a.service"), request: None };
        assert_eq!(plan(true, None), [fetch()]);
        assert_eq!(plan(true, Some("other")), [fetch()]);
        assert_eq!(plan(true, Some("next")), [stop()]);
        assert_eq!(plan(false, None), [stop()]);
    }

    #[test]
    fn unassigned_unit_is_stopped_then_removed() {
        assert_eq!(
            plan_one(None, observed_unit(Some("old"), true, None)),
            [UnitStep::Stop { unit: unit("a.service"), request: None }]
        );
        assert_eq!(
            plan_one(None, observed_unit(Some("old"), false, None)),
            [UnitStep::Remove { unit: unit("a.service") }]
        );
        // A host unit is left alone.
        assert_eq!(plan_one(None, observed_unit(None, true, None)), []);
    }

    #[test]
    fn unchanged_busy_or_unknown_units_get_no_steps() {
        assert_eq!(plan_one(Some(UnitAssignment::Unchanged), observed_unit(Some("old"), true, None)), []);
        assert_eq!(plan_one(None, ObservedUnit { busy: true, ..observed_unit(Some("old"), true, None) }), []);
        assert_eq!(
            plan_one(None, ObservedUnit { is_running: None, ..observed_unit(Some("old"), true, None) }),
            []
        );
    }
}
