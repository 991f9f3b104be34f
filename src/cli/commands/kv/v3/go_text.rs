//! Text forms of Go's libraries that appear in etcdctl's input and output.

use std::num::{IntErrorKind, ParseIntError};

use muster_proto::Bytes;

/// Go's single-character escapes, as pairs of a byte and the character that follows the backslash.
const BACKSLASH_ESCAPES: [(u8, u8); 9] = [
    (7, b'a'),
    (8, b'b'),
    (12, b'f'),
    (10, b'n'),
    (13, b'r'),
    (9, b't'),
    (11, b'v'),
    (b'\\', b'\\'),
    (b'"', b'"'),
];

pub(super) fn parse_bool(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(format!("strconv.ParseBool: parsing {text:?}: invalid syntax")),
    }
}

pub(super) fn parse_int(text: &str, radix: u32) -> Result<i64, String> {
    i64::from_str_radix(text, radix).map_err(|error| strconv_error_text("ParseInt", text, &error))
}

pub(super) fn parse_hex_id(text: &str) -> Result<u64, String> {
    u64::from_str_radix(text, 16).map_err(|error| strconv_error_text("ParseUint", text, &error))
}

fn strconv_error_text(function: &str, text: &str, error: &ParseIntError) -> String {
    let overflows = matches!(error.kind(), IntErrorKind::PosOverflow | IntErrorKind::NegOverflow);
    format!(
        "strconv.{function}: parsing {text:?}: {}",
        if overflows { "value out of range" } else { "invalid syntax" }
    )
}

/// Formats a lease id as 16 hexadecimal digits; a negative id has a sign.
pub(super) fn format_lease_id(id: i64) -> String {
    if id < 0 { format!("-{:015x}", id.unsigned_abs()) } else { format!("{id:016x}") }
}

/// Formats bytes as a double-quoted Go string literal, like Go's `%q`.
pub(super) fn quote(bytes: impl AsRef<[u8]>) -> String {
    let mut text = String::from('"');
    for chunk in bytes.as_ref().utf8_chunks() {
        for character in chunk.valid().chars() {
            let code = u32::from(character);
            match BACKSLASH_ESCAPES.iter().find(|(byte, _)| u32::from(*byte) == code) {
                Some((_, letter)) => text.extend(['\\', char::from(*letter)]),
                None if character == '\'' || character.escape_debug().len() == 1 => text.push(character),
                None if character.is_ascii() => text += &format!("\\x{code:02x}"),
                None if code <= 0xffff => text += &format!("\\u{code:04x}"),
                None => text += &format!("\\U{code:08x}"),
            }
        }
        text += &hex_escapes(chunk.invalid());
    }
    text + "\""
}

pub(super) fn hex_escapes(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect()
}

/// Reads the string literal at the start of `input`, and returns its value and the rest of the input.
pub(super) fn unquote(input: &[u8]) -> Option<(Bytes, &[u8])> {
    let (mut rest, mut value) = (input.strip_prefix(b"\"")?, Vec::new());
    let number = |rest: &mut &[u8], digits: usize, radix: u32| {
        u32::from_str_radix(str::from_utf8(rest.split_off(..digits)?).ok()?, radix).ok()
    };
    loop {
        match *rest.split_off_first()? {
            b'"' => return Some((value.into(), rest)),
            b'\\' if rest.first()?.is_ascii_digit() => value.push(number(&mut rest, 3, 8)?.try_into().ok()?),
            b'\\' => match *rest.split_off_first()? {
                b'x' => value.push(number(&mut rest, 2, 16)?.try_into().ok()?),
                letter @ (b'u' | b'U') => {
                    let code = number(&mut rest, if letter == b'u' { 4 } else { 8 }, 16)?;
                    value.extend(char::from_u32(code)?.to_string().bytes());
                }
                letter => value.push(BACKSLASH_ESCAPES.iter().find(|(_, known)| *known == letter)?.0),
            },
            byte => value.push(byte),
        }
    }
}

/// Splits a line of `txn` or `watch -i` into words. Double quotes allow escapes, and single quotes do not. Returns
/// `None` if a quoted word is invalid.
pub(super) fn split_words(line: &[u8]) -> Option<Vec<Bytes>> {
    let (mut rest, mut words) = (line.trim_ascii(), Vec::new());
    while !rest.is_empty() {
        let (word, tail) = if rest.starts_with(b"\"") {
            unquote(rest)?
        } else if let Some(quoted) = rest.strip_prefix(b"'") {
            let end = quoted.iter().position(|byte| *byte == b'\'')?;
            (Bytes::copy_from_slice(&quoted[..end]), &quoted[end + 1..])
        } else {
            let end = rest.iter().position(u8::is_ascii_whitespace).unwrap_or(rest.len());
            (Bytes::copy_from_slice(&rest[..end]), &rest[end..])
        };
        words.push(word);
        rest = tail.trim_ascii_start();
    }
    Some(words)
}

/// Formats a size with decimal units, such as `25 kB` or `1.2 MB`.
pub(super) fn format_size(bytes: u64) -> String {
    if bytes < 10 {
        return format!("{bytes} B");
    }
    let power = bytes.ilog(1000);
    let value = (bytes as f64 / 1000_u64.pow(power) as f64 * 10.0).round() / 10.0;
    let unit = ["B", "kB", "MB", "GB", "TB", "PB", "EB"][power as usize];
    format!("{value:.*} {unit}", usize::from(value < 10.0))
}

/// Draws a table with centered headings and right-aligned cells.
pub(super) fn format_table(headings: &[&str], rows: &[Vec<String>]) -> String {
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: Vec<usize> =
        (0..).zip(headings).map(|(column, name)| width(column).max(name.len())).collect();
    let rule = widths.iter().map(|width| format!("+{}", "-".repeat(width + 2))).collect::<String>() + "+\n";
    let mut text = rule.clone();
    text.extend(headings.iter().zip(&widths).map(|(name, width)| format!("| {name:^width$} ")));
    text = text + "|\n" + &rule;
    for row in rows {
        text.extend(row.iter().zip(&widths).map(|(cell, width)| format!("| {cell:>width$} ")));
        text += "|\n";
    }
    text + &rule
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_bytes_survive_quoting() {
        let bytes: Vec<u8> = (0..=255).chain("€\u{200b}\u{e0001}'".bytes()).collect();
        assert_eq!(unquote(quote(&bytes).as_bytes()), Some((bytes.into(), &b""[..])));
        assert_eq!(quote(b"a\xff\n\x01"), r#""a\xff\n\x01""#);
    }

    #[test]
    fn words_may_be_quoted() {
        assert_eq!(split_words(br#" put 'a \n' "\101 \"" "#).unwrap(), ["put", "a \\n", "A \""]);
        for line in ["\"a", "'a", "\"\\q\"", "\"\\x4\"", "\"\\777\""] {
            assert_eq!(split_words(line.as_bytes()), None, "{line}");
        }
    }

    #[test]
    fn sizes_have_two_or_three_digits() {
        assert_eq!([0, 999, 24576, 1_250_000].map(format_size), ["0 B", "999 B", "25 kB", "1.3 MB"]);
    }
}
