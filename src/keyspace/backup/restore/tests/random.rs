//! Property tests of restores whose steps are repeated, lost or interleaved with writes, as with retrying clients.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

/// Value size in bytes that makes a backup span several chunks.
const LARGE_VALUE_BYTES: usize = 400_000;

/// Key, value size and TTL of a write.
type Write = (&'static str, usize, Option<i64>);

fn write() -> impl Strategy<Value = Write> {
    let path = prop::sample::select(vec!["/a", "/b/x", "/b/y", "/c/d/e", "/_h", "/f"]);
    let size = prop_oneof![2 => Just(3usize), 1 => Just(LARGE_VALUE_BYTES)];
    (path, size, prop::option::weighted(0.3, 20i64..90))
}

fn keyspace_after(writes: &[Write]) -> Keyspace {
    let writes: Vec<Command> =
        writes.iter().map(|(path, size, ttl)| set(path, &"v".repeat(*size), *ttl)).collect();
    keyspace(&writes)
}

/// Returns each key with its value size and remaining TTL at cluster time `seconds`.
fn contents(keyspace: &Keyspace, seconds: i64) -> Vec<(Key, usize, Option<i64>)> {
    let left =
        |node: &TreeNode| node.deadline.as_ref().map(|deadline| deadline.clock - seconds * NANOS_PER_SECOND);
    let snapshot = keyspace.snapshot();
    let nodes = snapshot.backup_records(0).filter_map(|record| match record {
        KeyspaceRecord::Node(node) => Some((node.key.clone(), node.value().len(), left(&node))),
        _ => None,
    });
    nodes.collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, ..ProptestConfig::default() })]

    #[test]
    fn restore_steps_are_idempotent(
        saved in vec(write(), 0..6),
        existing in vec(write(), 0..4),
        repeats in vec(1usize..4, 0..12),
    ) {
        let (saved, mut target) = (keyspace_after(&saved), keyspace_after(&existing));
        let steps = steps(9, &backup(&saved, 1));
        let began = target.index().max(saved.index());
        for (at, step) in steps.iter().enumerate() {
            for _ in 0..repeats.get(at).copied().unwrap_or(1) {
                // Repeating a step must not fail.
                let result = apply(&mut target, step, 2);
                prop_assert!(result.is_ok(), "{:?}", result);
            }
        }
        prop_assert_eq!(contents(&target, 2), contents(&saved, 1));
        prop_assert_eq!(target.index(), began + 1, "a restore takes one index, however often it is asked for");
        prop_assert_eq!(target.restored(), Some(CompletedRestore { id: 9, index: began + 1 }));
        let copy = copy_via_snapshot(&target);
        prop_assert_eq!(contents(&copy, 2), contents(&saved, 1));
    }

    #[test]
    fn lost_step_fails_the_restore_without_changes(
        saved in vec(write(), 1..6),
        lost in any::<prop::sample::Index>(),
    ) {
        let (saved, mut target) = (keyspace_after(&saved), keyspace_after(&[("/mine", 3, None)]));
        let mut steps = steps(9, &backup(&saved, 1));
        let before = contents(&target, 2);
        steps.remove(lost.index(steps.len() - 1));
        let results: Vec<bool> = steps.iter().map(|step| apply(&mut target, step, 2).is_ok()).collect();
        prop_assert!(results.last() == Some(&false), "{:?}", results);
        prop_assert_eq!(contents(&target, 2), before);
        prop_assert_eq!((target.index(), target.restored()), (1, None));
    }

    #[test]
    fn concurrent_writes_are_visible_until_the_commit(
        saved in vec(write(), 0..5),
        concurrent in vec(write(), 1..6),
    ) {
        let (saved, mut target) = (keyspace_after(&saved), keyspace_after(&[]));
        let steps = steps(9, &backup(&saved, 1));
        let (commit, before) = steps.split_last().expect("a commit");
        let mut others = concurrent.iter();
        for step in before {
            apply(&mut target, step, 2).expect("a step in order");
            if let Some((path, size, ttl)) = others.next() {
                apply(&mut target, &set(path, &"w".repeat(*size), *ttl), 2).expect("a write");
                prop_assert_eq!(value(&target, path).map(|value| value.len()), Some(*size));
            }
            // A member that restarts during the restore resumes from its snapshot.
            target = copy_via_snapshot(&target);
        }
        apply(&mut target, commit, 2).expect("commit the restore");
        prop_assert_eq!(contents(&target, 2), contents(&saved, 1));
    }

    #[test]
    fn corrupted_chunk_fails_the_restore(
        saved in vec(write(), 1..5),
        chunk in any::<prop::sample::Index>(),
        byte in any::<prop::sample::Index>(),
        bit in 0u32..8,
    ) {
        let (saved, mut target) = (keyspace_after(&saved), keyspace_after(&[("/mine", 3, None)]));
        let mut sent = backup(&saved, 1);
        let which = chunk.index(sent.0.len());
        let at = byte.index(sent.0[which].len());
        sent.0[which][at] ^= 1 << bit;
        let before = contents(&target, 2);
        let results: Vec<bool> = steps(9, &sent).iter().map(|step| apply(&mut target, step, 2).is_ok()).collect();
        prop_assert!(results.contains(&false), "bit {} of byte {} was changed and taken", bit, at);
        prop_assert_eq!(contents(&target, 2), before);
    }
}
