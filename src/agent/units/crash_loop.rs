//! Recognizes a service that systemd restarts again and again. Does no I/O.

use std::time::Duration;

use jiff::Timestamp;
use tokio::time::Instant;

use muster_model::RecordTime;
use muster_model::records::health::{CrashLoop, MIN_CRASH_LOOP_RESTARTS};
use muster_systemd::UnitStatus;

/// Longest time between two restarts of one series.
const MAX_RESTART_GAP: Duration = Duration::from_secs(5 * 60);
/// Shortest time without a restart after which a service counts as stable.
pub(crate) const MIN_STABLE_TIME: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct CrashLoopDetector {
    /// systemd's `NRestarts` at the last observation.
    counted: Option<u32>,
    /// The latest series of restarts, with the time of its last one.
    series: Option<(CrashLoop, Instant)>,
    /// Set while the series counts as a crash loop.
    stable_at: Option<Instant>,
    /// The service was not ready yet at the last observation.
    was_starting: bool,
}

impl CrashLoopDetector {
    /// Returns the time at which the caller must observe again, even if the status does not change.
    pub(crate) fn observe(
        &mut self,
        status: &UnitStatus,
        now: Instant,
        wall_time: Timestamp,
    ) -> Option<Instant> {
        // A new agent counts the earlier restarts only if the last one is recent.
        let age_us =
            u64::try_from(wall_time.as_microsecond()).unwrap_or_default().saturating_sub(status.since_us);
        let earlier = if Duration::from_micros(age_us) < MIN_STABLE_TIME { 0 } else { status.restarts };
        let counted = self.counted.replace(status.restarts).unwrap_or(earlier);
        // The time that a start takes is no sign of stability.
        if std::mem::replace(&mut self.was_starting, status.awaits_readiness)
            && let Some((_, last)) = &mut self.series
        {
            self.stable_at = self.stable_at.map(|stable_at| stable_at + (now - *last));
            *last = now;
        }
        if status.restarts < counted || status.active.is_inactive() {
            (self.series, self.stable_at) = (None, None);
        } else if status.restarts > counted {
            let first =
                CrashLoop { restarts: 0, last_exit: "unknown".into(), since: RecordTime::new(wall_time) };
            let ongoing = self.series.take().filter(|(_, last)| now - *last <= MAX_RESTART_GAP);
            let (mut series, last) = ongoing.unwrap_or((first, now));
            series.restarts = series.restarts.saturating_add(status.restarts - counted);
            let stable_time = (2 * (now - last)).clamp(MIN_STABLE_TIME, MAX_RESTART_GAP);
            self.stable_at = (series.restarts >= MIN_CRASH_LOOP_RESTARTS).then_some(now + stable_time);
            self.series = Some((series, now));
        }
        if let Some(((series, _), exit)) = self.series.as_mut().zip(status.last_exit.as_ref()) {
            series.last_exit.clone_from(exit);
        }
        // The series still explains a service on which systemd has given up.
        if status.active.is_failed() {
            return None;
        }
        self.stable_at.take_if(|stable_at| *stable_at <= now);
        self.stable_at
    }

    pub(crate) fn crash_loop(&self) -> Option<Box<CrashLoop>> {
        self.stable_at.and(self.series.as_ref()).map(|(series, _)| Box::new(series.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the reported restarts after each observation of `NRestarts` at a time in seconds.
    fn reported<const N: usize>(observations: [(u64, u32); N]) -> [u32; N] {
        let (mut detector, start) = (CrashLoopDetector::default(), Instant::now());
        observations.map(|(seconds, restarts)| {
            let status = UnitStatus {
                active: "active".into(),
                restarts,
                ..UnitStatus::not_found("a.service".parse().unwrap())
            };
            detector.observe(&status, start + Duration::from_secs(seconds), Timestamp::MAX);
            detector.crash_loop().map_or(0, |it| it.restarts)
        })
    }

    #[test]
    fn three_close_restarts_are_a_loop_until_the_service_is_stable() {
        assert_eq!(reported([(0, 0), (7, 2), (14, 3), (21, 6), (80, 6), (81, 6)]), [0, 0, 3, 6, 6, 0]);
        assert_eq!(reported([(0, 0), (90, 2), (180, 3), (359, 3), (360, 3)]), [0, 0, 3, 3, 0]);
    }

    #[test]
    fn rare_restarts_old_ones_and_those_before_a_manual_start_do_not_count() {
        assert_eq!(reported([(0, 0), (400, 1), (800, 2), (1200, 3)]), [0; 4]);
        assert_eq!(reported([(0, 50), (1, 51)]), [0; 2]);
        assert_eq!(reported([(0, 0), (1, 4), (2, 0), (3, 1)]), [0, 4, 0, 0]);
    }

    #[test]
    fn starts_that_time_out_are_a_loop_however_long_each_takes() {
        let (mut detector, start) = (CrashLoopDetector::default(), Instant::now());
        let reported = [(0, 0), (400, 1), (800, 2), (1200, 3), (1590, 3), (1595, 3), (1655, 3)].map(
            |(seconds, restarts)| {
                let status = UnitStatus {
                    active: "activating".into(),
                    awaits_readiness: seconds < 1595,
                    restarts,
                    ..UnitStatus::not_found("a.service".parse().unwrap())
                };
                detector.observe(&status, start + Duration::from_secs(seconds), Timestamp::MAX);
                detector.crash_loop().is_some()
            },
        );
        assert_eq!(reported, [false, false, false, true, true, true, false]);
    }
}
