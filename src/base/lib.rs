//! Identifiers, clocks, tasks and small tools that every other crate may use.

pub mod clock;
#[cfg(any(test, feature = "test-hooks"))]
pub mod fuzzing;
pub mod ids;
#[cfg(any(test, feature = "test-hooks"))]
pub mod manual;
pub mod process;
pub mod util;
