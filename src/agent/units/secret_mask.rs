//! Hides the values of secrets in a unit's output before it leaves the machine.

use std::collections::BTreeSet;
use std::ops::Range;

use base64::engine::{DecodePaddingMode, Engine, GeneralPurpose, GeneralPurposeConfig};

const MASK: &str = "[secret]";
/// A shorter part of a secret, such as `true` or `5432`, says little and would hide unrelated output.
const MIN_PART_BYTES: usize = 6;
/// Number of encodings that may lie on top of each other, as with a URL in a URL in JSON.
const MAX_DEPTH: usize = 3;
/// The longest escape is a surrogate pair of JSON.
const MAX_STUB_BYTES: usize = 11;

/// Decodes the escape at the start of a text. Returns its length and its meaning.
type Decoder = fn(&[u8]) -> Option<(usize, Vec<u8>)>;
const DECODERS: [Decoder; 3] = [decode_percent_escape, decode_backslash_escape, decode_html_entity];

#[derive(Debug, Default)]
pub struct SecretMask {
    patterns: BTreeSet<Vec<u8>>,
}

impl SecretMask {
    /// Covers each value, its lines, what follows `=` or `: ` in a line, and the password of a URL.
    pub fn new(values: impl IntoIterator<Item = Vec<u8>>) -> Self {
        let mut patterns = BTreeSet::new();
        for value in values {
            let value = String::from_utf8_lossy(&value);
            let value = value.trim_start_matches('\u{feff}').trim();
            let parts = value.lines().flat_map(parts_of_line).filter(|part| part.len() >= MIN_PART_BYTES);
            for part in parts.chain([value]) {
                // The journal's reader drops control characters, and a program may print what it has decoded.
                let decoded = decodings(part).into_iter().skip(1).map(|reading| reading.bytes);
                patterns.extend(decoded.filter(|bytes| bytes.len() >= MIN_PART_BYTES));
                patterns.extend(
                    [part, &part.replace(char::is_control, "")].map(|text| DecodedText::plain(text).bytes),
                );
            }
        }
        patterns.retain(|pattern| !pattern.is_empty());
        Self { patterns }
    }

    /// Hides each secret in `text`, also where it appears only once the text is decoded.
    pub fn apply(&self, text: &str) -> String {
        if self.patterns.is_empty() {
            return text.into();
        }
        let mut is_hidden = vec![false; text.len()];
        for reading in decodings(text) {
            for found in self.patterns.iter().flat_map(|pattern| find(pattern, &reading.bytes)) {
                // One escape may stand for several bytes, and is hidden as a whole.
                let end = reading.offsets.partition_point(|offset| *offset <= reading.offsets[found.end - 1]);
                is_hidden[reading.offsets[found.start]..reading.offsets[end]].fill(true);
            }
        }
        let mut masked = String::new();
        for (index, character) in text.char_indices() {
            if !is_hidden[index] {
                masked.push(character);
            } else if index == 0 || !is_hidden[index - 1] {
                masked += MASK;
            }
        }
        masked
    }

    pub fn apply_to_lines(&self, lines: &[String]) -> Vec<String> {
        lines.iter().map(|line| self.apply(line)).collect()
    }
}

fn parts_of_line(line: &str) -> impl Iterator<Item = &str> {
    let [assigned, labelled] =
        ["=", ": "].map(|separator| line.split_once(separator).map(|(_, value)| value));
    let password = || Some(line.split_once("://")?.1.rsplit_once('@')?.0.split_once(':')?.1);
    let parts = [Some(line), assigned, labelled, password()].into_iter().flatten();
    parts.map(|part| part.trim().trim_end_matches(',').trim_matches(['"', '\'']))
}

/// Returns where `text` has `pattern`, or a line ends with its beginning.
fn find(pattern: &[u8], text: &[u8]) -> Vec<Range<usize>> {
    let matches = text
        .windows(pattern.len())
        .enumerate()
        .filter(|(_, window)| window[0] == pattern[0] && *window == pattern);
    let mut found: Vec<_> = matches.map(|(start, _)| start..start + pattern.len()).collect();
    let mut start = 0;
    for whole in text.split(|byte| *byte == b'\n') {
        // A long line is cut, perhaps within a secret. systemctl marks the cut.
        let mut line = whole;
        while let Some(rest) = line.strip_suffix(b"\"").or(line.strip_suffix("…".as_bytes())) {
            line = rest;
        }
        // The cut may also have left a part of an escape, which cannot be decoded.
        let is_stub =
            |stub: &[u8]| matches!(stub, [] | [b'%' | b'\\' | b'&', ..] | [_]) && !stub.contains(&b' ');
        for end in
            (line.len().saturating_sub(MAX_STUB_BYTES)..=line.len()).filter(|end| is_stub(&line[*end..]))
        {
            let mut lengths = (MIN_PART_BYTES..pattern.len().min(end + 1)).rev();
            let length = lengths.find(|length| line[..end].ends_with(&pattern[..*length]));
            found.extend(length.map(|length| start + end - length..start + line.len()));
        }
        start += whole.len() + 1;
    }
    found
}

