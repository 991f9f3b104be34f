//! Simulates the next Muster version, which has one more command and one more field, so that upgrade and downgrade tests
//! need no second build. Only debug builds contain the simulation.

use super::version::{CURRENT_VERSION, Version};

pub const VERSION: Version = Version::new(0, 3);

/// Returns the newest data format version that this process supports. This is [`CURRENT_VERSION`], except in upgrade
/// tests that simulate a newer release.
pub fn max_supported_version() -> Version {
    if is_next_version_simulated() { VERSION } else { CURRENT_VERSION }
}

/// Returns whether this process simulates the next Muster release for an upgrade test. Setting
/// `MUSTER_TEST_NEXT_VERSION` enables the simulation.
#[cfg(debug_assertions)]
pub fn is_next_version_simulated() -> bool {
    static IS_SIMULATED: std::sync::LazyLock<bool> =
        std::sync::LazyLock::new(|| std::env::var_os("MUSTER_TEST_NEXT_VERSION").is_some());
    *IS_SIMULATED
}

/// Returns whether the current encoding version predates the future release that upgrade tests simulate. Used with
/// `skip_serializing_if` to omit that release's dummy fields.
#[cfg(debug_assertions)]
pub fn is_encoding_before_next_version<T>(_: &T) -> bool {
    super::version::is_encoding_older_than(VERSION)
}

/// Returns `Some(text)` if this process simulates the next Muster release for an upgrade test, and `None` otherwise. The
/// result fills a dummy field that only the simulated release has.
#[cfg(debug_assertions)]
pub fn upgrade_test_field_value(text: &str) -> Option<String> {
    is_next_version_simulated().then(|| text.into())
}

#[cfg(not(debug_assertions))]
pub fn is_next_version_simulated() -> bool {
    false
}
