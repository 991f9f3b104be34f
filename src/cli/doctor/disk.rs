//! Checks the free space and flush latency of the data directory. A node acknowledges a write only after flushing it.

use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::statvfs::statvfs;

use super::Finding;
use crate::cli::Context;
use crate::config::{StoreFragment, StoreSettings};

const DISK: &str = "disk";
const FLUSH_SAMPLES: usize = 15;
/// Size of each test write, comparable to a small write to the Raft log.
const FLUSH_BYTES: usize = 4096;
/// With slower flushes, a busy follower may miss Raft heartbeats.
const MAX_FLUSH_TIME: Duration = Duration::from_millis(25);
/// Space needed for the Raft log and snapshots.
const MIN_FREE_BYTES: u64 = 1 << 30;

/// Returns no results if this machine has no store node.
pub(super) fn check(context: &Context) -> Vec<Finding> {
    let settings =
        context.section::<StoreFragment>().ok().and_then(|store| StoreSettings::try_from(store).ok());
    let Some(folder) = settings.map(|settings| settings.data_dir).filter(|folder| folder.is_absolute())
    else {
        return Vec::new();
    };
    let shown = folder.display();
    let room = match statvfs(&folder) {
        // This machine has no store node.
        Err(nix::Error::ENOENT) => return Vec::new(),
        Err(error) => return vec![Finding::unknown(DISK, format!("{shown}: {error} (only root may look)"))],
        Ok(room) => room.blocks_available() * room.fragment_size(),
    };
    let free = match room {
        ..MIN_FREE_BYTES => Finding::failed(
            DISK,
            format!(
                "{shown} has room for {} MiB more, and the store's log and snapshots need 1024",
                room >> 20
            ),
            "make room, or enlarge the file system",
        ),
        _ => Finding::ok(DISK, format!("{shown} has room for {} GiB", room >> 30)),
    };
    let flush = match measure_flush(&folder) {
        Err(error) => Finding::unknown(DISK, format!("cannot be measured in {shown}: {error}")),
        Ok(took) if took > MAX_FLUSH_TIME => Finding::failed(
            DISK,
            format!(
                "a flush in {shown} takes {} ms, and so does every write: more than {} are slow",
                took.as_millis(),
                MAX_FLUSH_TIME.as_millis()
            ),
            "move data_dir to a faster disk, or what else writes there away from it",
        ),
        Ok(took) => Finding::ok(DISK, format!("a flush takes {:.1} ms", took.as_secs_f64() * 1000.0)),
    };
    vec![free, flush]
}

/// Returns the median duration of a small write followed by `fdatasync`.
fn measure_flush(folder: &Path) -> std::io::Result<Duration> {
    let path = folder.join(format!("doctor-{}.tmp", std::process::id()));
    let measured: std::io::Result<Duration> = (|| {
        let mut file = std::fs::File::create(&path)?;
        let mut times = (0..FLUSH_SAMPLES)
            .map(|_| {
                let began = Instant::now();
                file.write_all(&[0; FLUSH_BYTES])?;
                file.sync_data()?;
                Ok(began.elapsed())
            })
            .collect::<std::io::Result<Vec<_>>>()?;
        times.sort();
        Ok(times[FLUSH_SAMPLES / 2])
    })();
    let removed = std::fs::remove_file(&path);
    let time = measured?;
    removed.map(|()| time)
}
