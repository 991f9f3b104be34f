//! Checks the free space and flush latency of the data directory. A node acknowledges a write only after flushing it.

use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::statvfs::statvfs;

use muster_config::{StoreFragment, StoreSettings};

use super::Finding;
use super::SettingsSource;

const DISK_CHECK_NAME: &str = "disk";
const FLUSH_SAMPLE_COUNT: usize = 15;
/// Size of each write used to measure flush latency. It is comparable to a small write to the Raft log.
const FLUSH_SAMPLE_BYTES: usize = 4096;
/// Longest median flush time that passes the check. With slower flushes, a busy follower may miss Raft heartbeats.
const MAX_MEDIAN_FLUSH_LATENCY: Duration = Duration::from_millis(25);
/// Space needed for the Raft log and snapshots.
const MIN_FREE_BYTES: u64 = 1 << 30;

/// Checks the free space and flush latency of the store's data directory. Returns no findings if this machine has no
/// store node.
pub(super) fn check_data_disk(source: &impl SettingsSource) -> Vec<Finding> {
    let settings =
        source.section::<StoreFragment>().ok().and_then(|store| StoreSettings::try_from(store).ok());
    let Some(directory) =
        settings.map(|settings| settings.data_dir).filter(|directory| directory.is_absolute())
    else {
        return Vec::new();
    };
    let path = directory.display();
    let free_bytes = match statvfs(&directory) {
        // This machine has no store node.
        Err(nix::Error::ENOENT) => return Vec::new(),
        Err(error) => {
            return vec![Finding::unknown(
                DISK_CHECK_NAME,
                format!("cannot check {path}: {error} (run as root)"),
            )];
        }
        Ok(free_bytes) => free_bytes.blocks_available() * free_bytes.fragment_size(),
    };
    let free = match free_bytes {
        ..MIN_FREE_BYTES => Finding::failed(
            DISK_CHECK_NAME,
            format!(
                "{path} has {} MiB free, but the store's log and snapshots need 1024 MiB",
                free_bytes >> 20
            ),
            "free disk space, or enlarge the file system",
        ),
        _ => Finding::ok(DISK_CHECK_NAME, format!("{path} has {} GiB free", free_bytes >> 30)),
    };
    let flush = match measure_flush_latency(&directory) {
        Err(error) => {
            Finding::unknown(DISK_CHECK_NAME, format!("cannot measure the flush latency in {path}: {error}"))
        }
        Ok(latency) if latency > MAX_MEDIAN_FLUSH_LATENCY => Finding::failed(
            DISK_CHECK_NAME,
            format!(
                "a flush in {path} takes {} ms (expected at most {} ms), which delays every write",
                latency.as_millis(),
                MAX_MEDIAN_FLUSH_LATENCY.as_millis()
            ),
            "move data_dir to a faster disk, or move other workloads off this disk",
        ),
        Ok(latency) => {
            Finding::ok(DISK_CHECK_NAME, format!("a flush takes {:.1} ms", latency.as_secs_f64() * 1000.0))
        }
    };
    vec![free, flush]
}

/// Returns the median duration of a small write followed by `fdatasync`.
fn measure_flush_latency(directory: &Path) -> std::io::Result<Duration> {
    let path = directory.join(format!("doctor-{}.tmp", std::process::id()));
    let measured: std::io::Result<Duration> = (|| {
        let mut file = std::fs::File::create(&path)?;
        let mut times = (0..FLUSH_SAMPLE_COUNT)
            .map(|_| {
                let started_at = Instant::now();
                file.write_all(&[0; FLUSH_SAMPLE_BYTES])?;
                file.sync_data()?;
                Ok(started_at.elapsed())
            })
            .collect::<std::io::Result<Vec<_>>>()?;
        times.sort();
        Ok(times[FLUSH_SAMPLE_COUNT / 2])
    })();
    let removed = std::fs::remove_file(&path);
    let time = measured?;
    removed.map(|()| time)
}
