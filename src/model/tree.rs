//! In-memory copy of a store directory.
//!
//! A missing directory is distinct from an empty one, so that callers do not mistake lost data for an empty desired
//! state.

use std::collections::BTreeMap;

/// Maximum length of a listing's parameter `contains`, whose texts are separated by spaces.
pub const MAX_CONTAINS_BYTES: usize = 2048;

/// Local copy of the keys and values below a store directory, as last seen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DirectoryTree {
    /// Whether the directory exists at all.
    pub exists: bool,
    /// Values of all non-hidden keys below the directory, at any depth, by absolute key.
    pub files: BTreeMap<String, VersionedValue>,
    /// The store's index up to which this copy is known to be complete.
    pub index: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VersionedValue {
    pub value: String,
    pub modified_index: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyChange<'a> {
    pub key: &'a str,
    /// The store's index of the change.
    pub index: u64,
    pub state: KeyState<'a>,
}

/// State of a key after a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyState<'a> {
    File(&'a str),
    Directory,
    /// The key was removed, with all its children if it was a directory.
    Deleted,
}

/// Whether `path` is `ancestor` or below it.
pub fn is_at_or_below(path: &str, ancestor: &str) -> bool {
    path == ancestor || path.strip_prefix(ancestor).is_some_and(|rest| rest.starts_with('/'))
}

/// A key or directory with all that a backup records of it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredNode {
    /// `None` for a directory.
    pub value: Option<String>,
    pub created_index: u64,
    pub modified_index: u64,
    /// Remaining TTL in seconds.
    pub ttl: Option<i64>,
}

/// Keys and directories by their absolute path.
pub type StoredNodes = BTreeMap<String, StoredNode>;

/// Replacements for the nodes of a backup; `None` leaves a node out.
pub type NodeEdits = BTreeMap<String, Option<StoredNode>>;

