//! Record framing: a byte length (32 bits, little endian), then a kind and its fields.

use std::io;

use serde::Serialize;

use crate::encode_after;

const LENGTH_PREFIX_BYTES: usize = 4;

/// Appends `value` to `out` as a record.
///
/// # Errors
/// The value cannot be encoded, or takes 4 GiB or more.
pub fn push<T: Serialize + ?Sized>(mut out: Vec<u8>, value: &T) -> io::Result<Vec<u8>> {
    let start = out.len();
    out.extend_from_slice(&[0; LENGTH_PREFIX_BYTES]);
    let mut out = encode_after(out, value)?;
    let length = u32::try_from(out.len() - start - LENGTH_PREFIX_BYTES);
    let length = length.map_err(|_| io::Error::other("a record takes 4 GiB or more"))?;
    out[start..start + LENGTH_PREFIX_BYTES].copy_from_slice(&length.to_le_bytes());
    Ok(out)
}

/// Returns the first record's body and the remaining bytes; `None` if the record is incomplete.
pub fn split(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk::<LENGTH_PREFIX_BYTES>()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_round_trip_and_truncation_is_detected() {
        let bytes = push(push(Vec::new(), "one").unwrap(), "").unwrap();
        let (one, rest) = split(&bytes).unwrap();
        assert_eq!(postcard::from_bytes::<&str>(one), Ok("one"));
        let (none, rest) = split(rest).unwrap();
        assert_eq!((postcard::from_bytes::<&str>(none), rest), (Ok(""), &b""[..]));
        for length in 0..8 {
            assert_eq!(split(&bytes[..length]), None, "{length} bytes");
        }
    }
}