/// A text after some decoding.
struct DecodedText {
    /// A plus sign is read as a space, as in forms.
    bytes: Vec<u8>,
    /// For each byte and for the end, the position in the original text.
    offsets: Vec<usize>,
}

impl DecodedText {
    fn plain(text: &str) -> Self {
        Self { bytes: text.replace('+', " ").into(), offsets: (0..=text.len()).collect() }
    }

    /// Returns `None` if there is nothing to decode.
    fn decode(&self, decoder: Decoder) -> Option<Self> {
        let (mut decoded, mut index) = (Self { bytes: Vec::new(), offsets: Vec::new() }, 0);
        while index < self.bytes.len() {
            let length = match decoder(&self.bytes[index..]) {
                Some((length, meaning)) => {
                    decoded
                        .bytes
                        .extend(meaning.into_iter().map(|byte| if byte == b'+' { b' ' } else { byte }));
                    length
                }
                None => {
                    decoded.bytes.push(self.bytes[index]);
                    1
                }
            };
            decoded.offsets.resize(decoded.bytes.len(), self.offsets[index]);
            index += length;
        }
        decoded.offsets.push(self.offsets[index]);
        (decoded.bytes.len() < self.bytes.len()).then_some(decoded)
    }
}

/// Returns `text` as it stands, and then after each sequence of decoders that changes it.
fn decodings(text: &str) -> Vec<DecodedText> {
    let (mut all, mut start) = (vec![DecodedText::plain(text)], 0);
    for _ in 0..MAX_DEPTH {
        let deeper: Vec<_> = all[start..]
            .iter()
            .flat_map(|reading| DECODERS.map(|decoder| reading.decode(decoder)))
            .flatten()
            .collect();
        start = all.len();
        all.extend(deeper);
    }
    // These decoders take any word for an escape, so nothing is decoded after them.
    let raw = DecodedText { bytes: text.into(), offsets: all[0].offsets.clone() };
    all.extend([decode_hex_digits, decode_base64].into_iter().filter_map(|decoder| raw.decode(decoder)));
    all
}

fn parse_hex(digits: &[u8]) -> Option<u16> {
    digits.iter().try_fold(0, |number, digit| Some(number << 4 | char::from(*digit).to_digit(16)? as u16))
}

fn decode_percent_escape(text: &[u8]) -> Option<(usize, Vec<u8>)> {
    Some((3, vec![parse_hex(text.strip_prefix(b"%")?.get(..2)?)? as u8]))
}

fn decode_hex_digits(text: &[u8]) -> Option<(usize, Vec<u8>)> {
    Some((2, vec![parse_hex(text.get(..2)?)? as u8]))
}

/// Knows both alphabets, with or without padding.
fn decode_base64(text: &[u8]) -> Option<(usize, Vec<u8>)> {
    const CONFIG: GeneralPurposeConfig = GeneralPurposeConfig::new()
        .with_decode_allow_trailing_bits(true)
        .with_decode_padding_mode(DecodePaddingMode::RequireNone);
    const ENGINE: GeneralPurpose = GeneralPurpose::new(&base64::alphabet::STANDARD, CONFIG);
    let digits = text.iter().take(4).map_while(|byte| match byte {
        b'-' | b'+' => Some(b'+'),
        b'_' | b'/' => Some(b'/'),
        _ => byte.is_ascii_alphanumeric().then_some(*byte),
    });
    let digits = Vec::from_iter(digits);
    let padding = text.iter().take(4).skip(digits.len()).take_while(|byte| **byte == b'=').count();
    Some((digits.len() + padding, ENGINE.decode(digits).ok().filter(|bytes| !bytes.is_empty())?))
}

