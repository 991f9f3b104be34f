//! Exponential backoff with jitter, and retries that use it.

use std::time::Duration;

const INITIAL_DELAY: Duration = Duration::from_millis(100);
const MAX_DELAY: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub struct Backoff {
    failures: u32,
    initial_delay: Duration,
    max_delay: Duration,
}

impl Default for Backoff {
    fn default() -> Self {
        Self::with_max_delay(MAX_DELAY)
    }
}

impl Backoff {
    pub const fn new(initial_delay: Duration, max_delay: Duration) -> Self {
        Self { failures: 0, initial_delay, max_delay }
    }

    pub const fn with_max_delay(max_delay: Duration) -> Self {
        Self::new(INITIAL_DELAY, max_delay)
    }

    /// Continues after `failures` that were counted elsewhere.
    pub const fn after(self, failures: u32) -> Self {
        Self { failures, ..self }
    }

    /// Returns a backoff for retrying a failed TTL refresh, so that the key survives a store outage of `ttl / 2`.
    ///
    /// A refresh is due after `ttl / 3`. If the outage begins just then, the key has `ttl / 6` left when the outage
    /// ends. The retry delay is therefore capped at `ttl / 7`.
    pub fn for_ttl_refresh(ttl: Duration) -> Self {
        Self::with_max_delay((ttl / 7).min(MAX_DELAY))
    }

    /// Repeats `operation` until it succeeds or `on_error` returns an error.
    pub async fn retry<T, E, Fatal>(
        mut self,
        mut operation: impl AsyncFnMut() -> Result<T, E>,
        mut on_error: impl FnMut(E) -> Result<(), Fatal>,
    ) -> Result<T, Fatal> {
        loop {
            match operation().await {
                Ok(value) => return Ok(value),
                Err(error) => on_error(error)?,
            }
            self.wait().await;
        }
    }

    /// Counts a failure and sleeps until the next attempt is due.
    pub async fn wait(&mut self) {
        tokio::time::sleep(self.next_delay()).await;
    }

    /// Counts a failure and returns the delay before the next attempt. The delay doubles with each failure, up to
    /// `max_delay`, and is then shortened by a random 0 to 50 %.
    pub fn next_delay(&mut self) -> Duration {
        let max_delay =
            self.initial_delay.saturating_mul(2_u32.saturating_pow(self.failures)).min(self.max_delay);
        self.failures = self.failures.saturating_add(1);
        jitter(max_delay)
    }

    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

/// Returns a random duration between `full / 2` and `full`, so that clients that failed together do not retry together.
pub fn jitter(full: Duration) -> Duration {
    full / 2 + full.mul_f64(random_below(1000) as f64 / 2000.0)
}

pub fn random_below(limit: usize) -> usize {
    crate::process::random_u64() as usize % limit
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_grows_to_the_maximum_and_resets() {
        let mut backoff = Backoff::default();
        let delays: Vec<Duration> = (0..40).map(|_| backoff.next_delay()).collect();
        assert!(delays[0] >= INITIAL_DELAY / 2 && delays[0] <= INITIAL_DELAY);
        assert!(delays[3] >= INITIAL_DELAY * 4 && delays[3] <= INITIAL_DELAY * 8);
        assert!(delays[39] >= MAX_DELAY / 2 && delays[39] <= MAX_DELAY);
        backoff.reset();
        assert!(backoff.next_delay() <= INITIAL_DELAY);
    }

    #[test]
    fn jitter_varies_the_delay() {
        let waits: Vec<Duration> = (0..20).map(|_| jitter(Duration::from_secs(1))).collect();
        assert!(waits.iter().any(|wait| *wait != waits[0]));
    }

    #[test]
    fn retries_for_a_key_with_a_ttl_are_few_and_come_before_it_expires() {
        let ttl = Duration::from_secs(10);
        let mut backoff = Backoff::for_ttl_refresh(ttl);
        let delays: Vec<Duration> = (0..430).map(|_| backoff.next_delay()).collect();
        assert!(delays.iter().sum::<Duration>() > Duration::from_secs(300));
        assert!(delays.iter().all(|delay| ttl / 3 + ttl / 2 + *delay < ttl));
    }
}
