//! Fault injection for tests. Has no effect without the feature `test-hooks`.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// Whether `MUSTER_TEST_ACKNOWLEDGE_EARLY` is set, which acknowledges writes before they are flushed.
pub(crate) fn should_ack_before_flush() -> bool {
    static IS_EARLY_ACK_ENABLED: LazyLock<bool> =
        LazyLock::new(|| std::env::var_os("MUSTER_TEST_ACKNOWLEDGE_EARLY").is_some());
    cfg!(feature = "test-hooks") && *IS_EARLY_ACK_ENABLED
}

/// Returns the byte count in `MUSTER_TEST_DISK_BASE`. Tests set it to override the fixed part of the disk space allowed
/// for the log and snapshots.
pub(crate) fn disk_budget_override() -> Option<u64> {
    static BASE_BUDGET_BYTES: LazyLock<Option<u64>> =
        LazyLock::new(|| std::env::var("MUSTER_TEST_DISK_BASE").ok()?.parse().ok());
    if cfg!(feature = "test-hooks") { *BASE_BUDGET_BYTES } else { None }
}

/// Simulates a slow snapshot: blocks while the file named by `MUSTER_TEST_HOLD_SNAPSHOTS` exists.
pub(crate) fn stall_snapshots() {
    static HOLD_FILE_PATH: LazyLock<Option<PathBuf>> =
        LazyLock::new(|| std::env::var_os("MUSTER_TEST_HOLD_SNAPSHOTS").map(Into::into));
    if cfg!(feature = "test-hooks") {
        wait_while_exists(&HOLD_FILE_PATH);
    }
}

/// Simulates a slow disk: blocks while the file named by `MUSTER_TEST_HOLD_FLUSHES` exists.
pub(crate) fn stall_flushes() {
    static HOLD_FILE_PATH: LazyLock<Option<PathBuf>> =
        LazyLock::new(|| std::env::var_os("MUSTER_TEST_HOLD_FLUSHES").map(Into::into));
    if cfg!(feature = "test-hooks") {
        wait_while_exists(&HOLD_FILE_PATH);
    }
}

/// Lets a test crash a task. Panics as soon as the file named by `MUSTER_TEST_PANIC_FILE` contains the name `task`, and
/// stays pending until then.
pub(crate) async fn panic_on_test_request(task: &str) {
    if cfg!(feature = "test-hooks")
        && let Some(file) = std::env::var_os("MUSTER_TEST_PANIC_FILE")
    {
        loop {
            assert!(!std::fs::read_to_string(&file).is_ok_and(|name| name == task), "requested by a test");
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    }
    std::future::pending().await
}

fn wait_while_exists(file: &LazyLock<Option<PathBuf>>) {
    while file.as_deref().is_some_and(Path::exists) {
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
}
