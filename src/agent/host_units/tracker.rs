//! Decides from readings of the host's units which of them are broken. Does no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use tokio::time::Instant;

use muster_base::ids::UnitName;
use muster_model::RecordTime;
use muster_model::records::host::HostFault;
use muster_model::records::unit_event::REFUSED_START;
use muster_systemd::HostUnit;

use crate::timer_runs::RUN_ENDED_BY_SHUTDOWN;
use crate::units::crash_loop::{CrashLoopDetector, MIN_STABLE_TIME};

/// Time after which a service that waits for its restart counts as broken even without a crash loop.
const MAX_RESTART_WAIT: Duration = Duration::from_secs(30);
/// A shorter run is not worth a write to the disk.
const MIN_OPEN_RUN_AGE: Duration = Duration::from_secs(2);
/// systemd signals neither the result of a container's health check nor the removal of a stopped container.
const CONTAINER_POLL_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct FaultTracker {
    faults: BTreeMap<UnitName, HostFault>,
    restarts: BTreeMap<UnitName, CrashLoopDetector>,
    open_runs: OpenRuns,
}

/// The services that are in the middle of a run, each with its timer.
pub(super) type OpenRuns = BTreeMap<UnitName, UnitName>;

impl FaultTracker {
    pub(super) fn new(faults: BTreeMap<UnitName, HostFault>, open_runs: OpenRuns) -> Self {
        Self { faults, restarts: BTreeMap::new(), open_runs }
    }

    pub(super) fn open_runs(&self) -> &OpenRuns {
        &self.open_runs
    }

    pub(super) fn faults(&self) -> &BTreeMap<UnitName, HostFault> {
        &self.faults
    }

    /// `units` must include those of [`Self::faults`] and [`Self::open_runs`]. Returns the time at which to observe again even without a change.
    pub(super) fn observe(
        &mut self,
        units: &[HostUnit],
        is_booting: bool,
        now: Instant,
        wall_time: Timestamp,
    ) -> Option<Instant> {
        let (mut before, mut due) = (std::mem::take(self), Vec::new());
        for unit in units {
            let mut restarts = before.restarts.remove(unit.name()).unwrap_or_default();
            due.extend(restarts.observe(&unit.status, now, wall_time));
            let ended_run = before.open_runs.remove(unit.name()).filter(|_| !unit.has_started);
            let known = before.faults.remove(unit.name()).or(ended_run.map(|timer| HostFault {
                is_restarting: false,
                timer: Some(timer),
                detail: RUN_ENDED_BY_SHUTDOWN.into(),
                since: RecordTime::new(wall_time),
            }));
            if let Some(timer) = unit.timer.clone().filter(|_| unit.is_timer_run) {
                match MIN_OPEN_RUN_AGE.checked_sub(state_age(unit, wall_time)).filter(|rest| !rest.is_zero())
                {
                    Some(rest) => due.push(now + rest),
                    None => drop(self.open_runs.insert(unit.name().clone(), timer)),
                }
            }
            due.extend(
                (unit.has_health_check || unit.container_fault.is_some())
                    .then(|| now + CONTAINER_POLL_INTERVAL),
            );
            let is_looping = restarts.crash_loop().is_some();
            let time_to_verdict = time_to_verdict(unit, known.as_ref(), wall_time).filter(|_| !is_looping);
            due.extend(time_to_verdict.map(|time| now + time));
            // A reading finds the exit status only between two processes.
            let last_detail = || known.as_ref().map_or("see its log".into(), |known| known.detail.clone());
            let fault = match unit.failure().or_else(|| is_looping.then(last_detail)) {
                // systemd keeps the failure of a unit whose file is gone.
                _ if unit.is_removed() => None,
                _ if time_to_verdict.is_some() => known,
                Some(detail) => Some(HostFault {
                    is_restarting: !unit.status.active.is_failed() && !unit.is_refused,
                    timer: unit.timer.clone(),
                    detail,
                    since: known.map_or(RecordTime::new(wall_time), |known| known.since),
                }),
                None => known.filter(|known| !has_recovered(unit, known, is_booting)),
            };
            self.faults.extend(fault.map(|fault| (unit.name().clone(), fault)));
            self.restarts.insert(unit.name().clone(), restarts);
        }
        due.into_iter().min()
    }
}

/// Returns how much longer a service that systemd restarts must stay as it is before that changes whether it is broken. One
/// quick restart is no fault, and one start is no recovery.
fn time_to_verdict(unit: &HostUnit, known: Option<&HostFault>, wall_time: Timestamp) -> Option<Duration> {
    let needed = match known {
        // A timer's run that has failed is a fault, even if it is repeated.
        _ if unit.is_refused || known.is_none() && unit.timer.is_some() => return None,
        None if unit.failure().is_some() && !unit.status.active.is_failed() => MAX_RESTART_WAIT,
        Some(known) if known.is_restarting && unit.has_processes() => MIN_STABLE_TIME,
        _ => return None,
    };
    needed.checked_sub(state_age(unit, wall_time)).filter(|rest| !rest.is_zero())
}

fn state_age(unit: &HostUnit, wall_time: Timestamp) -> Duration {
    Duration::from_micros(wall_time.as_microsecond().cast_unsigned().abs_diff(unit.status.since_us))
}

