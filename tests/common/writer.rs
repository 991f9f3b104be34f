//! A background writer for fault tests, which check that every acknowledged write survives.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::http::{self, Connection};
use super::wait_for;

/// Time after which the writer fails over to the next node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Delay between writes: short enough to detect an outage, long enough not to overload the store.
const DEFAULT_INTERVAL: Duration = Duration::from_millis(10);

/// Writes numbered keys to a directory until it is stopped or dropped.
pub struct Writer {
    directory: String,
    stop: Arc<AtomicBool>,
    acknowledged: Arc<Mutex<Vec<(u64, Instant)>>>,
    thread: Option<JoinHandle<()>>,
}

pub struct AcknowledgedWrites {
    directory: String,
    acknowledged: Vec<(u64, Instant)>,
}

impl Writer {
    /// Starts a writer that uses the first of `urls` and moves to the next after each failure.
    pub fn start(urls: Vec<String>, directory: &str) -> Self {
        Self::start_with_interval(urls, directory, DEFAULT_INTERVAL)
    }

    /// As [`Writer::start`], with `interval` between two writes.
    pub fn start_with_interval(urls: Vec<String>, directory: &str, interval: Duration) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged = Arc::new(Mutex::new(Vec::new()));
        let thread = std::thread::spawn({
            let (stop, acknowledged, directory) = (stop.clone(), acknowledged.clone(), directory.to_string());
            move || write(&urls, &directory, interval, &stop, &acknowledged)
        });
        let writer = Self { directory: directory.to_string(), stop, acknowledged, thread: Some(thread) };
        wait_for("the first writes", super::TIMEOUT, || {
            writer.acknowledged.lock().expect("the writer has not panicked").len() > 10
        });
        writer
    }

    pub fn stop(mut self) -> AcknowledgedWrites {
        self.stop.store(true, Ordering::Relaxed);
        let thread = self.thread.take().expect("it is stopped once");
        thread.join().expect("the writer has not panicked");
        let acknowledged = std::mem::take(&mut *self.acknowledged.lock().expect("the mutex is not poisoned"));
        AcknowledgedWrites { directory: std::mem::take(&mut self.directory), acknowledged }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

impl AcknowledgedWrites {
    pub fn count(&self) -> usize {
        self.acknowledged.len()
    }

    /// The longest time between two successful writes.
    pub fn longest_gap(&self) -> Duration {
        let gaps = self.acknowledged.windows(2).map(|pair| pair[1].1 - pair[0].1);
        gaps.max().unwrap_or_default()
    }

    /// Returns the acknowledged writes that a local read at `url` does not find.
    #[track_caller]
    pub fn missing_on(&self, url: &str) -> Vec<u64> {
        let target = format!("/v2/keys/{}?quorum=false", self.directory);
        let response = http::request(url, "GET", &target, None).expect("the node answers");
        assert_eq!(response.status, 200, "{}", response.text());
        let response = response.json();
        let nodes = response["node"]["nodes"].as_array().cloned().unwrap_or_default();
        let stored: BTreeSet<u64> =
            nodes.iter().filter_map(|node| node["value"].as_str()?.parse().ok()).collect();
        let acknowledged = self.acknowledged.iter().map(|(number, _)| *number);
        acknowledged.filter(|number| !stored.contains(number)).collect()
    }
}

/// Writes until stopped. A write without a response may have been applied, so its number is never reused.
fn write(
    urls: &[String],
    directory: &str,
    interval: Duration,
    stop: &AtomicBool,
    acknowledged: &Mutex<Vec<(u64, Instant)>>,
) {
    let mut nodes = urls.iter().cycle();
    let mut connection = None;
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        match put(&mut connection, &mut nodes, directory, number) {
            Ok(()) => {
                let mut acknowledged = acknowledged.lock().expect("the mutex is not poisoned");
                acknowledged.push((number, Instant::now()));
            }
            Err(_) => connection = None,
        }
        std::thread::sleep(interval);
    }
}

fn put<'a>(
    connection: &mut Option<Connection>,
    nodes: &mut impl Iterator<Item = &'a String>,
    directory: &str,
    number: u64,
) -> io::Result<()> {
    let connection = match connection {
        Some(connection) => connection,
        None => {
            let url = nodes.next().expect("there is a node");
            connection.insert(Connection::open_with_timeout(url, REQUEST_TIMEOUT)?)
        }
    };
    let target = format!("/v2/keys/{directory}/{number}");
    let response = connection.request("PUT", &target, Some(&format!("value={number}")))?;
    match response.status {
        200 | 201 => Ok(()),
        status => Err(io::Error::other(format!("status {status}"))),
    }
}
