//! Measures for how long a new copy has stayed healthy. systemd reports a simple service as active even if it exits at once.

use std::time::Duration;

/// The time at which a copy became healthy, and its main process. The caller decides what counts as healthy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HealthTimer(Option<(Duration, Option<u32>)>);

impl HealthTimer {
    /// Returns for how long the copy has been healthy with this process, or `None` if it is not healthy. `now` is monotonic.
    pub fn observe(&mut self, is_healthy: bool, main_pid: Option<u32>, now: Duration) -> Option<Duration> {
        let unchanged = self.0.filter(|(_, pid)| *pid == main_pid);
        self.0 = is_healthy.then(|| unchanged.unwrap_or((now, main_pid)));
        Some(now.saturating_sub(self.0?.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_and_a_new_process_both_restart_the_timer() {
        let mut timer = HealthTimer::default();
        let seen =
            [(true, 7, 10), (true, 7, 12), (false, 7, 13), (true, 7, 14), (true, 7, 17), (true, 8, 18)];
        let times = seen.map(|(is_healthy, pid, now)| {
            timer.observe(is_healthy, Some(pid), Duration::from_secs(now)).map(|time| time.as_secs())
        });
        assert_eq!(times, [Some(0), Some(2), None, Some(0), Some(3), Some(0)]);
    }
}
