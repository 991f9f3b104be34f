//! The error for an option that its section lacks, with the likely mistake.

use crate::nearest::most_similar_word;
use crate::unitfile::{UnitFileEntry, UnitFileError};

/// `fleet` and `muster` are the options of `[X-Fleet]` and `[X-Muster]`.
pub(super) fn error(entry: &UnitFileEntry, fleet: &[&'static str], muster: &[&'static str]) -> UnitFileError {
    let (line, section, key) = (entry.line, entry.section.to_string(), entry.key.clone());
    let (known, others, right_section) =
        if section == "X-Fleet" { (fleet, muster, "X-Muster") } else { (muster, fleet, "X-Fleet") };
    if others.contains(&key.as_str()) {
        return UnitFileError::WrongSection { line, section, key, right_section };
    }
    UnitFileError::UnknownKey { line, section, meant: most_similar_word(&key, known.to_vec()), key }
}