fn decode_html_entity(text: &[u8]) -> Option<(usize, Vec<u8>)> {
    let rest = text.strip_prefix(b"&")?;
    let name =
        str::from_utf8(&rest[..rest.iter().take(MAX_STUB_BYTES).position(|byte| *byte == b';')?]).ok()?;
    let named = [("amp", '&'), ("lt", '<'), ("gt", '>'), ("quot", '"'), ("apos", '\'')];
    let character = match (name.strip_prefix("#x"), name.strip_prefix('#')) {
        (Some(digits), _) => char::from_u32(u32::from_str_radix(digits, 16).ok()?)?,
        (None, Some(digits)) => char::from_u32(digits.parse().ok()?)?,
        (None, None) => named.into_iter().find(|(known, _)| *known == name)?.1,
    };
    Some((name.len() + 2, character.to_string().into()))
}

/// Knows the escapes of JSON and of shells, and the `\xNN` of C, Python and systemd.
fn decode_backslash_escape(text: &[u8]) -> Option<(usize, Vec<u8>)> {
    let code_unit = |index: usize| parse_hex(text.get(index..index + 6)?.strip_prefix(b"\\u")?);
    match text.strip_prefix(b"\\")? {
        [b'u', ..] => {
            let character =
                char::decode_utf16([code_unit(0), code_unit(6)].into_iter().map_while(|unit| unit))
                    .next()?
                    .ok()?;
            Some((6 * character.len_utf16(), character.to_string().into()))
        }
        [b'x', digits @ ..] => Some((4, vec![parse_hex(digits.get(..2)?)? as u8])),
        [b'n', ..] => Some((2, vec![b'\n'])),
        [b'r', ..] => Some((2, vec![b'\r'])),
        [b't', ..] => Some((2, vec![b'\t'])),
        [sign, ..] if sign.is_ascii_punctuation() || *sign == b' ' => Some((2, vec![*sign])),
        _ => None,
    }
}

/// Fuzz target for the decoders; see `tests/fuzz`. The first line is the secret.
#[cfg(any(test, feature = "test-hooks"))]
pub fn fuzz_masking(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let (secret, output) = text.split_once('\n').unwrap_or_default();
    SecretMask::new([secret.into()]).apply(output);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_and_their_parts_are_hidden() {
        let secrets =
            ["p@ss w0rd\n", "DEBUG=true\r\nTOKEN=\"abcdef123\"\r\n", "pg://ann:hunter22@db/x", "pin", ""];
        let mask = SecretMask::new(secrets.map(Vec::from));
        for (text, expected) in [
            ("cannot reach pg://ü:p@ss w0rd@db", "cannot reach pg://ü:[secret]@db"),
            ("pg://a:p%40ss%20w0rd@db", "pg://a:[secret]@db"),
            ("token abcdef123 is true", "token [secret] is true"),
            ("password=hunter22 pinpin", "password=[secret] [secret]"),
            ("cut abcdef1\ncut abcdef…", "cut [secret]\ncut [secret]…"),
            ("nothing to hide", "nothing to hide"),
        ] {
            assert_eq!(mask.apply(text), expected);
        }
    }

    #[test]
    fn output_is_decoded_before_it_is_matched() {
        let secrets =
            ["Qc7/xT9+mK2zLw==", "user: ann\npassword: c2VjcmV0cw==", "gr\"ü<ß😀\\e", "pg://a:p%40ssword@db"];
        let mask = SecretMask::new(secrets.map(Vec::from));
        for encoded in [
            "Qc7/xT9%2BmK2zLw%3D%3D",
            "Qc7%2fxT9%2bmK2zLw%3d%3d",
            "Qc7%252FxT9%252BmK2zLw%253D%253D",
            r"Qc7\/xT9\u002bmK2zLw\u003D\u003d",
            r"Qc7\/xT9%2BmK2zLw%3D%3D",
            "5163372f7854392b6d4b327a4c773d3d",
            "c2VjcmV0cw==",
            r#"gr\"\u00fc\u003c\u00df\ud83d\ude00\\e"#,
            r#"gr"\xc3\xbc<\xc3\x9f\xf0\x9f\x98\x80\\e"#,
            "p@ssword",
            "UWM3L3hUOSttSzJ6THc9PQ==",
            "gr&quot;&#252;&lt;&#xdf;&#128512;\\e",
        ] {
            assert_eq!(
                mask.apply(&format!("100% ü\\ {encoded} %20.")),
                "100% ü\\ [secret] %20.",
                "{encoded}"
            );
            // A line may be cut anywhere.
            for end in 2 * encoded.len() / 3 + 1..encoded.len() {
                assert_eq!(
                    mask.apply(&format!("cut {}", &encoded[..end])),
                    "cut [secret]",
                    "{encoded} at {end}"
                );
            }
        }
        assert_eq!(mask.apply("Basic dXNlcjpRYzcveFQ5K21LMnpMdz09 sent"), "Basic dXNl[secret] sent");
    }
}
