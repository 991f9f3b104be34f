//! Helpers with which fuzz targets take their input apart.

/// Splits `input` into chunks, each of which is preceded by a length byte. If the length is 255 or exceeds the remaining
/// input, the chunk is all of the remaining input.
pub fn split_into_chunks(input: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = input;
    std::iter::from_fn(move || {
        let (length, after) = rest.split_first()?;
        let length = if *length == u8::MAX { after.len() } else { after.len().min((*length).into()) };
        let (piece, after) = after.split_at(length);
        rest = after;
        Some(piece)
    })
}

/// Splits a little-endian `u64` off the start of `input`, padding short input with zeros.
pub fn split_off_u64(input: &[u8]) -> (u64, &[u8]) {
    let (digits, rest) = input.split_at(input.len().min(8));
    (digits.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)), rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_is_split_by_length_prefixes() {
        let cut = |input: &'static [u8]| split_into_chunks(input).collect::<Vec<_>>();
        assert_eq!(cut(b"\x01a\x00\x02bc"), [&b"a"[..], b"", b"bc"]);
        assert_eq!(cut(b"\x05abc"), [b"abc"]);
        assert_eq!(cut(b"\xff\x01a"), [b"\x01a"]);
        assert!(cut(b"").is_empty());
    }
}
