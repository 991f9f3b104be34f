//! Tells serde which values a record leaves out.

pub(crate) fn is_zero(number: &u64) -> bool {
    *number == 0
}
