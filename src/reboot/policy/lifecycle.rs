//! The reboot state machine: maps a phase and an event to the next phase. The coordinator stores each phase before
//! acting on it, so it can resume any phase from the record alone.

use muster_model::records::reboot::RebootPhase;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RebootEvent {
    /// A reboot was requested, explicitly or by a local trigger such as a sentinel file.
    Requested,
    /// The reboot was cancelled before the shutdown was requested.
    Withdrawn,
    /// Reboots are now allowed.
    WindowOpened,
    /// This machine has acquired the reboot lock.
    Granted,
    /// The lock was taken away by an operator.
    LockLost,
    /// The shutdown is blocked; the lock was released.
    Postponed,
    /// The window closed or reboots were paused; the lock was released.
    WindowClosed,
    /// The drain and the pre-reboot hooks have completed.
    Drained,
    /// An installation has ended, and no reboot follows it.
    RebootSkipped,
    /// The machine has rebooted: its boot id or userspace start time differs from the one in the reboot record.
    Booted,
    /// The post-reboot hooks have succeeded.
    PostHooksSucceeded,
    /// The machine is as healthy as before the reboot.
    Healthy,
    /// The lock was released, and the request and record were deleted.
    Released,
}

/// An event that is not allowed in a phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid reboot event {event:?} in phase {phase}")]
pub struct InvalidTransition {
    pub phase: RebootPhase,
    pub event: RebootEvent,
}

