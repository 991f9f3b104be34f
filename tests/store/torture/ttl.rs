//! Checks that keys with a TTL never expire early and always expire eventually.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::Stopwatch;
use super::seeded_rng::SeededRng;
use crate::common::http;

const ACTIVE_KEYS: usize = 6;

const REQUEST_TIMEOUT: Duration = Duration::from_millis(2500);

#[derive(Debug, Default)]
pub struct TtlReport {
    /// Number of keys that expired on time or late.
    pub expired: usize,
    /// Descriptions of the keys that expired early.
    pub early: Vec<String>,
    /// Keys that still existed after the grace period.
    pub remaining: Vec<String>,
    /// Longest time by which a key outlived its TTL.
    pub max_delay: Duration,
}

struct TtlKey {
    key: String,
    /// Time just before the write was sent, so the TTL cannot have started earlier.
    began: Instant,
    lifetime: Duration,
}

/// Writes keys with TTLs of 1 to 4 s and polls them through random nodes until `stop` is set. Then waits up to `grace`
/// for the rest to expire.
pub fn run(urls: &[String], mut rng: SeededRng, stop: &AtomicBool, grace: Duration) -> TtlReport {
    let mut result = TtlReport::default();
    let started = Instant::now();
    let mut alive: Vec<TtlKey> = Vec::new();
    let mut end: Option<Stopwatch> = None;
    for number in 0_u64.. {
        let stopping = stop.load(Ordering::Relaxed);
        if stopping && (alive.is_empty() || end.get_or_insert_with(Stopwatch::start).elapsed() >= grace) {
            break;
        }
        if !stopping && alive.len() < ACTIVE_KEYS {
            alive.extend(create_key(rng.pick(urls).as_str(), number, 1 + rng.below(4) as u64));
        }
        alive.retain(|entry| {
            let answer =
                request_status(rng.pick(urls).as_str(), "GET", &format!("{}?quorum=true", entry.key), None);
            let Some(404) = answer else { return true };
            let age = entry.began.elapsed();
            if age < entry.lifetime {
                let when = entry.began - started;
                let key = &entry.key;
                result.early.push(format!(
                    "{key}, made {when:?} after the start, lived {age:?} of {:?}",
                    entry.lifetime
                ));
            } else {
                result.expired += 1;
                result.max_delay = result.max_delay.max(age - entry.lifetime);
            }
            false
        });
        std::thread::sleep(Duration::from_millis(50));
    }
    result.remaining = alive.into_iter().map(|entry| entry.key).collect();
    result
}

/// Writes a key with a TTL. Returns `None` if the write was not acknowledged.
fn create_key(url: &str, number: u64, seconds: u64) -> Option<TtlKey> {
    let key = format!("/v2/keys/ttl/{number}");
    let began = Instant::now();
    let status = request_status(url, "PUT", &key, Some(&format!("value={number}&ttl={seconds}")));
    matches!(status, Some(200 | 201)).then(|| TtlKey { key, began, lifetime: Duration::from_secs(seconds) })
}

/// Returns the response status, or `None` on a connection error or timeout.
fn request_status(url: &str, method: &str, target: &str, form: Option<&str>) -> Option<u16> {
    let mut connection = http::Connection::open_with_timeout(url, REQUEST_TIMEOUT).ok()?;
    connection.request(method, target, form).ok().map(|answer| answer.status)
}
