//! A simulated next version, with one more command and field, for upgrade and downgrade tests. Debug builds enable it on
//! request, so the tests need no second build. Release builds omit it.

use super::version::{CURRENT_VERSION, Version};

pub const VERSION: Version = Version::new(0, 2);

/// Returns [`CURRENT_VERSION`], or the simulated next version in upgrade tests.
pub fn max_supported_version() -> Version {
    if is_simulated() { VERSION } else { CURRENT_VERSION }
}

/// Whether `MUSTER_TEST_NEXT_VERSION` is set.
#[cfg(debug_assertions)]
pub fn is_simulated() -> bool {
    static ON: std::sync::LazyLock<bool> =
        std::sync::LazyLock::new(|| std::env::var_os("MUSTER_TEST_NEXT_VERSION").is_some());
    *ON
}

/// `skip_serializing_if` predicate for fields that the simulated version adds.
#[cfg(debug_assertions)]
pub fn is_before_next<T>(_: &T) -> bool {
    super::version::is_encoding_older_than(VERSION)
}

/// Returns the value of the member attribute that the simulated version adds; `None` unless it is enabled.
#[cfg(debug_assertions)]
pub fn remark(how: &str) -> Option<String> {
    is_simulated().then(|| how.into())
}

#[cfg(not(debug_assertions))]
pub fn is_simulated() -> bool {
    false
}
