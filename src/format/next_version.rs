//! Simulates the next Muster version, which has one more command and one more field, so that upgrade and downgrade tests
//! need no second build. The simulation needs the feature `test-hooks`.

use super::version::{CURRENT_VERSION, Version};

#[cfg(feature = "test-hooks")]
pub const SIMULATED_NEXT_VERSION: Version = Version::new(0, 5);

/// Returns the newest data format version that this process supports. This is [`CURRENT_VERSION`], except in upgrade
/// tests that simulate a newer release.
pub fn max_supported_version() -> Version {
    #[cfg(feature = "test-hooks")]
    if is_next_version_simulated() {
        return SIMULATED_NEXT_VERSION;
    }
    CURRENT_VERSION
}

/// Returns whether this process simulates the next Muster release for an upgrade test. Setting
/// `MUSTER_TEST_NEXT_VERSION` enables the simulation.
#[cfg(feature = "test-hooks")]
fn is_next_version_simulated() -> bool {
    static IS_SIMULATED: std::sync::LazyLock<bool> =
        std::sync::LazyLock::new(|| std::env::var_os("MUSTER_TEST_NEXT_VERSION").is_some());
    *IS_SIMULATED
}

/// Returns whether this thread is encoding for a version older than the simulated next release. Used as
/// `skip_serializing_if` for the dummy fields that upgrade tests add.
#[cfg(feature = "test-hooks")]
pub fn is_encoding_before_next_version<T>(_: &T) -> bool {
    super::version::is_encoding_older_than(SIMULATED_NEXT_VERSION)
}

/// Returns the value for a dummy field that upgrade tests add: `Some(text)` if this process simulates the next Muster
/// release, and `None` otherwise.
#[cfg(feature = "test-hooks")]
pub fn upgrade_test_field_value(text: &str) -> Option<String> {
    is_next_version_simulated().then(|| text.into())
}
