//! Counts the work that the current thread does in the keyspace, independently of the cost estimates.

use std::cell::Cell;

thread_local! {
    pub static VISITED_ITEMS: Cell<u64> = const { Cell::new(0) };
    pub static COMPARED_BYTES: Cell<u64> = const { Cell::new(0) };
    pub static REMOVALS: Cell<u64> = const { Cell::new(0) };
    pub static RESULT_KEYS: Cell<u64> = const { Cell::new(0) };
}

pub(crate) fn count_visit() {
    VISITED_ITEMS.set(VISITED_ITEMS.get() + 1);
}

pub(crate) fn count_comparison(bytes: usize) {
    COMPARED_BYTES.set(COMPARED_BYTES.get() + bytes as u64);
}

pub(crate) fn count_result_key() {
    RESULT_KEYS.set(RESULT_KEYS.get() + 1);
}

pub(crate) fn count_removal() {
    REMOVALS.set(REMOVALS.get() + 1);
}
