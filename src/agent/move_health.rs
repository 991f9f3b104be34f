//! Decides when the new copy of a moving unit can replace the old one, and when it has failed. Does no I/O.

use std::time::Duration;

use muster_cluster::{CopyStatus, DownCause, Health, HealthTimer, PortState, StartStage};
use muster_model::options::update_policy::{DEFAULT_HEALTHY_TIME, UpdatePolicy};

/// Time for which a new copy that has already crashed must stay healthy.
const MIN_HEALTHY_TIME_AFTER_CRASH: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum MoveVerdict {
    /// The old copy may stop.
    Complete,
    /// Another machine should be tried, for this reason. If there is none, the move can still complete.
    Failed(String),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct ObservedCopy {
    pub status: CopyStatus,
    pub main_pid: Option<u32>,
}

/// The history of one new copy. Times count from the start of the move to its machine.
#[derive(Default)]
pub(super) struct MoveProgress {
    /// Number of machines on which this move has failed. Each doubles the timeouts, so that a service that is slow
    /// everywhere still arrives.
    earlier_failures: u32,
    started_at: Option<Duration>,
    ready: HealthTimer,
    main_pid: Option<u32>,
    has_crashed: bool,
}

impl MoveProgress {
    pub(crate) fn new(earlier_failures: usize) -> Self {
        Self { earlier_failures: earlier_failures.try_into().unwrap_or(u32::MAX), ..Self::default() }
    }

    /// `old` and `new` are the copies on this machine and on the target.
    pub(crate) fn observe(
        &mut self,
        old: CopyStatus,
        new: ObservedCopy,
        policy: &UpdatePolicy,
        now: Duration,
    ) -> Option<MoveVerdict> {
        // A start job can outlast automatic restarts, and the generation is reported only when it ends.
        let is_restarting = new.status.health == Health::Down(DownCause::Restarting);
        let health = if new.status.lag.placement { Health::Unknown } else { new.status.health };
        let pid = new.main_pid.filter(|_| health.is_active());
        let has_new_process = pid.is_some_and(|pid| self.main_pid.replace(pid).is_some_and(|it| it != pid));
        self.has_crashed |= has_new_process || is_restarting;
        let has_started = match health {
            Health::Serving { .. }
            | Health::Unhealthy
            | Health::Finished
            | Health::Down(DownCause::Inactive) => true,
            Health::Starting(stage) => stage != StartStage::Activating,
            // The scheduler handles a failed or refused copy without help.
            Health::Down(_) | Health::Unknown => is_restarting,
        };
        if has_started {
            self.started_at.get_or_insert(now);
        }
        let loses_clients = old.health.is_active() && !new.status.port.can_replace(old.port);
        // An old copy that serves nothing must not block a drain.
        let is_ready = match old.health {
            Health::Down(DownCause::Restarting) if self.has_crashed => return Some(MoveVerdict::Complete),
            Health::Unhealthy | Health::Starting(StartStage::WarmingUp) => health.is_active(),
            _ => health.is_serving() && !loses_clients,
        };
        if let Some(time) = self.ready.observe(is_ready && !has_new_process, None, now) {
            let minimum = if self.has_crashed { MIN_HEALTHY_TIME_AFTER_CRASH } else { DEFAULT_HEALTHY_TIME };
            return (time >= policy.later_healthy_time().max(minimum)).then_some(MoveVerdict::Complete);
        }
        // A oneshot service that is finishing its run here need not start on the new machine.
        let failure = self.failure(policy, now).filter(|_| old.health.is_active())?;
        match new.status.port {
            // The next probes decide, which a long TTL delays.
            PortState::Closed if health.is_serving() && !self.has_crashed => None,
            port @ PortState::Refusing => {
                Some(MoveVerdict::Failed(format!("{failure}: it {}", port.description())))
            }
            _ => Some(MoveVerdict::Failed(failure)),
        }
    }

    fn failure(&self, policy: &UpdatePolicy, now: Duration) -> Option<String> {
        if self.has_crashed {
            return Some("exited and was restarted by systemd".into());
        }
        let (since, timeout, goal) = match self.started_at {
            Some(started_at) => (started_at, policy.unhealthy_timeout(), "healthy"),
            None => (Duration::ZERO, policy.replica_update_timeout(), "started"),
        };
        let timeout = timeout.saturating_mul(2_u32.saturating_pow(self.earlier_failures));
        (now.saturating_sub(since) >= timeout)
            .then(|| format!("not {goal} after {}", humantime::format_duration(timeout)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEALTHY: Health = Health::Serving { pid: Some(1) };
    const RESTARTING: Health = Health::Down(DownCause::Restarting);
    const STARTING: Health = Health::Starting(StartStage::Activating);
    const UNCHECKED: Health = Health::Starting(StartStage::Unchecked);
    const EXITED: Health = Health::Down(DownCause::Inactive);

    fn observe(
        progress: &mut MoveProgress,
        old: CopyStatus,
        health: Health,
        second: u32,
    ) -> Option<MoveVerdict> {
        let main_pid = if let Health::Serving { pid } = health { pid } else { Some(1) };
        let new = ObservedCopy { status: CopyStatus { health, ..CopyStatus::UNKNOWN }, main_pid };
        progress.observe(old, new, &UpdatePolicy::default(), Duration::from_secs(second.into()))
    }

    /// Returns the seconds at which a move first fails and completes. `new` gives the new copy's health at each second.
    fn outcome(earlier_failures: usize, old: Health, new: fn(u32) -> Health) -> (Option<u32>, Option<u32>) {
        let (mut progress, mut failed_at) = (MoveProgress::new(earlier_failures), None);
        for second in 0..1000 {
            match observe(
                &mut progress,
                CopyStatus { health: old, ..CopyStatus::UNKNOWN },
                new(second),
                second,
            ) {
                Some(MoveVerdict::Complete) => return (failed_at, Some(second)),
                Some(MoveVerdict::Failed(_)) => failed_at = failed_at.or(Some(second)),
                None => {}
            }
        }
        (failed_at, None)
    }

    #[test]
    fn a_slow_copy_completes_late_and_gets_more_time_on_the_next_machine() {
        let slow = |second| if second < 45 { Health::Unhealthy } else { HEALTHY };
        assert_eq!(outcome(0, HEALTHY, slow), (Some(30), Some(48)));
        assert_eq!(outcome(1, HEALTHY, slow), (None, Some(48)));
    }

    #[test]
    fn a_copy_that_never_stays_healthy_fails_the_move() {
        assert_eq!(outcome(0, HEALTHY, |_| RESTARTING), (Some(0), None));
        assert_eq!(outcome(0, HEALTHY, |it| Health::Serving { pid: Some(it / 2) }), (Some(2), None));
        assert_eq!(
            outcome(0, HEALTHY, |it| if it % 2 == 0 { Health::Unhealthy } else { HEALTHY }),
            (Some(30), None)
        );
        assert_eq!(outcome(0, HEALTHY, |_| EXITED), (Some(30), None));
        assert_eq!(outcome(0, HEALTHY, |_| STARTING), (Some(630), None));
        assert_eq!(outcome(0, UNCHECKED, |_| Health::Unhealthy), (Some(30), None));
    }

    #[test]
    fn a_broken_old_copy_blocks_no_move_and_a_running_oneshot_fails_none() {
        assert_eq!(outcome(0, Health::Unhealthy, |_| Health::Unhealthy), (None, Some(3)));
        assert_eq!(outcome(0, RESTARTING, |_| RESTARTING), (None, Some(0)));
        assert_eq!(outcome(0, STARTING, |_| EXITED), (None, None));
    }

    #[test]
    fn an_old_copy_that_passes_its_first_check_at_the_last_moment_keeps_serving() {
        let warming = CopyStatus { health: Health::Starting(StartStage::WarmingUp), ..CopyStatus::UNKNOWN };
        let listed = CopyStatus { health: HEALTHY, has_heartbeat: true, ..CopyStatus::UNKNOWN };
        for (old, verdict) in [(warming, Some(MoveVerdict::Complete)), (listed, None)] {
            let progress = &mut MoveProgress::new(0);
            assert_eq!(observe(progress, warming, warming.health, 0), None);
            assert_eq!(observe(progress, warming, warming.health, 3), Some(MoveVerdict::Complete));
            assert_eq!(observe(progress, old, warming.health, 4), verdict);
        }
    }

    #[test]
    fn a_move_is_no_longer_complete_if_the_successor_fails_during_the_drain() {
        let listed = CopyStatus { health: HEALTHY, has_heartbeat: true, ..CopyStatus::UNKNOWN };
        let unlisted = CopyStatus { health: UNCHECKED, is_withdrawn: true, ..CopyStatus::UNKNOWN };
        let progress = &mut MoveProgress::new(0);
        assert_eq!(observe(progress, listed, HEALTHY, 0), None);
        assert_eq!(observe(progress, listed, HEALTHY, 3), Some(MoveVerdict::Complete));
        assert_eq!(observe(progress, unlisted, HEALTHY, 4), Some(MoveVerdict::Complete));
        assert_eq!(observe(progress, unlisted, Health::Unhealthy, 5), None);
        assert_eq!(observe(progress, listed, HEALTHY, 6), None);
        assert_eq!(observe(progress, listed, HEALTHY, 9), Some(MoveVerdict::Complete));
    }

    #[test]
    fn a_copy_that_refuses_clients_replaces_only_another_such_copy() {
        let first_verdict = |old_port| {
            let copy = |port| CopyStatus { health: HEALTHY, port, ..CopyStatus::UNKNOWN };
            let mut progress = MoveProgress::new(0);
            (0..100).find_map(|second| {
                let status = copy(if second < 7 { PortState::Closed } else { PortState::Refusing });
                let new = ObservedCopy { status, main_pid: Some(1) };
                progress.observe(copy(old_port), new, &UpdatePolicy::default(), Duration::from_secs(second))
            })
        };
        let failure = MoveVerdict::Failed("not healthy after 30s: it refuses clients".into());
        assert_eq!(first_verdict(PortState::Open), Some(failure));
        assert_eq!(first_verdict(PortState::Refusing), Some(MoveVerdict::Complete));
    }
}
