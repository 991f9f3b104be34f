//! Orders two keys of the same directory without reading their full paths. A search in a large tree compares about a
//! dozen keys, and reading each path could miss the CPU cache.

use std::cmp::Ordering;
use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;

/// Hasher for directory paths, shared by all trees of the process. Randomly seeded, so that clients cannot craft
/// collisions.
static DIRECTORY_HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// Compact sort key for ordering two keys of the same directory without reading their full paths. It holds a hash of the
/// directory's path and the first bytes of the last path component.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SiblingSortKey {
    /// Hash of the parent directory's path. Equal hashes are assumed to mean the same directory. Even with a million
    /// directories, the chance of any collision is below one in ten million.
    directory_hash: u64,
    /// First eight bytes of the last path component, zero-padded and read as a big-endian integer.
    name_prefix: u64,
}

impl SiblingSortKey {
    pub(crate) fn new(path: &[u8]) -> Self {
        let (directory, name) = match path.iter().rposition(|byte| *byte == b'/') {
            Some(end) => (&path[..end], &path[end + 1..]),
            // The root has no parent, so use "/" as a placeholder. No real parent path ends with a slash.
            None => (b"/".as_slice(), path),
        };
        let mut first = [0; 8];
        let length = name.len().min(first.len());
        first[..length].copy_from_slice(&name[..length]);
        Self { directory_hash: DIRECTORY_HASHER.hash_one(directory), name_prefix: u64::from_be_bytes(first) }
    }

    /// Compares two keys using only their compact sort keys. Returns `None` if the keys are in different directories or
    /// their names start with the same eight bytes. The caller must then compare the full paths.
    pub(crate) fn try_compare(&self, other: &Self) -> Option<Ordering> {
        (self.directory_hash == other.directory_hash && self.name_prefix != other.name_prefix)
            .then(|| self.name_prefix.cmp(&other.name_prefix))
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::v2::tree::key::tree_order;

    fn path() -> impl Strategy<Value = Vec<u8>> {
        let name = vec(prop::sample::select(b"\0\x01!a\xff".to_vec()), 1..11);
        let names = vec(name, 0..3);
        names.prop_map(|names| names.iter().flat_map(|name| [b"/", name.as_slice()].concat()).collect())
    }

    proptest! {
        #[test]
        fn sibling_order_agrees_with_tree_order(a in path(), b in path()) {
            let order = SiblingSortKey::new(&a).try_compare(&SiblingSortKey::new(&b));
            prop_assert!(order.is_none_or(|order| order == tree_order(&a, &b)), "{order:?}");
        }
    }

    #[test]
    fn only_siblings_with_distinct_prefixes_are_compared() {
        let order = |a: &str, b: &str| {
            SiblingSortKey::new(a.as_bytes()).try_compare(&SiblingSortKey::new(b.as_bytes()))
        };
        assert_eq!(order("/a/b", "/a/c"), Some(Ordering::Less));
        assert_eq!(order("/b", "/a"), Some(Ordering::Greater));
        assert_eq!(order("/a/b", "/b/a"), None);
        assert_eq!(order("/a/12345678", "/a/123456789"), None);
        // The root is no sibling of its children, so the full paths decide.
        assert_eq!(order("", "/a"), None);
    }
}
