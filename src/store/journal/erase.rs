//! Keeps values out of the journal, and removes recorded ones.

use std::io;

use muster_model::erasure::Erasures;
use muster_model::records::secret::CIPHERTEXTS_DIR;
use muster_model::{LOCKSMITH_DIR, ROOT};

use super::entry::{StoredEntry, StoredEntryBody};
use super::part::JournalPart;
use super::read::SearchTarget;

/// Returns whether the journal leaves out the values of `key`. The timeline needs the values of Muster's own keys, so
/// a prefix such as `/` spares them.
pub(crate) fn is_omitted(prefixes: &[String], key: &[u8]) -> bool {
    let is_below =
        |directory: &str| key.strip_prefix(directory.as_bytes()).is_some_and(|it| it.starts_with(b"/"));
    // A removed version of a secret must not stay for months beside its key.
    is_below(CIPHERTEXTS_DIR)
        || prefixes.iter().any(|prefix| {
            key.starts_with(prefix.as_bytes())
                && [ROOT, LOCKSMITH_DIR].iter().all(|own| !is_below(own) || prefix.starts_with(own))
        })
}

/// Returns `chunk` without the erased values, or `None` if it has none.
pub(crate) fn erase_in_chunk(chunk: &[u8], erasures: &Erasures) -> io::Result<Option<Vec<u8>>> {
    let (mut erased, mut base, mut is_changed) = (Vec::new(), (0, 0), false);
    for mut entry in StoredEntry::decode_chunk(chunk)? {
        if let StoredEntryBody::Change(change) = &mut entry.body
            && erasures.cover(change.key, entry.position.index)
        {
            is_changed |= change.withhold_values();
        }
        entry.encode(base, &mut erased);
        base = (entry.position.index, entry.time);
    }
    Ok(is_changed.then_some(erased))
}

pub(crate) fn has_values_to_erase(part: &JournalPart, erasures: &Erasures) -> io::Result<bool> {
    for (_, request) in &erasures.0 {
        let target = SearchTarget::Key(request.key.as_bytes());
        for (segment, chunks) in target.candidate_chunks(part, 1..part.segment_count)? {
            for slot in (0..64).filter(|slot| chunks >> slot & 1 == 1) {
                if erase_in_chunk(&part.chunk(segment, slot)?, erasures)?.is_some() {
                    return Ok(true);
                }
            }
        }
    }
    Ok(false)
}
