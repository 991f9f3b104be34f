//! Hides the values of secrets in a unit's output before it leaves the machine.

use std::collections::BTreeSet;

use url::form_urlencoded;

const MASK: &str = "[secret]";
/// A shorter part of a secret, such as `true` or `5432`, says little and would hide unrelated output.
const MIN_PART_BYTES: usize = 6;

#[derive(Debug, Default)]
pub struct SecretMask {
    patterns: BTreeSet<String>,
}

impl SecretMask {
    /// Covers each value, its lines, what follows `=` or `: ` in a line, and the password of a URL, also percent-encoded.
    pub fn new(values: impl IntoIterator<Item = Vec<u8>>) -> Self {
        let mut patterns = BTreeSet::new();
        for value in values {
            let value = String::from_utf8_lossy(&value);
            let value = value.trim_start_matches('\u{feff}').trim();
            let parts = value.lines().flat_map(parts_of_line).filter(|part| part.len() >= MIN_PART_BYTES);
            for part in parts.chain([value]).filter(|part| !part.is_empty()) {
                let encoded: String = form_urlencoded::byte_serialize(part.as_bytes()).collect();
                // The journal's reader drops control characters.
                patterns.extend([
                    part.into(),
                    part.replace(char::is_control, ""),
                    encoded.replace('+', "%20"),
                    encoded,
                ]);
            }
        }
        patterns.remove("");
        Self { patterns }
    }

    pub fn apply(&self, text: &str) -> String {
        let mut is_hidden = vec![false; text.len()];
        for pattern in &self.patterns {
            for (start, _) in text.match_indices(pattern.as_str()) {
                is_hidden[start..start + pattern.len()].fill(true);
            }
            // A long line is cut, perhaps within a secret. systemctl marks the cut.
            for line in text.split('\n').map(|line| line.trim_end_matches(['"', '…'])) {
                let end = line.as_ptr().addr() - text.as_ptr().addr() + line.len();
                let mut lengths = (MIN_PART_BYTES..pattern.len().min(line.len() + 1)).rev();
                if let Some(length) = lengths.find(|it| line.as_bytes().ends_with(&pattern.as_bytes()[..*it]))
                {
                    is_hidden[end - length..end].fill(true);
                }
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
    let assigned = line.split_once('=').or_else(|| line.split_once(": ")).map(|(_, value)| value);
    let password = || Some(line.split_once("://")?.1.rsplit_once('@')?.0.split_once(':')?.1);
    let parts = [Some(line), assigned, password()].into_iter().flatten();
    parts.map(|part| part.trim().trim_end_matches(',').trim_matches(['"', '\'']))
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
}
