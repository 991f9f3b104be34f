//! Simulates the next Muster version, which has one more command and one more field, so that upgrade and downgrade tests
//! need no second build. Only debug builds contain the simulation.

use super::version::{CURRENT_VERSION, Version};

pub const VERSION: Version = Version::new(0, 2);

/// Returns [`CURRENT_VERSION`], or the simulated next version in upgrade tests.
pub fn max_supported_version() -> Version {
    if is_simulated() { VERSION } else { CURRENT_VERSION }
}

/// Whether `MUSTER_TEST_NEXT_VERSION` is set.
#[cfg(debug_assertions)]
pub fn is_simulated() -> bool {
    static IS_SIMULATED: std::sync::LazyLock<bool> =
        std::sync::LazyLock::new(|| std::env::var_os("MUSTER_TEST_NEXT_VERSION").is_some());
    *IS_SIMULATED
}

/// `skip_serializing_if` predicate for fields that the simulated version adds.
#[cfg(debug_assertions)]
pub fn is_before_next<T>(_: &T) -> bool {
    super::version::is_encoding_older_than(VERSION)
}

/// Returns the value of a dummy member attribute for upgrade tests: `text` while a newer Muster version is simulated,
/// otherwise `None`.
#[cfg(debug_assertions)]
pub fn simulated_attribute(text: &str) -> Option<String> {
    is_simulated().then(|| text.into())
}

#[cfg(not(debug_assertions))]
pub fn is_simulated() -> bool {
    false
}
