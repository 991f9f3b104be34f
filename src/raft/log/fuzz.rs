//! Fuzz targets for the log's files; see `tests/fuzz`.

use super::watermark::{SLOT_BYTES, decode_slot, slot_format_version};

pub use super::wal::fuzz::log_segment;

/// Parses `input` as a zero-padded watermark slot, then again with a valid checksum.
pub(crate) fn watermark(input: &[u8]) {
    let mut slot = [0; SLOT_BYTES];
    slot.iter_mut().zip(input).for_each(|(byte, given)| *byte = *given);
    let _ = (decode_slot(&slot), slot_format_version(&slot));
    let crc = crc32fast::hash(&slot[4..]);
    slot[..4].copy_from_slice(&crc.to_le_bytes());
    assert!(slot_format_version(&slot).is_some());
    let _ = decode_slot(&slot);
}
