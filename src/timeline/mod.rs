//! What happened in the cluster and why, derived from the store's journal of changes.
//!
//! - `event` defines the events, queries and explanations.
//! - `interpret` turns changes of Muster's keys into events. It is pure.
//! - `explain` follows events back from a present state to its causes. It is pure.
//! - `fetch` reads and follows the journal, limited to the keys that the client may read.
//! - `past_value` finds the value that a key had at an earlier time.

mod event;
mod explain;
mod fetch;
mod interpret;
mod past_value;
#[cfg(test)]
mod tests;

pub use crate::client::JournalError as TimelineError;
pub use event::{
    Cause, EventKind, Explanation, ExplanationSubject, MAX_EVENTS, Severity, State, Timeline, TimelineEvent,
    TimelineQuery,
};
pub use fetch::{TimelineFeed, fetch, fetch_explanation};
pub use past_value::{PastValue, PointInTime, read_past_value};
