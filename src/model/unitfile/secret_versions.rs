//! The last section of a stored unit text, which records the version of each secret that the unit uses. A new version
//! thus changes the text's hash and is an ordinary update.
//!
//! ```ini
//! [X-Muster-Secrets]
//! Version=db:3
//! ```

use std::collections::BTreeMap;

use muster_base::ids::SecretName;

use super::sections::{append_section, remove_sections};
use super::{UnitFileEntry, UnitFileError};

const SECTION: &str = "X-Muster-Secrets";

/// Returns `text` with exactly these versions recorded.
pub fn pin(text: &str, versions: &BTreeMap<SecretName, u64>) -> String {
    let mut text = unpin(text);
    if !versions.is_empty() {
        let lines: String =
            versions.iter().map(|(name, version)| format!("Version={name}:{version}\n")).collect();
        append_section(&mut text, SECTION, &lines);
    }
    text
}

pub fn unpin(text: &str) -> String {
    remove_sections(text, |name| name == SECTION)
}

pub(crate) fn parse(entries: &[UnitFileEntry]) -> Result<BTreeMap<SecretName, u64>, UnitFileError> {
    let parse_entry = |entry: &UnitFileEntry| {
        let pair = entry.value.split_once(':').filter(|_| entry.key == "Version");
        pair.and_then(|(name, version)| Some((name.parse().ok()?, version.parse().ok()?)))
            .ok_or_else(|| entry.error(format!("[{SECTION}] holds only Version=NAME:NUMBER; move this line")))
    };
    entries.iter().filter(|entry| &*entry.section == SECTION).map(parse_entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::unitfile;

    #[test]
    fn pinned_text_depends_only_on_the_last_versions() {
        let versions = |version| BTreeMap::from([("db".parse().unwrap(), version)]);
        for text in ["[S]\nA=b\n", "[S]\nA=b", "[S]\nA=b\n\n", "\u{feff}[S]\r\nA=b\r\n\r\n", "[S]\nA=b \\\n"]
        {
            let pinned = pin(&pin(text, &versions(1)), &versions(2));
            assert_eq!(pinned, pin(text, &versions(2)));
            assert_eq!(parse(&unitfile::parse(&pinned).unwrap()), Ok(versions(2)));
            assert_eq!(pin(text, &BTreeMap::new()), text);
            assert!(unpin(&pinned) == text || !text.ends_with('\n'));
        }
    }
}
