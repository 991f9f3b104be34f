//! Records in the store how the runs of this machine's timers end, those of the cluster and adopted ones.
//!
//! A service's state shows a failed run only until the next one begins, the machine reboots or the timer moves.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use jiff::Timestamp;
use tokio::sync::broadcast::{Receiver, error::RecvError};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use muster_base::clock::wall_time;
use muster_base::ids::{MachineId, UnitName};
use muster_client::{Client, Mirror};
use muster_cluster::id_claim::MachineIdClaim;
use muster_model::records::timer_run::{TIMER_RUN_TTL_SECONDS, TimerRun, timer_run_key};
use muster_model::records::unit_event::describe_failure;
use muster_systemd::{BusError, Systemd, UnitChange, UnitStatus};

use crate::driver::DriverContext;
use crate::heartbeats::adoption_records;
use crate::presence::UnitStates;

const RETRY_DELAY: Duration = Duration::from_secs(2);
const SIGTERM: i32 = 15;

type Timers = BTreeSet<UnitName>;

pub(crate) struct TimerRunRecorder {
    client: Client,
    systemd: Systemd,
    me: MachineId,
    id_claim: MachineIdClaim,
    states: watch::Receiver<UnitStates>,
    adoptions: Mirror,
    trackers: BTreeMap<UnitName, RunTracker>,
    /// The timers and their services.
    observed: BTreeSet<UnitName>,
    unwritten: BTreeMap<UnitName, TimerRun>,
}

impl TimerRunRecorder {
    pub(crate) fn new(
        context: &DriverContext,
        states: watch::Receiver<UnitStates>,
        adoptions: Mirror,
    ) -> Self {
        let (trackers, observed, unwritten) = Default::default();
        Self {
            client: context.client.clone(),
            systemd: context.systemd.clone(),
            me: context.machine_id.clone(),
            id_claim: context.id_claim.clone(),
            states,
            adoptions,
            trackers,
            observed,
            unwritten,
        }
    }

    pub(crate) async fn run(mut self) -> Infallible {
        loop {
            let (timers, changes) = (self.timers(), self.systemd.subscribe_to_changes());
            let observed = self.observe(&timers).await;
            if let Err(error) = &observed {
                tracing::debug!(%error, "cannot read the runs of timers; retrying");
            }
            self.write_runs().await;
            let must_retry = observed.is_err() || !self.unwritten.is_empty();
            self.wait_for_changes(&timers, changes, must_retry.then(|| Instant::now() + RETRY_DELAY)).await;
        }
    }

    fn timers(&self) -> Timers {
        let is_timer = |unit: &UnitName| unit.suffix() == "timer";
        let adopted = self.adoptions.read(adoption_records).into_iter().flatten();
        let mut timers = Timers::from_iter(adopted.map(|(unit, _)| unit).filter(is_timer));
        let states = self.states.borrow();
        let own = states.iter().filter(|(unit, state)| is_timer(unit) && state.unit_generation > 0);
        timers.extend(own.map(|(unit, _)| unit.clone()));
        timers
    }

    async fn observe(&mut self, timers: &Timers) -> Result<(), BusError> {
        self.trackers.retain(|timer, _| timers.contains(timer));
        self.observed.clone_from(timers);
        if timers.is_empty() {
            return Ok(());
        }
        for timer in self.systemd.status(&Vec::from_iter(timers.iter().cloned())).await? {
            let Some(service) = timer.triggered_unit else { continue };
            self.observed.insert(service.clone());
            let Some(status) = self.systemd.status(std::slice::from_ref(&service)).await?.pop() else {
                continue;
            };
            let tracker = self.trackers.entry(timer.name.clone()).or_default();
            let run = tracker.observe(&status, wall_time());
            if let Some((ended, outcome)) = tracker.observe_refused_start(timer.elapsed_us, &status).or(run) {
                self.unwritten.insert(timer.name, TimerRun { service, ended, failure: outcome.err() });
            }
        }
        Ok(())
    }

    async fn write_runs(&mut self) {
        while let Some(entry) = self.unwritten.first_entry().filter(|_| self.id_claim.is_valid()) {
            let key = timer_run_key(&self.me, entry.key());
            match self.client.put_record(&key, entry.get(), Some(TIMER_RUN_TTL_SECONDS)).await {
                Ok(()) => {}
                Err(error) if error.is_denied() => {
                    tracing::warn!(timer = %entry.key(), %error, "cannot record a timer's run; run `muster role setup`");
                }
                Err(error) => return tracing::debug!(%error, "cannot record a timer's run; retrying"),
            }
            entry.remove();
        }
    }

    async fn wait_for_changes(
        &mut self,
        timers: &Timers,
        mut changes: Receiver<UnitChange>,
        retry_at: Option<Instant>,
    ) {
        while self.timers() == *timers {
            tokio::select! {
                Ok(()) = self.states.changed() => {}
                () = self.adoptions.changed() => {}
                () = sleep_until(retry_at.unwrap_or_else(Instant::now)), if retry_at.is_some() => return,
                change = changes.recv(), if !timers.is_empty() => match change {
                    Ok(UnitChange::Unit(unit)) if !self.observed.contains(&unit) => {}
                    Ok(_) | Err(RecvError::Lagged(_)) => return,
                    Err(RecvError::Closed) => std::future::pending().await,
                },
            }
        }
    }
}

