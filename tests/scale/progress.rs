//! Prints results, and ends a scenario that exceeds its time or memory limit.

use std::fmt::Display;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::counters::{accepted_connections, network_bytes, total_resident_bytes};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy)]
struct Step {
    name: &'static str,
    /// Start of the time limit; in the future during a deliberate wait.
    limited_from: Instant,
    network_bytes: f64,
}

static CURRENT_STEP: Mutex<Option<Step>> = Mutex::new(None);

pub fn report(name: &str, value: impl Display) {
    println!("  {name:<52} {value}");
}

pub fn seconds(time: Duration) -> String {
    format!("{:.2} s", time.as_secs_f64())
}

pub fn milliseconds(time: Duration) -> String {
    format!("{:.2} ms", time.as_secs_f64() * 1e3)
}

pub fn megabytes(bytes: f64) -> String {
    format!("{:.2} MB", bytes / 1e6)
}

fn set_step(name: &'static str, limited_from: Instant) {
    *CURRENT_STEP.lock().expect("step lock poisoned") =
        Some(Step { name, limited_from, network_bytes: network_bytes() });
}

/// Restarts the time limit. `name` is printed if a limit is exceeded.
pub fn begin_step(name: &'static str) {
    set_step(name, Instant::now());
}

/// Runs `work` as a step, and prints its duration, connections and traffic.
pub async fn timed(name: &'static str, work: impl Future<Output = ()>) {
    begin_step(name);
    let (started, connections, bytes) = (Instant::now(), accepted_connections(), network_bytes());
    work.await;
    let (time, traffic) = (seconds(started.elapsed()), megabytes(network_bytes() - bytes));
    report(name, format!("{time}, {} connections, {traffic}", accepted_connections() - connections));
}

/// Lets the cluster run for `duration`, which does not count towards the time limit.
pub async fn observe(duration: Duration) {
    set_step("observe the cluster", Instant::now() + duration);
    tokio::time::sleep(duration).await;
}

/// Exits the process when a limit is exceeded. Needs its own thread, because a step may never yield.
pub fn enforce_limits(step_timeout: Duration, max_gigabytes: u32) {
    loop {
        std::thread::sleep(CHECK_INTERVAL);
        let Some(step) = *CURRENT_STEP.lock().expect("step lock poisoned") else { continue };
        let elapsed = step.limited_from.elapsed();
        let reason = if total_resident_bytes() > f64::from(max_gigabytes) * 1e9 {
            format!("over {max_gigabytes} GB of memory")
        } else if elapsed > step_timeout {
            "time limit".into()
        } else {
            continue;
        };
        let traffic = megabytes(network_bytes() - step.network_bytes);
        report(
            step.name,
            format!("not finished in {} s ({reason}; {traffic} of traffic)", elapsed.as_secs()),
        );
        std::process::exit(1);
    }
}
