//! The first line of a file: file kind, format number and minimum reader version.

use super::next_version::max_supported_version;
use super::version::{MIN_DATA_VERSION, Version};

/// Maximum length of the header line, including the line feed.
const MAX_HEADER_BYTES: usize = 64;

/// The first line of a file, such as `muster snapshot 2 0.1`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileHeader {
    pub kind: &'static str,
    /// Format number of the file's layout.
    pub format_version: u16,
    /// Oldest Muster version that can read the file.
    pub min_reader_version: Version,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FileFormatError {
    /// The file is of another kind, or corrupt.
    #[error("not a Muster {what}: invalid header")]
    WrongKind {
        /// Expected file kind.
        what: &'static str,
    },
    #[error(
        "it was written by an earlier version of Muster in format {form}; this version reads only format {read}"
    )]
    OldFormat {
        /// Format number of the file.
        form: u16,
        /// Format number that this build reads.
        read: u16,
    },
    #[error(
        "it was written by a later version of Muster in format {form}, but this version reads only format {read}; use \
         the later version"
    )]
    NewFormat {
        /// Format number of the file.
        form: u16,
        /// Format number that this build reads.
        read: u16,
    },
    /// The contents require a newer version.
    #[error("it needs Muster {needed} or later, but this binary supports only up to {can}")]
    TooNew {
        needed: Version,
        /// Newest version that this process supports.
        can: Version,
    },
    /// The contents are older than [`MIN_DATA_VERSION`].
    #[error(
        "it was written by Muster {found}, but this binary reads only {lowest} and later; upgrade one version at a time"
    )]
    TooOld { found: Version, lowest: Version },
}

impl FileFormatError {
    /// Checks that this process can read data of `version`.
    pub fn check_version(version: Version) -> Result<(), Self> {
        if version > max_supported_version() {
            return Err(Self::TooNew { needed: version, can: max_supported_version() });
        }
        if version < MIN_DATA_VERSION {
            return Err(Self::TooOld { found: version, lowest: MIN_DATA_VERSION });
        }
        Ok(())
    }
}

impl FileHeader {
    /// Encodes the header, including its line feed.
    pub fn to_bytes(self) -> Vec<u8> {
        format!("muster {} {} {}\n", self.kind, self.format_version, self.min_reader_version).into_bytes()
    }

    /// Parses the header at the start of `bytes` and returns it with its length; `None` if the line is incomplete.
    pub fn parse(
        kind: &'static str,
        format_version: u16,
        bytes: &[u8],
    ) -> Result<Option<(Self, usize)>, FileFormatError> {
        let wrong_kind = FileFormatError::WrongKind { what: kind };
        let prefix = format!("muster {kind} ");
        let prefix_len = bytes.len().min(prefix.len());
        if bytes[..prefix_len] != prefix.as_bytes()[..prefix_len] {
            return Err(wrong_kind);
        }
        let line = &bytes[..bytes.len().min(MAX_HEADER_BYTES)];
        let Some(end) = line.iter().position(|byte| *byte == b'\n') else {
            return if line.len() < MAX_HEADER_BYTES { Ok(None) } else { Err(wrong_kind) };
        };
        let words = std::str::from_utf8(&line[prefix.len()..end]).map_err(|_| wrong_kind)?;
        let mut words = words.split(' ');
        let found: u16 = words.next().and_then(|word| word.parse().ok()).ok_or(wrong_kind)?;
        // Check the format number first, because the rest of the header line may differ between formats.
        match found.cmp(&format_version) {
            std::cmp::Ordering::Less => {
                return Err(FileFormatError::OldFormat { form: found, read: format_version });
            }
            std::cmp::Ordering::Greater => {
                return Err(FileFormatError::NewFormat { form: found, read: format_version });
            }
            std::cmp::Ordering::Equal => {}
        }
        let version = words.next().and_then(Version::parse).ok_or(wrong_kind)?;
        if words.next().is_some() {
            return Err(wrong_kind);
        }
        FileFormatError::check_version(version)?;
        Ok(Some((Self { kind, format_version, min_reader_version: version }, end + 1)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Option<(FileHeader, usize)>, FileFormatError> {
        FileHeader::parse("thing", 2, text.as_bytes())
    }

    #[test]
    fn header_parses_only_when_complete() {
        let line = FileHeader { kind: "thing", format_version: 2, min_reader_version: MIN_DATA_VERSION };
        let text = String::from_utf8(line.to_bytes()).unwrap();
        for length in 0..text.len() {
            assert_eq!(parse(&text[..length]), Ok(None), "{length} bytes");
        }
        assert_eq!(parse(&(text.clone() + "more")), Ok(Some((line, text.len()))));
    }

    #[test]
    fn unsupported_header_gives_a_specific_error() {
        assert_eq!(parse("muster thing 1\n"), Err(FileFormatError::OldFormat { form: 1, read: 2 }));
        assert_eq!(parse("muster thing 3 and more\n"), Err(FileFormatError::NewFormat { form: 3, read: 2 }));
        let can = max_supported_version();
        assert_eq!(
            parse("muster thing 2 9.9\n"),
            Err(FileFormatError::TooNew { needed: Version::new(9, 9), can })
        );
        std::assert_matches!(parse("muster thing 2 0.0\n"), Err(FileFormatError::TooOld { .. }));
        let wrong_kind = Err(FileFormatError::WrongKind { what: "thing" });
        for text in
            ["x", "muster think 2 0.1\n", "muster thing x 0.1\n", "muster thing 2\n", "muster thing 2 0.1 \n"]
        {
            assert_eq!(parse(text), wrong_kind, "{text}");
        }
        assert_eq!(parse(&format!("muster thing 2 {}", "0".repeat(99))), wrong_kind);
    }
}
