//! The v2 tree: its operations, events, history and JSON.

pub(super) mod counters;
#[cfg(test)]
mod edges_test;
pub(super) mod event;
pub(super) mod history;
pub(super) mod json;
#[cfg(test)]
mod json_test;
pub(super) mod lazy_json;
pub(super) mod listing;
#[cfg(test)]
mod matrix_test;
pub(super) mod mismatch;
pub(super) mod ops;
pub(super) mod overwritten;
pub(super) mod tree;