/// Judges a unit that shows no failure now. Neither a new attempt nor a reboot proves that the unit is fine.
fn has_recovered(unit: &HostUnit, fault: &HostFault, is_booting: bool) -> bool {
    let active = &unit.status.active;
    match () {
        _ if active.is_running() => fault.timer.is_none() || !unit.has_processes(),
        // A restart of the timer erases the trace of a refusal, and an earlier run proves nothing.
        _ if fault.detail == REFUSED_START && fault.timer.is_some() && unit.timer.is_some() => {
            active.is_inactive()
                && unit.status.since_us.cast_signed() >= Timestamp::from(fault.since).as_microsecond()
                && unit.has_started
        }
        // The unit has succeeded, or an operator has stopped or reset it.
        _ if active.is_inactive() && unit.has_started => true,
        _ => active.is_inactive() && !is_booting && unit.timer.is_none() && !unit.is_missing,
    }
}

#[cfg(test)]
mod tests {
    use muster_systemd::UnitStatus;

    use super::*;

    /// Each state has the active state, the sub-state and further words. Returns the fault after each, 10 s apart.
    fn faults(states: &[&str]) -> Vec<&'static str> {
        let (mut tracker, start) = (FaultTracker::default(), Instant::now());
        let observe = |(step, state): (u64, &&str)| {
            let words = Vec::from_iter(state.split(' '));
            let has = |word| words.contains(&word);
            let status = UnitStatus {
                load: if has("masked") { "masked" } else { "loaded" }.into(),
                active: words[0].into(),
                sub: words[1].into(),
                result: "exit-code".into(),
                since_us: states[..if has("untouched") { 0 } else { step as usize }]
                    .iter()
                    .rposition(|it| it != state)
                    .map_or(0, |before| before as u64 + 1)
                    * 10_000_000,
                restarts: words.iter().find_map(|word| word.parse().ok()).unwrap_or_default(),
                ..UnitStatus::not_found("a.service".parse().unwrap())
            };
            let unit = HostUnit {
                timer: "a.timer".parse().ok().filter(|_| has("timer")),
                has_started: !has("rebooted"),
                is_missing: has("enabled"),
                is_refused: has("refused"),
                is_timer_run: has("run"),
                ..HostUnit::new(status)
            };
            tracker.observe(
                &[unit],
                has("booting"),
                start + Duration::from_secs(10 * step),
                Timestamp::UNIX_EPOCH + Duration::from_secs(10 * step),
            );
            tracker.faults().values().next().map_or("", HostFault::predicate)
        };
        (0..).zip(states).map(observe).collect()
    }

    #[test]
    fn a_fault_ends_only_when_the_unit_is_seen_to_be_fine() {
        for (failure, state, is_fine) in [
            ("failed failed", "active running", true),
            ("failed failed", "inactive dead enabled", true),
            ("failed failed", "inactive dead rebooted", true),
            ("failed failed", "failed failed masked", true),
            ("failed failed", "activating start", false),
            ("failed failed", "inactive dead rebooted booting", false),
            ("failed failed", "inactive dead rebooted enabled", false),
            ("inactive dead refused", "active running", true),
            ("inactive dead refused timer", "inactive dead timer", true),
            ("inactive dead refused timer", "inactive dead timer untouched", false),
            ("inactive dead refused timer", "inactive dead timer rebooted", false),
            ("activating auto-restart timer", "activating start timer", false),
            ("failed failed timer", "inactive dead timer", true),
            ("failed failed timer", "inactive dead rebooted", true),
            ("failed failed timer", "inactive dead timer rebooted masked", true),
            ("failed failed timer", "activating start timer", false),
            ("failed failed timer", "active running timer", false),
            ("failed failed timer", "inactive dead timer rebooted", false),
        ] {
            let faults = faults(&["active running", failure, state]);
            assert_eq!([faults[0], faults[2]], ["", if is_fine { "" } else { faults[1] }], "{state}");
            assert_ne!(faults[1], "");
        }
    }

    /// Returns `x` for each reading with a fault. Each state comes with its number of readings.
    fn restarts(states: &[(&str, usize)]) -> String {
        let states = Vec::from_iter(states.iter().flat_map(|(state, count)| vec![*state; *count]));
        faults(&states).into_iter().map(|fault| if fault == "is restarting" { 'x' } else { '.' }).collect()
    }

    #[test]
    fn restarts_are_a_fault_if_they_repeat_or_take_long_and_until_the_service_is_stable() {
        let (up, waiting) = ("active running 0", "activating auto-restart 0");
        assert_eq!(restarts(&[(up, 1), (waiting, 1), ("active running 1", 2)]), "....");
        assert_eq!(restarts(&[(waiting, 4), ("active running 0 rebooted", 7)]), "...xxxxxxx.");
        assert_eq!(restarts(&[(up, 1), (waiting, 5), ("active running 1", 7)]), "....xxxxxxxx.");
        assert_eq!(restarts(&[(up, 1), ("active running 2", 1), ("active running 3", 7)]), "..xxxxxx.");
    }

    #[test]
    fn a_run_that_a_reboot_has_ended_is_a_fault_until_the_next_one_succeeds() {
        let (run, ended) = ("activating start timer run", "inactive dead timer");
        let faults = faults(&[run, run, ended, run, run, "inactive dead timer rebooted", run, ended]);
        assert_eq!(Vec::from_iter(faults.iter().map(|it| it.len().min(1))), [0, 0, 0, 0, 0, 1, 1, 0]);
    }
}
