//! The cluster's state, prepared for display. The commands and the dashboard share this module, so their output agrees.
//!
//! - [`ClusterView`] holds the parsed records of units and machines.
//! - [`unit_rows`], [`job_status`], [`update_status`] and [`machines`] explain each state; [`problems`] sums them up.
//! - [`preview`] computes dry runs.
//! - [`log_entry`] parses the logs that agents serve.

mod duration;
pub mod job_status;
pub mod log_entry;
pub mod machines;
pub mod preview;
pub mod problems;
mod unit_rows;
pub mod update_status;
mod view;

pub use duration::format_duration;
pub use unit_rows::{UnitRow, adoption_note, unit_rows};
pub use view::{ClusterView, LiveClusterView};
