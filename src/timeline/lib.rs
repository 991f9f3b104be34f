//! What happened in the cluster and why, derived from the store's journal of changes.
//!
//! - `event` defines the events, queries and explanations.
//! - `interpret` turns changes of Muster's keys into events. It is pure.
//! - `explain` follows events back from a present state to its causes. It is pure.
//! - `fetch` reads and follows the journal, limited to the keys that the client may read.
//! - `fetch_explanation` reads the events of one unit or machine, and `lookups` the facts from before them.
//! - `fold` replaces a series of equal events with one. It is pure.
//! - `past_value` finds the value that a key had at an earlier time.

mod event;
mod explain;
mod fetch;
mod fetch_explanation;
mod fold;
mod interpret;
mod lookups;
mod past_value;

pub use event::{
    Cause, EventKind, Explanation, ExplanationSubject, MAX_EVENTS, Repeats, Severity, State, TimelineEvent,
    TimelineQuery,
};
pub use fetch::{TimelineFeed, fetch};
pub use fetch_explanation::{ExplanationReader, fetch_explanation};
pub use interpret::JournalInterpreter;
pub use muster_client::JournalError as TimelineError;
pub use past_value::{PastValue, PointInTime, read_past_value};

#[cfg(test)]
mod tests;
