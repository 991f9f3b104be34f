//! Judges the runs of one timer by the states that systemd reports.

use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::TimeZone;

use muster_model::records::job::max_run_delay_seconds;
use muster_model::records::unit_event::describe_failure;
use muster_model::time::calendar::CalendarSpec;
use muster_systemd::{TimerRepetition, UnitStatus};

const SIGTERM: i32 = 15;

/// Follows the runs of one service.
#[derive(Default)]
pub(super) struct RunTracker {
    invocation_id: String,
    /// The time at which the run in progress was first seen.
    pub running_since: Option<Timestamp>,
    /// The service is still active after its run.
    has_exited: bool,
    longest_success_seconds: u64,
    /// The time at which the timer elapsed for the last run that was returned as overdue.
    overdue_us: u64,
    /// The last result that was returned is a success.
    has_succeeded: bool,
    /// The time of the last refused start that was returned.
    refused_us: u64,
    is_retired: bool,
}

pub(super) type RunEnd = (Timestamp, Result<(), String>);

impl RunTracker {
    /// Returns the end of a run that is worth a write: each failure, and each success that does not follow another.
    pub(super) fn observe(&mut self, status: &UnitStatus, now: Timestamp) -> Option<RunEnd> {
        self.is_retired = false;
        let id = &status.invocation.as_ref()?.id;
        if id.is_empty() {
            // systemd has unloaded the service, which it does not do with a failed one.
            let (began, is_removed) = (self.running_since.take()?, status.load != "loaded");
            self.has_succeeded &= !is_removed;
            return is_removed.then(|| (began, Err("it was removed before its end".into())));
        }
        let is_running = !matches!(status.sub.as_str(), "dead" | "failed" | "exited")
            && !status.sub.starts_with("auto-restart");
        self.has_exited = status.sub == "exited";
        let is_new = std::mem::replace(&mut self.invocation_id, id.clone()) != *id;
        let (began, was_running) = (self.running_since, self.running_since.is_some());
        self.running_since = is_running.then(|| began.filter(|_| !is_new).unwrap_or(now));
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
        if let Some(began) = began.filter(|_| outcome.is_ok()) {
            self.longest_success_seconds =
                self.longest_success_seconds.max(now.as_second().abs_diff(began.as_second()));
        }
        let is_repeated = std::mem::replace(&mut self.has_succeeded, outcome.is_ok()) && outcome.is_ok();
        (!is_repeated).then(|| (to_timestamp(status.since_us).unwrap_or(now), outcome))
    }

    /// Forgets all runs, and returns whether one may still be recorded.
    pub(super) fn observe_retirement(&mut self) -> bool {
        !std::mem::replace(self, Self { is_retired: true, ..Self::default() }).is_retired
    }

    /// Returns the time from which a service that stays active has held up its timer for too long, until that is reported.
    pub(super) fn overdue_at(&self, timer: &UnitStatus) -> Option<Timestamp> {
        let elapsed = to_timestamp(timer.elapsed_us).filter(|_| timer.elapsed_us != self.overdue_us)?;
        let next_time = |repetition: &TimerRepetition| match repetition {
            TimerRepetition::Calendar(text) => {
                CalendarSpec::parse(text, TimeZone::system(), |name| TimeZone::get(name).ok())
                    .ok()?
                    .next(elapsed)
            }
            TimerRepetition::Interval(interval) => elapsed.checked_add(*interval).ok(),
        };
        let delay = if self.has_exited { 0 } else { max_run_delay_seconds(self.longest_success_seconds) };
        timer.repetitions.iter().filter_map(next_time).min()?.checked_add(Duration::from_secs(delay)).ok()
    }

    /// Returns a failure once [`Self::overdue_at`] has passed. systemd starts no service that is still active.
    pub(super) fn observe_overdue(&mut self, timer: &UnitStatus, now: Timestamp) -> Option<RunEnd> {
        let since = self.overdue_at(timer).filter(|since| *since <= now)?;
        (self.overdue_us, self.has_succeeded) = (timer.elapsed_us, false);
        let cause = if self.has_exited { "RemainAfterExit=yes keeps it active" } else { "it has not ended" };
        Some((since, Err(format!("{cause}, so its timer cannot start it again"))))
    }

    /// Returns a failure if the timer has elapsed without any effect on its service. systemd keeps no other trace of a start
    /// that a dependency or an assertion has prevented. `service` must be read after `elapsed_us`.
    pub(super) fn observe_refused_start(&mut self, elapsed_us: u64, service: &UnitStatus) -> Option<RunEnd> {
        let is_untouched =
            service.active.is_inactive() && service.load == "loaded" && service.since_us < elapsed_us;
        if !is_untouched || !service.failed_condition.is_empty() || elapsed_us == self.refused_us {
            return None;
        }
        (self.refused_us, self.has_succeeded) = (elapsed_us, false);
        Some((to_timestamp(elapsed_us)?, Err(muster_model::records::unit_event::REFUSED_START.into())))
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

    fn service(sub: &str) -> UnitStatus {
        let invocation = Some(Invocation { id: "a".into(), activated_us: 0 });
        UnitStatus {
            sub: sub.into(),
            result: "success".into(),
            invocation,
            ..UnitStatus::not_found("a.service".parse().unwrap())
        }
    }

    #[test]
    fn a_service_that_holds_up_its_timer_is_reported_once() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let daily = || vec![TimerRepetition::Calendar("*-*-* 00:00:00 UTC".into())];
        for (sub, repetitions, expected) in [
            ("start", daily(), vec![90_000]),
            ("exited", daily(), vec![86_400]),
            ("start", vec![TimerRepetition::Interval(Duration::from_secs(99))], vec![3700]),
            ("running", vec![], vec![]),
        ] {
            let (mut tracker, timer) = (
                RunTracker::default(),
                UnitStatus { elapsed_us: 1_000_000, repetitions, ..service("running") },
            );
            tracker.observe(&service(sub), at(1));
            let reports = (0..100_000)
                .step_by(100)
                .filter(|second| tracker.observe_overdue(&timer, at(*second)).is_some());
            assert_eq!(Vec::from_iter(reports), expected, "{sub}");
        }
    }

    #[test]
    fn a_run_whose_service_is_removed_has_failed() {
        let removed = UnitStatus { invocation: Some(Invocation::default()), ..service("dead") };
        for (sub, has_failed) in [("start", true), ("dead", false)] {
            let mut tracker = RunTracker::default();
            tracker.observe(&service(sub), Timestamp::UNIX_EPOCH);
            assert_eq!(tracker.observe(&removed, Timestamp::UNIX_EPOCH).is_some(), has_failed);
        }
    }
}
