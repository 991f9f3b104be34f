//! Keys and their order.

use std::cmp::Ordering;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A key path of arbitrary bytes, with `/` before each component.
///
/// Invariant: the root is empty. Other keys start with `/`, do not end with `/`, and have no empty, `.` or `..`
/// component.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Key(Arc<[u8]>);

impl Key {
    pub fn root() -> Self {
        Self(Arc::from([]))
    }

    /// Parses a path, ignoring empty components and a missing leading `/`. Returns `None` if a component is `.` or `..`.
    pub fn parse(path: &[u8]) -> Option<Self> {
        let mut bytes = Vec::with_capacity(path.len() + 1);
        for part in path.split(|b| *b == b'/').filter(|part| !part.is_empty()) {
            if part == b"." || part == b".." {
                return None;
            }
            bytes.push(b'/');
            bytes.extend_from_slice(part);
        }
        Some(Self(bytes.into()))
    }

    /// The child of this key named `name`, which must be a single component.
    pub fn child(&self, name: &str) -> Self {
        debug_assert!(!name.is_empty() && !name.contains('/'), "{name:?} is not a single key component");
        Self([&*self.0, b"/", name.as_bytes()].concat().into())
    }

    /// The key's bytes; empty for the root.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub fn is_root(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the ancestor paths, outermost first, excluding the root and the key itself.
    pub fn ancestors(&self) -> impl Iterator<Item = &[u8]> {
        let bytes = &self.0;
        (1..bytes.len()).filter(|i| bytes[*i] == b'/').map(|i| &bytes[..i])
    }

    /// Whether this key is a descendant of `dir`.
    pub fn is_below(&self, dir: &[u8]) -> bool {
        self.0.len() > dir.len() && self.0.starts_with(dir) && self.0[dir.len()] == b'/'
    }

    /// Returns whether this key is hidden from listings and watches of the directory `ancestor`. It is hidden if any
    /// path component below `ancestor` starts with `_`.
    pub fn is_hidden_from(&self, ancestor: &[u8]) -> bool {
        self.0[ancestor.len().min(self.0.len())..].windows(2).any(|pair| pair == b"/_")
    }
}

/// Compares paths in tree order: a directory directly precedes its descendants, so a subtree is one range. Siblings sort
/// by the bytes of their names.
pub(crate) fn tree_order(a: &[u8], b: &[u8]) -> Ordering {
    let rank = |byte: u8| if byte == b'/' { 0 } else { u16::from(byte) + 1 };
    // The ancestors of a deep key share long prefixes, so compare whole blocks first.
    let (blocks_a, blocks_b) = (a.as_chunks::<64>().0, b.as_chunks::<64>().0);
    let equal = blocks_a.iter().zip(blocks_b).take_while(|(x, y)| x == y).count() * 64;
    let common = equal + a[equal..].iter().zip(&b[equal..]).take_while(|(x, y)| x == y).count();
    match (a.get(common), b.get(common)) {
        (None, None) => Ordering::Equal,
        (None, Some(_)) => Ordering::Less,
        (Some(_), None) => Ordering::Greater,
        (Some(x), Some(y)) => rank(*x).cmp(&rank(*y)),
    }
}

impl Ord for Key {
    fn cmp(&self, other: &Self) -> Ordering {
        tree_order(&self.0, &other.0)
    }
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", String::from_utf8_lossy(&self.0))
    }
}

impl Serialize for Key {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Key {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = crate::v2::tree::Blob::deserialize(deserializer)?;
        Key::parse(&bytes)
            .filter(|key| key.as_bytes() == &*bytes)
            .ok_or_else(|| serde::de::Error::custom("invalid key"))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key(text: &str) -> Key {
        Key::parse(text.as_bytes()).unwrap()
    }

    #[test]
    fn parsing_normalises_slashes_and_refuses_dots() {
        assert_eq!(key("a//b/"), key("/a/b"));
        assert!(key("/").is_root());
        assert_eq!(Key::parse(b"/a/../b"), None);
        assert_eq!(key("/...").as_bytes(), b"/...");
    }

    #[test]
    fn subtree_is_contiguous_in_key_order() {
        let mut keys = ["/a", "/a!", "/a/b", "/a/b/c", "/a\0", "/a/!", "/b"].map(key);
        keys.sort();
        assert_eq!(keys, ["/a", "/a/!", "/a/b", "/a/b/c", "/a\0", "/a!", "/b"].map(key));
    }

