//! The v2 tree: its operations, events, history and JSON.

pub(super) mod counters;
pub(super) mod event;
pub(super) mod history;
pub(super) mod json;
pub(super) mod lazy_json;
pub(super) mod listing;
pub(super) mod mismatch;
pub(super) mod ops;
pub(super) mod overwritten;
pub(super) mod tree;

#[cfg(test)]
mod tests;
