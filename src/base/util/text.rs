//! Conversions of text: hexadecimal digits, percent escapes and terminal control sequences.

/// Ends of the header lines of PEM and of OpenPGP (RFC 9580, section 6.2.1).
const PRIVATE_KEY_MARKERS: [&[u8]; 3] =
    [b"PRIVATE KEY-----", b"PGP PRIVATE KEY BLOCK-----", b"PGP SECRET KEY BLOCK-----"];

pub fn holds_private_key(value: &[u8]) -> bool {
    // In DER, a key is a sequence that begins with the version 0 or 1. That of a certificate begins with another sequence.
    let fields = match value {
        [0x30, 0x82, _, _, rest @ ..] | [0x30, 0x81, _, rest @ ..] | [0x30, _, rest @ ..] => rest,
        _ => &[],
    };
    matches!(fields, [2, 1, 0 | 1, 2 | 4 | 0x30, ..])
        || value.contains(&b'-')
            && (0..value.len()).any(|at| {
                value[at] == b'P' && PRIVATE_KEY_MARKERS.iter().any(|it| value[at..].starts_with(it))
            })
}

pub const BYTE_ORDER_MARK: &str = "\u{feff}";

/// Removes the byte order mark that some editors put at the start of a file.
pub fn strip_bom(text: &str) -> &str {
    text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text)
}

pub fn to_hex(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(bytes)
}

/// Decodes `%XX` escapes. Keeps an invalid escape as it is, and replaces invalid UTF-8.
pub fn percent_decode(text: &str) -> String {
    percent_encoding::percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// Strips escape sequences (ECMA-48) and all control characters except tabs from a line.
pub fn strip_controls(line: &str) -> String {
    let characters = anstream::adapter::strip_str(line).flat_map(str::chars);
    characters.filter(|character| *character == '\t' || !character.is_control()).collect()
}

/// Applies [`strip_controls`] to each line and keeps the line feeds.
pub fn strip_controls_per_line(text: &str) -> String {
    text.split('\n').map(strip_controls).collect::<Vec<_>>().join("\n")
}

/// Joins the first few `names` with commas, and counts the others.
pub fn abridged_list<'a>(mut names: impl Iterator<Item = &'a str>) -> String {
    const MAX_LISTED_NAMES: usize = 8;
    let listed = names.by_ref().take(MAX_LISTED_NAMES).collect::<Vec<_>>().join(", ");
    match names.count() {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}

/// Quotes untrusted text as one word of a shell command.
pub fn shell_word(text: &str) -> String {
    let is_plain = |character: char| character.is_ascii_alphanumeric() || "/-_.@:".contains(character);
    if !text.is_empty() && text.chars().all(is_plain) {
        text.into()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unterminated_sequence_does_not_hide_later_lines() {
        assert_eq!(strip_controls_per_line("a\x1b]0;title\n\tb\r\x08\u{9b}\n"), "a\n\tb\n");
    }

    #[test]
    fn sequences_are_stripped_next_to_any_character() {
        for start in ["\x1b", "\x1b[", "\x1b[1;", "\x1b]0;", "\x1bP", "\x1b("] {
            for character in ('\0'..'\u{800}').chain(['\u{271c}', '\u{1f71c}']) {
                let plain = strip_controls(&format!("é{start}{character}\x1b\\\x1b[0m✓"));
                assert!(plain.starts_with('é') && plain.ends_with('✓'), "{plain:?}");
                assert!(plain.chars().all(|it| it == '\t' || !it.is_control()), "{plain:?}");
            }
        }
    }
}