    #[test]
    fn keys_with_a_long_common_prefix_sort_correctly() {
        let long = |end: &str| format!("/{}{end}", "x".repeat(200));
        let sorted = ["", "/a", "\0", "!", "a"].map(|end| key(&long(end)));
        assert!(sorted.is_sorted(), "{sorted:?}");
        assert_eq!(tree_order(long("a").as_bytes(), long("a").as_bytes()), Ordering::Equal);
    }

    #[test]
    fn ancestors_come_from_the_top_down() {
        let deep = key("/a/b/c");
        let all: Vec<_> = deep.ancestors().collect();
        assert_eq!(all, [b"/a".as_slice(), b"/a/b"]);
        assert!(deep.is_below(b"/a") && deep.is_below(b"") && !deep.is_below(b"/a/b/c"));
        assert!(!key("/ab").is_below(b"/a"));
    }

    #[test]
    fn hidden_status_is_relative_to_the_base_directory() {
        assert!(key("/a/_b/c").is_hidden_from(b"/a"));
        assert!(!key("/a/_b/c").is_hidden_from(b"/a/_b"));
        assert!(!key("/a_b").is_hidden_from(b""));
    }

    fn path() -> impl Strategy<Value = String> {
        "(/{0,2}(a|b!|_h|\\.|\\.\\.|\\.a|é)){0,6}/{0,2}"
    }

    /// Splits a path; `None` if a component is `.` or `..`.
    fn components(path: &str) -> Option<Vec<&str>> {
        let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
        (!parts.iter().any(|part| matches!(*part, "." | ".."))).then_some(parts)
    }

    fn text(key: &Key) -> String {
        String::from_utf8(key.as_bytes().to_vec()).expect("text")
    }

    proptest! {
        #[test]
        fn parsed_key_matches_the_path_components(path in path()) {
            let key = Key::parse(path.as_bytes());
            let parts = components(&path);
            let expected = parts.as_ref().map(|parts| parts.iter().map(|part| format!("/{part}")).collect::<String>());
            prop_assert_eq!(key.as_ref().map(text), expected);
            let (Some(key), Some(parts)) = (key, parts) else { return Ok(()) };
            prop_assert_eq!(key.is_root(), parts.is_empty());
            prop_assert_eq!(&Key::parse(key.as_bytes()).expect("a key"), &key, "a key is a path of its own");
            let above: Vec<String> = (1..parts.len()).map(|length| format!("/{}", parts[..length].join("/"))).collect();
            let ancestors: Vec<String> = key.ancestors().map(|bytes| String::from_utf8(bytes.to_vec()).expect("text")).collect();
            prop_assert_eq!(&ancestors, &above);
            prop_assert!(above.iter().all(|dir| key.is_below(dir.as_bytes())));
            let child = key.child("x");
            prop_assert_eq!(text(&child), format!("{}/x", text(&key)));
            prop_assert!(child.is_below(key.as_bytes()) && !key.is_below(child.as_bytes()) && !key.is_below(key.as_bytes()));
            prop_assert!(key < child, "a directory stands before what is in it");
        }

        #[test]
        fn keys_are_in_the_order_of_their_components(one in path(), other in path()) {
            let (Some(a), Some(b)) = (components(&one), components(&other)) else { return Ok(()) };
            let (one, other) = (Key::parse(one.as_bytes()).expect("a key"), Key::parse(other.as_bytes()).expect("a key"));
            prop_assert_eq!(one.cmp(&other), a.cmp(&b));
            prop_assert_eq!(one == other, a == b);
            prop_assert_eq!(one.is_below(other.as_bytes()), a.len() > b.len() && a.starts_with(&b));
            if one.is_below(other.as_bytes()) {
                let hides = a[b.len()..].iter().any(|part| part.starts_with('_'));
                prop_assert_eq!(one.is_hidden_from(other.as_bytes()), hides);
            }
        }

        #[test]
        fn only_normalized_keys_deserialize(path in path(), bytes in any::<Vec<u8>>()) {
            if let Some(key) = Key::parse(path.as_bytes()) {
                let written = postcard::to_vec(&key).expect("bytes");
                prop_assert_eq!(postcard::from_bytes::<Key>(&written).expect("the key again"), key);
            }
            let written = postcard::to_vec(&bytes).expect("bytes");
            let is_key = Key::parse(&bytes).is_some_and(|key| key.as_bytes() == bytes);
            prop_assert_eq!(postcard::from_bytes::<Key>(&written).is_ok(), is_key);
        }
    }
}
