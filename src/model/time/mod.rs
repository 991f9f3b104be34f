//! Calendar expressions, recurring windows and the timestamps of records.

pub mod calendar;
pub mod job_calendar;
pub(super) mod record_time;
pub mod rfc3339;
pub mod window;
