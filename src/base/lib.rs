//! What every other crate may use: identifiers, clocks, tasks and small tools.

pub mod clock;
#[cfg(any(test, feature = "test-hooks"))]
pub mod fuzzing;
pub mod ids;
pub mod process;
pub mod util;
