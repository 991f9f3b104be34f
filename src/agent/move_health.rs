//! Decides when the new copy of a moving unit can replace the old one, and when it has failed. Does no I/O.

use std::time::Duration;

use muster_model::ActiveState;
use muster_model::options::update_policy::UpdatePolicy;
use muster_model::records::unit::UnitState;

/// Time for which a new copy must stay healthy. systemd reports a simple service as active even if it exits at once.
const MIN_HEALTHY_TIME: Duration = Duration::from_secs(3);
/// Replaces [`MIN_HEALTHY_TIME`] for a copy that has already crashed.
const MIN_HEALTHY_TIME_AFTER_CRASH: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CopyHealth {
    /// Also stands for an unreported, failed or refused copy. The scheduler handles those without help.
    Starting,
    Active {
        main_pid: Option<u32>,
        is_healthy: bool,
    },
    Restarting,
    Exited,
}

impl CopyHealth {
    /// Classifies a reported state. `generation` is that of the placement which the copy must have applied.
    pub(crate) fn new(state: &UnitState, generation: u64, is_healthy: bool) -> Self {
        match state.active {
            // A start job can outlast automatic restarts, and the generation is reported only when it ends.
            _ if state.sub.starts_with("auto-restart") => Self::Restarting,
            _ if state.generation < generation || state.refused => Self::Starting,
            _ if state.active.is_running() => Self::Active { main_pid: state.main_pid, is_healthy },
            ActiveState::Inactive => Self::Exited,
            _ => Self::Starting,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum MoveVerdict {
    /// The old copy may stop.
    Complete,
    /// Another machine should be tried, for this reason. If there is none, the move can still complete.
    Failed(String),
}

/// The history of one new copy. Times count from the start of the move to its machine.
#[derive(Default)]
pub(super) struct MoveProgress {
    /// Number of machines on which this move has failed. Each doubles the timeouts, so that a service that is slow
    /// everywhere still arrives.
    earlier_failures: u32,
    started_at: Option<Duration>,
    ready_since: Option<Duration>,
    main_pid: Option<u32>,
    has_crashed: bool,
}

impl MoveProgress {
    pub(crate) fn new(earlier_failures: usize) -> Self {
        Self { earlier_failures: earlier_failures.try_into().unwrap_or(u32::MAX), ..Self::default() }
    }

    pub(crate) fn observe(
        &mut self,
        old: CopyHealth,
        new: CopyHealth,
        policy: &UpdatePolicy,
        now: Duration,
    ) -> Option<MoveVerdict> {
        let has_new_process = match new {
            CopyHealth::Active { main_pid: Some(pid), .. } => {
                self.main_pid.replace(pid).is_some_and(|it| it != pid)
            }
            _ => false,
        };
        self.has_crashed |= has_new_process || new == CopyHealth::Restarting;
        if new != CopyHealth::Starting {
            self.started_at.get_or_insert(now);
        }
        // An old copy that serves nothing must not block a drain.
        let is_ready = match (old, new) {
            (CopyHealth::Restarting, _) if self.has_crashed => return Some(MoveVerdict::Complete),
            (CopyHealth::Active { is_healthy: false, .. }, CopyHealth::Active { .. }) => true,
            (_, new) => matches!(new, CopyHealth::Active { is_healthy: true, .. }),
        };
        if is_ready && !has_new_process {
            let minimum = if self.has_crashed { MIN_HEALTHY_TIME_AFTER_CRASH } else { MIN_HEALTHY_TIME };
            let required = policy.configured_healthy_time().unwrap_or_default().max(minimum);
            return (now >= *self.ready_since.get_or_insert(now) + required).then_some(MoveVerdict::Complete);
        }
        self.ready_since = None;
        // A oneshot service that is finishing its run here need not start on the new machine.
        self.failure(policy, now)
            .filter(|_| matches!(old, CopyHealth::Active { .. }))
            .map(MoveVerdict::Failed)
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
    use super::CopyHealth::{Active, Exited, Restarting, Starting};
    use super::*;

    const HEALTHY: CopyHealth = Active { main_pid: Some(1), is_healthy: true };
    const UNHEALTHY: CopyHealth = Active { main_pid: Some(1), is_healthy: false };

    /// Returns the seconds at which a move first fails and completes. `new` gives the new copy's health at each second.
    fn outcome(
        earlier_failures: usize,
        old: CopyHealth,
        new: fn(u32) -> CopyHealth,
    ) -> (Option<u32>, Option<u32>) {
        let (mut progress, mut failed_at) = (MoveProgress::new(earlier_failures), None);
        for second in 0..1000 {
            match progress.observe(
                old,
                new(second),
                &UpdatePolicy::default(),
                Duration::from_secs(second.into()),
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
        let slow = |second| if second < 45 { UNHEALTHY } else { HEALTHY };
        assert_eq!(outcome(0, HEALTHY, slow), (Some(30), Some(48)));
        assert_eq!(outcome(1, HEALTHY, slow), (None, Some(48)));
    }

    #[test]
    fn a_copy_that_never_stays_healthy_fails_the_move() {
        assert_eq!(outcome(0, HEALTHY, |_| Restarting), (Some(0), None));
        assert_eq!(
            outcome(0, HEALTHY, |it| Active { main_pid: Some(it / 2), is_healthy: true }),
            (Some(2), None)
        );
        assert_eq!(outcome(0, HEALTHY, |it| if it % 2 == 0 { UNHEALTHY } else { HEALTHY }), (Some(30), None));
        assert_eq!(outcome(0, HEALTHY, |_| Exited), (Some(30), None));
        assert_eq!(outcome(0, HEALTHY, |_| Starting), (Some(630), None));
    }

    #[test]
    fn a_broken_old_copy_blocks_no_move_and_a_running_oneshot_fails_none() {
        assert_eq!(outcome(0, UNHEALTHY, |_| UNHEALTHY), (None, Some(3)));
        assert_eq!(outcome(0, Restarting, |_| Restarting), (None, Some(0)));
        assert_eq!(outcome(0, Starting, |_| Exited), (None, None));
    }
}
