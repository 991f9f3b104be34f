//! Orders two nodes of the same directory without reading their keys. A search in a large tree compares about a dozen
//! nodes, and each key access could miss the cache.

use std::cmp::Ordering;
use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;

/// Hasher for directory paths, shared by all trees of the process. Randomly seeded, so that clients cannot craft
/// collisions.
static DIRECTORY_HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// Inline sort key: a hash of the parent directory and a prefix of the name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SiblingKey {
    /// Hash of the parent path. Among a million directories, the chance of any collision is below one in ten million.
    directory: u64,
    /// First eight bytes of the name, big endian and zero-padded.
    name: u64,
}

impl SiblingKey {
    pub fn new(path: &[u8]) -> Self {
        let (directory, name) = match path.iter().rposition(|byte| *byte == b'/') {
            Some(end) => (&path[..end], &path[end + 1..]),
            // The root has no parent. "/" is unambiguous, because no key ends with a slash.
            None => (b"/".as_slice(), path),
        };
        let mut first = [0; 8];
        let length = name.len().min(first.len());
        first[..length].copy_from_slice(&name[..length]);
        Self { directory: DIRECTORY_HASHER.hash_one(directory), name: u64::from_be_bytes(first) }
    }

    /// Returns the order of the two paths; `None` if the full paths must be compared.
    pub fn try_compare(&self, other: &Self) -> Option<Ordering> {
        (self.directory == other.directory && self.name != other.name).then(|| self.name.cmp(&other.name))
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::keyspace::tree::key::tree_order;

    fn path() -> impl Strategy<Value = Vec<u8>> {
        let name = vec(prop::sample::select(b"\0\x01!a\xff".to_vec()), 1..11);
        let names = vec(name, 0..3);
        names.prop_map(|names| names.iter().flat_map(|name| [b"/", name.as_slice()].concat()).collect())
    }

    proptest! {
        #[test]
        fn what_it_tells_is_what_the_paths_tell(a in path(), b in path()) {
            let told = SiblingKey::new(&a).try_compare(&SiblingKey::new(&b));
            prop_assert!(told.is_none_or(|told| told == tree_order(&a, &b)), "{told:?}");
        }
    }

    #[test]
    fn it_tells_of_two_names_in_one_directory_and_of_nothing_else() {
        let told =
            |a: &str, b: &str| SiblingKey::new(a.as_bytes()).try_compare(&SiblingKey::new(b.as_bytes()));
        assert_eq!(told("/a/b", "/a/c"), Some(Ordering::Less));
        assert_eq!(told("/b", "/a"), Some(Ordering::Greater));
        assert_eq!(told("/a/b", "/b/a"), None);
        assert_eq!(told("/a/12345678", "/a/123456789"), None);
        // The root is no sibling of its children, so the full paths decide.
        assert_eq!(told("", "/a"), None);
    }
}