impl DirectoryTree {
    /// Returns the key `path`, or the keys below it if it is a directory.
    pub fn files_at(&self, path: &str) -> impl Iterator<Item = (&String, &VersionedValue)> + use<'_> {
        self.files
            .get_key_value(path)
            .into_iter()
            .chain(self.files.range([path, "/"].concat()..[path, "0"].concat()))
    }

    /// Applies a key change to this local copy of the store directory `dir`, and returns whether the copy changed. The
    /// key may be `dir` itself, a key below it, or an ancestor. A change is ignored if the copy already has a newer
    /// version of the key.
    pub fn apply(&mut self, dir: &str, change: &KeyChange) -> bool {
        self.apply_and_notify(dir, change, |_| {})
    }

    /// Applies a key change like [`Self::apply`], and calls `on_change` for each key that is written or removed.
    pub fn apply_and_notify(
        &mut self,
        dir: &str,
        change: &KeyChange,
        mut on_change: impl FnMut(String),
    ) -> bool {
        let KeyChange { key, index, state } = *change;
        debug_assert!(
            dir.starts_with('/') && !dir.ends_with('/'),
            "directory \"{dir}\" must have a leading slash and no trailing slash"
        );
        let (existed, count) = (self.exists, self.files.len());
        let value = match state {
            KeyState::Deleted => {
                // Children sort between "KEY/" and "KEY0", so a range lookup avoids a full scan.
                let child_range = (format!("{key}/"), format!("{key}0"));
                let is_older = |(path, file): (&String, &VersionedValue)| {
                    (file.modified_index <= index).then(|| path.clone())
                };
                let itself = self.files.get_key_value(key).and_then(is_older);
                let removed: Vec<String> = itself
                    .into_iter()
                    .chain(self.files.range(child_range.0..child_range.1).filter_map(is_older))
                    .collect();
                for path in removed {
                    self.files.remove(&path);
                    on_change(path);
                }
                self.exists &= !is_at_or_below(dir, key);
                return (existed, count) != (self.exists, self.files.len());
            }
            KeyState::Directory => None,
            KeyState::File(value) => Some(value),
        };
        self.exists |= is_at_or_below(key, dir);
        let newer = self.files.get(key).is_none_or(|file| file.modified_index < index);
        let Some(value) = value.filter(|_| newer && is_at_or_below(key, dir)) else {
            return existed != self.exists;
        };
        let file = VersionedValue { value: value.into(), modified_index: index };
        let before = self.files.insert(key.into(), file);
        // Writing the same value changes the index, which a later compare-and-swap needs.
        on_change(key.into());
        before.is_none_or(|before| before.value != value)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn file<'a>(key: &'a str, value: &'a str, index: u64) -> KeyChange<'a> {
        KeyChange { key, index, state: KeyState::File(value) }
    }

    fn gone(key: &str, index: u64) -> KeyChange<'_> {
        KeyChange { key, index, state: KeyState::Deleted }
    }

    fn tree(files: &[(&str, u64)]) -> DirectoryTree {
        let mut tree = DirectoryTree { exists: true, ..DirectoryTree::default() };
        for (key, index) in files {
            assert!(tree.apply("/d", &file(key, "v", *index)));
        }
        tree
    }

    #[test]
    fn directory_removal_drops_its_descendants() {
        let mut copy = tree(&[("/d/a/1", 3), ("/d/a/2", 4), ("/d/ab/1", 5)]);
        assert!(copy.apply("/d", &gone("/d/a", 9)));
        assert_eq!(copy.files.keys().collect::<Vec<_>>(), ["/d/ab/1"]);
        assert!(copy.exists);
    }

    #[test]
    fn removed_directory_differs_from_an_empty_one() {
        let mut copy = tree(&[("/d/a", 3)]);
        assert!(copy.apply("/d", &gone("/d/a", 4)));
        assert!(copy.exists && copy.files.is_empty());
        assert!(copy.apply("/d", &gone("/d", 5)));
        assert!(!copy.exists);
        assert!(copy.apply("/d", &file("/d/b", "v", 6)));
        assert!(copy.exists);
        assert!(!copy.apply("/d", &gone("/other", 7)));
        assert_eq!(copy.files.len(), 1);
    }

    #[test]
    fn stale_changes_are_ignored() {
        let mut copy = tree(&[("/d/a", 8)]);
        assert!(!copy.apply("/d", &file("/d/a", "old", 7)));
        assert!(!copy.apply("/d", &gone("/d/a", 6)));
        assert_eq!(copy.files["/d/a"], VersionedValue { value: "v".into(), modified_index: 8 });
    }

    #[test]
    fn identical_or_unrelated_writes_report_no_change() {
        let mut copy = tree(&[("/d/a", 3)]);
        assert!(!copy.apply("/d", &file("/d/a", "v", 4)));
        assert_eq!(copy.files["/d/a"].modified_index, 4);
        assert!(!copy.apply("/d", &KeyChange { key: "/d/sub", index: 5, state: KeyState::Directory }));
        assert!(!copy.apply("/d", &file("/e", "v", 7)));
        assert_eq!(copy.files.len(), 1);
    }

    #[test]
    fn the_root_can_be_a_single_key() {
        let mut copy = tree(&[]);
        assert!(copy.apply("/d", &file("/d", "v", 6)));
        assert_eq!(copy.files_at("/d").count(), 1);
    }

    /// The directory that is copied.
    const DIR: &str = "/d";

    #[derive(Clone, Debug)]
    enum GeneratedChange {
        File(&'static str, &'static str),
        Directory(&'static str),
        Gone(&'static str),
    }

    fn change() -> impl Strategy<Value = GeneratedChange> {
        let path = || {
            prop::sample::select(vec!["/d", "/d/a", "/d/a/x", "/d/a/y", "/d/ab", "/d/b/z/1", "/e", "/dd/a"])
        };
        prop_oneof![
            4 => (path(), prop::sample::select(vec!["1", "2"])).prop_map(|(path, value)| GeneratedChange::File(path, value)),
            1 => path().prop_map(GeneratedChange::Directory),
            2 => path().prop_map(GeneratedChange::Gone),
        ]
    }

    fn key_change(change: &GeneratedChange, index: u64) -> KeyChange<'_> {
        let (key, what) = match change {
            GeneratedChange::File(key, value) => (*key, KeyState::File(value)),
            GeneratedChange::Directory(key) => (*key, KeyState::Directory),
            GeneratedChange::Gone(key) => (*key, KeyState::Deleted),
        };
        KeyChange { key, index, state: what }
    }

    /// Replays all changes and returns whether the directory exists, and its files.
    fn replayed(changes: &[GeneratedChange]) -> (bool, BTreeMap<String, VersionedValue>) {
        let (mut exists, mut files) = (false, BTreeMap::<String, VersionedValue>::new());
        for (at, change) in changes.iter().enumerate() {
            let is_at_or_below = |path: &str, top: &str| format!("{path}/").starts_with(&format!("{top}/"));
            match change {
                GeneratedChange::File(key, value) => {
                    exists |= is_at_or_below(key, DIR);
                    if is_at_or_below(key, DIR) {
                        let file = VersionedValue { value: value.to_string(), modified_index: at as u64 + 1 };
                        files.insert(key.to_string(), file);
                    }
                }
                GeneratedChange::Directory(key) => exists |= is_at_or_below(key, DIR),
                GeneratedChange::Gone(key) => {
                    files.retain(|path, _| !is_at_or_below(path, key));
                    exists &= !is_at_or_below(DIR, key);
                }
            }
        }
        (exists, files)
    }

    proptest! {
        #[test]
        fn tree_matches_a_replay_of_all_changes(changes in vec(change(), 0..30)) {
            let mut tree = DirectoryTree::default();
            for (at, change) in changes.iter().enumerate() {
                let before = tree.clone();
                let differs = tree.apply(DIR, &key_change(change, at as u64 + 1));
                let values = |tree: &DirectoryTree| {
                    let values = tree.files.iter().map(|(path, file)| (path.clone(), file.value.clone()));
                    (tree.exists, values.collect::<Vec<_>>())
                };
                prop_assert_eq!(differs, values(&before) != values(&tree), "{:?}", change);
                prop_assert_eq!((tree.exists, tree.files.clone()), replayed(&changes[..=at]), "{:?}", change);
            }
        }

        #[test]
        fn applying_a_change_is_idempotent(changes in vec(change(), 1..20)) {
            let mut tree = DirectoryTree::default();
            for (at, change) in changes.iter().enumerate() {
                tree.apply(DIR, &key_change(change, at as u64 + 1));
                let once = tree.clone();
                prop_assert!(!tree.apply(DIR, &key_change(change, at as u64 + 1)), "{:?}", change);
                prop_assert_eq!(&tree, &once);
            }
        }

        #[test]
        fn stale_change_does_not_affect_a_newer_file(value in "[a-z]{0,3}", index in 2u64..50, older in 0u64..50) {
            let mut tree = DirectoryTree::default();
            tree.apply(DIR, &KeyChange { key: "/d/a", index, state: KeyState::File(&value) });
            let before = tree.clone();
            prop_assume!(older < index);
            tree.apply(DIR, &KeyChange { key: "/d/a", index: older, state: KeyState::File("other") });
            prop_assert_eq!(&tree, &before);
            tree.apply(DIR, &KeyChange { key: "/d/a", index: older, state: KeyState::Deleted });
            prop_assert_eq!(&tree.files, &before.files);
        }
    }
}