/// Returns the phase that follows `event`. An error is a bug in the caller, which must stop.
pub(crate) fn next_phase(phase: RebootPhase, event: RebootEvent) -> Result<RebootPhase, InvalidTransition> {
    match (phase, event) {
        (RebootPhase::Idle, RebootEvent::Requested) => Ok(RebootPhase::WaitingForWindow),
        (RebootPhase::WaitingForWindow, RebootEvent::WindowOpened) => Ok(RebootPhase::WaitingForLock),
        (RebootPhase::WaitingForLock, RebootEvent::Granted) => Ok(RebootPhase::Draining),
        (RebootPhase::Draining, RebootEvent::Drained) => Ok(RebootPhase::Leaving),
        (RebootPhase::Draining, RebootEvent::RebootSkipped) => Ok(RebootPhase::Back),
        (RebootPhase::Draining | RebootPhase::Leaving, RebootEvent::LockLost) => {
            Ok(RebootPhase::WaitingForLock)
        }
        (RebootPhase::Draining | RebootPhase::Leaving, RebootEvent::Postponed) => {
            Ok(RebootPhase::WaitingForLock)
        }
        (
            RebootPhase::WaitingForLock | RebootPhase::Draining | RebootPhase::Leaving,
            RebootEvent::WindowClosed,
        ) => Ok(RebootPhase::WaitingForWindow),
        // A withdrawn reboot goes through `Releasing`, because it may have just acquired the lock.
        (
            RebootPhase::WaitingForWindow
            | RebootPhase::WaitingForLock
            | RebootPhase::Draining
            | RebootPhase::Leaving,
            RebootEvent::Withdrawn,
        ) => Ok(RebootPhase::Releasing),
        // A machine can reboot in any phase, for example after a power failure. In `Idle` there is no reboot to resume.
        (RebootPhase::Idle, RebootEvent::Booted) => Err(InvalidTransition { phase, event }),
        (_, RebootEvent::Booted) => Ok(RebootPhase::Back),
        (RebootPhase::Back, RebootEvent::PostHooksSucceeded) => Ok(RebootPhase::Checking),
        (RebootPhase::Checking, RebootEvent::Healthy) => Ok(RebootPhase::Releasing),
        (RebootPhase::Releasing, RebootEvent::Released) => Ok(RebootPhase::Idle),
        (phase, event) => Err(InvalidTransition { phase, event }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PHASES: [RebootPhase; 8] = [
        RebootPhase::Idle,
        RebootPhase::WaitingForWindow,
        RebootPhase::WaitingForLock,
        RebootPhase::Draining,
        RebootPhase::Leaving,
        RebootPhase::Back,
        RebootPhase::Checking,
        RebootPhase::Releasing,
    ];

    fn walk(from: RebootPhase, events: &[RebootEvent]) -> Result<RebootPhase, InvalidTransition> {
        events.iter().try_fold(from, |phase, event| next_phase(phase, *event))
    }

    #[test]
    fn full_reboot_returns_to_idle() {
        let first =
            [RebootEvent::Requested, RebootEvent::WindowOpened, RebootEvent::Granted, RebootEvent::Drained];
        assert_eq!(walk(RebootPhase::Idle, &first), Ok(RebootPhase::Leaving));
        let second = [
            RebootEvent::Booted,
            RebootEvent::PostHooksSucceeded,
            RebootEvent::Healthy,
            RebootEvent::Released,
        ];
        assert_eq!(walk(RebootPhase::Leaving, &second), Ok(RebootPhase::Idle));
    }

    #[test]
    fn leaving_is_reached_only_through_draining() {
        for phase in PHASES {
            for event in [
                RebootEvent::Requested,
                RebootEvent::WindowOpened,
                RebootEvent::Granted,
                RebootEvent::PostHooksSucceeded,
                RebootEvent::Healthy,
            ] {
                assert_ne!(next_phase(phase, event), Ok(RebootPhase::Leaving));
            }
        }
        assert_eq!(next_phase(RebootPhase::Draining, RebootEvent::Drained), Ok(RebootPhase::Leaving));
    }

    #[test]
    fn lock_is_held_until_the_machine_is_healthy() {
        for phase in [RebootPhase::Leaving, RebootPhase::Back, RebootPhase::Checking] {
            assert!(next_phase(phase, RebootEvent::Released).is_err());
        }
        for phase in [RebootPhase::Back, RebootPhase::Checking] {
            assert!(next_phase(phase, RebootEvent::Withdrawn).is_err());
        }
        assert!(next_phase(RebootPhase::Back, RebootEvent::Healthy).is_err());
        assert_eq!(next_phase(RebootPhase::Checking, RebootEvent::Healthy), Ok(RebootPhase::Releasing));
    }

    #[test]
    fn withdrawn_request_releases_the_lock() {
        for phase in [
            RebootPhase::WaitingForWindow,
            RebootPhase::WaitingForLock,
            RebootPhase::Draining,
            RebootPhase::Leaving,
        ] {
            assert_eq!(next_phase(phase, RebootEvent::Withdrawn), Ok(RebootPhase::Releasing));
        }
    }

    #[test]
    fn lost_lock_returns_to_waiting() {
        assert_eq!(next_phase(RebootPhase::Draining, RebootEvent::LockLost), Ok(RebootPhase::WaitingForLock));
        assert_eq!(next_phase(RebootPhase::Leaving, RebootEvent::LockLost), Ok(RebootPhase::WaitingForLock));
        assert!(next_phase(RebootPhase::Checking, RebootEvent::LockLost).is_err());
    }

    #[test]
    fn inhibitor_applies_only_while_draining_or_leaving() {
        for phase in PHASES {
            let may_go = matches!(phase, RebootPhase::Draining | RebootPhase::Leaving);
            assert_eq!(
                next_phase(phase, RebootEvent::Postponed).ok(),
                may_go.then_some(RebootPhase::WaitingForLock),
                "{phase}"
            );
        }
    }

    #[test]
    fn closed_window_returns_to_waiting_before_the_reboot() {
        for phase in [RebootPhase::WaitingForLock, RebootPhase::Draining, RebootPhase::Leaving] {
            assert_eq!(next_phase(phase, RebootEvent::WindowClosed), Ok(RebootPhase::WaitingForWindow));
        }
        assert!(next_phase(RebootPhase::Back, RebootEvent::WindowClosed).is_err());
    }

    #[test]
    fn a_reboot_in_any_phase_is_followed_by_the_checks() {
        for phase in PHASES.into_iter().filter(|phase| *phase != RebootPhase::Idle) {
            assert_eq!(next_phase(phase, RebootEvent::Booted), Ok(RebootPhase::Back), "{phase}");
        }
        assert!(next_phase(RebootPhase::Idle, RebootEvent::Booted).is_err());
    }

    #[test]
    fn invalid_transition_names_event_and_phase() {
        let error = next_phase(RebootPhase::Idle, RebootEvent::Granted).unwrap_err();
        assert_eq!(error.to_string(), "invalid reboot event Granted in phase idle");
    }
}
