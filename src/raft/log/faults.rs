//! Fault injection for tests. Has no effect in release builds.

/// Whether `MUSTER_TEST_ACKNOWLEDGE_EARLY` is set, which acknowledges writes before they are flushed.
#[cfg(debug_assertions)]
pub fn should_ack_before_flush() -> bool {
    static IS_EARLY_ACK_ENABLED: std::sync::LazyLock<bool> =
        std::sync::LazyLock::new(|| std::env::var_os("MUSTER_TEST_ACKNOWLEDGE_EARLY").is_some());
    *IS_EARLY_ACK_ENABLED
}

/// Returns the byte count in `MUSTER_TEST_DISK_BASE`. Tests set it to override the fixed part of the disk space allowed
/// for the log and snapshots.
#[cfg(debug_assertions)]
pub fn disk_budget_override() -> Option<u64> {
    static BASE_BUDGET_BYTES: std::sync::LazyLock<Option<u64>> =
        std::sync::LazyLock::new(|| std::env::var("MUSTER_TEST_DISK_BASE").ok()?.parse().ok());
    *BASE_BUDGET_BYTES
}

/// Simulates a slow snapshot: blocks while the file named by `MUSTER_TEST_HOLD_SNAPSHOTS` exists.
#[cfg(debug_assertions)]
pub fn stall_snapshots() {
    static HOLD_FILE_PATH: std::sync::LazyLock<Option<std::path::PathBuf>> =
        std::sync::LazyLock::new(|| std::env::var_os("MUSTER_TEST_HOLD_SNAPSHOTS").map(Into::into));
    wait_while_exists(HOLD_FILE_PATH.as_deref());
}

/// Simulates a slow disk: blocks while the file named by `MUSTER_TEST_HOLD_FLUSHES` exists.
#[cfg(debug_assertions)]
pub fn stall_flushes() {
    static HOLD_FILE_PATH: std::sync::LazyLock<Option<std::path::PathBuf>> =
        std::sync::LazyLock::new(|| std::env::var_os("MUSTER_TEST_HOLD_FLUSHES").map(Into::into));
    wait_while_exists(HOLD_FILE_PATH.as_deref());
}

/// Lets a test crash a task. Panics as soon as the file named by `MUSTER_TEST_PANIC_FILE` contains the name `task`, and
/// stays pending until then.
pub async fn panic_on_test_request(task: &str) {
    if cfg!(debug_assertions)
        && let Some(file) = std::env::var_os("MUSTER_TEST_PANIC_FILE")
    {
        loop {
            assert!(!std::fs::read_to_string(&file).is_ok_and(|name| name == task), "requested by a test");
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    }
    std::future::pending().await
}

#[cfg(debug_assertions)]
fn wait_while_exists(file: Option<&std::path::Path>) {
    while file.is_some_and(std::path::Path::exists) {
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
}

#[cfg(not(debug_assertions))]
pub fn stall_snapshots() {}

#[cfg(not(debug_assertions))]
pub fn stall_flushes() {}

#[cfg(not(debug_assertions))]
pub fn disk_budget_override() -> Option<u64> {
    None
}

#[cfg(not(debug_assertions))]
pub fn should_ack_before_flush() -> bool {
    false
}