/// Follows the runs of one service.
#[derive(Default)]
struct RunTracker {
    invocation_id: String,
    is_running: bool,
    /// The last result that was returned is a success.
    has_succeeded: bool,
    /// The time of the last refused start that was returned.
    refused_us: u64,
}

type RunEnd = (Timestamp, Result<(), String>);

impl RunTracker {
    /// Returns the end of a run that is worth a write: each failure, and each success that does not follow another.
    fn observe(&mut self, status: &UnitStatus, now: Timestamp) -> Option<RunEnd> {
        let id = status.invocation.as_ref().map(|invocation| &invocation.id).filter(|id| !id.is_empty())?;
        let is_running = !matches!(status.sub.as_str(), "dead" | "failed" | "exited")
            && !status.sub.starts_with("auto-restart");
        let is_new = std::mem::replace(&mut self.invocation_id, id.clone()) != *id;
        let was_running = std::mem::replace(&mut self.is_running, is_running);
        let interrupted = || Err("it was stopped before its end".into());
        let outcome = match status.result.as_str() {
            // `Restart=`, or a timer that has elapsed during a run, starts the next one before any query sees the end.
            _ if is_running => {
                let crash = status.last_exit.clone().filter(|exit| exit != "exit status 0").map(Err);
                crash.or(status.previous_run.clone()).filter(|_| is_new && was_running)?
            }
            _ if !is_new && !was_running => return None,
            // A condition says nothing about the work.
            "exec-condition" => return None,
            "success" if status.was_stopped || status.was_killed => interrupted(),
            "success" => Ok(()),
            "signal" if status.exit_status == Some(SIGTERM) => interrupted(),
            result => Err(describe_failure(result, status.exit_status.map(Into::into))),
        };
        let is_repeated = std::mem::replace(&mut self.has_succeeded, outcome.is_ok()) && outcome.is_ok();
        (!is_repeated).then(|| (to_timestamp(status.since_us).unwrap_or(now), outcome))
    }

    /// Returns a failure if the timer has elapsed without any effect on its service. systemd keeps no other trace of a start
    /// that a dependency or an assertion has prevented. `service` must be read after `elapsed_us`.
    fn observe_refused_start(&mut self, elapsed_us: u64, service: &UnitStatus) -> Option<RunEnd> {
        let is_untouched =
            service.active.is_inactive() && service.load == "loaded" && service.since_us < elapsed_us;
        if !is_untouched || !service.failed_condition.is_empty() || elapsed_us == self.refused_us {
            return None;
        }
        (self.refused_us, self.has_succeeded) = (elapsed_us, false);
        Some((to_timestamp(elapsed_us)?, Err("a dependency or an assertion kept it from starting".into())))
    }
}

fn to_timestamp(unix_us: u64) -> Option<Timestamp> {
    Timestamp::from_microsecond(unix_us.cast_signed()).ok().filter(|_| unix_us > 0)
}

#[cfg(test)]
mod tests {
    use muster_systemd::Invocation;

    use super::*;

    #[test]
    fn each_failure_and_the_next_success_are_reported_once() {
        let mut tracker = RunTracker::default();
        let failed = || Some(Err("exit status 3".to_string()));
        for (id, sub, result, previous_run, expected) in [
            ("", "dead", "success", None, None),
            ("a", "dead", "success", None, Some(Ok(()))),
            ("b", "dead", "success", None, None),
            ("c", "failed", "exit-code", None, failed()),
            ("d", "start", "success", failed(), None),
            ("e", "start", "success", failed(), failed()),
            ("e", "dead", "exec-condition", None, None),
            ("f", "start", "success", None, None),
            ("g", "start", "success", Some(Ok(())), Some(Ok(()))),
            ("g", "auto-restart", "exit-code", None, failed()),
            ("h", "exited", "success", None, Some(Ok(()))),
        ] {
            let status = UnitStatus {
                sub: sub.into(),
                result: result.into(),
                exit_status: Some(3),
                previous_run,
                invocation: Some(Invocation { id: id.into(), activated_us: 0 }),
                ..UnitStatus::not_found("a.service".parse().unwrap())
            };
            let reports = [(); 2].map(|()| Some(tracker.observe(&status, Timestamp::UNIX_EPOCH)?.1));
            assert_eq!(reports, [expected, None], "{id} {sub}");
        }
    }

    #[test]
    fn a_run_that_is_killed_or_never_begins_is_a_failure() {
        let ended = UnitStatus {
            load: "loaded".into(),
            result: "success".into(),
            since_us: 10,
            invocation: Some(Invocation { id: "a".into(), activated_us: 0 }),
            ..UnitStatus::not_found("a.service".parse().unwrap())
        };
        let mut tracker = RunTracker::default();
        let killed = UnitStatus { was_killed: true, ..ended.clone() };
        assert!(tracker.observe(&killed, Timestamp::UNIX_EPOCH).unwrap().1.is_err());
        let refusals =
            [0, 9, 11, 11, 12].map(|elapsed_us| tracker.observe_refused_start(elapsed_us, &ended).is_some());
        assert_eq!(refusals, [false, false, true, false, true]);
        let skipped = UnitStatus { failed_condition: "ConditionACPower=true".into(), ..ended };
        assert_eq!(tracker.observe_refused_start(13, &skipped), None);
    }
}
