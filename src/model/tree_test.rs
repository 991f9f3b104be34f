//! Property tests that compare a directory copy with a replay of random changes.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

/// The directory that is copied.
const DIR: &str = "/d";

#[derive(Clone, Debug)]
enum GeneratedChange {
    File(&'static str, &'static str),
    Directory(&'static str),
    Gone(&'static str),
}

fn change() -> impl Strategy<Value = GeneratedChange> {
    let path =
        || prop::sample::select(vec!["/d", "/d/a", "/d/a/x", "/d/a/y", "/d/ab", "/d/b/z/1", "/e", "/dd/a"]);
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
